//! Reports the shard's leader, waits for leader changes and transfers leadership.

pub(crate) mod outage;

use std::{cmp::Reverse, sync::atomic::Ordering, time::Duration};

use holdfast_proto::v1::Role;
use openraft::{ServerState, type_config::async_runtime::watch::WatchReceiver};
use tokio::sync::watch;

use super::Replica;
use crate::{
    consensus::{
        election::timeouts::{RaftTimeouts, is_slower},
        leadership::Leader,
        types::LogId,
    },
    runtime::clock::Deadline,
};

/// The pause between two attempts to reach the leader.
pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(15);
/// The timeout of each phase of a leadership transfer.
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

    /// Watches the term that this node leads, which is set once all earlier entries are applied.
    /// Refreshes, sweeps and ticks run only while it is set.
    pub fn watch_leads(&self) -> watch::Receiver<Option<u64>> {
        self.leads.subscribe()
    }

    /// Calls `changed` now and whenever the group's members or leader change, until the replica stops.
    pub(crate) async fn on_group_change(&self, changed: impl Fn()) {
        let (mut server, mut leads) = (self.raft.server_metrics(), self.watch_leads());
        let mut is_running = true;
        while is_running {
            changed();
            is_running = tokio::select! {
                result = server.changed() => result.is_ok(),
                result = leads.changed() => result.is_ok(),
            };
        }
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

    /// Returns a cached `role`, for responses. `role` takes a lock that Raft holds on every write.
    pub fn noted_role(&self) -> Role {
        Role::try_from(self.noted_role.load(Ordering::Acquire)).unwrap_or_default()
    }

    pub(crate) fn note_role(&self) {
        self.noted_role.store(self.role().into(), Ordering::Release);
    }

    /// Returns the leader, waiting up to `within` for one to be elected.
    pub async fn some_leader(&self, within: Duration) -> Option<Leader> {
        let mut leader = self.watch_leader();
        let elected = leader.wait_for(Option::is_some);
        let elected = tokio::time::timeout(within, elected).await.ok()?.ok()?;
        *elected
    }

    /// Resolves when a different leader, or a different term, is known.
    pub async fn another_leader(&self, than: Leader) {
        let mut leader = self.watch_leader();
        let another = |leader: &Option<Leader>| leader.is_some_and(|leader| leader != than);
        if leader.wait_for(another).await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Resolves when this replica no longer considers `leader` the leader.
    pub async fn leader_is_gone(&self, leader: Leader) {
        let mut watched = self.watch_leader();
        let leads = |now: Leader| (now.id, now.term) == (leader.id, leader.term);
        while self.leader().is_some_and(leads) {
            if watched.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    /// Pauses briefly before a retry. Ends early if a leader appears.
    pub async fn next_leader(&self, deadline: &Deadline) {
        let mut leader = self.watch_leader();
        // The known leader was already tried, so only a change ends the pause.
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

    /// Transfers leadership to `to`, or else to the best placed voter, and waits briefly for it
    /// to take over. Returns the new leader.
    pub async fn hand_over(&self, to: Option<u64>) -> Option<u64> {
        self.transfer_leadership(to, true).await
    }

    /// Like [`hand_over`](Self::hand_over), for a leader that can stay: it never chooses a voter that
    /// recently failed to replicate.
    pub(crate) async fn offer_leadership(&self, to: u64) -> Option<u64> {
        self.transfer_leadership(Some(to), false).await
    }

    async fn transfer_leadership(&self, to: Option<u64>, is_required: bool) -> Option<u64> {
        let to = tokio::time::timeout(HAND_OVER, self.successor(to, is_required))
            .await
            .ok()?;
        self.raft.trigger().transfer_leader(to).await.ok()?;
        let mut leader = self.watch_leader();
        let taken = leader.wait_for(|leader| leader.is_some_and(|leader| !leader.is_self));
        // This node reports its successor only after it has synced the new vote.
        let own = RaftTimeouts::new(self.peers.completed_sync_time(), Duration::ZERO);
        tokio::time::timeout(own.response_timeout(HAND_OVER), taken)
            .await
            .ok()?
            .ok()
            .and_then(|leader| leader.map(|leader| leader.id))
    }

    /// Waits for a voter that can take over. A transfer stops writes even if the target refuses, as it
    /// does if it has just started or lacks log entries; then the first voter to campaign is elected.
    async fn successor(&self, to: Option<u64>, is_required: bool) -> u64 {
        let last = self.campaign.last_log_id();
        // The first round prefers a voter that has not failed as leader.
        let mut insists = false;
        loop {
            let candidates = to.map_or_else(|| self.best_voters(), |to| vec![to]);
            for voter in candidates {
                if self.has_log_until(voter, last)
                    && self.campaign.probe_successor(voter, insists).await
                {
                    return voter;
                }
            }
            insists = is_required;
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// Returns true if this leader knows that the voter's log reaches `last`.
    fn has_log_until(&self, voter: u64, last: Option<LogId>) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let heard = metrics.replication.as_ref().and_then(|of| of.get(&voter));
        heard.is_some_and(|matched| *matched >= last)
    }

    /// Returns the other voters: first those that reach the most members, then those without a slow
    /// disk, and then the most up to date.
    fn best_voters(&self) -> Vec<u64> {
        let (me, quorum_sync) = (self.node_id(), self.pace().sync);
        let mut ranked = Vec::new();
        for (voter, cut_off) in self.peers.cut_off(&self.voters()) {
            let view = self.peers.view(self.shard, voter);
            if let Some(view) = view.filter(|view| voter != me && !view.diverged) {
                let is_slow = is_slower(view.sync_time, quorum_sync);
                let progress = Reverse((view.applied_index, view.heard_at));
                ranked.push((cut_off.at_least, is_slow, progress, voter));
            }
        }
        ranked.sort_unstable();
        ranked.into_iter().map(|(.., voter)| voter).collect()
    }
}
