//! Tests of the findings and their advice.

use std::collections::BTreeSet;

use super::*;
use crate::v1::{FailureClass, UpstreamAtNode};

/// Three healthy voters, led by `a`, with one shard.
fn status() -> StatusResponse {
    let names = ["a", "b", "c"];
    let node = |name: &str| NodeStatus {
        name: name.to_owned(),
        role: i32::from(if name == "a" {
            Role::Leader
        } else {
            Role::Voter
        }),
        healthy: true,
        version: "1".to_owned(),
        ..Default::default()
    };
    StatusResponse {
        leader: "a".to_owned(),
        nodes: names.map(node).to_vec(),
        per_shard: vec![ShardStatus {
            leader: "a".to_owned(),
            voters: names.map(str::to_owned).to_vec(),
            ..Default::default()
        }],
        expect: 3,
        ..Default::default()
    }
}

fn node<'s>(status: &'s mut StatusResponse, name: &str) -> &'s mut NodeStatus {
    let mut nodes = status.nodes.iter_mut();
    nodes.find(|node| node.name == name).unwrap()
}

/// An upstream whose calls succeed.
fn upstream(name: &str) -> Upstream {
    Upstream {
        name: name.to_owned(),
        breaker: BreakerState::Closed.into(),
        nodes: vec![UpstreamAtNode {
            calls: 40,
            ..Default::default()
        }],
        ..Default::default()
    }
}

fn problems(findings: &[Finding]) -> Vec<(Severity, &str)> {
    findings
        .iter()
        .map(|finding| (finding.severity, finding.problem.as_str()))
        .collect()
}

#[test]
fn healthy_cluster_has_no_findings() {
    let (status, upstream) = (status(), upstream("profiles"));
    assert_eq!(findings(&status, &[upstream], 1_000), []);
}

#[test]
fn lost_quorum_is_critical_and_listed_first() {
    let mut status = status();
    for name in ["b", "c"] {
        node(&mut status, name).healthy = false;
        node(&mut status, name).add_problem(NodeProblem::new(
            ProblemKind::Unreachable,
            "it does not answer",
        ));
    }
    status.leader.clear();
    status.per_shard[0].leader.clear();
    let found = findings(&status, &[], 1_000);
    assert_eq!(
        problems(&found),
        [
            (Severity::Critical, "shard 0 has no leader"),
            (Severity::Warning, "voter b: it does not answer"),
            (Severity::Warning, "voter c: it does not answer"),
        ]
    );
    assert!(
        found[0]
            .advice
            .starts_with("1 of 3 voters are reachable and 2 are needed")
    );
    assert!(found[0].advice.contains("holdfastd recover"));
    for finding in &found {
        assert!(!finding.advice.contains("holdfast member"), "{finding:?}");
    }
}

#[test]
fn member_replace_is_advised_only_with_a_quorum() {
    for problem in [
        unreachable(),
        NodeProblem::new(ProblemKind::LostLog, "its log lost entries"),
    ] {
        let without_quorum = advice(&problem, &status().nodes[1], false);
        assert!(!without_quorum.contains("replace"), "{without_quorum}");
        assert!(!without_quorum.contains("delete"), "{without_quorum}");
        let advice = advice(&problem, &status().nodes[1], true);
        assert!(advice.ends_with("holdfast member replace b"), "{advice}");
    }
}

#[test]
fn memory_engine_gets_no_advice_that_needs_a_data_directory() {
    let in_memory = NodeProblem::new(ProblemKind::InMemory, IN_MEMORY);
    let removed = NodeProblem::new(ProblemKind::Removed, "it was removed");
    let superseded = NodeProblem::new(ProblemKind::Superseded, "superseded by epoch 2");
    for problem in [unreachable(), removed, superseded] {
        let found = findings(&with_problems(&[problem, in_memory.clone()]), &[], 0);
        assert_eq!(found.len(), 1, "{found:?}");
        let advice = &found[0].advice;
        assert!(advice.contains("restart"), "{advice}");
        assert!(!contains_disk_remedy(advice), "{advice}");
    }

    let mut status = status();
    status.per_shard[0].leader.clear();
    for node in &mut status.nodes {
        node.add_problem(in_memory.clone());
        if node.name != "a" {
            (node.healthy, node.version) = (false, String::new());
            node.add_problem(unreachable());
        }
    }
    let found = findings(&status, &[], 0);
    assert_eq!(found.len(), 3, "{found:?}");
    assert!(found[0].advice.contains("also restart a ("), "{found:?}");
    assert!(!found.iter().any(|it| contains_disk_remedy(&it.advice)));

    status.nodes.push(NodeStatus {
        name: "d".to_owned(),
        version: "1".to_owned(),
        healthy: true,
        ..Default::default()
    });
    let advice = &findings(&status, &[], 0)[0].advice;
    assert!(
        advice.contains("(d) and run `holdfastd recover --config FILE`"),
        "{advice}"
    );
}

fn contains_disk_remedy(advice: &str) -> bool {
    advice.contains("holdfastd") || advice.contains("data directory")
}

#[test]
fn lag_above_the_limit_is_reported() {
    let mut status = status();
    node(&mut status, "b").lag = 51;
    assert_eq!(findings(&status, &[], 51), []);
    let found = findings(&status, &[], 50);
    assert_eq!(
        problems(&found),
        [(Severity::Warning, "voter b: it is 51 entries behind")]
    );
}

#[test]
fn policy_mismatch_and_clock_skew_are_reported() {
    let mut status = status();
    node(&mut status, "c").policies_differ = true;
    status.per_shard[0].log_time_ahead_ms = -3_000;
    let found = findings(&status, &[], 1_000);
    let expected = [
        (
            Severity::Warning,
            "voter c: its policies differ from the leader's",
        ),
        (Severity::Warning, "log time is 3s behind the clocks"),
    ];
    assert_eq!(problems(&found), expected);
}

#[test]
fn failing_and_paused_upstreams_are_reported() {
    let at = |seconds| Some(prost_types::Timestamp { seconds, nanos: 0 });
    let failed = |class: FailureClass, status, seconds| {
        Some(LastError {
            class: class.into(),
            status,
            at: at(seconds),
            ..Default::default()
        })
    };
    let found = |change: &dyn Fn(&mut Upstream)| {
        let mut upstream = upstream("p");
        change(&mut upstream);
        upstream_finding(&upstream).map(|(_, finding)| finding.problem)
    };
    let some = |text: &str| Some(text.to_owned());
    assert_eq!(
        found(&|p| p.breaker = BreakerState::Open.into()),
        some("upstream p is failing")
    );
    assert_eq!(found(&|p| p.paused = true), some("upstream p is paused"));
    let half = found(&|p| {
        p.nodes[0].calls_failed = 20;
        p.nodes[0].last_failure = failed(FailureClass::Status, 503, 9);
    });
    assert_eq!(half, some("upstream p is failing (STATUS 503)"));
    let without_recent_calls = |last_failure: Option<LastError>| {
        found(&|p| {
            p.nodes[0].calls = 0;
            p.nodes[0].last_success = at(8);
            p.nodes[0].last_failure = last_failure;
        })
    };
    assert_eq!(
        without_recent_calls(failed(FailureClass::Connect, 0, 9)),
        some("upstream p is failing (CONNECT)")
    );
    assert_eq!(
        without_recent_calls(failed(FailureClass::Connect, 0, 7)),
        None
    );
    assert_eq!(
        without_recent_calls(failed(FailureClass::Status, 404, 9)),
        None,
        "a 404 is specific to its key"
    );
}

#[test]
fn unjoined_and_removed_nodes_are_distinguished() {
    let found = findings(&StatusResponse::default(), &[], 0);
    assert!(found[0].problem.contains("has not joined a cluster"));
    let alone = StatusResponse {
        nodes: vec![NodeStatus {
            name: "a".into(),
            problems: vec!["it was removed".into()],
            problem_details: vec![NodeProblem::new(ProblemKind::Removed, "it was removed")],
            ..Default::default()
        }],
        ..Default::default()
    };
    let found = findings(&alone, &[], 0);
    assert_eq!(
        problems(&found),
        [
            (
                Severity::Critical,
                "the queried node is not participating in its cluster"
            ),
            (Severity::Warning, "node a: it was removed")
        ]
    );
}

#[test]
fn shards_without_leader_are_one_finding() {
    let mut status = status();
    let shard = status.per_shard[0].clone();
    status.per_shard = [0, 1, 2]
        .map(|number| {
            let mut shard = shard.clone();
            shard.shard = number;
            if number > 0 {
                shard.leader.clear();
            }
            shard
        })
        .to_vec();
    let found = findings(&status, &[], 0);
    assert_eq!(
        problems(&found),
        [(Severity::Critical, "shards 1, 2 have no leader")]
    );
}

#[test]
fn missing_voters_are_a_warning_with_a_fitting_remedy() {
    let mut status = status();
    status.per_shard[0].voters.truncate(2);
    node(&mut status, "c").role = Role::Learner.into();
    let found = findings(&status, &[], 0);
    let problem = "the cluster has only 2 of 3 expected voters";
    assert_eq!(problems(&found), [(Severity::Warning, problem)]);
    assert!(found[0].advice.contains("holdfast member promote c"));

    node(&mut status, "c").learner_only = true;
    assert!(
        findings(&status, &[], 0)[0]
            .advice
            .starts_with("Start more")
    );

    // Older nodes report 0.
    for expect in [0, 1, 2] {
        status.expect = expect;
        assert_eq!(findings(&status, &[], 0), []);
    }
}

#[test]
fn superseded_node_is_one_critical_finding() {
    let problem = "superseded by epoch 2; this node was removed from service".to_owned();
    let status = StatusResponse {
        nodes: vec![NodeStatus {
            name: "a".into(),
            problems: vec![problem.clone()],
            problem_details: vec![NodeProblem::new(ProblemKind::Superseded, &problem)],
            ..Default::default()
        }],
        ..Default::default()
    };
    let found = findings(&status, &[], 0);
    let expected = format!("node a: {problem}");
    assert_eq!(problems(&found), [(Severity::Critical, expected.as_str())]);
    assert!(found[0].advice.ends_with("holdfastd rejoin --config FILE"));
}

#[test]
fn node_in_failover_mode_is_reported_and_counts_as_healthy() {
    let mut status = status();
    node(&mut status, "b").add_problem(NodeProblem::new(ProblemKind::Failover, IN_FAILOVER));
    let expected = format!("voter b: {IN_FAILOVER}");
    assert_eq!(
        problems(&findings(&status, &[], 0)),
        [(Severity::Warning, expected.as_str())]
    );
    assert_eq!(healthy_voters(&status, &status.per_shard[0]), 3);
}

fn unreachable() -> NodeProblem {
    NodeProblem::new(ProblemKind::Unreachable, "it does not respond")
}

fn disk_full() -> NodeProblem {
    NodeProblem::new(ProblemKind::DiskFull, "its disk is full")
}

fn set_problems(node: &mut NodeStatus, problems: &[NodeProblem]) {
    node.problems = problems
        .iter()
        .map(|problem| problem.text.clone())
        .collect();
    node.problem_details = problems.to_vec();
}

/// Returns the status with these problems on node `b`.
fn with_problems(problems: &[NodeProblem]) -> StatusResponse {
    let mut status = status();
    let node = node(&mut status, "b");
    node.healthy = false;
    set_problems(node, problems);
    status
}

fn conditions(status: &StatusResponse, upstreams: &[Upstream]) -> Vec<Condition> {
    let detected = detect(status, upstreams, LAG_MAX).into_iter();
    detected.map(|(condition, _)| condition).collect()
}

#[test]
fn every_condition_has_a_finding_with_its_own_advice() {
    let named = advice::BY_CONDITION
        .iter()
        .map(|row| NodeProblem::of_condition(row.0, "text"));
    let kinds = [
        ProblemKind::Failover,
        ProblemKind::Unreachable,
        ProblemKind::DiskFull,
        ProblemKind::DiskSlow,
        ProblemKind::RivalSuccessor,
        ProblemKind::Diverged,
        ProblemKind::Behind,
    ];
    let all = named.chain(kinds.map(|kind| NodeProblem::new(kind, "text")));
    let mut statuses: Vec<_> = all.map(|problem| with_problems(&[problem])).collect();
    let mut learner = with_problems(&[disk_full()]);
    node(&mut learner, "b").role = Role::Learner.into();
    node(&mut learner, "c").policies_differ = true;
    learner.expect = 5;
    let mut at_risk = with_problems(&[unreachable()]);
    set_problems(node(&mut at_risk, "a"), &[long_outage_problem("b")]);
    statuses.extend([learner, at_risk, StatusResponse::default()]);
    statuses.push(moving_status("`d` does not respond"));
    let mut upstreams = [upstream("paused"), upstream("failing")];
    upstreams[0].paused = true;
    upstreams[1].breaker = BreakerState::Open.into();

    let mut seen = BTreeSet::new();
    for (condition, finding) in statuses.iter().flat_map(|it| detect(it, &upstreams, 0)) {
        assert_ne!(finding.advice, DEFAULT_ADVICE, "{condition:?}");
        seen.insert(condition);
    }
    assert_eq!(Vec::from_iter(seen), Condition::ALL);
}

#[test]
fn restarting_voter_is_a_warning() {
    let mut status = with_problems(&[unreachable()]);
    assert_eq!(needed_voters(&status, &status.per_shard[0]), ["b"]);
    assert_eq!(conditions(&status, &[]), [Condition::NodeDown]);
    // The report of another voter's outage lasts until the next sample.
    set_problems(node(&mut status, "a"), &[long_outage_problem("c")]);
    assert_eq!(conditions(&status, &[]), [Condition::NodeDown]);
}

#[test]
fn long_missing_voter_is_critical_only_without_a_spare() {
    let mut status = with_problems(&[unreachable()]);
    set_problems(node(&mut status, "a"), &[long_outage_problem("b")]);
    let expected = [Condition::QuorumAtRisk, Condition::NodeDown];
    assert_eq!(conditions(&status, &[]), expected);
    for name in ["d", "e"] {
        let spare = NodeStatus {
            name: name.to_owned(),
            ..node(&mut status, "c").clone()
        };
        status.nodes.push(spare);
        status.per_shard[0].voters.push(name.to_owned());
    }
    assert_eq!(conditions(&status, &[]), [Condition::NodeDown]);
}

#[test]
fn voters_that_wait_for_their_disks_are_not_taken_for_lost() {
    let mut status = status();
    for (name, is_disk_full) in [("b", true), ("c", false)] {
        let node = node(&mut status, name);
        node.healthy = false;
        node.add_problem(NodeProblem::suspension(is_disk_full));
    }
    status.per_shard[0].leader.clear();
    assert_eq!(reachable_voters(&status, &status.per_shard[0]), 1);
    let found = findings(&status, &[], 0);
    let remedies = ["the disks of b, c", "Remove other files", "Check its disk"];
    assert_eq!(found.len(), remedies.len(), "{found:?}");
    for (finding, remedy) in found.iter().zip(remedies) {
        assert!(finding.advice.contains(remedy), "{finding:?}");
    }
}

#[test]
fn full_disks_are_critical_but_no_lost_quorum() {
    let mut status = status();
    for node in &mut status.nodes {
        node.healthy = false;
        node.add_problem(disk_full());
    }
    assert_eq!(conditions(&status, &[]), [Condition::DiskFull; 3]);
    assert_eq!(reachable_voters(&status, &status.per_shard[0]), 3);
    status.per_shard[0].leader.clear();
    let during_election = &findings(&status, &[], 0)[0];
    assert!(!during_election.advice.contains("recover"));
}

#[test]
fn stuck_replica_is_reported_by_its_cause_alone() {
    let cause = "it cannot catch up with shard 0: the disk is full, and files were removed";
    let stuck = NodeProblem::of_condition(Condition::ReplicaStuck, cause);
    let status = with_problems(&[
        stuck,
        NodeProblem::new(
            ProblemKind::NotReceiving,
            "it has received no entries of shard 0 for 9 s",
        ),
    ]);
    assert_eq!(
        problems(&findings(&status, &[], 0)),
        [(Severity::Warning, format!("voter b: {cause}").as_str())]
    );
}

#[test]
fn advancing_join_is_no_finding() {
    let stuck =
        NodeProblem::of_condition(Condition::ReplicaStuck, "it cannot catch up with shard 0");
    let behind = [
        NodeProblem::new(ProblemKind::CatchingUp, "it has not caught up with shard 0"),
        NodeProblem::new(
            ProblemKind::NotReceiving,
            "it has received no entries of shard 0 for 9 s",
        ),
        stuck,
    ];
    let mut status = with_problems(&behind);
    assert_eq!(conditions(&status, &[]).len(), 2);

    let joining = NodeProblem::new(ProblemKind::Joining, JOINING);
    node(&mut status, "b").add_problem(joining.clone());
    assert_eq!(findings(&status, &[], 0), []);
    assert_eq!(
        healthy_summary(&status, &[]),
        "2 of 3 nodes are healthy, b is joining, 1 shard has a leader"
    );
    status.expect = 5;
    assert_eq!(findings(&status, &[], 0), []);
    assert!(quorum_finding(&status).unwrap().advice.starts_with("Wait"));
    node(&mut status, "b").learner_only = true;
    assert_eq!(conditions(&status, &[]), [Condition::VotersMissing]);

    let slow = with_problems(&[
        joining,
        NodeProblem::new(ProblemKind::DiskSlow, "its disk is slow"),
    ]);
    assert_eq!(conditions(&slow, &[]), [Condition::SlowSync]);
}

#[test]
fn policy_that_all_nodes_report_is_one_finding() {
    let mut status = status();
    for node in &mut status.nodes {
        for policy in ["a/*", "b [x]"] {
            let text = format!("policy {policy}: full at {}", node.name);
            node.add_problem(
                NodeProblem::of_condition(Condition::PolicyQuotaFull, text).about(policy),
            );
        }
    }
    let expected = ["policy a/*: full at a", "policy b [x]: full at a"];
    let expected = expected.map(|problem| (Severity::Warning, problem));
    assert_eq!(problems(&findings(&status, &[], 0)), expected);
}

#[test]
fn old_replica_is_reported_only_while_there_is_a_leader() {
    let mut status = status();
    node(&mut status, "b").replica_lag_ms = Some(31_000);
    assert_eq!(conditions(&status, &[]), [Condition::ReplicationLag]);
    status.per_shard[0].leader.clear();
    assert_eq!(conditions(&status, &[]), [Condition::NoLeader]);
}

#[test]
fn short_runway_on_one_node_needs_a_cause_in_the_cluster() {
    let mut status = status();
    let runway = Condition::UpstreamRunwayEnds;
    node(&mut status, "b").add_problem(
        NodeProblem::of_condition(runway, "upstream p: its values run out").about("p"),
    );
    let is_reported = |status: &StatusResponse, change: fn(&mut Upstream)| {
        let mut upstreams = [upstream("p"), upstream("other")];
        change(&mut upstreams[0]);
        conditions(status, &upstreams).contains(&runway)
    };
    assert!(!is_reported(&status, |p| p.nodes[0].calls_failed = 4));
    assert!(is_reported(&status, |p| p.nodes[0].calls_failed = 5));
    assert!(is_reported(&status, |p| p.paused = true));
    assert!(is_reported(&status, |p| p.set_breaker(BreakerState::Open)));
    status.per_shard[0].leader.clear();
    assert!(is_reported(&status, |_| {}));
}

/// Five healthy voters. Shard 1 is on `a`, `b` and `c`, and shard 2 on `c`, `d` and `e`.
fn placed_status() -> StatusResponse {
    let mut status = status();
    for name in ["d", "e"] {
        let mut added = status.nodes[1].clone();
        added.name = name.to_owned();
        status.nodes.push(added);
        status.per_shard[0].voters.push(name.to_owned());
    }
    for (shard, voters) in [(1, ["a", "b", "c"]), (2, ["c", "d", "e"])] {
        status.per_shard.push(ShardStatus {
            shard,
            leader: voters[0].to_owned(),
            voters: voters.map(str::to_owned).to_vec(),
            wanted_voters: 3,
            ..Default::default()
        });
    }
    status.expect = 5;
    status.placement = Some(crate::v1::PlacementStatus {
        replicas: 3,
        ..Default::default()
    });
    status
}

fn silence(status: &mut StatusResponse, name: &str) {
    let silent = node(status, name);
    (silent.healthy, silent.version) = (false, String::new());
    silent.add_problem(unreachable());
}

#[test]
fn placed_shards_need_only_their_own_voters() {
    assert_eq!(findings(&placed_status(), &[], LAG_MAX), []);
}

#[test]
fn placed_shard_lacks_a_voter_that_is_down_or_gone() {
    let problem = |status: &StatusResponse| quorum_finding(status).unwrap().problem;
    let mut down = placed_status();
    silence(&mut down, "e");
    assert_eq!(problem(&down), "shard 2 has only 2 of 3 working voters");
    silence(&mut down, "b");
    assert_eq!(
        problem(&down),
        "shards 1, 2 have fewer than 3 working voters"
    );

    let mut gone = placed_status();
    gone.nodes.pop();
    gone.per_shard[0].voters.pop();
    gone.per_shard[2].voters.pop();
    gone.placement.as_mut().unwrap().paused = true;
    let found = findings(&gone, &[], LAG_MAX);
    assert_eq!(
        problems(&found),
        [
            (
                Severity::Warning,
                "the cluster has only 4 of 5 expected voters"
            ),
            (Severity::Warning, "shard 2 has only 2 of 3 working voters"),
        ]
    );
    assert!(found[1].advice.contains("restore is still running, wait"));
    assert!(found[1].advice.ends_with("holdfast placement resume"));
}

#[test]
fn lost_placed_shard_is_not_taken_for_an_election() {
    let mut status = placed_status();
    silence(&mut status, "d");
    silence(&mut status, "e");
    status.per_shard[1].leader.clear();
    status.per_shard[2].leader.clear();
    let finding = quorum_finding(&status).unwrap();
    assert_eq!(finding.problem, "shards 1, 2 have no leader");
    let advice = finding.advice;
    assert!(advice.starts_with("Shard 2 needs 2 of its voters (c, d, e) and reaches 1"));
    assert!(!advice.contains("holdfastd recover"), "{advice}");

    // Without a quorum in shard 0, no member can be removed.
    silence(&mut status, "b");
    status.per_shard[0].leader.clear();
    let advice = quorum_finding(&status).unwrap().advice;
    assert!(advice.contains("holdfastd recover"), "{advice}");
}

#[test]
fn long_outage_names_the_placed_shard_at_risk() {
    let mut status = placed_status();
    silence(&mut status, "e");
    node(&mut status, "a").add_problem(long_outage_problem("e"));
    assert_eq!(
        problems(&findings(&status, &[], LAG_MAX))[0],
        (Severity::Critical, "shard 2 is down to 2 of 3 voters")
    );
}

/// A placed cluster in which shard 1 is moving.
fn moving_status(obstacle: &str) -> StatusResponse {
    let mut status = placed_status();
    status.per_shard[1].r#move = Some(crate::v1::ShardMove {
        obstacle: obstacle.to_owned(),
        ..Default::default()
    });
    status
}

#[test]
fn move_is_reported_only_with_an_obstacle() {
    assert_eq!(findings(&moving_status(""), &[], LAG_MAX), []);
    let mut status = moving_status("on `d`, the snapshot has no room");
    let problem = "the move of shard 1 is blocked: on `d`, the snapshot has no room";
    assert_eq!(
        problems(&findings(&status, &[], LAG_MAX)),
        [(Severity::Warning, problem)]
    );
    status.per_shard[1].leader.clear();
    assert_eq!(conditions(&status, &[]), [Condition::NoLeader]);
}

#[test]
fn pause_is_reported_only_if_it_blocks_a_removal() {
    let mut status = placed_status();
    status.placement.as_mut().unwrap().paused = true;
    assert_eq!(findings(&status, &[], LAG_MAX), []);
    status.placement.as_mut().unwrap().leaving = vec!["e".to_owned()];
    assert_eq!(conditions(&status, &[]), [Condition::MoveBlocked]);
    status.placement.as_mut().unwrap().paused = false;
    assert_eq!(findings(&status, &[], LAG_MAX), []);
}

#[test]
fn shard_that_other_nodes_cannot_reach_is_critical_once() {
    let mut status = placed_status();
    for name in ["d", "e"] {
        let text = format!("shard 1 is unreachable: {name} reaches no holder");
        node(&mut status, name)
            .add_problem(NodeProblem::of_condition(Condition::ShardUnreachable, text).about("1"));
    }
    let problem = "shard 1 is unreachable: d reaches no holder";
    assert_eq!(
        problems(&findings(&status, &[], LAG_MAX)),
        [(Severity::Critical, problem)]
    );
}

/// Returns the findings if node `b` has only this problem.
fn findings_of(problem: NodeProblem) -> Vec<Finding> {
    let mut status = status();
    node(&mut status, "b").add_problem(problem);
    findings(&status, &[], LAG_MAX)
}

#[test]
fn fields_decide_whatever_the_wording() {
    let reworded = findings_of(NodeProblem::new(ProblemKind::DiskFull, "no space is left"));
    assert_eq!(
        problems(&reworded),
        [(Severity::Critical, "voter b: no space is left")]
    );
    assert!(reworded[0].advice.starts_with("Delete unneeded keys"));

    let text = "a file was removed since its disk is full";
    let misleading = NodeProblem::new(ProblemKind::DiskSlow, text);
    let mut status = status();
    node(&mut status, "b").add_problem(misleading);
    assert_eq!(conditions(&status, &[]), [Condition::SlowSync]);
    assert_eq!(reachable_voters(&status, &status.per_shard[0]), 3);
}

#[test]
fn condition_of_a_later_release_keeps_its_severity() {
    use crate::v1::ProblemSeverity::{Critical, Info, Warning};
    for (severity, expected) in [
        (Critical, Severity::Critical),
        (Warning, Severity::Warning),
        (Info, Severity::Ok),
    ] {
        let found = findings_of(NodeProblem {
            text: "something new [NewAlert]".into(),
            kind: 999,
            condition: "NewAlert".into(),
            severity: severity.into(),
            ..Default::default()
        });
        assert_eq!(Severity::of(&found), expected);
        assert!(
            found
                .iter()
                .all(|finding| finding.problem == "voter b: something new")
        );
    }
}

#[test]
fn each_stage_of_an_upgrade_has_a_note_and_no_finding() {
    let note = |level: u32, nodes: [(u32, Option<u32>); 3]| {
        let mut status = status();
        status.feature_level = level;
        for (node, levels) in status.nodes.iter_mut().zip(nodes) {
            (node.supported_feature_level, node.max_feature_level) = levels;
        }
        assert_eq!(findings(&status, &[], LAG_MAX), []);
        feature_level_note(&status).unwrap_or_default()
    };
    let old = (18, None);
    let new = (20, None);
    let held = (20, Some(18));
    assert_eq!(note(20, [new; 3]), "");
    assert_eq!(note(20, [(20, Some(20)); 3]), "");
    assert!(note(18, [new, old, old]).contains("rises from 18 to 20"));
    assert!(note(18, [held, old, old]).contains("held at 18 by `cluster.max_feature_level` of a."));
    assert!(note(17, [held, (17, None), old]).contains("rises from 17 to 18"));
    assert!(note(18, [new, held, held]).contains("of b, c."));
    assert!(note(20, [new, held, new]).contains("above `cluster.max_feature_level` of b."));
}
