//! Makes this node's replicas follow the map: opens those that it is to hold, and withdraws and
//! deletes the others. Peer messages never create a replica.

use std::{collections::BTreeMap, io, sync::Arc, time::Duration};

use holdfast_proto::{
    ShardId,
    peer::{OpenFailure, ShardPlacement},
};
use tokio_util::sync::CancellationToken;

use crate::{
    cluster::{
        founding::FoundingOrder,
        host::{Dropped, ReplicaHost},
        local::{LocalNode, OpenReplicas},
    },
    replica::Replica,
    route::Route,
    runtime::task::until_next,
};

const BUSY_EVERY: Duration = Duration::from_millis(100);
const IDLE_EVERY: Duration = Duration::from_secs(1);
/// How long the requests in flight get to finish on a withdrawn replica.
const DRAIN_TIME: Duration = Duration::from_secs(1);
/// A withdrawn replica that is wanted again serves once its lag is this small, plus one lease.
const CURRENT_WITHIN: Duration = Duration::from_millis(500);
const RETRY_AFTER: Duration = Duration::from_secs(5);

pub(crate) struct ReplicaKeeper<'n> {
    local: &'n LocalNode,
    opened: &'n OpenReplicas,
    host: ReplicaHost<'n>,
    /// The monotonic time before which a shard's replica is neither opened nor deleted.
    not_before: BTreeMap<ShardId, Duration>,
}

impl ReplicaKeeper<'_> {
    /// Runs until `stopping` is cancelled. It must not be dropped while it opens or closes a replica.
    pub(crate) async fn run(local: Arc<LocalNode>, stopping: CancellationToken) {
        let placed = async {
            let opened = local.until_opened().await;
            opened.routes.until_placed().await;
            opened
        };
        let Some(opened) = stopping.run_until_cancelled(placed).await else {
            return;
        };
        let mut keeper = ReplicaKeeper {
            local: &local,
            opened,
            host: ReplicaHost::new(&local, opened),
            not_before: BTreeMap::new(),
        };
        let mut maps = opened.routes.watch_map();
        while !stopping.is_cancelled() && !local.is_retired() {
            let map = maps.borrow_and_update().clone().unwrap_or_default();
            let mut is_busy = keeper.host.delete_dropped_states().await;
            for order in opened.foundings.take() {
                keeper.found(order).await;
            }
            for route in opened.routes.all() {
                // An earlier replica may have taken long, so use the latest map.
                let map = opened.routes.map().unwrap_or_else(|| map.clone());
                if let Some(placement) = map.shard(route.shard())
                    && !stopping.is_cancelled()
                {
                    is_busy |= keeper.follow(route, placement).await;
                }
            }
            tokio::select! {
                () = until_next(if is_busy { BUSY_EVERY } else { IDLE_EVERY }) => {}
                _ = maps.changed() => {}
                () = opened.foundings.queued() => {}
                () = stopping.cancelled() => {}
            }
        }
    }

    async fn found(&mut self, order: FoundingOrder) {
        let shard = order.founding.shard;
        match self.host.found(order.founding).await {
            Ok(()) => _ = order.done.send(()),
            Err(error) if self.local.is_closing() => tracing::debug!(%error, shard, "stopping"),
            Err(error) => {
                let message = format!("cannot install the recovered shard {shard}: {error}");
                self.local.fail(message);
            }
        }
    }

    /// Takes one step for a shard. Returns true if another will follow.
    async fn follow(&mut self, route: &Route, placement: &ShardPlacement) -> bool {
        let (shard, me) = (route.shard(), self.opened.peers.identity().node_id);
        let now = self.local.clock().monotonic();
        let is_due = self.not_before.get(&shard).is_none_or(|at| now >= *at);
        let Some(replica) = route.replica() else {
            // No leader would fill an empty replica: the founder brings its own.
            if placement.pending_founder().is_some() {
                return false;
            }
            if placement.targets(me) && is_due {
                self.open(route).await;
            } else if !placement.targets(me) {
                self.report_failure(shard, None);
            }
            return placement.targets(me);
        };
        if placement.targets(me) {
            return self.keep(&replica);
        }
        let is_holder = placement.holders.contains(&me);
        if !replica.service().is_withdrawn() {
            if !is_holder || self.is_replaced(route, &replica, placement) {
                tracing::info!(shard, "sending this shard's requests to its other holders");
                self.opened.routes.withdraw(&replica);
                self.not_before.insert(shard, now + DRAIN_TIME);
            }
        } else if !is_holder && is_due {
            match self.host.drop_replica(route, placement.placed_at).await {
                Ok(Dropped::Yes) => tracing::info!(shard, "deleted this node's replica"),
                // The map is behind the replica's log.
                Ok(Dropped::StillMember) => _ = self.not_before.insert(shard, now + DRAIN_TIME),
                Err(error) if self.local.is_closing() => tracing::debug!(%error, shard, "stopping"),
                Err(error) => {
                    let message = format!("cannot delete the replica of shard {shard}: {error}");
                    self.local.fail(message);
                }
            }
        }
        true
    }

    /// Puts a withdrawn replica back in service once it is current. Returns true until then.
    fn keep(&self, replica: &Replica) -> bool {
        let most = CURRENT_WITHIN + replica.pace().lease();
        let is_current =
            || replica.leader().is_some() && replica.lag().is_some_and(|it| it <= most);
        if replica.service().is_withdrawn() && is_current() {
            replica.service().set_withdrawn(false);
        }
        replica.service().is_withdrawn()
    }

    /// Returns true once the group can do without this replica, and its successors serve.
    fn is_replaced(&self, route: &Route, replica: &Replica, placement: &ShardPlacement) -> bool {
        let me = replica.node_id();
        if replica.voters().contains(&me) {
            return false;
        }
        let serves = |id: u64| route.report_of(id).is_some_and(|report| report.is_serving);
        let awaited: Vec<u64> = placement.destinations().filter(|&id| !serves(id)).collect();
        let is_replaced = awaited.is_empty() && placement.target().any(serves);
        // The leader waits for this node, and has then ended the copy.
        if replica.is_in_service() && !placement.placed_learners.contains(&me) {
            self.opened.routes.reports().hurry(awaited);
        }
        is_replaced
    }

    async fn open(&mut self, route: &Route) {
        let shard = route.shard();
        match self.host.open_arriving(route).await {
            Ok(()) => self.report_failure(shard, None),
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {}
            Err(error) => {
                tracing::warn!(%error, shard, "cannot open a replica");
                self.report_failure(shard, Some(error.to_string()));
                let later = self.local.clock().monotonic() + RETRY_AFTER;
                self.not_before.insert(shard, later);
            }
        }
    }

    /// Replaces the cause that the status shows for a replica that does not open.
    fn report_failure(&self, shard: ShardId, error: Option<String>) {
        let mut failures = self.opened.open_failures.lock();
        failures.retain(|it| it.shard != shard);
        failures.extend(error.map(|error| OpenFailure { shard, error }));
    }
}
