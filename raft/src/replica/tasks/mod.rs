//! The background tasks that a replica runs for as long as it is open. Each waits for an event, or
//! for the node's `scheduler` to find that it has work.

pub(super) mod barriers;
mod pace;
pub(super) mod purge;
pub(super) mod scheduler;
mod sweep;
mod tick;
mod tombstones;

use holdfast_proto::timeline::Millis;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// Wakes one task when its replica has applied an entry, or at a log time. Unlike a subscription to
/// the applied index, it costs the write path nothing.
#[derive(Default)]
pub(crate) struct StateWakeup {
    /// The applied index that the waiting task has seen, and its deadline.
    waiting: Mutex<Option<(u64, Millis)>>,
    notify: Notify,
}

impl StateWakeup {
    /// Waits until the applied index differs from `index`, or log time reaches `deadline`.
    async fn wait(&self, index: u64, deadline: Millis) {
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
