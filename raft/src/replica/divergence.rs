//! Detects and repairs diverged states. The leader determines the majority's state hash and sends
//! its state to each replica that differs. That replica stops serving until the state arrives.
//!
//! ```text
//! leader:    own and voters' hashes ─► majority hash ─┬─► sent in each append
//!                                                     └─► differs: stop serving, transfer leadership
//! follower:  hash differs ─► stop serving, flag each response ─► install the leader's state ─► serve
//! ```
//! A replica trusts only a member that leads its current term. The log is correct on all replicas,
//! so a diverged one keeps acknowledging and voting. It does not campaign, and it stops applying
//! entries so that the leader's state overtakes its own.
//!
//! A replica that has discarded its state is repaired in the same way if the leader's log reaches it.
//! That needs neither a majority hash nor a lease, which the leader may lack without this replica.

use std::{
    pin::pin,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use holdfast_proto::peer::{self, Header, StateHash};

use openraft::type_config::async_runtime::watch::WatchReceiver as _;

use crate::{
    consensus::{
        majority_hash::{HashTally, HashVerdict},
        snapshot::SnapshotError,
        types::vote_to,
    },
    replica::Replica,
    runtime::task,
    transport::{ChannelPurpose, PeerView},
};

/// The time that a follower has to install a repair snapshot.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(60);
/// The pause after a failed repair, because each attempt reads the whole state.
const REPAIR_PAUSE: Duration = Duration::from_secs(2);
/// A repair has its own timeouts. Until one expires, it counts as progress at this interval.
const REPAIR_PROGRESS_AFTER: Duration = Duration::from_secs(5);

impl Replica {
    /// Returns true if the state differs from the majority's. The replica then serves no reads.
    pub fn is_diverged(&self) -> bool {
        !self.state.is_usable() && !self.is_discarded()
    }

    /// Returns true if no majority of the voters has the same state. An operator must choose one.
    pub fn states_are_split(&self) -> bool {
        self.split.load(Ordering::Relaxed)
    }

    /// Wakes `judge_states` if there is a hash to tally, a replica to repair or a verdict to clear.
    pub(crate) fn check_hashes(&self, is_leader: bool) {
        if self.raft.is_leader() && !self.members_to_repair(is_discarded).is_empty() {
            self.wakeups.judge.notify_one();
        }
        let agreed = self.agreed.get();
        if !is_leader {
            if agreed.is_some() || self.states_are_split() {
                self.wakeups.judge.notify_one();
            }
            return;
        }
        let mut has_work = self.is_diverged();
        let voters = self.voters().into_iter().map(|id| (id, true));
        let learners = self.learners().into_iter().map(|id| (id, false));
        for (id, is_voter) in voters.chain(learners) {
            let Some(view) = self.peers.view(self.shard, id) else {
                continue;
            };
            has_work |= view.diverged && agreed.is_some();
            let is_newer = |hash: StateHash| agreed.is_none_or(|agreed| hash.index > agreed.index);
            has_work |= is_voter && view.state_hash.is_some_and(is_newer);
        }
        if has_work {
            self.wakeups.judge.notify_one();
        }
    }

    pub(crate) async fn judge_states(self: Arc<Self>) {
        let mut judging: Option<(u64, HashTally)> = None;
        loop {
            self.wakeups.judge.notified().await;
            if self.raft.is_leader() {
                self.repair_others(is_discarded).await;
            }
            let leader = self.leader().filter(|leader| leader.is_self);
            let Some(leader) = leader else {
                judging = None;
                self.agreed.set(None);
                self.split.store(false, Ordering::Relaxed);
                continue;
            };
            if judging
                .as_ref()
                .is_none_or(|(term, _)| *term != leader.term)
            {
                judging = Some((leader.term, HashTally::default()));
            }
            if let Some((_, judge)) = &mut judging {
                self.judge(judge).await;
            }
            if self.agreed.get().is_some() {
                self.repair_others(|view| view.diverged && !is_discarded(view))
                    .await;
            }
        }
    }

    async fn judge(&self, judge: &mut HashTally) {
        let me = self.peers.identity().node_id;
        let voters = self.voters();
        let reports = voters.iter().filter(|&&voter| voter != me);
        let reports = reports.filter_map(|&voter| {
            let hash = self.peers.view(self.shard, voter)?.state_hash?;
            Some((voter, hash))
        });
        for (voter, hash) in reports {
            judge.hear(voter, hash);
            if let Some(own) = self.state.hash_at(hash.index) {
                judge.hear(me, own);
            }
        }
        match judge.verdict(&voters) {
            Some(HashVerdict::MajorityHash(agreed)) => {
                self.split.store(false, Ordering::Relaxed);
                self.agreed.set(Some(agreed));
                if self.compare(agreed) {
                    let _ = self.hand_over(None).await;
                }
            }
            Some(HashVerdict::Split { index }) => {
                self.agreed.set(None);
                if !self.split.swap(true, Ordering::Relaxed) {
                    tracing::error!(
                        shard = self.shard,
                        index,
                        "the voters' states have diverged with no majority; all keep serving until an operator chooses one to keep and replaces the others"
                    );
                }
            }
            None => {}
        }
    }

    /// Compares the local state with the majority hash in a message from the leader. Ignores
    /// messages from non-members and from leaders of other terms.
    pub(crate) fn check_majority_hash(&self, vote: Option<&peer::Vote>, header: Option<&Header>) {
        let agreed = header.and_then(|header| header.agreed);
        if let Some(agreed) = agreed
            && self.is_from_leader(vote, header)
        {
            self.compare(agreed);
        }
    }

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
        let accepted = vote_to(&self.raft.metrics().borrow_watched().vote);
        is_member && vote.committed && vote.voted_for == Some(header.from) && *vote == accepted
    }

    /// Returns true, and stops serving, if this replica had a different hash at that index.
    fn compare(&self, agreed: StateHash) -> bool {
        let own = self.state.hash_at(agreed.index);
        let differs = own.is_some_and(|own| own.version == agreed.version && own != agreed);
        if differs && self.state.set_diverged() {
            self.remember_divergence();
            tracing::error!(
                shard = self.shard,
                index = agreed.index,
                "this replica has diverged from the majority; it serves no data until it is restored from the leader"
            );
        }
        differs
    }

    fn remember_divergence(&self) {
        let (state, shard) = (self.state.clone(), self.shard);
        let diverged = state.generation();
        // Detached on purpose: it is one write, and the replica stops serving even if it fails.
        drop(task::blocking(move || {
            if let Err(error) = state.remember_divergence(&diverged) {
                tracing::warn!(%error, shard, "cannot persist the divergence marker; it will be lost on restart");
            }
        }));
    }

    /// Returns the other members whose last report satisfies `needs_repair`.
    fn members_to_repair(&self, needs_repair: fn(&PeerView) -> bool) -> Vec<u64> {
        let mut members = self.voters();
        members.extend(self.learners());
        members.retain(|&id| {
            let view = self.peers.view(self.shard, id);
            view.is_some_and(|view| needs_repair(&view))
                && id != self.node_id()
                && !self.peers.is_unreachable(id)
                // A snapshot for a follower that is behind the log repairs it too.
                && !self.pins.is_sending(id)
        });
        members
    }

    /// Repairs replicas one at a time, because each repair needs a checkpoint.
    async fn repair_others(&self, needs_repair: fn(&PeerView) -> bool) {
        for id in self.members_to_repair(needs_repair) {
            if !self.state.is_usable() || !self.members_to_repair(needs_repair).contains(&id) {
                continue;
            }
            if let Err(error) = self.send_repair(id).await {
                tracing::warn!(%error, shard = self.shard, node = id, "cannot repair a replica");
                tokio::time::sleep(REPAIR_PAUSE).await;
            }
        }
    }

    async fn send_repair(&self, id: u64) -> Result<(), SnapshotError> {
        let Some(member) = self.peers.member(id) else {
            return Ok(());
        };
        tracing::warn!(
            shard = self.shard,
            node = id,
            "sending a snapshot to a diverged or discarded replica"
        );
        // A replica that discards its state accepts no entries, and resumes from its log afterwards.
        let matched = self.matched().into_iter().find(|&(of, _)| of == id);
        let pinned = self.pins.pin(id, matched.map_or(0, |(_, index)| index));
        let vote = self.raft.metrics().borrow_watched().vote;
        let client = self
            .peers
            .replica_client(&member.peer_address, ChannelPurpose::Bulk);
        let header = peer::SnapshotHeader {
            header: Some(self.header(id)),
            vote: Some(vote_to(&vote)),
            repair: true,
            ..Default::default()
        };
        let mut sending = pin!(
            self.snapshots
                .send(&self.state, client, header, REPAIR_TIMEOUT)
        );
        let response = loop {
            match tokio::time::timeout(REPAIR_PROGRESS_AFTER, &mut sending).await {
                Ok(sent) => break sent?,
                Err(_) => self.monitor.transferring(id, self.clock.monotonic()),
            }
        };
        self.peers.heard(self.shard, id, response.header.as_ref());
        pinned.arrived();
        Ok(())
    }
}

/// Returns true if the peer reports that it has given up its state.
fn is_discarded(view: &PeerView) -> bool {
    view.diverged && view.applied_index == 0
}
