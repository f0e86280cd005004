//! Finds the routes and the replicas of a node's shards, and takes the settings for their placement.

use std::{
    borrow::Cow,
    sync::{Arc, atomic::Ordering},
};

use holdfast_proto::{ShardId, peer::PlacementSettings};

use super::Replicas;
use crate::{
    cluster::placement,
    replica::{Replica, evict::EntryInfo},
    route::{HeldReplicas, Route},
};

impl Replicas {
    /// Returns the cluster's shard count, or 0 until this node belongs to one.
    pub fn shards(&self) -> u32 {
        self.local.shards()
    }

    /// Returns the route to a key's shard, or `None` unless the node is an active member.
    #[inline]
    pub fn route(&self, key: &[u8]) -> Option<&Route> {
        if self.local.why_retired().is_some() {
            return None;
        }
        let opened = self.local.opened()?;
        opened.routes.get(opened.table.shard_of(key))
    }

    pub fn route_to(&self, shard: ShardId) -> Option<&Route> {
        self.routes().get(shard as usize)
    }

    /// Returns the route to every shard, by ID. There are none until this node belongs to a cluster.
    pub fn routes(&self) -> &[Route] {
        let routes = self.local.opened().map(|opened| opened.routes.all());
        routes.unwrap_or_default()
    }

    /// Returns the replica of shard 0, which every member holds.
    pub fn first(&self) -> Option<&Arc<Replica>> {
        self.local.first()
    }

    /// Returns this node's replica of a shard, even if it is arriving or withdrawn.
    pub fn replica(&self, shard: ShardId) -> Option<Arc<Replica>> {
        self.local.replica(shard).map(Cow::into_owned)
    }

    /// Returns all replicas that are open, including those that are arriving or withdrawn.
    pub fn held(&self) -> HeldReplicas {
        self.local.held()
    }

    /// Returns the replicas that [serve](Route::local) this node's requests.
    pub fn serving(&self) -> HeldReplicas {
        self.local.serving()
    }

    /// Runs `work` for each replica that is or becomes open, and drops it when that replica is
    /// deleted. Never returns.
    pub async fn for_each_replica<F: Future<Output = ()>>(&self, work: impl Fn(Arc<Replica>) -> F) {
        let opened = self.local.until_opened().await;
        opened.routes.for_each(work).await;
    }

    /// Returns true if placement was enabled, so that this node may lack some shards.
    #[inline]
    pub fn is_placed(&self) -> bool {
        self.local
            .opened()
            .is_some_and(|opened| opened.routes.is_placed())
    }

    /// Returns true if, with placement, one of this node's replicas is far behind, or another node's has
    /// lately recovered. Clients should then learn the holders again.
    pub fn has_lagging_holder(&self) -> bool {
        let opened = self.local.opened();
        opened.is_some_and(|opened| opened.routes.reports().has_lagging_holder())
    }

    /// With placement, returns the logical bytes above which a shard must evict, once they are known.
    pub fn shard_capacity(&self, shard: ShardId) -> Option<u64> {
        placement::shard_capacity(self.local.opened()?, shard)
    }

    /// Sets the voters of each shard, or 0 for all, and the copies in each region with which this node
    /// forms a cluster. Call it before the peer listener is served. A cluster that exists keeps its own.
    pub fn configure_placement(&self, replicas: u32, region_copies: u32) {
        let settings = PlacementSettings {
            replicas,
            region_copies,
        };
        *self.local.configured_placement().lock() = (replicas > 0).then_some(settings);
    }

    /// Limits the rate at which this node receives the snapshot of a replica that moves to it.
    pub fn set_move_rate(&self, bytes_per_second: u64) {
        self.local
            .move_rate()
            .store(bytes_per_second, Ordering::Relaxed);
    }

    /// Sets the rule that says whether an entry may be evicted. A change of placement is refused if
    /// the other entries would not fit. Only the first call has an effect.
    pub fn set_eviction_rule(
        &self,
        may_evict: impl Fn(&EntryInfo) -> bool + Send + Sync + 'static,
    ) {
        self.local
            .eviction_rule()
            .get_or_init(|| Box::new(may_evict));
    }
}
