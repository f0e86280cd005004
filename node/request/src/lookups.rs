//! Counts cache hits and misses, once per key that a client reads.
//!
//! A hit is answered from the cache, even if the entry is stale or negative. A miss finds no entry,
//! or has to wait for the upstream.

use holdfast_proto::v1::{BatchGetResult, batch_get_result};
use holdfast_raft::stripe::StripedCounter;

use crate::response::Answered;

/// The reason of a read that waits for a value from the upstream.
pub(crate) const MISS_WAIT: &str = "miss";

#[derive(Debug, Default)]
pub(crate) struct LookupCounts {
    hits: StripedCounter,
    misses: StripedCounter,
}

impl LookupCounts {
    /// Counts Gets with the same outcome. `state` is empty if they failed.
    #[inline]
    pub(crate) fn add_gets(&self, state: &str, waited_for_upstream: bool, count: u64) {
        if waited_for_upstream || is_absent(state) {
            self.misses.add(count);
        } else if !state.is_empty() {
            self.hits.add(count);
        }
    }

    /// Counts the keys of a BatchGet, of which `waited` waited for the upstream.
    pub(crate) fn add_batch(&self, results: &[BatchGetResult], waited: u64) {
        let (mut found, mut absent, mut failed) = (0_u64, 0_u64, 0_u64);
        for result in results {
            match &result.result {
                Some(batch_get_result::Result::Answer(answer)) => {
                    if is_absent(Answered::state(answer)) {
                        absent += 1;
                    } else {
                        found += 1;
                    }
                }
                _ => failed += 1,
            }
        }
        // The results do not say which keys waited. A key usually fails because its fetch did.
        let fetched = waited.saturating_sub(failed).min(found);
        self.add(found - fetched, absent + fetched + waited.min(failed));
    }

    pub(crate) fn add(&self, hits: u64, misses: u64) {
        self.hits.add(hits);
        self.misses.add(misses);
    }

    pub(crate) fn hits_and_misses(&self) -> (u64, u64) {
        (self.hits.total(), self.misses.total())
    }
}

fn is_absent(state: &str) -> bool {
    matches!(state, "MISS" | "PLACEHOLDER")
}
