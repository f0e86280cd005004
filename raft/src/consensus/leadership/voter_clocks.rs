//! What the voters' wall clocks say about the time, when one may be wrong and some are unknown.
//!
//! ```text
//!            earliest: a quorum has reached it    latest: a quorum has not passed it
//! T, T, T-60                 T                                   T
//! T, ?, T-60                T-60                                 T
//! T, ?, T+60                 T                                  T+60
//! ```
//! An unknown clock may be anywhere, so it supports neither bound. The true time is between the two
//! while the wrong clocks are fewer than a quorum.

use std::time::Duration;

use holdfast_proto::timeline::Millis;
use smallvec::SmallVec;

use crate::{
    consensus::quorum::Quorum,
    runtime::clock::millis,
    transport::time_estimate::{ClockReading, is_plausible},
};

/// The most by which a late response is assumed to understate a clock.
const LATE_MS_MAX: Millis = 1000;
/// A voter's kept time that is ahead of the leader's by more than this shows a pause of the leader.
pub(super) const MISSED_MS_MIN: Millis = 250;

/// The known clocks of a group's voters, at one instant.
pub(super) struct VoterClocks {
    known: SmallVec<(u64, ClockReading), 8>,
    pub(super) bounds: TimeBounds,
}

/// The times that no quorum of clocks contradicts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct TimeBounds {
    pub(super) earliest: Millis,
    pub(super) latest: Millis,
}

impl VoterClocks {
    /// Returns `None` unless the clocks of a quorum are known.
    pub(super) fn read(
        quorum: &Quorum,
        clock_of: impl Fn(u64) -> Option<ClockReading>,
    ) -> Option<Self> {
        let voters = quorum.voters().into_iter();
        let known: SmallVec<(u64, ClockReading), 8> = voters
            .filter_map(|voter| Some((voter, clock_of(voter)?)))
            .collect();
        let wall_of = |voter: u64| {
            let (_, reading) = known.iter().find(|(id, _)| *id == voter)?;
            Some(Duration::from_millis(reading.wall))
        };
        let earliest = quorum.latest(wall_of)?;
        // The same rule, with time reversed.
        let latest =
            Duration::MAX - quorum.latest(|voter| Some(Duration::MAX - wall_of(voter)?))?;
        let bounds = TimeBounds {
            earliest: millis(earliest),
            latest: millis(latest),
        };
        Some(Self { known, bounds })
    }

    /// Chooses the time within the bounds at which a restarted leader resumes. The earliest would
    /// stretch TTLs if it is the wrong clock, and end later ones early when a voter returns.
    pub(super) fn resume_at(&self, last_stamp: Millis) -> Millis {
        let readings = || self.known.iter().map(|(_, reading)| reading);
        let mut estimates: SmallVec<Millis, 8> = readings()
            .map(|reading| reading.estimate)
            .filter(|&estimate| is_plausible(estimate, last_stamp))
            .collect();
        estimates.sort_unstable();
        // Of two, the earlier: log time can jump ahead later, but never back.
        let median = estimates.get(estimates.len().saturating_sub(1) / 2);
        let kept = readings().filter(|reading| reading.is_kept);
        let time = kept.map(|reading| reading.estimate).chain(median.copied());
        self.bounds.nearest(time.max().unwrap_or(0))
    }

    /// Returns the time within the bounds that a voter has kept, if it is well ahead of `log_time`.
    /// All clocks of a paused leader can miss the pause, and then hold the earliest bound back too.
    pub(super) fn kept_ahead_of(&self, log_time: Millis) -> Option<Millis> {
        let kept = self.known.iter().filter(|(_, reading)| reading.is_kept);
        let latest = kept.map(|(_, reading)| reading.estimate).max()?;
        let time = self.bounds.nearest(latest);
        (time > log_time.saturating_add(MISSED_MS_MIN)).then_some(time)
    }
}

impl TimeBounds {
    /// Returns the time within the bounds that is nearest to `time`.
    pub(super) fn nearest(self, time: Millis) -> Millis {
        time.min(self.latest).max(self.earliest)
    }

    /// Returns the time beyond which log time is slowed down. Between distant bounds nothing restores
    /// the time that a late response would take away, so they get a margin.
    pub(super) fn ceiling(self) -> Millis {
        let margin = self.latest.saturating_sub(self.earliest).min(LATE_MS_MAX);
        self.latest.saturating_add(margin)
    }

    #[cfg(test)]
    pub(super) fn exactly(time: Millis) -> Option<Self> {
        Some(Self {
            earliest: time,
            latest: time,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::consensus::leadership::log_time::LogTime;

    const NOW: Millis = 1_800_000_000_000;
    const MINUTE: Millis = 60_000;
    const HOUR: Millis = 60 * MINUTE;

    /// The clock of a node that has just started, and remembers no error.
    fn plain(wall: Millis) -> ClockReading {
        ClockReading {
            wall,
            estimate: wall,
            is_kept: false,
        }
    }

    fn corrected(wall: Millis, estimate: Millis) -> ClockReading {
        ClockReading {
            estimate,
            ..plain(wall)
        }
    }

    /// The first voters have the given clocks, and the others are absent.
    fn clocks(voters: u64, known: &[ClockReading]) -> Option<VoterClocks> {
        let quorum = Quorum::new(vec![(0..voters).collect()]);
        VoterClocks::read(&quorum, |voter| known.get(voter as usize).copied())
    }

    fn resume_at(voters: u64, known: &[ClockReading], last_stamp: Millis) -> Millis {
        clocks(voters, known).unwrap().resume_at(last_stamp)
    }

    #[test]
    fn one_wrong_clock_has_no_effect_while_voters_are_absent() {
        for voters in 2..=7 {
            for present in voters / 2 + 1..=voters {
                for error in [-60_000, -300, 300, 60_000] {
                    let mut time = LogTime::new(NOW, Duration::ZERO);
                    for second in 0..=100 {
                        let (at, now) = (Duration::from_secs(second), NOW + second * 1000);
                        let count = if second < 90 { present } else { voters };
                        let mut known = vec![plain(now); count as usize];
                        known[0] = plain(now.saturating_add_signed(error));
                        time.advance(at, Some(clocks(voters, &known).unwrap().bounds), 0);
                        assert_eq!(time.at(at), now, "{present} of {voters}, {error} ms");
                    }
                }
            }
        }
    }

    #[test]
    fn fewer_clocks_than_a_quorum_say_nothing() {
        assert!(clocks(2, &[plain(NOW)]).is_none());
        assert!(clocks(4, &[plain(NOW); 2]).is_none());
        assert!(clocks(5, &[plain(NOW); 2]).is_none());
    }

    #[test]
    fn joint_bounds_need_both_majorities() {
        let quorum = Quorum::new(vec![[1].into(), [2, 3, 4].into()]);
        let clocks = VoterClocks::read(&quorum, |voter| Some(plain(NOW + voter)));
        let TimeBounds { earliest, latest } = clocks.unwrap().bounds;
        assert_eq!((earliest, latest), (NOW + 1, NOW + 3));
    }

    #[test]
    fn late_responses_beside_a_slow_clock_lose_no_time() {
        let mut time = LogTime::new(NOW, Duration::ZERO);
        for second in 0..=20 {
            let (at, now) = (Duration::from_secs(second), NOW + second * 1000);
            let known = [plain(now - MINUTE), plain(now - 400)];
            time.advance(at, Some(clocks(3, &known).unwrap().bounds), 0);
            assert_eq!(time.at(at), now);
        }
    }

    #[test]
    fn restart_ignores_a_clock_that_is_behind_the_log() {
        let known = [plain(NOW), plain(NOW - HOUR)];
        assert_eq!(resume_at(3, &known, NOW - MINUTE), NOW);
    }

    #[test]
    fn restart_ignores_a_clock_that_went_ahead() {
        let known = [plain(NOW), plain(NOW + HOUR)];
        assert_eq!(resume_at(3, &known, NOW - MINUTE), NOW);
    }

    #[test]
    fn restart_outvotes_a_wrong_clock_among_three_known() {
        for wrong in [NOW - MINUTE, NOW + MINUTE] {
            let known = [plain(wrong), plain(NOW), plain(NOW)];
            assert_eq!(resume_at(4, &known, NOW - HOUR), NOW);
            assert_eq!(resume_at(5, &known, NOW - HOUR), NOW);
        }
    }

    #[test]
    fn restart_applies_a_remembered_error_unless_the_clock_was_set_right() {
        for wrong in [NOW - MINUTE, NOW + MINUTE] {
            let still_wrong = [plain(NOW), corrected(wrong, NOW)];
            assert_eq!(resume_at(3, &still_wrong, NOW - HOUR), NOW);
            let set_right = [plain(NOW), corrected(NOW, wrong)];
            assert_eq!(resume_at(3, &set_right, NOW - HOUR), NOW);
            assert_eq!(resume_at(1, &[corrected(NOW, wrong)], NOW - HOUR), NOW);
        }
    }

    #[test]
    fn running_leader_catches_up_only_to_a_kept_time_that_the_clocks_allow() {
        let kept = |wall: Millis, estimate: Millis| ClockReading {
            wall,
            estimate,
            is_kept: true,
        };
        let ahead = |other: ClockReading| {
            let known = [kept(NOW, NOW), other];
            clocks(3, &known).unwrap().kept_ahead_of(NOW)
        };
        let later = NOW + MINUTE;
        assert_eq!(ahead(kept(later, later)), Some(later));
        assert_eq!(ahead(kept(later, NOW + 5)), None, "a wrong wall clock");
        assert_eq!(ahead(plain(later)), None, "a voter that has just started");
        assert_eq!(ahead(kept(NOW, later)), None, "a wrong monotonic clock");
    }

    #[test]
    fn restart_takes_the_time_of_a_voter_that_kept_running() {
        let running = ClockReading {
            is_kept: true,
            ..plain(NOW)
        };
        let known = [plain(NOW - MINUTE), running];
        assert_eq!(resume_at(3, &known, NOW - HOUR), NOW);
    }
}
