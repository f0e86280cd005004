//! Detects health problems of this node, and of the followers in the shards that it leads. A voter
//! that responds but makes no progress is unhealthy.
//!
//! These functions must be called regularly, because they also feed the `StallTracker`.

use std::time::Duration;

use holdfast_proto::{
    peer::{Accusation, ShardPlacement},
    v1::{NodeProblem, ProblemKind},
    verdict::Condition,
};

use super::caught_up::CAUGHT_UP_ENTRIES;
use crate::{
    cluster::{
        local::{LocalNode, OpenReplicas},
        succession,
    },
    replica::Replica,
};

/// A replica that is behind and has made no progress for this long is stuck.
const STUCK_AFTER: Duration = Duration::from_secs(3);
/// A follower that the leader has not heard from for this long is unresponsive.
const SILENT_AFTER: Duration = Duration::from_secs(2);
/// Syncs this slow are reported, because acknowledgements and elections wait for them.
pub(crate) const SLOW_SYNC: Duration = Duration::from_millis(500);
const FULL_PERMILLE: u32 = 1000;

/// Describes this node's own problems.
pub(crate) fn own_problems(local: &LocalNode, opened: &OpenReplicas) -> Vec<NodeProblem> {
    let mut problems: Vec<_> = local.retirement().into_iter().collect();
    problems.extend(succession::problems(local));
    let peers = &opened.peers;
    if peers.is_stalled() && peers.members().len() > 1 {
        problems.push(NodeProblem::suspension(peers.file_system_is_full()));
    } else if peers.disk_used_permille() >= FULL_PERMILLE || peers.file_system_is_full() {
        let text = "its disk is full; values are refused until space is freed";
        problems.push(NodeProblem::new(ProblemKind::DiskFull, text));
    }
    let sync_time = peers.sync_time();
    if sync_time >= SLOW_SYNC {
        let ms = sync_time.as_millis();
        let text = format!("its disk is slow: a log sync takes {ms} ms");
        problems.push(NodeProblem::new(ProblemKind::DiskSlow, text));
    }
    let now = local.clock().monotonic();
    for replica in opened.routes.serving().iter() {
        let shard = replica.shard();
        if let Some(cause) = local.catch_up().cause(shard) {
            let problem = format!("it cannot catch up with shard {shard}: {cause}");
            problems.push(NodeProblem::of_condition(Condition::ReplicaStuck, problem));
        }
        problems.extend(of_replica(local, opened, replica, now));
    }
    problems
}

fn of_replica(
    local: &LocalNode,
    opened: &OpenReplicas,
    replica: &Replica,
    now: Duration,
) -> Option<NodeProblem> {
    let shard = replica.shard();
    if replica.log_is_short() {
        let text = format!(
            "its log of shard {shard} lost entries that it had acknowledged; it does not vote until it has recovered them"
        );
        return Some(NodeProblem::new(ProblemKind::LostLog, text));
    }
    if replica.is_diverged() {
        let text = format!(
            "its state of shard {shard} has diverged from the majority; it serves no data until it is restored from the leader"
        );
        return Some(NodeProblem::new(ProblemKind::Diverged, text));
    }
    if replica.is_discarded() {
        let text = format!(
            "it gave up its state of shard {shard} to make room for a snapshot; it serves no data until that is installed"
        );
        return Some(NodeProblem::new(ProblemKind::StateDiscarded, text));
    }
    if replica.states_are_split() {
        let text = format!(
            "the voters' states of shard {shard} have diverged with no majority; choose one voter to keep and replace the others"
        );
        return Some(NodeProblem::new(ProblemKind::StatesSplit, text));
    }
    if replica.must_catch_up() {
        let text = format!("it has not caught up with shard {shard} since it joined");
        return Some(NodeProblem::new(ProblemKind::CatchingUp, text));
    }
    if let Some(why) = replica.why_awaiting_floor() {
        return Some(NodeProblem::new(ProblemKind::CatchingUp, why));
    }
    let (applied, last) = (replica.applied().index, replica.log_last_index());
    let me = opened.peers.identity().node_id;
    let stuck_for = local.progress().stuck_for(shard, me, applied, last, now);
    let leads_or_follows = replica.leader().is_some();
    (leads_or_follows && stuck_for >= STUCK_AFTER).then(|| {
        let text = format!(
            "it has applied no entries of shard {shard} for {} s and is at index {applied} of {last}",
            stuck_for.as_secs()
        );
        NodeProblem::new(ProblemKind::NotApplying, text)
    })
}

/// Returns whether this node is a new member whose first copy of the data advances.
pub(crate) fn is_joining(local: &LocalNode) -> bool {
    let serving = local.serving();
    let behind = serving.iter().filter(|replica| replica.must_catch_up());
    let behind: Vec<_> = behind.map(|replica| replica.shard()).collect();
    local.catch_up().is_copying(&behind)
        && local.why_retired().is_none()
        && local
            .identity()
            .record()
            .cluster
            .is_some_and(|it| !it.caught_up)
}

/// Returns whether this node serves the reads of some shard in failover mode.
pub(crate) fn in_failover(local: &LocalNode) -> bool {
    let Some(after) = *local.failover_after().lock() else {
        return false;
    };
    let serving = local.serving();
    let routes = local.opened().map(|opened| opened.routes.all());
    let unheld = routes.unwrap_or_default().iter();
    let mut outages = serving
        .iter()
        .filter_map(|replica| replica.leaderless_for())
        .chain(unheld.filter_map(|route| route.unserved_for()));
    local.why_retired().is_none() && outages.any(|outage| outage >= after)
}

/// Describes the problems of this node's followers, and the members that it has refused.
pub(crate) fn peer_problems(local: &LocalNode, opened: &OpenReplicas) -> Vec<Accusation> {
    let refused = opened.peers.roster().refused().into_iter();
    let mut accusations: Vec<Accusation> = refused
        .map(|(id, why)| Accusation {
            is_refused: true,
            ..accusation(id, ProblemKind::LostLog, why)
        })
        .collect();
    let held = opened.routes.held();
    let led = held.iter().filter(|replica| replica.leads().is_some());
    for replica in led {
        accusations.extend(of_followers(local, opened, replica));
    }
    accusations
}

fn of_followers(local: &LocalNode, opened: &OpenReplicas, replica: &Replica) -> Vec<Accusation> {
    let (shard, now) = (replica.shard(), local.clock().monotonic());
    let me = opened.peers.identity().node_id;
    let committed = replica.applied().index;
    let follower = |(id, matched): (u64, u64)| {
        let heard_at = opened.peers.view(shard, id).map(|view| view.heard_at);
        let silent_for = heard_at.map(|at| now.saturating_sub(at));
        let stuck_for = local
            .progress()
            .stuck_for(shard, id, matched, committed, now);
        // A hung disk causes both, because responses to heartbeats wait for the sync.
        let silent = silent_for
            .is_none_or(|silent| silent >= SILENT_AFTER)
            .then(|| {
                let text = format!("the leader of shard {shard} gets no response from it");
                accusation(id, ProblemKind::UnreachableFromLeader, text)
            });
        let stuck = (stuck_for >= STUCK_AFTER).then(|| {
            let text = format!(
                "it has received no entries of shard {shard} for {} s and is at index {matched} of {committed}",
                stuck_for.as_secs()
            );
            accusation(id, ProblemKind::NotReceiving, text)
        });
        silent.into_iter().chain(stuck)
    };
    // The status of a move reports on the learners that come and go.
    let map = opened.routes.map();
    let placement = map.as_ref().and_then(|map| map.shard(shard));
    let voters = replica.voters();
    let is_passing = |id: u64| {
        let is_moved =
            |it: &ShardPlacement| !it.targets(id) || it.destinations().any(|to| to == id);
        !voters.contains(&id) && placement.is_some_and(is_moved)
    };
    let matched = replica.group().matched().into_iter();
    let others = matched.filter(|&(id, _)| id != me && !is_passing(id));
    others.flat_map(follower).collect()
}

fn accusation(id: u64, kind: ProblemKind, text: String) -> Accusation {
    Accusation {
        id,
        details: Some(NodeProblem::new(kind, &text)),
        problem: text,
        is_refused: false,
    }
}

/// Returns true if a member with this lag is too far behind to be relied on.
pub(crate) fn is_behind(lag: u64) -> bool {
    lag > CAUGHT_UP_ENTRIES
}
