//! The refresh engine: fetches values from upstreams, on a miss and ahead of expiry. Its parts:
//!
//! - `scheduler` decides which keys the leader refreshes, and when.
//! - `fetch` queues and runs *flights*, one shared fetch per key, and commits their results.
//! - `breaker` holds back calls to failing upstreams and keys.
//! - `remote` carries followers' fetch requests and read reports to the leader.
//! - `proxy` carries the requests of HTTP proxies to flights, and limits those that pass through.
//! - `eviction` removes the entries that are read least when space runs out.
//! - `events` starts and ends each replica's tasks, and wakes the others, which sleep while idle.
//! - `runway` estimates when values expire while their upstream is not called.
//! - `tokens` carries the upstreams' OAuth 2 tokens between nodes.
//! - `failover` lets a node that has long had no leader fetch into a local overlay.
//!
//! Outside failover mode, only the leader of a key's shard calls the upstream, with at most one flight
//! per key and term. A fetch that fails, or that a newer change overtakes, leaves the stored value
//! unchanged. All queues and waits are bounded. A node that does not hold a key's shard never fetches
//! the key: it only reports reads and invalidations to the leader.

mod access_times;
mod backlog;
mod breaker;
mod events;
mod eviction;
mod failover;
mod fetch;
mod proxy;
mod remote;
mod runway;
mod scheduler;
mod status_map;
#[cfg(test)]
mod test_support;
#[cfg(test)]
mod tests;
pub(crate) mod tokens;

use std::{
    borrow::Cow,
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use arc_swap::ArcSwap;
use bytes::Bytes;
use holdfast_proto::{
    Key, Revision, ShardId,
    timeline::{Millis, after},
    v1::Origin,
};
use holdfast_raft::{
    Clock, Leader, Membership, Replica, Replicas, View,
    task::{self, DUTY, Tasks},
};
use tokio::sync::{Mutex, Notify, Semaphore, mpsc, watch};
use tokio_util::sync::CancellationToken;

pub(crate) use self::fetch::outcome::{FetchReport, FetchTimes};
pub(crate) use self::{
    access_times::ReadReport, breaker::GateState, fetch::queue::SoftWait, proxy::ProxyCall,
    remote::server::FetchResponseStream,
};
use self::{
    access_times::{AccessTimes, KeyHash, own_key},
    backlog::DueBacklog,
    failover::FailoverState,
    fetch::{
        CommitGroups,
        queue::{FetchCause, FetchQueue, FetchRank},
    },
    proxy::ProxyState,
    remote::client::LeaderLinks,
    scheduler::Wakeups,
};
pub use self::{
    breaker::failures::Failure,
    fetch::outcome::{FetchOutcome, Need},
};
use crate::{
    policy::{
        Policy,
        rules::{CurrentRules, Rules},
    },
    telemetry::{metrics::Metrics, trace::Trace},
};

/// Capacity of the channel of keys that local readers found due. Excess keys are dropped, and the
/// next reader requests them again.
const HINTS: usize = 16_384;
/// The error that rounding down can add to the difference of two instants.
const ROUNDING_MS: Millis = 2;

/// Maximum concurrent bulk refreshes that run in the background for an operator.
const BACKGROUND_REFRESHES_MAX: usize = 4;
/// How often flights that wait for their upstream's rate limit are polled.
const PACE_EVERY: Duration = Duration::from_millis(20);

/// How long a stopping node spends sending its access times to the leader.
const LAST_REPORT: Duration = Duration::from_millis(300);

/// The refresh engine of one node.
pub struct Refresher {
    replicas: Arc<Replicas>,
    rules: CurrentRules,
    /// Signals a reload of the rules.
    reloaded: watch::Sender<()>,
    /// Signals a reload, a replica that opens or closes, and a change in leadership or failover mode.
    reconfigured: watch::Sender<()>,
    /// Signals a write to any shard, for eviction.
    written: Notify,
    wakeups: Wakeups,
    /// By upstream name, created on first use.
    queues: ArcSwap<HashMap<String, Arc<FetchQueue>>>,
    flight_joined: Notify,
    commit_groups: CommitGroups,
    metrics: Arc<Metrics>,
    clock: Clock,
    marks: AccessTimes,
    /// Whether a policy lets values that clients set be evicted, so that their reads matter.
    evicts_client_values: AtomicBool,
    links: LeaderLinks,
    hints: mpsc::Sender<Key>,
    hinted: Mutex<mpsc::Receiver<Key>>,
    /// By shard, the leader that has received all of this node's access times.
    reported: ArcSwap<HashMap<ShardId, LastReport>>,
    /// One for each shard that this node leads.
    due_backlogs: parking_lot::Mutex<HashMap<ShardId, DueBacklog>>,
    /// When the last gap in change notifications ended, by upstream and shard.
    gaps: parking_lot::Mutex<HashMap<(String, ShardId), Millis>>,
    failover: FailoverState,
    pub(crate) proxies: ProxyState,
    behind: Arc<Semaphore>,
    stop: CancellationToken,
    tasks: Tasks,
}

/// The leader that last received all access times, and its response.
#[derive(Clone, Copy, PartialEq, Eq)]
struct LastReport {
    leader: Leader,
    /// The hash of the leader's policies.
    policy_hash: u64,
}

/// Returns whether a value is past its refresh point under `policy`. A value set through a node
/// that had no policy for the key is plain and has no refresh point, so it is due when a fetched
/// one would be.
pub(crate) fn is_due(view: &View, policy: &Policy, now: Millis) -> bool {
    let set_at = view.timeline().fetched_at;
    let is_plain = view.origin() == Origin::Plain;
    view.is_due(now) || is_plain && now >= after(set_at, policy.refresh_after_plain())
}

/// Returns disjoint prefixes that cover all keys of the policies.
fn covering_prefixes<'p>(policies: impl Iterator<Item = &'p Policy>) -> Vec<Bytes> {
    let mut prefixes: Vec<Bytes> = policies
        .map(|policy| policy.pattern.literal_prefix().into())
        .collect();
    prefixes.sort();
    prefixes.dedup_by(|longer, shorter| longer.starts_with(shorter));
    prefixes
}

fn evicts_client_values(rules: &Rules) -> bool {
    rules.policy_set().evicts_client_values()
}

impl Policy {
    fn rank(&self, cause: FetchCause) -> FetchRank {
        FetchRank {
            cause,
            priority: self.priority,
        }
    }
}

impl Refresher {
    pub fn new(
        replicas: Arc<Replicas>,
        rules: CurrentRules,
        metrics: Arc<Metrics>,
        clock: Clock,
    ) -> Arc<Self> {
        replicas.set_policy_hash(rules.load().hash());
        let (hints, hinted) = mpsc::channel(HINTS);
        let tasks = Tasks::new(metrics.clone());
        let evicts_client_values = evicts_client_values(&rules.load()).into();
        Arc::new(Self {
            marks: AccessTimes::new(replicas.memory_budget().read_tracking),
            evicts_client_values,
            replicas,
            rules,
            reloaded: watch::Sender::new(()),
            reconfigured: watch::Sender::new(()),
            written: Notify::new(),
            wakeups: Wakeups::default(),
            queues: ArcSwap::default(),
            flight_joined: Notify::new(),
            commit_groups: CommitGroups::default(),
            proxies: ProxyState::new(&clock),
            metrics,
            clock,
            links: LeaderLinks::default(),
            hints,
            hinted: Mutex::new(hinted),
            reported: Default::default(),
            due_backlogs: Default::default(),
            gaps: Default::default(),
            failover: FailoverState::default(),
            behind: Arc::new(Semaphore::new(BACKGROUND_REFRESHES_MAX)),
            stop: tasks.stopping().clone(),
            tasks,
        })
    }

    /// Starts the background tasks. Each replica gets its own tasks when it opens.
    pub fn start(self: &Arc<Self>) {
        self.set_eviction_rule();
        self.duty("refresh.hints", Self::follow_hints);
        self.duty("refresh.report", Self::report_reads);
        self.duty("refresh.pace", Self::pace);
        self.duty("refresh.limits", Self::follow_limits);
        self.duty("refresh.wakeups", Self::wake_schedulers);
        self.duty("refresh.extend", Self::extend_stale_windows);
        self.duty("refresh.outdated", Self::follow_sources);
        self.duty("refresh.changes", Self::follow_changes);
        self.duty("refresh.evict", Self::evict);
        self.duty("refresh.runway", Self::estimate_idle_runways);
        self.duty("refresh.failover", Self::follow_failover);
        self.duty("refresh.handback", Self::hand_back_outages);
        self.duty("refresh.start", Self::follow_replicas);
    }

    /// Ends all flights with `NotLeading`. First sends the access times to any leader that lacks
    /// them, since no other node may know them.
    pub async fn stop(&self) {
        let reported = self.sync_access_times();
        if tokio::time::timeout(LAST_REPORT, reported).await.is_err() {
            tracing::debug!("cannot report key accesses to the leader");
        }
        self.stop.cancel();
        for replica in self.replicas.held().iter() {
            self.end_flights(replica.shard(), None);
        }
        self.tasks.stop().await;
    }

    /// Joins the cluster's flight of a key, here if this node leads the key's shard, else through
    /// the leader. Waits at most `timeout`; a fetch that runs goes on and is stored later.
    pub async fn fetch(
        self: &Arc<Self>,
        key: &Key,
        policy: &Policy,
        timeout: Duration,
        need: Need,
    ) -> FetchOutcome {
        let report = self.fetch_for_read(key, policy, timeout, need, false);
        report.await.outcome
    }

    /// Like [`fetch`](Self::fetch). With `allows_overlay`, a node in failover mode fetches the key
    /// itself.
    pub(crate) async fn fetch_for_read(
        self: &Arc<Self>,
        key: &Key,
        policy: &Policy,
        timeout: Duration,
        need: Need,
        allows_overlay: bool,
    ) -> FetchReport {
        let queue = self.queue(&policy.upstream);
        let Some(_place) = queue.place() else {
            queue.metrics.flight_refused();
            return FetchOutcome::Overloaded.into();
        };
        let deadline = self.clock.deadline(timeout);
        let fetch = Box::pin(self.route_fetch(key, policy, &deadline, need, allows_overlay));
        let mut report = tokio::select! {
            report = fetch => report,
            () = self.stop.cancelled() => FetchOutcome::NotLeading.into(),
        };
        proxy::hide_marker(&mut report.outcome, || self.now());
        report
    }

    /// Starts a background `fetch` of a key without a value. Returns whether it is in flight: false
    /// while the key or its upstream is known to fail, or no node can fetch it.
    pub fn fetch_behind(self: &Arc<Self>, key: &Key, policy: &Policy) -> bool {
        // Two callers may race past this check; they then join the same flight.
        if self.is_refreshing(key, policy) {
            return true;
        }
        let Some(replica) = &self.replica_of(key) else {
            return false;
        };
        if self.is_failing(replica, key, None, policy) {
            return false;
        }
        let key = own_key(key).unwrap_or_else(|| key.clone());
        let (this, policy) = (self.clone(), policy.clone());
        let fetch = async move {
            this.fetch_for_read(&key, &policy, policy.hard_timeout, Need::IfDue, true)
                .await;
        };
        self.tasks
            .spawn_apart("fetch behind", Trace::here().within(fetch));
        self.has_fetcher(replica)
    }

    /// Returns whether some node fetches the shard's keys: a leader, or this one in failover mode.
    fn has_fetcher(&self, replica: &Replica) -> bool {
        replica.leader().is_some() || self.is_failing_over(replica)
    }

    /// Runs `work` in the background until the node stops. Returns false if too many such tasks are
    /// running.
    pub fn run_behind(&self, work: impl Future<Output = ()> + Send + 'static) -> bool {
        let Ok(place) = self.behind.clone().try_acquire_owned() else {
            return false;
        };
        self.tasks.spawn("refresh behind", async move {
            work.await;
            drop(place);
        });
        true
    }

    /// Records a read of a key without an upstream, if its entry may be evictable.
    #[inline]
    pub(crate) fn note_use(&self, key: &Key, view: &View) {
        if self.may_evict(view) {
            self.note_read(key, false);
        }
    }

    /// Records a read at `now` of an entry that is not due.
    #[inline]
    pub(crate) fn note_hit(
        &self,
        replica: &Replica,
        key: &[u8],
        view: &View,
        has_upstream: bool,
        now: Millis,
    ) {
        if has_upstream || self.may_evict(view) {
            let hashed = KeyHash::of(key);
            if !self.marks.is_repeated(hashed, false) {
                self.record_read(replica, hashed, key, false, now);
            }
        }
    }

    #[inline]
    fn may_evict(&self, view: &View) -> bool {
        view.origin() == Origin::Fetched || self.evicts_client_values.load(Ordering::Relaxed)
    }

    /// Records a read of a key. `due` means that it is past its refresh point.
    /// Never blocks, and is bounded and deduplicated.
    pub fn note_read(&self, key: &Key, due: bool) {
        let hashed = KeyHash::of(key);
        if self.marks.is_repeated(hashed, due) {
            return;
        }
        let Some(route) = self.replicas.route(key) else {
            return;
        };
        // A read that finds the key due must precede the refresh that it triggers, even if both
        // round to the same millisecond.
        let at = |now: Millis| now.saturating_sub(if due { ROUNDING_MS } else { 0 });
        match &route.local() {
            Some(replica) => self.record_read(replica, hashed, key, due, at(replica.now())),
            None => self.marks.try_report(hashed, key, due, at(self.now())),
        }
    }

    fn record_read(&self, replica: &Replica, hashed: KeyHash, key: &[u8], due: bool, at: Millis) {
        if replica.leads().is_none() {
            self.marks.try_report(hashed, key, due, at);
            return;
        }
        self.marks.try_mark(hashed, at);
        if due
            && let Some(key) = own_key(key)
            && self.hints.try_send(key).is_err()
        {
            self.marks.drop_one();
        }
    }

    /// Refreshes an invalidated key even if it has no readers, or its next reader would get the old
    /// value.
    pub fn refresh_invalidated(self: &Arc<Self>, key: &Key) {
        self.refresh_on_leader(key);
    }

    /// Requests a background refresh, here if this node leads the key's shard, else by a report.
    fn refresh_on_leader(self: &Arc<Self>, key: &Key) {
        let Some(route) = self.replicas.route(key) else {
            return;
        };
        // A report goes to the next leader, which may be this node.
        match route.local() {
            Some(replica) if replica.leads().is_some() => {
                self.request_refresh(key, FetchCause::Requested)
            }
            Some(replica) => self.marks.report_due(key, replica.now()),
            None => self.marks.report_due(key, self.now()),
        }
    }

    /// Applies reloaded rules.
    pub(crate) fn rules_changed(&self) {
        let rules = self.rules.load();
        self.replicas.set_policy_hash(rules.hash());
        self.evicts_client_values
            .store(evicts_client_values(&rules), Ordering::Relaxed);
        self.apply_limits();
        self.reloaded.send_replace(());
        self.reconfigured.send_replace(());
    }

    /// Returns the shard's leader if it is another node whose policies are known to differ from
    /// `rules`. Its policies then decide for the key.
    pub fn judged_by(&self, replica: &Replica, rules: &Rules) -> Option<Leader> {
        let LastReport {
            leader,
            policy_hash,
        } = *self.reported.load().get(&replica.shard())?;
        // Check the leader last: that takes a lock, and every miss gets here.
        (policy_hash != rules.hash() && replica.leader() == Some(leader)).then_some(leader)
    }

    /// Returns the key's last read time known to this node.
    pub(crate) fn read_at(&self, key: &Key) -> Option<Millis> {
        self.marks.read_at(KeyHash::of(key))
    }

    /// Returns the memory that the record of reads takes.
    pub(crate) fn read_tracking_bytes(&self) -> usize {
        self.marks.bytes()
    }

    /// Returns the revision at which the oldest running fetch of a shard started.
    fn oldest_fetch(&self, shard: ShardId) -> Option<Revision> {
        let queues = self.queues.load();
        let each = queues
            .values()
            .filter_map(|queue| queue.oldest_start(shard));
        each.min()
    }

    /// Returns whether this node knows of a fetch of the key that is in flight.
    pub fn is_refreshing(&self, key: &Key, policy: &Policy) -> bool {
        self.in_flight_since(key, policy).is_some()
    }

    /// Returns a failure if the key's upstream is paused, or its breaker is open or half open.
    pub(crate) fn left_alone(&self, key: &Key, policy: &Policy) -> Option<Failure> {
        let replica = &self.replica_or_first(key)?;
        let record = self.upstream_record(replica, &policy.upstream)?;
        self.queue(&policy.upstream)
            .gate
            .left_alone(&record, replica.now())
    }

    /// Returns why a key has no value, as far as this node knows: its last fetch failed, or its
    /// upstream is suspended, whichever lasts longer.
    pub(crate) fn why_absent(&self, key: &Key, policy: &Policy) -> Option<Failure> {
        let now = self.replica_or_first(key)?.now();
        let queues = self.queues.load();
        let queue = queues.get(&*policy.upstream);
        let own = queue.and_then(|queue| queue.gate.failures.absent(key, now));
        let failures = own.into_iter().chain(self.left_alone(key, policy));
        failures.max_by_key(|failure| failure.next_attempt_ms)
    }

    /// Whether a fetch of the key would be refused now, as far as this node knows.
    fn is_failing(
        &self,
        replica: &Replica,
        key: &Key,
        view: Option<&View>,
        policy: &Policy,
    ) -> bool {
        let record = self.upstream_record(replica, &policy.upstream);
        let now = replica.now();
        let (record, queue) = (record.as_ref(), self.queue(&policy.upstream));
        queue.gate.closed_by(key, view, record, now).is_some() || !queue.gate.has_probe(record, now)
    }

    /// Lets a reader whose value is past stale-while-revalidate wait briefly for a refresh. Returns
    /// `None` if no node can fetch it, the key or its upstream is known to fail, the key's fetch is
    /// already older than the soft timeout, or the upstream is slow.
    pub(crate) fn soft_wait(&self, key: &Key, view: &View, policy: &Policy) -> Option<SoftWait> {
        let replica = &self.replica_of(key)?;
        if policy.soft_timeout.is_zero() {
            return None;
        }
        let now = self.clock.monotonic();
        let is_slow = |since: Duration| now.saturating_sub(since) >= policy.soft_timeout;
        if self.is_failing(replica, key, Some(view), policy)
            || self.in_flight_since(key, policy).is_some_and(is_slow)
        {
            return None;
        }
        let leave = self.queue(&policy.upstream).soft_wait()?;
        // Last, because it takes Raft's lock. A reader that gets here waits anyway, or there are no writes.
        self.has_fetcher(replica).then_some(leave)
    }

    /// Returns when the key's fetch began, here or on the leader at this node's request.
    fn in_flight_since(&self, key: &Key, policy: &Policy) -> Option<Duration> {
        let queues = self.queues.load();
        queues.get(&*policy.upstream)?.in_flight.read(key)
    }

    fn queue(&self, upstream: &str) -> Arc<FetchQueue> {
        if let Some(queue) = self.queues.load().get(upstream) {
            return queue.clone();
        }
        let new = FetchQueue::new(
            upstream,
            self.metrics.upstream(upstream),
            self.clock.clone(),
            self.replicas.memory_budget().requests,
        );
        if let Some(upstream) = self.rules.load().upstream(upstream) {
            new.set_limits(upstream);
        }
        self.queues.rcu(|queues| {
            let mut queues = HashMap::clone(queues);
            queues
                .entry(upstream.to_owned())
                .or_insert_with(|| new.clone());
            queues
        });
        // Set the limits again: a reload may have run before the queue was in the map.
        let queue = self.queues.load().get(upstream).cloned().unwrap_or(new);
        if let Some(upstream) = self.rules.load().upstream(upstream) {
            queue.set_limits(upstream);
        }
        queue
    }

    /// Returns the replica that serves a key on this node, if there is one.
    #[inline]
    fn replica_of(&self, key: &[u8]) -> Option<Cow<'_, Arc<Replica>>> {
        self.replicas.route(key)?.local()
    }

    /// Like `replica_of`, or else shard 0's, which also has the time and the upstreams' state.
    fn replica_or_first(&self, key: &[u8]) -> Option<Cow<'_, Arc<Replica>>> {
        let local = self.replicas.route(key)?.local();
        local.or_else(|| self.replicas.first().map(Cow::Borrowed))
    }

    /// Returns the serving replicas of the shards that have slots.
    fn data_replicas(&self) -> Vec<Arc<Replica>> {
        let (shards, serving) = (self.replicas.data_shards(), self.replicas.serving());
        let with_slots = serving.iter().filter(|it| shards.contains(&it.shard()));
        with_slots.cloned().collect()
    }

    /// Waits until this node is a member. Returns `false` if the membership channel closes first.
    async fn wait_for_membership(&self) -> bool {
        let mut membership = self.replicas.membership();
        let joined = membership.wait_for(|now| *now == Membership::Member);
        joined.await.is_ok()
    }

    fn end_flights(&self, shard: ShardId, but: Option<u64>) {
        for queue in self.queues.load().values() {
            queue.end_all_but(shard, but);
        }
    }

    /// Spawns a background task that runs until `stop`, which awaits it.
    fn duty<F>(self: &Arc<Self>, name: &'static str, run: impl Fn(Arc<Self>) -> F + Send + 'static)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let this = self.clone();
        let span = tracing::info_span!(target: DUTY, parent: None, "duty", name);
        self.tasks.duty(name, span, move || run(this.clone()));
    }

    fn has_upstreams(&self) -> bool {
        self.rules.load().upstreams().next().is_some()
    }

    /// Starts queued flights as rate limits allow, since no other event would start them.
    async fn pace(self: Arc<Self>) {
        let mut every = task::every(PACE_EVERY);
        loop {
            let queues = self.queues.load_full();
            // Do not poll while there are no flights.
            if queues.values().all(|queue| queue.is_idle()) {
                self.flight_joined.notified().await;
                continue;
            }
            every.tick().await;
            for queue in queues.values() {
                self.reserve_calls(queue);
                self.run_flights(queue, queue.turns());
            }
        }
    }

    async fn follow_hints(self: Arc<Self>) {
        let mut hinted = self.hinted.lock().await;
        while let Some(key) = hinted.recv().await {
            self.refresh_on_leader(&key);
        }
    }
}
