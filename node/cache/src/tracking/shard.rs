//! Keeps one shard's tracked keys level with this node's replica.

use std::{sync::Arc, time::Duration};

use holdfast_policy::rules::Rules;
use holdfast_raft::{FeedPosition, ReadPosition, Replica};
use tokio::sync::{Notify, watch};

use super::{inboxes::Inboxes, table::KeyTable};
use crate::{router::position::ShardPosition, watch::has_lost_leader};

pub(super) struct TrackedShard {
    pub(super) replica: Arc<Replica>,
    pub(super) keys: KeyTable,
    /// The policies under which the keys were judged.
    pub(super) rules: Arc<Rules>,
    /// Notified when a key has an earlier deadline than all others.
    pub(super) deadline_moved: Arc<Notify>,
    feed: watch::Receiver<FeedPosition>,
    /// The table reflects every change up to here.
    applied: FeedPosition,
    /// The monotonic time at which the table reflected every acknowledged write.
    current_at: Option<Duration>,
}

/// Returns whether a replica would soon learn of a change to one of its keys.
pub(super) fn receives_changes(replica: &Replica) -> bool {
    replica.is_in_service()
        && !replica.must_catch_up()
        && !replica.is_stuck()
        && !has_lost_leader(replica)
}

impl TrackedShard {
    /// Starts at the replica's newest change. Call this before the lookup of the first key.
    pub(super) fn new(replica: Arc<Replica>, rules: Arc<Rules>) -> Self {
        let read = replica.read_position();
        let feed = replica.watch_changes();
        let applied = *feed.borrow();
        Self {
            replica,
            keys: KeyTable::default(),
            rules,
            deadline_moved: Arc::default(),
            feed,
            applied,
            // Every key is looked up after this, and so is at least as current.
            current_at: read.current_at,
        }
    }

    /// Applies the changes that the replica has published, and renews the proof of the table's lag.
    pub(super) fn catch_up(&mut self, inboxes: &mut Inboxes) {
        let read = self.replica.read_position();
        let latest = *self.feed.borrow();
        while self.applied != latest {
            match self.replica.changes_after(self.applied.newest) {
                Ok(Some(part)) if self.applied.restarts == latest.restarts => {
                    let changes = part.after(self.applied.newest);
                    for change in changes {
                        self.keys.apply(change, inboxes);
                    }
                    let newest = changes.last().map_or(latest.newest, |last| last.revision);
                    self.applied.newest = newest.min(latest.newest);
                }
                // A snapshot has replaced the state, or the changes are no longer retained.
                _ => {
                    self.keys.remove_all(inboxes);
                    self.applied = latest;
                }
            }
        }
        // The feed follows memory by a moment. Until then, the earlier proof stands.
        if self.applied.newest >= self.replica.applied().revision {
            self.current_at = read.current_at;
        }
    }

    pub(super) fn position(&self) -> ShardPosition {
        let revision = self.applied.newest;
        ShardPosition {
            shard: self.replica.shard(),
            read: ReadPosition {
                revision,
                current_at: self.current_at,
            },
            visible: revision,
        }
    }
}
