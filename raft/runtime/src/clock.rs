//! The node's clock: wall time for timestamps and monotonic time for leases and deadlines. It is
//! created at startup and passed down, so that tests can move it. A lint bans all other clocks, so
//! that no two components disagree about the time.
//!
//! Monotonic time counts a system suspend (`CLOCK_BOOTTIME` on Linux). It can still miss the pause of
//! a virtual machine, which shows only as a jump of the wall clock: see [`Clock::unpaused`].

use std::{
    future::poll_fn,
    ops::RangeInclusive,
    pin::pin,
    sync::{
        Arc, Mutex,
        atomic::{AtomicI64, AtomicU64, Ordering},
    },
    task::Poll,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use boot_time::Instant;
use holdfast_proto::timeline::Millis;

use super::{
    clock_jumps::ClockJumps,
    stripe::{StripedArc, StripedHandle},
};

/// A smaller change between wall time and monotonic time is not a jump. Time synchronization slews
/// both clocks alike, so only steps add up to this.
const JUMP_MIN_MS: i64 = 10;

/// Cheap to clone; clones share one time.
#[derive(Debug, Clone)]
pub struct Clock {
    inner: Arc<StripedArc<Inner>>,
    wall: Arc<WallClock>,
}

#[derive(Debug)]
struct Inner {
    started: Instant,
    /// Added to wall time and monotonic time.
    advanced_ms: AtomicU64,
}

/// The state of one machine's wall clock.
#[derive(Debug, Default)]
struct WallClock {
    /// The simulated skew.
    skew_ms: AtomicI64,
    /// Wall time minus monotonic time, as of the last step.
    ahead_ms: AtomicI64,
    jumps: ClockJumps,
    /// Held while a step is recorded, poisoned or not. With `parking_lot`, the public [`Clock`] would
    /// not be unwind safe.
    stepping: Mutex<()>,
}

/// A point on one node's monotonic clock by which an operation must finish. It is passed down from
/// the caller, so that all steps of a request share it. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Deadline {
    clock: StripedHandle<Inner>,
    at: Duration,
}

impl Clock {
    pub fn system() -> Self {
        Self::starting_in(Duration::ZERO)
    }

    /// Returns a clock whose monotonic time moves only with [`advance`](Self::advance). For tests.
    pub fn paused() -> Self {
        // The time since an instant in the future is zero.
        Self::starting_in(Duration::from_secs(86_400))
    }

    /// Returns a clock with the same time whose wall clock can be skewed separately. For tests.
    pub fn of_another_machine(&self) -> Self {
        let skew_ms = self.wall.skew_ms.load(Ordering::Relaxed);
        Self::with_skew(self.inner.clone(), skew_ms)
    }

    /// Returns the wall time in milliseconds since the Unix epoch. It may go backwards, so never
    /// use it for ordering.
    pub fn wall_ms(&self) -> Millis {
        let advanced_ms = self.inner.advanced_ms.load(Ordering::Relaxed);
        let wall = self.system_wall_ms().saturating_add_unsigned(advanced_ms);
        wall.try_into().unwrap_or(0)
    }

    /// Returns the time since the clock was created, including any time for which the system was
    /// suspended. It never goes backwards.
    pub fn monotonic(&self) -> Duration {
        self.inner.monotonic()
    }

    /// Returns the monotonic instants, up to the present, between which no time can be missing. They
    /// begin when the wall clock last jumped ahead of monotonic time. Such a jump is either a pause
    /// of the machine or a mere step, so an earlier instant has only a [bound](Self::age_at_most) on
    /// its age.
    pub fn unpaused(&self) -> RangeInclusive<Duration> {
        let now = self.inner.system_monotonic();
        let ahead_ms = self.system_wall_ms().saturating_sub_unsigned(millis(now));
        let known_ms = self.wall.ahead_ms.load(Ordering::Acquire);
        if ahead_ms.abs_diff(known_ms) > JUMP_MIN_MS.unsigned_abs() {
            self.record_step();
        }
        let since = self.wall.jumps.last_at();
        since..=since.max(now + self.inner.advanced())
    }

    /// Returns the time since the monotonic instant `at`, counting as a pause every later jump that
    /// [`unpaused`](Self::unpaused) has noticed.
    pub fn age_at_most(&self, at: Duration) -> Duration {
        let passed = self.monotonic().saturating_sub(at);
        passed.saturating_add(self.wall.jumps.total_after(at))
    }

    pub fn monotonic_ms(&self) -> Millis {
        millis(self.monotonic())
    }

    /// Returns the deadline `timeout` from now.
    pub fn deadline(&self, timeout: Duration) -> Deadline {
        self.deadline_at(self.monotonic().saturating_add(timeout))
    }

    /// Returns the deadline at a monotonic time.
    pub fn deadline_at(&self, at: Duration) -> Deadline {
        let clock = self.inner.handle();
        Deadline { clock, at }
    }

    /// Moves time forward, for tests.
    pub fn advance(&self, by: Duration) {
        self.inner
            .advanced_ms
            .fetch_add(millis(by), Ordering::Relaxed);
    }

    /// Skews the wall clock by `by` milliseconds. For tests.
    pub fn skew_wall_ms(&self, by: i64) {
        self.wall.skew_ms.fetch_add(by, Ordering::Relaxed);
    }

    #[expect(
        clippy::disallowed_methods,
        reason = "the one place that reads the system's clocks"
    )]
    fn starting_in(delay: Duration) -> Self {
        let inner = Arc::new(Inner {
            started: Instant::now() + delay,
            advanced_ms: AtomicU64::new(0),
        });
        Self::with_skew(Arc::new(StripedArc::new(inner)), 0)
    }

    fn with_skew(inner: Arc<StripedArc<Inner>>, skew_ms: i64) -> Self {
        let clock = Self {
            inner,
            wall: Arc::default(),
        };
        clock.skew_wall_ms(skew_ms);
        let ahead_ms = *clock.measure_ahead_ms().start();
        clock.wall.ahead_ms.store(ahead_ms, Ordering::Relaxed);
        clock
    }

    #[cold]
    fn record_step(&self) {
        let _stepping = self.wall.stepping.lock();
        let known_ms = self.wall.ahead_ms.load(Ordering::Relaxed);
        let (least, most) = self.measure_ahead_ms().into_inner();
        if least > known_ms.saturating_add(JUMP_MIN_MS) {
            let length = Duration::from_millis(most.abs_diff(known_ms));
            self.wall.jumps.record(self.monotonic(), length);
        } else if most >= known_ms.saturating_sub(JUMP_MIN_MS) {
            return;
        }
        // A reader that sees no step any more must see the jump.
        self.wall.ahead_ms.store(least, Ordering::Release);
    }

    /// Returns bounds on wall time minus monotonic time. They hold even if this thread is descheduled
    /// between two readings.
    fn measure_ahead_ms(&self) -> RangeInclusive<i64> {
        let before = millis(self.inner.system_monotonic());
        let wall = self.system_wall_ms();
        let after = millis(self.inner.system_monotonic());
        wall.saturating_sub_unsigned(after)..=wall.saturating_sub_unsigned(before)
    }

    #[expect(
        clippy::disallowed_methods,
        reason = "the one place that reads the system's clocks"
    )]
    fn system_wall_ms(&self) -> i64 {
        let since_epoch = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default();
        let skew_ms = self.wall.skew_ms.load(Ordering::Relaxed);
        skew_ms.saturating_add_unsigned(millis(since_epoch))
    }
}

impl Inner {
    fn monotonic(&self) -> Duration {
        self.system_monotonic() + self.advanced()
    }

    fn advanced(&self) -> Duration {
        Duration::from_millis(self.advanced_ms.load(Ordering::Relaxed))
    }

    #[expect(
        clippy::disallowed_methods,
        reason = "the one place that reads the system's clocks"
    )]
    fn system_monotonic(&self) -> Duration {
        Instant::now().saturating_duration_since(self.started)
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
        Self {
            clock: self.clock.clone(),
            at: self.at.min(self.clock.monotonic().saturating_add(longest)),
        }
    }

    /// Returns true if this deadline is earlier than `other`, which must be from the same node.
    pub fn is_before(&self, other: &Self) -> bool {
        self.at < other.at
    }

    /// Runs `future` until it completes or the deadline passes.
    pub async fn limit<F: Future>(&self, future: F) -> Result<F::Output, DeadlinePassed> {
        let mut future = pin!(future);
        // A timer reads the clock twice and clones the runtime's handle, which all cores share.
        if let Poll::Ready(done) = poll_fn(|cx| Poll::Ready(future.as_mut().poll(cx))).await {
            return Ok(done);
        }
        // The timer's first poll follows at once, with the same waker.
        let mut is_polled = true;
        let rest = poll_fn(|cx| {
            if std::mem::take(&mut is_polled) {
                Poll::Pending
            } else {
                future.as_mut().poll(cx)
            }
        });
        let limited = tokio::time::timeout(self.left(), rest);
        limited.await.map_err(|_| DeadlinePassed)
    }
}

/// The error returned by [`Deadline::limit`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the deadline passed")]
pub struct DeadlinePassed;

/// Converts to whole milliseconds, saturating.
#[inline]
pub fn millis(duration: Duration) -> Millis {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Returns `one` minus `other`, saturating.
pub fn difference_ms(one: Millis, other: Millis) -> i64 {
    let saturated = if one > other { i64::MAX } else { i64::MIN };
    i64::try_from(i128::from(one) - i128::from(other)).unwrap_or(saturated)
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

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
    fn clock_and_deadline_cross_catch_unwind() {
        let clock = Clock::system();
        let deadline = clock.deadline(Duration::ZERO);
        let caught = std::panic::catch_unwind(|| clock.wall_ms() > 0 && deadline.has_passed());
        assert!(caught.unwrap());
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

    #[test]
    fn ready_future_needs_no_timer() {
        // Outside a runtime, creating a timer panics.
        let passed = Clock::system().deadline(Duration::ZERO);
        assert_eq!(passed.limit(async { 7 }).now_or_never(), Some(Ok(7)));
    }

    #[tokio::test]
    async fn limited_future_is_polled_once_per_wake() {
        let mut polls = 0;
        let second_time = poll_fn(|cx| {
            polls += 1;
            if polls == 2 {
                return Poll::Ready(());
            }
            cx.waker().wake_by_ref();
            Poll::Pending
        });
        let deadline = Clock::system().deadline(3_600 * SECOND);
        let mut limited = pin!(deadline.limit(second_time));
        assert_eq!(futures::poll!(&mut limited), Poll::Pending);
        assert_eq!(futures::poll!(&mut limited), Poll::Ready(Ok(())));
    }

    #[test]
    fn only_a_forward_jump_of_the_wall_clock_counts_as_a_pause() {
        let clock = Clock::system();
        let other = clock.of_another_machine();
        let before = clock.monotonic();
        clock.advance(60 * SECOND);
        clock.skew_wall_ms(-5_000);
        assert!(clock.unpaused().contains(&before));

        clock.skew_wall_ms(1_000);
        assert!(!clock.unpaused().contains(&before));
        assert!(other.unpaused().contains(&before));

        let after = clock.monotonic();
        clock.advance(SECOND);
        assert!(clock.unpaused().contains(&after), "a jump counts once");
    }

    #[test]
    fn small_jumps_add_up_to_a_pause() {
        let clock = Clock::system();
        let before = clock.monotonic();
        clock.advance(SECOND);
        for _ in 0..20 {
            clock.skew_wall_ms(JUMP_MIN_MS / 2);
            clock.unpaused();
        }
        assert!(!clock.unpaused().contains(&before));
    }
}
