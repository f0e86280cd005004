//! Decides when a slow read is also sent to a second node, and limits how often. The first response
//! wins (Dean and Barroso, "The Tail at Scale").

use std::{
    sync::atomic::{AtomicI64, AtomicU64, Ordering},
    time::Duration,
};

use parking_lot::Mutex;

/// The number of recent latencies whose 95th percentile is the hedging delay.
const SAMPLES: usize = 256;
/// The delay is recomputed after this many reads.
const MEASURED_EVERY: usize = 32;
/// The delay until there are enough samples.
const DELAY_FIRST: Duration = Duration::from_millis(50);
/// The timer cannot resolve shorter delays.
const DELAY_MIN: Duration = Duration::from_millis(2);
/// The credit that each read earns, in hundredths of a hedged request: 5% more load.
const EARNED: i64 = 5;
const COST: i64 = 100;
/// The maximum credit, which covers a node that stalls with many reads in flight.
const SAVED_MAX: i64 = 100 * COST;
const SAVED_FIRST: i64 = 10 * COST;

pub(crate) struct Hedging {
    times: Mutex<LatencyWindow>,
    delay_us: AtomicU64,
    saved: AtomicI64,
}

struct LatencyWindow {
    latest_us: Vec<u64>,
    next: usize,
}

impl Default for Hedging {
    fn default() -> Self {
        Self {
            times: Mutex::new(LatencyWindow {
                latest_us: Vec::with_capacity(SAMPLES),
                next: 0,
            }),
            delay_us: AtomicU64::new(micros(DELAY_FIRST)),
            saved: AtomicI64::new(SAVED_FIRST),
        }
    }
}

impl Hedging {
    /// Returns how long to wait for one node before hedging.
    pub(crate) fn delay(&self) -> Duration {
        Duration::from_micros(self.delay_us.load(Ordering::Relaxed))
    }

    /// Records a read's latency at the first node, or a lower bound if the hedge won. Leaving out
    /// slow reads would make the delay shrink continuously.
    pub(crate) fn took(&self, time: Duration) {
        let saved = self.saved.load(Ordering::Relaxed);
        if saved < SAVED_MAX {
            self.saved.fetch_add(EARNED, Ordering::Relaxed);
        }
        let mut times = self.times.lock();
        let at = times.next % SAMPLES;
        match times.latest_us.get_mut(at) {
            Some(oldest) => *oldest = micros(time),
            None => times.latest_us.push(micros(time)),
        }
        times.next += 1;
        if times.next.is_multiple_of(MEASURED_EVERY) {
            let mut sorted = times.latest_us.clone();
            drop(times);
            let rank = sorted.len() * 95 / 100;
            let (_, p95, _) = sorted.select_nth_unstable(rank);
            self.delay_us
                .store((*p95).max(micros(DELAY_MIN)), Ordering::Relaxed);
        }
    }

    /// Spends the credit for one hedged request. Returns false if there is not enough.
    pub(crate) fn spend(&self) -> bool {
        let spent = |saved: i64| (saved >= COST).then_some(saved - COST);
        self.saved
            .try_update(Ordering::Relaxed, Ordering::Relaxed, spent)
            .is_ok()
    }
}

pub(super) fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hedge_delay_is_the_95th_percentile() {
        let hedging = Hedging::default();
        assert_eq!(hedging.delay(), DELAY_FIRST);
        for read in 0..SAMPLES as u64 {
            hedging.took(Duration::from_millis(if read % 25 == 0 { 900 } else { 7 }));
        }
        assert_eq!(hedging.delay(), Duration::from_millis(7));
        for _ in 0..SAMPLES {
            hedging.took(Duration::from_micros(300));
        }
        assert_eq!(hedging.delay(), DELAY_MIN);
    }

    #[test]
    fn hedging_is_limited_to_five_percent() {
        let hedging = Hedging::default();
        while hedging.spend() {}
        let mut second = 0;
        for _ in 0..2_000 {
            hedging.took(Duration::from_millis(1));
            second += u32::from(hedging.spend());
        }
        assert_eq!(second, 100);
    }
}
