//! Concurrency and rate limits for calls to one upstream, with a priority queue of waiting flights.
//!
//! ```text
//! 32 turns:  [ only a MISS: 8 ][ any: 16, a MISS first ][ only a refresh: 8 ]        waiting: at most 10,000
//! ```
//! A turn is held until the upstream responds. Neither misses nor refreshes can take all turns, a miss
//! is never dropped for a refresh, and a full queue refuses at once. Once the oldest miss has queued
//! too long for its reader, the newest goes first, because its reader will still be waiting (adaptive
//! LIFO, as in "Fail at Scale", ACM Queue 2015).

use std::{sync::Arc, time::Duration};

use holdfast_policy::Priority;
use holdfast_proto::Key;
use holdfast_upstream::{CallAllowance, Limits, Rate};

use super::{
    backlog::Backlog,
    rank::{FetchCause, FetchRank},
};
use crate::demand::Demand;

/// Under a limit per second, a burst may hold this much time's worth of calls, and at least one.
const BURST: Duration = Duration::from_millis(100);
/// One call in this many goes to a refresh that a caller waits for. During a flood of misses, some of
/// which fail anyway, the keys that must stay fresh get that share too. It applies under a rate limit, or
/// when no turns are reserved.
const SHARE: u32 = 4;
/// An estimate of the wait counts at most this many awaited refreshes.
const AHEAD_MAX: usize = 4_096;
/// A flood is judged over at least this long, and this many calls.
const FLOOD_WINDOW: (Duration, u64) = (Duration::from_secs(2), 8);

/// The result of requesting a turn.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum TurnAdmission {
    /// The flight has a turn, which it must release later.
    Running,
    /// The flight is queued, possibly displacing one of lower rank.
    Queued { instead_of: Option<Key> },
    /// The queue is full.
    Refused,
}

/// The turns of one upstream.
#[derive(Debug, Default)]
pub(crate) struct TurnPool {
    /// This node's share of the limits.
    limits: Limits,
    configured_rate: Option<Rate>,
    pacer: Pacer,
    /// Takes the pacer's place under a limit per minute or hour.
    pub(super) allowance: Arc<CallAllowance>,
    /// Flights that have a turn and have not made their first call. Each will need a reserved call.
    before_call: u64,
    /// Consecutive misses that overtook a queued refresh.
    misses_in_a_row: u32,
    running_misses: usize,
    running_refreshes: usize,
    flood: FloodDetector,
    /// The upstream's batches have a rate limit, so its turns are only places in the next batches.
    pub(super) has_paced_batches: bool,
    pub(super) last_miss_at: Option<Duration>,
    backlog: Backlog,
}

/// Tells whether new misses alone need every call.
#[derive(Debug, Default)]
struct FloodDetector {
    since: Duration,
    misses: u64,
    calls: u64,
    is_flooded: bool,
}

/// Enforces a limit per second.
#[derive(Debug, Default)]
struct Pacer {
    /// When the next call would start if calls were evenly spaced.
    next: Duration,
    /// The interval that the last call added to `next`.
    charged: Duration,
}

impl TurnPool {
    /// Applies new limits. Running and queued flights are not affected.
    pub(crate) fn set_limits(&mut self, limits: Limits) {
        if self.configured_rate != limits.rate {
            self.configured_rate = limits.rate;
            self.pacer = Pacer::default();
        }
        self.limits = limits;
    }

    /// Narrows the limits to this node's share. Unlike a new rate, a new share allows no new burst.
    pub(crate) fn set_share(&mut self, own: Limits) {
        self.limits = own;
        self.pacer.shorten_wait(&own);
    }

    pub(crate) fn limits(&self) -> Limits {
        self.limits
    }

    /// Takes a turn or queues the key. `now` is monotonic time, as everywhere in this module.
    pub(crate) fn enter(
        &mut self,
        key: &Key,
        rank: FetchRank,
        demand: Demand,
        now: Duration,
    ) -> TurnAdmission {
        if rank.cause == FetchCause::Miss {
            self.last_miss_at = Some(now);
            self.flood.misses += 1;
        }
        // Under a rate limit, do not overtake queued flights of the same or a higher rank.
        let is_first = self.limits.rate.is_none() || !self.waits_before(rank);
        if is_first && self.is_free_for(rank.cause) && self.may_begin(now) {
            self.take(rank.cause, now);
            return TurnAdmission::Running;
        }
        let instead_of = if self.waiting() < self.limits.max_backlog {
            None
        } else {
            match self.backlog.drop_below(rank, demand) {
                Some(dropped) => Some(dropped),
                None => return TurnAdmission::Refused,
            }
        };
        self.backlog.push(key.clone(), rank, demand);
        TurnAdmission::Queued { instead_of }
    }

    /// Updates a queued flight's demand, and raises its rank. Call `next` afterwards, since the flight
    /// may now be able to start.
    pub(crate) fn promote(&mut self, key: &Key, rank: FetchRank, demand: Demand) {
        self.backlog.promote(key, rank, demand);
    }

    /// Records that a queued miss has a reader who can afford `queue_time` in the queue.
    pub(crate) fn expect_reader(&mut self, key: &Key, now: Duration, queue_time: Duration) {
        self.backlog.expect_reader(key, now, queue_time);
    }

    /// Dequeues the next flight that can start, and gives it a turn.
    pub(crate) fn next(
        &mut self,
        now: Duration,
        demand_of: impl Fn(&Key) -> Demand,
    ) -> Option<(Key, FetchRank)> {
        let is_free = self
            .backlog
            .heads()
            .any(|(it, _)| self.is_free_for(it.cause));
        if !is_free || !self.may_begin(now) {
            return None;
        }
        self.backlog.review(demand_of);
        let heads = || {
            self.backlog
                .heads()
                .filter(|(it, _)| self.is_free_for(it.cause))
        };
        let refresh = heads().find(|&(rank, demand)| self.has_share(rank, demand));
        let alternates = self.limits.rate.is_some() || self.reserved() == 0;
        let has_its_turn = alternates && self.misses_in_a_row >= SHARE - 1;
        let (rank, _) = refresh
            .filter(|_| has_its_turn)
            .or_else(|| heads().next())?;
        let is_miss = rank.cause == FetchCause::Miss;
        self.misses_in_a_row = if is_miss && refresh.is_some() {
            self.misses_in_a_row + 1
        } else {
            0
        };
        let key = if is_miss {
            self.backlog.pop_miss(rank, now)?
        } else {
            self.backlog.pop_refresh(rank)?
        };
        self.take(rank.cause, now);
        Some((key, rank))
    }

    /// Releases a turn that was taken for `cause`.
    pub(crate) fn leave(&mut self, cause: FetchCause) {
        match cause {
            FetchCause::Miss => self.running_misses -= 1,
            _ => self.running_refreshes -= 1,
        }
    }

    /// Like `leave`, but also refunds the rate-limit token, because the upstream was not called.
    pub(crate) fn leave_without_call(&mut self, cause: FetchCause) {
        self.pacer.refund(&self.limits);
        self.first_call_made();
        self.leave(cause);
    }

    /// Records that a flight no longer needs the reserved call with which it got its turn.
    pub(crate) fn first_call_made(&mut self) {
        self.before_call = self.before_call.saturating_sub(1);
    }

    /// Returns how many more calls would start now if they were reserved. At most `spare` of them go to
    /// background refreshes.
    pub(crate) fn calls_wanted(&self, now: Duration, spare: u64) -> u64 {
        let available = self.allowance.available(now);
        let waiters = self.allowance.waiters().saturating_sub(available);
        if !self.has_quota() || available > self.before_call {
            return waiters;
        }
        let (misses, all) = (self.backlog.misses(), self.limits.max_concurrent);
        let spare = usize::try_from(spare).unwrap_or(usize::MAX);
        let allowed = self.backlog.awaited(all).saturating_add(spare);
        let refreshes = (self.waiting() - misses).min(allowed);
        let free = |running: usize| (all - self.reserved()).saturating_sub(running);
        let may_start =
            misses.min(free(self.running_misses)) + refreshes.min(free(self.running_refreshes));
        waiters + may_start.min(all.saturating_sub(self.running())) as u64
    }

    /// Returns whether each flight's call must be reserved. Batches reserve their own calls.
    pub(crate) fn has_quota(&self) -> bool {
        self.limits.rate.is_some_and(|rate| rate.quota.is_some())
    }

    /// Lets a call that needs no turn begin, unless a limit per second makes it wait.
    pub(super) fn try_pace(&mut self, now: Duration) -> bool {
        let may_begin = self.has_quota() || self.pacer.may_begin(&self.limits, now);
        if may_begin {
            self.pacer.charge(&self.limits, now);
        }
        may_begin
    }

    /// Dequeues the key. Returns false if it was not queued.
    pub(crate) fn withdraw(&mut self, key: &Key) -> bool {
        self.backlog.withdraw(key)
    }

    pub(crate) fn running(&self) -> usize {
        self.running_misses + self.running_refreshes
    }

    pub(crate) fn waiting(&self) -> usize {
        self.backlog.len()
    }

    pub(super) fn is_queued(&self, key: &Key) -> bool {
        self.backlog.contains(key)
    }

    /// Estimates how long the rate limit would delay a refresh that a reader waits for. A quota has `unreserved`
    /// calls left.
    pub(super) fn rate_wait(&self, unreserved: u64, now: Duration) -> Duration {
        let Some(rate) = self.limits.rate else {
            return Duration::ZERO;
        };
        let ahead = self.calls_ahead();
        if self.has_quota() {
            let available = self.allowance.available(now).saturating_add(unreserved);
            let lacking = (u64::from(ahead) + self.before_call + 1).saturating_sub(available);
            return rate.interval() * u32::try_from(lacking).unwrap_or(u32::MAX);
        }
        let burst = BURST.saturating_sub(rate.interval());
        (self.pacer.next.saturating_sub(now) + rate.interval() * ahead).saturating_sub(burst)
    }

    /// Estimates how long such a refresh would wait for a turn, if each call takes `latency`.
    pub(super) fn turn_wait(&self, latency: Duration) -> Duration {
        if self.is_free_for(FetchCause::Requested) {
            return Duration::ZERO;
        }
        let turns = (self.limits.max_concurrent - self.reserved()).max(1);
        latency.mul_f64(f64::from(self.calls_ahead() + 1) / turns as f64)
    }

    /// Estimates how many queued calls would start before such a refresh. Awaited refreshes alternate with
    /// the others, and with misses.
    fn calls_ahead(&self) -> u32 {
        let misses = self.backlog.misses();
        let awaited = self.backlog.awaited(AHEAD_MAX);
        let refreshes = (2 * awaited).min(self.waiting() - misses);
        let misses = misses.min((refreshes + 1) * (SHARE as usize - 1));
        (refreshes + misses) as u32
    }

    fn may_begin(&self, now: Duration) -> bool {
        if self.has_quota() {
            self.allowance.available(now) > self.before_call
        } else {
            self.pacer.may_begin(&self.limits, now)
        }
    }

    /// Returns whether a queued flight alternates with the misses.
    fn has_share(&self, rank: FetchRank, demand: Demand) -> bool {
        let is_flooded = self.flood.is_flooded;
        match rank.cause {
            FetchCause::Miss | FetchCause::Recovery => false,
            FetchCause::Requested if demand == Demand::AWAITED => true,
            _ if rank.priority == Priority::High => is_flooded,
            FetchCause::Warm | FetchCause::Always => is_flooded,
            FetchCause::Requested => is_flooded && demand.is_popular,
            FetchCause::Due | FetchCause::Repeat => false,
        }
    }

    fn waits_before(&self, rank: FetchRank) -> bool {
        let highest = self.backlog.heads().next();
        highest.is_some_and(|(waits_as, _)| waits_as >= rank)
    }

    pub(super) fn is_free_for(&self, cause: FetchCause) -> bool {
        let alike = match cause {
            FetchCause::Miss => self.running_misses,
            _ => self.running_refreshes,
        };
        let all = self.limits.max_concurrent;
        self.running() < all && alike < all - self.reserved()
    }

    /// Returns the number of turns reserved for misses, whose readers have no value. As many are
    /// reserved for refreshes, or readers would get STALE from a healthy upstream.
    fn reserved(&self) -> usize {
        if self.has_paced_batches {
            0
        } else {
            self.limits.max_concurrent / 4
        }
    }

    fn take(&mut self, cause: FetchCause, now: Duration) {
        self.pacer.charge(&self.limits, now);
        self.flood.count_call(now);
        self.before_call += 1;
        match cause {
            FetchCause::Miss => self.running_misses += 1,
            _ => self.running_refreshes += 1,
        }
    }
}

impl FloodDetector {
    fn count_call(&mut self, now: Duration) {
        self.calls += 1;
        let (duration, calls) = FLOOD_WINDOW;
        if self.calls >= calls && now.saturating_sub(self.since) >= duration {
            *self = Self {
                since: now,
                // Clients that each wait for their last miss send no more than the limit.
                is_flooded: self.misses + self.calls / 32 >= self.calls,
                ..Self::default()
            };
        }
    }
}

impl Pacer {
    fn may_begin(&self, limits: &Limits, now: Duration) -> bool {
        limits.rate.is_none_or(|rate| {
            let ahead = self.next.saturating_sub(now);
            ahead <= BURST.saturating_sub(rate.interval())
        })
    }

    fn charge(&mut self, limits: &Limits, now: Duration) {
        if let Some(rate) = limits.rate {
            self.next = self.next.max(now) + rate.interval();
            self.charged = rate.interval();
        }
    }

    /// Charges the last call at a larger share's rate. Otherwise one call made while this node led
    /// few shards would stall all the shards that it has gained since.
    fn shorten_wait(&mut self, limits: &Limits) {
        if let Some(rate) = limits.rate {
            let refund = self.charged.saturating_sub(rate.interval());
            self.next = self.next.saturating_sub(refund);
            self.charged -= refund;
        }
    }

    fn refund(&mut self, limits: &Limits) {
        if let Some(rate) = limits.rate {
            self.next = self.next.saturating_sub(rate.interval());
        }
    }
}
