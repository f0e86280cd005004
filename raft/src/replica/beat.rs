//! A replica's part in the Beats between nodes. It feeds the lease, the lag proofs and log time as a
//! heartbeat does, without waking openraft.

use std::{sync::atomic::Ordering, time::Duration};

use holdfast_proto::peer::{self, Header, ShardBeat, ShardBeatAck};
use openraft::{ServerState, type_config::async_runtime::watch::WatchReceiver as _};
use smallvec::SmallVec;

use super::Replica;
use crate::{consensus::types::vote_to, state::State};

impl Replica {
    /// On the leader, passes each follower and its part of the next Beat to `add`.
    pub(crate) fn collect_beats(&self, mut add: impl FnMut(u64, ShardBeat)) {
        let Some((term, members)) = self.replication_targets() else {
            return;
        };
        // openraft sends no heartbeats during a transfer either, so a failed one ends in an election.
        if self.leader_clock.is_transferring(term) {
            return;
        }
        let beat = ShardBeat {
            shard: self.shard,
            term,
            log_time_ms: self.leader_clock.log_time(),
            proof: None,
            agreed: self.agreed.get(),
            refuses_values: self.refuses_values.load(Ordering::Relaxed),
        };
        for follower in members.into_iter().filter(|&id| id != self.node_id()) {
            let proof = self.leader_clock.proof(term, follower);
            add(follower, ShardBeat { proof, ..beat });
        }
    }

    /// Acknowledges a shard's part of a Beat, unless this replica's stored vote is not for the sender
    /// as the leader of that term. The vote comes from the log, because openraft's metrics lag behind.
    pub(crate) fn answer_beat(&self, header: &Header, beat: &ShardBeat) -> Option<ShardBeatAck> {
        let vote = peer::Vote {
            term: beat.term,
            voted_for: Some(header.from),
            committed: true,
        };
        if vote_to(&self.log.settled_vote()?) != vote {
            return None;
        }
        self.leader_clock
            .hear_from(header.from, beat.term, beat.log_time_ms, beat.proof);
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
            self.check_majority_hash(Some(&vote), Some(&header));
        }
        let applied = self
            .reported_state()
            .map(State::applied)
            .unwrap_or_default();
        Some(ShardBeatAck {
            shard: self.shard,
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

    /// On the leader, returns its term and all members, itself included.
    pub(super) fn replication_targets(&self) -> Option<(u64, SmallVec<[u64; 8]>)> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        if metrics.state != ServerState::Leader || metrics.running_state.is_err() {
            return None;
        }
        let members = metrics.replication.as_ref()?.keys().copied().collect();
        Some((metrics.current_term, members))
    }
}
