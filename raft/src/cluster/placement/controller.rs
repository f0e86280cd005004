//! On shard 0's leader, records the planner's targets, reports the moves that have no room, cancels those
//! that make no progress, and removes the members that have been emptied.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use holdfast_proto::{
    ShardId,
    peer::{
        BlockedMove, ChangePlacement, Member, RosterRecord, ShardMap, ShardPlacement, ShardTarget,
        command::Op,
    },
};

use super::{
    conditions,
    plan::{self, Conditions},
    room::{self, Load, Room},
    status::{names, report_of},
    unchanged,
};
use crate::{
    cluster::{
        local::{LocalNode, OpenReplicas},
        propose::propose,
    },
    error::ChangeError,
    route::Route,
    runtime::task::every,
    state::shard_map,
};

const PLAN_EVERY: Duration = Duration::from_millis(250);
/// Balancing waits until the members have not changed for this long, because more may follow.
const STABLE_AFTER: Duration = Duration::from_secs(30);
/// A move without progress for this long is cancelled, and its destination avoided for as long.
const STALLED_AFTER: Duration = Duration::from_secs(600);
/// A move to a member that has been silent for this long is cancelled sooner.
const SILENT_AFTER: Duration = Duration::from_secs(30);
/// Longer than the pause between a member's measurements of its free space.
const DISK_MEASURED_AFTER: Duration = Duration::from_millis(250);
/// How often the members are asked for room while a move has none.
const BLOCKED_RETRY_AFTER: Duration = Duration::from_secs(2);
/// A measurement scans every shard, so it is reused for this long.
const MEASUREMENT_LASTS: Duration = Duration::from_secs(60);
/// Replaces `MEASUREMENT_LASTS` if the measurement lacks a shard that is to move.
const PARTIAL_MEASUREMENT_LASTS: Duration = Duration::from_secs(5);
const WRITE_TIMEOUT: Duration = Duration::from_secs(2);

/// What the leader has observed in its term. Instants are monotonic.
#[derive(Default)]
pub(crate) struct MoveController {
    /// The members and the voters, and since when they have been the same.
    members: (Vec<u64>, Vec<u64>),
    members_since: Duration,
    moves: BTreeMap<ShardId, MoveWatch>,
    avoided_until: BTreeMap<u64, Duration>,
    /// The inputs for which the planner last found nothing to do, and until when that holds.
    idle_for: Option<(Arc<RosterRecord>, Conditions)>,
    idle_until: Duration,
    /// The load that each shard cannot evict, as of `measured_at`.
    measurement: BTreeMap<ShardId, Load>,
    measured_at: Option<Duration>,
}

struct MoveWatch {
    generation: u64,
    /// The most bytes and entries that the destinations have had, so that a retry is no progress.
    furthest: (u64, u64),
    since: Duration,
}

impl MoveController {
    /// `remove` takes a member that has given up its replicas out of the cluster.
    pub(crate) async fn run<F>(local: Arc<LocalNode>, remove: impl Fn(Member) -> F)
    where
        F: Future<Output = Result<(), ChangeError>>,
    {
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
                    opened.blocked_moves.lock().clear();
                    break;
                }
                if opened.routes.reports().has_first_round()
                    && let Some(emptied) = controller.step(&local, opened).await
                    && let Err(error) = Box::pin(remove(emptied.clone())).await
                    && opened.peers.is_news(&error.to_string())
                {
                    tracing::warn!(%error, name = emptied.name, "cannot remove an emptied member yet");
                }
            }
        }
    }

    /// Records the next targets. If there are none, returns a leaving member that holds no shard any more.
    async fn step(&mut self, local: &LocalNode, opened: &OpenReplicas) -> Option<Member> {
        let first = opened.routes.first();
        let (roster, now) = (first.state().roster(), first.monotonic());
        let map = roster.placement.as_ref()?;
        let mut targets = self.cancellations(opened, &roster, map, now);
        self.avoided_until.retain(|_, until| now < *until);
        let conditions = Conditions {
            avoided: self.avoided_until.keys().copied().collect(),
            is_stable: self.is_stable(&roster, now),
            ..conditions(local, opened, &roster)
        };
        let inputs = (roster.clone(), conditions);
        let is_idle = self.idle_for.as_ref() == Some(&inputs) && now < self.idle_until;
        if targets.is_empty() && !is_idle {
            let mut blocked = Vec::new();
            (targets, self.idle_until) = (plan::plan(&roster, &inputs.1), Duration::MAX);
            if targets.iter().any(|it| gaining(map, it).next().is_some()) {
                let planned =
                    self.plan_with_room(local, opened, (&roster, map), &inputs.1, &targets);
                let (fitting, room) = Box::pin(planned).await;
                if fitting.is_empty() && map.placements().all(|(_, it)| !it.is_moving()) {
                    let block = |target| blocked_move(&roster, map, &room, target);
                    blocked.extend(targets.iter().filter_map(block));
                }
                (targets, self.idle_until) = (fitting, first.monotonic() + BLOCKED_RETRY_AFTER);
            }
            *opened.blocked_moves.lock() = blocked;
            self.idle_for = targets.is_empty().then_some(inputs);
        }
        if !targets.is_empty() {
            record(opened, &roster, targets).await;
            return None;
        }
        let emptied = roster
            .members
            .iter()
            .find(|member| map.leaving.contains(&member.id) && map.held_by(member.id) == 0);
        emptied.cloned()
    }

    /// Plans again with the members' present room, because the `wanted` targets copy shards.
    async fn plan_with_room(
        &mut self,
        local: &LocalNode,
        opened: &OpenReplicas,
        (roster, map): (&RosterRecord, &ShardMap),
        conditions: &Conditions,
        wanted: &[ShardTarget],
    ) -> (Vec<ShardTarget>, Room) {
        let ids = roster.members.iter().map(|member| member.id);
        let ids = Vec::from_iter(ids.filter(|id| !conditions.silent.contains(id)));
        tokio::time::sleep(DISK_MEASURED_AFTER).await;
        let mut conditions = Conditions {
            room: Room::new(&room::survey(local, opened, &ids).await),
            ..conditions.clone()
        };
        let change = ChangePlacement {
            targets: plan::plan(roster, &conditions),
            ..unchanged(roster, opened.table.shards())
        };
        let after = shard_map::changed(roster, &change);
        if !after.is_ok_and(|after| conditions.room.needs_measurement(map, &after)) {
            return (change.targets, conditions.room);
        }
        let is_measured = |it: &ShardTarget| self.measurement.contains_key(&it.shard);
        let lasts = if wanted.iter().all(is_measured) {
            MEASUREMENT_LASTS
        } else {
            PARTIAL_MEASUREMENT_LASTS
        };
        let clock = local.clock();
        if self
            .measured_at
            .is_none_or(|at| clock.monotonic() >= at + lasts)
        {
            self.measurement = room::measure(local, opened, &ids).await;
            self.measured_at = Some(clock.monotonic());
        }
        conditions.room = conditions.room.measured(&self.measurement);
        (plan::plan(roster, &conditions), conditions.room)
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

/// Returns the members that a target gives a copy of its shard, or a vote.
fn gaining(map: &ShardMap, target: &ShardTarget) -> impl Iterator<Item = u64> {
    let old = &map.shards[target.shard as usize];
    let voters = target.voters.iter().filter(|id| !old.voters.contains(id));
    let learners = target.learners.iter().filter(|id| !old.targets(**id));
    voters.chain(learners).copied()
}

/// Describes the move to a target, if one of its destinations has no room.
fn blocked_move(
    roster: &RosterRecord,
    map: &ShardMap,
    room: &Room,
    target: &ShardTarget,
) -> Option<BlockedMove> {
    let shard = target.shard;
    let obstacle_on = |id| Some((id, room.obstacle(map, id, shard)?));
    let (to, obstacle) = gaining(map, target).find_map(obstacle_on)?;
    let to = names(&roster.members, [to]).concat();
    let stays = |id: &u64| target.voters.contains(id) || target.learners.contains(id);
    let leaving = map.shard(shard)?.target().filter(|id| !stays(id));
    Some(BlockedMove {
        shard,
        obstacle: format!("`{to}` {obstacle}"),
        from: names(&roster.members, leaving),
        to,
    })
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
        if roster.placement.is_none() && super::request::has_settled_groups(opened, &roster) {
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
