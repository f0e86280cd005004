//! The near cache's clock. A result's staleness must include time for which the machine slept.

use std::{
    sync::{
        LazyLock,
        atomic::{AtomicI64, Ordering},
    },
    time::{Duration, SystemTime, UNIX_EPOCH},
};

/// A smaller difference between the two clocks comes from reading one after the other.
const JUMP_MIN: Duration = Duration::from_millis(10);

/// An instant on a monotonic clock that counts a system suspend. That clock can miss the pause of a
/// virtual machine, so the wall time is kept too.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Instant {
    /// Nanoseconds since the clock's first use.
    monotonic: i64,
    /// How far the wall clock is ahead of `monotonic`.
    wall_offset: i64,
}

/// An optional instant that threads share without a lock. It has no wall time.
pub(super) struct SharedInstant(AtomicI64);

#[expect(
    clippy::disallowed_methods,
    reason = "the client has no Clock handed down, and depends on no raft"
)]
pub(super) fn now() -> Instant {
    static START: LazyLock<boot_time::Instant> = LazyLock::new(boot_time::Instant::now);
    let start = *START;
    let monotonic = nanos(boot_time::Instant::now().saturating_duration_since(start));
    let wall = SystemTime::now().duration_since(UNIX_EPOCH);
    Instant {
        monotonic,
        wall_offset: wall.map_or(0, nanos) - monotonic,
    }
}

impl Instant {
    /// Returns the time that has certainly passed since `earlier`.
    pub(super) fn since(self, earlier: Self) -> Duration {
        between(earlier.monotonic, self.monotonic)
    }

    /// Returns the time since `earlier`, or `None` if the wall clock has jumped meanwhile. The jump may
    /// be a pause.
    pub(super) fn proven_since(self, earlier: Self) -> Option<Duration> {
        let jump = Duration::from_nanos(self.wall_offset.abs_diff(earlier.wall_offset));
        (jump <= JUMP_MIN).then(|| self.since(earlier))
    }

    pub(super) fn checked_sub(self, duration: Duration) -> Option<Self> {
        Some(Self {
            monotonic: self.monotonic.checked_sub(nanos(duration))?,
            ..self
        })
    }

    #[cfg(test)]
    pub(super) fn with_wall_jump(self, by: Duration) -> Self {
        Self {
            wall_offset: self.wall_offset + nanos(by),
            ..self
        }
    }
}

#[cfg(test)]
impl std::ops::Add<Duration> for Instant {
    type Output = Self;

    fn add(self, duration: Duration) -> Self {
        Self {
            monotonic: self.monotonic + nanos(duration),
            ..self
        }
    }
}

impl SharedInstant {
    const NONE: i64 = i64::MIN;

    pub(super) fn set(&self, instant: Option<Instant>) {
        let monotonic = instant.map_or(Self::NONE, |instant| instant.monotonic);
        self.0.store(monotonic, Ordering::Release);
    }

    /// Returns the time from this instant until `now`, or `None` if it is not set.
    pub(super) fn age(&self, now: Instant) -> Option<Duration> {
        let monotonic = self.0.load(Ordering::Acquire);
        (monotonic != Self::NONE).then(|| between(monotonic, now.monotonic))
    }
}

impl Default for SharedInstant {
    fn default() -> Self {
        Self(AtomicI64::new(Self::NONE))
    }
}

fn nanos(duration: Duration) -> i64 {
    i64::try_from(duration.as_nanos()).unwrap_or(i64::MAX)
}

fn between(earlier: i64, later: i64) -> Duration {
    Duration::from_nanos(later.saturating_sub(earlier).max(0).unsigned_abs())
}
