//! Near caches: results kept in this process, which the nodes that served them track and invalidate.
//! `docs/dev/exchange.md` in the repository has the rules.
//!
//! ```text
//! get, batch_get, load ─┐                    ┌─ StreamFeed ◄─ a tracked Exchange stream
//!                       ├─► NearStore ◄──────┤
//! NearCache ────────────┘                    └─ StreamFeed ◄─ another node's
//! ```
//! Every instant is taken from this process's clock before a request is sent, so neither a slow
//! network nor a paused process can make an entry look newer than it is.

mod batch;
mod entry;
mod feed;
mod instant;
mod outage;
mod standalone;
mod store;
mod table;
#[cfg(test)]
mod tests;
mod upkeep;

use std::time::Duration;

pub use self::standalone::{NearAnswer, NearCache, NearCacheBuilder};
pub(crate) use self::{
    feed::{StreamFeed, TrackedCall},
    store::NearStore,
};

const BYTES_MAX_DEFAULT: usize = 64 << 20;
const STALENESS_MAX_DEFAULT: Duration = Duration::from_secs(2);

/// The limits of a client's near cache. Pass them to [`Builder::near_cache`](crate::Builder::near_cache).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use]
pub struct NearCacheOptions {
    bytes_max: usize,
    staleness_max: Duration,
}

impl NearCacheOptions {
    /// Returns the defaults.
    pub fn new() -> Self {
        Self {
            bytes_max: BYTES_MAX_DEFAULT,
            staleness_max: STALENESS_MAX_DEFAULT,
        }
    }

    /// Sets the memory limit. Entries that were not used recently are evicted first. Defaults to 64
    /// MiB.
    pub fn max_bytes(mut self, bytes: usize) -> Self {
        self.bytes_max = bytes;
        self
    }

    /// Sets the maximum staleness. An entry not verified within this time is read from the cluster
    /// again. Defaults to 2 s. Use at least 400 ms, and several times the round-trip time to the
    /// nearest node.
    pub fn max_staleness(mut self, staleness: Duration) -> Self {
        self.staleness_max = staleness;
        self
    }

    /// Returns how often a stream renews its proof: well before the node would close it as idle.
    fn sync_interval(self) -> Duration {
        (self.staleness_max / 4).clamp(Duration::from_millis(10), Duration::from_secs(10))
    }
}

impl Default for NearCacheOptions {
    fn default() -> Self {
        Self::new()
    }
}
