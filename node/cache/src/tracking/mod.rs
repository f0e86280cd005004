//! Tracks the keys that clients keep in their own memory, and tells them when to drop one.
//! `docs/dev/exchange.md` has the rules.
//!
//! ```text
//! read ─► Subscriber ─► the shard's table ◄─ its task: changes, deadlines, a lost leader
//!              ▲               │
//!              └─── inbox ◄────┘
//! ```
//! A key is looked up and added under the lock that also applies changes, and a change reaches the feed only
//! after memory. Every change that the lookup missed therefore finds the key in the table.

mod inboxes;
mod shard;
mod table;

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use holdfast_fetch::{Refresher, due::due_at};
use holdfast_policy::rules::{CurrentRules, Rules};
use holdfast_proto::{
    Revision, ShardId, Token,
    timeline::{FOREVER, Millis},
    v1,
};
use holdfast_raft::{Events, InMemory, Replica, task::Tasks};
use parking_lot::Mutex;
use tokio::sync::Notify;

pub use self::inboxes::Invalidations;
use self::{
    inboxes::{InboxSignal, Inboxes, SubscriberId},
    shard::{TrackedShard, receives_changes},
    table::SeenState,
};
use crate::{
    read::hits::{HitReader, is_served_as_stored},
    router::Router,
};

/// How often a shard's task looks for what no change announces, such as a lost leader.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The inboxes get this fraction of the budget, and the keys the rest.
const INBOX_SHARE: usize = 4;

/// The tracked keys of all clients of a node.
pub struct Tracker {
    router: Router,
    rules: CurrentRules,
    refresher: Arc<Refresher>,
    hits: Arc<HitReader>,
    state: Mutex<TrackerState>,
    /// Mirrors `state`, so that writes take no lock on a node without subscribers.
    has_subscribers: AtomicBool,
    key_bytes_max: usize,
    tasks: Tasks,
}

/// One client's share of the tracker. Dropping it ends the tracking of its keys.
pub struct Subscriber {
    tracker: Arc<Tracker>,
    id: SubscriberId,
    signal: Arc<InboxSignal>,
}

struct TrackerState {
    /// The shards that have had a key since their last check. Each has a task.
    shards: BTreeMap<ShardId, TrackedShard>,
    inboxes: Inboxes,
}

/// The entry of a key that was added to the table.
struct TrackedEntry {
    /// 0 if the key is absent.
    version: Revision,
    keep_ms: Millis,
}

impl Tracker {
    pub(crate) fn new(
        router: &Router,
        rules: &CurrentRules,
        refresher: &Arc<Refresher>,
        hits: &Arc<HitReader>,
        events: Arc<dyn Events>,
    ) -> Arc<Self> {
        let budget = router.memory_budget().client_tracking;
        Arc::new(Self {
            router: router.clone(),
            rules: rules.clone(),
            refresher: refresher.clone(),
            hits: hits.clone(),
            state: Mutex::new(TrackerState {
                shards: BTreeMap::new(),
                inboxes: Inboxes::new(budget / INBOX_SHARE),
            }),
            has_subscribers: AtomicBool::new(false),
            key_bytes_max: budget - budget / INBOX_SHARE,
            tasks: Tasks::new(events),
        })
    }

    pub fn subscribe(self: &Arc<Self>) -> Subscriber {
        let signal = Arc::<InboxSignal>::default();
        let mut state = self.state.lock();
        self.has_subscribers.store(true, Ordering::Release);
        Subscriber {
            tracker: self.clone(),
            id: state.inboxes.open(signal.clone()),
            signal,
        }
    }

    /// Invalidates a key for all its readers, ahead of a change that this node may not have applied yet.
    #[inline]
    pub fn invalidate(&self, key: &[u8]) {
        if self.has_subscribers.load(Ordering::Acquire)
            && let Some(route) = self.router.route(key)
        {
            let TrackerState { shards, inboxes } = &mut *self.state.lock();
            if let Some(shard) = shards.get_mut(&route.shard()) {
                shard.keys.remove(key, inboxes);
            }
        }
    }

    /// Returns the memory in use within the budget `client_tracking`.
    pub fn bytes(&self) -> usize {
        let state = self.state.lock();
        state.key_bytes() + state.inboxes.bytes()
    }

    /// Invalidates every key, and tracks none from now on.
    pub(crate) async fn stop(&self) {
        self.tasks.stop().await;
        let TrackerState { shards, inboxes } = &mut *self.state.lock();
        for shard in std::mem::take(shards).values_mut() {
            shard.keys.remove_all(inboxes);
        }
    }

    /// Adds a reader to a key whose entry a client may keep.
    fn add(
        self: &Arc<Self>,
        state: &mut TrackerState,
        reader: SubscriberId,
        key: &[u8],
    ) -> Option<TrackedEntry> {
        let replica = self.router.route(key)?.local()?;
        if !self.may_track(&replica) {
            return None;
        }
        let shard = state.shards.entry(replica.shard());
        let shard = shard.or_insert_with(|| self.follow(&replica));
        // The shard's task is about to empty a table that belongs to another replica or other policies.
        if !Arc::ptr_eq(&shard.replica, &replica) || !self.is_current(&shard.rules) {
            return None;
        }
        let now = replica.now();
        let (version, seen) = self.look_up(&replica, &shard.rules, key, now)?;
        let keep_ms = seen.until.saturating_sub(now);
        let deadline = shard.keys.next_deadline();
        let is_added = shard.keys.add(key, seen, reader, &state.inboxes);
        if shard.keys.next_deadline() != deadline {
            shard.deadline_moved.notify_one();
        }
        is_added.then_some(TrackedEntry { version, keep_ms })
    }

    /// Returns a key's version and state, if every read would return them until the key changes or is due.
    fn look_up(
        &self,
        replica: &Replica,
        rules: &Rules,
        key: &[u8],
        now: Millis,
    ) -> Option<(Revision, SeenState)> {
        let fetching = rules.fetching(key);
        let memory = replica.memory_reader();
        match memory.peek(&memory.probe(key), key) {
            InMemory::Found(view)
                if is_served_as_stored(&self.refresher, replica, fetching, &view, now) =>
            {
                let timeline = view.timeline();
                let due = fetching.map_or(timeline.due_at(), |of| due_at(&view, of.policy));
                let until = due.min(timeline.fresh_until);
                let seen = SeenState::new(view.changed(), until, view.tags());
                Some((view.version(), seen))
            }
            InMemory::Absent
                if fetching.is_none() && self.refresher.judged_by(replica, rules).is_none() =>
            {
                Some((0, SeenState::new(0, FOREVER, [])))
            }
            InMemory::Found(_) | InMemory::Absent | InMemory::Unknown => None,
        }
    }

    /// In failover mode, values change without the log.
    fn may_track(&self, replica: &Replica) -> bool {
        receives_changes(replica)
            && !self.refresher.failover().has_outage()
            && !self.tasks.stopping().is_cancelled()
    }

    fn is_current(&self, rules: &Arc<Rules>) -> bool {
        Arc::ptr_eq(rules, &self.rules.load())
    }

    /// Creates a shard's table, and starts its task.
    fn follow(self: &Arc<Self>, replica: &Arc<Replica>) -> TrackedShard {
        let shard = TrackedShard::new(replica.clone(), self.rules.load_full());
        let (tracker, replica) = (self.clone(), replica.clone());
        let deadline_moved = shard.deadline_moved.clone();
        let span = tracing::info_span!(parent: None, "tracking", shard = replica.shard());
        self.tasks.duty("tracking", span, move || {
            let (tracker, replica) = (tracker.clone(), replica.clone());
            let deadline_moved = deadline_moved.clone();
            async move { tracker.maintain(&replica, &deadline_moved).await }
        });
        shard
    }

    /// Applies a shard's changes and deadlines, until a check finds its table empty.
    async fn maintain(&self, replica: &Replica, deadline_moved: &Notify) {
        let mut changes = replica.watch_changes();
        let mut checks = holdfast_raft::task::every(CHECK_INTERVAL);
        // An empty table lasts until the first check, so that keys which cannot be tracked start few tasks.
        checks.reset();
        let mut is_check = false;
        while let Some(wait) = self.update_shard(replica.shard(), is_check) {
            is_check = tokio::select! {
                biased;
                _ = checks.tick() => true,
                Ok(()) = changes.changed() => false,
                () = deadline_moved.notified() => false,
                () = tokio::time::sleep(wait), if wait < CHECK_INTERVAL => false,
            };
        }
    }

    /// Returns the time until the shard's next deadline, or `None` once its table is gone.
    fn update_shard(&self, id: ShardId, is_check: bool) -> Option<Duration> {
        let TrackerState { shards, inboxes } = &mut *self.state.lock();
        let shard = shards.get_mut(&id)?;
        let now = shard.replica.now();
        shard.catch_up(inboxes);
        shard.keys.remove_expired(now, inboxes);
        if is_check
            && (shard.keys.is_empty()
                || inboxes.is_empty()
                || !self.may_track(&shard.replica)
                || !self.is_current(&shard.rules))
        {
            shards.remove(&id)?.keys.remove_all(inboxes);
            return None;
        }
        let deadline = shard.keys.next_deadline().unwrap_or(FOREVER);
        Some(Duration::from_millis(deadline - now).min(CHECK_INTERVAL))
    }

    /// Invalidates the oldest keys of the largest tables, until the rest fit into the budget.
    fn trim(&self, state: &mut TrackerState) {
        while state.key_bytes() > self.key_bytes_max {
            let tables = state.shards.values_mut().map(|shard| &mut shard.keys);
            let largest = tables.max_by_key(|keys| keys.bytes());
            if !largest.is_some_and(|keys| keys.remove_oldest(&mut state.inboxes)) {
                return;
            }
        }
    }
}

impl TrackerState {
    fn key_bytes(&self) -> usize {
        self.shards.values().map(|shard| shard.keys.bytes()).sum()
    }
}

impl Subscriber {
    /// Tracks a key that the client is about to read, and will keep whatever the result is. A key that cannot
    /// be tracked is invalidated at once. The caller must send the reply before any later invalidation.
    pub fn track_before_read(&self, key: &[u8]) {
        let state = &mut *self.tracker.state.lock();
        if self.tracker.add(state, self.id, key).is_none() {
            state.inboxes.push(self.id, &Bytes::copy_from_slice(key));
        }
        self.tracker.trim(state);
    }

    /// Tracks the results of the next message, sets how long the client may keep each, and returns the rest of
    /// that message. Its invalidations all precede these results.
    pub fn track_results<'a>(
        &self,
        results: impl Iterator<Item = (&'a [u8], &'a v1::Answer, &'a mut u32)>,
    ) -> v1::Tracking {
        let tracker = &self.tracker;
        let state = &mut *tracker.state.lock();
        for shard in state.shards.values_mut() {
            shard.catch_up(&mut state.inboxes);
        }
        for (key, answer, keep_ms) in results.filter(|(_, answer, _)| may_keep(answer)) {
            let entry = tracker.add(state, self.id, key);
            if let Some(entry) = entry.filter(|entry| entry.version == answer.version) {
                // The key may have been touched since the read.
                let ttl = answer
                    .ttl_ms
                    .map_or(FOREVER, |ttl| ttl.max(0).unsigned_abs());
                *keep_ms = u32::try_from(entry.keep_ms.min(ttl)).unwrap_or(u32::MAX);
            }
        }
        let Invalidations { keys, is_all } = state.inboxes.take(self.id);
        tracker.trim(state);
        let positions = state.shards.values().map(TrackedShard::position);
        let router = &tracker.router;
        let merged = router
            .borrowed_peers()
            .map(|peers| router.merge_positions(peers, router.first_replica(), positions));
        v1::Tracking {
            invalidated: keys,
            invalidate_all: is_all,
            lag_ms: merged.as_ref().and_then(|(of, _)| of.replica_lag_ms),
            position: merged.map(|(_, token)| token.encode()).unwrap_or_default(),
        }
    }

    /// Counts a read of each key that the client has served itself. Keys that it does not track are ignored,
    /// since it may not be allowed to read them.
    pub fn count_reads(&self, mut keys: Vec<Bytes>) {
        let Tracker { router, hits, .. } = &*self.tracker;
        let state = self.tracker.state.lock();
        keys.retain(|key| {
            let shard = router
                .route(key)
                .and_then(|to| state.shards.get(&to.shard()));
            shard.is_some_and(|shard| shard.keys.is_read_by(key, self.id))
        });
        drop(state);
        let mut batch = hits.batch(&Token::default());
        for key in &keys {
            if let Some(staged) = batch.stage(key)
                && let Some(answer) = batch.look_up(&staged)
            {
                batch.accept(&staged, &answer);
            }
        }
    }

    /// Makes the client drop all its keys.
    pub fn invalidate_all(&self) {
        self.tracker.state.lock().inboxes.push_all(self.id);
    }

    /// Returns whether [`Self::take_invalidations`] has any. Takes no lock.
    pub fn has_invalidations(&self) -> bool {
        self.signal.is_raised()
    }

    /// Is ready while there are invalidations to take.
    pub fn poll_invalidations(&self, context: &Context<'_>) -> Poll<()> {
        self.signal.poll_raised(context)
    }

    /// Returns a copy of the invalidations, and leaves them to be taken.
    pub fn peek_invalidations(&self) -> Invalidations {
        self.tracker.state.lock().inboxes.peek(self.id)
    }

    pub fn take_invalidations(&self) -> Invalidations {
        self.tracker.state.lock().inboxes.take(self.id)
    }
}

impl Drop for Subscriber {
    fn drop(&mut self) {
        let mut state = self.tracker.state.lock();
        state.inboxes.close(self.id);
        let has_subscribers = &self.tracker.has_subscribers;
        has_subscribers.store(!state.inboxes.is_empty(), Ordering::Release);
    }
}

fn may_keep(answer: &v1::Answer) -> bool {
    matches!(answer.state(), v1::State::Fresh | v1::State::Negative)
        && answer.stored
        && !answer.refresh_due
}
