//! Recent sync latencies of the log's disk, an input to the Raft timeouts.

use std::{collections::VecDeque, time::Duration};

use parking_lot::Mutex;

/// The number of samples. An idle node adds one or two a second, so it notices within seconds that
/// its disk has recovered.
const SAMPLES: usize = 16;
/// How many of the slowest samples are ignored as outliers.
const OUTLIERS: usize = 1;

#[derive(Default)]
pub(super) struct SyncTimes {
    last: Mutex<VecDeque<Duration>>,
}

impl SyncTimes {
    pub(super) fn add(&self, took: Duration) {
        let mut last = self.last.lock();
        if last.len() == SAMPLES {
            last.pop_front();
        }
        last.push_back(took);
    }

    /// Returns the slowest recent sync, ignoring outliers. Zero if there are too few samples.
    pub(super) fn slow(&self) -> Duration {
        let mut last: Vec<Duration> = self.last.lock().iter().copied().collect();
        last.sort_unstable();
        last.iter().rev().nth(OUTLIERS).copied().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sync_estimate_ignores_one_outlier() {
        let ms = Duration::from_millis;
        let times = SyncTimes::default();
        assert_eq!(times.slow(), Duration::ZERO);
        times.add(ms(900));
        assert_eq!(times.slow(), Duration::ZERO);
        times.add(ms(2));
        assert_eq!(times.slow(), ms(2));
        times.add(ms(700));
        assert_eq!(times.slow(), ms(700));
        for _ in 0..SAMPLES {
            times.add(ms(3));
        }
        assert_eq!(times.slow(), ms(3), "what was long ago is forgotten");
    }
}
