//! The read, write and watch operations that all front ends share.
//!
//! ```text
//! dispatch ─► read ──► memory, then disk          every read
//!               ├────► the fetch engine           a miss, or a stale value past its window
//!               └────► relay ─► a holder          a shard that this node does not hold
//! dispatch ─► write ─► the shard's log            every mutation, including a txn
//! operations ─► fanout ─► all shards              scans, counts and previews
//! ```
//! A request is validated once, here, before it has any effect. A read of a value inside its stale
//! window waits for at most one disk read. Every response reports its freshness and the replica that
//! served it. Every failed mutation reports whether it was applied.
//!
//! There is one read path and one write path, and both take batches. [`Cache`] consists of parts, which `facade`
//! wires together. A part's fields name all that it uses.

/// Declares a part of the cache, with a `new` that takes its collaborators in order. The part's own
/// state follows them, each field with a doc comment and an initial value.
macro_rules! part {
    ($(#[$doc:meta])* $vis:vis struct $name:ident {
        $($field:ident: $type:ty,)+
        $(#[$state_doc:meta] $state:ident: $state_type:ty = $initial:expr,)*
    }) => {
        $(#[$doc])*
        $vis struct $name { $($field: $type,)+ $(#[$state_doc] $state: $state_type,)* }

        impl $name {
            #[allow(clippy::too_many_arguments, reason = "each has its own type")]
            pub(crate) fn new($($field: &$type),+) -> std::sync::Arc<Self> {
                std::sync::Arc::new(Self { $($field: Clone::clone($field),)+ $($state: $initial,)* })
            }
        }
    };
}

pub mod dispatch;
mod facade;
mod fanout;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod manual_refresh;
pub mod operations;
pub mod read;
pub mod ready;
pub mod relay;
mod router;
mod set;
#[cfg(holdfast_sim)]
mod sim;
mod stale_window;
mod target;
mod times;
pub mod tracking;
mod txn;
mod upstreams;
mod watch;
mod write;

use std::time::Duration;

use bytes::Bytes;
use holdfast_error::Error;
use holdfast_proto::{Key, reason, v1};
use holdfast_request::Answered;

pub use self::{
    facade::Cache,
    operations::{scan::cursor_under, stats::NodeStats},
    read::{PendingRead, ReadBatch, lease::assign_lease_id},
    router::tokens::ConcurrentWrites,
    txn::{ExpiryCondition, Speculation, Txn, TxnMark, TxnOp},
    write::{
        Mutation, WriteOrder, WriteResult,
        pause::WritePause,
        purge::{Purge, PurgeEffect, PurgeTarget},
    },
};

/// The values that a batch may hold without a reservation. Small reads then take one trip to the disk.
pub(crate) const UNRESERVED_BYTES: usize = 64 << 10;

/// Operator settings for reads and writes.
#[derive(Debug, Clone, Copy)]
pub struct Settings {
    /// How long a replica waits to reach a session token before it forwards the read to the leader.
    pub session_wait: Duration,
}

/// The response to a mutation that is durable on a quorum, with a leader hint for the next one.
#[derive(Debug)]
pub struct Acknowledged<T> {
    pub response: T,
    /// The leader's client address, if another node leads.
    pub leader: Option<String>,
}

impl<T> Answered for Acknowledged<T> {}

#[inline]
fn checked_key(key: Bytes) -> Result<Key, Error> {
    Key::new(key).map_err(|invalid| Error::key("key", invalid))
}

fn not_caught_up() -> Error {
    let message = "this replica has not caught up with its leader; retry on another node";
    Error::new(reason::NOT_READY, message)
}

fn with_leaderless(error: Error, leaderless: Option<Duration>) -> Error {
    match leaderless {
        Some(leaderless) => error.with(reason::LEADERLESS_MS, leaderless.as_millis()),
        None => error,
    }
}

/// Merges the info of two replicas that each served part of a response, keeping the worse lag.
fn merge_replica_info(replica: v1::Replica, other: &v1::Replica) -> v1::Replica {
    let lags = replica.replica_lag_ms.zip(other.replica_lag_ms);
    v1::Replica {
        replica_lag_ms: lags.map(|(one, other)| one.max(other)),
        stale: replica.stale || other.stale,
        ..replica
    }
}
