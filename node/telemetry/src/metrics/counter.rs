//! A counter for events that occur with every request.

use holdfast_raft::stripe::StripedCounter;
use prometheus_client::metrics::counter::{Atomic, Counter};

/// Scraped like any other counter. Its increments return the count of the thread, not the total.
pub(crate) type FrequentCounter = Counter<u64, StripedValue>;

#[derive(Debug, Default)]
pub struct StripedValue(StripedCounter);

impl Atomic<u64> for StripedValue {
    #[inline]
    fn inc(&self) -> u64 {
        self.0.add(1)
    }

    #[inline]
    fn inc_by(&self, count: u64) -> u64 {
        self.0.add(count)
    }

    fn get(&self) -> u64 {
        self.0.total()
    }
}
