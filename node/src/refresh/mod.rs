//! Fetching values from upstreams: one flight per key in the cluster, on the leader of the key's
//! shard, for readers that wait and ahead of readers that need not.
//!
//! ```text
//! reader ─ fetch ──────► join ─► ask ─► (leader's) answer ─► queue: slots ─► flight ─► upstream, commit
//! reader ─ note_read ─► marks ─► reports ─► (leader's) marks, asks ──┘      ▲
//!                                          due index ─► due ─► marked? ─────┤
//!                       upstream ─► changes ─► (its leader) invalidates ─────┘
//! ```
//! Promises: at most one fetch of a key per term (P5); a fetch that fails, or that anything newer
//! overtook, changes nothing (P3, P4); all of it bounded (P10). Must never know how reads are
//! answered or who may read.

mod access_times;
mod backlog;
mod breaker;
pub(crate) mod fetch;
pub(crate) mod remote;
pub(crate) mod scheduler;
mod status_map;
#[cfg(test)]
mod test_support;
#[cfg(test)]
mod tests;

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
    time::Duration,
};

use arc_swap::ArcSwap;
use holdfast_proto::{
    Key, ShardId,
    timeline::{Millis, after},
    v1::Origin,
};
use holdfast_raft::{
    Clock, Leader, Membership, Replica, Replicas, View,
    task::{self, DUTY, Tasks},
};
use tokio::{
    sync::{Mutex, Notify, Semaphore, mpsc},
    time::Interval,
};
use tokio_util::sync::CancellationToken;

pub(crate) use self::{
    access_times::Report, breaker::Standing, fetch::queue::SoftWait, remote::server::Answers,
};
use self::{
    access_times::{Hashed, Marks, own_key},
    backlog::DueBacklog,
    fetch::queue::{Cause, Queue, Rank},
    remote::client::Links,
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

/// Due keys of this node's own readers on their way to a flight; more are dropped, and asked for
/// again by the next reader.
const HINTS: usize = 16_384;
/// Two instants that are rounded down may differ by so much more than they do.
const ROUNDING_MS: Millis = 2;

/// Refreshes of many keys that an operator asked for and does not wait for.
const BEHIND_MAX: usize = 4;
/// How often flights that wait for their upstream's rate are looked at.
const PACE_EVERY: Duration = Duration::from_millis(20);

/// How often there is a look where no upstream is configured, and nothing ever due: only who leads, and by
/// which policies, may change. As often as readiness is looked at, so that an idle node wakes once for both.
const WITHOUT_UPSTREAMS_EVERY: Duration = Duration::from_millis(100);

/// How long a node that stops takes to tell the leader what was read.
const LAST_REPORT: Duration = Duration::from_millis(300);

/// The refresh engine of one node.
pub struct Refresher {
    replicas: Arc<Replicas>,
    rules: CurrentRules,
    /// They were replaced by others.
    other_rules: Notify,
    /// By upstream, from the first use on.
    queues: ArcSwap<HashMap<String, Arc<Queue>>>,
    flight_joined: Notify,
    metrics: Arc<Metrics>,
    clock: Clock,
    marks: Marks,
    links: Links,
    hints: mpsc::Sender<Key>,
    hinted: Mutex<mpsc::Receiver<Key>>,
    /// Whom all that was read before was told to, by shard.
    reported: ArcSwap<HashMap<ShardId, LastReport>>,
    /// Shards of which another node has told what was read before this one led.
    heard_of: parking_lot::Mutex<HashSet<ShardId>>,
    /// By shard this node leads.
    due_backlogs: parking_lot::Mutex<HashMap<ShardId, DueBacklog>>,
    /// When the last gap in change notifications ended, by upstream and shard.
    gaps: parking_lot::Mutex<HashMap<(String, ShardId), Millis>>,
    behind: Arc<Semaphore>,
    stop: CancellationToken,
    tasks: Tasks,
}

/// Whom this node told all that was read, and what it heard then.
#[derive(Clone, Copy, PartialEq, Eq)]
struct LastReport {
    leader: Leader,
    /// Of the leader's policies.
    policy_hash: u64,
}

/// Whether a value is past its refresh point by the policy that holds for its key. What a client
/// stored through a node that had no policy for the key is plain and would never be refreshed; as
/// the key has an upstream, it is due when a fetched one would be.
pub(crate) fn is_due(view: &View, policy: &Policy, now: Millis) -> bool {
    let set_at = view.timeline().fetched_at;
    let is_plain = view.origin() == Origin::Plain;
    view.is_due(now) || is_plain && now >= after(set_at, policy.refresh_after_plain())
}

impl Policy {
    /// What goes before what.
    fn rank(&self, cause: Cause) -> Rank {
        Rank {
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
        Arc::new(Self {
            replicas,
            rules,
            other_rules: Notify::new(),
            queues: ArcSwap::default(),
            flight_joined: Notify::new(),
            metrics,
            clock,
            marks: Marks::default(),
            links: Links::default(),
            hints,
            hinted: Mutex::new(hinted),
            reported: Default::default(),
            heard_of: Default::default(),
            due_backlogs: Default::default(),
            gaps: Default::default(),
            behind: Arc::new(Semaphore::new(BEHIND_MAX)),
            stop: tasks.stopping().clone(),
            tasks,
        })
    }

    /// Refreshes what is due and tells the leader what is read, as soon as this node belongs to a
    /// cluster.
    pub fn start(self: &Arc<Self>) {
        self.duty("refresh.hints", Self::follow_hints);
        self.duty("refresh.report", Self::report_reads);
        self.duty("refresh.pace", Self::pace);
        self.duty("refresh.extend", Self::extend_stale_windows);
        self.duty("refresh.changes", Self::follow_changes);
        self.duty("refresh.start", |this| async move {
            let mut membership = this.replicas.membership();
            if membership
                .wait_for(|membership| *membership == Membership::Member)
                .await
                .is_err()
            {
                return;
            }
            for replica in this.replicas.replicas() {
                let (scanned, watched) = (replica.clone(), replica.clone());
                let warmed = replica.clone();
                this.duty("refresh.due", move |this| this.refresh_due(scanned.clone()));
                this.duty("refresh.warm", move |this| this.warm_up(warmed.clone()));
                this.duty("refresh.claims", move |this| {
                    this.end_lost_claims(watched.clone())
                });
            }
        });
    }

    /// Ends every flight; whoever waits is told that nobody leads here. What was read is told to
    /// whoever leads now, who may be new: nobody else knows it.
    pub async fn stop(&self) {
        let reported = self.tell_leaders_what_was_read();
        if tokio::time::timeout(LAST_REPORT, reported).await.is_err() {
            tracing::debug!("cannot report key accesses to the leader");
        }
        self.stop.cancel();
        for replica in self.replicas.replicas() {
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
        let queue = self.queue(&policy.upstream);
        let Some(_place) = queue.place() else {
            queue.metrics.flight_refused();
            return FetchOutcome::Overloaded;
        };
        let deadline = self.clock.deadline(timeout);
        let fetch = Box::pin(self.fetch_from_leader(key, policy, &deadline, need));
        tokio::select! {
            outcome = fetch => outcome,
            () = self.stop.cancelled() => FetchOutcome::NotLeading,
        }
    }

    /// As `fetch` of a key without a value, for which nobody waits. Whether it is under way: not while
    /// the key or its upstream is known to fail, nor before somebody leads.
    pub fn fetch_behind(self: &Arc<Self>, key: &Key, policy: &Policy) -> bool {
        // There may be two at once: they join the same flight.
        if self.is_refreshing(key, policy) {
            return true;
        }
        let Some(replica) = self.replicas.of_key(key) else {
            return false;
        };
        if self.is_failing(replica, key, None, policy) {
            return false;
        }
        let key = own_key(key).unwrap_or_else(|| key.clone());
        let (this, policy) = (self.clone(), policy.clone());
        let fetch = async move {
            this.fetch(&key, &policy, policy.hard_timeout, Need::IfDue)
                .await;
        };
        self.tasks
            .spawn_apart("fetch behind", Trace::here().within(fetch));
        replica.leader().is_some()
    }

    /// Runs something for nobody in particular, for as long as this node does; false if enough of
    /// the kind runs already.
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

    /// A reader used this key, which has an upstream; `due`: it is past its refresh point. Never
    /// blocks, bounded, deduplicated.
    pub fn note_read(&self, key: &Key, due: bool) {
        let hashed = Hashed::of(key);
        if self.marks.is_repeated(hashed, due) {
            return;
        }
        let Some(replica) = self.replicas.of_key(key) else {
            return;
        };
        // A reader who finds it due came before the refresh that it asks for, also where both round
        // to the same millisecond.
        let at = match due {
            true => replica.now().saturating_sub(ROUNDING_MS),
            false => replica.now(),
        };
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

    /// A key that has an upstream was invalidated: it is refreshed though nobody reads it, or its
    /// next reader would be given the old value.
    pub fn refresh_invalidated(self: &Arc<Self>, key: &Key) {
        match self.replicas.of_key(key) {
            Some(replica) if replica.leads().is_some() => self.ask(key, Cause::Asked),
            Some(replica) => self.marks.report_due(key, replica.now()),
            None => {}
        }
    }

    /// The rules were replaced by others.
    pub(crate) fn rules_changed(&self) {
        let rules = self.rules.load();
        self.replicas.set_policy_hash(rules.hash());
        self.other_rules.notify_one();
        for (name, queue) in self.queues.load().iter() {
            if let Some(upstream) = rules.upstream(name) {
                queue.set_limits(upstream.limits());
            }
        }
    }

    /// The leader of a shard, if it is another node and its policies are known not to be `rules`'
    /// own: what they say of a key is for it to judge.
    pub fn judged_by(&self, replica: &Replica, rules: &Rules) -> Option<Leader> {
        let LastReport {
            leader,
            policy_hash,
        } = *self.reported.load().get(&replica.shard())?;
        // Who leads is asked last: that takes a lock, and each miss comes by here.
        (policy_hash != rules.hash() && replica.leader() == Some(leader)).then_some(leader)
    }

    /// When the key was read last, as far as this node knows.
    pub(crate) fn read_at(&self, key: &Key) -> Option<Millis> {
        self.marks.read_at(Hashed::of(key))
    }

    /// As far as this node knows.
    pub fn is_refreshing(&self, key: &Key, policy: &Policy) -> bool {
        self.in_flight_since(key, policy).is_some()
    }

    /// Why the key's upstream is not asked at all, or only to find out whether it answers again.
    pub(crate) fn left_alone(&self, key: &Key, policy: &Policy) -> Option<Failure> {
        let replica = self.replicas.of_key(key)?;
        let record = replica.upstream(&policy.upstream)?;
        self.queue(&policy.upstream)
            .gate
            .left_alone(&record, replica.now())
    }

    /// Why a key has no value, as far as this node knows: its last fetch brought none, or its upstream
    /// is left alone; whichever lasts longer.
    pub(crate) fn why_absent(&self, key: &Key, policy: &Policy) -> Option<Failure> {
        let now = self.replicas.of_key(key)?.now();
        let queues = self.queues.load();
        let queue = queues.get(&*policy.upstream);
        let own = queue.and_then(|queue| queue.gate.absent(key, now));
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
        let (record, now) = (replica.upstream(&policy.upstream), replica.now());
        let (record, queue) = (record.as_ref(), self.queue(&policy.upstream));
        queue.gate.closed_by(key, view, record, now).is_some() || !queue.gate.has_probe(record, now)
    }

    /// Leave for a reader whose value is past stale-while-revalidate to wait a moment. `None` if it
    /// must not: nobody leads, the key or its upstream is known to fail, the key's fetch is older
    /// than a reader waits, or the upstream kept others waiting for nothing.
    pub(crate) fn soft_wait(&self, key: &Key, view: &View, policy: &Policy) -> Option<SoftWait> {
        let replica = self.replicas.of_key(key)?;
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
        // Last, since it takes Raft's lock: a reader who gets here waits anyway, or nobody writes.
        replica.leader().map(|_| leave)
    }

    /// Here, or at the leader as far as this node asked for it.
    fn in_flight_since(&self, key: &Key, policy: &Policy) -> Option<Duration> {
        let queues = self.queues.load();
        queues.get(&*policy.upstream)?.under_way.read(key)
    }

    fn queue(&self, upstream: &str) -> Arc<Queue> {
        if let Some(queue) = self.queues.load().get(upstream) {
            return queue.clone();
        }
        let new = Queue::new(
            upstream,
            self.metrics.upstream(upstream),
            self.clock.clone(),
        );
        if let Some(upstream) = self.rules.load().upstream(upstream) {
            new.set_limits(upstream.limits());
        }
        self.queues.rcu(|queues| {
            let mut queues = HashMap::clone(queues);
            queues
                .entry(upstream.to_owned())
                .or_insert_with(|| new.clone());
            queues
        });
        // Again: the rules may have been replaced before it could be found there.
        let queue = self.queues.load().get(upstream).cloned().unwrap_or(new);
        if let Some(upstream) = self.rules.load().upstream(upstream) {
            queue.set_limits(upstream.limits());
        }
        queue
    }

    fn end_flights(&self, shard: ShardId, but: Option<u64>) {
        for queue in self.queues.load().values() {
            queue.end_all_but(shard, but);
        }
    }

    /// Runs until the refresher stops, which awaits it.
    fn duty<F>(self: &Arc<Self>, name: &'static str, run: impl Fn(Arc<Self>) -> F + Send + 'static)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let this = self.clone();
        let span = tracing::info_span!(target: DUTY, parent: None, "duty", name);
        self.tasks.duty(name, span, move || run(this.clone()));
    }

    /// Until there may be something to refresh again.
    async fn tick(&self, every: &mut Interval) {
        let has_upstreams = self.rules.load().upstreams().next().is_some();
        match has_upstreams {
            true => _ = every.tick().await,
            false => task::until_next(WITHOUT_UPSTREAMS_EVERY).await,
        }
    }

    /// Where an upstream is called at a rate, time alone brings the next call.
    async fn pace(self: Arc<Self>) {
        let mut every = task::every(PACE_EVERY);
        loop {
            let queues = self.queues.load_full();
            // Nobody's turn comes while there are no flights.
            if queues.values().all(|queue| queue.is_idle()) {
                self.flight_joined.notified().await;
                continue;
            }
            every.tick().await;
            for queue in queues.values() {
                self.run_flights(queue, queue.turns());
            }
        }
    }

    async fn follow_hints(self: Arc<Self>) {
        let mut hinted = self.hinted.lock().await;
        while let Some(key) = hinted.recv().await {
            match self.replicas.of_key(&key) {
                Some(replica) if replica.leads().is_none() => {
                    // For whoever leads next, or for this node in a moment.
                    self.marks.report_due(&key, replica.now());
                }
                _ => self.ask(&key, Cause::Asked),
            }
        }
    }

    /// A flight keeps its claim for as long as this node may lead in its term, not a moment longer:
    /// in another term, or under another leader, somebody else may fetch.
    async fn end_lost_claims(self: Arc<Self>, replica: Arc<Replica>) {
        let mut leader = replica.watch_leader();
        loop {
            let known = *leader.borrow_and_update();
            match known {
                Some(leader) if leader.is_self => {
                    self.end_flights(replica.shard(), Some(leader.term))
                }
                Some(_) => self.end_flights(replica.shard(), None),
                None => {}
            }
            if leader.changed().await.is_err() {
                return;
            }
        }
    }
}
