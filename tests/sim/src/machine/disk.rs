//! A machine's disk: the memory engine's stores, which outlive a node, and their timing and faults.

use std::{io, ops::RangeInclusive, sync::Arc, time::Duration};

use holdfast_raft::{MemoryBudget, Stores};
use parking_lot::Mutex;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use tokio::sync::watch;

use super::draw_millis;

/// The size of the file system. It gets the smallest reserve.
pub(super) const TOTAL_BYTES: u64 = 512 << 20;
const RESERVE_BYTES: u64 = 8 << 20;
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
    /// The states can grow by only half, which leaves no room for a copy of them.
    NearlyFull,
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
    /// The bytes that the states may take while the disk is nearly full.
    state_bytes_max: u64,
    lost_writes: u64,
}

struct Health {
    is_stalled: bool,
    /// Whether a sync has failed since the node started.
    has_failed: bool,
    space: Space,
}

impl Disk {
    pub(super) fn new(seed: u64) -> Self {
        let state = State {
            random: StdRng::seed_from_u64(seed),
            stores: Stores::memory(),
            latency: Duration::from_millis(1)..=Duration::from_millis(3),
            fails_next_sync: false,
            state_bytes_max: 0,
            lost_writes: 0,
        };
        Self {
            state: Arc::new(Mutex::new(state)),
            health: watch::Sender::new(Health {
                is_stalled: false,
                has_failed: false,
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
        let state = &mut *self.state.lock();
        state.state_bytes_max = state.stores.state_bytes() * 3 / 2;
        self.health.send_modify(|now| now.space = space);
    }

    /// Returns true unless the disk is stalled or short of space. It may be slow.
    pub(crate) fn is_working(&self) -> bool {
        let health = self.health.borrow();
        !health.is_stalled && !health.has_failed && health.space == Space::Plenty
    }

    /// Makes the next sync of the log fail, which must stop the node.
    pub(crate) fn set_next_sync_fails(&self, fails: bool) {
        self.state.lock().fails_next_sync = fails;
    }

    /// Returns whether a sync has failed since the node started.
    pub(crate) fn has_failed(&self) -> bool {
        self.health.borrow().has_failed
    }

    /// Waits until a sync fails.
    pub(crate) async fn failed(&self) {
        self.until(|health| health.has_failed).await;
    }

    pub(super) fn wipe(&self) {
        self.state.lock().stores = Stores::memory();
    }

    /// Returns the number of unsynced log batches that power losses have discarded.
    pub(crate) fn lost_writes(&self) -> u64 {
        self.state.lock().lost_writes
    }

    /// Returns the stores for a new process. After a power loss they lack a seeded suffix of the
    /// unsynced writes.
    pub(super) fn reopen(&self, budget: MemoryBudget, quota: u64, lost_power: bool) -> Stores {
        let state = &mut *self.state.lock();
        self.health.send_modify(|now| now.has_failed = false);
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
            Space::NearlyFull => {
                let state = self.state.lock();
                (RESERVE_BYTES + state.state_bytes_max).saturating_sub(state.stores.state_bytes())
            }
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
            self.health.send_modify(|now| now.has_failed = true);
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
