//! Reports the leader and the holders of each shard, so that clients can send every write to its
//! leader and every read to a holder.

use std::{sync::Arc, time::Duration};

use holdfast_proto::ShardLeaders;
use holdfast_raft::Route;
use parking_lot::Mutex;

use super::Router;

/// How long the encoded holders are reused. A client that ignores them is sent them with every read.
const ENCODED_LIFETIME: Duration = Duration::from_millis(200);

part! {
    /// Tells clients which nodes lead and hold the shards.
    pub struct LeaderHints {
        router: Router,
        /// The last encoding of a cluster with placement, and the monotonic time at which it expires.
        encoded: Mutex<Option<(Duration, Arc<str>)>> = Mutex::default(),
    }
}

impl LeaderHints {
    /// Returns the leaders that this node knows, and with placement the holders. Returns `None` unless
    /// it belongs to a cluster with several shards.
    fn shard_leaders(&self) -> Option<ShardLeaders> {
        let routes = self.router.routes();
        if routes.len() <= 1 {
            return None;
        }
        let (rule, peers) = (self.router.slot_rule()?, self.router.peers()?);
        let leader_ids = routes.iter().map(|route| Some(route.leader()?.id));
        let address_of = |id| peers.member(id).map(|member| member.client_address);
        if !self.router.is_placed() {
            return Some(ShardLeaders::new(rule, leader_ids, address_of));
        }
        let members = peers.members().len();
        let holder_ids = routes.iter().map(|route| holders(route, members));
        Some(ShardLeaders::with_holders(
            rule, leader_ids, holder_ids, address_of,
        ))
    }

    /// Returns [`Self::shard_leaders`] as text. With placement, calls share one allocation until the
    /// text is renewed.
    pub fn encoded(&self) -> Option<Arc<str>> {
        let encode = || Some(Arc::from(self.shard_leaders()?.encode()));
        if !self.router.is_placed() {
            return encode();
        }
        let now = self.router.clock().monotonic();
        let mut last = self.encoded.lock();
        if last.as_ref().is_none_or(|(expiry, _)| *expiry <= now) {
            *last = encode().map(|text| (now + ENCODED_LIFETIME, text));
        }
        last.as_ref().map(|(_, text)| text.clone())
    }
}

/// Returns the nodes to read a shard from, nearest first, or none if all members will do.
fn holders(route: &Route, members: usize) -> Vec<u64> {
    let mut ids = route.holders_for_clients();
    if ids.len() >= members {
        ids.clear();
    }
    ids
}
