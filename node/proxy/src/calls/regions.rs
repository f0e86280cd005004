//! Remembers which of the origin's regions has taken a write.
//!
//! An origin's regions may lag behind each other. For a minute after a write, the responses of its path are
//! therefore fetched from the region that has taken it, or every region would be served the old one.

use holdfast_proto::Key;
use holdfast_raft::Replica;

use super::{OriginCalls, ProxyState, recent::KEPT_FOR};

impl ProxyState {
    /// Records that the origin's endpoint in `region` has taken a write to the path of a key or prefix.
    pub(super) fn record_write(&self, key: &[u8], region: &str) {
        self.writes.set(path_of(key), Some(region.as_bytes()));
    }

    /// Returns the region that has taken the last write to a key's path, if that was recent.
    pub(super) fn written_in(&self, key: &Key) -> Option<String> {
        let region = self.writes.get(path_of(key))?;
        String::from_utf8(region.into()).ok()
    }
}

impl OriginCalls {
    /// Returns whether the key has changed since a recent cut, during which this node heard of no write.
    pub(super) async fn may_have_missed_write(&self, key: &Key, replica: &Replica) -> bool {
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
