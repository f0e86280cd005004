//! Call statistics of one upstream over a sliding window.

use std::collections::VecDeque;

use holdfast_proto::timeline::Millis;
use holdfast_upstream::{FetchFailed, cause::Causes};

/// The length of the window shown to operators.
pub(crate) const STATS_WINDOW_SECONDS: u64 = 10;

/// Counts calls and failures in one-second buckets.
#[derive(Debug, Default)]
pub(crate) struct SlidingWindow {
    seconds: VecDeque<SecondBucket>,
}

#[derive(Debug)]
struct SecondBucket {
    number: u64,
    calls: u64,
    failed: u64,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct CallCounts {
    pub(crate) calls: u64,
    pub(crate) failed: u64,
}

/// Statistics of all calls, including failures that the breaker ignores.
#[derive(Debug, Default)]
pub(crate) struct CallStats {
    tally: SlidingWindow,
    pub(crate) last_success: Option<Millis>,
    pub(crate) last_failure: Option<(FetchFailed, Millis)>,
    pub(crate) last_failure_cause: Option<String>,
}

impl SlidingWindow {
    /// Counts a call, and drops buckets older than `window` seconds.
    pub(crate) fn add(&mut self, failed: bool, window: u64, now: Millis) {
        let number = now / 1_000;
        self.forget(window, number);
        match self.seconds.back_mut() {
            Some(last) if last.number == number => {
                last.calls += 1;
                last.failed += u64::from(failed);
            }
            _ => self.seconds.push_back(SecondBucket {
                number,
                calls: 1,
                failed: failed.into(),
            }),
        }
    }

    pub(crate) fn total(&mut self, window: u64, now: Millis) -> CallCounts {
        self.forget(window, now / 1_000);
        CallCounts {
            calls: self.seconds.iter().map(|second| second.calls).sum(),
            failed: self.seconds.iter().map(|second| second.failed).sum(),
        }
    }

    /// Drops old buckets, and future ones in case the clock was set back.
    fn forget(&mut self, window: u64, now: u64) {
        self.seconds
            .retain(|second| second.number <= now && second.number + window > now);
    }
}

impl CallStats {
    pub(crate) fn add(&mut self, failed: Option<&FetchFailed>, causes: &Causes, now: Millis) {
        self.tally.add(failed.is_some(), STATS_WINDOW_SECONDS, now);
        match failed {
            None => self.last_success = Some(now),
            Some(failed) => {
                self.last_failure = Some((*failed, now));
                self.last_failure_cause = Some(causes.of(failed));
            }
        }
    }

    /// Returns when the latest call ended, if it failed. Another node's call may have failed `elsewhere`.
    pub(crate) fn latest_if_failed(&self, elsewhere: Option<Millis>) -> Option<Millis> {
        let failed_at = self.last_failure.map(|(_, at)| at).max(elsewhere);
        failed_at.filter(|_| failed_at > self.last_success)
    }

    pub(crate) fn total(&mut self, now: Millis) -> CallCounts {
        self.tally.total(STATS_WINDOW_SECONDS, now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn window_counts_only_recent_calls() {
        let mut tally = SlidingWindow::default();
        (0..30).for_each(|n| tally.add(n % 3 == 0, 10, 1_000 + n * 500));
        // From 6 s on, two a second.
        let total = |calls, failed| CallCounts { calls, failed };
        assert_eq!(tally.total(10, 15_900), total(20, 6));
        assert_eq!(tally.total(10, 24_900), total(2, 0));
        assert_eq!(tally.total(10, 25_900), total(0, 0));
        tally.add(true, 10, 30_000);
        assert_eq!(
            tally.total(10, 3_000),
            total(0, 0),
            "the clock was set back"
        );
    }
}
