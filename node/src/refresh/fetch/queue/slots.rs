//! Concurrency and rate limits for calls to one upstream, with a priority queue of waiting flights.
//!
//! ```text
//! 32 slots:  [ only a MISS: 8 ][ any: 16, a MISS first ][ only a refresh: 8 ]        waiting: at most 10,000
//! ```
//! A slot is held until the upstream responds. Neither misses nor refreshes can take all slots, a miss
//! is never dropped for a refresh, and a full queue refuses at once. When many misses are queued, the
//! newest goes first, because its reader is the most likely to be still waiting (adaptive LIFO, as in
//! "Fail at Scale", ACM Queue 2015).

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
    time::Duration,
};

use holdfast_proto::Key;

use crate::{
    policy::Priority,
    upstream::{CallAllowance, Limits, Rate},
};

/// A refresh that has been queued this long is dropped. The key's next reader requests it again.
const REFRESH_WAITS_MAX: Duration = Duration::from_secs(30);
/// Under a limit per second, a burst may hold this much time's worth of calls, and at least one.
const BURST: Duration = Duration::from_millis(100);
/// One call in this many goes to a queued refresh, under a rate limit or when there are too few
/// slots to reserve any.
const SHARE: u32 = 4;

/// Why a key is fetched, in ascending order of priority.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum FetchCause {
    /// Its policy lists it for warm-up.
    Warm,
    /// It is due, and is refreshed even without readers.
    Always,
    /// It is due, and was read since its last refresh.
    Due,
    /// A reader used it past its refresh point.
    Requested,
    /// A reader has no value.
    Miss,
}

/// A flight's queue priority: by cause, then by the policy's priority.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct FetchRank {
    pub(crate) cause: FetchCause,
    pub(crate) priority: Priority,
}

/// The result of requesting a slot.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum SlotAdmission {
    /// The flight has a slot, which it must release later.
    Running,
    /// The flight is queued, possibly displacing one of lower rank.
    Queued { instead_of: Option<Key> },
    /// The queue is full.
    Refused,
}

/// The slots of one upstream.
#[derive(Debug, Default)]
pub(crate) struct Slots {
    /// This node's share of the limits.
    limits: Limits,
    configured_rate: Option<Rate>,
    pacer: Pacer,
    /// Takes the pacer's place under a limit per minute or hour.
    pub(super) allowance: Arc<CallAllowance>,
    /// Flights that have a slot and have not made their first call. Each will need a reserved call.
    before_call: u64,
    /// Consecutive misses that overtook a queued refresh.
    misses_in_a_row: u32,
    running_misses: usize,
    running_refreshes: usize,
    /// By rank, then in order of arrival. No inner map is empty.
    waiting: BTreeMap<FetchRank, BTreeMap<u64, QueuedFlight>>,
    places: HashMap<Key, (FetchRank, u64)>,
    arrived: u64,
}

#[derive(Debug)]
struct QueuedFlight {
    key: Key,
    since: Duration,
}

/// Enforces a limit per second.
#[derive(Debug, Default)]
struct Pacer {
    /// When the next call would start if calls were evenly spaced.
    next: Duration,
    /// The interval that the last call added to `next`.
    charged: Duration,
}

impl Slots {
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

    /// Takes a slot or queues the key. `now` is monotonic time, as everywhere in this module.
    pub(crate) fn enter(&mut self, key: &Key, rank: FetchRank, now: Duration) -> SlotAdmission {
        // Under a rate limit, do not overtake queued flights of the same or a higher rank.
        let is_first = self.limits.rate.is_none() || !self.waits_before(rank);
        if is_first && self.is_free_for(rank.cause) && self.may_begin(now) {
            self.take(rank.cause, now);
            return SlotAdmission::Running;
        }
        let instead_of = if self.waiting() < self.limits.max_backlog {
            None
        } else {
            match self.drop_below(rank) {
                Some(dropped) => Some(dropped),
                None => return SlotAdmission::Refused,
            }
        };
        self.wait(key.clone(), rank, now);
        SlotAdmission::Queued { instead_of }
    }

    /// Raises a queued flight's rank. Call `next` afterwards, since the flight may now be able to
    /// start.
    pub(crate) fn promote(&mut self, key: &Key, rank: FetchRank, now: Duration) {
        if self
            .places
            .get(key)
            .is_some_and(|&(waits_as, _)| waits_as < rank)
        {
            self.withdraw(key);
            self.wait(key.clone(), rank, now);
        }
    }

    /// Dequeues the next flight that can start, and gives it a slot.
    pub(crate) fn next(&mut self, now: Duration) -> Option<(Key, FetchRank)> {
        if self.places.is_empty() || !self.may_begin(now) {
            return None;
        }
        let may_run = |(rank, _): &(&FetchRank, _)| self.is_free_for(rank.cause);
        let is_refresh = |(rank, _): &(&FetchRank, _)| rank.cause != FetchCause::Miss;
        let by_rank = || self.waiting.iter().rev().filter(may_run);
        // When the rate is the bottleneck, refreshes get the same share of it as of the slots.
        let refresh = by_rank().find(is_refresh);
        let takes_turns = self.limits.rate.is_some() || self.reserved() == 0;
        let has_its_turn = takes_turns && self.misses_in_a_row >= SHARE - 1;
        let (&rank, waiting) = match refresh {
            Some(refresh) if has_its_turn => refresh,
            _ => by_rank().next()?,
        };
        let passed_over = refresh.is_some() && rank.cause == FetchCause::Miss;
        // With more queued misses than slots, the upstream cannot serve them all soon.
        let newest_first =
            rank.cause == FetchCause::Miss && waiting.len() > self.limits.max_concurrent;
        let number = if newest_first {
            *waiting.last_key_value()?.0
        } else {
            *waiting.first_key_value()?.0
        };
        self.misses_in_a_row = if passed_over {
            self.misses_in_a_row + 1
        } else {
            0
        };
        let key = self.take_out(rank, number)?;
        self.take(rank.cause, now);
        Some((key, rank))
    }

    /// Removes and returns a refresh that has been queued too long.
    pub(crate) fn expired(&mut self, now: Duration) -> Option<Key> {
        let (rank, number) = self
            .waiting
            .iter()
            .filter(|(rank, _)| rank.cause != FetchCause::Miss)
            .find_map(|(&rank, waiting)| {
                let (&number, first) = waiting.first_key_value()?;
                let waited = now.saturating_sub(first.since);
                (waited >= REFRESH_WAITS_MAX).then_some((rank, number))
            })?;
        self.take_out(rank, number)
    }

    /// Releases a slot that was taken for `cause`.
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

    /// Records that a flight no longer needs the reserved call with which it got its slot.
    pub(crate) fn first_call_made(&mut self) {
        self.before_call = self.before_call.saturating_sub(1);
    }

    /// Returns how many more calls would start now if they were reserved.
    pub(crate) fn calls_wanted(&self, now: Duration) -> u64 {
        let available = self.allowance.available(now);
        let waiters = self.allowance.waiters().saturating_sub(available);
        if !self.has_quota() || available > self.before_call {
            return waiters;
        }
        let misses: usize = self
            .waiting
            .iter()
            .filter(|(rank, _)| rank.cause == FetchCause::Miss)
            .map(|(_, waiting)| waiting.len())
            .sum();
        let all = self.limits.max_concurrent;
        let free = |running: usize| (all - self.reserved()).saturating_sub(running);
        let may_start = misses.min(free(self.running_misses))
            + (self.waiting() - misses).min(free(self.running_refreshes));
        waiters + may_start.min(all.saturating_sub(self.running())) as u64
    }

    /// Returns whether each flight's call must be reserved. Batches reserve their own calls.
    pub(crate) fn has_quota(&self) -> bool {
        self.limits.rate.is_some_and(|rate| rate.quota.is_some())
    }

    /// Lets a call that needs no slot begin, unless a limit per second makes it wait.
    pub(super) fn try_pace(&mut self, now: Duration) -> bool {
        let may_begin = self.has_quota() || self.pacer.may_begin(&self.limits, now);
        if may_begin {
            self.pacer.charge(&self.limits, now);
        }
        may_begin
    }

    /// Takes a slot for a retry, bypassing the queue: the flight has already been admitted.
    pub(crate) fn enter_again(&mut self, cause: FetchCause, now: Duration) {
        self.take(cause, now);
        self.first_call_made();
    }

    /// Dequeues the key. Returns false if it was not queued.
    pub(crate) fn withdraw(&mut self, key: &Key) -> bool {
        let place = self.places.get(key).copied();
        place.is_some_and(|(rank, number)| self.take_out(rank, number).is_some())
    }

    pub(crate) fn running(&self) -> usize {
        self.running_misses + self.running_refreshes
    }

    pub(crate) fn waiting(&self) -> usize {
        self.places.len()
    }

    fn may_begin(&self, now: Duration) -> bool {
        if self.has_quota() {
            self.allowance.available(now) > self.before_call
        } else {
            self.pacer.may_begin(&self.limits, now)
        }
    }

    fn waits_before(&self, rank: FetchRank) -> bool {
        let highest = self.waiting.last_key_value();
        highest.is_some_and(|(&waits_as, _)| waits_as >= rank)
    }

    fn is_free_for(&self, cause: FetchCause) -> bool {
        let alike = match cause {
            FetchCause::Miss => self.running_misses,
            _ => self.running_refreshes,
        };
        let all = self.limits.max_concurrent;
        self.running() < all && alike < all - self.reserved()
    }

    /// Returns the number of slots reserved for misses, whose readers have no value. As many are
    /// reserved for refreshes, or readers would get STALE from a healthy upstream.
    fn reserved(&self) -> usize {
        self.limits.max_concurrent / 4
    }

    fn take(&mut self, cause: FetchCause, now: Duration) {
        self.pacer.charge(&self.limits, now);
        self.before_call += 1;
        match cause {
            FetchCause::Miss => self.running_misses += 1,
            _ => self.running_refreshes += 1,
        }
    }

    fn wait(&mut self, key: Key, rank: FetchRank, since: Duration) {
        self.arrived += 1;
        self.places.insert(key.clone(), (rank, self.arrived));
        let waiting = self.waiting.entry(rank).or_default();
        waiting.insert(self.arrived, QueuedFlight { key, since });
    }

    fn take_out(&mut self, rank: FetchRank, number: u64) -> Option<Key> {
        let waiting = self.waiting.get_mut(&rank)?;
        let taken = waiting.remove(&number);
        if waiting.is_empty() {
            self.waiting.remove(&rank);
        }
        let key = taken?.key;
        self.places.remove(&key);
        Some(key)
    }

    /// Drops the newest flight of the lowest rank, if that is below `rank`. A miss is never
    /// dropped.
    fn drop_below(&mut self, rank: FetchRank) -> Option<Key> {
        let (&lowest, waiting) = self.waiting.first_key_value()?;
        if lowest >= rank || lowest.cause == FetchCause::Miss {
            return None;
        }
        let (&number, _) = waiting.last_key_value()?;
        self.take_out(lowest, number)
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

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Duration = Duration::from_secs(100);
    const MISS: FetchRank = normal(FetchCause::Miss);
    const ASKED: FetchRank = normal(FetchCause::Requested);
    const DUE: FetchRank = normal(FetchCause::Due);

    const fn normal(cause: FetchCause) -> FetchRank {
        FetchRank {
            cause,
            priority: Priority::Normal,
        }
    }

    fn key(n: usize) -> Key {
        Key::new(format!("k{n}")).unwrap()
    }

    fn runs(slots: &mut Slots, n: usize, rank: FetchRank) {
        assert_eq!(slots.enter(&key(n), rank, NOW), SlotAdmission::Running);
    }

    fn waits(slots: &mut Slots, n: usize, rank: FetchRank) {
        assert_eq!(
            slots.enter(&key(n), rank, NOW),
            SlotAdmission::Queued { instead_of: None }
        );
    }

    fn at_rate(per_second: f64) -> Limits {
        Limits {
            rate: Some(Rate::per_second(per_second)),
            ..Limits::default()
        }
    }

    #[test]
    fn larger_share_shortens_the_wait_without_a_burst() {
        let mut slots = Slots::default();
        slots.set_limits(at_rate(1.0));
        slots.set_share(at_rate(1.0 / 64.0));
        runs(&mut slots, 0, MISS);
        waits(&mut slots, 1, MISS);
        let later = NOW + Duration::from_secs(1);
        assert!(slots.next(later).is_none());
        for rate in [1.0, 1.0 / 64.0, 1.0] {
            slots.set_share(at_rate(rate));
        }
        assert!(slots.next(NOW).is_none());
        assert!(slots.next(later).is_some());
    }

    /// Each kind has all it may have, so that everything else waits.
    fn full() -> Slots {
        let mut slots = Slots::default();
        (0..24).for_each(|n| runs(&mut slots, n, MISS));
        (24..32).for_each(|n| runs(&mut slots, n, ASKED));
        slots
    }

    #[test]
    fn queue_orders_misses_before_requested_before_due() {
        let mut slots = full();
        waits(&mut slots, 100, DUE);
        waits(&mut slots, 101, ASKED);
        waits(&mut slots, 102, MISS);
        waits(&mut slots, 103, MISS);
        assert_eq!(slots.next(NOW), None);
        (0..4).for_each(|_| slots.leave(FetchCause::Miss));
        let order: Vec<_> = std::iter::from_fn(|| slots.next(NOW)).collect();
        assert_eq!(
            order,
            [
                (key(102), MISS),
                (key(103), MISS),
                (key(101), ASKED),
                (key(100), DUE)
            ]
        );
    }

    #[test]
    fn a_quarter_of_the_slots_is_kept_for_misses_and_a_quarter_for_refreshes() {
        for (kind, other) in [(DUE, MISS), (MISS, DUE)] {
            let mut slots = Slots::default();
            (0..24).for_each(|n| runs(&mut slots, n, kind));
            waits(&mut slots, 24, kind);
            (25..33).for_each(|n| runs(&mut slots, n, other));
            waits(&mut slots, 33, other);
            // A slot that either may have goes to the MISS, those of the other kind to the other.
            slots.leave(other.cause);
            assert_eq!(slots.next(NOW), Some((key(33), other)));
            slots.leave(kind.cause);
            assert_eq!(slots.next(NOW), Some((key(24), kind)));
            assert_eq!(slots.next(NOW), None);
        }
    }

    #[test]
    fn a_flood_of_misses_starves_no_refresh() {
        let mut slots = full();
        (100..5_000).for_each(|n| waits(&mut slots, n, MISS));
        waits(&mut slots, 9_000, DUE);
        // Misses end and others follow, for as long as the flood lasts.
        for _ in 0..100 {
            slots.leave(FetchCause::Miss);
            assert_eq!(slots.next(NOW).map(|(_, rank)| rank), Some(MISS));
        }
        slots.leave(FetchCause::Requested);
        assert_eq!(slots.next(NOW), Some((key(9_000), DUE)));
    }

    #[test]
    fn misses_switch_to_lifo_under_backlog() {
        let mut slots = full();
        (100..200).for_each(|n| waits(&mut slots, n, MISS));
        let order: Vec<_> = (0..100)
            .map(|_| {
                slots.leave(FetchCause::Miss);
                slots.next(NOW).unwrap().0
            })
            .collect();
        let newest_first = (132..200).rev().chain(100..132).map(key);
        assert_eq!(order, newest_first.collect::<Vec<_>>());
    }

    #[test]
    fn a_full_backlog_drops_a_refresh_for_a_miss_and_never_a_miss() {
        let mut slots = full();
        (0..10_000 - 2).for_each(|n| waits(&mut slots, 1_000 + n, MISS));
        waits(&mut slots, 100, ASKED);
        waits(&mut slots, 101, DUE);
        let instead_of = |n| SlotAdmission::Queued {
            instead_of: Some(key(n)),
        };
        let mut enter = |n, rank| slots.enter(&key(n), rank, NOW);
        assert_eq!(enter(102, DUE), SlotAdmission::Refused);
        assert_eq!(enter(103, ASKED), instead_of(101));
        assert_eq!(enter(104, ASKED), SlotAdmission::Refused);
        assert_eq!(enter(105, MISS), instead_of(103));
        assert_eq!(enter(106, MISS), instead_of(100));
        assert_eq!(enter(107, MISS), SlotAdmission::Refused);
    }

    #[test]
    fn miss_promotes_a_queued_refresh() {
        let mut slots = Slots::default();
        (0..24).for_each(|n| runs(&mut slots, n, DUE));
        waits(&mut slots, 24, DUE);
        assert_eq!(slots.next(NOW), None);
        slots.promote(&key(24), MISS, NOW);
        assert_eq!(slots.next(NOW), Some((key(24), MISS)));
    }

    #[test]
    fn queued_refreshes_expire_but_misses_do_not() {
        let mut slots = full();
        waits(&mut slots, 100, ASKED);
        waits(&mut slots, 101, DUE);
        waits(&mut slots, 102, MISS);
        assert_eq!(slots.expired(NOW + REFRESH_WAITS_MAX / 2), None);
        let later = NOW + REFRESH_WAITS_MAX;
        let expired: Vec<_> = std::iter::from_fn(|| slots.expired(later)).collect();
        assert_eq!(expired, [key(101), key(100)]);
        assert_eq!(slots.waiting(), 1);
    }

    #[test]
    fn a_withdrawn_flight_waits_no_more() {
        let mut slots = full();
        waits(&mut slots, 100, MISS);
        assert!(slots.withdraw(&key(100)));
        assert!(!slots.withdraw(&key(100)));
        slots.leave(FetchCause::Miss);
        assert_eq!(slots.next(NOW), None);
    }

    #[test]
    fn policy_priority_orders_fetches_of_one_cause() {
        let rank = |cause, priority| FetchRank { cause, priority };
        let mut slots = full();
        let ranks = [
            rank(FetchCause::Due, Priority::Low),
            rank(FetchCause::Always, Priority::High),
            rank(FetchCause::Due, Priority::High),
            rank(FetchCause::Warm, Priority::High),
            rank(FetchCause::Requested, Priority::Low),
            rank(FetchCause::Due, Priority::Normal),
        ];
        for (n, rank) in ranks.into_iter().enumerate() {
            waits(&mut slots, 100 + n, rank);
        }
        slots.set_limits(Limits {
            max_backlog: 6,
            ..Limits::default()
        });
        let entered = slots.enter(&key(200), MISS, NOW);
        let instead_of = Some(key(103));
        assert_eq!(entered, SlotAdmission::Queued { instead_of });
        (0..7).for_each(|_| slots.leave(FetchCause::Miss));
        let order: Vec<_> = std::iter::from_fn(|| slots.next(NOW)).collect();
        let keys: Vec<_> = order.into_iter().map(|(key, _)| key).collect();
        assert_eq!(keys, [200, 104, 102, 105, 100, 101].map(key));
    }

    #[test]
    fn an_upstreams_own_limits_hold() {
        let mut slots = Slots::default();
        slots.set_limits(Limits {
            max_concurrent: 2,
            max_backlog: 3,
            ..Limits::default()
        });
        runs(&mut slots, 1, MISS);
        runs(&mut slots, 2, DUE);
        (3..6).for_each(|n| waits(&mut slots, n, MISS));
        assert_eq!(slots.enter(&key(6), MISS, NOW), SlotAdmission::Refused);
        slots.leave(FetchCause::Due);
        assert!(slots.next(NOW).is_some());
        assert_eq!(slots.next(NOW), None);
    }

    #[test]
    fn a_flood_of_misses_starves_no_refresh_of_few_slots() {
        let mut slots = Slots::default();
        slots.set_limits(Limits {
            max_concurrent: 2,
            ..Limits::default()
        });
        (0..2).for_each(|n| runs(&mut slots, n, MISS));
        (2..100).for_each(|n| waits(&mut slots, n, MISS));
        waits(&mut slots, 100, DUE);
        let mut next = || {
            slots.leave(FetchCause::Miss);
            slots.next(NOW).unwrap().1
        };
        assert_eq!([next(), next(), next(), next()], [MISS, MISS, MISS, DUE]);
    }

    #[test]
    fn refreshes_get_a_share_of_the_rate() {
        let mut slots = Slots::default();
        slots.set_limits(at_rate(10.0));
        runs(&mut slots, 0, MISS);
        (1..100).for_each(|n| waits(&mut slots, n, MISS));
        (100..200).for_each(|n| waits(&mut slots, n, DUE));
        let mut causes = Vec::new();
        for ms in (0..4_000).step_by(10) {
            let now = NOW + Duration::from_millis(ms);
            while let Some((_, rank)) = slots.next(now) {
                slots.leave(rank.cause);
                causes.push(rank.cause);
            }
        }
        let refreshes = causes
            .iter()
            .filter(|cause| **cause == FetchCause::Due)
            .count();
        assert!((38..=41).contains(&causes.len()), "{}", causes.len());
        assert!((9..=11).contains(&refreshes), "{refreshes}");

        // What was not asked does not count, and another rate counts anew.
        let mut slots = Slots::default();
        slots.set_limits(at_rate(10.0));
        runs(&mut slots, 0, DUE);
        slots.leave_without_call(FetchCause::Due);
        runs(&mut slots, 1, DUE);
        waits(&mut slots, 2, DUE);
        slots.set_limits(at_rate(1_000.0));
        assert!(slots.next(NOW).is_some());
    }

    #[test]
    fn calls_begin_at_the_upstreams_rate_in_the_order_of_their_rank() {
        let mut slots = Slots::default();
        slots.set_limits(at_rate(50.0));
        // Five at once are a tenth of a second's.
        (0..5).for_each(|n| runs(&mut slots, n, MISS));
        waits(&mut slots, 5, DUE);
        waits(&mut slots, 6, MISS);
        assert_eq!(slots.next(NOW), None);
        let later = NOW + Duration::from_millis(20);
        // Who comes just now does not pass who has waited.
        assert_eq!(
            slots.enter(&key(7), DUE, later),
            SlotAdmission::Queued { instead_of: None }
        );
        assert_eq!(slots.next(later), Some((key(6), MISS)));
        assert_eq!(slots.next(later), None);
        let mut begun = 0;
        for ms in 20..2_020u64 {
            let now = NOW + Duration::from_millis(ms);
            slots.enter(&key(1_000 + ms as usize), ASKED, now);
            while let Some((_, rank)) = slots.next(now) {
                slots.leave(rank.cause);
                begun += 1;
            }
        }
        assert!((95..=105).contains(&begun), "{begun}");
    }
}
