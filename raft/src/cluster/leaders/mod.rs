//! Keeps leadership with voters that reach all members and have no slow disk. Among those, it prefers
//! the leader regions and spreads the shards evenly. Each leader decides for its own shards, from an
//! order that all nodes compute alike.

mod merit;
mod order;
mod timers;

use std::{borrow::Cow, collections::BTreeMap, sync::Arc, time::Duration};

use holdfast_proto::peer::{Member, RosterRecord};
use parking_lot::Mutex;

use self::{
    merit::{Merit, Motive},
    order::LeaderOrder,
    timers::{Transfer, TransferTimers},
};
use super::reports::{caught_up::entries_behind, health};
use crate::{
    cluster::{
        concurrent::concurrently,
        local::{LocalNode, OpenReplicas},
    },
    consensus::timeouts::is_slower,
    replica::{Replica, first_state},
    runtime::{clock::Deadline, task::every},
    transport::{Peers, reachability::CutOffBounds},
};

const CHECK_EVERY: Duration = Duration::from_millis(250);
/// How long an operator's transfer suspends balancing.
const SUSPEND_FOR: Duration = Duration::from_secs(600);
/// How long the other founders leave a shard's first election to its preferred voter. It covers the
/// peer handshake, and grows with the shards because nodes take different times to open them.
const HEAD_START: Duration = Duration::from_secs(2);
const HEAD_START_PER_SHARD: Duration = Duration::from_millis(10);
/// How long a stopping leader waits for its preferred successor before it takes any voter.
const PROBE_TIMEOUT: Duration = Duration::from_millis(200);

pub(crate) struct LeaderBalancer {
    local: Arc<LocalNode>,
    suspension: Mutex<Option<Suspension>>,
}

/// A suspension of balancing. It ends early if a voter leaves, because replacing a member includes
/// a transfer of all shards to its successor.
struct Suspension {
    until: Deadline,
    voters: Vec<u64>,
}

impl LeaderBalancer {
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
        for group in self.local.held().iter() {
            let preferred = order.of_shard(group.shard()).first().copied();
            let yields = shards > 1
                && group.log_last_index() <= first_state::LAST_ENTRY.index
                && preferred.is_some_and(|voter| voter != group.node_id());
            if yields {
                group.campaign().hold_back(later);
            }
        }
    }

    /// Transfers the shards that another voter should lead, for as long as the node runs.
    pub(crate) async fn keep(self: Arc<Self>) {
        let opened = self.local.until_opened().await;
        let mut timers = TransferTimers::default();
        let mut every = every(CHECK_EVERY);
        loop {
            every.tick().await;
            let fit = self.fit_transfers(opened);
            let round_trip = opened.routes.first().pace().round_trip;
            let due = timers.take_due(self.local.clock().monotonic(), round_trip, &fit);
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
        let (peers, roster) = (&opened.peers, self.roster());
        let order = LeaderOrder::of_roster(&roster, self.regions());
        let cut_off = peers.cut_off(&roster.voters);
        let (held, mut transfers) = (opened.routes.held(), Vec::new());
        for group in held.iter() {
            let leads = group.leader().is_some_and(|leader| leader.is_self);
            if !leads || group.voters().len() < 2 {
                continue;
            }
            let cut_off = cut_off_in(group, peers, &roster, &cut_off);
            let preferred = best_successor(group, peers, &order, &cut_off);
            let preferred = preferred.filter(|_| self.local.shards() > 1);
            transfers.push(hand_over(group, preferred));
        }
        concurrently(transfers).await;
    }

    /// Returns the first voter that the order prefers to a shard's `leader`, whether or not it is fit.
    pub(crate) fn preferred_over(&self, shard: u32, leader: u64) -> Option<u64> {
        let roster = self.roster();
        let order = LeaderOrder::of_roster(&roster, self.regions());
        let balances = self.local.shards() > 1 && !self.is_suspended(&roster);
        order.before(shard, leader, balances).first().copied()
    }

    /// Returns the transfers to better voters that are fit to lead now, by shard and best first.
    fn fit_transfers(&self, opened: &OpenReplicas) -> Vec<Transfer> {
        if self.local.is_stopping() {
            return Vec::new();
        }
        let (peers, roster) = (&opened.peers, self.roster());
        let order = LeaderOrder::of_roster(&roster, self.regions());
        let balances = self.local.shards() > 1 && !self.is_suspended(&roster);
        let cut_off = peers.cut_off(&roster.voters);
        let sync_time = peers.completed_sync_time();
        let mut transfers = Vec::new();
        for group in opened
            .routes
            .held()
            .iter()
            // A new member copies the leader, so an operator's choice among split states must stand.
            .filter(|group| group.leads().is_some() && !group.states_are_split())
        {
            let cut_off = cut_off_in(group, peers, &roster, &cut_off);
            let Some(&own_cut_off) = cut_off.get(&group.node_id()) else {
                continue;
            };
            let own = Merit {
                cut_off: own_cut_off,
                sync_time,
            };
            let earlier = order.before(group.shard(), group.node_id(), balances);
            for (voter, merit) in ranked(group, peers, &order, &cut_off) {
                let has_quorum = merit.cut_off.at_least.voters * 2 < cut_off.len();
                if let Some(motive) =
                    own.yields_to(merit, earlier.contains(&voter), group.pace().sync)
                    && has_quorum
                    && is_fit(group, peers, voter, motive)
                    && !group.group().changes_voters()
                {
                    transfers.push(Transfer {
                        shard: group.shard(),
                        voter,
                        session: peers.roster().session(voter),
                        motive,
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
        let first = self.local.first();
        first
            .map(|first| first.state().roster())
            .unwrap_or_default()
    }
}

/// Returns how many members each of a shard's voters cannot reach. For a placed shard, every member that
/// is not one of its voters counts as a learner. Other shards use the cluster-wide counts, `of_cluster`.
fn cut_off_in<'a>(
    group: &Replica,
    peers: &Peers,
    roster: &RosterRecord,
    of_cluster: &'a BTreeMap<u64, CutOffBounds>,
) -> Cow<'a, BTreeMap<u64, CutOffBounds>> {
    let map = roster.placement.as_ref();
    match map.and_then(|map| map.shard(group.shard())) {
        Some(_) => Cow::Owned(peers.cut_off(&group.voters())),
        None => Cow::Borrowed(of_cluster),
    }
}

/// Returns the voter that should take over a shard without placement from this node.
pub(super) fn successor_in_roster(
    group: &Replica,
    peers: &Peers,
    roster: &RosterRecord,
    leader_regions: &[String],
) -> Option<u64> {
    let order = LeaderOrder::of_roster(roster, leader_regions);
    best_successor(group, peers, &order, &peers.cut_off(&roster.voters))
}

fn best_successor(
    group: &Replica,
    peers: &Peers,
    order: &LeaderOrder,
    cut_off: &BTreeMap<u64, CutOffBounds>,
) -> Option<u64> {
    let ranked = ranked(group, peers, order, cut_off);
    let mut voters = ranked.into_iter().map(|(voter, _)| voter);
    voters.find(|&voter| is_fit(group, peers, voter, Motive::Preference))
}

/// Returns the other voters that have responded, best first.
fn ranked(
    group: &Replica,
    peers: &Peers,
    order: &LeaderOrder,
    cut_off: &BTreeMap<u64, CutOffBounds>,
) -> Vec<(u64, Merit)> {
    let with_merit = |voter: u64| {
        let merit = Merit {
            cut_off: *cut_off.get(&voter)?,
            sync_time: peers.view(group.shard(), voter)?.sync_time,
        };
        (voter != group.node_id()).then_some((voter, merit))
    };
    let mut voters = order.of_shard(group.shard());
    // A voter that a move is about to replace comes last, but may be the only one that reaches all.
    let mut leaving = group.voters();
    leaving.retain(|voter| !voters.contains(voter));
    voters.extend(leaving);
    let mut ranked: Vec<(u64, Merit)> = voters.into_iter().filter_map(with_merit).collect();
    let quorum_sync = group.pace().sync;
    ranked.sort_by_key(|(_, merit)| {
        (
            merit.cut_off.at_least,
            is_slower(merit.sync_time, quorum_sync),
        )
    });
    ranked
}

/// Returns true if another voter is alive and caught up, and neither its space nor its state would
/// make it a worse leader than this node.
fn is_fit(group: &Replica, peers: &Peers, voter: u64, motive: Motive) -> bool {
    let Some(view) = peers.view(group.shard(), voter) else {
        return false;
    };
    let is_sound = match motive {
        // A voter at its quota refuses values under any leader, and deletes still have to get through.
        Motive::VoterLinks | Motive::LearnerLinks => !view.diverged && !view.file_system_is_full,
        Motive::Preference => group.quotas().disks.is_fit_to_lead(voter),
    };
    is_sound
        && !view.log_is_short
        && entries_behind(group, peers, voter).is_some_and(|lag| !health::is_behind(lag))
        && group.voters().contains(&voter)
}

async fn attempt(opened: &OpenReplicas, transfer: Transfer) {
    let Transfer {
        shard,
        voter,
        motive,
        ..
    } = transfer;
    let Some(group) = opened.replica(shard) else {
        return;
    };
    let leader = group.offer_leadership(voter).await;
    if leader != Some(voter) {
        tracing::warn!(shard, voter, leader, "leadership transfer failed");
    } else if motive != Motive::Preference {
        tracing::warn!(
            shard,
            leader,
            "transferred leadership to a voter that reaches more members; check this node's network"
        );
    } else {
        tracing::info!(shard, leader, "transferred leadership to a preferred voter");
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
