//! Dispatches changes to watchers. One task per shard reads the replica's change feed and wakes the
//! affected watchers, each of which then reads the feed itself.
//!
//! ```text
//! apply ─► feed ─► the shard's task finds the affected watchers ─► wakes them
//!            └───────────────────────────────────────────────────► each reads from its own position
//! ```
//! The cost of a change depends only on the watchers that it affects. Nothing is buffered per watcher,
//! so a slow one costs nothing, and fails once its next change is no longer retained.

pub(crate) mod holders;

use std::{collections::HashMap, sync::Arc, time::Duration};

use holdfast_proto::{Revision, Scope, ShardId, database};
use holdfast_raft::{Change, ChangeKind, Compacted, Events, FeedPosition, Replica, task::Tasks};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::{
    dispatch::holders::RelayHolders,
    interests::{PendingChanges, WatcherId, WatcherIndex},
};
use crate::target::Target;

/// The longest that watches stay on a replica after its leader's lease has ended: enough for an election.
const ELECTION_GRACE: Duration = Duration::from_secs(3);
const LEADER_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Returns whether the replica has had no leader for so long that other nodes may be going on without it.
pub(crate) fn has_lost_leader(replica: &Replica) -> bool {
    let since_start = || replica.lag_since(Duration::ZERO);
    let lag = replica.lag().unwrap_or_else(since_start);
    let is_overdue =
        lag > replica.pace().heard_for() + ELECTION_GRACE || replica.cut_off_for().is_some();
    is_overdue && replica.leader().is_none()
}

/// All watchers of a node.
pub(crate) struct WatchDispatcher {
    /// The watchers of each open replica that has had any.
    shards: Arc<Mutex<HashMap<ShardId, Arc<ShardWatchers>>>>,
    pub(super) holders: RelayHolders,
    tasks: Tasks,
}

struct ShardWatchers {
    replica: Arc<Replica>,
    interests: Mutex<WatcherIndex>,
}

/// Where a subscription starts in a shard's feed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StartPosition {
    Now,
    /// After this revision, which this replica has applied.
    After(Revision),
}

/// One watcher's subscription to one shard. Dropping it unsubscribes.
pub(crate) struct Subscription {
    shard: Arc<ShardWatchers>,
    id: WatcherId,
    target: Target,
    /// All changes up to this revision have been read.
    position: Revision,
    /// The revision up to which the feed must be read before the index is consulted again.
    until: Revision,
}

/// Why a subscription cannot continue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SubscriptionError {
    /// The next change is no longer retained.
    TooSlow,
    /// A snapshot replaced the state.
    Replaced,
}

impl WatchDispatcher {
    pub(crate) fn new(events: Arc<dyn Events>) -> Self {
        Self {
            shards: Arc::default(),
            holders: RelayHolders::default(),
            tasks: Tasks::new(events),
        }
    }

    /// Returns a token that is cancelled when the node stops, which ends every watch.
    pub(crate) fn stopping(&self) -> &CancellationToken {
        self.tasks.stopping()
    }

    pub(crate) async fn stop(&self) {
        self.tasks.stop().await;
    }

    /// Subscribes to a shard. `wake` is notified whenever there are changes to read.
    pub(crate) fn watch(
        &self,
        replica: &Arc<Replica>,
        target: Target,
        from: StartPosition,
        wake: &Arc<Notify>,
    ) -> Result<Subscription, Compacted> {
        let shard = self.shard(replica);
        let mut interests = shard.interests.lock();
        let position = match from {
            // Applied changes may not have been dispatched yet.
            StartPosition::Now => interests.dispatched().max(replica.applied().revision),
            StartPosition::After(revision) => {
                replica.changes_after(revision)?;
                revision
            }
        };
        let id = interests.add(target.clone(), position, wake.clone());
        drop(interests);
        Ok(Subscription {
            shard,
            id,
            target,
            position,
            until: position,
        })
    }

    /// Runs a relay's task until it ends or the node stops.
    pub(super) fn spawn_relay(&self, relay: impl Future<Output = ()> + Send + 'static) {
        let stopping = self.stopping().clone();
        self.tasks.spawn_apart("watch.relay", async move {
            stopping.run_until_cancelled(relay).await;
        });
    }

    /// Returns a replica's watchers. A shard that returns to this node has a new replica and a new feed.
    fn shard(&self, replica: &Arc<Replica>) -> Arc<ShardWatchers> {
        let mut shards = self.shards.lock();
        let known = shards.get(&replica.shard());
        if let Some(known) = known.filter(|known| Arc::ptr_eq(&known.replica, replica)) {
            return known.clone();
        }
        let mut interests = WatcherIndex::default();
        interests.advance(replica.watch_changes().borrow().newest);
        let shard = Arc::new(ShardWatchers {
            replica: replica.clone(),
            interests: Mutex::new(interests),
        });
        shards.insert(replica.shard(), shard.clone());
        let (served, shards) = (shard.clone(), self.shards.clone());
        let span = tracing::info_span!(parent: None, "watch.tell", shard = replica.shard());
        self.tasks.duty("watch.tell", span, move || {
            let (served, shards) = (served.clone(), shards.clone());
            async move {
                served.serve_until_closed().await;
                let is_other = |known: &Arc<ShardWatchers>| !Arc::ptr_eq(known, &served);
                shards.lock().retain(|_, known| is_other(known));
            }
        });
        shard
    }
}

impl ShardWatchers {
    async fn serve_until_closed(&self) {
        let serve = async {
            tokio::join!(
                self.dispatch(),
                self.wake_without_leader(),
                self.wake_while_out_of_use()
            )
        };
        tokio::select! {
            _ = serve => {}
            () = self.replica.closed() => {}
        }
        self.wake_all();
    }

    fn wake_all(&self) {
        let wakers = self.interests.lock().wakers();
        wake(wakers);
    }

    /// Wakes idle watchers when the replica is withdrawn or stuck, so that they move to another one.
    async fn wake_while_out_of_use(&self) {
        loop {
            tokio::select! {
                () = self.replica.withdrawn() => {}
                () = self.replica.stuck() => {}
            }
            self.wake_all();
            tokio::time::sleep(LEADER_CHECK_INTERVAL).await;
        }
    }

    /// Wakes idle watchers when the leader is lost, so that they end before their next progress message.
    async fn wake_without_leader(&self) {
        let mut leader = self.replica.watch_leader();
        while leader.wait_for(Option::is_none).await.is_ok() {
            if has_lost_leader(&self.replica) {
                self.wake_all();
            }
            tokio::time::sleep(LEADER_CHECK_INTERVAL).await;
        }
    }

    async fn dispatch(&self) {
        let mut changes = self.replica.watch_changes();
        let mut known = *changes.borrow();
        loop {
            let latest = *changes.borrow_and_update();
            if latest.restarts != known.restarts {
                wake(self.interests.lock().mark_replaced(latest.newest));
            }
            known = latest;
            while self.dispatch_chunk(latest) {
                tokio::task::yield_now().await;
            }
            if changes.changed().await.is_err() {
                return;
            }
        }
    }

    /// Dispatches one chunk of the feed, and returns whether there may be more.
    fn dispatch_chunk(&self, latest: FeedPosition) -> bool {
        let mut interests = self.interests.lock();
        let dispatched = interests.dispatched();
        if interests.is_empty() {
            interests.advance(latest.newest.max(dispatched));
            return false;
        }
        match self.replica.changes_after(dispatched) {
            Ok(None) => false,
            Ok(Some(chunk)) => {
                let mut woken = Vec::new();
                for change in chunk.after(dispatched) {
                    let covers = |target: &Target, scope: &Scope| {
                        self.may_affect(target, scope, change.revision)
                    };
                    interests.mark_affected(change, covers, &mut woken);
                }
                drop(interests);
                wake(woken);
                true
            }
            // The dispatcher fell behind retention, so each watcher checks what it missed.
            Err(Compacted { oldest }) => {
                wake(interests.skip_to(oldest));
                true
            }
        }
    }

    /// Returns whether a change to a whole scope may affect a target. Tags are known only for keys
    /// that exist.
    fn may_affect(&self, target: &Target, scope: &Scope, revision: Revision) -> bool {
        match (target, scope) {
            _ if database::is_reserved(&target.prefix()) != scope.is_reserved() => false,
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

impl Subscription {
    /// Returns the revision up to which every change was read or is irrelevant to the target.
    pub(crate) fn position(&self) -> Revision {
        self.position
    }

    /// Passes each matching change to `take`, in order, while it returns `Continue`. Returns whether the
    /// subscription has caught up.
    pub(crate) fn read(
        &mut self,
        mut take: impl FnMut(&Change) -> ReadControl,
    ) -> Result<bool, SubscriptionError> {
        loop {
            if self.position >= self.until {
                let PendingChanges {
                    first,
                    dispatched,
                    is_replaced,
                } = self.shard.interests.lock().take_pending(self.id);
                if is_replaced {
                    return Err(SubscriptionError::Replaced);
                }
                let Some(first) = first else {
                    self.position = self.position.max(dispatched);
                    return Ok(true);
                };
                self.position = self.position.max(first - 1);
                self.until = dispatched;
                continue;
            }
            let chunk = self.shard.replica.changes_after(self.position);
            let Some(chunk) = chunk.map_err(|_| SubscriptionError::TooSlow)? else {
                // A snapshot has just replaced the state.
                return Err(SubscriptionError::Replaced);
            };
            for change in chunk.after(self.position) {
                if change.revision > self.until {
                    break;
                }
                self.position = change.revision;
                if !self.is_affected(change) {
                    continue;
                }
                match take(change) {
                    ReadControl::Continue => {}
                    ReadControl::Stop => return Ok(false),
                    ReadControl::Repeat => {
                        self.position = change.revision - 1;
                        return Ok(false);
                    }
                }
            }
        }
    }

    fn is_affected(&self, change: &Change) -> bool {
        match &change.what {
            ChangeKind::Scope { scope, .. } => {
                self.shard.may_affect(&self.target, scope, change.revision)
            }
            ChangeKind::Key(_) | ChangeKind::Keys(_) => change
                .keys()
                .iter()
                .any(|changed| self.target.has(changed.key(), changed.tags())),
        }
    }
}

/// Whether the reader of a subscription wants more changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReadControl {
    Continue,
    Stop,
    /// Stops, and passes the same change again in the next read.
    Repeat,
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.shard.interests.lock().remove(self.id);
    }
}
