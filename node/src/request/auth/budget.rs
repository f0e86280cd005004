//! How much one client may ask: so many requests a second, and so many bytes at once.

use std::{
    sync::atomic::{AtomicU64, AtomicUsize, Ordering},
    time::Duration,
};

/// Of one client. Without a bound unless one is set.
#[derive(Debug, Default)]
pub struct Budget {
    rate: Option<Rate>,
    bytes_max: Option<usize>,
    bytes: AtomicUsize,
}

/// The generic cell rate algorithm: one instant says how far ahead of its rate a client is.
#[derive(Debug)]
struct Rate {
    /// Between two requests, if they come evenly.
    interval: Duration,
    /// How far ahead it may be.
    burst: Duration,
    /// When all that was asked so far would have been even, in nanoseconds.
    even_at: AtomicU64,
}

impl Budget {
    /// `burst`: requests that may come at once.
    pub(crate) fn new(
        per_second: Option<f64>,
        burst: Option<u32>,
        bytes_max: Option<usize>,
    ) -> Self {
        let rate = per_second.map(|per_second| {
            let interval = Duration::from_secs_f64(per_second.recip());
            // A second's worth, unless said.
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

    /// Whether it allows as much as another one.
    pub(super) fn allows_as(&self, other: &Self) -> bool {
        let of = |budget: &Self| {
            let rate = budget.rate.as_ref().map(|rate| (rate.interval, rate.burst));
            (rate, budget.bytes_max)
        };
        of(self) == of(other)
    }

    /// One more request at `now` on the monotonic clock, or how long to wait for it.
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
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, next);
        taken.map(|_| ()).map_err(|even_at| {
            let free_at = Duration::from_nanos(even_at) + rate.interval;
            free_at.saturating_sub(now + rate.burst)
        })
    }

    /// So many more bytes in flight, if there is room; to be given back. What is larger than all of
    /// the room may go alone: `own` is what whoever asks has already.
    pub(crate) fn hold(&self, own: usize, bytes: usize) -> bool {
        let Some(most) = self.bytes_max else {
            return true;
        };
        let more = |held: usize| {
            let sum = held.saturating_add(bytes);
            (held <= own || sum <= most).then_some(sum)
        };
        self.bytes
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, more)
            .is_ok()
    }

    pub(crate) fn give(&self, bytes: usize) {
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
        budget.give(100);
        // A small request with a large answer, and nobody beside it.
        assert!(budget.hold(0, 10) && budget.hold(10, 500) && !budget.hold(0, 1));
        budget.give(510);
        assert!(budget.hold(0, 1));
        let unbounded = Budget::default();
        assert!(
            unbounded.hold(0, usize::MAX) && unbounded.hold(0, 1) && unbounded.take(SECOND).is_ok()
        );
    }
}
