//! Round-trip times to peers.
//!
//! The estimate is the median of the latest samples. A dial or a brief load spike does not affect
//! it, but sustained load counts as distance. Responses that arrive together are one sample: after a
//! pause of either node, all those in flight are late.

use std::{
    collections::{HashMap, VecDeque},
    time::Duration,
};

use parking_lot::Mutex;

/// Samples per peer. A longer route shows within this many heartbeats.
const KEPT: usize = 8;
/// The least time between two samples: a little less than the shortest heartbeat interval.
const SAMPLE_EVERY: Duration = Duration::from_millis(40);

#[derive(Default)]
pub(super) struct RoundTrips(Mutex<HashMap<u64, Samples>>);

#[derive(Default)]
struct Samples {
    latest: VecDeque<Duration>,
    /// The monotonic time from which the next sample counts.
    next_at: Duration,
}

impl RoundTrips {
    pub(super) fn add(&self, peer: u64, round_trip: Duration, now: Duration) {
        let mut all = self.0.lock();
        let Samples { latest, next_at } = all.entry(peer).or_default();
        if now < *next_at {
            return;
        }
        *next_at = now + SAMPLE_EVERY;
        if latest.len() == KEPT {
            latest.pop_front();
        }
        latest.push_back(round_trip);
    }

    /// Returns zero if the peer was never measured.
    pub(super) fn to(&self, peer: u64) -> Duration {
        let all = self.0.lock();
        all.get(&peer)
            .map(|samples| median(&samples.latest))
            .unwrap_or_default()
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
        for (second, took) in [(1, 900), (2, 300), (3, 310), (4, 2000)] {
            round_trips.add(2, ms(took), Duration::from_secs(second));
        }
        round_trips.add(3, ms(80), ms(4000));
        assert_eq!((round_trips.to(2), round_trips.to(3)), (ms(310), ms(80)));
        for beat in 0..8 {
            round_trips.add(2, ms(500), ms(5000 + beat * 50));
        }
        assert_eq!(round_trips.to(2), ms(500));
    }

    #[test]
    fn backlog_after_a_pause_is_not_distance() {
        let round_trips = RoundTrips::default();
        let ms = Duration::from_millis;
        for beat in 0..8 {
            round_trips.add(2, ms(3), ms(beat * 50));
        }
        for response in 0..64 {
            round_trips.add(2, ms(1400), ms(1800 + response));
        }
        assert_eq!(round_trips.to(2), ms(3));
    }
}
