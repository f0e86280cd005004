//! A machine's disk: the memory engine's stores, which outlive a node, and their timing and faults.

use std::{io, ops::RangeInclusive, sync::Arc, time::Duration};

use holdfast_raft::{MemoryBudget, Stores};
use parking_lot::Mutex;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use tokio::sync::watch;

use super::draw_millis;

/// The size of the file system. It gets the smallest reserve, of 8 MiB.
pub(super) const TOTAL_BYTES: u64 = 512 << 20;
/// The time that a blocking thread takes to start work, and again to report its result.
const HANDOFF: RangeInclusive<Duration> = Duration::ZERO..=Duration::from_millis(1);
/// The share of writes to a state that the engine flushes unasked.
const EARLY_FLUSHES: f64 = 0.2;

/// Clones share one disk.
#[derive(Clone)]
pub(crate) struct Disk {
    state: Arc<Mutex<State>>,
    health: watch::Sender<Health>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Space {
    Plenty,
    /// Only the reserve is left, so the node refuses values.
    Low,
    /// Nothing is left, so writes to the log wait too.
    Exhausted,
}

struct State {
    random: StdRng,
    stores: Stores,
    latency: RangeInclusive<Duration>,
    fails_next_sync: bool,
    lost_writes: u64,
}

struct Health {
    is_stalled: bool,
    space: Space,
}

impl Disk {
    pub(super) fn new(seed: u64) -> Self {
        let state = State {
            random: StdRng::seed_from_u64(seed),
            stores: Stores::memory(),
            latency: Duration::from_millis(1)..=Duration::from_millis(3),
            fails_next_sync: false,
            lost_writes: 0,
        };
        Self {
            state: Arc::new(Mutex::new(state)),
            health: watch::Sender::new(Health {
                is_stalled: false,
                space: Space::Plenty,
            }),
        }
    }

    /// Sets the duration of later syncs of the log.
    pub(crate) fn set_latency(&self, latency: RangeInclusive<Duration>) {
        self.state.lock().latency = latency;
    }

    /// Suspends or resumes writes to the log and all blocking work.
    pub(crate) fn set_stalled(&self, is_stalled: bool) {
        self.health.send_modify(|now| now.is_stalled = is_stalled);
    }

    pub(crate) fn set_space(&self, space: Space) {
        self.health.send_modify(|now| now.space = space);
    }

    /// Makes the next sync of the log fail, which must stop the node.
    pub(crate) fn fail_next_sync(&self) {
        self.state.lock().fails_next_sync = true;
    }

    /// Returns the number of unsynced log batches that power losses have discarded.
    pub(crate) fn lost_writes(&self) -> u64 {
        self.state.lock().lost_writes
    }

    /// Returns the stores for a new process. After a power loss they lack a seeded suffix of the
    /// unsynced writes.
    pub(super) fn reopen(&self, budget: MemoryBudget, quota: u64, lost_power: bool) -> Stores {
        let state = &mut *self.state.lock();
        // A node that cannot sync at its start would exit before the harness can tell why.
        state.fails_next_sync = false;
        state.stores = state.stores.after_crash(budget, quota, |unsynced| {
            let lost = if !lost_power {
                0
            } else if state.random.random_bool(0.5) {
                unsynced
            } else {
                state.random.random_range(0..=unsynced)
            };
            state.lost_writes += lost as u64;
            lost
        });
        state.stores.clone()
    }

    pub(super) fn free_bytes(&self) -> u64 {
        match self.health.borrow().space {
            Space::Plenty => TOTAL_BYTES - (16 << 20),
            Space::Low => 6 << 20,
            Space::Exhausted => 0,
        }
    }

    pub(super) fn flushes_early(&self) -> bool {
        self.state.lock().random.random_bool(EARLY_FLUSHES)
    }

    pub(super) async fn blocking_delay(self) {
        let delay = draw_millis(&mut self.state.lock().random, &HANDOFF);
        pause(delay).await;
        self.until(|health| !health.is_stalled).await;
    }

    pub(super) async fn writable(self) {
        self.until(|health| !health.is_stalled && health.space != Space::Exhausted)
            .await;
    }

    pub(super) async fn sync(self) -> io::Result<()> {
        let latency = {
            let state = &mut *self.state.lock();
            draw_millis(&mut state.random, &state.latency)
        };
        pause(latency).await;
        self.until(|health| !health.is_stalled).await;
        if std::mem::take(&mut self.state.lock().fails_next_sync) {
            return Err(io::Error::from_raw_os_error(libc::EIO));
        }
        Ok(())
    }

    async fn until(&self, condition: impl FnMut(&Health) -> bool) {
        // The channel cannot close, because `self` holds a sender.
        let _ = self.health.subscribe().wait_for(condition).await;
    }
}

/// Lets other tasks run, even if `delay` is zero.
async fn pause(delay: Duration) {
    if delay.is_zero() {
        tokio::task::yield_now().await;
    } else {
        tokio::time::sleep(delay).await;
    }
}
