//! Who votes without an operator's word, as shard 0's leader sees it: learners that keep up, while
//! there are too few voters or in the place of one that is dead.

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
    time::Duration,
};

use holdfast_proto::peer::{Member, PromoteMember, RosterRecord, command::Op};
use parking_lot::Mutex;

use super::{caught_up::Level, entries_behind, propose, rules};
use crate::{
    cluster::local::{Local, Opened},
    replica::Replica,
};

/// Older members know of no vote that is given to another.
const REPLACES_SINCE_LEVEL: u32 = 6;

pub(super) struct Promotions {
    local: Arc<Local>,
    level: Level,
    silent: Mutex<Silent>,
}

/// Voters that the leader of shard 0 does not hear from, and since when it has noticed. What it saw in
/// another term does not count: it may have been the one that was cut off.
#[derive(Debug, Default)]
struct Silent {
    term: u64,
    since: HashMap<u64, Duration>,
}

impl Silent {
    /// One that has been silent for as long as that.
    fn dead(
        &mut self,
        term: u64,
        silent: &BTreeSet<u64>,
        now: Duration,
        patience: Duration,
    ) -> Option<u64> {
        if term != self.term {
            self.since.clear();
            self.term = term;
        }
        self.since.retain(|id, _| silent.contains(id));
        for &id in silent {
            self.since.entry(id).or_insert(now);
        }
        let mut since = self.since.iter();
        since.find_map(|(&id, &at)| (now.saturating_sub(at) >= patience).then_some(id))
    }
}

impl Promotions {
    pub(super) fn new(local: Arc<Local>) -> Self {
        Self {
            local,
            level: Level::default(),
            silent: Mutex::default(),
        }
    }

    /// Where shard 0 is led.
    pub(super) async fn step(&self, opened: &Opened, first: &Replica, roster: &RosterRecord) {
        if self.local.options().autopilot.promotes {
            self.promote_caught_up(opened, first, roster).await;
        }
        self.replace_dead(opened, first, roster).await;
    }

    /// A learner that keeps up becomes a voter while there are fewer than expected, dead ones
    /// included.
    async fn promote_caught_up(&self, opened: &Opened, first: &Replica, roster: &RosterRecord) {
        if roster.voters.len() >= self.local.options().expect as usize {
            return;
        }
        let wanted = &self.local.options().leader_regions;
        let may_vote = |member: &&Member| rules::may_vote_unasked(member, roster, wanted);
        for learner in roster.members.iter().filter(may_vote) {
            if !self.level.is_lasting(first, &opened.peers, learner.id) {
                continue;
            }
            tracing::info!(
                name = learner.name,
                "promoting a caught-up learner to voter"
            );
            promote(first, learner.id, 0).await;
            return;
        }
    }

    /// A voter that has been dead for as long as is configured gives its vote to a learner that keeps
    /// up, one at a time. It stays a member: should it come back, it is the next one's successor.
    async fn replace_dead(&self, opened: &Opened, first: &Replica, roster: &RosterRecord) {
        let options = self.local.options();
        let Some(patience) = options.autopilot.replaces_dead_after else {
            return;
        };
        let Some(term) = first.leads() else {
            return;
        };
        if first.feature_level() < REPLACES_SINCE_LEVEL {
            return;
        }
        let me = opened.peers.identity().node_id;
        let is_alive = |id: u64| id == me || entries_behind(first, &opened.peers, id).is_some();
        let (alive, silent): (BTreeSet<u64>, BTreeSet<u64>) =
            roster.voters.iter().partition(|id| is_alive(**id));
        let now = first.monotonic();
        let dead = self.silent.lock().dead(term, &silent, now, patience);
        let (Some(dead), false) = (dead, first.changes_voters()) else {
            return;
        };
        let learners = first.learners().into_iter();
        let ready = learners.filter(|&id| self.level.is_lasting(first, &opened.peers, id));
        let successor = rules::successor(
            dead,
            &alive,
            &ready.collect(),
            roster,
            &options.leader_regions,
        );
        if let Some(successor) = successor {
            tracing::warn!(
                dead,
                successor,
                silent_for_s = patience.as_secs(),
                "promoting a learner to replace a dead voter"
            );
            promote(first, successor, dead).await;
        }
    }
}

async fn promote(first: &Replica, id: u64, instead_of: u64) {
    let promote = Op::PromoteMember(PromoteMember { id, instead_of });
    if let Err(error) = propose(first, promote).await {
        tracing::warn!(%error, "promoting a learner failed");
    }
}
