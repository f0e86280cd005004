//! Moves restored shards from their founders straight to a balanced layout, so that no member ever
//! holds more than its share. The planner alone would first give each shard any free member.
//!
//! The layout depends only on the members and the founders, so it is the same after a restart.

use std::{collections::BTreeSet, sync::Arc};

use holdfast_proto::peer::{RosterRecord, ShardMap, ShardPlacement, ShardTarget};

use super::{
    capacity::shard_limit,
    plan::{self, Conditions},
    status::report_of,
};
use crate::{
    cluster::local::{LocalNode, OpenReplicas},
    runtime::task,
};

/// Returns the targets to record now, or `None` once every shard is in its place.
pub(crate) async fn next_targets(
    local: &LocalNode,
    opened: &OpenReplicas,
    roster: &Arc<RosterRecord>,
) -> Option<Vec<ShardTarget>> {
    let current = super::conditions(local, opened, roster);
    let conditions = Conditions {
        silent: current.silent,
        leader_regions: current.leader_regions,
        ..Conditions::default()
    };
    let roster = roster.clone();
    let planned = task::blocking(move || towards_layout(&roster, conditions)).await;
    planned.unwrap_or_else(|_| Some(Vec::new()))
}

/// Returns true once every holder has counted its entries, from which it derives its capacity.
pub(crate) fn is_counted(opened: &OpenReplicas, map: &ShardMap) -> bool {
    map.placements().all(|(shard, placement)| {
        let mut reports = placement.target().map(|id| report_of(opened, shard, id));
        reports.all(|report| report.is_some_and(|it| it.stored_bytes.is_some()))
    })
}

/// Returns the ID of a member whose capacity would make a shard evict.
pub(crate) fn too_small(opened: &OpenReplicas, map: &ShardMap) -> Option<u64> {
    map.placements().find_map(|(shard, placement)| {
        let limit = shard_limit(opened, map, shard)?;
        let report = report_of(opened, shard, *placement.voters.first()?)?;
        (report.stored_bytes? > limit.bytes).then_some(limit.member)
    })
}

/// A member sends one shard at a time, and receives one.
fn towards_layout(roster: &RosterRecord, conditions: Conditions) -> Option<Vec<ShardTarget>> {
    let map = roster.placement.as_ref()?;
    let layout = layout(roster, conditions);
    let moving = map.placements().filter(|(_, it)| it.is_moving());
    let mut busy: BTreeSet<_> = moving.clone().flat_map(|(_, it)| roles(it, it)).collect();
    let mut targets = Vec::new();
    for ((shard, now), (_, wanted)) in map.placements().zip(layout.placements()) {
        let is_reached = (&now.voters, &now.learners) == (&wanted.voters, &wanted.learners);
        let roles = roles(now, wanted);
        if !is_reached && !now.is_moving() && busy.is_disjoint(&roles) {
            busy.extend(roles);
            targets.push(ShardTarget {
                shard,
                voters: wanted.voters.clone(),
                learners: wanted.learners.clone(),
            });
        }
    }
    (moving.count() > 0 || !targets.is_empty()).then_some(targets)
}

/// Returns each member of a shard's move, and whether it has the shard and so sends it.
fn roles(from: &ShardPlacement, to: &ShardPlacement) -> BTreeSet<(u64, bool)> {
    let role = |id: u64| (id, from.placed_voters.contains(&id));
    to.target().map(role).collect()
}

/// Returns the map that the planner reaches from the founders, without moving a shard off its own.
fn layout(roster: &RosterRecord, conditions: Conditions) -> ShardMap {
    let mut founded = roster.clone();
    for shard in founded.placement.iter_mut().flat_map(|map| &mut map.shards) {
        let voters = Vec::from_iter(shard.founder.map(|founder| founder.member));
        *shard = ShardPlacement {
            holders: voters.clone(),
            placed_voters: voters.clone(),
            voters,
            founder: shard.founder,
            ..ShardPlacement::default()
        };
    }
    let conditions = Conditions {
        is_stable: true,
        keeps_founders: true,
        ..conditions
    };
    plan::outcome(founded, &conditions)
}

#[cfg(test)]
mod tests {
    use holdfast_proto::peer::{ChangePlacement, MarkPlaced, Member, ShardFounder};

    use super::*;
    use crate::state::shard_map;

    /// Returns a roster whose members have founded the shards in turn.
    fn founded(members: u64, shards: u32, zones: u64) -> RosterRecord {
        let member = |id: u64| Member {
            id,
            zone: (id % zones).to_string(),
            ..Member::default()
        };
        let placement = |shard: u32| {
            let member = u64::from(shard - 1) % members + 1;
            ShardPlacement {
                voters: vec![member],
                placed_voters: vec![member],
                holders: vec![member],
                founder: Some(ShardFounder {
                    shard,
                    member,
                    ..ShardFounder::default()
                }),
                ..ShardPlacement::default()
            }
        };
        let first = std::iter::once(ShardPlacement::default());
        RosterRecord {
            members: (1..=members).map(member).collect(),
            voters: (1..=members).collect(),
            placement: Some(ShardMap {
                replicas: 3,
                region_copies: 1,
                paused: true,
                shards: first.chain((1..=shards).map(placement)).collect(),
                ..ShardMap::default()
            }),
            ..RosterRecord::default()
        }
    }

    #[test]
    #[cfg_attr(debug_assertions, ignore = "needs an optimized build")]
    fn no_member_ever_holds_more_than_its_share() {
        let sizes = [
            (3, 1),
            (4, 1),
            (5, 1),
            (6, 1),
            (6, 3),
            (7, 1),
            (9, 1),
            (9, 3),
            (12, 3),
        ];
        for ((members, zones), shards) in sizes
            .into_iter()
            .flat_map(|it| (1..=24).map(move |n| (it, n)))
        {
            let mut roster = founded(members, shards, zones);
            let share = (3 * shards as usize).div_ceil(members as usize);
            while let Some(targets) = towards_layout(&roster, Conditions::default()) {
                let change = ChangePlacement {
                    targets,
                    ..super::super::unchanged(&roster, 0)
                };
                let mut map = shard_map::changed(&roster, &change).unwrap();
                let most = (1..=members).map(|id| map.held_by(id)).max().unwrap();
                assert!(
                    most <= share,
                    "{shards} shards on {members} in {zones} zones: {map:?}"
                );
                let (shard, moving) = map.placements().find(|(_, it)| it.is_moving()).unwrap();
                let placed = MarkPlaced {
                    shard,
                    generation: moving.generation,
                    placed_at: None,
                };
                shard_map::settle(&mut map, &placed);
                roster.placement = Some(map);
            }
            let map = roster.placement.unwrap();
            assert!(map.placements().all(|(_, it)| it.placed_voters.len() == 3));
        }
    }
}
