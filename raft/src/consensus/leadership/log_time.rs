//! Log time: the clock that stamps log entries and decides freshness and expiry. It keeps advancing
//! whatever the wall clocks do, and never goes backwards.
//!
//! ```text
//! behind the clocks of a quorum    ─► jumps to them
//! ahead of the clocks of a quorum  ─► follows monotonic time, 10% slower, until they match
//! neither, or too few are known    ─► follows monotonic time
//! ```
//! Either correction takes a majority of all voters, so one wrong clock has no effect, whichever
//! voters are absent.

use std::time::Duration;

use holdfast_proto::timeline::Millis;

use super::voter_clocks::TimeBounds;
use crate::runtime::clock::millis;
use crate::runtime::seq_cell::{Words, nanos};

/// While log time is ahead, it skips one part in this many of elapsed time.
const SLEWED_SHARE: u32 = 10;
/// The resolution of a voter's clock.
const CLOCK_STEP: Duration = Duration::from_millis(1);

/// Log time at a monotonic instant, and its rate from there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LogTime {
    /// Time since the Unix epoch. Finer than a millisecond, so that slewing short intervals works.
    since_epoch: Duration,
    at: Duration,
    /// The most that slewing may leave out: how far it was ahead. A leader that loses its quorum takes no
    /// further step, and must not run slow for the whole outage.
    excess: Duration,
}

impl LogTime {
    pub(crate) fn new(log_time: Millis, at: Duration) -> Self {
        Self {
            since_epoch: Duration::from_millis(log_time),
            at,
            excess: Duration::ZERO,
        }
    }

    /// Extrapolates to a later instant by monotonic time alone.
    pub(crate) fn at(&self, now: Duration) -> Millis {
        millis(self.continued(now))
    }

    /// Advances the leader's log time. `voters` is what the voters' clocks allow, if enough are
    /// known, and `applied` is the newest stamp.
    pub(super) fn advance(&mut self, now: Duration, voters: Option<TimeBounds>, applied: Millis) {
        // Concurrent callers may arrive out of order. Do not count any time twice.
        let now = now.max(self.at);
        let going_on = self.continued(now);
        let floor = voters.map_or(0, |voters| voters.earliest).max(applied);
        let ceiling = voters.map(|voters| Duration::from_millis(voters.ceiling()));
        // The time without slewing. A clock within the slewed amount counts as matching.
        let full = self.since_epoch + now.saturating_sub(self.at);
        // Clocks are read in whole milliseconds, so ignore smaller differences.
        let behind = ceiling.filter(|&ceiling| ceiling + CLOCK_STEP <= full);
        self.excess = behind.map_or(Duration::ZERO, |ceiling| full - ceiling);
        self.since_epoch = going_on.max(Duration::from_millis(floor));
        self.at = now;
    }

    fn continued(&self, now: Duration) -> Duration {
        let passed = now.saturating_sub(self.at);
        let left_out = (passed / SLEWED_SHARE).min(self.excess);
        self.since_epoch + (passed - left_out)
    }
}

impl Words<4> for LogTime {
    fn to_words(&self) -> [u64; 4] {
        [
            self.since_epoch.as_secs(),
            u64::from(self.since_epoch.subsec_nanos()),
            nanos(self.at),
            nanos(self.excess),
        ]
    }

    #[inline]
    fn from_words([seconds, subsec_nanos, at, excess]: [u64; 4]) -> Self {
        Self {
            since_epoch: Duration::new(seconds, subsec_nanos as u32),
            at: Duration::from_nanos(at),
            excess: Duration::from_nanos(excess),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const NOW: Millis = 1_800_000_000_000;
    const YEAR: Millis = 365 * 86_400_000;

    fn at(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn log_time_follows_the_quorum_clock() {
        let mut time = LogTime::new(NOW, at(0));
        time.advance(at(100), TimeBounds::exactly(NOW + 100), NOW);
        assert_eq!(time.at(at(100)), NOW + 100);
        assert_eq!(time.at(at(600)), NOW + 600, "and goes on between its steps");
        time.advance(at(600), TimeBounds::exactly(NOW + YEAR), NOW);
        assert_eq!(time.at(at(600)), NOW + YEAR);
    }

    #[test]
    fn log_time_falls_back_to_monotonic_time() {
        let mut time = LogTime::new(NOW, at(0));
        for second in 1..=60 {
            time.advance(at(second * 1000), None, NOW);
        }
        assert_eq!(time.at(at(60_000)), NOW + 60_000);
    }

    #[test]
    fn log_time_slews_until_clocks_catch_up() {
        let mut time = LogTime::new(NOW + 10_000, at(0));
        let mut level_at = None;
        // In steps so short that a tenth of each is less than a millisecond.
        for ms in 1..=120_000 {
            time.advance(at(ms), TimeBounds::exactly(NOW + ms), 0);
            if level_at.is_none() && time.at(at(ms)) == NOW + ms {
                level_at = Some(ms);
            }
        }
        let level_at = level_at.expect("it came to be level");
        assert!((99_000..=101_000).contains(&level_at), "{level_at} ms");
        assert_eq!(time.at(at(120_000)), NOW + 120_000, "and is not late then");
    }

    #[test]
    fn slewing_ends_without_another_advance() {
        let mut time = LogTime::new(NOW + 2, at(0));
        time.advance(at(0), TimeBounds::exactly(NOW), 0);
        assert_eq!(time.at(at(3_600_000)), NOW + 3_600_000);
    }

    #[test]
    fn log_time_never_precedes_applied_stamps() {
        let mut time = LogTime::new(NOW, at(0));
        time.advance(at(10), TimeBounds::exactly(NOW + 10), NOW + 5000);
        assert_eq!(time.at(at(10)), NOW + 5000);
    }

    proptest! {
        /// Whatever the clocks say: never back, never slower than nine tenths, and never faster than
        /// time but to where a quorum's clocks are.
        #[test]
        fn log_time_advances_under_arbitrary_clocks(
            steps in prop::collection::vec((1u64..2000, prop::option::of(-(YEAR as i64)..YEAR as i64)), 1..200)
        ) {
            let mut time = LogTime::new(NOW, at(0));
            let (mut now, mut last, mut furthest) = (0, NOW, NOW);
            for (passed, clock) in steps {
                now += passed;
                let clock = clock.map(|off| (NOW + now).saturating_add_signed(off));
                let between = time.at(at(now));
                time.advance(at(now), clock.and_then(TimeBounds::exactly), last);
                let stamp = time.at(at(now));
                prop_assert!(stamp >= between, "a read between two stamps saw {between}, then {stamp}");
                prop_assert!(stamp - last + 1 >= passed * 9 / 10, "{passed} ms were {}", stamp - last);
                furthest = furthest.max(clock.unwrap_or_default()).max(last + passed);
                prop_assert!(stamp <= furthest, "{stamp} is past {furthest}");
                last = stamp;
            }
        }
    }

    #[test]
    fn out_of_order_advance_gains_no_time() {
        let mut time = LogTime::new(0, Duration::ZERO);
        time.advance(Duration::from_secs(2), None, 0);
        time.advance(Duration::from_secs(1), None, 0);
        assert_eq!(time.at(Duration::from_secs(3)), 3_000);
    }
}
