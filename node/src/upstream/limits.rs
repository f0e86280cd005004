//! Limits on the load that a node puts on an upstream, and on a single fetch.

use std::time::Duration;

/// Load limits for one upstream, shared by all shards that this node leads.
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
        Self { interval }
    }

    /// Returns the interval between evenly spaced calls.
    pub fn interval(self) -> Duration {
        self.interval
    }
}

/// Limits on one fetch, for every kind of upstream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Bounds {
    /// Covers the whole fetch, from the DNS lookup to the last byte.
    pub fetch_timeout: Duration,
    /// Covers DNS, connecting and the TLS handshake.
    pub connect_timeout: Duration,
    /// Maximum body size, both before and after decoding.
    pub max_body_bytes: u64,
}

impl Default for Bounds {
    fn default() -> Self {
        Self {
            fetch_timeout: Duration::from_secs(4),
            connect_timeout: Duration::from_secs(2),
            max_body_bytes: 8 << 20,
        }
    }
}
