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

use anyhow::{bail, ensure};
use holdfast_raft::Clock;
use tracing::warn;

use crate::cluster::Cluster;

const SLEEP: Duration = Duration::from_millis(10);
/// From here on a node may have stood still for a lease, which is 300 ms at least.
const LEASE_AT_RISK: Duration = Duration::from_millis(100);
/// A shorter stall does not excuse a missed time limit.
const TIMING_AT_RISK: Duration = Duration::from_millis(50);
/// A check fails if the machine disturbs this many rounds in a row.
const ROUNDS: usize = 4;

/// Measures scheduling stalls until it is dropped.
pub struct Stalls {
    longest_ms: Arc<AtomicU64>,
}

/// A measured duration, and the machine's longest stall during the measurement.
#[derive(Debug)]
pub struct Timing {
    pub took: Duration,
    pub stall: Duration,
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

/// Checks that no election happens during the operation. Retries if one coincides with a machine
/// stall, because replacing an unresponsive leader is correct.
pub async fn keeps_its_leader(
    cluster: &Cluster,
    mut goes_on: impl AsyncFnMut() -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    cluster.use_production_lease();
    for _ in 0..ROUNDS {
        let (stalls, terms) = (Stalls::watch(), cluster.terms().await?);
        goes_on().await?;
        if cluster.terms().await? == terms {
            return Ok(());
        }
        let stall = stalls.longest();
        ensure!(
            stall >= LEASE_AT_RISK,
            "a leader was elected though none was gone, and nothing stood still for over {stall:?}"
        );
        warn!("once more: the machine stood still for {stall:?}");
    }
    bail!("a leader was elected in each of {ROUNDS} rounds, though none was gone")
}

/// Checks a measurement against a fixed limit. One that misses it during a machine stall is
/// discarded and repeated, a few times at most.
pub async fn takes_at_most(
    limit: Duration,
    mut measure: impl AsyncFnMut() -> anyhow::Result<Timing>,
) -> anyhow::Result<()> {
    let mut discarded = Vec::new();
    for _ in 0..ROUNDS {
        let timing = measure().await?;
        if timing.took <= limit {
            return Ok(());
        }
        ensure!(
            timing.stall >= TIMING_AT_RISK,
            "exceeded {limit:?} on a calm machine: {timing:?}"
        );
        warn!(?timing, "discarding a measurement: the machine stalled");
        discarded.push(timing);
    }
    bail!("exceeded {limit:?} in each of {ROUNDS} rounds: {discarded:?}")
}
