//! Wakes the background tasks of a node's replicas, so that an idle replica runs no timer.
//!
//! One loop per node visits each replica. A visit reads only memory and never waits: work that needs
//! the disk or a peer belongs in a task. Deadlines are in log time, which can jump, so the loop
//! compares them instead of setting timers.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use holdfast_proto::{timeline::Millis, v1::Role};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::{replica::Replica, runtime::task::every};

/// How often each replica's leader is checked. It bounds how late a lost leader is reported.
const VISIT_EVERY: Duration = Duration::from_millis(50);
/// Everything else is checked on one visit in this many.
const FULL_VISIT_EVERY: u32 = 5;

/// The open replicas of a node.
#[derive(Default)]
pub(in crate::replica) struct TaskScheduler {
    replicas: Mutex<Vec<Weak<Replica>>>,
}

/// The signals on which one replica's tasks wait.
#[derive(Default)]
pub(in crate::replica) struct Wakeups {
    pub(super) leader: Notify,
    pub(super) tick: Notify,
    pub(super) judge: Notify,
    pub(super) sweep: StateWakeup,
    pub(super) settle: StateWakeup,
    pub(super) purge: StateWakeup,
}

/// Wakes one task when its replica has applied an entry, or at a log time. Unlike a subscription to
/// the applied index, it costs the write path nothing.
#[derive(Default)]
pub(super) struct StateWakeup {
    /// The applied index that the waiting task has seen, and its deadline.
    waiting: Mutex<Option<(u64, Millis)>>,
    notify: Notify,
}

impl TaskScheduler {
    pub(super) fn add(&self, replica: &Arc<Replica>) {
        self.replicas.lock().push(Arc::downgrade(replica));
    }

    pub(super) async fn run(&self) {
        let mut every = every(VISIT_EVERY);
        let mut visits = 0u32;
        loop {
            every.tick().await;
            self.visit_all(visits.is_multiple_of(FULL_VISIT_EVERY));
            visits = visits.wrapping_add(1);
        }
    }

    fn visit_all(&self, is_full: bool) {
        let replicas = self.replicas.lock();
        for replica in replicas.iter().filter_map(Weak::upgrade) {
            let is_leader = replica.check_leader();
            if is_full {
                replica.wake_due_tasks(is_leader);
            }
        }
    }
}

impl StateWakeup {
    /// Waits until the applied index differs from `index`, or log time reaches `deadline`.
    pub(super) async fn wait(&self, index: u64, deadline: Millis) {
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
    fn wake_due_tasks(&self, is_leader: bool) {
        let (applied, now) = (self.applied(), self.now());
        let wakeups = &self.wakeups;
        for wakeup in [&wakeups.sweep, &wakeups.settle, &wakeups.purge] {
            wakeup.check(applied.index, now);
        }
        if is_leader && self.needs_tick(applied.log_time, now) {
            self.refresh_log_time();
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
