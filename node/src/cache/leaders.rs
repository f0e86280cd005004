//! Reports the leader and the holders of each shard, so that clients can send every write to its
//! leader and every read to a holder.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use holdfast_proto::ShardLeaders;
use holdfast_raft::Route;
use parking_lot::Mutex;

use super::Cache;

/// How long the encoded holders are reused. A client that ignores them is sent them with every read.
const ENCODED_LIFETIME: Duration = Duration::from_millis(200);

/// The last encoding of a cluster with placement, and the monotonic time at which it expires.
#[derive(Default)]
pub(super) struct EncodedHolders(Mutex<Option<(Duration, Arc<str>)>>);

impl Cache {
    /// Returns the leaders that this node knows, and with placement the holders. Returns `None` unless
    /// it belongs to a cluster with several shards.
    pub(crate) fn shard_leaders(&self) -> Option<ShardLeaders> {
        let routes = self.replicas.routes();
        if routes.len() <= 1 {
            return None;
        }
        let (rule, peers) = (self.replicas.slot_rule()?, self.replicas.peers()?);
        let leader_ids = routes.iter().map(|route| Some(route.leader()?.id));
        let address_of = |id| peers.member(id).map(|member| member.client_address);
        if !self.replicas.is_placed() {
            return Some(ShardLeaders::new(rule, leader_ids, address_of));
        }
        let (own_id, members) = (peers.identity().node_id, peers.members().len());
        let holder_ids = routes.iter().map(|route| holders(route, own_id, members));
        Some(ShardLeaders::with_holders(
            rule, leader_ids, holder_ids, address_of,
        ))
    }

    /// Returns [`Self::shard_leaders`] as text. With placement, calls share one allocation until the
    /// text is renewed.
    pub(crate) fn encoded_shard_leaders(&self) -> Option<Arc<str>> {
        let encode = || Some(Arc::from(self.shard_leaders()?.encode()));
        if !self.replicas.is_placed() {
            return encode();
        }
        let now = self.replicas.clock().monotonic();
        let mut last = self.encoded_holders.0.lock();
        if last.as_ref().is_none_or(|(expiry, _)| *expiry <= now) {
            *last = encode().map(|text| (now + ENCODED_LIFETIME, text));
        }
        last.as_ref().map(|(_, text)| text.clone())
    }

    /// Returns whether all keys belong to one shard, which this node does not hold. Only then could the
    /// client have saved a hop.
    pub(crate) fn routes_whole(&self, keys: &[Bytes]) -> bool {
        if !self.replicas.is_placed() {
            return false;
        }
        let mut routes = keys.iter().map(|key| self.replicas.route(key));
        let Some(first) = routes.next().flatten() else {
            return false;
        };
        first.local().is_none() && routes.all(|it| it.map(Route::shard) == Some(first.shard()))
    }
}

/// Returns the nodes that serve a shard, nearest first, or none if all members do.
fn holders(route: &Route, own_id: u64, members: usize) -> Vec<u64> {
    let mut ids = Vec::from_iter(route.local().map(|_| own_id));
    ids.extend_from_slice(&route.holders());
    if ids.len() >= members {
        ids.clear();
    }
    ids
}
