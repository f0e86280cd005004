//! Wakes the sleeping schedulers of the shards that this node leads: at their deadlines, and when an
//! upstream changes state or has room again. Also retries failed keys, which are tracked per upstream.
//!
//! Deadlines are in log time, which can jump, so one loop compares them instead of a timer per shard.
//! It runs only while this node has upstreams and leads a shard.

use std::{collections::HashMap, sync::Arc};

use holdfast_proto::{ShardId, timeline::Millis};
use holdfast_raft::{Replica, task};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::{due::SCAN_EVERY, overdue::RELEASED_PER_POLL};
use crate::refresh::{GateState, Refresher};

/// Failed keys retried per poll while the breaker is half open.
const PROBES_PER_POLL: usize = 3;

/// The wake-up requests for each shard's scheduler.
#[derive(Default)]
pub(crate) struct Wakeups(Mutex<HashMap<ShardId, ShardWakeup>>);

#[derive(Default)]
struct ShardWakeup {
    signal: Arc<Notify>,
    deadline: Option<Millis>,
    needs_rescan: bool,
}

/// An upstream's state at the last poll.
#[derive(Clone, Copy, PartialEq, Eq)]
struct ObservedGate {
    state: GateState,
    /// Changes with each replicated verdict.
    probe_at_ms: Millis,
}

impl Wakeups {
    /// Asks a shard's scheduler to scan all overdue keys again.
    pub(crate) fn request_rescan(&self, shard: ShardId) {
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

    fn wake(&self, shard: ShardId) {
        self.update(shard, |wakeup| wakeup.signal.notify_one());
    }

    fn wake_due(&self, led: &[Arc<Replica>]) {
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

impl Refresher {
    pub(crate) async fn wake_schedulers(self: Arc<Self>) {
        let mut reconfigured = self.reconfigured.subscribe();
        let mut every = task::every(SCAN_EVERY);
        let mut observed = HashMap::new();
        loop {
            reconfigured.mark_unchanged();
            let mut led = self.replicas.held().to_vec();
            led.retain(|replica| replica.leads().is_some());
            if led.is_empty() || !self.has_upstreams() {
                let _ = reconfigured.changed().await;
                continue;
            }
            while matches!(reconfigured.has_changed(), Ok(false)) {
                every.tick().await;
                self.observe_upstreams(&led, &mut observed);
                self.wakeups.wake_due(&led);
            }
        }
    }

    fn observe_upstreams(
        self: &Arc<Self>,
        led: &[Arc<Replica>],
        observed: &mut HashMap<Arc<str>, ObservedGate>,
    ) {
        // Any shard will do. One whose own record differs is woken by the write that changes it.
        let Some(replica) = led.first() else {
            return;
        };
        let (rules, now) = (self.rules.load_full(), replica.now());
        for upstream in rules.upstreams() {
            let queue = self.queue(upstream.name());
            let record = self.upstream_record(replica, upstream.name());
            let gate = ObservedGate {
                state: queue.gate.local_state(record.as_ref(), now),
                probe_at_ms: record.map_or(0, |record| record.probe_at_ms),
            };
            let before = observed.insert(queue.upstream().clone(), gate);
            if before.is_some_and(|before| before.probe_at_ms != gate.probe_at_ms)
                && self.breaker_replica().is_some()
            {
                queue.gate.restart_breaker();
            }
            if before != Some(gate) {
                for replica in led {
                    self.wakeups.wake(replica.shard());
                }
            }
            let retries = match gate.state {
                GateState::Paused | GateState::Open { .. } => continue,
                GateState::HalfOpen => PROBES_PER_POLL,
                GateState::Closed => {
                    for shard in queue.passed_over_shards() {
                        self.wakeups.wake(shard);
                    }
                    RELEASED_PER_POLL
                }
            };
            for key in queue.gate.failures.retries(now, retries) {
                if let Some(own) = &self.replica_of(&key) {
                    self.refresh_if_due(&rules, own, &key);
                }
            }
        }
    }
}
