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

use holdfast_raft::{CallError, Deadline, Replica, Route};

use super::{supports, wait_for_feature};
use crate::error::{Error, error_of};

/// Waits until every member of these shards supports barriers, which multi-key mutations and
/// upstream pauses require. This takes a moment after a start or an upgrade.
pub(super) async fn require_barriers(routes: &[Route], deadline: &Deadline) -> Result<(), Error> {
    let has_barriers = |route: &Route| supports(route, Replica::has_barriers);
    let is_supported = || routes.iter().all(has_barriers);
    if wait_for_feature(is_supported, deadline).await {
        Ok(())
    } else {
        Err(Error::old_members().not_applied())
    }
}

/// Returns the error that a holder sent, if it sent one.
pub(super) fn holder_error(error: &CallError) -> Option<Error> {
    match error {
        CallError::Refused(status) => error_of(status),
        _ => None,
    }
}
