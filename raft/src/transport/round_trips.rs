//! Round-trip times to peers.
//!
//! The estimate is the median of the latest samples. A dial or a brief load spike does not affect
//! it, but sustained load counts as distance.

use std::{
    collections::{HashMap, VecDeque},
    time::Duration,
};

use parking_lot::Mutex;

/// Samples per peer. A longer route shows within this many heartbeats.
const KEPT: usize = 8;

#[derive(Default)]
pub(super) struct RoundTrips(Mutex<HashMap<u64, VecDeque<Duration>>>);

impl RoundTrips {
    pub(super) fn add(&self, peer: u64, round_trip: Duration) {
        let mut all = self.0.lock();
        let latest = all.entry(peer).or_default();
        if latest.len() == KEPT {
            latest.pop_front();
        }
        latest.push_back(round_trip);
    }

    /// Returns zero if the peer was never measured.
    pub(super) fn to(&self, peer: u64) -> Duration {
        self.0.lock().get(&peer).map(median).unwrap_or_default()
    }
}

/// Returns the lower median.
fn median(latest: &VecDeque<Duration>) -> Duration {
    let mut sorted: Vec<Duration> = latest.iter().copied().collect();
    sorted.sort_unstable();
    let middle = sorted.len().saturating_sub(1) / 2;
    sorted.get(middle).copied().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trip_estimate_ignores_outliers() {
        let round_trips = RoundTrips::default();
        let ms = Duration::from_millis;
        assert_eq!(round_trips.to(2), ms(0));
        for took in [900, 300, 310, 2000] {
            round_trips.add(2, ms(took));
        }
        round_trips.add(3, ms(80));
        assert_eq!((round_trips.to(2), round_trips.to(3)), (ms(310), ms(80)));
        for _ in 0..KEPT {
            round_trips.add(2, ms(500));
        }
        assert_eq!(round_trips.to(2), ms(500));
    }
}
