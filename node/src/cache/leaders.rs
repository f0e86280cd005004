//! Reports the leader of each shard, so that clients can send every write to its leader.

use holdfast_proto::ShardLeaders;

use super::Cache;

impl Cache {
    /// Returns the leaders that this node knows. Returns `None` unless it belongs to a cluster with
    /// several shards.
    pub(crate) fn shard_leaders(&self) -> Option<ShardLeaders> {
        let shards = self.replicas.shards();
        if shards <= 1 {
            return None;
        }
        let (rule, peers) = (self.replicas.slot_rule()?, self.replicas.peers()?);
        let leader_ids = (0..shards).map(|shard| Some(self.replicas.route_to(shard)?.leader()?.id));
        let address_of = |id| peers.member(id).map(|member| member.client_address);
        Some(ShardLeaders::new(rule, leader_ids, address_of))
    }
}
