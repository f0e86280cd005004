//! Proof that this node led when it was asked: after the question, a quorum says that it has voted
//! for nobody newer.
//!
//! openraft has such a round and credits its followers too much: one answer to a request also
//! counts for a later one that ends at the same log id, so that an answer from before the question
//! can prove what happened after it. Here every voter is asked for itself, and only its own answer
//! counts.
//!
//! ```text
//! question ─► vote of mine ─► read index ─► ask every voter: anything newer than that vote? ─► quorum: no ─► read index
//! ```
//! Whoever was elected before the question had a quorum's votes by then, and one of them answers
//! here and says so.
//!
//! A follower that asks for its own reads gives its word with the question: it has voted in no later
//! term. That was after its reads came, so for them it counts as an answer, and of three voters
//! nobody else needs to be asked.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures::{StreamExt, stream::FuturesUnordered};
use holdfast_proto::{
    ShardId,
    peer::{AppendRequest, Header, ReadIndexRequest, append_response},
};
use openraft::{
    raft::linearizable_read::LinearizerOption, type_config::async_runtime::watch::WatchReceiver,
};

use crate::{
    consensus::{
        RaftHandle,
        leadership::LeaderClock,
        quorum::{Quorum, Voters},
        types::vote_to,
    },
    transport::Peers,
};

/// A round may take this long, and what a voter's disk and its distance add.
const ROUND_TIMEOUT: Duration = Duration::from_secs(1);

/// Why a round proved nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Unproven {
    #[error("the shard has no leader")]
    NoLeader,
    #[error("the leader cannot reach a quorum")]
    NoQuorum,
}

pub(crate) struct LeaderProof {
    pub(crate) shard: ShardId,
    pub(crate) raft: RaftHandle,
    pub(crate) peers: Arc<Peers>,
    pub(crate) leader_clock: Arc<LeaderClock>,
    pub(crate) log_is_short: Arc<AtomicBool>,
}

/// What a voter says of itself when it asks.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Word {
    pub(crate) voter: u64,
    /// It has voted in no later term.
    pub(crate) voted_in: u64,
}

/// How far a round is.
pub(crate) struct Agreed {
    pub(crate) index: u64,
    term: u64,
    quorum: Quorum,
    /// They know of no newer vote than this leader's.
    by: BTreeSet<u64>,
}

impl Agreed {
    /// Whether they are a quorum, with whoever gave his word.
    pub(crate) fn is_quorum(&self, word: Option<Word>) -> bool {
        match word.filter(|word| word.voted_in <= self.term && !self.by.contains(&word.voter)) {
            None => self.quorum.is_reached(&self.by),
            Some(word) => {
                let mut by = self.by.clone();
                by.insert(word.voter);
                self.quorum.is_reached(&by)
            }
        }
    }
}

impl LeaderProof {
    pub(crate) fn leads(&self) -> bool {
        self.raft.is_leader()
    }

    pub(crate) fn round_timeout(&self) -> Duration {
        self.leader_clock.pace().answer_timeout(ROUND_TIMEOUT)
    }

    /// What must be applied before a read that came before this call may be answered. Goes on asking
    /// voters until it `is_enough`; it is asked after each of them.
    pub(crate) async fn prove(
        &self,
        is_enough: impl FnMut(&Agreed) -> bool,
    ) -> Result<u64, Unproven> {
        tokio::time::timeout(self.round_timeout(), self.ask_voters(is_enough))
            .await
            .unwrap_or(Err(Unproven::NoQuorum))
    }

    /// The same from whoever leads, while this node does not.
    pub(crate) async fn ask_leader(&self) -> Result<u64, Unproven> {
        let began = self.leader_clock.monotonic();
        let heard = self.leader_clock.heard().ok_or(Unproven::NoLeader)?;
        let question = ReadIndexRequest {
            header: None,
            voted_in: self.voted_in().await,
        };
        let header = self.peers.header(heard.leader, self.shard);
        let within = self.round_timeout() + self.leader_clock.pace().round_trip;
        let deadline = self.peers.clock().deadline(within);
        let sent_at = self.leader_clock.monotonic();
        let asked = self.peers.call(header, &deadline, question);
        let response = asked.await.map_err(|_| Unproven::NoLeader)?;
        let took = self.leader_clock.monotonic().saturating_sub(sent_at);
        self.peers
            .measured(heard.leader, took, response.header.as_ref());
        match response.read_log_id {
            Some(log_id) if response.confirmed => {
                self.leader_clock.proven(began, log_id.index);
                self.leader_clock.catch_up_to(response.log_time_ms);
                Ok(log_id.index)
            }
            _ => Err(Unproven::NoQuorum),
        }
    }

    /// This node's own word, for its leader. From openraft's core: its metrics show a vote only after
    /// it was given. Who lost what it had acknowledged may have forgotten a vote as well.
    async fn voted_in(&self) -> Option<u64> {
        if self.log_is_short.load(Ordering::Relaxed) {
            return None;
        }
        let vote = self
            .raft
            .with_raft_state(|state| state.vote_ref().leader_id.term);
        let vote = tokio::time::timeout(self.round_timeout(), vote).await;
        vote.ok()?.ok()
    }

    async fn ask_voters(
        &self,
        mut is_enough: impl FnMut(&Agreed) -> bool,
    ) -> Result<u64, Unproven> {
        let began = self.leader_clock.monotonic();
        let me = self.peers.identity().node_id;
        // Before the read index: a vote of an earlier term is refused by a quorum if this node
        // leads a later one by then.
        let vote = self.raft.metrics().borrow_watched().vote;
        if !vote.is_committed() || vote.leader_id.voted_for != me {
            return Err(Unproven::NoLeader);
        }
        // Within a lease of the last acknowledgement openraft answers at once: here it only says
        // what is committed.
        let option = LinearizerOption::new(None, true).with_wait_timeout(self.round_timeout());
        let linearizer = self
            .raft
            .get_read_linearizer(option)
            .await
            .map_err(|_| Unproven::NoQuorum)?;

        // After a restart, log time is the last stamp until the voters' clocks account for the downtime.
        if !self.leader_clock.synchronize() {
            return Err(Unproven::NoQuorum);
        }

        // After it: whoever was elected by other voters before the question, this node had made
        // them voters before. Their addresses are the group's too: the roster forgets a voter
        // before the group does.
        let Voters { quorum, addresses } = Voters::of(&self.raft, &self.peers);
        let others = quorum.voters().into_iter().filter(|&voter| voter != me);
        let mut agreed = Agreed {
            index: linearizer.read_log_id().index(),
            term: vote.leader_id.term,
            by: BTreeSet::from([me]),
            quorum,
        };
        let vote = vote_to(&vote);
        let mut answers: FuturesUnordered<_> = others
            .filter_map(|voter| Some(self.ask(voter, addresses.get(&voter)?, vote)))
            .collect();
        while !is_enough(&agreed) {
            let answer = answers.next().await.ok_or(Unproven::NoQuorum)?;
            agreed.by.extend(answer);
        }
        // Those who asked gave their words before this round began: they prove nothing of it.
        if agreed.is_quorum(None) {
            self.leader_clock.proven(began, agreed.index);
        }
        Ok(agreed.index)
    }

    /// The voter, if it answers that it knows of no newer vote.
    async fn ask(
        &self,
        voter: u64,
        address: &str,
        vote: holdfast_proto::peer::Vote,
    ) -> Option<u64> {
        let header = Header {
            now_ms: self.leader_clock.log_time(),
            proof: self.leader_clock.proof(vote.term, voter),
            ..self.peers.header(voter, self.shard)
        };
        // An append of nothing, after nothing: it can only be accepted or meet a higher vote.
        let question = AppendRequest {
            vote: Some(vote),
            ..Default::default()
        };
        let deadline = self.peers.clock().deadline(self.round_timeout());
        let asked = self.peers.call_at(address, header, &deadline, question);
        let answer = asked.await.ok()?;
        match answer.result? {
            append_response::Result::HigherVote(_) => None,
            append_response::Result::Success(_)
            | append_response::Result::Partial(_)
            | append_response::Result::Conflict(_) => Some(voter),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn agreed(voters: &[u64], by: &[u64]) -> Agreed {
        Agreed {
            index: 9,
            term: 4,
            quorum: Quorum::new(vec![voters.iter().copied().collect()]),
            by: by.iter().copied().collect(),
        }
    }

    fn word(voter: u64, voted_in: u64) -> Option<Word> {
        Some(Word { voter, voted_in })
    }

    #[test]
    fn a_voter_that_asks_counts_unless_it_has_voted_for_somebody_newer() {
        let alone = agreed(&[1, 2, 3], &[1]);
        assert!(!alone.is_quorum(None));
        assert!(alone.is_quorum(word(2, 4)));
        assert!(alone.is_quorum(word(2, 3)), "it has not heard of this one");
        assert!(!alone.is_quorum(word(2, 5)), "it has elected another");
        assert!(!alone.is_quorum(word(7, 4)), "a learner");
        assert!(!alone.is_quorum(word(1, 4)), "nobody counts twice");
        assert!(agreed(&[1, 2, 3], &[1, 3]).is_quorum(word(2, 5)));
    }

    #[test]
    fn of_five_it_is_one_of_those_that_are_needed() {
        assert!(!agreed(&[1, 2, 3, 4, 5], &[1]).is_quorum(word(2, 4)));
        assert!(agreed(&[1, 2, 3, 4, 5], &[1, 3]).is_quorum(word(2, 4)));
    }
}
