//! Accessors for the simulation's checks and scenarios.

use std::{collections::BTreeSet, sync::Arc};

use holdfast_proto::{
    ShardId,
    peer::{RosterRecord, ShardMap, Vote},
};

use super::Replicas;

impl Replicas {
    /// Returns the roster that this node has applied.
    pub fn applied_roster(&self) -> Option<Arc<RosterRecord>> {
        Some(self.first()?.state().roster())
    }

    /// Returns the map that this node's replicas follow.
    pub fn shard_map(&self) -> Option<Arc<ShardMap>> {
        self.local.opened()?.routes.map()
    }

    /// Makes this node follow an earlier map, as it may after a crash, until it reads a higher version.
    pub fn rewind_map(&self, map: Arc<ShardMap>) {
        if let Some(opened) = self.local.opened() {
            opened.routes.rewind_map(map);
        }
    }

    /// Returns the vote in a shard's log, which may not be synced yet. `None` once the log is closed.
    pub fn stored_vote(&self, shard: ShardId) -> Option<Vote> {
        Some(self.log.stored_vote(shard).ok()?.unwrap_or_default())
    }

    /// Returns the log index that this node states to its peers.
    pub fn highest_log_index(&self, shard: ShardId) -> Option<u64> {
        Some(self.route_to(shard)?.highest_log_index())
    }

    /// Returns the term and the index by which an election ranks this node's log.
    pub fn log_rank(&self, shard: ShardId) -> Option<(u64, u64)> {
        let id = self.replica(shard)?.last_log_id()?;
        Some((id.term, id.index))
    }

    /// Returns the voters that a change in progress leads to.
    pub fn next_voters(&self, shard: ShardId) -> Option<BTreeSet<u64>> {
        self.replica(shard)?.group().next_voters()
    }

    /// Returns true if the connection for Beats to `peer` has just failed.
    pub fn finds_unreachable(&self, peer: u64) -> bool {
        self.peers().is_some_and(|peers| peers.is_unreachable(peer))
    }

    /// Offers the leadership of shard 0 to a voter, as balancing does. Returns the new leader.
    pub async fn offer_leadership(&self, to: u64) -> Option<u64> {
        self.first()?.offer_leadership(to).await
    }

    /// Suspends or resumes apply in a shard.
    pub fn hold_apply(&self, shard: ShardId, is_held: bool) {
        if let Some(replica) = self.replica(shard) {
            replica.state().hold(is_held);
        }
    }

    pub fn has_state(&self, shard: ShardId) -> bool {
        self.stores.has_state(shard).unwrap_or(false)
    }
}
