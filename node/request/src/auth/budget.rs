//! Per-client limits on the request rate and on bytes in flight.

use std::{
    sync::atomic::{AtomicU64, AtomicUsize, Ordering},
    time::Duration,
};

/// One client's limits and usage. Unlimited by default.
#[derive(Debug, Default)]
pub struct Budget {
    rate: Option<Rate>,
    bytes_max: Option<usize>,
    bytes: AtomicUsize,
}

/// A rate limiter using the generic cell rate algorithm (GCRA).
#[derive(Debug)]
struct Rate {
    /// The time between requests at the sustained rate.
    interval: Duration,
    /// How far the client may run ahead of that rate.
    burst: Duration,
    /// The theoretical arrival time, in nanoseconds.
    even_at: AtomicU64,
}

impl Budget {
    /// Creates a budget. `burst` is the number of requests that may arrive at once.
    pub fn new(per_second: Option<f64>, burst: Option<u32>, bytes_max: Option<usize>) -> Self {
        let rate = per_second.map(|per_second| {
            let interval = Duration::from_secs_f64(per_second.recip());
            // Defaults to one second of requests.
            let burst = burst.map_or(Duration::from_secs(1), |burst| {
                interval.saturating_mul(burst)
            });
            Rate {
                interval,
                burst: burst.max(interval),
                even_at: AtomicU64::new(0),
            }
        });
        Self {
            rate,
            bytes_max,
            bytes: AtomicUsize::new(0),
        }
    }

    /// Returns whether both budgets have the same limits.
    pub(super) fn has_same_limits(&self, other: &Self) -> bool {
        let of = |budget: &Self| {
            let rate = budget.rate.as_ref().map(|rate| (rate.interval, rate.burst));
            (rate, budget.bytes_max)
        };
        of(self) == of(other)
    }

    /// Charges one request at monotonic time `now`, or returns how long to wait.
    pub(super) fn take(&self, now: Duration) -> Result<(), Duration> {
        let Some(rate) = &self.rate else {
            return Ok(());
        };
        let nanoseconds = |time: Duration| u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
        let next = |even_at: u64| {
            let even_at = Duration::from_nanos(even_at).max(now) + rate.interval;
            (even_at <= now + rate.burst).then(|| nanoseconds(even_at))
        };
        let taken = rate
            .even_at
            .try_update(Ordering::Relaxed, Ordering::Relaxed, next);
        taken.map(|_| ()).map_err(|even_at| {
            let free_at = Duration::from_nanos(even_at) + rate.interval;
            free_at.saturating_sub(now + rate.burst)
        })
    }

    /// Returns how many calls of [`Self::take`] would succeed at `now`.
    pub(crate) fn requests_left(&self, now: Duration) -> usize {
        self.rate.as_ref().map_or(usize::MAX, |rate| {
            let even_at = Duration::from_nanos(rate.even_at.load(Ordering::Relaxed)).max(now);
            let left = (now + rate.burst).saturating_sub(even_at);
            usize::try_from(left.as_nanos() / rate.interval.as_nanos().max(1)).unwrap_or(usize::MAX)
        })
    }

    /// Reserves `bytes` until `release`, if they fit. A request may exceed the limit if it is the only
    /// one in flight; `own` is what it already holds.
    pub(crate) fn hold(&self, own: usize, bytes: usize) -> bool {
        let Some(most) = self.bytes_max else {
            return true;
        };
        let more = |held: usize| {
            let sum = held.saturating_add(bytes);
            (held <= own || sum <= most).then_some(sum)
        };
        self.bytes
            .try_update(Ordering::Relaxed, Ordering::Relaxed, more)
            .is_ok()
    }

    pub(crate) fn release(&self, bytes: usize) {
        if self.bytes_max.is_some() {
            self.bytes.fetch_sub(bytes, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn a_client_has_its_burst_and_then_its_rate() {
        let budget = Budget::new(Some(10.0), Some(3), None);
        let now = 5 * SECOND;
        for _ in 0..3 {
            budget.take(now).unwrap();
        }
        let wait = budget.take(now).unwrap_err();
        assert_eq!(wait, Duration::from_millis(100));
        assert!(budget.take(now + wait - Duration::from_millis(1)).is_err());
        budget.take(now + wait).unwrap();
        assert!(budget.take(now + wait).is_err());
        // What was not asked is not saved beyond the burst.
        let later = now + 100 * SECOND;
        assert_eq!((0..10).filter(|_| budget.take(later).is_ok()).count(), 3);
    }

    #[test]
    fn bytes_are_bounded_and_a_single_large_one_goes_alone() {
        let budget = Budget::new(None, None, Some(100));
        assert!(budget.hold(0, 60) && !budget.hold(0, 50) && budget.hold(0, 40));
        budget.release(100);
        // A small request with a large answer, and nobody beside it.
        assert!(budget.hold(0, 10) && budget.hold(10, 500) && !budget.hold(0, 1));
        budget.release(510);
        assert!(budget.hold(0, 1));
        let unbounded = Budget::default();
        assert!(
            unbounded.hold(0, usize::MAX) && unbounded.hold(0, 1) && unbounded.take(SECOND).is_ok()
        );
    }
}
