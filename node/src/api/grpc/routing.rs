//! Response metadata that tells clients where to send their writes.

use holdfast_proto::{ShardLeaders, reason};
use tonic::metadata::{MetadataMap, MetadataValue};

use crate::cache::Cache;

/// Names the leader to which a write was forwarded, and the leaders of all other shards.
pub(super) fn add_leader(cache: &Cache, leader: String, metadata: &mut MetadataMap) {
    if let Ok(leader) = MetadataValue::try_from(leader) {
        metadata.insert(reason::LEADER_HEADER, leader);
    }
    add_shard_leaders(cache, metadata);
}

/// Names the leader of every shard, if there are several.
pub(super) fn add_shard_leaders(cache: &Cache, metadata: &mut MetadataMap) {
    if let Some(leaders) = cache.shard_leaders()
        && let Ok(leaders) = MetadataValue::try_from(leaders.encode())
    {
        metadata.insert(ShardLeaders::HEADER, leaders);
    }
}
