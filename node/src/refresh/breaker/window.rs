//! Calls of one upstream, second by second, and the last of them.

use std::collections::VecDeque;

use holdfast_proto::timeline::Millis;

use crate::upstream::{FetchFailed, cause::Causes};

/// What operators are shown.
pub(crate) const SHOWN_SECONDS: u64 = 10;

/// Calls and how many of them failed, of the last seconds.
#[derive(Debug, Default)]
pub(crate) struct Tally {
    seconds: VecDeque<Second>,
}

#[derive(Debug)]
struct Second {
    number: u64,
    calls: u64,
    failed: u64,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Total {
    pub(crate) calls: u64,
    pub(crate) failed: u64,
}

/// All calls, also those that only say that a key is odd.
#[derive(Debug, Default)]
pub(crate) struct Calls {
    tally: Tally,
    pub(crate) last_success: Option<Millis>,
    pub(crate) last_failure: Option<(FetchFailed, Millis)>,
    pub(crate) last_failure_cause: Option<String>,
}

impl Tally {
    /// `window` in seconds: what is older is forgotten.
    pub(crate) fn add(&mut self, failed: bool, window: u64, now: Millis) {
        let number = now / 1_000;
        self.forget(window, number);
        match self.seconds.back_mut() {
            Some(last) if last.number == number => {
                last.calls += 1;
                last.failed += u64::from(failed);
            }
            _ => self.seconds.push_back(Second {
                number,
                calls: 1,
                failed: failed.into(),
            }),
        }
    }

    pub(crate) fn total(&mut self, window: u64, now: Millis) -> Total {
        self.forget(window, now / 1_000);
        let add = |sum: Total, second: &Second| Total {
            calls: sum.calls + second.calls,
            failed: sum.failed + second.failed,
        };
        self.seconds.iter().fold(Total::default(), add)
    }

    /// Also what is ahead: the clock was set back.
    fn forget(&mut self, window: u64, now: u64) {
        self.seconds
            .retain(|second| second.number <= now && second.number + window > now);
    }
}

impl Calls {
    pub(crate) fn add(&mut self, failed: Option<&FetchFailed>, causes: &Causes, now: Millis) {
        self.tally.add(failed.is_some(), SHOWN_SECONDS, now);
        match failed {
            None => self.last_success = Some(now),
            Some(failed) => {
                self.last_failure = Some((*failed, now));
                self.last_failure_cause = Some(causes.of(failed));
            }
        }
    }

    pub(crate) fn total(&mut self, now: Millis) -> Total {
        self.tally.total(SHOWN_SECONDS, now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_knows_the_last_seconds_and_no_more() {
        let mut tally = Tally::default();
        (0..30).for_each(|n| tally.add(n % 3 == 0, 10, 1_000 + n * 500));
        // From 6 s on, two a second.
        let total = |calls, failed| Total { calls, failed };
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
