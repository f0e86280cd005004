//! Pending fills: the responses that a proxy serves ahead of their commit.
//!
//! ```text
//! call ─► overlay of the leader ─► committed with a group
//!     └─► overlay of the caller's node ─► dropped after that commit, or handed back to the next leader
//! ```
//! A pending fill hides the stored entry until its key has a newer change, so it never hides a later write.

use std::sync::Arc;

use holdfast_eviction::access_times::own_key;
use holdfast_proto::{Key, ShardId};
use holdfast_raft::{Leader, Replica};

use super::{Committer, Failover, PendingFill, overlay::Owner};
use crate::commands::COMMIT_TIMEOUT;

/// Keeps a shard's pending fills from being handed back, until it is dropped.
pub struct HandbackHold<'a> {
    failover: &'a Failover,
    shard: ShardId,
}

impl Failover {
    /// Returns whether any key may have a pending fill.
    #[inline]
    pub fn has_pending(&self) -> bool {
        !self.overlay.is_empty()
    }

    /// Returns the fill that takes the place of a key's stored entry. It may have expired.
    pub fn pending(&self, replica: &Replica, key: &Key) -> Option<Arc<PendingFill>> {
        let fill = self.overlay.get(Owner::Replica(replica.shard()), key)?.fill;
        fill.fence(replica, key)?;
        if !self.has_outage() {
            return Some(fill);
        }
        let view = self.with_known_changes(replica, key, fill.view.clone());
        Some(PendingFill::new(view, fill.began))
    }

    /// Serves a fill while this node commits it, or sends it to the leader.
    pub fn add_own(&self, replica: &Replica, key: &Key, fill: &Arc<PendingFill>) {
        let owner = Owner::Replica(replica.shard());
        self.insert(owner, key, fill.clone(), Committer::Call);
    }

    /// Ends [`Self::add_own`]. If a `leader` has taken the fill, it stays until this replica has it too.
    pub fn release_own(&self, key: &Key, fill: &Arc<PendingFill>, leader: Option<Leader>) {
        let committer = leader.map(|leader| self.committed_by(leader));
        self.overlay.release(key, fill, committer);
        if committer.is_some() {
            self.work_added.notify_one();
        }
    }

    /// Keeps a fill that the leader has sent, unless this node has a later one.
    pub fn add_leaders(
        &self,
        replica: &Replica,
        key: &Key,
        fill: &Arc<PendingFill>,
        leader: Leader,
    ) {
        let owner = Owner::Replica(replica.shard());
        let is_earlier = |known: Arc<PendingFill>| {
            known.view.timeline().fetched_at <= fill.view.timeline().fetched_at
        };
        if self.pending(replica, key).is_none_or(is_earlier) {
            // A request's key is a slice of the whole message, which the overlay must not keep alive.
            let key = own_key(key).unwrap_or_else(|| key.clone());
            self.insert(owner, &key, fill.clone(), self.committed_by(leader));
        }
    }

    /// Holds back a shard's fills while it lacks a purge, since they may be older than the purge's write.
    pub fn hold_handback(&self, shard: ShardId) -> HandbackHold<'_> {
        *self.purging.lock().entry(shard).or_default() += 1;
        HandbackHold {
            failover: self,
            shard,
        }
    }

    /// Drops the fills that no leader has got, and that `is_outdated`.
    pub fn drop_outdated(&self, is_outdated: impl Fn(&Key, &PendingFill) -> bool) {
        self.overlay.retain(|key, entry| {
            entry.committer != Committer::Nobody || !is_outdated(key, &entry.fill)
        });
    }

    fn committed_by(&self, leader: Leader) -> Committer {
        let until = self.node.clock.monotonic() + COMMIT_TIMEOUT;
        Committer::Leader {
            term: leader.term,
            until,
        }
    }
}

impl Drop for HandbackHold<'_> {
    fn drop(&mut self) {
        self.failover.purging.lock().retain(|shard, tasks| {
            *tasks -= usize::from(*shard == self.shard);
            *tasks > 0
        });
    }
}
