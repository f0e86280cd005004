//! Measures scheduling stalls of the machine, so that tests do not blame them on the cluster.
//!
//! A thread sleeps for 10 ms at a time and records how much it oversleeps. Idle threads are woken
//! first, so busy ones can stall several times as long.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use holdfast_raft::Clock;

const SLEEP: Duration = Duration::from_millis(10);

/// Measures scheduling stalls until it is dropped.
pub struct Stalls {
    longest_ms: Arc<AtomicU64>,
}

impl Stalls {
    pub fn watch() -> Self {
        let longest_ms = Arc::new(AtomicU64::new(0));
        let kept = Arc::downgrade(&longest_ms);
        std::thread::spawn(move || {
            let clock = Clock::system();
            while let Some(longest_ms) = kept.upgrade() {
                let due = clock.monotonic() + SLEEP;
                std::thread::sleep(SLEEP);
                let overslept = clock.monotonic().saturating_sub(due);
                longest_ms.fetch_max(overslept.as_millis() as u64, Ordering::Relaxed);
            }
        });
        Self { longest_ms }
    }

    /// The longest stall so far, to be added to a test's time limits.
    pub fn longest(&self) -> Duration {
        Duration::from_millis(self.longest_ms.load(Ordering::Relaxed))
    }
}
