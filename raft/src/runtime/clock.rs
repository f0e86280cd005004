//! The node's clock: wall time for timestamps and monotonic time for leases and deadlines. It is
//! created at startup and passed down, so that tests can move it. A lint bans all other clocks, so
//! that no two components disagree about the time.

use std::{
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering},
    },
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use holdfast_proto::timeline::Millis;

/// Cheap to clone; clones share one time.
#[derive(Debug, Clone)]
pub struct Clock {
    inner: Arc<Inner>,
    /// The simulated skew of this machine's wall clock.
    skew_ms: Arc<AtomicI64>,
}

#[derive(Debug)]
struct Inner {
    started: Instant,
    /// Added to the wall clock, and by `advance` to monotonic time as well.
    wall_offset_ms: AtomicI64,
    monotonic_offset_ms: AtomicI64,
}

/// A point on one node's monotonic clock by which an operation must finish. It is passed down from
/// the caller, so that all steps of a request share it. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Deadline {
    clock: Clock,
    at: Duration,
}

impl Clock {
    #[expect(
        clippy::disallowed_methods,
        reason = "the one place that reads the system's clocks"
    )]
    pub fn system() -> Self {
        let inner = Inner {
            started: Instant::now(),
            wall_offset_ms: AtomicI64::new(0),
            monotonic_offset_ms: AtomicI64::new(0),
        };
        Self {
            inner: Arc::new(inner),
            skew_ms: Arc::default(),
        }
    }

    /// Returns a clock whose monotonic time moves only with [`advance`](Self::advance).
    #[cfg(all(test, feature = "rocksdb"))]
    pub(crate) fn paused() -> Self {
        let mut clock = Self::system();
        let inner = Arc::get_mut(&mut clock.inner).expect("it has no clones yet");
        // The time since an instant in the future is zero.
        inner.started += Duration::from_secs(86_400);
        clock
    }

    /// Returns a clock with the same time whose wall clock can be skewed separately. For tests.
    pub fn of_another_machine(&self) -> Self {
        Self {
            inner: self.inner.clone(),
            skew_ms: Arc::new(AtomicI64::new(self.skew_ms.load(Ordering::Relaxed))),
        }
    }

    /// Returns the wall time in milliseconds since the Unix epoch. It may go backwards, so never
    /// use it for ordering.
    #[expect(
        clippy::disallowed_methods,
        reason = "the one place that reads the system's clocks"
    )]
    pub fn wall_ms(&self) -> Millis {
        let since_epoch = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default();
        let wall = i64::try_from(since_epoch.as_millis()).unwrap_or(i64::MAX);
        wall.saturating_add(self.inner.wall_offset_ms.load(Ordering::Relaxed))
            .saturating_add(self.skew_ms.load(Ordering::Relaxed))
            .try_into()
            .unwrap_or(0)
    }

    /// Returns the time since the clock was created. It never goes backwards.
    #[expect(
        clippy::disallowed_methods,
        reason = "the one place that reads the system's clocks"
    )]
    pub fn monotonic(&self) -> Duration {
        let offset = self
            .inner
            .monotonic_offset_ms
            .load(Ordering::Relaxed)
            .max(0)
            .unsigned_abs();
        Instant::now().duration_since(self.inner.started) + Duration::from_millis(offset)
    }

    pub fn monotonic_ms(&self) -> Millis {
        millis(self.monotonic())
    }

    /// Returns the deadline `timeout` from now.
    pub fn deadline(&self, timeout: Duration) -> Deadline {
        Deadline {
            clock: self.clone(),
            at: self.monotonic().saturating_add(timeout),
        }
    }

    /// Moves time forward, for tests.
    pub fn advance(&self, by: Duration) {
        let by = i64::try_from(by.as_millis()).unwrap_or(i64::MAX);
        self.inner.wall_offset_ms.fetch_add(by, Ordering::Relaxed);
        self.inner
            .monotonic_offset_ms
            .fetch_add(by, Ordering::Relaxed);
    }

    /// Skews the wall clock by `by` milliseconds. For tests.
    pub fn skew_wall_ms(&self, by: i64) {
        self.skew_ms.fetch_add(by, Ordering::Relaxed);
    }
}

impl Deadline {
    /// Returns the remaining time, or zero once the deadline has passed.
    pub fn left(&self) -> Duration {
        self.at.saturating_sub(self.clock.monotonic())
    }

    pub fn has_passed(&self) -> bool {
        self.left().is_zero()
    }

    /// Returns the earlier of this deadline and `longest` from now.
    pub fn at_most(&self, longest: Duration) -> Self {
        let other = self.clock.deadline(longest);
        Self {
            at: self.at.min(other.at),
            ..other
        }
    }

    /// Returns true if this deadline is earlier than `other`, which must be from the same node.
    pub fn is_before(&self, other: &Self) -> bool {
        self.at < other.at
    }

    /// Runs `future` until it completes or the deadline passes.
    pub async fn limit<F: Future>(&self, future: F) -> Result<F::Output, DeadlinePassed> {
        tokio::time::timeout(self.left(), future)
            .await
            .map_err(|_| DeadlinePassed)
    }
}

/// The error returned by [`Deadline::limit`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the deadline passed")]
pub struct DeadlinePassed;

/// Converts to whole milliseconds, saturating.
pub(crate) fn millis(duration: Duration) -> Millis {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn a_deadline_runs_out_with_the_nodes_clock() {
        let clock = Clock::system();
        let deadline = clock.deadline(10 * SECOND);
        assert!(deadline.left() > 9 * SECOND && deadline.left() <= 10 * SECOND);
        clock.advance(4 * SECOND);
        assert!(deadline.left() > 5 * SECOND && deadline.left() <= 6 * SECOND);
        clock.advance(6 * SECOND);
        assert!(deadline.has_passed());
        assert_eq!(deadline.left(), Duration::ZERO);
    }

    #[test]
    fn child_deadline_never_exceeds_its_parent() {
        let clock = Clock::system();
        let whole = clock.deadline(10 * SECOND);
        let step = whole.at_most(2 * SECOND);
        assert!(step.left() <= 2 * SECOND && step.is_before(&whole));
        clock.advance(9 * SECOND);
        let last = whole.at_most(2 * SECOND);
        assert!(last.left() <= SECOND && !last.is_before(&whole));
    }

    #[tokio::test]
    async fn deadline_cancels_a_pending_future() {
        let clock = Clock::system();
        let deadline = clock.deadline(Duration::from_millis(5));
        let never = std::future::pending::<()>();
        assert_eq!(deadline.limit(never).await, Err(DeadlinePassed));
        assert_eq!(clock.deadline(SECOND).limit(async { 7 }).await, Ok(7));
    }
}
