//! Estimates how often a key is read within a lifetime of its value.
//!
//! Time is divided into periods, 5 to 11 in that lifetime. A key's score counts the periods in which
//! it was read, and decays over 32 of them, so one burst of reads does not look like a habit
//! (frequency-based renewal: Cohen and Kaplan, INFOCOM 2001).

use holdfast_proto::{
    timeline::{FOREVER, Millis},
    v1::Origin,
};
use holdfast_raft::View;

use super::Access;

const PERIODS_PER_LIFETIME: u64 = 8;
/// The score decays to 1/e within this many periods, and is about as high if every period has a read.
const HORIZON_PERIODS: f32 = 32.0;
/// A period is a power of two of milliseconds. The shortest exceeds the tick that deduplicates reads.
const PERIOD_EXPONENTS: std::ops::RangeInclusive<u32> = 6..=31;
const SCORE_BITS: u32 = 11;
/// The stored value of a score of 1.
const SCORE_UNIT: f32 = 32.0;
/// The default `ttl`.
const ASSUMED_LIFETIME_MS: Millis = 60_000;
/// A key that was idle for a lifetime, and for this many expected reads, is no longer in use.
const MISSED_READS_MAX: f32 = 4.0;

/// The lifetime against which a key's reads are counted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadScale {
    /// The key has no upstream, and needs no score.
    Unscored,
    Lifetime(Millis),
    /// Applies only until a read has given the real lifetime.
    Assumed(Millis),
}

/// The exponent of the period, or 0 if there is none, and the score at the time of the last read.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct ReadScore(pub(super) u16);

/// How often a key is read.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct ReadRate {
    /// The reads that are expected in the next lifetime, counting at most one in each period.
    pub expected: f32,
    /// The same, counting all reads that the leader can tell apart.
    pub per_lifetime: f32,
    pub lifetime: Millis,
    /// The time since the last read, in lifetimes.
    idle: f32,
}

impl ReadScale {
    /// The scale of a key with an upstream whose entry is not at hand.
    pub const UNKNOWN: Self = Self::Assumed(ASSUMED_LIFETIME_MS);

    /// Returns the scale of a key with an upstream.
    #[inline]
    pub fn of(view: &View) -> Self {
        let timeline = view.timeline();
        let end = match timeline.fresh_until {
            FOREVER => timeline.refresh_at,
            fresh_until => fresh_until,
        };
        // An invalidation cuts the lifetime short. `View::is_invalidated` would decode the entry again.
        let is_invalidated = timeline.refresh_at <= view.changed_at();
        if end == FOREVER || view.origin() == Origin::Plain || is_invalidated {
            return Self::UNKNOWN;
        }
        let lifetime = end.saturating_sub(timeline.fetched_at);
        // A value that is due only at its expiry, as after a bulk invalidation, may have part of a lifetime.
        if (timeline.fresh_until..FOREVER).contains(&timeline.refresh_at) {
            return Self::Assumed(lifetime);
        }
        Self::Lifetime(lifetime)
    }
}

impl ReadRate {
    /// The value of [`Self::expected`] from which a refresh pays.
    pub const EXPECTED_MIN: f32 = 1.0;

    /// Returns whether a read is expected in the next lifetime.
    pub fn expects_read(&self) -> bool {
        let has_stopped = self.idle >= 1.0 && self.idle * self.expected >= MISSED_READS_MAX;
        self.expected >= Self::EXPECTED_MIN && !has_stopped
    }
}

impl Access {
    pub fn rate(&self, scale: ReadScale, now: Millis) -> ReadRate {
        let period = 1 << self.score.exponent_for(scale);
        let lifetime = match scale {
            ReadScale::Lifetime(lifetime) => lifetime.max(period),
            ReadScale::Unscored | ReadScale::Assumed(_) => period * PERIODS_PER_LIFETIME,
        };
        let (idle, period) = (now.saturating_sub(self.at) as f32, period as f32);
        let busy_share = decayed(self.score.value(), idle / period) / HORIZON_PERIODS;
        let expected = busy_share * lifetime as f32 / period;
        let per_busy_period = self
            .interval
            .map_or(1.0, |interval| period / (interval as f32 + idle / 2.0));
        ReadRate {
            expected,
            per_lifetime: expected * per_busy_period.max(1.0),
            lifetime,
            idle: idle / lifetime as f32,
        }
    }
}

impl ReadScore {
    /// Counts a read at `at`, if the one at `last` was in another period. A reported read may precede it.
    #[inline]
    pub(super) fn and_read(self, last: Millis, at: Millis, scale: ReadScale) -> Self {
        if scale == ReadScale::Unscored {
            return self;
        }
        let exponent = self.exponent_for(scale);
        let (last, at) = (last >> exponent, at >> exponent);
        if last == at && self.units() > 0 {
            return Self::pack(exponent, self.units());
        }
        let periods = at.saturating_sub(last) as f32;
        Self::new(exponent, decayed(self.value(), periods) + 1.0)
    }

    /// Returns the score after `elapsed` without a read.
    pub(super) fn after(self, elapsed: Millis) -> Self {
        let periods = (elapsed >> self.exponent()) as f32;
        Self::new(self.exponent(), decayed(self.value(), periods))
    }

    /// Returns the higher of two nodes' scores, which may count the same reads.
    pub(super) fn higher(self, other: Self) -> Self {
        std::cmp::max_by_key(self, other, |score| score.units())
    }

    fn new(exponent: u32, value: f32) -> Self {
        let units = value.min(HORIZON_PERIODS) * SCORE_UNIT;
        Self::pack(exponent, units.round() as u16)
    }

    fn pack(exponent: u32, units: u16) -> Self {
        Self((exponent as u16) << SCORE_BITS | units)
    }

    fn exponent(self) -> u32 {
        u32::from(self.0 >> SCORE_BITS)
    }

    fn units(self) -> u16 {
        self.0 & ((1 << SCORE_BITS) - 1)
    }

    fn value(self) -> f32 {
        f32::from(self.units()) / SCORE_UNIT
    }

    #[inline]
    fn exponent_for(self, scale: ReadScale) -> u32 {
        let lifetime = match scale {
            ReadScale::Lifetime(lifetime) => lifetime,
            ReadScale::Assumed(lifetime) if self.exponent() == 0 => lifetime,
            ReadScale::Assumed(_) | ReadScale::Unscored => return self.exponent(),
        };
        // The factor of 1.5 rounds to the nearest power of two.
        let period = lifetime / (2 * PERIODS_PER_LIFETIME) * 3;
        let exponent = (period | 1).ilog2();
        exponent.clamp(*PERIOD_EXPONENTS.start(), *PERIOD_EXPONENTS.end())
    }
}

fn decayed(score: f32, periods: f32) -> f32 {
    score * (-periods / HORIZON_PERIODS).exp()
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: Millis = 1_800_000_000_000;
    /// They cover both ends of the rounding to a power of two.
    const LIFETIMES: [Millis; 6] = [2_000, 5_000, 43_000, 44_000, 60_000, 86_400_000];

    /// Returns the rate at `now` after reads at these times, all in lifetimes.
    fn rate(lifetime: Millis, reads: impl IntoIterator<Item = f32>, now: f32) -> ReadRate {
        let scale = ReadScale::Lifetime(lifetime);
        let time = |lifetimes: f32| START + (lifetimes * lifetime as f32) as Millis;
        let mut reads = reads.into_iter().map(time).peekable();
        let first = Access::unread(*reads.peek().unwrap());
        let access = reads.fold(first, |access, at| access.and_read(at, scale));
        access.rate(scale, time(now))
    }

    fn every(step: f32, until: f32) -> impl Iterator<Item = f32> {
        (0..(until / step) as u32).map(move |n| n as f32 * step)
    }

    #[test]
    fn single_reads_and_bursts_are_no_habit() {
        for lifetime in LIFETIMES {
            assert!(!rate(lifetime, [0.0], 0.9).expects_read());
            assert!(!rate(lifetime, every(0.001, 0.1), 0.9).expects_read());
            assert!(!rate(lifetime, every(2.0, 40.0), 39.0).expects_read());
        }
    }

    #[test]
    fn steady_reads_are_a_habit_within_two_lifetimes() {
        for lifetime in LIFETIMES {
            assert!(rate(lifetime, every(0.25, 2.0), 1.9).expects_read());
            let twice = rate(lifetime, every(0.5, 30.0), 29.75);
            assert!(twice.expects_read(), "{lifetime}");
            assert!((1.8..2.2).contains(&twice.per_lifetime), "{twice:?}");
        }
    }

    #[test]
    fn hot_key_is_given_up_after_an_idle_lifetime() {
        for lifetime in LIFETIMES {
            assert!(rate(lifetime, every(0.02, 30.0), 30.9).expects_read());
            assert!(!rate(lifetime, every(0.02, 30.0), 31.1).expects_read());
        }
    }

    #[test]
    fn rate_exceeds_one_read_a_period() {
        let [slow, fast] = [0.02, 0.002].map(|step| rate(60_000, every(step, 20.0), 20.0 - step));
        assert!((45.0..55.0).contains(&slow.per_lifetime), "{slow:?}");
        assert!((450.0..550.0).contains(&fast.per_lifetime), "{fast:?}");
    }

    #[test]
    fn assumed_lifetime_does_not_replace_a_known_one() {
        let known = ReadScore::default().and_read(START, START, ReadScale::Lifetime(5_000));
        let again = known.and_read(START, START + 600, ReadScale::UNKNOWN);
        assert_eq!(again.exponent(), known.exponent());
        assert!(again.value() > 1.9);
    }
}
