//! Adapts the cluster's Raft timeouts to the measured disk and network latency. Only the leader of
//! shard 0 does this.

use std::{sync::Arc, time::Duration};

use holdfast_proto::peer::command::Op;

use crate::{
    consensus::{
        election::timeouts::{RaftTimeouts, TimeoutTuner},
        quorum::Quorum,
    },
    replica::Replica,
    runtime::task::every,
};

/// How often the leader re-evaluates the timeouts.
const PACE_EVERY: Duration = Duration::from_millis(500);
/// A voter that has been silent for longer than this cannot stand in for one with a slow disk.
const RESPONSIVE_FOR: Duration = Duration::from_secs(1);
/// The measurements of a voter that has been silent for longer than this are ignored.
const MEASURE_COUNTS_FOR: Duration = Duration::from_secs(10);

impl Replica {
    /// Proposes new timeouts whenever the measurements call for them.
    pub(super) async fn keep_pace(self: Arc<Self>) {
        let mut every = every(PACE_EVERY);
        let (mut governor, mut previous) = (TimeoutTuner::default(), RaftTimeouts::default());
        loop {
            every.tick().await;
            if !self.raft.is_leader() {
                (governor, previous) = (TimeoutTuner::default(), RaftTimeouts::default());
                continue;
            }
            let (now, pace) = (self.clock.monotonic(), self.leader_clock.pace());
            let latest = self.measured_pace(now);
            // A voter that works off a backlog after a pause can briefly look distant. A leader with a
            // lease can afford to measure twice.
            let measured = if self.leader().is_some() {
                latest.min(previous)
            } else {
                latest
            };
            previous = latest;
            if let Some(next) = governor.adjust(now, pace, measured) {
                tracing::info!(%pace, %next, "adjusting Raft timeouts to the measured disk and network latency");
                let timeout = pace.max(next).response_timeout(PACE_EVERY);
                let _ = self.propose_own(Op::SetPace(next.into()), timeout).await;
            }
        }
    }

    /// Returns the sync time of the fastest quorum that responds, or of the slowest live voter if no
    /// quorum does. The round trip is the longest, because any voter may lead another shard.
    fn measured_pace(&self, now: Duration) -> RaftTimeouts {
        let sync_time = |voter: u64, heard_within: Duration| {
            if voter == self.node_id() {
                return Some(self.peers.completed_sync_time());
            }
            let view = self.peers.view(self.shard, voter)?;
            (now.saturating_sub(view.heard_at) < heard_within).then_some(view.sync_time)
        };
        let quorum = Quorum::of(&self.raft);
        let live = quorum.voters().into_iter().filter_map(|voter| {
            let sync = sync_time(voter, MEASURE_COUNTS_FOR)?;
            Some(RaftTimeouts::new(sync, self.peers.round_trip(voter)))
        });
        let slowest = live.fold(RaftTimeouts::default(), RaftTimeouts::max);
        let needed = quorum.fastest(|voter| sync_time(voter, RESPONSIVE_FOR));
        RaftTimeouts::new(needed.unwrap_or(slowest.sync), slowest.round_trip)
    }
}
