//! Logs ticks: entries that only record log time.
//!
//! Reads take the time from the leader's messages, and every other entry carries its own stamp, so an
//! idle shard needs few ticks. They bound how far log time can fall back in a restart, renew
//! openraft's lease, and bring about hash comparisons.

use std::{sync::Arc, time::Duration};

use holdfast_proto::{
    ShardId,
    peer::{Tick, command::Op},
    timeline::Millis,
};
use tokio::sync::Notify;

use crate::{
    consensus::leadership::LeaderClock,
    replica::{Wiring, admission::LocalProposer, group::RaftGroup, leader::Leadership},
    state::State,
};

/// The interval between the ticks of an idle shard.
pub(super) const IDLE_TICK_MS: Millis = 30_000;
/// A stamp of at most this age needs no tick.
const FRESH_FOR_MS: Millis = 500;
const TICK_TIMEOUT: Duration = Duration::from_millis(500);
/// Shards tick in groups, which share syncs. The groups are spread over the interval, so that no
/// burst delays heartbeats.
const GROUP_SHARDS: u64 = 32;
const GROUPS: u64 = 8;

pub(crate) struct Ticker {
    group: Arc<RaftGroup>,
    state: Arc<State>,
    leader_clock: Arc<LeaderClock>,
    leadership: Arc<Leadership>,
    proposer: Arc<LocalProposer>,
    wakeup: Notify,
}

impl Ticker {
    pub(crate) fn new(wiring: &Wiring, proposer: &Arc<LocalProposer>) -> Self {
        Self {
            group: wiring.group.clone(),
            state: wiring.state.clone(),
            leader_clock: wiring.network.leader_clock.clone(),
            leadership: wiring.leadership.clone(),
            proposer: proposer.clone(),
            wakeup: Notify::new(),
        }
    }

    /// On the leader, has a tick logged unless the newest stamp is fresh. Does not wait for it.
    pub(crate) fn refresh_log_time(&self) {
        if self.can_tick() {
            self.wakeup.notify_one();
        }
    }

    pub(super) async fn run(self: Arc<Self>) {
        loop {
            self.wakeup.notified().await;
            if self.run_once().await {
                tokio::time::sleep(Duration::from_millis(FRESH_FOR_MS)).await;
            }
        }
    }

    /// Proposes a tick unless the newest stamp is fresh. Returns whether it did.
    pub(super) async fn run_once(&self) -> bool {
        if !self.can_tick() {
            return false;
        }
        let logged = self.proposer.propose_own(Op::Tick(Tick {}), TICK_TIMEOUT);
        if logged.await.is_err() {
            // openraft's lease can lapse in a long partition, and only its own messages renew it.
            let _ = self.group.raft.trigger().heartbeat().await;
        }
        true
    }

    /// Returns true if a leader whose newest stamp is `stamp` owes a tick.
    pub(super) fn is_due(&self, stamp: Millis, now: Millis) -> bool {
        let shard = self.group.shard;
        interval_of(shard, now) > interval_of(shard, stamp)
    }

    fn can_tick(&self) -> bool {
        let (now, stamp) = (self.leader_clock.now(), self.state.applied().log_time);
        now.saturating_sub(stamp) > FRESH_FOR_MS && self.leadership.leads().is_some()
    }
}

/// Numbers a shard's tick intervals. They follow log time, so that a group's leaders agree on them.
fn interval_of(shard: ShardId, time: Millis) -> u64 {
    let group = u64::from(shard) / GROUP_SHARDS % GROUPS;
    time.saturating_add(group * (IDLE_TICK_MS / GROUPS)) / IDLE_TICK_MS
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_shards_tick_once_per_interval_in_groups() {
        let due_at = |time: Millis| {
            let is_due =
                |&shard: &ShardId| interval_of(shard, time) > interval_of(shard, time - 250);
            (0..256).filter(is_due).count()
        };
        let times = (1..=IDLE_TICK_MS / 250).map(|step| step * 250);
        let bursts: Vec<_> = times.map(due_at).filter(|&due| due > 0).collect();
        assert_eq!(bursts, [32; 8]);
    }
}
