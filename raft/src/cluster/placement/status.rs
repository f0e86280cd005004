//! Describes the shards and their moves in a cluster with placement, from the members' reports.

use std::{collections::BTreeMap, sync::Arc};

use holdfast_proto::{
    ShardId,
    peer::{Member, ReportResponse, RosterRecord, ShardMap, ShardPlacement, ShardReport},
    v1,
};

use super::{capacity::shard_limit, conditions, plan};
use crate::cluster::{
    local::{LocalNode, OpenReplicas},
    reports::report_replica,
};

/// The members, and their reports in the same order.
#[derive(Clone, Copy)]
pub(crate) struct Survey<'s> {
    pub(crate) members: &'s [Member],
    pub(crate) reports: &'s [Option<ReportResponse>],
}

/// Replaces the status of every shard but shard 0, and adds that of the placement.
pub(crate) fn add_placement(
    status: &mut v1::StatusResponse,
    local: &LocalNode,
    opened: &OpenReplicas,
    survey: Survey<'_>,
) {
    let Some(map) = opened.routes.map() else {
        return;
    };
    let applied = opened.routes.first().state().roster();
    // This node's replica of shard 0 may lag, or be ahead of the map that it has published.
    let map = match &applied.placement {
        Some(newer) if newer.version > map.version => newer,
        _ => &*map,
    };
    status.per_shard.truncate(1);
    for first in &mut status.per_shard {
        first.stored_bytes = size_of_shard(survey.answered(), 0);
    }
    for (shard, placement) in map.placements() {
        let wanted_voters = match map.replicas {
            0 => placement.voters.len() as u32,
            replicas => replicas,
        };
        status.per_shard.push(v1::ShardStatus {
            wanted_voters,
            ..survey.shard(shard, placement)
        });
    }
    for (node, report) in status.nodes.iter_mut().zip(survey.reports) {
        node.replicas = map.held_by(node.id) as u32 + 1;
        if let Some(report) = report {
            node.replicas = report.shards.len() as u32;
            node.stored_bytes = report.shards.iter().filter_map(|it| it.stored_bytes).sum();
            node.capacity_bytes = report.capacity_bytes;
        }
    }

    let data_shards = (0..opened.table.shards()).filter(|&shard| opened.has_keys(shard));
    let limit = |shard| shard_limit(opened, map, shard);
    let limiting = data_shards.clone().filter_map(limit).min();
    let roster = RosterRecord {
        placement: Some(ShardMap {
            paused: false,
            ..map.clone()
        }),
        ..RosterRecord::clone(&applied)
    };
    let conditions = plan::Conditions {
        leaderless: Default::default(),
        silent: survey.silent().collect(),
        ..conditions(local, opened, &roster)
    };
    let is_idle = map.placements().all(|(_, it)| !it.is_moving());
    let is_balanced = is_idle && plan::plan(&roster, &conditions).is_empty();
    if is_idle && !is_balanced && !map.paused {
        add_blocked_moves(status, survey);
    }
    status.placement = Some(v1::PlacementStatus {
        replicas: map.replicas,
        region_copies: map.region_copies,
        paused: map.paused,
        leaving: names(survey.members, map.leaving.iter().copied()),
        limiting_node: names(survey.members, limiting.map(|it| it.member)).concat(),
        capacity_bytes: limiting
            .map_or(0, |it| it.bytes.saturating_mul(data_shards.count() as u64)),
        zone_risks: zone_risks(survey.members, &applied.voters, map),
        is_balanced,
    });
}

/// Shows the moves that shard 0's leader does not start for lack of room.
fn add_blocked_moves(status: &mut v1::StatusResponse, survey: Survey<'_>) {
    for blocked in survey.answered().flat_map(|report| &report.blocked_moves) {
        if let Some(shard) = status.per_shard.get_mut(blocked.shard as usize) {
            shard.r#move = Some(v1::ShardMove {
                to: vec![blocked.to.clone()],
                from: blocked.from.clone(),
                step: "blocked".into(),
                obstacle: blocked.obstacle.clone(),
                ..Default::default()
            });
        }
    }
}

/// Returns a member's latest report of a shard. The member may be this node.
pub(super) fn report_of(
    opened: &OpenReplicas,
    shard: ShardId,
    id: u64,
) -> Option<Arc<ShardReport>> {
    let route = opened.routes.get(shard)?;
    if id != opened.peers.identity().node_id {
        return route.report_of(id);
    }
    let map = opened.routes.map();
    Some(Arc::new(report_replica(
        route.replica()?.as_ref(),
        map.as_deref(),
    )))
}

/// Returns the report of the complete replica that is furthest ahead.
pub(super) fn furthest<'r>(
    reports: impl Iterator<Item = &'r ReportResponse>,
    shard: ShardId,
) -> Option<&'r ShardReport> {
    let replicas = replicas_of(reports, shard).filter(|it| !it.is_arriving);
    replicas.max_by_key(|it| (it.applied_index, it.role() == v1::Role::Leader))
}

pub(super) fn size_of_shard<'r>(
    reports: impl Iterator<Item = &'r ReportResponse>,
    shard: ShardId,
) -> u64 {
    let counted =
        replicas_of(reports, shard).filter_map(|it| Some((it.applied_index, it.stored_bytes?)));
    counted.max().map_or(0, |(_, bytes)| bytes)
}

/// Returns the members' names. One that the roster has dropped is named by its ID.
pub(super) fn names(members: &[Member], ids: impl IntoIterator<Item = u64>) -> Vec<String> {
    let name = |id: u64| match members.iter().find(|member| member.id == id) {
        Some(member) => member.name.clone(),
        None => format!("#{id}"),
    };
    ids.into_iter().map(name).collect()
}

fn replicas_of<'r>(
    reports: impl Iterator<Item = &'r ReportResponse>,
    shard: ShardId,
) -> impl Iterator<Item = &'r ShardReport> {
    let replicas = reports.flat_map(|report| &report.shards);
    replicas.filter(move |replica| replica.shard == shard)
}

impl<'s> Survey<'s> {
    fn answered(self) -> impl Iterator<Item = &'s ReportResponse> {
        self.reports.iter().flatten()
    }

    fn silent(self) -> impl Iterator<Item = u64> {
        let members = self.members.iter().zip(self.reports);
        members.filter_map(|(member, report)| report.is_none().then_some(member.id))
    }

    fn report(self, id: u64) -> Option<&'s ReportResponse> {
        let at = self.members.iter().position(|member| member.id == id)?;
        self.reports[at].as_ref()
    }

    fn replica(self, id: u64, shard: ShardId) -> Option<&'s ShardReport> {
        replicas_of(self.report(id).into_iter(), shard).next()
    }

    fn shard(self, shard: ShardId, placement: &ShardPlacement) -> v1::ShardStatus {
        let names = |ids: &[u64]| names(self.members, ids.iter().copied());
        let naming = replicas_of(self.answered(), shard).filter(|it| it.leader != 0);
        let leader = naming.max_by_key(|it| it.leader_term).map(|it| it.leader);
        let leading = leader.and_then(|leader| self.replica(leader, shard));
        let best = leading.or_else(|| furthest(self.answered(), shard));
        v1::ShardStatus {
            shard,
            leader: names(leader.as_slice()).concat(),
            term: best.map_or(0, |it| it.term),
            revision: best.map_or(0, |it| it.revision),
            voters: names(best.map_or(&placement.placed_voters, |it| &it.voters)),
            learners: names(best.map_or(&placement.placed_learners, |it| &it.learners)),
            log_time_ahead_ms: best.map_or(0, |it| it.log_time_ahead_ms),
            stored_bytes: size_of_shard(self.answered(), shard),
            wanted_voters: 0,
            r#move: placement
                .is_moving()
                .then(|| self.movement(shard, placement, best, leader.is_some())),
        }
    }

    fn movement(
        self,
        shard: ShardId,
        placement: &ShardPlacement,
        best: Option<&ShardReport>,
        has_leader: bool,
    ) -> v1::ShardMove {
        let leaving = placement.holders.iter().copied();
        let mut movement = v1::ShardMove {
            to: names(self.members, placement.destinations()),
            from: names(self.members, leaving.filter(|&id| !placement.targets(id))),
            ..Default::default()
        };
        let (mut is_opening, mut is_copying) = (false, false);
        for (id, name) in placement.destinations().zip(&movement.to) {
            let Some(replica) = self.replica(id, shard) else {
                is_opening = true;
                if self.silent().any(|silent| silent == id) {
                    movement.obstacle = format!("`{name}` does not respond");
                }
                let mut failures = self.report(id).into_iter().flat_map(|it| &it.open_failures);
                if let Some(failure) = failures.find(|it| it.shard == shard) {
                    movement.obstacle =
                        format!("`{name}` cannot open a replica: {}", failure.error);
                }
                continue;
            };
            is_copying |= replica.is_arriving;
            movement.received_bytes += replica.received_bytes;
            let behind = best.map_or(0, |it| {
                it.applied_index.saturating_sub(replica.applied_index)
            });
            movement.entries_behind = movement.entries_behind.max(behind);
            if !replica.obstacle.is_empty() {
                movement.obstacle = format!("on `{name}`, {}", replica.obstacle);
            }
        }
        let is_live = |id: &&u64| self.replica(**id, shard).is_some();
        let lacks_quorum =
            placement.voters.iter().filter(is_live).count() <= placement.voters.len() / 2;
        if !has_leader {
            movement.obstacle = "the shard has no leader".into();
        } else if lacks_quorum && !is_opening {
            movement.obstacle = "too few of its new voters respond".into();
        }
        let has_voters = best.is_some_and(|it| {
            it.voters.len() == placement.voters.len()
                && it.voters.iter().all(|id| placement.voters.contains(id))
        });
        let step = match (is_opening, is_copying, has_voters) {
            (true, ..) => "opening",
            (_, true, _) => "copying",
            (.., false) => "switching",
            (.., true) => "finishing",
        };
        movement.step = step.into();
        movement
    }
}

/// Lists the shards that each zone's loss would leave without a quorum.
fn zone_risks(members: &[Member], first_voters: &[u64], map: &ShardMap) -> Vec<v1::ZoneRisk> {
    let mut risks: BTreeMap<(&str, &str), Vec<ShardId>> = BTreeMap::new();
    let placed = map
        .placements()
        .map(|(shard, it)| (shard, &*it.placed_voters));
    for (shard, voters) in [(0, first_voters)].into_iter().chain(placed) {
        let mut counts: BTreeMap<(&str, &str), usize> = BTreeMap::new();
        for voter in members.iter().filter(|member| voters.contains(&member.id)) {
            *counts.entry((&voter.region, &voter.zone)).or_default() += 1;
        }
        for (zone, count) in counts {
            if voters.len() - count <= voters.len() / 2 {
                risks.entry(zone).or_default().push(shard);
            }
        }
    }
    let risk = |((region, zone), shards): ((&str, &str), _)| v1::ZoneRisk {
        region: region.into(),
        zone: zone.into(),
        shards,
    };
    risks.into_iter().map(risk).collect()
}
