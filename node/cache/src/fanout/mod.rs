//! Requests that span all shards, on a node that may hold only some of them.
//!
//! ```text
//! request ─► query per shard ─► local replica ─┬─► the same code answers ─► merged here
//!                            └► a holder ──────┘
//! ```
//! Such a request covers each shard that stores keys exactly once, or fails. A holder does not know
//! the client: the node that received the request authorizes it and filters the results.

pub(crate) mod counts;
pub(crate) mod forecast;
pub(crate) mod inspect;
pub(crate) mod preview;
pub(crate) mod query;
pub(crate) mod range;
pub(crate) mod rows;

use holdfast_error::{Error, error_of};
use holdfast_raft::CallError;

/// Returns the error that a holder sent, if it sent one.
pub(crate) fn holder_error(error: &CallError) -> Option<Error> {
    match error {
        CallError::Refused(status) => error_of(status),
        _ => None,
    }
}
