//! Reports the shard's leader and transfers leadership. `replica::watcher` publishes each change, and
//! `outage` measures the time without a leader.

pub(crate) mod outage;

use std::{
    cmp::Reverse,
    sync::{
        Arc,
        atomic::{AtomicI32, AtomicU64, Ordering},
    },
    time::Duration,
};

use holdfast_proto::v1::Role;
use openraft::ServerState;
use tokio::sync::watch;

use self::outage::OutageTracker;
use super::group::RaftGroup;
use crate::consensus::{
    election::campaign::Campaign,
    leadership::{Leader, LeaderClock},
    timeouts::{RaftTimeouts, is_slower},
    types::LogId,
};

/// The pause between two attempts to reach the leader.
pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(15);
/// The timeout of each phase of a leadership transfer.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) struct Leadership {
    pub(super) group: Arc<RaftGroup>,
    pub(super) leader_clock: Arc<LeaderClock>,
    pub(super) campaign: Arc<Campaign>,
    pub(super) leader: watch::Sender<Option<Leader>>,
    /// The term that this node leads, once it has applied all earlier entries.
    leads: watch::Sender<Option<u64>>,
    /// That term plus one, or 0. Hits ask for it, and must not contend for the channel's lock.
    leads_word: AtomicU64,
    /// The `Role` as of the last change that Raft reported.
    pub(super) role: AtomicI32,
    pub(super) outage: OutageTracker,
}

impl Leadership {
    pub(super) fn new(
        group: Arc<RaftGroup>,
        leader_clock: Arc<LeaderClock>,
        campaign: Arc<Campaign>,
    ) -> Self {
        Self {
            leader: watch::Sender::new(None),
            leads: watch::Sender::new(None),
            leads_word: AtomicU64::new(0),
            role: AtomicI32::new(group.role().into()),
            outage: OutageTracker::new(group.clock.monotonic()),
            group,
            leader_clock,
            campaign,
        }
    }

    pub(super) fn leader(&self) -> Option<Leader> {
        let id = self.group.node_id();
        self.group.metrics(|metrics| {
            let term = metrics.current_term;
            if metrics.state == ServerState::Leader {
                let now = self.group.clock.monotonic();
                let is_self = self.leader_clock.has_lease(term, now);
                return is_self.then_some(Leader { id, term, is_self });
            }
            let heard = self.leader_clock.heard()?;
            (heard.leader != id && heard.term >= term).then_some(Leader {
                id: heard.leader,
                term: heard.term,
                is_self: false,
            })
        })
    }

    pub(super) fn watch_leader(&self) -> watch::Receiver<Option<Leader>> {
        self.leader.subscribe()
    }

    pub(super) fn leads(&self) -> Option<u64> {
        self.leads_word.load(Ordering::Acquire).checked_sub(1)
    }

    pub(super) fn set_leads(&self, term: Option<u64>) {
        // The store is under the channel's lock, so that no watcher sees the two disagree.
        self.leads.send_modify(|leads| {
            let word = term.map_or(0, |term| term + 1);
            self.leads_word.store(word, Ordering::Release);
            *leads = term;
        });
    }

    pub(super) fn watch_leads(&self) -> watch::Receiver<Option<u64>> {
        self.leads.subscribe()
    }

    /// Waits until this node leads and has applied all earlier entries.
    pub(super) async fn until_leading(&self) {
        // The sender lives as long as `self`.
        let _ = self.watch_leads().wait_for(Option::is_some).await;
    }

    pub(super) fn cached_role(&self) -> Role {
        Role::try_from(self.role.load(Ordering::Acquire)).unwrap_or_default()
    }

    /// Calls `changed` now and whenever the group's members or leader change, until the replica stops.
    pub(crate) async fn on_group_change(&self, changed: impl Fn()) {
        let mut changes = self.group.watch();
        let mut leads = self.watch_leads();
        let mut is_running = true;
        while is_running {
            changed();
            is_running = tokio::select! {
                result = changes.changed() => result.is_ok(),
                result = leads.changed() => result.is_ok(),
            };
        }
    }

    /// Transfers leadership, and returns the new leader. Unless the transfer `is_required`, it never
    /// chooses a voter that recently failed to replicate.
    pub(crate) async fn transfer(&self, to: Option<u64>, is_required: bool) -> Option<u64> {
        let to = tokio::time::timeout(TRANSFER_TIMEOUT, self.successor(to, is_required))
            .await
            .ok()?;
        // A transfer cannot be undone, and its request would not be sent.
        if self.group.peers.is_stalled() {
            return None;
        }
        self.group.raft.trigger().transfer_leader(to).await.ok()?;
        let mut leader = self.watch_leader();
        let succeeded = leader.wait_for(|leader| leader.is_some_and(|leader| !leader.is_self));
        // This node reports its successor only after it has synced the new vote.
        let own = RaftTimeouts::new(self.group.peers.completed_sync_time(), Duration::ZERO);
        tokio::time::timeout(own.response_timeout(TRANSFER_TIMEOUT), succeeded)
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
        self.group.metrics(|metrics| {
            let matched = metrics.replication.as_ref().and_then(|of| of.get(&voter));
            matched.is_some_and(|matched| *matched >= last)
        })
    }

    /// Returns the other voters: first those that reach the most members, then those without a slow
    /// disk, and then the most up to date.
    fn best_voters(&self) -> Vec<u64> {
        let (me, quorum_sync) = (self.group.node_id(), self.leader_clock.pace().sync);
        let mut ranked = Vec::new();
        for (voter, cut_off) in self.group.peers.cut_off(&self.group.voters()) {
            let view = self.group.view(voter);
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
