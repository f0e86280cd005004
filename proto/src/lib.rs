//! Holdfast's wire and storage formats, and the types, limits and time arithmetic that all crates
//! share. This crate has no consensus or storage code, and no networking except the generated gRPC
//! stubs.
//!
//! `v1` is the API for applications and operators. `peer` has the messages that nodes exchange and
//! store. Both are generated from the `.proto` files, whose fields are never renumbered or reused.

#![forbid(unsafe_code)]

pub mod codec;
pub mod database;
#[doc(hidden)]
pub mod feature_level;
#[cfg(any(test, fuzzing, feature = "test-support"))]
#[doc(hidden)]
pub mod fuzz;
pub mod image;
pub mod input;
#[cfg(feature = "json")]
pub mod json;
pub mod limits;
#[doc(hidden)]
pub mod pem;
pub mod reason;
pub mod redis_hash;
#[doc(hidden)]
pub mod service;
pub mod timeline;
pub mod timeout;
pub mod tls;
#[doc(hidden)]
pub mod verdict;
#[doc(hidden)]
pub mod version;

mod call_ledger;
mod generated;
mod key;
mod leaders;
mod scope;
mod shard;
mod shard_map;
#[cfg(any(test, feature = "test-support"))]
#[doc(hidden)]
pub mod test_support;
mod token;
mod upstream_state;
mod value_patch;

pub use generated::holdfast::{peer::v1 as peer, v1};
pub use key::{InvalidKey, Key};
pub use leaders::ShardLeaders;
pub use scope::{InvalidScope, Scope};
pub use shard::{REDIS_SLOTS, SLOTS, ShardId, Slot, SlotRule, SlotTable, TooFewShards};
pub use token::{InvalidToken, Token};

/// A shard's count of the commands that changed a key. It is 0 before the first change.
pub type Revision = u64;

/// The encoded descriptors of all services and messages, for gRPC reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

impl From<peer::outcome::Result> for peer::Outcome {
    fn from(result: peer::outcome::Result) -> Self {
        Self {
            result: Some(result),
        }
    }
}

/// Returns the XXH3 hash of a value, so that values can be compared without their contents.
pub fn content_hash(value: &[u8]) -> u64 {
    xxhash_rust::xxh3::xxh3_64(value)
}
