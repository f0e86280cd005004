//! Watchers and what changes, brought together: one task for each shard reads the feed of the replica
//! and wakes those whom a change concerns. Each then reads the feed itself.
//!
//! ```text
//! apply ─► feed ─► the shard's task: whom does it concern? ─► wakes them
//!            └──────────────────────────────────────────────► each reads on from where it was
//! ```
//! Promises that a change costs as much as it has watchers, however many others there are; that
//! nothing is buffered for anybody, so that who is slow costs nothing, and finds out when what came
//! next is not kept any more. Must never know who may see what, or how it is told.

use std::{collections::HashMap, sync::Arc, time::Duration};

use holdfast_proto::{Revision, Scope, ShardId};
use holdfast_raft::{Change, ChangeKind, Compacted, Events, FeedPosition, Replica, task::Tasks};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::interests::{Id, Interests, News};
use crate::cache::target::Target;

/// How long watches stay on a replica after its leader's lease has ended: enough for an election.
const ELECTION_GRACE: Duration = Duration::from_secs(3);
const LEADER_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Returns whether the replica has had no leader for so long that other nodes may be going on without it.
pub(crate) fn has_lost_leader(replica: &Replica) -> bool {
    let since_start = || replica.lag_since(Duration::ZERO);
    let lag = replica.lag().unwrap_or_else(since_start);
    lag > replica.pace().heard_for() + ELECTION_GRACE && replica.leader().is_none()
}

/// All watchers of a node.
pub(crate) struct Watches {
    shards: Mutex<HashMap<ShardId, Arc<Shard>>>,
    tasks: Tasks,
}

struct Shard {
    replica: Arc<Replica>,
    interests: Mutex<Interests>,
}

/// From where on a shard is watched.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Begin {
    Now,
    /// Behind this revision, which is applied here.
    After(Revision),
}

/// One watcher of one shard, for as long as it lives.
pub(crate) struct Watching {
    shard: Arc<Shard>,
    id: Id,
    target: Target,
    /// All up to here was read.
    position: Revision,
    /// So far it knows that there is something for it.
    until: Revision,
}

/// Why a watcher cannot go on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Lost {
    /// It was too slow.
    Behind,
    /// A snapshot took the place of the state.
    Replaced,
}

impl Watches {
    pub(crate) fn new(events: Arc<dyn Events>) -> Self {
        Self {
            shards: Mutex::default(),
            tasks: Tasks::new(events),
        }
    }

    /// Cancelled when the node stops: no watch goes on.
    pub(crate) fn stopping(&self) -> &CancellationToken {
        self.tasks.stopping()
    }

    pub(crate) async fn stop(&self) {
        self.tasks.stop().await;
    }

    /// `wake` is told whenever there is something to read.
    pub(crate) fn watch(
        &self,
        replica: &Arc<Replica>,
        target: Target,
        from: Begin,
        wake: &Arc<Notify>,
    ) -> Result<Watching, Compacted> {
        let shard = self.shard(replica);
        let mut interests = shard.interests.lock();
        let position = match from {
            // What is applied may not have been passed yet.
            Begin::Now => interests.passed().max(replica.applied().revision),
            Begin::After(revision) => {
                replica.changes_after(revision)?;
                revision
            }
        };
        let id = interests.add(target.clone(), position, wake.clone());
        drop(interests);
        Ok(Watching {
            shard,
            id,
            target,
            position,
            until: position,
        })
    }

    fn shard(&self, replica: &Arc<Replica>) -> Arc<Shard> {
        let mut shards = self.shards.lock();
        let watched = shards.entry(replica.shard()).or_insert_with(|| {
            let mut interests = Interests::default();
            interests.pass(replica.watch_changes().borrow().newest);
            let shard = Arc::new(Shard {
                replica: replica.clone(),
                interests: Mutex::new(interests),
            });
            let told = shard.clone();
            let span = tracing::info_span!(parent: None, "watch.tell", shard = replica.shard());
            self.tasks
                .duty("watch.tell", span, move || told.clone().tell());
            let checked = shard.clone();
            let span = tracing::info_span!(parent: None, "watch.leader", shard = replica.shard());
            self.tasks.duty("watch.leader", span, move || {
                checked.clone().wake_without_leader()
            });
            shard
        });
        watched.clone()
    }
}

impl Shard {
    /// Wakes idle watchers when the leader is lost, so that they end before their next progress message.
    async fn wake_without_leader(self: Arc<Self>) {
        let mut leader = self.replica.watch_leader();
        while leader.wait_for(Option::is_none).await.is_ok() {
            if has_lost_leader(&self.replica) {
                let wakers = self.interests.lock().wakers();
                wake(wakers);
            }
            tokio::time::sleep(LEADER_CHECK_INTERVAL).await;
        }
    }

    async fn tell(self: Arc<Self>) {
        let mut changes = self.replica.watch_changes();
        let mut known = *changes.borrow();
        loop {
            let told = *changes.borrow_and_update();
            if told.restarts != known.restarts {
                wake(self.interests.lock().cut(told.newest));
            }
            known = told;
            while self.tell_part(told) {
                tokio::task::yield_now().await;
            }
            if changes.changed().await.is_err() {
                return;
            }
        }
    }

    /// Whether there may be more.
    fn tell_part(&self, told: FeedPosition) -> bool {
        let mut interests = self.interests.lock();
        let passed = interests.passed();
        if interests.is_empty() {
            interests.pass(told.newest.max(passed));
            return false;
        }
        match self.replica.changes_after(passed) {
            Ok(None) => false,
            Ok(Some(part)) => {
                let mut woken = Vec::new();
                for change in part.after(passed) {
                    let covers = |target: &Target, scope: &Scope| {
                        self.may_concern(target, scope, change.revision)
                    };
                    interests.note(change, covers, &mut woken);
                }
                drop(interests);
                wake(woken);
                true
            }
            // Slower than what is kept: each finds out for himself what he missed.
            Err(Compacted { oldest }) => {
                wake(interests.skip_to(oldest));
                true
            }
        }
    }

    /// Whether something that is watched may have changed with a scope. What has a tag is known of a
    /// key that is there.
    fn may_concern(&self, target: &Target, scope: &Scope, revision: Revision) -> bool {
        match (target, scope) {
            (Target::Key(key), Scope::Prefix(prefix)) => key.starts_with(prefix),
            (Target::Key(key), Scope::Tag(_)) => self.replica.may_have_changed_by(key, revision),
            (Target::Many(Scope::Prefix(own)), Scope::Prefix(prefix)) => {
                own.starts_with(prefix) || prefix.starts_with(own)
            }
            _ => true,
        }
    }
}

fn wake(woken: Vec<Arc<Notify>>) {
    for watcher in woken {
        watcher.notify_one();
    }
}

impl Watching {
    /// All up to here was read, or is none of its business.
    pub(crate) fn position(&self) -> Revision {
        self.position
    }

    /// Gives each change that concerns it to `take`, in order, until that says that it has enough.
    /// Whether there is no more by now.
    pub(crate) fn read(&mut self, mut take: impl FnMut(&Change) -> Taken) -> Result<bool, Lost> {
        loop {
            if self.position >= self.until {
                let News {
                    first,
                    passed,
                    is_cut,
                } = self.shard.interests.lock().take_news(self.id);
                if is_cut {
                    return Err(Lost::Replaced);
                }
                let Some(first) = first else {
                    self.position = self.position.max(passed);
                    return Ok(true);
                };
                self.position = self.position.max(first - 1);
                self.until = passed;
                continue;
            }
            let part = self.shard.replica.changes_after(self.position);
            let Some(part) = part.map_err(|_| Lost::Behind)? else {
                // Another state has just taken the place of this one.
                return Err(Lost::Replaced);
            };
            for change in part.after(self.position) {
                if change.revision > self.until {
                    break;
                }
                self.position = change.revision;
                if self.is_concerned(change) && take(change) == Taken::Enough {
                    return Ok(false);
                }
            }
        }
    }

    fn is_concerned(&self, change: &Change) -> bool {
        match &change.what {
            ChangeKind::Scope { scope, .. } => {
                self.shard.may_concern(&self.target, scope, change.revision)
            }
            ChangeKind::Key(_) | ChangeKind::Keys(_) => change
                .keys()
                .iter()
                .any(|changed| self.target.has(changed.key(), changed.tags())),
        }
    }
}

/// Whether more is wanted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Taken {
    More,
    Enough,
}

impl Drop for Watching {
    fn drop(&mut self) {
        self.shard.interests.lock().remove(self.id);
    }
}
