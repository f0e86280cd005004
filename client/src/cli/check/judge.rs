//! Derives a cluster's problems and their remedies from what its nodes report. Makes no requests.

use std::time::Duration;

use serde::Serialize;

use crate::{
    BreakerState, ClusterStatus, NodeStatus, Role, ShardStatus, Upstream,
    cli::{data::failure_class, output::time},
};

/// Log time and clocks that differ less are nothing to speak of.
const CLOCKS_DIFFER: Duration = Duration::from_secs(2);

/// Advice for a node's problem, selected by fragments of the problem's text. A second fragment is
/// the wording of older nodes. `{}` stands for the node's name.
const ADVICE: [(&[&str], &str); 12] = [
    (
        &["removed"],
        "To rejoin it as a new member, delete the data directory of {} and restart it.",
    ),
    (
        &["does not respond", "does not answer"],
        "Start the node, or restore connectivity to its peer port. If its disk or machine is lost, run: holdfast member replace {}",
    ),
    (
        &["gets no response from it", "does not hear from it"],
        "Start the node, or restore connectivity between it and the leader's peer port.",
    ),
    (
        &["disk is full"],
        "Delete unneeded keys, or add disk space and raise storage.max_bytes.",
    ),
    (
        &["disk is slow"],
        "Check for other load on the disk, or move the node to a faster disk.",
    ),
    (
        &["lost acknowledged entries", "lost entries"],
        "Stop the node, delete its data directory, start it again, and run: holdfast member replace {}",
    ),
    (
        &["diverged from the majority", "is not the majority's"],
        "The node repairs itself from a snapshot. Please report this as a bug, with the logs of all nodes.",
    ),
    (
        &[
            "diverged with no majority",
            "no majority of the voters has the same state",
        ],
        "Choose the node to trust, and replace the others one at a time. Please report this as a bug.",
    ),
    (&["has not caught up"], "Wait for the node to catch up."),
    (
        &["entries behind"],
        "Wait for the node to catch up. If the lag grows, its disk or network is too slow.",
    ),
    (
        &["has applied no entries", "has applied nothing"],
        "Check the node's log; it may need a restart.",
    ),
    (
        &["has received no entries", "has taken nothing"],
        "Check the node's log; it may need a restart.",
    ),
];
const ADVICE_ELSE: &str = "Check the node's log and /readyz on its admin port.";

/// In the order of what Nagios exits with.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "UPPERCASE")]
pub(in crate::cli) enum Severity {
    Ok,
    /// Something is missing, and what clients ask is done all the same.
    Warning,
    /// Writes or refreshes are not done.
    Critical,
}

/// Serialized as part of `check -o json`, a stable interface.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(in crate::cli) struct Finding {
    pub(in crate::cli) severity: Severity,
    pub(in crate::cli) problem: String,
    /// What to do.
    pub(in crate::cli) advice: String,
}

impl Severity {
    pub(in crate::cli) fn as_str(self) -> &'static str {
        match self {
            Self::Ok => "OK",
            Self::Warning => "WARNING",
            Self::Critical => "CRITICAL",
        }
    }
}

impl Finding {
    fn warning(problem: impl Into<String>, advice: impl Into<String>) -> Self {
        Self {
            severity: Severity::Warning,
            problem: problem.into(),
            advice: advice.into(),
        }
    }

    fn critical(problem: impl Into<String>, advice: impl Into<String>) -> Self {
        Self {
            severity: Severity::Critical,
            ..Self::warning(problem, advice)
        }
    }
}

/// The worst first.
pub(in crate::cli) fn judge(
    status: &ClusterStatus,
    upstreams: &[Upstream],
    lag_max: u64,
) -> Vec<Finding> {
    let mut findings: Vec<Finding> = of_leaders(status).into_iter().collect();
    findings.extend(status.nodes.iter().flat_map(|node| of_node(node, lag_max)));
    findings.extend(of_clocks(status));
    findings.extend(upstreams.iter().filter_map(of_upstream));
    findings.sort_by_key(|finding| std::cmp::Reverse(finding.severity));
    findings
}

/// Voters of the shard that answer and keep up.
pub(in crate::cli) fn voters_well(status: &ClusterStatus, shard: &ShardStatus) -> usize {
    let is_well = |name: &&String| {
        status
            .nodes
            .iter()
            .any(|node| node.healthy && node.name == **name)
    };
    shard.voters.iter().filter(is_well).count()
}

/// Whether its calls fail: that its breaker is open, or half of what it was asked lately. One that is
/// seldom asked never opens its breaker, so its last answer counts.
pub(in crate::cli) fn is_failing(upstream: &Upstream) -> bool {
    upstream.breaker == BreakerState::Open || upstream.ongoing_failure.is_some()
}

/// Describes how far the shard's log time is from the clocks, if that is far enough to matter.
pub(in crate::cli) fn clock_skew(shard: &ShardStatus) -> Option<String> {
    let ahead_ms = shard.log_time_ahead_ms;
    let apart = Duration::from_millis(ahead_ms.unsigned_abs());
    let way = if ahead_ms > 0 { "ahead of" } else { "behind" };
    (apart >= CLOCKS_DIFFER).then(|| format!("log time is {} {way} the clocks", time(apart)))
}

fn of_leaders(status: &ClusterStatus) -> Option<Finding> {
    if status.per_shard.is_empty() {
        return Some(if status.nodes.is_empty() {
            Finding::critical(
                "the queried node has not joined a cluster yet",
                "Start the other nodes. The node's log and /readyz on its admin port show which ones it is waiting for.",
            )
        } else {
            // It knows only itself, and why.
            Finding::critical(
                "the queried node is not participating in its cluster",
                "Use -e to query another node.",
            )
        });
    }
    let leaderless: Vec<&ShardStatus> = status
        .per_shard
        .iter()
        .filter(|shard| shard.leader.is_none())
        .collect();
    let first = leaderless.first()?;
    let numbers: Vec<String> = leaderless
        .iter()
        .map(|shard| shard.shard.to_string())
        .collect();
    let problem = match numbers.as_slice() {
        [number] => format!("shard {number} has no leader"),
        _ => format!("shards {} have no leader", numbers.join(", ")),
    };
    let (voters, well) = (first.voters.len(), voters_well(status, first));
    let needed = voters / 2 + 1;
    let advice = if well < needed {
        format!(
            "{well} of {voters} voters are healthy and {needed} are needed: start the others, or restore the network between them."
        )
    } else {
        "An election is in progress. If it does not finish, check the voters' logs.".to_owned()
    };
    Some(Finding::critical(problem, advice))
}

fn of_node(node: &NodeStatus, lag_max: u64) -> Vec<Finding> {
    let name = &node.name;
    let role = match node.role {
        Role::Unknown => "node",
        role => role.as_str(),
    };
    let warning = |problem: &str, advice: String| {
        Finding::warning(format!("{role} {name}: {problem}"), advice)
    };
    let mut findings: Vec<Finding> = node
        .problems
        .iter()
        .map(|problem| warning(problem, advice(problem, name)))
        .collect();
    if !node.healthy && findings.is_empty() {
        findings.push(warning("it is not healthy", ADVICE_ELSE.to_owned()));
    }
    if node.healthy && node.lag > lag_max {
        let problem = format!("it is {} entries behind", node.lag);
        findings.push(warning(&problem, advice(&problem, name)));
    }
    if node.policies_differ {
        findings.push(warning(
            "its policies differ from the leader's",
            "Give all nodes the same configuration. This is expected during a rollout.".to_owned(),
        ));
    }
    findings
}

fn advice(problem: &str, node: &str) -> String {
    ADVICE
        .iter()
        .find(|(fragments, _)| fragments.iter().any(|words| problem.contains(words)))
        .map_or(ADVICE_ELSE, |(_, advice)| advice)
        .replace("{}", node)
}

/// The shard where it is worst stands for all.
fn of_clocks(status: &ClusterStatus) -> Option<Finding> {
    let worst = status
        .per_shard
        .iter()
        .max_by_key(|shard| shard.log_time_ahead_ms.unsigned_abs())?;
    Some(Finding::warning(
        clock_skew(worst)?,
        "Values become stale too early or too late by this much. Check that NTP is running on all nodes.",
    ))
}

fn of_upstream(upstream: &Upstream) -> Option<Finding> {
    let name = &upstream.name;
    if upstream.paused {
        return Some(Finding::warning(
            format!("upstream {name} is paused"),
            format!("Its keys are not refreshed. To resume, run: holdfast upstream resume {name}"),
        ));
    }
    if !is_failing(upstream) {
        return None;
    }
    let failure = upstream.ongoing_failure.as_ref();
    let how = failure.map_or_else(String::new, |last| format!(" ({})", failure_class(last)));
    Some(Finding::warning(
        format!("upstream {name} is failing{how}"),
        format!(
            "Stale values are served until their stale windows end. For the cause, run: holdfast upstream show {name}"
        ),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::operators::{node, status, upstream};

    fn problems(findings: &[Finding]) -> Vec<(Severity, &str)> {
        findings
            .iter()
            .map(|finding| (finding.severity, finding.problem.as_str()))
            .collect()
    }

    #[test]
    fn a_cluster_that_is_well_has_no_findings() {
        let (status, upstream) = (status().into(), upstream("profiles").into());
        assert_eq!(judge(&status, &[upstream], 1_000), []);
    }

    #[test]
    fn a_lost_quorum_is_critical_and_comes_first() {
        let mut status = status();
        for name in ["b", "c"] {
            *node(&mut status, name) = holdfast_proto::v1::NodeStatus {
                healthy: false,
                problems: vec!["it does not answer".into()],
                ..node(&mut status, name).clone()
            };
        }
        status.leader.clear();
        status.per_shard[0].leader.clear();
        let findings = judge(&status.into(), &[], 1_000);
        assert_eq!(
            problems(&findings),
            [
                (Severity::Critical, "shard 0 has no leader"),
                (Severity::Warning, "voter b: it does not answer"),
                (Severity::Warning, "voter c: it does not answer"),
            ]
        );
        assert!(
            findings[0]
                .advice
                .starts_with("1 of 3 voters are healthy and 2 are needed")
        );
        assert!(findings[1].advice.ends_with("holdfast member replace b"));
    }

    #[test]
    fn lost_disk_is_repaired_with_member_replace() {
        for problem in [
            "it does not respond",
            "it does not answer",
            "its log of shard 0 lost acknowledged entries",
            "its log of shard 0 lost entries that it had acknowledged",
        ] {
            let advice = advice(problem, "b");
            assert!(advice.ends_with("holdfast member replace b"), "{advice}");
        }
    }

    #[test]
    fn a_node_that_lags_more_than_was_allowed_is_found() {
        let mut status = status();
        node(&mut status, "b").lag = 51;
        let status = status.into();
        assert_eq!(judge(&status, &[], 51), []);
        let findings = judge(&status, &[], 50);
        assert_eq!(
            problems(&findings),
            [(Severity::Warning, "voter b: it is 51 entries behind")]
        );
    }

    #[test]
    fn what_only_operators_notice_is_found() {
        let mut status = status();
        node(&mut status, "c").policies_differ = true;
        status.per_shard[0].log_time_ahead_ms = -3_000;
        let findings = judge(&status.into(), &[], 1_000);
        let said = [
            (
                Severity::Warning,
                "voter c: its policies differ from the leader's",
            ),
            (Severity::Warning, "log time is 3s behind the clocks"),
        ];
        assert_eq!(problems(&findings), said);
    }

    #[test]
    fn an_upstream_fails_by_its_breaker_by_its_calls_or_by_its_last_answer() {
        use holdfast_proto::v1::{BreakerState, FailureClass, LastError};

        let at = |seconds| Some(prost_types::Timestamp { seconds, nanos: 0 });
        let failed = |class: FailureClass, status, seconds| {
            Some(LastError {
                class: class.into(),
                status,
                at: at(seconds),
                ..Default::default()
            })
        };
        let found = |change: &dyn Fn(&mut holdfast_proto::v1::Upstream)| {
            let mut upstream = upstream("p");
            change(&mut upstream);
            of_upstream(&upstream.into()).map(|finding| finding.problem)
        };
        let some = |words: &str| Some(words.to_owned());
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
        let seldom = |last_failure: Option<LastError>| {
            found(&|p| {
                p.nodes[0].calls = 0;
                p.nodes[0].last_success = at(8);
                p.nodes[0].last_failure = last_failure;
            })
        };
        assert_eq!(
            seldom(failed(FailureClass::Connect, 0, 9)),
            some("upstream p is failing (CONNECT)")
        );
        assert_eq!(seldom(failed(FailureClass::Connect, 0, 7)), None);
        assert_eq!(seldom(failed(FailureClass::Status, 404, 9)), None, "a key");
    }

    #[test]
    fn a_node_without_a_cluster_is_told_from_one_that_was_sent_away() {
        use holdfast_proto::v1;
        let findings = judge(&v1::StatusResponse::default().into(), &[], 0);
        assert!(findings[0].problem.contains("has not joined a cluster"));
        let alone = v1::StatusResponse {
            nodes: vec![v1::NodeStatus {
                name: "a".into(),
                problems: vec!["it was removed".into()],
                ..Default::default()
            }],
            ..Default::default()
        };
        let findings = judge(&alone.into(), &[], 0);
        assert_eq!(
            problems(&findings),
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
        let findings = judge(&status.into(), &[], 0);
        assert_eq!(
            problems(&findings),
            [(Severity::Critical, "shards 1, 2 have no leader")]
        );
    }
}
