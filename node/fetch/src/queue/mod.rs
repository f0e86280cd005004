//! The flights of one upstream on this node: at most one per key and term, each holding a turn or
//! waiting for one, and the `late` ones.
//!
//! A flight that ends frees its turn for the next. A queued flight for a miss is cancelled when its
//! last waiter leaves. When a refresh is refused or dropped, the queue records its due time so that
//! the scheduler can find it again.

mod backlog;
mod collector;
mod congestion;
mod gaps;
mod late;
pub(crate) mod pool;
pub(crate) mod rank;
mod reservation;
pub mod table;
#[cfg(test)]
mod tests;
mod turn_requests;
pub(crate) mod waiter;

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use holdfast_eviction::access_times::{AccessTimes, own_key};
use holdfast_policy::{Policy, Refresh};
use holdfast_proto::{Key, Revision, ShardId, timeline::Millis};
use holdfast_raft::{Clock, Replica, View};
use holdfast_telemetry::{metrics::UpstreamMetrics, trace::Trace};
use holdfast_upstream::{Limits, Upstream};
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, SemaphorePermit, oneshot};

pub(crate) use self::{collector::CollectedKeys, gaps::was_fetched_before};
use self::{
    collector::RefreshCollector,
    gaps::NotificationGaps,
    pool::{TurnAdmission, TurnPool},
    reservation::ReservationState,
    table::{CallTable, TableCall},
    waiter::{FetchWaiter, ProgressReporter},
};
pub use self::{
    rank::{FetchCause, FetchRank},
    turn_requests::TurnRequest,
};
use crate::{
    breaker::gate::UpstreamGate,
    context::NO_TERM,
    demand::{Demand, ValueAge},
    denials::Denials,
    outcome::{FetchOutcome, Need},
    status_map::{StatusGuard, StatusMap},
};

/// Maximum readers on this node that wait for one upstream, which has about 10,000 flights when it
/// is saturated.
const READERS_MAX: usize = 12_000;
/// The largest budget per upstream for fetched values awaiting their commit, in units: 64 MiB.
const COMMITS_MAX: usize = 4_096;
/// The unit of that budget. When it is used up, flights keep their turns until there is capacity.
const COMMIT_UNIT_BYTES: usize = 16 << 10;
/// Each fetch contributes one part in this many to the moving average of the latency.
const LATENCY_SMOOTHING: u64 = 8;

/// This node's fetch state for one upstream. It lives as long as the node, across reloads.
pub struct FetchQueue {
    upstream: Arc<str>,
    pub gate: UpstreamGate,
    pub denials: Denials,
    pub metrics: UpstreamMetrics,
    /// The estimated first expiry of a value, while the upstream is not called.
    pub(crate) idle_end: Mutex<Option<Millis>>,
    pub(crate) gaps: NotificationGaps,
    pub(crate) collector: RefreshCollector,
    /// When each key's fetch began, on the monotonic clock. Includes fetches forwarded to the leader.
    pub in_flight: Arc<StatusMap<Duration>>,
    /// One permit for each reader of this node that waits for this upstream.
    readers: Semaphore,
    /// The budget for values that are fetched but not yet committed.
    commits: Semaphore,
    /// The size of that budget.
    commit_units: u32,
    clock: Clock,
    /// Moving average of the fetch latency in microseconds; 0 before the first fetch.
    average_latency_us: AtomicU64,
    /// The number of flights and turn requests, for a lock-free idle check.
    count: AtomicU64,
    /// See [`Self::finished_calls`].
    finished_calls: AtomicU64,
    flights: Mutex<FlightTable>,
    reservation: Mutex<ReservationState>,
}

/// A snapshot of one upstream's queue.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UpstreamBacklog {
    pub upstream: String,
    pub flights_running: usize,
    pub flights_waiting: usize,
    /// Requests that wait for a flight.
    pub readers_waiting: usize,
    /// The earliest expiry among the values that cannot be refreshed.
    pub first_end: Option<Millis>,
}

/// A request to join or start a key's flight.
#[derive(Clone, Copy)]
pub struct FlightRequest<'a> {
    pub(crate) key: &'a Key,
    pub(crate) replica: &'a Arc<Replica>,
    /// The term in which this node leads, or `NO_TERM` in failover mode.
    pub(crate) term: u64,
    pub(crate) need: Need,
    /// The caller takes no unstored value that a later read could go back from.
    pub(crate) is_linearizable: bool,
    /// The caller takes the stored value rather than wait in a congested queue.
    pub(crate) has_fallback: bool,
    replaced: ValueAge,
    /// The key's policy has `refresh: always`.
    is_always: bool,
    /// How long the caller waits.
    patience: Duration,
}

impl<'a> FlightRequest<'a> {
    pub fn new(key: &'a Key, replica: &'a Arc<Replica>, term: u64, need: Need) -> Self {
        Self {
            key,
            replica,
            term,
            need,
            is_linearizable: false,
            has_fallback: false,
            replaced: ValueAge::UNKNOWN,
            is_always: false,
            patience: Duration::MAX,
        }
    }

    pub(crate) fn linearizable(self, is_linearizable: bool) -> Self {
        Self {
            is_linearizable,
            ..self
        }
    }

    pub(crate) fn with_fallback(self, has_fallback: bool) -> Self {
        Self {
            has_fallback,
            ..self
        }
    }

    pub(crate) fn under(self, policy: &Policy) -> Self {
        let is_always = policy.refresh == Refresh::Always;
        Self { is_always, ..self }
    }

    /// Limits how long the caller is expected to wait, which decides the order of misses.
    pub(crate) fn waiting(self, patience: Duration) -> Self {
        let patience = patience.min(self.patience);
        Self { patience, ..self }
    }

    /// Names the stored value, whose age and lifetime decide the flight's place in the queue.
    pub(crate) fn replacing(self, view: &View) -> Self {
        let replaced = ValueAge::of(view);
        Self { replaced, ..self }
    }
}

/// One fetch of a key, shared by all its waiters.
pub struct Flight {
    pub key: Key,
    pub replica: Arc<Replica>,
    pub term: u64,
    pub(crate) trace: Trace,
    due_since: Option<Millis>,
    replaced: ValueAge,
    /// The key's policy has `refresh: always`.
    pub(crate) is_always: bool,
    /// A reader missed the key, so it is fetched even if nothing is stored.
    is_missed: AtomicBool,
    /// The key is being warmed, so it is fetched even without a reader.
    is_warm: AtomicBool,
    /// The key is refreshed without readers, even once its entry is kept only for revalidation.
    refreshes_always: AtomicBool,
    /// A caller requires a response from the upstream, whatever is stored.
    needs_revalidation: AtomicBool,
    /// An explicit refresh joined it, so the key's backoff does not apply.
    is_forced: AtomicBool,
    /// The key or its source changed during the call.
    is_overtaken: AtomicBool,
    /// Another request joined since the call began.
    is_wanted_again: AtomicBool,
    /// The upstream reported a change since the call began.
    is_notified: AtomicBool,
    /// The revision at which the call began; the maximum before that.
    started: AtomicU64,
    /// The revision of its commit, or 0.
    committed: AtomicU64,
    /// Its silence has been reported as a timeout, and its call goes on.
    is_late: AtomicBool,
    /// Its call probes an upstream whose breaker is half open.
    is_probe: AtomicBool,
    pub reporter: ProgressReporter,
    /// Cancels the task that runs the flight.
    stop: Notify,
}

/// A flight that has a turn.
pub struct ReadyFlight {
    pub(crate) flight: Arc<Flight>,
    pub(crate) cause: FetchCause,
}

struct FlightTable {
    access_times: Arc<AccessTimes>,
    calls: CallTable<ListedFlight>,
    /// The queued calls that are no flights, each with the signal that grants its turn.
    turn_requests: HashMap<Key, oneshot::Sender<()>>,
    turns: TurnPool,
    /// Per shard, the earliest due time of a refresh that was refused or dropped.
    passed_over: HashMap<ShardId, Millis>,
}

struct ListedFlight {
    flight: Arc<Flight>,
    stage: FlightStage,
}

enum FlightStage {
    /// Requests join it. A key has at most one such flight, and it is the newest.
    Current { _in_flight: StatusGuard<Duration> },
    /// Its silence has been reported as a timeout, and its call goes on.
    Late,
    /// It was late, has had its key's first response, and is storing that.
    Won,
}

impl FetchQueue {
    /// Creates a queue whose values take at most `commit_bytes` while they await their commit.
    pub(crate) fn new(
        upstream: &str,
        metrics: UpstreamMetrics,
        clock: Clock,
        access_times: Arc<AccessTimes>,
        commit_bytes: usize,
    ) -> Arc<Self> {
        let commit_units = (commit_bytes / COMMIT_UNIT_BYTES).clamp(1, COMMITS_MAX);
        Arc::new(Self {
            upstream: upstream.into(),
            gate: UpstreamGate::default(),
            denials: Denials::default(),
            metrics,
            idle_end: Mutex::default(),
            gaps: NotificationGaps::default(),
            collector: RefreshCollector::default(),
            in_flight: Arc::default(),
            readers: Semaphore::new(READERS_MAX),
            commits: Semaphore::new(commit_units),
            commit_units: commit_units as u32,
            clock,
            average_latency_us: AtomicU64::new(0),
            count: AtomicU64::new(0),
            finished_calls: AtomicU64::new(0),
            flights: Mutex::new(FlightTable {
                access_times,
                calls: CallTable::default(),
                turn_requests: HashMap::new(),
                turns: TurnPool::default(),
                passed_over: HashMap::new(),
            }),
            reservation: Mutex::default(),
        })
    }

    pub(crate) fn upstream(&self) -> &Arc<str> {
        &self.upstream
    }

    /// Takes a permit to wait for this upstream. Returns `None` if too many readers are waiting.
    pub fn reader_permit(&self) -> Option<SemaphorePermit<'_>> {
        self.readers.try_acquire().ok()
    }

    pub(crate) fn average_latency(&self) -> Duration {
        Duration::from_micros(self.average_latency_us.load(Ordering::Relaxed))
    }

    /// Updates the moving average. Concurrent updates may lose a sample, which an estimate can afford.
    pub fn record_latency(&self, took: Duration) {
        let took = u64::try_from(took.as_micros())
            .unwrap_or(u64::MAX / LATENCY_SMOOTHING)
            .min(u64::MAX / LATENCY_SMOOTHING);
        let usual = match self.average_latency_us.load(Ordering::Relaxed) {
            0 => took,
            usual => (usual * (LATENCY_SMOOTHING - 1) + took) / LATENCY_SMOOTHING,
        };
        self.average_latency_us.store(usual, Ordering::Relaxed);
    }

    /// Applies this node's share of the upstream's limits.
    pub(crate) fn set_limits(&self, upstream: &Upstream) {
        // The share is read under the lock, so that the last caller applies the latest one.
        let mut flights = self.flights.lock();
        let limits = upstream.limits();
        self.gate.set_breaker(limits.breaker);
        if let Some(settings) = limits.breaker {
            let probes = upstream.share().of_count(settings.probes as usize);
            self.gate.limit_probes(probes as u32);
        }
        upstream.allowance.set_quota(upstream.quota());
        flights.turns.allowance = upstream.allowance.clone();
        flights.turns.has_paced_batches = upstream.has_paced_batches();
        flights.turns.set_limits(limits);
        flights.turns.set_share(upstream.own_limits());
    }

    /// Waits for the budget to commit a value of `bytes` bytes.
    pub async fn reserve_commit_budget(&self, bytes: usize) -> Option<SemaphorePermit<'_>> {
        self.commits
            .acquire_many(self.commit_units_of(bytes))
            .await
            .ok()
    }

    /// Like [`Self::reserve_commit_budget`], but returns `None` instead of waiting.
    pub fn try_reserve_commit_budget(&self, bytes: usize) -> Option<SemaphorePermit<'_>> {
        self.commits
            .try_acquire_many(self.commit_units_of(bytes))
            .ok()
    }

    fn commit_units_of(&self, bytes: usize) -> u32 {
        let units = u32::try_from(bytes.div_ceil(COMMIT_UNIT_BYTES)).unwrap_or(u32::MAX);
        units.clamp(1, self.commit_units)
    }

    /// Joins or starts the key's flight in the request's term. A flight of an earlier term is ended,
    /// and a request of an earlier term is rejected with `NotLeading`. `due_since` is the key's time in
    /// the due index, or `None` if the caller waits and retries by itself.
    ///
    /// Returns that caller's waiter, unless the queue is full, and the flights that must be started.
    pub(crate) fn join(
        self: &Arc<Self>,
        request: FlightRequest<'_>,
        rank: FetchRank,
        due_since: Option<Millis>,
    ) -> (Option<FetchWaiter>, Vec<ReadyFlight>) {
        let (key, term, need) = (request.key, request.term, request.need);
        let new_flight = || Arc::new(Flight::new(request, due_since, &self.upstream));
        let waits = due_since.is_none();
        let queue_time = self.queue_time(request.patience);
        let now = self.clock.monotonic();
        let mut flights = self.flights.lock();
        let known = flights.of(key).filter(|flight| flight.term >= term);
        if let Some(flight) = known.cloned() {
            if flight.term > term {
                let rejected = new_flight();
                rejected.end(FetchOutcome::NotLeading);
                return (Some(self.waiter(&rejected)), Vec::new());
            }
            self.metrics.flight_joined();
            flight.add_request(rank.cause, need);
            flight.is_wanted_again.store(true, Ordering::Relaxed);
            // A caller that waits repeats its own request if this flight began too early.
            if need == Need::Newest && !waits {
                flight.is_notified.store(true, Ordering::Relaxed);
            }
            let demand = flight.demand(&flights.access_times, waits);
            flights.turns.promote(key, rank, demand);
            flights.turns.expect_reader(key, now, queue_time);
            return (waits.then(|| self.waiter(&flight)), flights.ready(now));
        }
        flights.end(key, &FetchOutcome::NotLeading);
        let flight = new_flight();
        flight.add_request(rank.cause, need);
        let demand = flight.demand(&flights.access_times, waits);
        let ready = flights.start(flight.clone(), rank, demand, now, &self.in_flight);
        flights.turns.expect_reader(key, now, queue_time);
        self.count(&flights);
        let Some(ready) = ready else {
            self.metrics.flight_refused();
            return (None, Vec::new());
        };
        (waits.then(|| self.waiter(&flight)), ready)
    }

    /// Records that a queued miss has a new reader, who waits for `patience`.
    pub(crate) fn renew_miss(&self, key: &Key, patience: Duration) {
        let (now, queue_time) = (self.clock.monotonic(), self.queue_time(patience));
        self.flights
            .lock()
            .turns
            .expect_reader(key, now, queue_time);
    }

    /// Returns how long a miss may queue, so that a reader with this patience is sure to get its response.
    fn queue_time(&self, patience: Duration) -> Duration {
        (patience / 2).min(patience.saturating_sub(2 * self.average_latency()))
    }

    /// Returns whether the key has a flight here that no miss has joined, and that may thus wait long.
    pub(crate) fn is_background(&self, key: &Key) -> bool {
        self.flights
            .lock()
            .of(key)
            .is_some_and(|it| !it.is_missed())
    }

    /// Records a skipped refresh, so that the scheduler rescans the shard from `due_since`.
    pub(crate) fn pass_over(&self, shard: ShardId, due_since: Millis) {
        self.flights.lock().pass_over(shard, due_since);
    }

    /// Records an aborted flight as skipped, if it is a background refresh.
    pub(crate) fn give_back(&self, flight: &Flight) {
        self.flights.lock().give_back(flight);
    }

    /// Takes the earliest due time of the shard's skipped refreshes, once the backlog is at most half full.
    pub(crate) fn take_passed_over(&self, shard: ShardId) -> Option<Millis> {
        let mut flights = self.flights.lock();
        let has_room = flights.has_room();
        has_room.then(|| flights.passed_over.remove(&shard))?
    }

    /// Returns whether a due key has found the queue full, and has not been rescanned since.
    pub(crate) fn has_passed_over(&self) -> bool {
        !self.flights.lock().passed_over.is_empty()
    }

    /// Returns the shards for which `take_passed_over` has a time.
    pub(crate) fn passed_over_shards(&self) -> Vec<ShardId> {
        let flights = self.flights.lock();
        if flights.has_room() {
            flights.passed_over.keys().copied().collect()
        } else {
            Vec::new()
        }
    }

    /// Records that a flight has made its first call.
    pub(crate) fn first_call_made(&self) {
        self.flights.lock().turns.first_call_made();
    }

    /// Returns the flights that the rate limit now allows to start.
    pub(crate) fn ready_flights(&self) -> Vec<ReadyFlight> {
        if self.is_idle() {
            return Vec::new();
        }
        self.take_ready(|_| {})
    }

    /// Applies `change`, and gives the free turns to queued flights.
    fn take_ready(&self, change: impl FnOnce(&mut FlightTable)) -> Vec<ReadyFlight> {
        let now = self.clock.monotonic();
        let mut flights = self.flights.lock();
        change(&mut flights);
        let ready = flights.ready(now);
        self.count(&flights);
        ready
    }

    /// Removes a finished flight.
    pub(crate) fn leave(&self, flight: &Arc<Flight>) {
        let mut flights = self.flights.lock();
        let own = flights.calls.remove(&flight.key, |own| own.is(flight));
        if own.is_some_and(|own| own.has_won()) {
            flights.end_losers(&flight.key);
        }
        flight.reporter.ended();
        self.count(&flights);
    }

    /// Ends a shard's flights, except those of `term`.
    pub(crate) fn end_all_but(&self, shard: ShardId, term: Option<u64>) {
        if self.is_idle() {
            return;
        }
        let mut flights = self.flights.lock();
        let ended =
            |flight: &&Arc<Flight>| flight.replica.shard() == shard && Some(flight.term) != term;
        let ended: Vec<_> = flights.all().filter(ended).cloned().collect();
        for flight in ended {
            if flights.has(&flight) {
                flights.end(&flight.key, &FetchOutcome::NotLeading);
            } else {
                flight.cancel();
            }
        }
        self.count(&flights);
    }

    /// Returns the keys of a shard whose leader's flights have already called the upstream.
    pub(crate) fn called_keys(&self, shard: ShardId) -> Vec<Key> {
        let flights = self.flights.lock();
        let all = flights.all().filter(|flight| flight.term != NO_TERM);
        all.filter(|flight| flight.replica.shard() == shard && flight.reporter.is_called())
            .map(|flight| flight.key.clone())
            .collect()
    }

    /// Returns the revision at which the oldest call of a shard's flights began.
    pub(crate) fn oldest_start(&self, shard: ShardId) -> Option<Revision> {
        self.flights.lock().calls.oldest_start(shard)
    }

    pub(crate) fn limits(&self) -> Limits {
        self.flights.lock().turns.limits()
    }

    pub(crate) fn backlog(&self) -> UpstreamBacklog {
        let first_end = self.gate.failures.first_end();
        let flights = self.flights.lock();
        let late = flights.calls.all().filter(|listed| !listed.is_current());
        UpstreamBacklog {
            upstream: self.upstream.to_string(),
            flights_running: flights.turns.running() + late.count(),
            flights_waiting: flights.turns.waiting(),
            readers_waiting: READERS_MAX.saturating_sub(self.readers.available_permits()),
            first_end,
        }
    }

    pub(crate) fn flight_count(&self) -> u64 {
        self.count.load(Ordering::Relaxed)
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.flight_count() == 0
    }

    /// Takes all locks of this upstream.
    #[cfg(test)]
    pub(crate) fn locked(&self) -> impl Sized {
        (self.flights.lock(), self.gate.locked())
    }

    fn waiter(self: &Arc<Self>, flight: &Arc<Flight>) -> FetchWaiter {
        let (queue, waited_for) = (self.clone(), flight.clone());
        flight
            .reporter
            .waiter(move || queue.cancel_if_abandoned(&waited_for))
    }

    /// Cancels a queued flight for a miss when its last waiter leaves. A refresh needs no waiter.
    fn cancel_if_abandoned(&self, flight: &Arc<Flight>) {
        if !flight.is_missed() || flight.is_warm() || flight.reporter.has_waiters() {
            return;
        }
        let mut flights = self.flights.lock();
        if flights.has(flight)
            && !flight.reporter.has_waiters()
            && flights.turns.withdraw(&flight.key)
        {
            flights.remove(&flight.key);
            flight.end(FetchOutcome::Overloaded);
        }
        self.count(&flights);
    }

    fn count(&self, flights: &FlightTable) {
        self.count.store(
            (flights.calls.key_count() + flights.turn_requests.len()) as u64,
            Ordering::Relaxed,
        );
    }
}

impl FlightTable {
    /// Returns the key's current flight.
    fn of(&self, key: &Key) -> Option<&Arc<Flight>> {
        ListedFlight::current_of(self.calls.of(key))
    }

    /// Removes the key's current flight.
    fn remove(&mut self, key: &Key) -> Option<Arc<Flight>> {
        Some(self.calls.remove(key, ListedFlight::is_current)?.flight)
    }

    fn all(&self) -> impl Iterator<Item = &Arc<Flight>> {
        self.calls.all().map(|listed| &listed.flight)
    }

    fn has_room(&self) -> bool {
        2 * self.turns.waiting() <= self.turns.limits().max_backlog
    }

    /// Returns whether `flight` is still its key's current flight.
    fn has(&self, flight: &Arc<Flight>) -> bool {
        self.of(&flight.key)
            .is_some_and(|known| Arc::ptr_eq(known, flight))
    }

    /// Adds a flight and returns those that can start, or `None` if the queue is full.
    fn start(
        &mut self,
        flight: Arc<Flight>,
        rank: FetchRank,
        demand: Demand,
        now: Duration,
        in_flight: &Arc<StatusMap<Duration>>,
    ) -> Option<Vec<ReadyFlight>> {
        let mut ready = Vec::new();
        match self.turns.enter(&flight.key, rank, demand, now) {
            TurnAdmission::Refused => {
                self.give_back(&flight);
                return None;
            }
            TurnAdmission::Running => ready.push(ReadyFlight {
                flight: flight.clone(),
                cause: rank.cause,
            }),
            TurnAdmission::Queued { instead_of } => self.displace(instead_of),
        }
        let key = flight.key.clone();
        let stage = FlightStage::Current {
            _in_flight: in_flight.post(&key, now),
        };
        self.calls.add(key, ListedFlight { flight, stage });
        Some(ready)
    }

    /// Ends the flight or turn request that has lost its place. It was only queued, so there is no call to cancel.
    fn displace(&mut self, key: Option<Key>) {
        let Some(key) = key else { return };
        self.turn_requests.remove(&key);
        if let Some(dropped) = self.remove(&key) {
            self.give_back(&dropped);
            dropped.end(FetchOutcome::Overloaded);
        }
    }

    /// Ends the key's flight. A running flight releases its turn itself.
    fn end(&mut self, key: &Key, outcome: &FetchOutcome) {
        if let Some(flight) = self.remove(key) {
            self.turns.withdraw(key);
            flight.end(outcome.clone());
        }
    }

    fn pass_over(&mut self, shard: ShardId, due_since: Millis) {
        let since = self.passed_over.entry(shard).or_insert(due_since);
        *since = due_since.min(*since);
    }

    fn give_back(&mut self, flight: &Flight) {
        if let Some(due_since) = flight.due_since {
            self.pass_over(flight.replica.shard(), due_since);
        }
    }

    fn ready(&mut self, now: Duration) -> Vec<ReadyFlight> {
        let mut ready = Vec::new();
        let demand_of = |key: &Key| {
            let current = ListedFlight::current_of(self.calls.of(key));
            current.map_or(Demand::AWAITED, |flight| {
                flight.demand(&self.access_times, false)
            })
        };
        while let Some((key, FetchRank { cause, .. })) = self.turns.next(now, demand_of) {
            if let Some(flight) = self.of(&key) {
                ready.push(ReadyFlight {
                    flight: flight.clone(),
                    cause,
                });
            } else if self
                .turn_requests
                .remove(&key)
                .is_none_or(|grant| grant.send(()).is_err())
            {
                self.turns.leave_without_call(cause);
            }
        }
        ready
    }
}

impl ListedFlight {
    fn current_of(listed: &[Self]) -> Option<&Arc<Flight>> {
        Some(&listed.last().filter(|newest| newest.is_current())?.flight)
    }

    fn is(&self, flight: &Arc<Flight>) -> bool {
        Arc::ptr_eq(&self.flight, flight)
    }

    fn is_current(&self) -> bool {
        matches!(self.stage, FlightStage::Current { .. })
    }

    fn has_won(&self) -> bool {
        matches!(self.stage, FlightStage::Won)
    }
}

impl TableCall for ListedFlight {
    fn shard(&self) -> ShardId {
        self.flight.replica.shard()
    }

    fn started(&self) -> Option<Revision> {
        Some(self.flight.started.load(Ordering::Relaxed)).filter(|at| *at != Revision::MAX)
    }

    fn is_silent(&self) -> bool {
        matches!(self.stage, FlightStage::Late)
    }

    fn has_readers(&self) -> bool {
        self.is_current() && self.flight.reporter.has_waiters()
    }

    fn cancel(&self) {
        self.flight.cancel();
    }
}

impl Flight {
    /// Creates a flight in the caller's trace. Background refreshes are numerous and are not
    /// traced.
    fn new(request: FlightRequest<'_>, due_since: Option<Millis>, upstream: &str) -> Self {
        let FlightRequest { key, replica, .. } = request;
        Self {
            // A request's key is a slice of the whole message, which the flight must not keep
            // alive.
            key: own_key(key).unwrap_or_else(|| key.clone()),
            replica: replica.clone(),
            term: request.term,
            trace: match due_since {
                Some(_) => Trace::Outside,
                None => Trace::of_part(|| {
                    tracing::info_span!(
                        "refresh.fetch",
                        holdfast.upstream = upstream,
                        holdfast.shard = i64::from(replica.shard())
                    )
                }),
            },
            due_since,
            replaced: request.replaced,
            is_always: request.is_always,
            is_missed: AtomicBool::new(false),
            is_warm: AtomicBool::new(false),
            refreshes_always: AtomicBool::new(false),
            needs_revalidation: AtomicBool::new(false),
            is_forced: AtomicBool::new(false),
            is_overtaken: AtomicBool::new(false),
            is_wanted_again: AtomicBool::new(false),
            is_notified: AtomicBool::new(false),
            started: AtomicU64::new(Revision::MAX),
            committed: AtomicU64::new(0),
            is_late: AtomicBool::new(false),
            is_probe: AtomicBool::new(false),
            reporter: ProgressReporter::default(),
            stop: Notify::new(),
        }
    }

    /// Creates a flight that is in no queue, for a proxy's call.
    pub fn detached(request: FlightRequest<'_>) -> Self {
        let flight = Self::new(request, Some(0), "");
        flight.add_request(FetchCause::Requested, request.need);
        flight
    }

    pub(crate) fn set_committed(&self, revision: Revision) {
        self.committed.store(revision, Ordering::Relaxed);
    }

    /// Returns the revision at which the flight has changed its key, if it has.
    pub fn committed(&self) -> Option<Revision> {
        Some(self.committed.load(Ordering::Relaxed)).filter(|revision| *revision > 0)
    }

    pub fn set_probe(&self, is_probe: bool) {
        self.is_probe.store(is_probe, Ordering::Relaxed);
    }

    pub fn is_probe(&self) -> bool {
        self.is_probe.load(Ordering::Relaxed)
    }

    /// Cancels the flight with `outcome`.
    pub(crate) fn end(&self, outcome: FetchOutcome) {
        self.reporter.report(outcome);
        self.cancel();
    }

    /// Cancels the flight without an outcome, so that its waiters start over.
    fn cancel(&self) {
        self.reporter.ended();
        self.stop.notify_one();
    }

    /// Resolves once the flight is cancelled, even if that was earlier. Resolves only once.
    pub(crate) async fn ended(&self) {
        self.stop.notified().await;
    }

    /// Returns the present demand for the flight. `is_joined` means that a caller is about to wait for it.
    fn demand(&self, times: &AccessTimes, is_joined: bool) -> Demand {
        // Other waiters accept the stored value.
        if self.need() != Need::IfDue && (is_joined || self.reporter.has_waiters()) {
            return Demand::AWAITED;
        }
        let demand = self.replaced.demand(&self.key, times, self.replica.now());
        if self.is_always || self.is_warm() {
            demand.at_least_popular()
        } else {
            demand
        }
    }

    pub fn set_overtaken(&self) {
        self.is_overtaken.store(true, Ordering::Relaxed);
    }

    pub fn is_overtaken(&self) -> bool {
        self.is_overtaken.load(Ordering::Relaxed)
    }

    fn is_missed(&self) -> bool {
        self.is_missed.load(Ordering::Relaxed)
    }

    fn is_warm(&self) -> bool {
        self.is_warm.load(Ordering::Relaxed)
    }

    /// Returns whether to fetch although no servable entry exists. `is_kept` means that an entry is
    /// kept for revalidation.
    pub(crate) fn may_be_absent(&self, is_kept: bool) -> bool {
        self.is_missed()
            || self.is_warm()
            || is_kept && self.refreshes_always.load(Ordering::Relaxed)
    }

    /// Starts the call, which serves every request so far. Returns the applied revision: any later
    /// change to the key wins over the fetched value.
    pub(crate) fn mark_start(&self) -> Revision {
        // A swap, unlike a store, is ordered before the call's read of the state.
        self.is_wanted_again.swap(false, Ordering::AcqRel);
        self.is_notified.swap(false, Ordering::AcqRel);
        let started = self.replica.applied().revision;
        self.started.store(started, Ordering::Relaxed);
        started
    }

    /// Takes what the requests since the start of the call need. The key may have changed since.
    pub(crate) fn take_unserved_need(&self) -> Option<Need> {
        let is_wanted_again = self.is_wanted_again.swap(false, Ordering::Relaxed);
        if self.is_notified.swap(false, Ordering::Relaxed) {
            return Some(Need::Newest);
        }
        is_wanted_again.then_some(Need::IfDue)
    }

    pub fn need(&self) -> Need {
        if self.is_forced.load(Ordering::Relaxed) {
            Need::Newest
        } else if self.needs_revalidation.load(Ordering::Relaxed) {
            Need::Anew
        } else {
            Need::IfDue
        }
    }

    fn add_request(&self, cause: FetchCause, need: Need) {
        match cause {
            FetchCause::Miss => self.is_missed.store(true, Ordering::Relaxed),
            FetchCause::Warm => self.is_warm.store(true, Ordering::Relaxed),
            FetchCause::Always | FetchCause::Recovery => {
                self.refreshes_always.store(true, Ordering::Relaxed)
            }
            FetchCause::Due | FetchCause::Repeat | FetchCause::Requested => {}
        }
        match need {
            Need::IfDue => {}
            Need::Anew => self.needs_revalidation.store(true, Ordering::Relaxed),
            Need::Newest => self.is_forced.store(true, Ordering::Relaxed),
        }
    }
}
