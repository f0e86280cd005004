//! The flights of one upstream on this node: at most one per key and term, each with a slot or
//! waiting for one.
//!
//! Promises that who joins a key's flight and who starts it agree on which it is; that a flight
//! which ends makes room for the next; that one without a slot ends with the last reader that needs
//! it; and that it is known since when refreshes are due that found no place. Must never know what a
//! flight does.

mod slots;

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering},
    },
    time::Duration,
};

use holdfast_proto::{Key, ShardId, timeline::Millis};
use holdfast_raft::{Clock, Replica};
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, SemaphorePermit};

pub(crate) use self::slots::{Cause, Rank};
use self::slots::{Entered, Slots};
use super::{
    outcome::{FetchOutcome, Need},
    waiter::{Reporter, Waiter},
};
use crate::{
    refresh::{
        access_times::own_key,
        breaker::gate::Gate,
        status_map::{Board, Notice},
    },
    telemetry::{metrics::UpstreamMetrics, trace::Trace},
    upstream::Limits,
};

/// Readers of this node that wait for one upstream: with all slots of all nodes taken there are
/// some 10,000 flights to wait for.
const READERS_MAX: usize = 12_000;
/// What is fetched and waits for its commit, of one upstream, in units of …
const COMMITS_MAX: u32 = 1_024;
/// … so many bytes: together 64 MiB. Where it is full, answers wait in their slots.
const COMMIT_UNIT_BYTES: usize = 64 << 10;
/// An upstream that kept so many readers in a row waiting for nothing is slow for all its keys: …
const SLOW_AFTER: u32 = 3;
/// … only one reader in so much time waits for it, on each node.
const PROBE_EVERY: Duration = Duration::from_secs(1);
/// And so many times as long as each waits, so that one who reads key after key hardly does.
const PROBE_RESTS: u32 = 10;
/// How much one fetch moves what is usual.
const USUAL_WEIGHT: u64 = 8;

/// What this node has to do with one upstream; it lives as long as the node, whatever the rules.
pub(crate) struct Queue {
    upstream: Arc<str>,
    pub(crate) gate: Gate,
    pub(crate) metrics: UpstreamMetrics,
    /// Since when keys are being fetched, here or by the leader for this node, on the monotonic clock.
    pub(crate) under_way: Arc<Board<Duration>>,
    /// One permit for each reader of this node that waits for this upstream.
    readers: Semaphore,
    /// Room for what is fetched and not yet committed.
    commits: Semaphore,
    clock: Clock,
    /// Readers in a row that waited a moment for it, in vain.
    waited_for_nothing: AtomicU32,
    /// When the next one waits though it is slow, on the monotonic clock.
    next_probe_ms: AtomicU64,
    /// What a fetch usually takes, in microseconds; 0 before the first.
    usual_fetch_us: AtomicU64,
    /// Flights, for who only wants to know that there are none.
    count: AtomicU64,
    flights: Mutex<Flights>,
}

/// Of one upstream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct UpstreamBacklog {
    pub(crate) upstream: String,
    pub(crate) flights_running: usize,
    pub(crate) flights_waiting: usize,
    /// Requests that wait for a flight.
    pub(crate) readers_waiting: usize,
    /// When the first of the values that cannot be refreshed is served no more.
    pub(crate) first_end: Option<Millis>,
}

/// One reader's short wait. It takes nothing from others until it begins.
pub(crate) struct SoftWait(Arc<Queue>);

impl SoftWait {
    /// False if the upstream is slow and another reader has just begun to find out whether it still is.
    pub(crate) fn begin(&self, soft_timeout: Duration) -> bool {
        !self.0.is_slow() || self.0.takes_probe(soft_timeout)
    }

    /// Whether the upstream answered within it.
    pub(crate) fn ended(self, answered: bool) {
        let in_vain = &self.0.waited_for_nothing;
        match answered {
            true => in_vain.store(0, Ordering::Relaxed),
            // At most as many more as wait at once: it cannot go round.
            false if in_vain.load(Ordering::Relaxed) < SLOW_AFTER => {
                in_vain.fetch_add(1, Ordering::Relaxed);
            }
            false => {}
        }
    }
}

/// What somebody wants fetched.
#[derive(Clone, Copy)]
pub(crate) struct Wish<'a> {
    pub(crate) key: &'a Key,
    pub(crate) replica: &'a Arc<Replica>,
    /// In which this node leads.
    pub(crate) term: u64,
    pub(crate) rank: Rank,
    pub(crate) need: Need,
    /// From where on the due index has it; `None` if somebody waits, and asks again.
    pub(crate) due_since: Option<Millis>,
}

/// One fetch, for everybody who waits for the key.
pub(crate) struct Flight {
    pub(crate) key: Key,
    pub(crate) replica: Arc<Replica>,
    pub(crate) term: u64,
    pub(crate) trace: Trace,
    due_since: Option<Millis>,
    /// Some reader has no value: it is fetched though nothing is stored.
    is_missed: AtomicBool,
    /// It is to be there though nobody reads it.
    is_warm: AtomicBool,
    /// It is to be refreshed though nobody reads it, also once it is kept for that alone.
    is_kept_up: AtomicBool,
    /// Some reader wants to know what the upstream says, whatever is stored.
    is_wanted_anew: AtomicBool,
    /// An explicit refresh joined it, so the key's backoff does not apply.
    is_forced: AtomicBool,
    /// It was wanted again since its round began.
    is_wanted_again: AtomicBool,
    /// The upstream reported a change since its round began.
    is_notified: AtomicBool,
    reporter: Reporter,
    /// For the one task that runs it.
    stop: Notify,
}

/// What came of wanting a key fetched.
pub(crate) struct Joined {
    /// `None` if nobody wants to wait, or nobody can.
    pub(crate) waiter: Option<Waiter>,
    /// There was such a flight already.
    pub(crate) is_joined: bool,
    /// Too much waits already.
    pub(crate) is_refused: bool,
    /// For the caller to start.
    pub(crate) ready: Vec<Ready>,
}

/// What follows when a flight has left.
pub(crate) struct Left {
    /// For the caller to start.
    pub(crate) ready: Vec<Ready>,
    /// Somebody joined it since its last round began: the key may have changed after that.
    pub(crate) is_wanted_again: bool,
    /// The upstream reported a change since its last round began.
    pub(crate) is_notified: bool,
}

/// A slot that a flight has at its end.
pub(crate) struct Held {
    pub(crate) cause: Cause,
    /// The upstream was asked with it.
    pub(crate) asked: bool,
}

/// A flight that has a slot.
pub(crate) struct Ready {
    pub(crate) flight: Arc<Flight>,
    pub(crate) cause: Cause,
}

#[derive(Default)]
struct Flights {
    by_key: HashMap<Key, Claim>,
    slots: Slots,
    /// Since when refreshes are due that found no place, or lost it.
    passed_over: HashMap<ShardId, Millis>,
}

/// The flight that a key has.
struct Claim {
    flight: Arc<Flight>,
    _under_way: Notice<Duration>,
}

impl Queue {
    pub(crate) fn new(upstream: &str, metrics: UpstreamMetrics, clock: Clock) -> Arc<Self> {
        Arc::new(Self {
            upstream: upstream.into(),
            gate: Gate::default(),
            metrics,
            under_way: Arc::default(),
            readers: Semaphore::new(READERS_MAX),
            commits: Semaphore::new(COMMITS_MAX as usize),
            clock,
            waited_for_nothing: AtomicU32::new(0),
            next_probe_ms: AtomicU64::new(0),
            usual_fetch_us: AtomicU64::new(0),
            count: AtomicU64::new(0),
            flights: Mutex::default(),
        })
    }

    pub(crate) fn upstream(&self) -> &Arc<str> {
        &self.upstream
    }

    /// A place to wait in; `None` if too many readers wait for this upstream.
    pub(crate) fn place(&self) -> Option<SemaphorePermit<'_>> {
        self.readers.try_acquire().ok()
    }

    pub(crate) fn usual_fetch(&self) -> Duration {
        Duration::from_micros(self.usual_fetch_us.load(Ordering::Relaxed))
    }

    /// A moving average. Two at once may lose one: it is an estimate.
    pub(crate) fn fetch_took(&self, took: Duration) {
        let took = u64::try_from(took.as_micros())
            .unwrap_or(u64::MAX / USUAL_WEIGHT)
            .min(u64::MAX / USUAL_WEIGHT);
        let usual = match self.usual_fetch_us.load(Ordering::Relaxed) {
            0 => took,
            usual => (usual * (USUAL_WEIGHT - 1) + took) / USUAL_WEIGHT,
        };
        self.usual_fetch_us.store(usual, Ordering::Relaxed);
    }

    /// From now on.
    pub(crate) fn set_limits(&self, limits: Limits) {
        self.gate.set_breaker(limits.breaker);
        self.flights.lock().slots.set_limits(limits);
    }

    /// Leave for a reader to wait a moment for a better value than it has; `None` if the upstream
    /// kept too many in a row waiting for nothing: then one now and then finds out whether it answers
    /// again.
    pub(crate) fn soft_wait(self: &Arc<Self>) -> Option<SoftWait> {
        let is_probe_due =
            || self.next_probe_ms.load(Ordering::Relaxed) <= self.clock.monotonic_ms();
        (!self.is_slow() || is_probe_due()).then(|| SoftWait(self.clone()))
    }

    fn is_slow(&self) -> bool {
        self.waited_for_nothing.load(Ordering::Relaxed) >= SLOW_AFTER
    }

    fn takes_probe(&self, soft_timeout: Duration) -> bool {
        let now = self.clock.monotonic_ms();
        let rest = PROBE_EVERY.max(soft_timeout * PROBE_RESTS);
        let next = now + u64::try_from(rest.as_millis()).unwrap_or(u64::MAX / 2);
        let take = |at| (at <= now).then_some(next);
        let taken = self
            .next_probe_ms
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, take);
        taken.is_ok()
    }

    /// Room to commit a value of so many bytes, once there is some.
    pub(crate) async fn room_to_commit(&self, bytes: usize) -> Option<SemaphorePermit<'_>> {
        let units = u32::try_from(bytes.div_ceil(COMMIT_UNIT_BYTES)).unwrap_or(COMMITS_MAX);
        let units = units.clamp(1, COMMITS_MAX);
        self.commits.acquire_many(units).await.ok()
    }

    /// Joins the flight of a key in this term, or starts it. One of an earlier term has lost its
    /// claim, and who comes with an earlier term has none.
    pub(crate) fn join(self: &Arc<Self>, wish: Wish<'_>) -> Joined {
        let Wish {
            key,
            term,
            rank,
            need,
            ..
        } = wish;
        let waits = wish.due_since.is_none();
        let now = self.clock.monotonic();
        let mut flights = self.flights.lock();
        let known = flights.of(key).filter(|flight| flight.term >= term);
        if let Some(flight) = known.cloned() {
            if flight.term > term {
                return self.too_late(wish);
            }
            flight.is_wanted_as(rank.cause, need);
            flight.is_wanted_again.store(true, Ordering::Relaxed);
            // A caller that waits repeats its own request if this flight began too early.
            if need == Need::Newest && !waits {
                flight.is_notified.store(true, Ordering::Relaxed);
            }
            flights.slots.promote(key, rank, now);
            return Joined {
                waiter: waits.then(|| self.waiter(&flight)),
                is_joined: true,
                is_refused: false,
                ready: flights.ready(now),
            };
        }
        flights.end(key, &FetchOutcome::NotLeading);
        let flight = Arc::new(Flight::new(wish, &self.upstream));
        flight.is_wanted_as(rank.cause, need);
        let started = flights.start(flight.clone(), rank, now, &self.under_way);
        self.count(&flights);
        Joined {
            waiter: (waits && started.is_some()).then(|| self.waiter(&flight)),
            is_joined: false,
            is_refused: started.is_none(),
            ready: started.unwrap_or_default(),
        }
    }

    /// Another term has begun: who waits is told so.
    fn too_late(self: &Arc<Self>, wish: Wish<'_>) -> Joined {
        let flight = Arc::new(Flight::new(wish, &self.upstream));
        flight.end(FetchOutcome::NotLeading);
        Joined {
            waiter: Some(self.waiter(&flight)),
            is_joined: false,
            is_refused: false,
            ready: Vec::new(),
        }
    }

    /// Something of a shard that is due since then was not refreshed: it is to be looked for again.
    pub(crate) fn pass_over(&self, shard: ShardId, due_since: Millis) {
        self.flights.lock().pass_over(shard, due_since);
    }

    /// A flight came to nothing: what it was for is passed over, if nobody waits for it.
    pub(crate) fn give_back(&self, flight: &Flight) {
        self.flights.lock().give_back(flight);
    }

    /// Since when refreshes of a shard are due that found no place, told once there is room again.
    pub(crate) fn take_passed_over(&self, shard: ShardId) -> Option<Millis> {
        let mut flights = self.flights.lock();
        let has_room = 2 * flights.slots.waiting() <= flights.slots.limits().max_backlog;
        has_room.then(|| flights.passed_over.remove(&shard))?
    }

    /// The upstream has answered: its slot is another's. Says which can run now.
    pub(crate) fn answered(&self, cause: Cause) -> Vec<Ready> {
        let now = self.clock.monotonic();
        let mut flights = self.flights.lock();
        flights.slots.leave(cause);
        let ready = flights.ready(now);
        self.count(&flights);
        ready
    }

    /// The upstream is asked again for one that has answered.
    pub(crate) fn asks_again(&self, cause: Cause) {
        let now = self.clock.monotonic();
        self.flights.lock().slots.enter_again(cause, now);
    }

    /// Whose turn it is by now, where time alone brings turns.
    pub(crate) fn turns(&self) -> Vec<Ready> {
        if self.is_idle() {
            return Vec::new();
        }
        let now = self.clock.monotonic();
        let mut flights = self.flights.lock();
        let ready = flights.ready(now);
        self.count(&flights);
        ready
    }

    /// A flight that ran has ended; `holds` its slot still, if it does.
    pub(crate) fn leave(&self, flight: &Arc<Flight>, holds: Option<Held>) -> Left {
        let now = self.clock.monotonic();
        let mut flights = self.flights.lock();
        if flights.has(flight) {
            flights.by_key.remove(&flight.key);
        }
        match holds {
            Some(Held { cause, asked: true }) => flights.slots.leave(cause),
            Some(Held { cause, .. }) => flights.slots.leave_unasked(cause),
            None => {}
        }
        flight.reporter.ended();
        let ready = flights.ready(now);
        self.count(&flights);
        Left {
            ready,
            is_wanted_again: flight.is_wanted_again.load(Ordering::Relaxed),
            is_notified: flight.is_notified.load(Ordering::Relaxed),
        }
    }

    /// Ends a shard's flights of all terms but one.
    pub(crate) fn end_all_but(&self, shard: ShardId, term: Option<u64>) {
        if self.is_idle() {
            return;
        }
        let mut flights = self.flights.lock();
        let ended =
            |flight: &&Arc<Flight>| flight.replica.shard() == shard && Some(flight.term) != term;
        let keys: Vec<Key> = flights
            .by_key
            .values()
            .map(|claim| &claim.flight)
            .filter(ended)
            .map(|flight| flight.key.clone())
            .collect();
        for key in keys {
            flights.end(&key, &FetchOutcome::NotLeading);
        }
        self.count(&flights);
    }

    /// Returns the keys of a shard whose flights have already called the upstream.
    pub(crate) fn called_keys(&self, shard: ShardId) -> Vec<Key> {
        let flights = self.flights.lock();
        let all = flights.by_key.values().map(|claim| &claim.flight);
        all.filter(|flight| flight.replica.shard() == shard && flight.reporter.is_called())
            .map(|flight| flight.key.clone())
            .collect()
    }

    pub(crate) fn limits(&self) -> Limits {
        self.flights.lock().slots.limits()
    }

    pub(crate) fn backlog(&self) -> UpstreamBacklog {
        // Looks through all failures: not while flights wait for the lock.
        let first_end = self.gate.first_end();
        let flights = self.flights.lock();
        UpstreamBacklog {
            upstream: self.upstream.to_string(),
            flights_running: flights.slots.running(),
            flights_waiting: flights.slots.waiting(),
            readers_waiting: READERS_MAX.saturating_sub(self.readers.available_permits()),
            first_end,
        }
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.count.load(Ordering::Relaxed) == 0
    }

    /// All locks of this upstream.
    #[cfg(test)]
    pub(crate) fn locked(&self) -> impl Sized {
        (self.flights.lock(), self.gate.locked())
    }

    fn waiter(self: &Arc<Self>, flight: &Arc<Flight>) -> Waiter {
        let (queue, waited_for) = (self.clone(), flight.clone());
        flight.reporter.waiter(move || queue.left(&waited_for))
    }

    /// One who waited is gone: if it was the last who needed a flight, and that has no slot, nobody
    /// misses it. A refresh needs no reader.
    fn left(&self, flight: &Arc<Flight>) {
        if !flight.is_missed() || flight.is_warm() || flight.reporter.has_waiters() {
            return;
        }
        let mut flights = self.flights.lock();
        if flights.has(flight)
            && !flight.reporter.has_waiters()
            && flights.slots.withdraw(&flight.key)
        {
            flights.by_key.remove(&flight.key);
            flight.end(FetchOutcome::Overloaded);
        }
        self.count(&flights);
    }

    fn count(&self, flights: &Flights) {
        self.count
            .store(flights.by_key.len() as u64, Ordering::Relaxed);
    }
}

impl Flights {
    fn of(&self, key: &Key) -> Option<&Arc<Flight>> {
        self.by_key.get(key).map(|claim| &claim.flight)
    }

    /// Whether it is still its key's.
    fn has(&self, flight: &Arc<Flight>) -> bool {
        self.of(&flight.key)
            .is_some_and(|known| Arc::ptr_eq(known, flight))
    }

    /// Says which can run now; `None` if too much waits already.
    fn start(
        &mut self,
        flight: Arc<Flight>,
        rank: Rank,
        now: Duration,
        under_way: &Arc<Board<Duration>>,
    ) -> Option<Vec<Ready>> {
        let mut ready = Vec::new();
        match self.slots.enter(&flight.key, rank, now) {
            Entered::Refused => {
                self.give_back(&flight);
                return None;
            }
            Entered::Runs => ready.push(Ready {
                flight: flight.clone(),
                cause: rank.cause,
            }),
            Entered::Waits { instead_of } => {
                // One that was dropped only waited: nobody has heard of it yet.
                if let Some(dropped) = instead_of.and_then(|key| self.by_key.remove(&key)) {
                    self.give_back(&dropped.flight);
                    dropped.flight.end(FetchOutcome::Overloaded);
                }
            }
        }
        let claim = Claim {
            _under_way: under_way.post(&flight.key, now),
            flight,
        };
        self.by_key.insert(claim.flight.key.clone(), claim);
        Some(ready)
    }

    /// One that runs gives its slot back when it has ended.
    fn end(&mut self, key: &Key, outcome: &FetchOutcome) {
        if let Some(Claim { flight, .. }) = self.by_key.remove(key) {
            self.slots.withdraw(key);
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

    fn ready(&mut self, now: Duration) -> Vec<Ready> {
        while let Some(key) = self.slots.expired(now) {
            if let Some(flight) = self.of(&key).cloned() {
                self.give_back(&flight);
            }
            self.end(&key, &FetchOutcome::Overloaded);
        }
        let mut ready = Vec::new();
        while let Some((key, Rank { cause, .. })) = self.slots.next(now) {
            match self.of(&key) {
                Some(flight) => ready.push(Ready {
                    flight: flight.clone(),
                    cause,
                }),
                None => self.slots.leave(cause),
            }
        }
        ready
    }
}

impl Flight {
    /// In the caller's trace: what is fetched for a request shows there. What nobody waits for is in
    /// none, and there is much of it.
    fn new(wish: Wish<'_>, upstream: &str) -> Self {
        let Wish { key, replica, .. } = wish;
        Self {
            // A reader's key is a slice of its whole message, which must not live as long as the
            // flight.
            key: own_key(key).unwrap_or_else(|| key.clone()),
            replica: replica.clone(),
            term: wish.term,
            trace: match wish.due_since {
                Some(_) => Trace::Outside,
                None => Trace::of_part(|| {
                    tracing::info_span!(
                        "refresh.fetch",
                        holdfast.upstream = upstream,
                        holdfast.shard = i64::from(replica.shard())
                    )
                }),
            },
            due_since: wish.due_since,
            is_missed: AtomicBool::new(false),
            is_warm: AtomicBool::new(false),
            is_kept_up: AtomicBool::new(false),
            is_wanted_anew: AtomicBool::new(false),
            is_forced: AtomicBool::new(false),
            is_wanted_again: AtomicBool::new(false),
            is_notified: AtomicBool::new(false),
            reporter: Reporter::default(),
            stop: Notify::new(),
        }
    }

    /// It may report more than once, each later outcome better.
    pub(crate) fn report(&self, outcome: FetchOutcome) {
        self.reporter.report(outcome);
    }

    /// From outside: it must not go on.
    pub(crate) fn end(&self, outcome: FetchOutcome) {
        self.report(outcome);
        self.reporter.ended();
        self.stop.notify_one();
    }

    /// Resolves when it was ended from outside, also before this was asked; once.
    pub(crate) async fn ended(&self) {
        self.stop.notified().await;
    }

    fn is_missed(&self) -> bool {
        self.is_missed.load(Ordering::Relaxed)
    }

    fn is_warm(&self) -> bool {
        self.is_warm.load(Ordering::Relaxed)
    }

    /// Whether it is fetched though nothing is stored that may be served; `is_kept`: something is
    /// that may not.
    pub(crate) fn may_be_absent(&self, is_kept: bool) -> bool {
        self.is_missed() || self.is_warm() || is_kept && self.is_kept_up.load(Ordering::Relaxed)
    }

    pub(crate) fn has_waiters(&self) -> bool {
        self.reporter.has_waiters()
    }

    pub(crate) fn called(&self) {
        self.reporter.called();
    }

    /// A round begins: whoever wanted the key so far is served by it.
    pub(crate) fn round_begins(&self) {
        // Before the round looks at the state, which an exchange makes sure of.
        self.is_wanted_again.swap(false, Ordering::AcqRel);
        self.is_notified.swap(false, Ordering::AcqRel);
    }

    pub(crate) fn need(&self) -> Need {
        if self.is_forced.load(Ordering::Relaxed) {
            Need::Newest
        } else if self.is_wanted_anew.load(Ordering::Relaxed) {
            Need::Anew
        } else {
            Need::IfDue
        }
    }

    fn is_wanted_as(&self, cause: Cause, need: Need) {
        match cause {
            Cause::Miss => self.is_missed.store(true, Ordering::Relaxed),
            Cause::Warm => self.is_warm.store(true, Ordering::Relaxed),
            Cause::Always => self.is_kept_up.store(true, Ordering::Relaxed),
            Cause::Due | Cause::Asked => {}
        }
        match need {
            Need::IfDue => {}
            Need::Anew => self.is_wanted_anew.store(true, Ordering::Relaxed),
            Need::Newest => self.is_forced.store(true, Ordering::Relaxed),
        }
    }
}
