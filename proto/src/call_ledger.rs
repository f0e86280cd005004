//! The arithmetic of a rate limit with a burst. It is deterministic, because `apply` uses it.
//!
//! A token bucket spreads the calls over the period. Alone, it would allow a full burst on top of a
//! period's calls, so a sliding window over the granted calls enforces the limit itself.

use crate::{
    peer::{CallGroup, CallLedger, CallQuota},
    timeline::{Millis, after},
};

/// One call in the unit of `burst_used`.
const CALL: u64 = 1_000_000;
/// The window's resolution. A call may count for one such part of a period too long.
const GROUPS_PER_PERIOD: u64 = 32;
/// Bounds a ledger whose period keeps changing.
const GROUPS_MAX: usize = 64;

impl CallLedger {
    /// Refills the burst, and forgets the calls that have left the window at `now`.
    pub fn advance(&mut self, quota: CallQuota, now: Millis) {
        let elapsed = u128::from(now.saturating_sub(self.updated_at_ms));
        let per_period = u128::from(quota.calls) * u128::from(CALL);
        let refill = elapsed.saturating_mul(per_period) / u128::from(quota.period_ms.max(1));
        let used = self.burst_used.min(quota.burst.saturating_mul(CALL));
        self.burst_used = used.saturating_sub(u64::try_from(refill).unwrap_or(u64::MAX));
        self.updated_at_ms = self.updated_at_ms.max(now);
        self.period_ms = quota.period_ms;
        self.groups
            .retain(|group| now < after(group.started_by_ms, quota.period_ms));
    }

    /// Returns how many calls may be granted. The ledger must have been advanced.
    pub fn available(&self, quota: CallQuota) -> u64 {
        let of_burst = quota.burst.saturating_sub(self.burst_used.div_ceil(CALL));
        of_burst.min(quota.calls.saturating_sub(self.calls()))
    }

    /// Returns the number of calls in the window. The ledger must have been advanced.
    pub fn calls(&self) -> u64 {
        let groups = self.groups.iter();
        groups.fold(0, |sum: u64, group| sum.saturating_add(group.calls))
    }

    /// Counts calls that start no later than `started_by_ms`.
    pub fn charge(&mut self, calls: u64, started_by_ms: Millis) {
        if calls > 0 {
            self.burst_used = self.burst_used.saturating_add(calls.saturating_mul(CALL));
            self.add(CallGroup {
                calls,
                started_by_ms,
            });
        }
    }

    /// Adds the calls of a ledger that was advanced to the same time, and whose `burst_used` already
    /// includes this one's.
    pub fn merge(&mut self, other: &Self) {
        self.burst_used = self.burst_used.max(other.burst_used);
        for group in &other.groups {
            self.add(*group);
        }
    }

    /// Returns whether no call counts at `now`.
    pub fn is_idle(&self, now: Millis) -> bool {
        let last = self.groups.last();
        last.is_none_or(|group| now >= after(group.started_by_ms, self.period_ms))
    }

    fn add(&mut self, new: CallGroup) {
        let width = (self.period_ms / GROUPS_PER_PERIOD).max(1);
        let part = |group: &CallGroup| group.started_by_ms / width;
        let place = match self.groups.binary_search_by_key(&part(&new), part) {
            Ok(place) => place,
            Err(place) if self.groups.len() >= GROUPS_MAX => place.min(self.groups.len() - 1),
            Err(place) => return self.groups.insert(place, new),
        };
        let group = &mut self.groups[place];
        group.calls = group.calls.saturating_add(new.calls);
        group.started_by_ms = group.started_by_ms.max(new.started_by_ms);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Millis = 60_000;

    fn per_minute(calls: u64, burst: u64) -> CallQuota {
        CallQuota {
            calls,
            period_ms: MINUTE,
            burst,
        }
    }

    fn take_all(ledger: &mut CallLedger, quota: CallQuota, now: Millis) -> u64 {
        ledger.advance(quota, now);
        let calls = ledger.available(quota);
        ledger.charge(calls, now);
        calls
    }

    #[test]
    fn greedy_caller_gets_nearly_the_limit_and_never_more() {
        for (calls, burst) in [(1, 1), (10, 10), (100, 10), (600, 600), (5_000, 500)] {
            let (mut ledger, quota) = (CallLedger::default(), per_minute(calls, burst));
            let granted: Vec<u64> = (0..10 * MINUTE)
                .step_by(100)
                .map(|now| take_all(&mut ledger, quota, now))
                .collect();
            assert_eq!(granted[0], burst);
            let in_a_minute = granted.windows(600).map(|steps| steps.iter().sum::<u64>());
            assert_eq!(in_a_minute.max(), Some(calls), "{quota:?}");
            let total: u64 = granted.iter().sum();
            assert!(total >= 9 * calls, "{total} of {quota:?}");
            assert!(ledger.groups.len() <= GROUPS_MAX);
        }
    }

    #[test]
    fn new_quota_counts_earlier_calls() {
        let mut ledger = CallLedger::default();
        assert_eq!(take_all(&mut ledger, per_minute(20, 15), 0), 15);
        assert_eq!(take_all(&mut ledger, per_minute(20, 20), 30_000), 5);
        assert_eq!(take_all(&mut ledger, per_minute(10, 10), 59_000), 0);
        assert!(!ledger.is_idle(89_999) && ledger.is_idle(90_000));
    }
}
