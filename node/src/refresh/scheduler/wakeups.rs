//! Lets the scheduler's task for each shard sleep until a deadline, or until it is woken.
//!
//! Deadlines are in log time, which can jump, so one loop compares them instead of a timer per shard.

use std::{collections::HashMap, sync::Arc};

use holdfast_proto::{ShardId, timeline::Millis};
use holdfast_raft::Replica;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// The wake-up requests for each shard's scheduler.
#[derive(Default)]
pub(super) struct Wakeups(Mutex<HashMap<ShardId, ShardWakeup>>);

#[derive(Default)]
struct ShardWakeup {
    signal: Arc<Notify>,
    deadline: Option<Millis>,
    needs_rescan: bool,
}

impl Wakeups {
    pub(super) fn request_rescan(&self, shard: ShardId) {
        self.update(shard, |wakeup| {
            wakeup.needs_rescan = true;
            wakeup.signal.notify_one();
        });
    }

    pub(super) fn take_rescan(&self, shard: ShardId) -> bool {
        self.update(shard, |wakeup| std::mem::take(&mut wakeup.needs_rescan))
    }

    /// Waits until the shard's log time reaches `deadline`, or its scheduler is woken earlier.
    pub(super) async fn sleep_until(&self, shard: ShardId, deadline: Millis) {
        let signal = self.update(shard, |wakeup| {
            wakeup.deadline = Some(deadline);
            wakeup.signal.clone()
        });
        signal.notified().await;
    }

    pub(super) fn wake(&self, shard: ShardId) {
        self.update(shard, |wakeup| wakeup.signal.notify_one());
    }

    pub(super) fn wake_due(&self, led: &[Arc<Replica>]) {
        let mut wakeups = self.0.lock();
        for replica in led {
            if let Some(wakeup) = wakeups.get_mut(&replica.shard())
                && wakeup.deadline.is_some_and(|at| replica.now() >= at)
            {
                wakeup.deadline = None;
                wakeup.signal.notify_one();
            }
        }
    }

    fn update<T>(&self, shard: ShardId, change: impl FnOnce(&mut ShardWakeup) -> T) -> T {
        change(self.0.lock().entry(shard).or_default())
    }
}
