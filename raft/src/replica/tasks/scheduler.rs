//! Wakes the background tasks of a node's replicas, so that an idle replica runs no timer.
//!
//! One loop per node visits each replica. A visit reads only memory and never waits: work that needs
//! the disk or a peer belongs in a task. Deadlines are in log time, which can jump, so the loop
//! compares them instead of setting timers.
//!
//! A follower *rests* while its leader's lease is certain to last. Only full visits examine it then.
//! The rest ends with that lease, or as soon as openraft reports a new vote, role or membership.

use std::{
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use holdfast_proto::{timeline::Millis, v1::Role};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::{
    replica::Replica,
    runtime::{clock::millis, task::every},
};

/// How often each replica's leader is checked. It bounds how late a lost leader is reported.
const VISIT_EVERY: Duration = Duration::from_millis(50);
/// Everything else is checked on one visit in this many.
const FULL_VISIT_EVERY: u32 = 5;
/// An idle shard's replication, hashes and usage are checked on one visit in this many.
const IDLE_VISIT_EVERY: u32 = 4 * FULL_VISIT_EVERY;
/// A shard is idle once its whole log is applied and its newest stamp is this old.
const IDLE_AFTER_MS: Millis = 2000;

/// The open replicas of a node.
#[derive(Default)]
pub(crate) struct TaskScheduler {
    replicas: Mutex<Vec<Weak<Replica>>>,
}

/// The signals on which one replica's tasks wait.
#[derive(Default)]
pub(crate) struct Wakeups {
    pub(crate) leader: Notify,
    pub(crate) tick: Notify,
    pub(crate) judge: Notify,
    pub(crate) sweep: StateWakeup,
    pub(crate) settle: StateWakeup,
    pub(crate) purge: StateWakeup,
    /// The monotonic time at which the replica's rest ends.
    rests_until_ms: AtomicU64,
}

/// Wakes one task when its replica has applied an entry, or at a log time. Unlike a subscription to
/// the applied index, it costs the write path nothing.
#[derive(Default)]
pub(crate) struct StateWakeup {
    /// The applied index that the waiting task has seen, and its deadline.
    waiting: Mutex<Option<(u64, Millis)>>,
    notify: Notify,
}

impl TaskScheduler {
    pub(crate) fn add(&self, replica: &Arc<Replica>) {
        self.replicas.lock().push(Arc::downgrade(replica));
    }

    pub(crate) fn remove(&self, replica: &Replica) {
        let mut replicas = self.replicas.lock();
        replicas.retain(|known| !std::ptr::eq(known.as_ptr(), replica));
    }

    pub(crate) async fn run(&self) {
        let mut every = every(VISIT_EVERY);
        let mut visits = 0u32;
        loop {
            every.tick().await;
            self.visit_all(visits);
            visits = visits.wrapping_add(1);
        }
    }

    fn visit_all(&self, visit: u32) {
        let is_full = visit.is_multiple_of(FULL_VISIT_EVERY);
        let includes_idle = visit.is_multiple_of(IDLE_VISIT_EVERY);
        let replicas = self.replicas.lock();
        let mut began = None;
        for replica in replicas.iter().filter_map(Weak::upgrade) {
            let now = *began.get_or_insert_with(|| replica.monotonic());
            if !is_full && replica.is_resting(now) {
                continue;
            }
            let is_leader = replica.check_leader(now, is_full);
            if is_full {
                let is_steady = is_leader || replica.is_resting(now);
                replica.wake_due_tasks(is_leader, is_steady && !includes_idle);
            }
        }
    }
}

impl StateWakeup {
    /// Waits until the applied index differs from `index`, or log time reaches `deadline`.
    pub(crate) async fn wait(&self, index: u64, deadline: Millis) {
        *self.waiting.lock() = Some((index, deadline));
        self.notify.notified().await;
    }

    fn check(&self, index: u64, now: Millis) {
        let mut waiting = self.waiting.lock();
        if waiting.is_some_and(|(seen, deadline)| seen != index || now >= deadline) {
            *waiting = None;
            self.notify.notify_one();
        }
    }
}

impl Replica {
    /// Returns true if this replica is a follower whose leader needs no check at `now`.
    pub(crate) fn is_resting(&self, now: Duration) -> bool {
        millis(now) < self.wakeups.rests_until_ms.load(Ordering::Relaxed)
    }

    /// Lets a follower rest for as long as its leader's last message counts.
    pub(crate) fn rest(&self, now: Duration) {
        let until = self.leader_clock.follows_until().unwrap_or_default();
        if until > now {
            // This resets the election timer, which is not checked during the rest.
            self.campaign.check_timer(now, false);
        }
        let rests_until_ms = &self.wakeups.rests_until_ms;
        rests_until_ms.store(millis(until), Ordering::Relaxed);
    }

    pub(crate) fn end_rest(&self) {
        self.wakeups.rests_until_ms.store(0, Ordering::Relaxed);
    }

    fn wake_due_tasks(&self, is_leader: bool, skips_idle: bool) {
        let (applied, now) = (self.applied(), self.now());
        let wakeups = &self.wakeups;
        for wakeup in [&wakeups.sweep, &wakeups.settle, &wakeups.purge] {
            wakeup.check(applied.index, now);
        }
        if is_leader && self.needs_tick(applied.log_time, now) {
            self.refresh_log_time();
        }
        if skips_idle
            && now.saturating_sub(applied.log_time) >= IDLE_AFTER_MS
            && applied.index == self.log_last_index()
        {
            return;
        }
        // Also without a lease, which a stalled leader regains through the monitor.
        if self.noted_role() == Role::Leader {
            self.monitor_replication();
        }
        self.check_hashes(is_leader);
        // A snapshot replaces the counted state.
        if !self.state.is_counted(self.quota.classes.load().as_ref()) {
            self.quota.classes_changed.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::poll;

    use super::*;

    #[tokio::test]
    async fn task_wakes_for_an_entry_or_its_deadline_and_not_before() {
        let wakeup = StateWakeup::default();
        for (index, now) in [(8, 0), (7, 100)] {
            // A check without a waiter must not end the next wait.
            wakeup.check(index, now);
            let mut wait = pin!(wakeup.wait(7, 100));
            assert!(poll!(wait.as_mut()).is_pending());
            wakeup.check(7, 99);
            assert!(poll!(wait.as_mut()).is_pending());
            wakeup.check(index, now);
            assert!(poll!(wait.as_mut()).is_ready());
        }
    }
}
