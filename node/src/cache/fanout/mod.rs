//! Requests that span all shards, on a node that may hold only some of them.
//!
//! ```text
//! request ─► query per shard ─► local replica ─┬─► the same code answers ─► merged here
//!                            └► a holder ──────┘
//! ```
//! Such a request covers each shard that stores keys exactly once, or fails. A holder does not know
//! the client: the node that received the request authorizes it and filters the results.

pub(super) mod position;
pub(super) mod query;

use holdfast_proto::ShardId;
use holdfast_raft::{CallError, Deadline, Replica, Route};

use super::{Cache, supports};
use crate::error::{Error, error_of};

impl Cache {
    /// Returns the routes to the shards that store keys. Under the `redis` slot rule, shard 0 does not.
    pub(super) fn data_routes(&self) -> Result<&[Route], Error> {
        let shards = self.replicas.slot_table().map(|table| table.data_shards());
        let routes = self.replicas.routes();
        let routes = shards.and_then(|it| routes.get(it.start as usize..it.end as usize));
        routes.ok_or_else(|| Error::not_ready(self.replicas.why_retired()))
    }

    /// Returns the routes to `shards`, or with `None` to all that store keys, in shard order.
    pub(super) fn routes_to(&self, shards: Option<&[ShardId]>) -> Result<Vec<&Route>, Error> {
        let is_selected = |route: &&Route| shards.is_none_or(|it| it.contains(&route.shard()));
        Ok(self.data_routes()?.iter().filter(is_selected).collect())
    }

    /// Waits until every member of these shards supports barriers, which multi-key mutations and
    /// upstream pauses require. This takes a moment after a start or an upgrade.
    pub(super) async fn require_barriers(
        &self,
        routes: &[Route],
        deadline: &Deadline,
    ) -> Result<(), Error> {
        let has_barriers = |route: &Route| supports(route, Replica::has_barriers);
        let is_supported = || routes.iter().all(has_barriers);
        if self.wait_for_feature(is_supported, deadline).await {
            Ok(())
        } else {
            Err(Error::old_members().not_applied())
        }
    }
}

/// Returns the error that a holder sent, if it sent one.
pub(super) fn holder_error(error: &CallError) -> Option<Error> {
    match error {
        CallError::Refused(status) => error_of(status),
        _ => None,
    }
}
