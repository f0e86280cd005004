//! Queries about a shard's Raft group: its members, their progress, and what they last reported.

use std::{collections::BTreeSet, io, sync::Arc, time::Duration};

use holdfast_proto::{
    ShardId,
    peer::{self, Header},
    v1::Role,
};
use openraft::{RaftMetrics, ServerState, type_config::async_runtime::watch::WatchReceiver as _};
use smallvec::SmallVec;
use tokio::sync::watch;

use crate::{
    consensus::{
        RaftHandle,
        group_changes::watch_group,
        types::{LogId, Types, Vote, log_id_to, vote_to},
    },
    runtime::clock::Clock,
    transport::{PeerView, Peers},
};

/// A shard's Raft group as this node sees it. It has no state of its own.
pub(crate) struct RaftGroup {
    pub(super) shard: ShardId,
    pub(super) clock: Clock,
    pub(super) peers: Arc<Peers>,
    pub(super) raft: RaftHandle,
}

impl RaftGroup {
    pub(super) fn node_id(&self) -> u64 {
        self.peers.identity().node_id
    }

    /// Returns a channel that signals each change of the vote, role, leader or members, and closes when
    /// Raft stops.
    pub(crate) fn watch(&self) -> watch::Receiver<()> {
        watch_group(&self.raft)
    }

    /// Reads openraft's metrics under their lock.
    pub(super) fn metrics<T>(&self, read: impl FnOnce(&RaftMetrics<Types>) -> T) -> T {
        read(&self.raft.metrics().borrow_watched())
    }

    pub(super) fn term(&self) -> u64 {
        self.metrics(|metrics| metrics.current_term)
    }

    pub(super) fn vote(&self) -> Vote {
        self.metrics(|metrics| metrics.vote)
    }

    pub(super) fn role(&self) -> Role {
        match self.raft.server_metrics().borrow_watched().state {
            ServerState::Leader => Role::Leader,
            ServerState::Learner => Role::Learner,
            _ => Role::Voter,
        }
    }

    pub(super) fn voters(&self) -> Vec<u64> {
        self.raft.voter_ids().collect()
    }

    /// Returns the voters, then the learners.
    pub(super) fn member_ids(&self) -> impl Iterator<Item = u64> {
        self.raft.voter_ids().chain(self.raft.learner_ids())
    }

    /// Returns what a member last reported about this shard.
    pub(super) fn view(&self, member: u64) -> Option<PeerView> {
        self.peers.view(self.shard, member)
    }

    /// Like `view`, if the report is younger than `age`.
    pub(crate) fn recent_view(&self, member: u64, age: Duration) -> Option<PeerView> {
        let now = self.clock.monotonic();
        self.view(member)
            .filter(|view| now.saturating_sub(view.heard_at) < age)
    }

    /// Returns the voters that a change in progress leads to. The group already needs their quorum.
    pub(crate) fn next_voters(&self) -> Option<BTreeSet<u64>> {
        self.metrics(|metrics| {
            let settled = metrics.committed_membership_config.get_joint_config();
            let latest = metrics.membership_config.get_joint_config().last();
            latest.filter(|_| latest != settled.first()).cloned()
        })
    }

    pub(crate) fn changes_voters(&self) -> bool {
        self.metrics(|metrics| metrics.membership_config.get_joint_config().len() > 1)
    }

    /// Returns the voters of the latest configuration, committed or not. A joint one has two sets.
    pub(crate) fn voter_sets(&self) -> Vec<peer::VoterSet> {
        let latest = self.metrics(|metrics| metrics.membership_config.clone());
        let set = |voters: &BTreeSet<u64>| peer::VoterSet {
            ids: voters.iter().copied().collect(),
        };
        latest.get_joint_config().iter().map(set).collect()
    }

    /// Returns the members of the latest membership in the log, committed or not.
    #[cfg(test)]
    pub(crate) fn members(&self) -> Vec<peer::Member> {
        let latest = self.metrics(|metrics| metrics.membership_config.clone());
        latest.nodes().map(|(_, member)| member.clone()).collect()
    }

    /// Finds a member by name, even if it is no longer in the roster.
    pub(crate) fn node_named(&self, name: &str) -> Option<u64> {
        let latest = self.metrics(|metrics| metrics.membership_config.clone());
        let found = latest.nodes().find(|(_, member)| member.name == name);
        found.map(|(&id, _)| id)
    }

    /// Returns the members of the committed membership, then those of the latest one. A member whose
    /// removal is not committed may still be needed to replicate that change or to elect a leader.
    pub(crate) fn participants(&self) -> Vec<peer::Member> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let committed = metrics.committed_membership_config.nodes();
        let nodes = committed.chain(metrics.membership_config.nodes());
        nodes.map(|(_, member)| member.clone()).collect()
    }

    /// Returns true if the group is known to no longer need this member.
    pub(crate) fn has_released(&self, id: u64) -> bool {
        let participants = self.participants();
        !participants.is_empty() && participants.iter().all(|member| member.id != id)
    }

    /// Returns the ID of the latest membership entry in the log or the state, committed or not.
    pub(crate) async fn latest_membership_id(&self) -> io::Result<Option<peer::LogId>> {
        let latest = self.raft.with_raft_state(|state| {
            let membership = state.membership_state.effective();
            membership.log_id().as_ref().map(log_id_to)
        });
        latest.await.map_err(io::Error::other)
    }

    /// On the leader, returns each member's match index, or 0 if it has none.
    pub(crate) fn matched(&self) -> Vec<(u64, u64)> {
        let index = |matched: &Option<LogId>| matched.as_ref().map_or(0, |id| id.index());
        self.metrics(|metrics| {
            let members = metrics.replication.iter().flatten();
            members.map(|(&id, matched)| (id, index(matched))).collect()
        })
    }

    /// On the leader, returns its term and the other members.
    pub(super) fn followers(&self) -> Option<(u64, SmallVec<u64, 8>)> {
        self.metrics(|metrics| {
            if metrics.state != ServerState::Leader || metrics.running_state.is_err() {
                return None;
            }
            let members = metrics.replication.as_ref()?.keys().copied();
            let followers = members.filter(|&id| id != self.node_id());
            Some((metrics.current_term, followers.collect()))
        })
    }

    /// Returns true if a message comes from the member that leads this replica's current term.
    pub(crate) fn is_from_leader(
        &self,
        vote: Option<&peer::Vote>,
        header: Option<&Header>,
    ) -> bool {
        let (Some(vote), Some(header)) = (vote, header) else {
            return false;
        };
        let is_member = self
            .peers
            .member(header.from)
            .is_some_and(|member| member.incarnation == header.from_incarnation);
        let accepted = vote_to(&self.vote());
        is_member && vote.committed && vote.voted_for == Some(header.from) && *vote == accepted
    }
}
