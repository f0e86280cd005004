//! Refresh-ahead: reads the due index of each shard that this node leads. A shard without writes or
//! due keys sleeps until its next deadline (`wakeups.rs`).
//!
//! ```text
//! index:   overdue when this node began to lead │ due since
//! read:    over 10 s (`overdue.rs`)             │ at their due time, each once
//! ```
//! A key is refreshed at its refresh point if it has had enough reads (`demand.rs`) or its policy says
//! `always`; any other key costs one check. The work per poll is bounded. Only invalidations write rows
//! behind the cursor. For a single key, the node that handled the request triggers the refresh. For a
//! bulk invalidation, the replica reports the earliest such row and the keys count as overdue, as do
//! keys that were skipped because their upstream was suspended or overloaded.

use std::{collections::HashMap, io, sync::Arc, time::Duration};

use holdfast_eviction::access_times::AccessTimes;
use holdfast_policy::{Policy, Refresh, rules::Rules};
use holdfast_proto::{Key, ShardId, timeline::Millis, v1::Origin};
use holdfast_raft::{InMemory, Replica, task};
use parking_lot::Mutex;

use super::{
    cursor::DueCursor,
    overdue::{IndexScan, OverdueQueue, RELEASED_PER_POLL, REPORTS_MS},
    wakeups::Wakeups,
};
use crate::{
    breaker::GateState,
    context::NodeContext,
    demand::is_wanted,
    flight::Flights,
    outcome::Need,
    queue::{FetchCause, FetchQueue},
    queues::FetchQueues,
    verdicts::Breakers,
};

const SCAN_EVERY: Duration = Duration::from_millis(50);
/// How often an idle node looks for what has no event: a jump of log time, or a breaker that opens locally.
const IDLE_SCAN_EVERY: Duration = Duration::from_secs(1);
/// A shard is polled for this long after a write, so that frequent writes do not each cost a search
/// for the next deadline.
const AWAKE_AFTER_WRITE: Duration = Duration::from_millis(100);
/// The longest sleep, which bounds that search.
const SLEEP_MAX_MS: Millis = 60_000;
/// Rows per read of the due index.
const ROWS: usize = 1_000;
const ROWS_PER_POLL: usize = 64_000;
/// Overdue rows read per poll.
const OVERDUE_PER_POLL: usize = 10_000;
/// The interval of full rescans under `refresh: always`. Nothing else retries an unread key whose
/// failure was evicted from the tracker.
const FULL_RESCAN_MS: Millis = 600_000;
/// The initial delay between rescans for keys to probe a half-open upstream with.
const PROBES_AGAIN_MS: Millis = 2_000;
/// The delay doubles with each rescan up to this limit, because the upstream may have no keys at all.
const PROBES_AGAIN_MAX_MS: Millis = 120_000;
/// Failed keys retried per poll while the breaker is half open.
const PROBES_PER_POLL: usize = 3;
/// The scheduler probes a proxy's failing origin once no other call has done so for this long.
const PROBED_FOR_MS: Millis = 10_000;

pub struct Scheduler {
    node: Arc<NodeContext>,
    queues: Arc<FetchQueues>,
    breakers: Arc<Breakers>,
    flights: Arc<Flights>,
    access_times: Arc<AccessTimes>,
    wakeups: Wakeups,
    /// One for each shard that this node leads.
    backlogs: Mutex<HashMap<ShardId, DueBacklog>>,
}

/// The scheduler's backlog in a shard that this node leads.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DueBacklog {
    /// Overdue keys that are scheduled but not yet requested.
    pub overdue: usize,
    /// How far the scan of the due index lags.
    pub behind_ms: Millis,
}

/// An upstream's state at the last poll.
#[derive(Clone, Copy, PartialEq, Eq)]
struct ObservedGate {
    state: GateState,
    /// Changes with each replicated verdict.
    probe_at_ms: Millis,
}

/// The scheduler's state for one shard and term.
struct SchedulerState {
    term: u64,
    began: Millis,
    due: DueCursor,
    overdue: OverdueQueue,
    /// Upstreams that are paused or whose breaker is not closed. Keys that come due meanwhile are skipped.
    suspended: HashMap<Arc<str>, SuspendedUpstream>,
    /// The hash of the policies under which keys were skipped.
    policy_hash: u64,
    all_again_at: Millis,
    /// When a suspended upstream next needs attention, or the longest sleep ends.
    recheck_at: Millis,
}

struct SuspendedUpstream {
    /// When to rescan for overdue keys to probe with, once the breaker is half open.
    probes_again_at: Millis,
    delay_ms: Millis,
}

impl SuspendedUpstream {
    fn since(now: Millis) -> Self {
        Self {
            probes_again_at: now,
            delay_ms: PROBES_AGAIN_MS,
        }
    }

    /// Returns whether a rescan for probes is due, and if so schedules the next.
    fn take_turn(&mut self, now: Millis) -> bool {
        let is_due = now >= self.probes_again_at;
        if is_due {
            self.probes_again_at = now + self.delay_ms;
            self.delay_ms = (2 * self.delay_ms).min(PROBES_AGAIN_MAX_MS);
        }
        is_due
    }
}

impl SchedulerState {
    fn new(term: u64, now: Millis, policy_hash: u64) -> Self {
        Self {
            term,
            began: now,
            due: DueCursor::at(now),
            overdue: OverdueQueue::new(term, now),
            suspended: HashMap::new(),
            policy_hash,
            all_again_at: now + FULL_RESCAN_MS,
            recheck_at: now,
        }
    }

    /// Returns when the next poll is needed unless something happens, or `None` if work remains.
    async fn next_deadline(&self, replica: &Replica, now: Millis) -> Option<Millis> {
        if !self.overdue.is_done() || self.due.is_before(now.saturating_add(1)) {
            return None;
        }
        let next = self.due.rows(replica, self.recheck_at, 1).await.ok()?;
        Some(next.first().map_or(self.recheck_at, |row| row.0))
    }

    fn backlog(&self, now: Millis) -> DueBacklog {
        DueBacklog {
            overdue: self.overdue.turns(),
            behind_ms: self.due.behind_ms(now),
        }
    }
}

impl Scheduler {
    pub(crate) fn new(
        node: &Arc<NodeContext>,
        queues: &Arc<FetchQueues>,
        breakers: &Arc<Breakers>,
        flights: &Arc<Flights>,
        access_times: &Arc<AccessTimes>,
    ) -> Arc<Self> {
        Arc::new(Self {
            node: node.clone(),
            queues: queues.clone(),
            breakers: breakers.clone(),
            flights: flights.clone(),
            access_times: access_times.clone(),
            wakeups: Wakeups::default(),
            backlogs: Mutex::default(),
        })
    }

    pub fn backlog(&self, shard: ShardId) -> Option<DueBacklog> {
        self.backlogs.lock().get(&shard).copied()
    }

    pub(crate) fn clear_backlog(&self, shard: ShardId) {
        self.backlogs.lock().remove(&shard);
    }

    /// Asks a shard's task to scan all overdue keys again.
    pub(crate) fn request_rescan(&self, shard: ShardId) {
        self.wakeups.request_rescan(shard);
    }

    pub(crate) async fn run(&self, replica: &Arc<Replica>) {
        let shard = replica.shard();
        let (mut leads, mut applied) = (replica.watch_leads(), replica.watch_applied());
        let mut reloaded = self.node.reloaded.subscribe();
        let mut every = task::every(SCAN_EVERY);
        let mut state: Option<SchedulerState> = None;
        let (mut revision, mut awake_until) = (0, Duration::ZERO);
        loop {
            every.tick().await;
            leads.mark_unchanged();
            applied.mark_unchanged();
            reloaded.mark_unchanged();
            let Some(term) = replica.leads() else {
                // Keep the state: a leader whose lease lapses briefly resumes in the same term, and
                // no other node has led meanwhile.
                self.clear_backlog(shard);
                let _ = leads.changed().await;
                continue;
            };
            let now = replica.now();
            if state.as_ref().is_none_or(|state| state.term != term) {
                let policy_hash = self.node.rules.load().hash();
                state = Some(SchedulerState::new(term, now, policy_hash));
            }
            let Some(state) = &mut state else { continue };
            if !self.node.has_upstreams() {
                self.backlogs.lock().insert(shard, DueBacklog::default());
                tokio::select! {
                    _ = leads.changed() => {}
                    _ = reloaded.changed() => {}
                }
                // Keys that came due meanwhile count as overdue.
                let now = replica.now();
                state.due = DueCursor::at(now);
                state.overdue.rescan(0, now);
                continue;
            }
            let latest = replica.applied().revision;
            if std::mem::replace(&mut revision, latest) != latest {
                awake_until = self.node.clock.monotonic() + AWAKE_AFTER_WRITE;
            }
            let polled = self.poll_due(replica, state, now).await;
            self.backlogs.lock().insert(shard, state.backlog(now));
            if let Err(error) = polled {
                tracing::warn!(%error, shard, "cannot read the refresh index");
                continue;
            }
            if self.node.clock.monotonic() < awake_until {
                continue;
            }
            let Some(deadline) = state.next_deadline(replica, now).await else {
                continue;
            };
            tokio::select! {
                () = self.wakeups.sleep_until(shard, deadline) => {}
                _ = applied.changed() => {}
                _ = leads.changed() => {}
                _ = reloaded.changed() => {}
            }
            self.wakeups.note_awake(shard);
        }
    }

    /// Wakes the sleeping shards at their deadlines, and when an upstream changes state or has room
    /// again. Also retries failed keys. Sleeps unless this node has upstreams and leads a shard.
    pub(crate) async fn wake_shards(&self) {
        let mut reconfigured = self.node.reconfigured.subscribe();
        let mut every = task::every(SCAN_EVERY);
        let mut observed = HashMap::new();
        loop {
            reconfigured.mark_unchanged();
            let mut led = self.node.replicas.held().to_vec();
            led.retain(|replica| replica.leads().is_some());
            if led.is_empty() || !self.node.has_upstreams() {
                let _ = reconfigured.changed().await;
                continue;
            }
            while matches!(reconfigured.has_changed(), Ok(false)) {
                every.tick().await;
                let is_settled = self.observe_upstreams(&led, &mut observed);
                let next_due = self.wakeups.wake_due(&led);
                if is_settled && next_due > IDLE_SCAN_EVERY {
                    tokio::select! {
                        () = task::until_next(IDLE_SCAN_EVERY) => {}
                        () = self.wakeups.shard_woke() => {}
                        _ = reconfigured.changed() => break,
                    }
                }
            }
        }
    }

    /// Returns whether all upstreams are healthy, and have no key to retry or to rescan.
    fn observe_upstreams(
        &self,
        led: &[Arc<Replica>],
        observed: &mut HashMap<Arc<str>, ObservedGate>,
    ) -> bool {
        // Any shard will do. One whose own record differs is woken by the write that changes it.
        let Some(replica) = led.first() else {
            return true;
        };
        let rules = self.node.rules.load_full();
        let now = replica.now();
        let mut is_settled = true;
        for upstream in rules.upstreams() {
            let queue = self.queues.get(upstream.name());
            let record = self.breakers.upstream_record(replica, upstream.name());
            let gate = ObservedGate {
                state: queue.gate.local_state(record.as_ref(), now),
                probe_at_ms: record.map_or(0, |record| record.probe_at_ms),
            };
            let before = observed.insert(queue.upstream().clone(), gate);
            if before.is_some_and(|before| before.probe_at_ms != gate.probe_at_ms)
                && self.breakers.breaker_replica().is_some()
            {
                queue.gate.restart_breaker();
            }
            if before != Some(gate) {
                for replica in led {
                    self.wakeups.wake(replica.shard());
                }
            }
            is_settled &= gate.state == GateState::Closed
                && !queue.has_passed_over()
                && !queue.gate.failures.has_retries();
            let retries = match gate.state {
                GateState::Paused | GateState::Open { .. } => continue,
                GateState::HalfOpen => PROBES_PER_POLL,
                GateState::Closed => {
                    for shard in queue.passed_over_shards() {
                        self.wakeups.wake(shard);
                    }
                    RELEASED_PER_POLL
                }
            };
            if is_probed_by_callers(&rules, &queue, None, now) {
                continue;
            }
            for key in queue.gate.failures.retries(now, retries) {
                if let Some(own) = &self.node.replica_of(&key) {
                    self.refresh_if_due(&rules, own, &key);
                }
            }
        }
        is_settled
    }

    async fn poll_due(
        &self,
        replica: &Arc<Replica>,
        state: &mut SchedulerState,
        now: Millis,
    ) -> io::Result<()> {
        let has_new_times = self.wakeups.take_rescan(replica.shard());
        if now < state.began + REPORTS_MS {
            return Ok(());
        }
        // These access times came too late for the overdue scan, which saw their keys as unread.
        if has_new_times {
            state.overdue.rescan(0, now);
        }
        let rules = self.node.rules.load_full();
        // The clock was set back. Rewind, so that rows that come due again are read again.
        if !state.due.is_before(now.saturating_add(2)) {
            state.due = DueCursor::at(now.saturating_add(1));
        }
        let (mut more, mut rows_read) = (state.due.is_before(now.saturating_add(1)), 0);
        while more && rows_read < ROWS_PER_POLL {
            let due = state.due.rows(replica, now, ROWS).await?;
            rows_read += due.len();
            for (_, key) in &due {
                self.count_if_unused(&rules, replica, key);
                self.refresh_if_due(&rules, replica, key);
            }
            more = state.due.advance(now, ROWS, due);
        }
        self.schedule_rescans(&rules, replica, state, now);
        self.poll_upstreams(&rules, replica, state, now);
        self.scan_overdue(&rules, replica, state, now).await?;
        for key in state.overdue.next_turns(now) {
            self.refresh_if_due(&rules, replica, &key);
        }
        Ok(())
    }

    /// Schedules a rescan if keys behind the cursor may need a refresh.
    fn schedule_rescans(
        &self,
        rules: &Rules,
        replica: &Replica,
        state: &mut SchedulerState,
        now: Millis,
    ) {
        if let Some(from) = replica.take_due_behind() {
            state.overdue.rescan(from, now);
        }
        let refreshes_always = || {
            let mut policies = rules.policies();
            policies.any(|policy| policy.refresh == Refresh::Always)
        };
        let again = now >= state.all_again_at && state.overdue.is_done() && refreshes_always();
        if again || rules.hash() != state.policy_hash {
            state.overdue.rescan(0, now);
            state.all_again_at = now + FULL_RESCAN_MS;
            state.policy_hash = rules.hash();
        }
    }

    /// Rescans for the keys that were skipped during an upstream's suspension or overload, and for
    /// keys to probe it with.
    fn poll_upstreams(
        &self,
        rules: &Rules,
        replica: &Arc<Replica>,
        state: &mut SchedulerState,
        now: Millis,
    ) {
        state.recheck_at = now + SLEEP_MAX_MS;
        for upstream in rules.upstreams() {
            let queue = self.queues.get(upstream.name());
            let name = queue.upstream();
            let record = self.breakers.upstream_record(replica, name);
            match queue.gate.local_state(record.as_ref(), now) {
                gate @ (GateState::Paused | GateState::Open { .. }) => {
                    state
                        .suspended
                        .insert(name.clone(), SuspendedUpstream::since(now));
                    if let GateState::Open { until } = gate {
                        state.recheck_at = state.recheck_at.min(until);
                    }
                }
                GateState::HalfOpen => {
                    let suspended = state.suspended.entry(name.clone());
                    let suspended = suspended.or_insert_with(|| SuspendedUpstream::since(now));
                    if state.overdue.is_done() && suspended.take_turn(now) {
                        state.overdue.rescan(0, now);
                    }
                    state.recheck_at = state.recheck_at.min(suspended.probes_again_at.max(now + 1));
                }
                GateState::Closed => {
                    if state.suspended.remove(name).is_some() {
                        state.overdue.rescan(0, now);
                    }
                    if let Some(since) = queue.take_passed_over(replica.shard()) {
                        state.overdue.rescan(since, now);
                    }
                    self.breakers
                        .forget_breaker(replica, &queue, record.as_ref());
                }
            }
        }
    }

    /// Reads one page of overdue rows per poll, so that newly due keys are not delayed.
    async fn scan_overdue(
        &self,
        rules: &Rules,
        replica: &Arc<Replica>,
        state: &mut SchedulerState,
        now: Millis,
    ) -> io::Result<()> {
        let Some((IndexScan { mut cursor, until }, limit)) =
            state.overdue.to_read(OVERDUE_PER_POLL)
        else {
            return Ok(());
        };
        let found = cursor.rows(replica, until, limit).await?;
        for (_, key) in &found {
            // Keys of a suspended upstream are rescanned when it resumes, and must not delay
            // others.
            if let Some((policy, _)) = self.why_due(rules, replica, key)
                && let queue = self.queues.get(&policy.upstream)
                && !self.breakers.is_suspended(&queue, replica, now)
            {
                state.overdue.schedule(key.clone(), now);
            }
        }
        let more = cursor.advance(until, limit, found);
        state
            .overdue
            .record_progress(IndexScan { cursor, until }, more, now);
        Ok(())
    }

    fn refresh_if_due(&self, rules: &Rules, replica: &Arc<Replica>, key: &Key) {
        if let Some((policy, cause)) = self.why_due(rules, replica, key) {
            self.flights
                .request_refresh_with(policy, replica, key, cause, Need::IfDue);
        }
    }

    /// Returns the policy and the cause for refreshing a due key, or `None` to skip it.
    fn why_due<'r>(
        &self,
        rules: &'r Rules,
        replica: &Replica,
        key: &Key,
    ) -> Option<(&'r Policy, FetchCause)> {
        let policy = rules.policy(key)?;
        let cause = match policy.refresh {
            Refresh::Always => Some(FetchCause::Always),
            Refresh::OnAccess => (self.is_wanted(rules, replica, key)
                && !self.awaits_recovery(rules, policy, replica, key))
            .then_some(FetchCause::Due),
            Refresh::Never => None,
        };
        Some((policy, cause?))
    }

    /// Returns whether the key's last fetch has failed, and its retry waits until the origin answers a caller.
    fn awaits_recovery(
        &self,
        rules: &Rules,
        policy: &Policy,
        replica: &Replica,
        key: &Key,
    ) -> bool {
        let queue = self.queues.get(&policy.upstream);
        let InMemory::Found(view) = replica.in_memory(key) else {
            return false;
        };
        let failure = queue.gate.failures.last(key, Some(&view));
        failure.is_some_and(|failure| {
            is_probed_by_callers(rules, &queue, Some(failure.at_ms), replica.now())
        })
    }

    /// Counts a fetched value that has come due without a read.
    fn count_if_unused(&self, rules: &Rules, replica: &Replica, key: &Key) {
        if let Some(policy) = rules.policy(key)
            && let InMemory::Found(view) = replica.in_memory(key)
            && view.origin() == Origin::Fetched
            && view.failure().is_none()
            && !self.access_times.was_read_since(key, &view)
        {
            self.queues.get(&policy.upstream).metrics.refresh_unused();
        }
    }

    /// Returns whether the key has had enough reads, using only in-memory state.
    fn is_wanted(&self, rules: &Rules, replica: &Replica, key: &Key) -> bool {
        match replica.in_memory(key) {
            InMemory::Found(view) => is_wanted(
                &self.access_times,
                key,
                &view,
                rules.policy_set(),
                replica.now(),
            ),
            InMemory::Absent => false,
            // The flight checks the entry on disk.
            InMemory::Unknown => self.access_times.read_at(key).is_some(),
        }
    }
}

/// Returns whether a proxy's origin is failing, and its callers' requests will show when it has recovered. No
/// breaker holds those back, so retries would give the origin more calls than it gets without a cache.
/// `key_failed_at` may be the failure of another node's call.
fn is_probed_by_callers(
    rules: &Rules,
    queue: &FetchQueue,
    key_failed_at: Option<Millis>,
    now: Millis,
) -> bool {
    let upstream = &**queue.upstream();
    let failed_at = queue.gate.calls().latest_if_failed(key_failed_at);
    let mut proxies = rules.policy_set().node.proxies.iter();
    failed_at.is_some_and(|at| now.abs_diff(at) < PROBED_FOR_MS)
        && proxies.any(|proxy| *proxy.upstream == *upstream && !proxy.breaker_refuses_misses())
        && !rules
            .policies()
            .any(|policy| *policy.upstream == *upstream && policy.refresh == Refresh::Always)
}
