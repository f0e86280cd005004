//! Decides whether a read's call stays in its caller's region, and remembers which region has taken a write.
//!
//! An origin's regions may lag behind each other. For a minute after a write, the responses of its path are
//! therefore fetched from the region that has taken it, or every region would be served the old one.

use std::sync::Arc;

use holdfast_proto::Key;
use holdfast_raft::{Peers, Replica};

use super::{OriginCalls, ProxyState, plan::KeyRules, recent::KEPT_FOR};

impl ProxyState {
    /// Returns the region that has taken the last write to a key's path, if that was recent.
    pub(super) fn written_in(&self, key: &Key) -> Option<String> {
        let region = self.writes.get(path_of(key))?;
        String::from_utf8(region.into()).ok()
    }
}

impl OriginCalls {
    /// Records that the origin's endpoint in `region` has taken a write to the path of a key or prefix.
    pub(crate) fn note_write(&self, key: &[u8], region: &str) {
        self.state()
            .writes
            .set(path_of(key), Some(region.as_bytes()));
    }

    /// Returns whether this node calls the origin itself, because the leader is in another region.
    pub(super) async fn stays_in_region(
        &self,
        key: &Key,
        replica: &Replica,
        rules: &KeyRules<'_>,
        is_unreusable: bool,
    ) -> bool {
        let is_wanted = rules.proxy.limits.fetches_in_region;
        let stays = match rules.http.regions().find(|region| region.is_local) {
            Some(own) => match self.state().written_in(key) {
                Some(region) => region == own.name,
                None => {
                    (is_wanted || is_unreusable) && !self.may_have_missed_write(key, replica).await
                }
            },
            // One URL may lead to the nearest region by itself.
            None => is_wanted && rules.http.regions().next().is_none(),
        };
        stays && self.has_far_leader(replica)
    }

    /// Returns whether the shard's leader is in another region.
    pub(super) fn has_far_leader(&self, replica: &Replica) -> bool {
        let is_far = |peers: &Arc<Peers>| {
            replica
                .leader()
                .is_some_and(|leader| peers.is_in_another_region(leader.id))
        };
        self.node().replicas.borrowed_peers().is_some_and(is_far)
    }

    /// Returns whether the key has changed since a recent cut, during which this node heard of no write.
    async fn may_have_missed_write(&self, key: &Key, replica: &Replica) -> bool {
        match self.flights.failover.recent_cut(replica.shard(), KEPT_FOR) {
            Some(revision) => Box::pin(replica.changed_since(key, &[], revision)).await,
            None => false,
        }
    }
}

/// Returns a key without its query and its variant.
fn path_of(key: &[u8]) -> &[u8] {
    key.split(|byte| b"?#".contains(byte)).next().unwrap_or(key)
}
