//! Who leads the shard, and the waits for whoever leads next.

use std::{sync::atomic::Ordering, time::Duration};

use holdfast_proto::v1::Role;
use openraft::{ServerState, type_config::async_runtime::watch::WatchReceiver};
use tokio::sync::watch;

use super::Replica;
use crate::{
    consensus::{leadership::Leader, types::LogId},
    runtime::clock::Deadline,
};

/// Between two tries at whoever leads.
const RETRY_PAUSE: Duration = Duration::from_millis(15);
/// How long a voter that was asked to may take to lead.
const HAND_OVER: Duration = Duration::from_secs(2);

impl Replica {
    pub fn leader(&self) -> Option<Leader> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let id = self.peers.identity().node_id;
        if metrics.state == ServerState::Leader {
            let term = metrics.current_term;
            let has_lease = self.leader_clock.has_lease(term, self.clock.monotonic());
            return has_lease.then_some(Leader {
                id,
                term,
                is_self: true,
            });
        }
        let heard = self.leader_clock.heard()?;
        (heard.leader != id && heard.term >= metrics.current_term).then_some(Leader {
            id: heard.leader,
            term: heard.term,
            is_self: false,
        })
    }

    pub fn watch_leader(&self) -> watch::Receiver<Option<Leader>> {
        self.leader.subscribe()
    }

    /// The term this node leads, once everything before it is applied: what refreshing, sweeping
    /// and ticking go by.
    pub fn watch_leads(&self) -> watch::Receiver<Option<u64>> {
        self.leads.subscribe()
    }

    pub fn leads(&self) -> Option<u64> {
        *self.leads.borrow()
    }

    pub fn term(&self) -> u64 {
        self.raft.metrics().borrow_watched().current_term
    }

    pub fn role(&self) -> Role {
        match self.raft.server_metrics().borrow_watched().state {
            ServerState::Leader => Role::Leader,
            ServerState::Learner => Role::Learner,
            _ => Role::Voter,
        }
    }

    /// The same as of a moment ago, for answers: `role` takes a lock that Raft holds with each write.
    pub fn noted_role(&self) -> Role {
        Role::try_from(self.noted_role.load(Ordering::Acquire)).unwrap_or_default()
    }

    pub(super) fn note_role(&self) {
        self.noted_role.store(self.role().into(), Ordering::Release);
    }

    /// Whoever leads, or is the first to within that time.
    pub async fn some_leader(&self, within: Duration) -> Option<Leader> {
        let mut leader = self.watch_leader();
        let elected = leader.wait_for(Option::is_some);
        let elected = tokio::time::timeout(within, elected).await.ok()?.ok()?;
        *elected
    }

    /// Resolves when another leader, or another term of the same, is known.
    pub async fn another_leader(&self, than: Leader) {
        let mut leader = self.watch_leader();
        let another = |leader: &Option<Leader>| leader.is_some_and(|leader| leader != than);
        if leader.wait_for(another).await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Resolves when this one does not lead any more, as far as is known here.
    pub async fn leader_is_gone(&self, leader: Leader) {
        let mut watched = self.watch_leader();
        let leads = |now: Leader| (now.id, now.term) == (leader.id, leader.term);
        while self.leader().is_some_and(leads) {
            if watched.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    /// The pause before whoever leads is tried again: a moment, or less if a leader comes up.
    pub async fn next_leader(&self, deadline: &Deadline) {
        let mut leader = self.watch_leader();
        // What is known already was tried: only news ends it, or this would be no pause.
        let news = async {
            while leader.changed().await.is_ok() {
                if leader.borrow_and_update().is_some() {
                    return;
                }
            }
            std::future::pending::<()>().await;
        };
        let _ = deadline.at_most(RETRY_PAUSE).limit(news).await;
    }

    /// Hands leadership to that voter, or to the one that is furthest, and waits a moment for it to
    /// take over.
    pub async fn hand_over(&self, to: Option<u64>) -> Option<u64> {
        let to = tokio::time::timeout(HAND_OVER, self.successor(to))
            .await
            .ok()?;
        self.raft.trigger().transfer_leader(to).await.ok()?;
        let mut leader = self.watch_leader();
        let taken = leader.wait_for(|leader| leader.is_some_and(|leader| !leader.is_self));
        tokio::time::timeout(HAND_OVER, taken)
            .await
            .ok()?
            .ok()
            .and_then(|leader| leader.map(|leader| leader.id))
    }

    /// The voter that is to lead next, once it can. A leader that hands over takes no more writes,
    /// whether the other takes over or refuses, as one does that has just started, or lacks what is
    /// in the log: then whoever stands first is elected.
    async fn successor(&self, to: Option<u64>) -> u64 {
        let last = self.campaign.last_log_id();
        loop {
            let candidates = to.map_or_else(|| self.furthest_voters(), |to| vec![to]);
            for voter in candidates {
                if self.has_log_until(voter, last) && self.campaign.could_lead(voter).await {
                    return voter;
                }
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// As far as the leader, this one, has heard.
    fn has_log_until(&self, voter: u64, last: Option<LogId>) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let heard = metrics.replication.as_ref().and_then(|of| of.get(&voter));
        heard.is_some_and(|matched| *matched >= last)
    }

    fn furthest_voters(&self) -> Vec<u64> {
        let me = self.peers.identity().node_id;
        let others = self.voters().into_iter().filter(|&voter| voter != me);
        let mut seen: Vec<_> = others
            .filter_map(|voter| Some((self.peers.view(self.shard, voter)?, voter)))
            .filter(|(view, _)| !view.diverged)
            .map(|(view, voter)| (view.applied_index, view.heard_at, voter))
            .collect();
        seen.sort_unstable_by(|a, b| b.cmp(a));
        seen.into_iter().map(|(.., voter)| voter).collect()
    }
}
