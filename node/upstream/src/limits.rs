//! Limits on the load of an upstream, one node's share of them, and limits on a single fetch.

use std::{sync::Arc, time::Duration};

use holdfast_proto::peer::CallQuota;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Load limits for one upstream. By default, the leaders divide the concurrency, the rate and the
/// breaker's probes among themselves.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Limits {
    /// Maximum number of concurrent calls.
    pub max_concurrent: usize,
    /// Maximum number of queued fetches.
    pub max_backlog: usize,
    /// Maximum rate of calls. `None` is unlimited.
    pub rate: Option<Rate>,
    /// Circuit breaker settings. `None` disables the breaker.
    pub breaker: Option<BreakerSettings>,
    /// How keys are batched into calls.
    pub batch: Batch,
}

/// Batches admitted under a rate limit: one in flight and one filling.
const BATCHES_AHEAD: usize = 2;

/// The maximum number of keys in one call, and how long a key waits for the batch to fill.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Batch {
    /// At least 1.
    pub keys: usize,
    pub wait: Duration,
}

impl Batch {
    /// No batching: one call per key.
    pub const NONE: Self = Self {
        keys: 1,
        wait: Duration::ZERO,
    };
    /// An explicit `batch_size: 1`: one call per key, which may have the form of a batch.
    pub const OF_ONE: Self = Self {
        keys: 1,
        wait: Self::WAIT,
    };
    pub const WAIT: Duration = Duration::from_millis(20);
}

impl Limits {
    /// Converts limits on calls into limits on keys, which is what `refresh` counts. With batching,
    /// `Batches` enforces the rate limit instead.
    pub(super) fn in_keys(self) -> Self {
        match self.batch.keys {
            1 => self,
            keys => Self {
                max_concurrent: keys.saturating_mul(match self.rate {
                    // Leave the rest in the refresh queue, where misses have priority.
                    Some(_) => self.max_concurrent.min(BATCHES_AHEAD),
                    None => self.max_concurrent,
                }),
                rate: None,
                ..self
            },
        }
    }
}

/// One node's share of an upstream's limits. The shares of all leaders add up to at most the whole, so
/// they need no coordination.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LimitShare {
    led: u32,
    shards: u32,
}

impl Default for LimitShare {
    /// Returns the whole.
    fn default() -> Self {
        Self { led: 1, shards: 1 }
    }
}

impl LimitShare {
    /// Returns the share of a node that leads `led` of the `shards`. A node that leads none is given
    /// the share with which it would start.
    pub fn new(led: u32, shards: u32) -> Self {
        let shards = shards.max(1);
        let led = led.clamp(1, shards);
        Self { led, shards }
    }

    pub(super) fn of(self, limits: Limits) -> Limits {
        Limits {
            max_concurrent: self.of_count(limits.max_concurrent),
            rate: limits.rate.map(|rate| self.of_rate(rate)),
            ..limits
        }
    }

    /// Rounds down, but to at least 1, or the node's keys could not be fetched.
    pub fn of_count(self, count: usize) -> usize {
        (count.saturating_mul(self.led as usize) / self.shards as usize).max(1)
    }

    pub(super) fn of_rate(self, rate: Rate) -> Rate {
        let interval = rate.interval.saturating_mul(self.shards) / self.led;
        Rate { interval, ..rate }
    }
}

/// Limits concurrent calls to a share that may change. A smaller share makes each call take more of
/// a fixed number of permits.
#[derive(Debug)]
pub(super) struct CallTurns {
    permits: Arc<Semaphore>,
    max_concurrent: usize,
    share: Arc<Mutex<LimitShare>>,
}

impl CallTurns {
    /// More than the square of any configurable limit, so that rounding admits no extra call.
    const PERMITS: u32 = 1 << 28;

    pub(super) fn new(max_concurrent: usize, share: Arc<Mutex<LimitShare>>) -> Self {
        Self {
            permits: Arc::new(Semaphore::new(Self::PERMITS as usize)),
            max_concurrent,
            share,
        }
    }

    pub(super) fn share(&self) -> LimitShare {
        *self.share.lock()
    }

    /// Waits for a turn. The semaphore is never closed, so the result is always `Some`.
    pub(super) async fn acquire(&self) -> Option<OwnedSemaphorePermit> {
        let calls = self.share().of_count(self.max_concurrent);
        let weight = u32::try_from(calls).map_or(1, |calls| (Self::PERMITS / calls).max(1));
        self.permits.clone().acquire_many_owned(weight).await.ok()
    }
}

/// When an upstream's circuit breaker opens, and how it closes again.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct BreakerSettings {
    /// The fraction of failed calls in the window that opens the breaker, in (0, 1].
    pub share: f64,
    /// Minimum number of calls in the window before the breaker can open.
    pub calls: u32,
    pub window: Duration,
    /// Maximum time for which the breaker stays open.
    pub open: Duration,
    /// The number of concurrent probes when half-open, and of successes needed to close.
    pub probes: u32,
}

impl BreakerSettings {
    pub const DEFAULT: Self = Self {
        share: 0.5,
        calls: 20,
        window: Duration::from_secs(10),
        open: Duration::from_secs(10),
        probes: 3,
    };
}

/// A call rate.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Rate {
    interval: Duration,
    /// Set for a limit per minute or hour, whose calls are reserved instead of paced by each node.
    pub quota: Option<CallQuota>,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            max_concurrent: 32,
            max_backlog: 10_000,
            rate: None,
            breaker: Some(BreakerSettings::DEFAULT),
            batch: Batch::NONE,
        }
    }
}

impl Rate {
    /// `rate` must be positive.
    pub fn per_second(rate: f64) -> Self {
        let interval = Duration::try_from_secs_f64(rate.recip()).unwrap_or(Duration::MAX);
        Self {
            interval,
            quota: None,
        }
    }

    /// Returns the interval between evenly spaced calls.
    pub fn interval(self) -> Duration {
        self.interval
    }
}

/// Limits on one fetch, for every kind of upstream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Bounds {
    /// A fetch counts as failed after this long, from the DNS lookup to the last byte.
    pub fetch_timeout: Duration,
    /// It then goes on until it is this old. `None` if the configuration has set `fetch_timeout`.
    pub late_timeout: Option<Duration>,
    /// Covers DNS, connecting and the TLS handshake.
    pub connect_timeout: Duration,
    /// Whether the configuration has set `connect_timeout`.
    pub is_connect_timeout_explicit: bool,
    /// Maximum body size, both before and after decoding.
    pub max_body_bytes: u64,
}

impl Bounds {
    /// Returns how long a call may run.
    pub fn time_limit(&self) -> Duration {
        self.late_timeout.unwrap_or(self.fetch_timeout)
    }
}

impl Default for Bounds {
    fn default() -> Self {
        Self {
            fetch_timeout: Duration::from_secs(4),
            late_timeout: Some(Duration::from_secs(60)),
            connect_timeout: Duration::from_secs(2),
            is_connect_timeout_explicit: false,
            max_body_bytes: 8 << 20,
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn shares_add_up_to_at_most_the_limit() {
        let limits = Limits {
            max_concurrent: 8,
            rate: Some(Rate::per_second(16.0)),
            ..Limits::default()
        };
        let own = |led| LimitShare::new(led, 16).of(limits);
        assert_eq!([6, 5, 5].map(|led| own(led).max_concurrent), [3, 2, 2]);
        assert_eq!(own(4).rate, Some(Rate::per_second(4.0)));
        assert_eq!(own(1).max_concurrent, 1);
        assert_eq!(own(16), limits);
        assert_eq!(LimitShare::new(0, 1).of(limits), limits);
    }

    #[test]
    fn call_turns_follow_the_share() {
        let share: Arc<Mutex<LimitShare>> = Arc::default();
        let turns = CallTurns::new(9, share.clone());
        let take_all = || {
            let held: Vec<_> = std::iter::from_fn(|| turns.acquire().now_or_never()).collect();
            held.len()
        };
        assert_eq!(take_all(), 9);
        *share.lock() = LimitShare::new(1, 3);
        assert_eq!(take_all(), 3);
    }
}
