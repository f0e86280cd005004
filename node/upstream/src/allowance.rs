//! The calls that this node may start under an upstream's limit per minute or hour.
//!
//! The fetch engine reserves them from the cluster. Each call takes one just before it starts, and a
//! reserved call that is not taken in time is lost.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use holdfast_proto::peer::CallQuota;
use holdfast_runtime::clock::Clock;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// One upstream's reserved calls. It outlives reloads.
#[derive(Debug, Default)]
pub struct CallAllowance {
    state: Mutex<AllowanceState>,
    waiters: AtomicU64,
    changed: Notify,
}

#[derive(Debug, Default)]
struct AllowanceState {
    quota: Option<CallQuota>,
    grants: Vec<CallGrant>,
}

#[derive(Debug)]
struct CallGrant {
    calls: u64,
    /// On the monotonic clock, like all times here.
    expires_at: Duration,
}

/// Counts a caller of `take` until it is dropped.
struct WaiterGuard<'a>(&'a AtomicU64);

impl CallAllowance {
    pub fn quota(&self) -> Option<CallQuota> {
        self.state.lock().quota
    }

    pub fn set_quota(&self, quota: Option<CallQuota>) {
        self.state.lock().quota = quota;
        self.changed.notify_waiters();
    }

    pub fn grant(&self, calls: u64, expires_at: Duration) {
        self.state
            .lock()
            .grants
            .push(CallGrant { calls, expires_at });
        self.changed.notify_waiters();
    }

    /// Returns how many calls may start at `now`.
    pub fn available(&self, now: Duration) -> u64 {
        let mut state = self.state.lock();
        state.prune(now);
        state.grants.iter().map(|grant| grant.calls).sum()
    }

    /// Returns the number of callers that wait in [`Self::take`].
    pub fn waiters(&self) -> u64 {
        self.waiters.load(Ordering::Relaxed)
    }

    /// Waits for a reserved call and takes it. Returns false if the upstream has no quota.
    pub async fn take(&self, clock: &Clock) -> bool {
        loop {
            let changed = self.changed.notified();
            if let Some(is_taken) = self.try_take(clock.monotonic()) {
                return is_taken;
            }
            self.waiters.fetch_add(1, Ordering::Relaxed);
            let _waiter = WaiterGuard(&self.waiters);
            changed.await;
        }
    }

    /// Returns `None` if the caller has to wait.
    fn try_take(&self, now: Duration) -> Option<bool> {
        let mut state = self.state.lock();
        if state.quota.is_none() {
            return Some(false);
        }
        state.prune(now);
        state.grants.first_mut()?.calls -= 1;
        Some(true)
    }
}

impl AllowanceState {
    fn prune(&mut self, now: Duration) {
        self.grants
            .retain(|grant| grant.calls > 0 && now < grant.expires_at);
    }
}

impl Drop for WaiterGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}
