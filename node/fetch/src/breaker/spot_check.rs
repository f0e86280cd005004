//! Lets one request, drawn by lot, through an open breaker.
//!
//! A probe is the first request to arrive. If a client always reads a broken key first, every probe fails,
//! and its healthy keys would be refused for as long as that key is broken.

use std::sync::atomic::{AtomicU64, Ordering};

use xxhash_rust::xxh3::xxh3_64_with_seed;

/// One request in this many wins: few enough to get past the start of a burst, and enough for light traffic.
const ODDS: u64 = 4;
const NONE: u64 = 0;
const UNCLAIMED: u64 = 1;

/// The digest of the chosen request, which is admitted each time that it is checked on its way to the call.
#[derive(Default)]
pub(super) struct SpotCheck(AtomicU64);

impl SpotCheck {
    /// Starts a new draw.
    pub(super) fn allow(&self) {
        self.0.store(UNCLAIMED, Ordering::Relaxed);
    }

    /// Returns whether `request` is the chosen one. `seed` must differ between draws.
    pub(super) fn admits(&self, request: u64, seed: u64) -> bool {
        if xxh3_64_with_seed(&request.to_le_bytes(), seed).is_multiple_of(ODDS) {
            self.replace(UNCLAIMED, request);
        }
        self.0.load(Ordering::Relaxed) == request
    }

    /// Records that the call for `request` has ended.
    pub(super) fn end(&self, request: u64) {
        self.replace(request, NONE);
    }

    fn replace(&self, old: u64, new: u64) {
        let _ = (self.0).compare_exchange(old, new, Ordering::Relaxed, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_place_in_a_repeated_burst_is_drawn() {
        let check = SpotCheck::default();
        let mut wins = [0; 5];
        for seed in 0..100 {
            check.allow();
            for (place, request) in (100..105).enumerate() {
                wins[place] += u32::from(check.admits(request, seed));
            }
        }
        assert!(!wins.contains(&0), "{wins:?}");
    }
}
