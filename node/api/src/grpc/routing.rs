//! Response metadata that tells clients where to send their writes and reads.

use bytes::Bytes;
use holdfast_cache::Cache;
use holdfast_proto::{ShardLeaders, reason};
use http::{HeaderMap, HeaderValue};
use tonic::{
    Response,
    metadata::{MetadataMap, MetadataValue},
};

/// Names the leader to which a write was forwarded, and the leaders of all other shards.
pub(super) fn add_leader(cache: &Cache, leader: String, metadata: &mut MetadataMap) {
    if let Ok(leader) = MetadataValue::try_from(leader) {
        metadata.insert(reason::LEADER_HEADER, leader);
    }
    add_shard_leaders(cache, metadata.as_mut());
}

/// Names the holders of every shard, if another node could have served this read without a hop, or
/// the client may be reading from a holder that is far behind.
pub(super) fn with_holders<T>(
    cache: &Cache,
    keys: &[Bytes],
    mut response: Response<T>,
) -> Response<T> {
    if cache.router().routes_whole(keys) || cache.router().has_lagging_holder() {
        add_shard_leaders(cache, response.metadata_mut().as_mut());
    }
    response
}

/// Names the leader of every shard, if there are several, and with placement the holders.
pub(super) fn add_shard_leaders(cache: &Cache, headers: &mut HeaderMap) {
    if let Some(leaders) = cache.leaders().encoded()
        && let Ok(leaders) = HeaderValue::from_str(&leaders)
    {
        headers.insert(ShardLeaders::HEADER, leaders);
    }
}
