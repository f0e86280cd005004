//! Adapts the cluster's Raft timeouts to the measured disk and network latency. Only the leader of
//! shard 0 does this.

use std::{sync::Arc, time::Duration};

use holdfast_proto::peer::command::Op;

use crate::{
    consensus::{
        leadership::LeaderClock,
        quorum::Quorum,
        timeouts::{RaftTimeouts, TimeoutTuner},
    },
    replica::{Wiring, admission::LocalProposer, group::RaftGroup, leader::Leadership},
    runtime::task::every,
};

/// How often the leader re-evaluates the timeouts.
const PACE_EVERY: Duration = Duration::from_millis(500);
/// A voter that has been silent for longer than this cannot stand in for one with a slow disk.
const RESPONSIVE_FOR: Duration = Duration::from_secs(1);
/// The measurements of a voter that has been silent for longer than this are ignored.
const MEASURE_COUNTS_FOR: Duration = Duration::from_secs(10);

pub(super) struct TimeoutTask {
    group: Arc<RaftGroup>,
    leader_clock: Arc<LeaderClock>,
    leadership: Arc<Leadership>,
    proposer: Arc<LocalProposer>,
}

impl TimeoutTask {
    pub(super) fn new(wiring: &Wiring, proposer: &Arc<LocalProposer>) -> Self {
        Self {
            group: wiring.group.clone(),
            leader_clock: wiring.network.leader_clock.clone(),
            leadership: wiring.leadership.clone(),
            proposer: proposer.clone(),
        }
    }

    /// Proposes new timeouts whenever the measurements call for them.
    pub(super) async fn run(self: Arc<Self>) {
        let mut every = every(PACE_EVERY);
        let (mut tuner, mut previous) = (TimeoutTuner::default(), RaftTimeouts::default());
        loop {
            every.tick().await;
            if !self.group.raft.is_leader() {
                (tuner, previous) = (TimeoutTuner::default(), RaftTimeouts::default());
                continue;
            }
            let (now, pace) = (self.group.clock.monotonic(), self.leader_clock.pace());
            let latest = self.measure();
            // A voter that works off a backlog after a pause can briefly look distant. A leader with a
            // lease can afford to measure twice.
            let measured = if self.leadership.leader().is_some() {
                latest.min(previous)
            } else {
                latest
            };
            previous = latest;
            if let Some(next) = tuner.adjust(now, pace, measured) {
                tracing::info!(%pace, %next, "adjusting Raft timeouts to the measured disk and network latency");
                let timeout = pace.max(next).response_timeout(PACE_EVERY);
                let op = Op::SetPace(next.into());
                let _ = self.proposer.propose_own(op, timeout).await;
            }
        }
    }

    /// Returns the sync time of the fastest quorum that responds, or of the slowest live voter if no
    /// quorum does. The round trip is the longest, because any voter may lead another shard.
    fn measure(&self) -> RaftTimeouts {
        let sync_time = |voter: u64, heard_within: Duration| {
            if voter == self.group.node_id() {
                return Some(self.group.peers.completed_sync_time());
            }
            Some(self.group.recent_view(voter, heard_within)?.sync_time)
        };
        let quorum = Quorum::of(&self.group.raft);
        let live = quorum.voters().into_iter().filter_map(|voter| {
            let sync = sync_time(voter, MEASURE_COUNTS_FOR)?;
            Some(RaftTimeouts::new(sync, self.group.peers.round_trip(voter)))
        });
        let slowest = live.fold(RaftTimeouts::default(), RaftTimeouts::max);
        let needed = quorum.fastest(|voter| sync_time(voter, RESPONSIVE_FOR));
        RaftTimeouts::new(needed.unwrap_or(slowest.sync), slowest.round_trip)
    }
}
