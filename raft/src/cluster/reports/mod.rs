//! Builds this node's report about itself and its followers, and requests those of other members.

pub(super) mod caught_up;
pub(crate) mod health;
pub(super) mod holders;
pub(super) mod unevictable;

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use holdfast_proto::{
    feature_level,
    peer::{Member, ReportRequest, ReportResponse, ShardMap, ShardReport},
    v1::{NodeProblem, ProblemKind},
    verdict::JOINING,
};

use super::{foreign, local::LocalNode};
use crate::{
    replica::Replica,
    transport::{CallError, Peers},
};

const REPORT_TIMEOUT: Duration = Duration::from_millis(400);

/// Requests a report from a member, which may be this node. Returns `None` if it does not respond.
pub(crate) async fn request_report(
    local: &LocalNode,
    peers: &Peers,
    member: &Member,
) -> Option<ReportResponse> {
    try_report(local, peers, member).await.ok()
}

pub(super) async fn try_report(
    local: &LocalNode,
    peers: &Peers,
    member: &Member,
) -> Result<ReportResponse, CallError> {
    if member.id == peers.identity().node_id {
        return Ok(report(local));
    }
    let header = peers.header(member.id, 0);
    let deadline = local.clock().deadline(REPORT_TIMEOUT);
    let call = peers.call_at(
        &member.peer_address,
        header,
        &deadline,
        ReportRequest::default(),
    );
    call.await
}

/// Builds this node's own report.
pub(crate) fn report(local: &LocalNode) -> ReportResponse {
    let first = local.first();
    let peers = local.peers();
    let mut conditions = local
        .conditions()
        .get()
        .map_or_else(Vec::new, |list| list());
    conditions.extend(foreign::problems(local));
    if health::is_joining(local) {
        conditions.push(NodeProblem::new(ProblemKind::Joining, JOINING));
    }
    let opened = local.opened();
    let problems = opened.map_or_else(Vec::new, |opened| health::own_problems(local, opened));
    ReportResponse {
        header: peers.map(|peers| peers.reply(first.map(|first| first.state().as_ref()))),
        version: holdfast_proto::version::full().into(),
        problems: texts(&problems),
        in_failover: health::in_failover(local),
        conditions: texts(&conditions),
        problem_details: [problems, conditions].concat(),
        supported_feature_level: feature_level::LATEST,
        max_feature_level: local.feature_limit().shown(local.feature_level()),
        is_stuck: local
            .serving()
            .iter()
            .any(|replica| local.catch_up().cause(replica.shard()).is_some()),
        accusations: local
            .opened()
            .map(|opened| health::peer_problems(local, opened))
            .unwrap_or_default(),
        blocked_moves: local
            .opened()
            .map_or_else(Vec::new, |it| it.blocked_moves.lock().clone()),
        ..report_routes(local)
    }
}

/// Builds the part of this node's report from which others route their requests.
pub(crate) fn report_routes(local: &LocalNode) -> ReportResponse {
    let map = local.opened().and_then(|opened| opened.routes.map());
    let is_retired = local.why_retired().is_some();
    let of = |replica: &Arc<Replica>| {
        let mut report = report_replica(replica, map.as_deref());
        report.is_serving &= !is_retired;
        if report.is_arriving {
            let error = local.catch_up().snapshot_error(replica.shard());
            report.obstacle = error.unwrap_or_default();
        }
        report
    };
    let capacity = local.peers().map(|it| it.disk_capacity());
    let capacity = capacity.unwrap_or_default();
    ReportResponse {
        policy_hash: local.policy_hash().load(Ordering::Relaxed),
        shards: local.held().iter().map(of).collect(),
        capacity_bytes: capacity.least().unwrap_or(0),
        quota_capacity_bytes: capacity.quota_bytes,
        file_system_capacity_bytes: capacity.file_system_bytes,
        file_system_full: local.peers().is_some_and(|it| it.file_system_is_full()),
        disk_limit_bytes: local.peers().map_or(0, |it| it.disk_limit_bytes()),
        open_failures: local
            .opened()
            .map_or_else(Vec::new, |it| it.open_failures.lock().clone()),
        ..Default::default()
    }
}

pub(crate) fn report_replica(replica: &Replica, map: Option<&ShardMap>) -> ShardReport {
    let (applied, leader) = (replica.applied(), replica.leader());
    let report = ShardReport {
        shard: replica.shard(),
        term: replica.term(),
        applied_index: applied.index,
        revision: applied.revision,
        leader: leader.map_or(0, |leader| leader.id),
        role: replica.role().into(),
        holds_data: !replica.must_catch_up(),
        lag_ms: replica
            .lag()
            .and_then(|lag| u64::try_from(lag.as_millis()).ok()),
        ..Default::default()
    };
    let Some(map) = map else { return report };
    let usage = replica.usage();
    ShardReport {
        is_serving: replica.is_in_service() && report.holds_data,
        is_arriving: replica.is_arriving(),
        generation: map.shard(report.shard).map_or(0, |it| it.generation),
        leader_term: leader.map_or(0, |leader| leader.term),
        voters: replica.settled_voters().into_iter().collect(),
        next_voters: Vec::from_iter(replica.group().next_voters().unwrap_or_default()),
        learners: replica.learners(),
        feature_level: replica.feature_level(),
        stored_bytes: usage.as_ref().map(|usage| usage.total_bytes),
        class_bytes: usage.map(|usage| usage.class_bytes).unwrap_or_default(),
        received_bytes: replica.snapshots().intake().received_bytes(),
        log_time_ahead_ms: replica.log_time_ahead_ms(),
        refuses_values: replica.refuses_values(),
        ..report
    }
}

pub(super) fn texts(problems: &[NodeProblem]) -> Vec<String> {
    problems
        .iter()
        .map(|problem| problem.text.clone())
        .collect()
}
