//! Requests that span all shards, on a node that may hold only some of them.
//!
//! ```text
//! request ─► query per shard ─► local replica ─┬─► the same code answers ─► merged here
//!                            └► a holder ──────┘
//! ```
//! Such a request covers each shard that stores keys exactly once, or fails. A holder does not know
//! the client: the node that received the request authorizes it and filters the results.

mod forecast;
pub(super) mod inspect;
mod preview;
pub(super) mod query;
pub(super) mod rows;
pub(super) mod scan;
pub(super) mod stats;
mod variants;

use holdfast_raft::CallError;

use crate::error::{Error, error_of};

/// Returns the error that a holder sent, if it sent one.
pub(super) fn holder_error(error: &CallError) -> Option<Error> {
    match error {
        CallError::Refused(status) => error_of(status),
        _ => None,
    }
}
