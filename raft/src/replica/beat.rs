//! A replica's part in the Beats between nodes. It feeds the lease, the lag proofs and log time as a
//! heartbeat does, without waking openraft. A leader whose log reaches no quorum gets no lease from them.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use holdfast_proto::peer::{self, Header, ShardBeat, ShardBeatAck};

use super::{Wiring, divergence::DivergenceCheck, group::RaftGroup};
use crate::{
    consensus::{
        leadership::{
            LeaderClock,
            replication_monitor::{ReplicationMonitor, ReplicationSample},
        },
        log::ShardLog,
        majority_hash::MajorityHash,
        quorum::Quorum,
        types::vote_to,
    },
    state::State,
};

pub(crate) struct ShardBeats {
    group: Arc<RaftGroup>,
    state: Arc<State>,
    log: ShardLog,
    leader_clock: Arc<LeaderClock>,
    agreed: Arc<MajorityHash>,
    refuses_values: Arc<AtomicBool>,
    monitor: Arc<ReplicationMonitor>,
    divergence: Arc<DivergenceCheck>,
}

impl ShardBeats {
    pub(crate) fn new(wiring: &Wiring, divergence: &Arc<DivergenceCheck>) -> Self {
        Self {
            group: wiring.group.clone(),
            state: wiring.state.clone(),
            log: wiring.log.clone(),
            leader_clock: wiring.network.leader_clock.clone(),
            agreed: wiring.network.agreed.clone(),
            refuses_values: wiring.network.refuses_values.clone(),
            monitor: wiring.network.monitor.clone(),
            divergence: divergence.clone(),
        }
    }

    /// On the leader, passes each follower and its part of the next Beat to `add`.
    pub(crate) fn collect(&self, mut add: impl FnMut(u64, ShardBeat)) {
        let Some((term, followers)) = self.group.followers() else {
            return;
        };
        // openraft sends no heartbeats during a transfer either, so a failed one ends in an election.
        if self.leader_clock.is_transferring(term) {
            return;
        }
        let beat = ShardBeat {
            shard: self.group.shard,
            term,
            log_time_ms: self.leader_clock.log_time(),
            proof: None,
            agreed: self.agreed.get(),
            refuses_values: self.refuses_values.load(Ordering::Relaxed),
        };
        for follower in followers {
            let proof = self.leader_clock.proof(term, follower);
            add(follower, ShardBeat { proof, ..beat });
        }
    }

    /// Acknowledges a shard's part of a Beat, unless this replica's stored vote is not for the sender
    /// as the leader of that term. The vote comes from the log, because openraft's metrics lag behind.
    pub(crate) fn answer(&self, header: &Header, beat: &ShardBeat) -> Option<ShardBeatAck> {
        let vote = peer::Vote {
            term: beat.term,
            voted_for: Some(header.from),
            committed: true,
        };
        if vote_to(&self.log.settled_vote()?) != vote {
            return None;
        }
        self.leader_clock
            .record_contact(header.from, beat.term, beat.log_time_ms, beat.proof);
        self.refuses_values
            .store(beat.refuses_values, Ordering::Relaxed);
        if let Some(agreed) = beat.agreed
            && let Some(own) = self.state.hash_at(agreed.index)
            && own != agreed
        {
            let header = Header {
                agreed: Some(agreed),
                ..header.clone()
            };
            self.divergence
                .check_majority_hash(Some(&vote), Some(&header));
        }
        // The leader recognizes a discarded state by index 0.
        let applied = (!self.state.is_discarded()).then(|| self.state.applied());
        let applied = applied.unwrap_or_default();
        Some(ShardBeatAck {
            shard: self.group.shard,
            term: beat.term,
            applied_index: applied.index,
            revision: applied.revision,
            mark: self.leader_clock.mark(),
            state_hash: self.state.hash(),
            diverged: !self.state.is_usable(),
        })
    }

    /// Counts a follower's acknowledgement of a Beat sent at `sent_at` towards the lease.
    pub(crate) fn renew_lease(&self, follower: u64, term: u64, sent_at: Duration) {
        if !self.monitor.is_stalled(term) {
            self.leader_clock.acknowledged(follower, term, sent_at);
        }
    }

    /// Sets whether this shard's lease also allows for this node's round trip to its quorum.
    pub(crate) fn use_local_round_trip(&self, is_used: bool) {
        self.leader_clock.use_local_round_trip(is_used);
    }

    pub(crate) fn record_append(&self, vote: Option<&peer::Vote>, header: Option<&Header>) {
        self.leader_clock.record_append(vote, header);
    }

    /// Adopts the acknowledged positions and the decision on full disks from a leader's heartbeat.
    pub(crate) fn record_heartbeat(&self, header: Option<&Header>) {
        let Some(header) = header else { return };
        self.group.peers.acknowledged().note(&header.acknowledged);
        self.refuses_values
            .store(header.refuses_values, Ordering::Relaxed);
    }

    /// Returns whether this replica recently lost leadership because it could not replicate.
    pub(crate) fn stalled_recently(&self) -> bool {
        self.monitor.stalled_recently(self.group.clock.monotonic())
    }

    /// Checks that a leader's log reaches a quorum.
    pub(super) fn monitor_replication(&self) {
        let (term, matched) = (self.group.term(), self.group.matched());
        // Only a leader has match indexes.
        if matched.is_empty() {
            return;
        }
        let (shard, now) = (self.group.shard, self.group.clock.monotonic());
        let pace = self.leader_clock.pace();
        let acknowledged = self.leader_clock.quorum_acknowledged_ago(term, now);
        let sample = ReplicationSample {
            leader: self.group.node_id(),
            term,
            quorum: Quorum::of(&self.group.raft),
            last_index: self.log.last_index(),
            matched,
            is_connected: acknowledged.is_some_and(|ago| ago < pace.abandoned_after()),
        };
        let was_stalled = self.monitor.is_stalled(term);
        let is_stalled = self.monitor.observe(&sample, now, pace);
        if is_stalled && !was_stalled {
            tracing::error!(
                shard,
                term,
                "stepping down: heartbeats reach a quorum but log entries do not; check the MTU and packet loss between the voters"
            );
        } else if was_stalled && !is_stalled {
            tracing::info!(shard, term, "log entries reach a quorum again");
        }
    }
}
