//! Builds the cluster status from this node's state and a fresh report from each member.

use std::collections::BTreeSet;

use futures::future::join_all;
use holdfast_proto::{
    ShardId,
    peer::{Member, ReportResponse, ShardReport},
    v1::{self, NodeProblem, ProblemKind},
    verdict::{IN_FAILOVER, IN_MEMORY},
};

use super::members_of;
use crate::{
    cluster::{
        local::LocalNode,
        placement::status::{Survey, add_placement},
        reports::{health, texts, try_report},
    },
    replica::Replica,
    transport::{CallError, Peers},
};

/// Returns the status. Needs no leader or quorum, and is empty on a node without a cluster.
pub(crate) async fn status(local: &LocalNode) -> v1::StatusResponse {
    let (Some(peers), Some(first)) = (local.peers(), local.first()) else {
        return retired_status(local);
    };
    // To a node that is out of service, the quorum appears to be lost. That would suggest a
    // recovery, which fences the healthy cluster.
    let lacks_leader = local
        .serving()
        .iter()
        .any(|replica| replica.leader().is_none());
    if local
        .retirement()
        .is_some_and(|why| lacks_leader || why.kind() == ProblemKind::Superseded)
    {
        return retired_status(local);
    }
    let members = members_of(local, first);
    let requests = members
        .iter()
        .map(|member| try_report(local, &peers, member));
    let responses = join_all(requests).await;
    let suspension =
        |response: &Result<_, CallError>| Peers::suspension_in(response.as_ref().err()?);
    let suspensions: Vec<_> = responses.iter().map(suspension).collect();
    let reports: Vec<_> = responses.into_iter().map(Result::ok).collect();
    let name = |id: u64| {
        let member = members.iter().find(|member| member.id == id);
        member.map(|member| member.name.clone()).unwrap_or_default()
    };
    let identity = peers.identity();
    let roster = first.state().roster();
    let mut status = v1::StatusResponse {
        placement: None,
        feature_level: local.feature_level(),
        cluster_id: identity.cluster_id.clone(),
        epoch: identity.epoch,
        shards: local.shards(),
        leader: first
            .leader()
            .map(|leader| name(leader.id))
            .unwrap_or_default(),
        nodes: nodes(&peers, first, &members, &reports, suspensions),
        per_shard: local
            .held()
            .iter()
            .map(|shard| of_shard(shard, name))
            .collect(),
        expect: local.expected_voters(),
        removed: roster
            .removed
            .iter()
            .map(|gone| gone.name.clone())
            .collect(),
    };
    if let Some(opened) = local.opened() {
        let (members, reports) = (&members[..], &reports[..]);
        add_placement(&mut status, local, opened, Survey { members, reports });
    }
    // With placement, shard 0 may have no keys, so its lag says little.
    if status.placement.is_some() {
        for (node, report) in status.nodes.iter_mut().zip(&reports) {
            if let Some(own) = report {
                node.lag = Reports(&reports).worst_lag(own);
            }
        }
    }
    let is_leaderless = status.per_shard.iter().any(|it| it.leader.is_empty());
    for (node, member) in status.nodes.iter_mut().zip(&members) {
        if member.volatile && (is_leaderless || !node.healthy) {
            node.add_problem(NodeProblem::new(ProblemKind::InMemory, IN_MEMORY));
        }
    }
    status
}

/// Returns the members in ID order, for client discovery. Empty if this node is out of service.
pub(crate) fn members(local: &LocalNode) -> Vec<v1::Member> {
    let first = local.first().filter(|_| local.why_retired().is_none());
    let Some(first) = first else {
        return Vec::new();
    };
    let leader = first.leader().map_or(0, |leader| leader.id);
    let voters = first.settled_voters();
    let member = |member: Member| v1::Member {
        role: role(member.id, leader, &voters).into(),
        name: member.name,
        id: member.id,
        region: member.region,
        zone: member.zone,
        client_address: member.client_address,
    };
    let mut members: Vec<_> = members_of(local, first).into_iter().map(member).collect();
    members.sort_unstable_by_key(|member| member.id);
    members
}

fn role(member: u64, leader: u64, voters: &BTreeSet<u64>) -> v1::Role {
    if member == leader {
        v1::Role::Leader
    } else if voters.contains(&member) {
        v1::Role::Voter
    } else {
        v1::Role::Learner
    }
}

/// Returns the status of a node that is out of service. It lists only that node.
fn retired_status(local: &LocalNode) -> v1::StatusResponse {
    let Some(why) = local.retirement() else {
        return v1::StatusResponse::default();
    };
    let me = local.myself();
    let mut problems = vec![why];
    problems.extend(
        me.volatile
            .then(|| NodeProblem::new(ProblemKind::InMemory, IN_MEMORY)),
    );
    v1::StatusResponse {
        cluster_id: local.cluster_id().unwrap_or_default(),
        nodes: vec![v1::NodeStatus {
            name: me.name,
            id: me.id,
            region: me.region,
            zone: me.zone,
            version: holdfast_proto::version::full().into(),
            client_address: me.client_address,
            peer_address: me.peer_address,
            problems: texts(&problems),
            problem_details: problems,
            ..Default::default()
        }],
        ..Default::default()
    }
}

/// Returns the problems with these texts from a member's report.
fn detailed<'r>(
    report: &'r ReportResponse,
    texts: &'r [String],
) -> impl Iterator<Item = NodeProblem> + 'r {
    let problems = report.problem_details.iter();
    problems
        .filter(|problem| texts.contains(&problem.text))
        .cloned()
}

/// The members' reports, with `None` for those that did not respond.
struct Reports<'r>(&'r [Option<ReportResponse>]);

impl Reports<'_> {
    fn answered(&self) -> impl Iterator<Item = &ReportResponse> {
        self.0.iter().flatten()
    }

    /// Returns the highest applied index that any member reported for a shard.
    fn furthest(&self, shard: ShardId) -> u64 {
        let shards = self.answered().flat_map(|report| &report.shards);
        let applied = shards.filter(|of| of.shard == shard);
        applied.map(|of| of.applied_index).max().unwrap_or(0)
    }

    /// Returns the most entries that one of a member's settled replicas lacks.
    fn worst_lag(&self, own: &ReportResponse) -> u64 {
        let lag = |of: &ShardReport| self.furthest(of.shard).saturating_sub(of.applied_index);
        settled(own).map(lag).max().unwrap_or(0)
    }

    /// Returns the reasons why a member is unhealthy. `suspension` is why it refused to report.
    fn problems(
        &self,
        member: u64,
        own: Option<&ReportResponse>,
        suspension: Option<NodeProblem>,
    ) -> Vec<NodeProblem> {
        let mut problems = Vec::from_iter(suspension);
        if let Some(own) = own {
            problems.extend(detailed(own, &own.problems));
            problems.extend(settled(own).filter_map(|of| {
                let lag = self.furthest(of.shard).saturating_sub(of.applied_index);
                health::is_behind(lag).then(|| {
                    let text = format!("it is {lag} entries behind in shard {}", of.shard);
                    NodeProblem::new(ProblemKind::Behind, text)
                })
            }));
        }
        // Otherwise it is already known why the leaders get nothing from it.
        let takes_part = own.is_some() && !problems.iter().any(NodeProblem::is_suspension);
        for accusation in self.answered().flat_map(|report| &report.accusations) {
            if accusation.id == member && (takes_part || accusation.is_refused) {
                problems.extend(accusation.details.clone());
            }
        }
        if own.is_none() && problems.is_empty() {
            problems.push(NodeProblem::new(
                ProblemKind::Unreachable,
                "it does not respond",
            ));
        }
        let mut known = BTreeSet::new();
        problems.retain(|problem| known.insert(problem.text.clone()));
        problems
    }
}

fn nodes(
    peers: &Peers,
    first: &Replica,
    members: &[Member],
    reports: &[Option<ReportResponse>],
    suspensions: Vec<Option<NodeProblem>>,
) -> Vec<v1::NodeStatus> {
    let leader = first.leader().map_or(0, |leader| leader.id);
    let voters = first.settled_voters();
    let all = Reports(reports);
    let leaders = members
        .iter()
        .zip(reports)
        .find(|(member, _)| member.id == leader);
    let judged_by = leaders.and_then(|(_, answer)| Some(answer.as_ref()?.policy_hash));
    let node = |((member, answer), suspension): ((&Member, &Option<ReportResponse>), _)| {
        let shard = answer.as_ref().and_then(|answer| answer.shards.first());
        let view = peers.view(0, member.id).unwrap_or_default();
        let (revision, applied_index) = match shard {
            Some(shard) => (shard.revision, shard.applied_index),
            None => (view.revision, view.applied_index),
        };
        let mut problems = all.problems(member.id, answer.as_ref(), suspension);
        let healthy = problems.is_empty();
        if answer.as_ref().is_some_and(|answer| answer.in_failover) {
            problems.push(NodeProblem::new(ProblemKind::Failover, IN_FAILOVER));
        }
        problems.extend(
            answer
                .iter()
                .flat_map(|answer| detailed(answer, &answer.conditions)),
        );
        v1::NodeStatus {
            name: member.name.clone(),
            id: member.id,
            role: role(member.id, leader, &voters).into(),
            region: member.region.clone(),
            zone: member.zone.clone(),
            revision,
            lag: all.furthest(0).saturating_sub(applied_index),
            version: answer
                .as_ref()
                .map(|answer| answer.version.clone())
                .unwrap_or_default(),
            healthy,
            client_address: member.client_address.clone(),
            peer_address: member.peer_address.clone(),
            problems: texts(&problems),
            problem_details: problems,
            supported_feature_level: answer
                .as_ref()
                .map_or(0, |answer| answer.supported_feature_level),
            max_feature_level: answer.as_ref().and_then(|answer| answer.max_feature_level),
            policy_hash: answer.as_ref().map_or(0, |answer| answer.policy_hash),
            policies_differ: answer.as_ref().is_some_and(|answer| {
                judged_by.is_some_and(|leaders| answer.policy_hash != leaders)
            }),
            learner_only: member.learner_only,
            replica_lag_ms: answer.as_ref().and_then(lag_ms),
            ..Default::default()
        }
    };
    let members = members.iter().zip(reports).zip(suspensions);
    members.map(node).collect()
}

/// Returns a node's replicas without those that are arriving or withdrawn.
fn settled(report: &ReportResponse) -> impl Iterator<Item = &ShardReport> {
    let is_withdrawn = |it: &ShardReport| it.generation > 0 && it.holds_data && !it.is_serving;
    let replicas = report.shards.iter();
    replicas.filter(move |it| !it.is_arriving && !is_withdrawn(it))
}

/// Returns the lag of the shard that is furthest behind.
fn lag_ms(report: &ReportResponse) -> Option<u64> {
    let lags = settled(report).map(|shard| shard.lag_ms);
    lags.reduce(|one, other| Some(one?.max(other?))).flatten()
}

fn of_shard(replica: &Replica, name: impl Fn(u64) -> String) -> v1::ShardStatus {
    v1::ShardStatus {
        shard: replica.shard(),
        leader: replica
            .leader()
            .map(|leader| name(leader.id))
            .unwrap_or_default(),
        term: replica.term(),
        revision: replica.applied().revision,
        voters: replica.settled_voters().into_iter().map(&name).collect(),
        learners: replica.learners().into_iter().map(&name).collect(),
        log_time_ahead_ms: replica.log_time_ahead_ms(),
        ..Default::default()
    }
}

#[cfg(test)]
mod tests {
    use holdfast_proto::peer::Accusation;

    use super::*;

    fn report(applied_index: u64, accusations: &[(u64, bool)]) -> ReportResponse {
        let accusation = |&(id, is_refused): &(u64, bool)| Accusation {
            id,
            is_refused,
            details: Some(NodeProblem::new(
                ProblemKind::NotReceiving,
                format!("accused of {is_refused}"),
            )),
            ..Default::default()
        };
        ReportResponse {
            shards: vec![ShardReport {
                applied_index,
                ..Default::default()
            }],
            accusations: accusations.iter().map(accusation).collect(),
            ..Default::default()
        }
    }

    #[test]
    fn worst_lag_covers_held_shards_but_not_arriving_ones() {
        let holding = |replicas: &[(u32, u64, bool)]| {
            let mut report = report(10, &[]);
            for &(shard, applied_index, is_arriving) in replicas {
                report.shards.push(ShardReport {
                    shard,
                    applied_index,
                    is_arriving,
                    ..Default::default()
                });
            }
            report
        };
        let ahead = holding(&[(1, 500, false), (2, 900, false), (3, 900, false)]);
        let behind = holding(&[(1, 300, false), (2, 0, true)]);
        let reports = [Some(ahead.clone()), Some(behind.clone())];
        assert_eq!(Reports(&reports).worst_lag(&ahead), 0);
        assert_eq!(Reports(&reports).worst_lag(&behind), 200);
    }

    #[test]
    fn member_health_lists_reported_problems() {
        let leader = report(5000, &[(2, false), (3, true), (3, true), (4, false)]);
        let own = ReportResponse {
            problems: vec!["its disk is full".into()],
            problem_details: vec![NodeProblem::new(ProblemKind::DiskFull, "its disk is full")],
            ..report(5000, &[])
        };
        let reports = [
            Some(leader),
            Some(report(3999, &[(3, true)])),
            Some(own),
            None,
        ];
        let all = Reports(&reports);
        let problems = |id, of: usize| texts(&all.problems(id, reports[of].as_ref(), None));
        assert!(problems(1, 0).is_empty());
        assert_eq!(
            problems(2, 1),
            ["it is 1001 entries behind in shard 0", "accused of false"]
        );
        assert_eq!(problems(7, 2), ["its disk is full"]);
        // Only a refusal counts against a member that does not respond.
        assert_eq!(problems(3, 3), ["accused of true"]);
        assert_eq!(problems(4, 3), ["it does not respond"]);

        let full = vec![NodeProblem::suspension(true)];
        assert_eq!(all.problems(4, None, full.first().cloned()), full);
        let own = ReportResponse {
            problems: texts(&full),
            problem_details: full.clone(),
            ..report(5000, &[])
        };
        assert_eq!(all.problems(4, Some(&own), None), full);
    }
}
