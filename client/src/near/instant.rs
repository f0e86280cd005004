//! The near cache's clock. A result's staleness must include time for which the machine slept.

use std::time::{Duration, SystemTime};

/// A smaller difference between the two clocks comes from reading one after the other.
const JUMP_MIN: Duration = Duration::from_millis(10);

/// An instant on a monotonic clock that counts a system suspend. That clock can miss the pause of a
/// virtual machine, so the wall time is kept too.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Instant {
    monotonic: boot_time::Instant,
    wall: SystemTime,
}

#[expect(
    clippy::disallowed_methods,
    reason = "the client has no Clock handed down, and depends on no raft"
)]
pub(super) fn now() -> Instant {
    Instant {
        monotonic: boot_time::Instant::now(),
        wall: SystemTime::now(),
    }
}

impl Instant {
    /// Returns the time that has certainly passed since `earlier`.
    pub(super) fn since(self, earlier: Self) -> Duration {
        self.monotonic.saturating_duration_since(earlier.monotonic)
    }

    /// Returns the time since `earlier`, or `None` if the wall clock has jumped ahead meanwhile. The
    /// jump may be a pause.
    pub(super) fn proven_since(self, earlier: Self) -> Option<Duration> {
        let passed = self.since(earlier);
        let by_wall = self.wall.duration_since(earlier.wall).unwrap_or_default();
        (by_wall <= passed + JUMP_MIN).then_some(passed)
    }

    pub(super) fn checked_sub(self, duration: Duration) -> Option<Self> {
        Some(Self {
            monotonic: self.monotonic.checked_sub(duration)?,
            wall: self.wall.checked_sub(duration)?,
        })
    }

    #[cfg(test)]
    pub(super) fn with_wall_jump(self, by: Duration) -> Self {
        Self {
            wall: self.wall + by,
            ..self
        }
    }
}

#[cfg(test)]
impl std::ops::Add<Duration> for Instant {
    type Output = Self;

    fn add(self, duration: Duration) -> Self {
        Self {
            monotonic: self.monotonic + duration,
            wall: self.wall + duration,
        }
    }
}
