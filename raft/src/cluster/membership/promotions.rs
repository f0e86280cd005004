//! Autopilot: shard 0's leader promotes caught-up learners when there are too few voters, or to
//! replace a dead voter.

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
    time::Duration,
};

use holdfast_proto::peer::{Member, PromoteMember, RosterRecord, command::Op};
use parking_lot::Mutex;

use super::rules;
use crate::{
    cluster::{
        local::{LocalNode, OpenReplicas},
        propose::propose,
        reports::{
            caught_up::{CaughtUpTracker, entries_behind},
            holders::has_its_shards,
        },
    },
    replica::Replica,
};

pub(crate) struct AutoPromoter {
    local: Arc<LocalNode>,
    caught_up: CaughtUpTracker,
    silent: Mutex<SilentVoters>,
}

/// The voters that shard 0's leader does not hear from, and since when. Observations from earlier
/// terms are discarded, because this node may have been the one that was partitioned.
#[derive(Debug, Default)]
struct SilentVoters {
    term: u64,
    since: HashMap<u64, Duration>,
}

impl SilentVoters {
    /// Records the voters that are silent now, and returns one that has been for at least `dead_after`.
    fn dead(
        &mut self,
        term: u64,
        silent: &BTreeSet<u64>,
        now: Duration,
        dead_after: Duration,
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
        since.find_map(|(&id, &at)| (now.saturating_sub(at) >= dead_after).then_some(id))
    }
}

impl AutoPromoter {
    pub(crate) fn new(local: Arc<LocalNode>) -> Self {
        Self {
            local,
            caught_up: CaughtUpTracker::default(),
            silent: Mutex::default(),
        }
    }

    /// Runs one round. Call it only on shard 0's leader.
    pub(crate) async fn step(&self, opened: &OpenReplicas, first: &Replica, roster: &RosterRecord) {
        if self.local.options().autopilot.promotes {
            self.promote_caught_up(opened, first, roster).await;
        }
        self.replace_dead(opened, first, roster).await;
    }

    /// Promotes a caught-up learner if there are fewer voters than expected, counting dead ones.
    async fn promote_caught_up(
        &self,
        opened: &OpenReplicas,
        first: &Replica,
        roster: &RosterRecord,
    ) {
        if roster.voters.len() >= self.local.expected_voters() as usize {
            return;
        }
        let wanted = &self.local.options().leader_regions;
        let may_vote = |member: &&Member| rules::may_auto_promote(member, roster, wanted);
        for learner in roster.members.iter().filter(may_vote) {
            if !self.is_ready(opened, learner).await {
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

    /// Replaces one voter that has been dead for the configured time with a caught-up learner. The
    /// dead voter stays a learner, so it can replace another voter if it returns.
    async fn replace_dead(&self, opened: &OpenReplicas, first: &Replica, roster: &RosterRecord) {
        let options = self.local.options();
        let Some(dead_after) = options.autopilot.replaces_dead_after else {
            return;
        };
        let Some(term) = first.leads() else {
            return;
        };
        let me = opened.peers.identity().node_id;
        let is_alive = |id: u64| id == me || entries_behind(first, &opened.peers, id).is_some();
        let (alive, silent): (BTreeSet<u64>, BTreeSet<u64>) =
            roster.voters.iter().partition(|id| is_alive(**id));
        let now = first.monotonic();
        let dead = self.silent.lock().dead(term, &silent, now, dead_after);
        let (Some(dead), false) = (dead, first.group().changes_voters()) else {
            return;
        };
        let (learners, mut ready) = (first.learners(), BTreeSet::new());
        for member in &roster.members {
            if learners.contains(&member.id) && self.is_ready(opened, member).await {
                ready.insert(member.id);
            }
        }
        let successor = rules::successor(dead, &alive, &ready, roster, &options.leader_regions);
        if let Some(successor) = successor {
            tracing::warn!(
                dead,
                successor,
                silent_for_s = dead_after.as_secs(),
                "promoting a learner to replace a dead voter"
            );
            promote(first, successor, dead).await;
        }
    }

    /// Returns true if a learner has stayed caught up with shard 0, and has its other shards.
    async fn is_ready(&self, opened: &OpenReplicas, learner: &Member) -> bool {
        let first = opened.routes.first();
        self.caught_up.is_stable(first, &opened.peers, learner.id)
            && has_its_shards(opened, learner.id).await
    }
}

async fn promote(first: &Replica, id: u64, instead_of: u64) {
    let promote = Op::PromoteMember(PromoteMember { id, instead_of });
    if let Err(error) = propose(first, promote).await {
        tracing::warn!(%error, "promoting a learner failed");
    }
}
