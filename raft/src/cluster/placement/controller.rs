//! On shard 0's leader, records the planner's targets, cancels the moves that make no progress, and
//! removes the members that have been emptied.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use holdfast_proto::{
    Feature, ShardId,
    peer::{ChangePlacement, RosterRecord, ShardMap, ShardPlacement, ShardTarget, command::Op},
};

use super::{
    conditions,
    plan::{self, Conditions},
    status::report_of,
    unchanged,
};
use crate::{
    cluster::{
        local::{LocalNode, OpenReplicas},
        membership::{ChangeCoordinator, propose},
    },
    route::Route,
    runtime::task::every,
};

const PLAN_EVERY: Duration = Duration::from_millis(250);
/// Balancing waits until the members have not changed for this long, because more may follow.
const STABLE_AFTER: Duration = Duration::from_secs(30);
/// A move without progress for this long is cancelled, and its destination avoided for as long.
const STALLED_AFTER: Duration = Duration::from_secs(600);
/// A move to a member that has been silent for this long is cancelled sooner.
const SILENT_AFTER: Duration = Duration::from_secs(30);
const WRITE_TIMEOUT: Duration = Duration::from_secs(2);

/// What the leader has observed in its term. Instants are monotonic.
#[derive(Default)]
pub(crate) struct MoveController {
    /// The members and the voters, and since when they have been the same.
    members: (Vec<u64>, Vec<u64>),
    members_since: Duration,
    moves: BTreeMap<ShardId, MoveWatch>,
    avoided_until: BTreeMap<u64, Duration>,
    /// The inputs for which the planner last found nothing to do.
    idle_for: Option<(Arc<RosterRecord>, Conditions)>,
}

struct MoveWatch {
    generation: u64,
    /// The most bytes and entries that the destinations have had, so that a retry is no progress.
    furthest: (u64, u64),
    since: Duration,
}

impl MoveController {
    pub(crate) async fn run(local: Arc<LocalNode>, changes: Arc<ChangeCoordinator>) {
        let opened = local.until_opened().await;
        place_as_formed(&local, opened).await;
        opened.routes.until_placed().await;
        let first = opened.routes.first();
        let (mut every, mut leads) = (every(PLAN_EVERY), first.watch_leads());
        loop {
            let Ok(term) = leads.wait_for(Option::is_some).await.map(|term| *term) else {
                return;
            };
            let mut controller = Self::default();
            loop {
                every.tick().await;
                if first.leads() != term {
                    break;
                }
                if opened.routes.reports().has_first_round() {
                    controller.step(&local, opened, &changes).await;
                }
            }
        }
    }

    async fn step(
        &mut self,
        local: &LocalNode,
        opened: &OpenReplicas,
        changes: &ChangeCoordinator,
    ) {
        let first = opened.routes.first();
        let (roster, now) = (first.state().roster(), first.monotonic());
        let Some(map) = &roster.placement else { return };
        let mut targets = self.cancellations(opened, &roster, map, now);
        self.avoided_until.retain(|_, until| now < *until);
        let conditions = Conditions {
            avoided: self.avoided_until.keys().copied().collect(),
            is_stable: self.is_stable(&roster, now),
            ..conditions(local, opened, &roster)
        };
        let inputs = (roster.clone(), conditions);
        if targets.is_empty() && self.idle_for.as_ref() != Some(&inputs) {
            targets = plan::plan(&roster, &inputs.1);
            self.idle_for = targets.is_empty().then_some(inputs);
        }
        if !targets.is_empty() {
            return record(opened, &roster, targets).await;
        }
        let emptied = roster
            .members
            .iter()
            .find(|member| map.leaving.contains(&member.id) && map.held_by(member.id) == 0);
        if let Some(member) = emptied
            && let Err(error) = Box::pin(changes.remove_emptied(opened, member)).await
            && opened.peers.is_news(&error.to_string())
        {
            tracing::warn!(%error, name = member.name, "cannot remove an emptied member yet");
        }
    }

    fn is_stable(&mut self, roster: &RosterRecord, now: Duration) -> bool {
        let ids = roster.members.iter().map(|member| member.id).collect();
        let members = (ids, roster.voters.clone());
        if members != self.members {
            (self.members, self.members_since) = (members, now);
        }
        now >= self.members_since + STABLE_AFTER
    }

    /// Returns targets that end the moves that are stuck.
    fn cancellations(
        &mut self,
        opened: &OpenReplicas,
        roster: &RosterRecord,
        map: &ShardMap,
        now: Duration,
    ) -> Vec<ShardTarget> {
        let is_member = |id: &u64| roster.members.iter().any(|member| member.id == *id);
        let members = |ids: &[u64]| ids.iter().copied().filter(is_member).collect::<Vec<_>>();
        let mut targets = Vec::new();
        for (shard, placement) in map.placements() {
            // A recovery cannot be cancelled.
            if !placement.is_moving() || placement.pending_founder().is_some() {
                self.moves.remove(&shard);
                continue;
            }
            let is_stalled = self.stalled_for(opened, shard, placement, now) >= STALLED_AFTER;
            // The voters that the group has are a target that it can always reach.
            let leader = opened.routes.get(shard).and_then(Route::leader);
            let Some(group) = leader.and_then(|it| report_of(opened, shard, it.id)) else {
                continue;
            };
            let is_awaited = |id: &u64| {
                !group.voters.contains(id)
                    && (placement.voters.contains(id) || !placement.placed_learners.contains(id))
            };
            let is_silent = |id| opened.routes.reports().silent_for(id) >= SILENT_AFTER;
            if !is_stalled && !placement.target().filter(is_awaited).any(is_silent) {
                continue;
            }
            let mut voters = members(&group.voters);
            voters.sort_by_key(|id| placement.voters.iter().take_while(|it| *it != id).count());
            let mut learners = members(&placement.placed_learners);
            learners.retain(|id| !voters.contains(id));
            if voters.is_empty() || (&voters, &learners) == (&placement.voters, &placement.learners)
            {
                continue;
            }
            let destinations: Vec<u64> = placement.destinations().collect();
            tracing::warn!(
                shard,
                ?destinations,
                "cancelling a move that makes no progress"
            );
            // A silent member gets no replica anyway, and may once it is back.
            for id in destinations.into_iter().filter(|_| is_stalled) {
                self.avoided_until.insert(id, now + STALLED_AFTER);
            }
            targets.push(ShardTarget {
                shard,
                voters,
                learners,
            });
        }
        targets
    }

    fn stalled_for(
        &mut self,
        opened: &OpenReplicas,
        shard: ShardId,
        placement: &ShardPlacement,
        now: Duration,
    ) -> Duration {
        let (mut bytes, mut index) = (0, 0);
        for id in placement.destinations() {
            let report = report_of(opened, shard, id);
            // A destination that has caught up goes on applying entries while the move is stuck.
            if let Some(report) = report.filter(|report| report.is_arriving) {
                bytes += report.received_bytes;
                index += report.applied_index;
            }
        }
        let fresh = || MoveWatch {
            generation: placement.generation,
            furthest: (bytes, index),
            since: now,
        };
        let watch = self.moves.entry(shard).or_insert_with(fresh);
        if watch.generation != placement.generation {
            *watch = fresh();
        }
        let furthest = (watch.furthest.0.max(bytes), watch.furthest.1.max(index));
        if furthest != watch.furthest {
            (watch.furthest, watch.since) = (furthest, now);
        }
        now.saturating_sub(watch.since)
    }
}

async fn record(opened: &OpenReplicas, roster: &RosterRecord, targets: Vec<ShardTarget>) {
    let change = ChangePlacement {
        targets: targets.clone(),
        ..unchanged(roster, opened.table.shards())
    };
    // After a conflict with another change, the next round plans again.
    match propose(opened.routes.first(), Op::ChangePlacement(change)).await {
        Ok(_) => {
            for ShardTarget {
                shard,
                voters,
                learners,
            } in targets
            {
                tracing::info!(shard, ?voters, ?learners, "a shard has a new target");
            }
        }
        Err(error) => tracing::debug!(%error, "cannot record the shards' targets"),
    }
}

/// Creates the map if the cluster was formed with placement. Every founder tries, and one succeeds.
async fn place_as_formed(local: &LocalNode, opened: &OpenReplicas) {
    let record = local.identity().record();
    let is_founder = record.cluster.is_some_and(|cluster| cluster.founder);
    let formation = record.accepted.filter(|_| is_founder);
    let Some(settings) = formation.and_then(|formation| formation.placement) else {
        return;
    };
    let (first, mut every) = (opened.routes.first(), every(PLAN_EVERY));
    while !opened.routes.is_placed() {
        every.tick().await;
        let roster = first.state().roster();
        if roster.placement.is_none()
            && first.supports(Feature::Placement)
            && super::request::has_settled_groups(opened, &roster)
        {
            let change = ChangePlacement {
                replicas: settings.replicas,
                region_copies: settings.region_copies,
                ..unchanged(&roster, opened.table.shards())
            };
            let deadline = first.deadline(WRITE_TIMEOUT);
            // The next round shows whether it took effect.
            let _ = first
                .write(Op::ChangePlacement(change), None, &deadline)
                .await;
        }
    }
}
