//! The contract: every byte that is sent or stored, and the types, limits and time arithmetic that
//! all crates share. Knows nothing of its users: no openraft, no storage, no network but the
//! generated stubs.
//!
//! `v1` is what applications and operators see, `peer` what nodes say to each other and write down.
//! The `.proto` files are the source; fields are never renumbered or reused.

#![forbid(unsafe_code)]

pub mod codec;
pub mod database;
#[cfg(any(test, fuzzing, feature = "test-support"))]
#[doc(hidden)]
pub mod fuzz;
pub mod image;
pub mod input;
#[cfg(feature = "json")]
pub mod json;
pub mod limits;
pub mod reason;
pub mod timeline;
pub mod timeout;
pub mod tls;
#[doc(hidden)]
pub mod verdict;
#[doc(hidden)]
pub mod version;

mod generated;
mod key;
mod leaders;
mod scope;
mod shard;
#[cfg(any(test, feature = "test-support"))]
#[doc(hidden)]
pub mod test_support;
mod token;
mod upstream_state;

pub use generated::holdfast::{peer::v1 as peer, v1};
pub use key::{InvalidKey, Key};
pub use leaders::ShardLeaders;
pub use scope::{InvalidScope, Scope};
pub use shard::{SLOTS, ShardId, Slot, SlotRule, SlotTable};
pub use token::{InvalidToken, Token};

/// Counts the commands of one shard that changed a key. 0 is before the first.
pub type Revision = u64;

/// Every service and message of this crate, for gRPC reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

impl From<peer::outcome::Result> for peer::Outcome {
    fn from(result: peer::outcome::Result) -> Self {
        Self {
            result: Some(result),
        }
    }
}

/// XXH3 of a value: tells equal bodies without keeping or comparing them.
pub fn content_hash(value: &[u8]) -> u64 {
    xxhash_rust::xxh3::xxh3_64(value)
}
