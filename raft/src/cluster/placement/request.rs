//! Checks and records an operator's changes to the placement, on shard 0's leader. A change that is
//! refused changes nothing.

use futures::future::join_all;
use holdfast_proto::{
    ShardId,
    peer::{ChangePlacement, Member, RosterRecord, ShardMap, ShardReport, command::Op},
    v1,
};

use super::{
    conditions, plan,
    room::{self, Reports, Room},
    unchanged,
};
use crate::{
    cluster::{
        local::{LocalNode, OpenReplicas},
        propose::propose,
        reports::request_report,
    },
    error::{ChangeError, WriteError},
    runtime::task,
    state::shard_map,
};

const REGION_COPIES_MAX: u32 = 64;
/// How often a change is repeated that conflicts with the moves in progress.
const ATTEMPTS: usize = 10;

/// How a member may be removed.
pub(crate) enum Removal {
    Now,
    /// The member is giving up its replicas.
    OnceEmpty,
}

pub(crate) async fn set_placement(
    local: &LocalNode,
    opened: &OpenReplicas,
    request: v1::SetPlacementRequest,
) -> Result<v1::SetPlacementResponse, ChangeError> {
    let edit = |change: &mut ChangePlacement| {
        change.replicas = request.replicas.unwrap_or(change.replicas);
        change.region_copies = request.region_copies.unwrap_or(change.region_copies);
        change.paused = request.paused.unwrap_or(change.paused);
    };
    let roster = opened.routes.first().state().roster();
    let mut change = unchanged(&roster, opened.table.shards());
    edit(&mut change);
    let is_replanned = request.replicas.is_some() || request.region_copies.is_some();
    if roster.placement.is_none() {
        if request.replicas == Some(0) {
            return Ok(v1::SetPlacementResponse::default());
        }
        may_enable(opened, &roster, &request)?;
    }
    if is_replanned {
        check_settings(&roster, &change, "")?;
    }
    let reports = fresh_reports(local, opened, &roster).await;
    let (before, after) = preview(local, opened, &roster, &change, &reports, is_replanned).await?;
    if !request.dry_run {
        commit(opened, edit).await?;
    }
    Ok(describe(&roster, &before, &after, &reports))
}

/// Starts to empty a member that responds. Checks that every shard can do without one that does not.
pub(crate) async fn prepare_removal(
    local: &LocalNode,
    opened: &OpenReplicas,
    member: &Member,
) -> Result<Removal, ChangeError> {
    let roster = opened.routes.first().state().roster();
    let Some(map) = roster
        .placement
        .as_ref()
        .filter(|it| it.held_by(member.id) > 0)
    else {
        return Ok(Removal::Now);
    };
    // Its replicas are replaced whether or not it still responds.
    if map.leaving.contains(&member.id) {
        return Ok(Removal::OnceEmpty);
    }
    let reports = fresh_reports(local, opened, &roster).await;
    if !reports.contains_key(&member.id) {
        check_quorums(map, member, &reports)?;
        return Ok(Removal::Now);
    }
    let edit = |change: &mut ChangePlacement| {
        change.leaving.retain(|&id| id != member.id);
        change.leaving.push(member.id);
    };
    let mut change = unchanged(&roster, opened.table.shards());
    edit(&mut change);
    if roster.voters.contains(&member.id) {
        check_settings(&roster, &change, &format!("without `{}`, ", member.name))?;
    }
    preview(local, opened, &roster, &change, &reports, true).await?;
    commit(opened, edit).await?;
    tracing::info!(
        name = member.name,
        "moving a member's replicas before its removal"
    );
    Ok(Removal::OnceEmpty)
}

/// Checks, on any node, that the cluster can take a request.
pub(crate) fn check_supported(
    local: &LocalNode,
    request: &v1::SetPlacementRequest,
) -> Result<(), ChangeError> {
    if local.first().is_none() {
        return Err(WriteError::NoLeader.into());
    }
    if local.shards() < 2 && request.replicas != Some(0) {
        return refused(
            "the cluster has one shard, which every node holds; save a snapshot, and restore it into a new cluster with `holdfastd restore --spread`, which includes `holdfastd reshard`",
        );
    }
    Ok(())
}

/// Lets a member that is being emptied stay.
pub(crate) async fn cancel_removal(opened: &OpenReplicas, id: u64) -> Result<(), ChangeError> {
    if is_leaving(opened, id) {
        commit(opened, |change| change.leaving.retain(|&it| it != id)).await?;
    }
    Ok(())
}

/// Returns true if a member is giving up its replicas in order to be removed.
pub(crate) fn is_leaving(opened: &OpenReplicas, id: u64) -> bool {
    let roster = opened.routes.first().state().roster();
    roster.placement.iter().any(|map| map.leaving.contains(&id))
}

/// Returns true if no group has a member that the roster has dropped. A new map would not list it.
pub(super) fn has_settled_groups(opened: &OpenReplicas, roster: &RosterRecord) -> bool {
    let is_listed = |member: &Member| roster.members.iter().any(|it| it.id == member.id);
    let groups = opened.routes.held();
    !roster.members.is_empty()
        && groups
            .iter()
            .all(|it| it.group().participants().iter().all(is_listed))
}

fn refused<T>(why: impl Into<String>) -> Result<T, ChangeError> {
    Err(ChangeError::Refused(why.into()))
}

fn may_enable(
    opened: &OpenReplicas,
    roster: &RosterRecord,
    request: &v1::SetPlacementRequest,
) -> Result<(), ChangeError> {
    if request.replicas.is_none() {
        return refused("placement is not enabled; run `holdfast placement set --replicas 3`");
    }
    // The node that received the request has checked only its own engine.
    let volatile = roster.members.iter().find(|it| it.volatile);
    if let Some(member) = volatile.filter(|_| roster.members.iter().any(|it| !it.volatile)) {
        return refused(format!(
            "placement needs `storage.engine: rocksdb`, but `{}` uses the memory engine; remove or replace it first",
            member.name
        ));
    }
    if !has_settled_groups(opened, roster) {
        return refused("a member is still being removed; repeat the command once it is gone");
    }
    Ok(())
}

fn check_settings(
    roster: &RosterRecord,
    change: &ChangePlacement,
    context: &str,
) -> Result<(), ChangeError> {
    let replicas = change.replicas;
    if ![0, 3, 5].contains(&replicas) {
        return refused(format!("replicas must be 3, 5 or all, not {replicas}"));
    }
    if change.region_copies > REGION_COPIES_MAX {
        return refused(format!(
            "region copies must be at most {REGION_COPIES_MAX}, not {}",
            change.region_copies
        ));
    }
    let staying = roster
        .voters
        .iter()
        .filter(|id| !change.leaving.contains(id));
    let voters = staying.count();
    if voters < replicas.max(1) as usize {
        return refused(format!(
            "{context}the cluster has {voters} voters, but each shard needs {}; add voters and raise `cluster.expect`, or lower the replicas with `holdfast placement set`",
            replicas.max(1)
        ));
    }
    Ok(())
}

/// Checks that each shard in which the silent `member` votes has a quorum, and keeps one without it.
/// While a shard's voters change, it needs a quorum of both the old and the new ones.
fn check_quorums(map: &ShardMap, member: &Member, reports: &Reports) -> Result<(), ChangeError> {
    let lacks_quorum = |&(shard, placement): &(ShardId, &holdfast_proto::peer::ShardPlacement)| {
        let replica = |id: &u64| {
            let mut replicas = reports.get(id)?.shards.iter();
            replicas.find(|it| it.shard == shard && !it.is_arriving)
        };
        let voters = furthest(reports, shard).map_or(&placement.placed_voters, |it| &it.voters);
        // The replica that has applied the most need not be one that has received the change.
        let replicas = reports.keys().filter_map(replica);
        let current = replicas.filter(|it| it.voters == *voters);
        let mut configs = current.map(|it| &it.next_voters).chain([voters]);
        configs.any(|voters| {
            let live = voters.iter().filter_map(replica).count();
            voters.contains(&member.id) && live <= voters.len() / 2
        })
    };
    let lost = map.placements().filter(lacks_quorum);
    let lost: Vec<String> = lost.map(|(shard, _)| shard.to_string()).collect();
    if lost.is_empty() {
        return Ok(());
    }
    refused(format!(
        "`{}` does not respond, and shards {} have no quorum without it. Bring a voter back, or remove it with `--force` and run `holdfast shard recover`",
        member.name,
        lost.join(", ")
    ))
}

async fn fresh_reports(local: &LocalNode, opened: &OpenReplicas, roster: &RosterRecord) -> Reports {
    let mut requests = Vec::new();
    for member in &roster.members {
        requests.push(async move {
            let ask = || request_report(local, &opened.peers, member);
            // A busy member must not be taken for a dead one.
            let report = match ask().await {
                Some(report) => report,
                None => ask().await?,
            };
            Some((member.id, report))
        });
    }
    join_all(requests).await.into_iter().flatten().collect()
}

fn furthest(reports: &Reports, shard: ShardId) -> Option<&ShardReport> {
    super::status::furthest(reports.values(), shard)
}

fn size_of_shard(reports: &Reports, shard: ShardId) -> u64 {
    super::status::size_of_shard(reports.values(), shard)
}

/// Returns the map right after `change`, and once all its moves have ended. With `checks_room`, fails if a
/// member that gains replicas has no room for what eviction cannot remove.
async fn preview(
    local: &LocalNode,
    opened: &OpenReplicas,
    roster: &RosterRecord,
    change: &ChangePlacement,
    reports: &Reports,
    checks_room: bool,
) -> Result<(ShardMap, ShardMap), ChangeError> {
    let before = shard_map::changed(roster, change).or_else(refused)?;
    let outcome = |room: &Room| {
        let ids = roster.members.iter().map(|member| member.id);
        let conditions = plan::Conditions {
            silent: ids.filter(|id| !reports.contains_key(id)).collect(),
            leaderless: Default::default(),
            room: room.clone(),
            ..conditions(local, opened, roster)
        };
        let changed = RosterRecord {
            placement: Some(before.clone()),
            ..roster.clone()
        };
        async move {
            let after = task::blocking(move || plan::outcome(changed, &conditions)).await;
            after.or_else(|error| refused(error.to_string()))
        }
    };
    let mut room = Room::new(reports);
    room.is_preview = true;
    let mut after = outcome(&room).await?;
    if checks_room && room.needs_measurement(&before, &after) {
        let ids = Vec::from_iter(reports.keys().copied());
        room = room.measured(&room::measure(local, opened, &ids).await);
        after = outcome(&room).await?;
        if let Some((member, obstacle)) = room.overfull(&before, &after) {
            let name = super::status::names(&roster.members, [member]).concat();
            return refused(format!("`{name}` {obstacle}"));
        }
    }
    Ok((before, after))
}

/// Applies `edit` to the current settings.
async fn commit(
    opened: &OpenReplicas,
    edit: impl Fn(&mut ChangePlacement),
) -> Result<(), ChangeError> {
    let first = opened.routes.first();
    let mut attempts = 1;
    loop {
        let mut change = unchanged(&first.state().roster(), opened.table.shards());
        edit(&mut change);
        match propose(first, Op::ChangePlacement(change)).await {
            Err(ChangeError::Remote { .. }) if attempts < ATTEMPTS => attempts += 1,
            result => {
                opened
                    .routes
                    .learn_map(first.state().roster().placement.as_ref());
                return result.map(drop);
            }
        }
    }
}

fn describe(
    roster: &RosterRecord,
    before: &ShardMap,
    after: &ShardMap,
    reports: &Reports,
) -> v1::SetPlacementResponse {
    let names = |ids: &[u64]| super::status::names(&roster.members, ids.iter().copied());
    let mut response = v1::SetPlacementResponse::default();
    for ((shard, old), (_, new)) in before.placements().zip(after.placements()) {
        let created = new.target().filter(|&id| !old.targets(id)).count();
        response.created += created as u32;
        response.deleted += old.target().filter(|&id| !new.targets(id)).count() as u32;
        response.copied_bytes += created as u64 * size_of_shard(reports, shard);
        response.shards.push(v1::ShardPlan {
            shard,
            voters: names(&new.voters),
            learners: names(&new.learners),
        });
    }
    response
}

#[cfg(test)]
mod tests {
    use holdfast_proto::peer::ShardPlacement;

    use super::*;

    /// Returns whether `silent` may be removed while shard 1 moves from node 3 to node 4. `live`
    /// lists the nodes that respond, the furthest last, and whether each has the joint configuration.
    fn may_remove(silent: u64, live: &[(u64, bool)]) -> bool {
        let moving = ShardPlacement {
            voters: vec![1, 2, 4],
            placed_voters: vec![1, 2, 3],
            ..ShardPlacement::default()
        };
        let map = ShardMap {
            shards: vec![ShardPlacement::default(), moving],
            ..ShardMap::default()
        };
        let mut reports = Reports::new();
        for (applied_index, &(id, is_joint)) in (1_u64..).zip(live) {
            let replica = ShardReport {
                shard: 1,
                applied_index,
                voters: vec![1, 2, 3],
                next_voters: if is_joint { vec![1, 2, 4] } else { Vec::new() },
                ..ShardReport::default()
            };
            reports.entry(id).or_default().shards.push(replica);
        }
        let member = Member {
            id: silent,
            ..Member::default()
        };
        check_quorums(&map, &member, &reports).is_ok()
    }

    #[test]
    fn removal_needs_both_quorums_of_a_joint_configuration() {
        for silent in [2, 4] {
            assert!(!may_remove(silent, &[(1, true), (3, true)]));
            assert!(!may_remove(silent, &[(1, true), (3, false)]));
        }
        assert!(!may_remove(2, &[(1, true), (4, true)]));
        assert!(may_remove(2, &[(1, true), (3, true), (4, true)]));
        assert!(may_remove(4, &[(1, true), (2, true)]));
    }

    #[test]
    fn target_voters_do_not_count_before_the_change() {
        for silent in [2, 4] {
            assert!(may_remove(silent, &[(1, false), (3, false)]));
        }
    }
}
