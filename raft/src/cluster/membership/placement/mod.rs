//! Keeps leadership in the preferred regions, and spreads the shards' leaders evenly over the voters
//! there. Each leader decides for its own shards, from an order that all nodes compute alike.

mod order;
mod timers;

use std::{sync::Arc, time::Duration};

use holdfast_proto::peer::{Member, RosterRecord};
use parking_lot::Mutex;

use self::{
    order::LeaderOrder,
    timers::{Transfer, TransferTimers},
};
use super::{entries_behind, health};
use crate::{
    cluster::{
        concurrent::concurrently,
        local::{LocalNode, OpenReplicas},
    },
    replica::Replica,
    runtime::{clock::Deadline, task::every},
    transport::Peers,
};

const CHECK_EVERY: Duration = Duration::from_millis(500);
/// How long an operator's transfer suspends balancing.
const SUSPEND_FOR: Duration = Duration::from_secs(600);
/// How long the other founders leave a shard's first election to its preferred voter. It covers the
/// peer handshake, and grows with the shards because nodes take different times to open them.
const HEAD_START: Duration = Duration::from_secs(2);
const HEAD_START_PER_SHARD: Duration = Duration::from_millis(10);
/// How long a stopping leader waits for its preferred successor before it takes any voter.
const PROBE_TIMEOUT: Duration = Duration::from_millis(200);

pub(crate) struct LeaderPlacement {
    local: Arc<LocalNode>,
    suspension: Mutex<Option<Suspension>>,
}

/// A suspension of balancing. It ends early if a voter leaves, because replacing a member includes
/// a transfer of all shards to its successor.
struct Suspension {
    until: Deadline,
    voters: Vec<u64>,
}

impl LeaderPlacement {
    pub(crate) fn new(local: Arc<LocalNode>) -> Self {
        Self {
            local,
            suspension: Mutex::default(),
        }
    }

    /// In a new cluster with several shards, gives each shard's preferred voter a head start in the
    /// first election.
    pub(crate) fn stagger_first_elections(&self, founders: &[Member]) {
        let order = LeaderOrder::new(founders, self.regions());
        let shards = self.local.shards();
        let later = self.local.clock().monotonic() + HEAD_START + HEAD_START_PER_SHARD * shards;
        for group in self.local.replicas() {
            let preferred = order.of_shard(group.shard()).first().copied();
            let yields = shards > 1
                && group.log_last_index() == 0
                && preferred.is_some_and(|voter| voter != group.node_id());
            if yields {
                group.campaign().hold_back(later);
            }
        }
    }

    /// Transfers the shards that another voter should lead, for as long as the node runs.
    pub(crate) async fn keep(self: Arc<Self>) {
        let opened = self.local.until_opened().await;
        if self.local.shards() == 1 && self.regions().is_empty() {
            return;
        }
        let mut timers = TransferTimers::default();
        let mut every = every(CHECK_EVERY);
        loop {
            every.tick().await;
            let fit = self.fit_transfers(opened);
            let due = timers.take_due(self.local.clock().monotonic(), &fit);
            concurrently(due.into_iter().map(|due| attempt(opened, due))).await;
        }
    }

    /// Suspends balancing on this node. The preferred regions still apply.
    pub(crate) fn suspend_balancing(&self) {
        *self.suspension.lock() = Some(Suspension {
            until: self.local.clock().deadline(SUSPEND_FOR),
            voters: self.roster().voters.clone(),
        });
    }

    /// Transfers every shard that this node leads. With several shards, each goes to the voter that
    /// balancing would choose, so that it does not move twice.
    pub(crate) async fn hand_over_all(&self) {
        let Some(opened) = self.local.opened() else {
            return;
        };
        let order = LeaderOrder::of_roster(&self.roster(), self.regions());
        let mut transfers = Vec::new();
        for group in opened.replicas() {
            let leads = group.leader().is_some_and(|leader| leader.is_self);
            if !leads || group.voters().len() < 2 {
                continue;
            }
            let mut voters = order.of_shard(group.shard()).into_iter();
            let preferred = voters.find(|&voter| is_fit(group, &opened.peers, voter));
            let preferred = preferred.filter(|_| self.local.shards() > 1);
            transfers.push(hand_over(group, preferred));
        }
        concurrently(transfers).await;
    }

    /// Returns the transfers to better voters that are fit to lead now, by shard and best first.
    fn fit_transfers(&self, opened: &OpenReplicas) -> Vec<Transfer> {
        if self.local.is_stopping() {
            return Vec::new();
        }
        let (peers, roster) = (&opened.peers, self.roster());
        let order = LeaderOrder::of_roster(&roster, self.regions());
        let balances = self.local.shards() > 1 && !self.is_suspended(&roster);
        let mut transfers = Vec::new();
        for group in opened.replicas().filter(|group| group.leads().is_some()) {
            for voter in order.before(group.shard(), group.node_id(), balances) {
                if is_fit(group, peers, voter) && !group.changes_voters() {
                    transfers.push(Transfer {
                        shard: group.shard(),
                        voter,
                        session: peers.roster().session(voter),
                    });
                }
            }
        }
        transfers
    }

    fn is_suspended(&self, roster: &RosterRecord) -> bool {
        let suspension = self.suspension.lock();
        suspension.as_ref().is_some_and(|suspension| {
            let mut voters = suspension.voters.iter();
            !suspension.until.has_passed() && voters.all(|voter| roster.voters.contains(voter))
        })
    }

    fn regions(&self) -> &[String] {
        &self.local.options().leader_regions
    }

    fn roster(&self) -> Arc<RosterRecord> {
        let first = self.local.replica(0);
        first
            .map(|first| first.state().roster())
            .unwrap_or_default()
    }
}

/// Returns true if another voter is alive and caught up, and neither its disk nor its state would
/// make it a worse leader than this node.
fn is_fit(group: &Replica, peers: &Peers, voter: u64) -> bool {
    let slow_sync = health::SLOW_SYNC.max(peers.sync_time() * 2);
    let view = peers.view(group.shard(), voter);
    voter != group.node_id()
        && entries_behind(group, peers, voter).is_some_and(|lag| !health::is_behind(lag))
        && view.is_some_and(|view| !view.log_is_short && view.sync_time < slow_sync)
        && group.is_fit_to_lead(voter)
        && group.voters().contains(&voter)
}

async fn attempt(opened: &OpenReplicas, transfer: Transfer) {
    let Transfer { shard, voter, .. } = transfer;
    let Some(group) = opened.replica(shard) else {
        return;
    };
    let leader = group.hand_over(Some(voter)).await;
    if leader == Some(voter) {
        tracing::info!(shard, leader, "transferred leadership to a preferred voter");
    } else {
        tracing::warn!(shard, voter, leader, "leadership transfer failed");
    }
}

/// Transfers leadership to `preferred` if it is willing, and otherwise to any voter.
async fn hand_over(group: &Replica, preferred: Option<u64>) {
    let mut successor = None;
    if let Some(voter) = preferred {
        let probe = tokio::time::timeout(PROBE_TIMEOUT, group.campaign().could_lead(voter));
        successor = matches!(probe.await, Ok(true)).then_some(voter);
    }
    group.hand_over(successor).await;
}
