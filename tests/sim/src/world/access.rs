//! Judges which replicas a read could reach, from the simulation's record of faults and moves. It
//! never consults a node's routes, so a wrong route cannot excuse itself.

use std::{sync::Arc, time::Duration};

use holdfast_proto::Revision;
use holdfast_raft::Replica;

use super::{FaultKind, NodeId, World};

/// How long a node may take to notice that a peer has failed or returned: it polls once a second, and
/// waits almost as long for the response.
const DETECTION: Duration = Duration::from_secs(2);
/// Reads may still be slow for this long after a fault of their machine.
const BACKLOG: Duration = Duration::from_millis(200);
const STOPS_READS: &[FaultKind] = &[
    FaultKind::Stall,
    FaultKind::FullDisk,
    FaultKind::Pause,
    FaultKind::Suspend,
];
const STOPS_NODE: &[FaultKind] = &[
    FaultKind::Crash,
    FaultKind::Restart,
    FaultKind::Pause,
    FaultKind::Suspend,
];

/// How a read could get to a replica of its shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    /// The node's own replica served throughout.
    Local,
    /// A holder was reachable throughout.
    Routed,
    /// Likewise, but the node may first have waited for another holder that was slow or had just failed.
    DisturbedHolder,
    NoHolder,
    /// The node was frozen, or its disk was stalled or full.
    StalledNode,
    /// The node was no member, or was catching up.
    NotReady,
}

/// A read in progress.
pub(crate) struct ReadProbe {
    world: World,
    node: NodeId,
    shard: u32,
    start: Duration,
    is_ready: bool,
    /// The node's own replica, and the revision that it had applied.
    local: Option<(Arc<Replica>, Revision)>,
    applied_by_holders: Option<Revision>,
}

impl ReadProbe {
    pub(crate) fn begin(world: World, node: NodeId, shard: u32) -> Self {
        let local = world.serving_replica(node, shard);
        Self {
            world,
            node,
            shard,
            start: world.time(),
            is_ready: local.is_some() || world.routes_shard(node, shard),
            local: local.map(|replica| (replica.clone(), replica.applied().revision)),
            applied_by_holders: world.applied_by_holders(shard),
        }
    }

    /// Returns the node's own replica, if that has served since the read began. Otherwise the read
    /// started again on a holder, even if the replica has returned.
    pub(crate) fn local(&self) -> Option<&Replica> {
        let (replica, _) = self.local.as_ref()?;
        let is_retired = self.world.node(self.node)?.replicas.why_retired().is_some();
        (!is_retired && !self.world.has_left_service(replica, self.start)).then_some(&**replica)
    }

    /// Returns a revision that any replica that may have answered had applied.
    pub(crate) fn applied(&self) -> Revision {
        if let Some((_, applied)) = self.local.as_ref().filter(|_| self.local().is_some()) {
            return *applied;
        }
        let now = self.world.applied_by_holders(self.shard);
        let applied = self.applied_by_holders.into_iter().chain(now);
        applied.min().unwrap_or(0)
    }

    pub(crate) fn access(&self) -> Access {
        let Self { world, node, .. } = *self;
        if self.is_stalled(node) {
            return Access::StalledNode;
        }
        if self.local().is_some() {
            return Access::Local;
        }
        if !self.is_ready || !world.is_in_cluster(node) {
            return Access::NotReady;
        }
        let since = self.start.saturating_sub(DETECTION);
        let holders = (0..world.plan().node_count())
            .filter(|&other| other != node && world.has_served(other, self.shard, since));
        let (disturbed, steady): (Vec<_>, Vec<_>) =
            holders.partition(|&holder| self.is_disturbed(holder, since));
        if !steady.into_iter().any(|holder| self.is_reachable(holder)) {
            Access::NoHolder
        } else if disturbed.is_empty() {
            Access::Routed
        } else {
            Access::DisturbedHolder
        }
    }

    fn is_stalled(&self, node: NodeId) -> bool {
        let since = self.start.saturating_sub(BACKLOG);
        self.world.any_fault(|fault| {
            STOPS_READS.contains(&fault.kind) && fault.nodes.contains(&node) && fault.reaches(since)
        })
    }

    /// Returns true if the way to a holder is slow, or has broken or healed since `since`.
    fn is_disturbed(&self, holder: NodeId, since: Duration) -> bool {
        let Self { world, node, .. } = *self;
        let has_fault = world.any_fault(|fault| {
            let [here, there] = [node, holder].map(|end| fault.nodes.contains(&end));
            let has_changed = fault.end.unwrap_or(fault.start).time >= since;
            STOPS_NODE.contains(&fault.kind) && (here || there) && has_changed
                || fault.kind == FaultKind::Delay && here && there && fault.reaches(since)
        });
        has_fault
            || self.is_stalled(holder)
            || world.network().changed_at(node, holder) > Some(since)
            || world.missed_admission(node, holder, since)
            || world.missed_admission(holder, node, since)
    }

    fn is_reachable(&self, holder: NodeId) -> bool {
        let world = self.world;
        let replica = world.serving_replica(holder, self.shard);
        replica.is_some_and(|replica| !world.has_left_service(&replica, self.start))
            && world.is_in_cluster(holder)
            && world.network().connects(self.node, holder)
    }
}

impl World {
    /// Returns true if a node has joined, and sends its requests for the shard to other nodes.
    pub(super) fn routes_shard(self, node: NodeId, shard: u32) -> bool {
        let replicas = self.node(node).map(|up| up.replicas);
        let is_routed = replicas.is_some_and(|replicas| {
            let route = replicas.route_to(shard);
            route.is_some_and(|route| route.local().is_none())
        });
        is_routed && self.serving_replica(node, 0).is_some()
    }

    /// Returns the replica that serves a node's local reads.
    pub(super) fn serving_replica(self, node: NodeId, shard: u32) -> Option<Arc<Replica>> {
        let replicas = self.node(node)?.replicas;
        let replica = replicas.route_to(shard)?.local()?.into_owned();
        (replicas.why_retired().is_none() && !replica.must_catch_up()).then_some(replica)
    }

    fn applied_by_holders(self, shard: u32) -> Option<Revision> {
        let nodes = 0..self.plan().node_count();
        let replicas = nodes.filter_map(|node| self.serving_replica(node, shard));
        replicas.map(|replica| replica.applied().revision).min()
    }
}
