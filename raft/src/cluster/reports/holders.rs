//! Counts the members that have a complete copy of the data, by asking them.

use std::collections::BTreeMap;

use futures::future::join_all;
use holdfast_proto::{
    ShardId,
    peer::{ReportRequest, ReportResponse, ShardMap, ShardReport},
};

use super::{REPORT_TIMEOUT, health::is_behind, request_report};
use crate::{
    cluster::local::{LocalNode, OpenReplicas},
    storage::copies::HolderCount,
};

/// Counts the other members that respond and hold the data of every shard.
pub(crate) async fn count_others(local: &LocalNode) -> HolderCount {
    let Some(peers) = local.peers() else {
        return HolderCount {
            members: 0,
            is_next: false,
        };
    };
    let me = peers.identity().node_id;
    let (members, mut ids, mut requests) = (peers.members(), Vec::new(), Vec::new());
    for member in &members {
        // A volatile member loses its copy when it restarts.
        if member.id != me && !member.volatile {
            ids.push(member.id);
            requests.push(request_report(local, &peers, member));
        }
    }
    let reports = join_all(requests).await;
    match local.opened().and_then(|opened| opened.routes.map()) {
        Some(map) => tally_placed(me, &ids, &reports, &map),
        None => tally(me, &ids, &reports, local.shards() as usize),
    }
}

/// Returns true if a member reports that it has caught up with each of its shards, other than those that
/// are moving to it.
pub(crate) async fn has_its_shards(opened: &OpenReplicas, member: u64) -> bool {
    let (peers, first) = (&opened.peers, opened.routes.first());
    let held = opened.routes.held();
    let applied = held.iter().map(|it| (it.shard(), it.applied().index));
    let applied: BTreeMap<ShardId, u64> = applied.collect();
    let has = |report: &ShardReport| {
        let own = applied.get(&report.shard).copied().unwrap_or(0);
        let is_current = !is_behind(own.saturating_sub(report.applied_index));
        report.is_arriving || (is_current && report.holds_data)
    };
    let request = ReportRequest {
        routes_only: true,
        ..ReportRequest::default()
    };
    let deadline = first.deadline(REPORT_TIMEOUT + peers.round_trip(member) * 2);
    let report = peers
        .call(peers.header(member, 0), &deadline, request)
        .await;
    report.is_ok_and(|report| report.shards.iter().all(has))
}

/// Evaluates the `reports` of the members `ids` for node `me`.
fn tally(me: u64, ids: &[u64], reports: &[Option<ReportResponse>], shards: usize) -> HolderCount {
    let mut count = HolderCount {
        members: 0,
        is_next: true,
    };
    for (&id, report) in ids.iter().zip(reports) {
        if report
            .as_ref()
            .is_some_and(|report| holds_all(report, shards))
        {
            count.members += 1;
        } else if id < me {
            // A silent member keeps its turn, because it may have deleted its epoch already.
            count.is_next = false;
        }
    }
    count
}

/// Like `tally`, for members that hold different shards. Counts the copies of the scarcest shard.
fn tally_placed(
    me: u64,
    ids: &[u64],
    reports: &[Option<ReportResponse>],
    map: &ShardMap,
) -> HolderCount {
    let holds = |report: &Option<ReportResponse>, shard: ShardId| {
        let mut replicas = report.iter().flat_map(|report| &report.shards);
        replicas.any(|replica| replica.shard == shard && replica.holds_data)
    };
    let copies = |shard| reports.iter().filter(|report| holds(report, shard)).count();
    let holds_its_own = |(&id, report): (&u64, &Option<ReportResponse>)| {
        let mut own = map.placements().filter(|(_, it)| it.targets(id));
        id > me || holds(report, 0) && own.all(|(shard, _)| holds(report, shard))
    };
    let shards = 0..map.shards.len() as ShardId;
    HolderCount {
        members: shards.map(copies).min().unwrap_or(0),
        is_next: ids.iter().zip(reports).all(holds_its_own),
    }
}

fn holds_all(report: &ReportResponse, shards: usize) -> bool {
    report.shards.len() == shards && report.shards.iter().all(|shard| shard.holds_data)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_counts_only_with_the_data_of_every_shard() {
        for (held, counts) in [
            (&[true, true][..], true),
            (&[true, false][..], false),
            (&[true][..], false),
            (&[][..], false),
        ] {
            let shard = |&holds_data: &bool| ShardReport {
                holds_data,
                ..Default::default()
            };
            let report = ReportResponse {
                shards: held.iter().map(shard).collect(),
                ..Default::default()
            };
            assert_eq!(holds_all(&report, 2), counts, "{held:?}");
        }
    }

    #[test]
    fn members_without_the_data_take_turns_in_id_order() {
        let report = |holds_data: bool| ReportResponse {
            shards: vec![ShardReport {
                holds_data,
                ..Default::default()
            }],
            ..Default::default()
        };
        let (holds, waits, silent) = (Some(true), Some(false), None);
        for (me, ids, states, members, is_next) in [
            (2, [1, 3], [holds, waits], 1, true),
            (2, [1, 3], [holds, silent], 1, true),
            (3, [1, 2], [holds, waits], 1, false),
            (3, [1, 2], [holds, silent], 1, false),
            (3, [1, 2], [holds, holds], 2, true),
            (2, [1, 3], [silent, waits], 0, false),
        ] {
            let reports = states.map(|state: Option<bool>| state.map(report));
            let expected = HolderCount { members, is_next };
            assert_eq!(tally(me, &ids, &reports, 1), expected, "{me}: {states:?}");
        }
    }
}
