//! Lets the scheduler's task for each shard sleep until a deadline, or until it is woken.
//!
//! Deadlines are in log time, which can jump, so one loop compares them instead of a timer per shard.

use std::{collections::HashMap, sync::Arc, time::Duration};

use holdfast_proto::{ShardId, timeline::Millis};
use holdfast_raft::Replica;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// The wake-up requests for each shard's scheduler.
#[derive(Default)]
pub(super) struct Wakeups {
    shards: Mutex<HashMap<ShardId, ShardWakeup>>,
    shard_woke: Notify,
}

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

    /// Records that a shard's sleep has ended.
    pub(super) fn note_awake(&self, shard: ShardId) {
        self.update(shard, |wakeup| wakeup.deadline = None);
        self.shard_woke.notify_one();
    }

    /// Resolves once a shard's sleep has ended, since its next deadline may be an earlier one.
    pub(super) async fn shard_woke(&self) {
        self.shard_woke.notified().await;
    }

    /// Wakes the shards whose deadline has come. Returns the time until the next one, or zero if a shard is awake.
    pub(super) fn wake_due(&self, led: &[Arc<Replica>]) -> Duration {
        let mut shards = self.shards.lock();
        let mut next_ms = Millis::MAX;
        for replica in led {
            let wakeup = shards.entry(replica.shard()).or_default();
            let now = replica.now();
            if wakeup.deadline.take_if(|at| now >= *at).is_some() {
                wakeup.signal.notify_one();
            }
            next_ms = next_ms.min(wakeup.deadline.map_or(0, |at| at - now));
        }
        Duration::from_millis(next_ms)
    }

    fn update<T>(&self, shard: ShardId, change: impl FnOnce(&mut ShardWakeup) -> T) -> T {
        change(self.shards.lock().entry(shard).or_default())
    }
}
