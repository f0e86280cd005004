//! Derives a cluster's problems and their remedies from what its nodes report. The CLI and the web
//! page both show this verdict. Makes no requests.

mod advice;
#[cfg(test)]
mod tests;

use std::{cmp::Reverse, time::Duration};

use self::advice::{DEFAULT_ADVICE, advice};
use crate::v1::{BreakerState, LastError, NodeStatus, Role, ShardStatus, StatusResponse, Upstream};

/// The start of the problem that a node reports after a recovered cluster has replaced its own.
pub const SUPERSEDED: &str = "superseded by epoch ";
/// Listed among the problems of a node in failover mode. It does not make the node unhealthy.
pub const IN_FAILOVER: &str = "it is in failover mode, and serves reads without a leader";
/// The default number of log entries that a node may lag without a warning.
pub const LAG_MAX: u64 = 1_000;

/// Smaller differences between log time and the clocks are not reported.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(2);

/// Ordered as the exit codes of a Nagios plugin.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[cfg_attr(
    feature = "json",
    derive(serde::Serialize),
    serde(rename_all = "UPPERCASE")
)]
pub enum Severity {
    Ok,
    /// Something needs attention, but requests still succeed.
    Warning,
    /// Writes or refreshes fail.
    Critical,
}

/// Serialized as part of `check -o json` and `/v1/overview`, which are stable interfaces.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(feature = "json", derive(serde::Serialize))]
pub struct Finding {
    pub severity: Severity,
    pub problem: String,
    /// The recommended action.
    pub advice: String,
}

impl Severity {
    /// Returns the severity of the worst finding.
    pub fn of(findings: &[Finding]) -> Self {
        let severities = findings.iter().map(|finding| finding.severity);
        severities.max().unwrap_or(Self::Ok)
    }

    pub fn as_str(self) -> &'static str {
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

/// Returns all findings, the worst first.
pub fn findings(status: &StatusResponse, upstreams: &[Upstream], lag_max: u64) -> Vec<Finding> {
    let mut findings: Vec<Finding> = quorum_finding(status).into_iter().collect();
    let has_leaders = leaderless(status).next().is_none();
    // The quorum finding already describes a node that lists only itself as superseded.
    let nodes = status.nodes.iter();
    let nodes = nodes.filter(|node| !status.per_shard.is_empty() || superseded(node).is_none());
    findings.extend(nodes.flat_map(|node| node_findings(node, lag_max, has_leaders)));
    findings.extend(clock_finding(status));
    findings.extend(upstreams.iter().filter_map(upstream_finding));
    findings.sort_by_key(|finding| Reverse(finding.severity));
    findings
}

/// Returns the finding about the cluster as a whole: the queried node is not part of it, a shard
/// has no leader, or voters are missing.
pub fn quorum_finding(status: &StatusResponse) -> Option<Finding> {
    if status.per_shard.is_empty() {
        return Some(non_member_finding(status));
    }
    leader_finding(status).or_else(|| voter_finding(status))
}

/// Summarizes a cluster without findings: `3 of 3 nodes are healthy, 1 shard has a leader`.
pub fn healthy_summary(status: &StatusResponse, upstreams: &[Upstream]) -> String {
    let nodes = status.nodes.len();
    let upstreams = match upstreams.len() {
        0 => String::new(),
        1 => ", 1 upstream is ok".to_owned(),
        count => format!(", {count} upstreams are ok"),
    };
    let shards = match status.per_shard.len() {
        1 => "1 shard has a leader".to_owned(),
        count => format!("{count} shards have a leader"),
    };
    format!("{nodes} of {nodes} nodes are healthy, {shards}{upstreams}")
}

/// Describes the shortfall if a shard has fewer voters than `expect`. `voters` yields each shard's
/// count, which is 0 until the replica has received the membership.
pub fn missing_voters(voters: impl Iterator<Item = usize>, expect: u32) -> Option<String> {
    let fewest = voters.filter(|&count| count > 0).min()?;
    (fewest < expect as usize)
        .then(|| format!("the cluster has only {fewest} of {expect} expected voters"))
}

/// Counts the shard's voters that respond and keep up.
pub fn healthy_voters(status: &StatusResponse, shard: &ShardStatus) -> usize {
    let is_healthy = |name: &&String| {
        let mut nodes = status.nodes.iter();
        nodes.any(|node| node.healthy && node.name == **name)
    };
    shard.voters.iter().filter(is_healthy).count()
}

/// Returns whether the upstream's breaker is open or its calls fail. An upstream that is rarely
/// called never opens its breaker, so its last response counts.
pub fn is_failing(upstream: &Upstream) -> bool {
    upstream.breaker() == BreakerState::Open || upstream.ongoing_failure().is_some()
}

/// Describes how far a shard's log time is from the clocks, if that is far enough to matter.
pub fn clock_skew(log_time_ahead_ms: i64) -> Option<String> {
    let skew = Duration::from_secs(log_time_ahead_ms.unsigned_abs() / 1000);
    let direction = if log_time_ahead_ms > 0 {
        "ahead of"
    } else {
        "behind"
    };
    let shown = humantime::format_duration(skew);
    (skew >= CLOCK_SKEW_MAX).then(|| format!("log time is {shown} {direction} the clocks"))
}

fn leaderless(status: &StatusResponse) -> impl Iterator<Item = &ShardStatus> {
    let shards = status.per_shard.iter();
    shards.filter(|shard| shard.leader.is_empty())
}

fn superseded(node: &NodeStatus) -> Option<&String> {
    let mut problems = node.problems.iter();
    problems.find(|problem| problem.starts_with(SUPERSEDED))
}

/// Explains the status of a node that has no shards to report.
fn non_member_finding(status: &StatusResponse) -> Finding {
    let Some(node) = status.nodes.first() else {
        return Finding::critical(
            "the queried node has not joined a cluster yet",
            "Start the other nodes. The node's log and /readyz on its admin port show which ones it is waiting for.",
        );
    };
    match superseded(node) {
        Some(problem) => Finding::critical(
            format!("node {}: {problem}", node.name),
            advice(problem, &node.name, true),
        ),
        None => Finding::critical(
            "the queried node is not participating in its cluster",
            "Query another node.",
        ),
    }
}

fn leader_finding(status: &StatusResponse) -> Option<Finding> {
    let first = leaderless(status).next()?;
    let numbers: Vec<String> = leaderless(status)
        .map(|shard| shard.shard.to_string())
        .collect();
    let problem = match numbers.as_slice() {
        [number] => format!("shard {number} has no leader"),
        _ => format!("shards {} have no leader", numbers.join(", ")),
    };
    let (voters, healthy) = (first.voters.len(), healthy_voters(status, first));
    let needed = voters / 2 + 1;
    let advice = if healthy < needed {
        format!(
            "{healthy} of {voters} voters are healthy and {needed} are needed: start the others, or restore the network between them. \
             If they are lost permanently, stop a surviving node and run `holdfastd recover` there; without --yes it only shows what would be lost."
        )
    } else {
        "An election is in progress. If it does not finish, check the voters' logs.".to_owned()
    };
    Some(Finding::critical(problem, advice))
}

fn voter_finding(status: &StatusResponse) -> Option<Finding> {
    let voters = status.per_shard.iter().map(|shard| shard.voters.len());
    let problem = missing_voters(voters, status.expect)?;
    let mut nodes = status.nodes.iter();
    let candidate =
        nodes.find(|node| node.role() == Role::Learner && node.healthy && !node.learner_only);
    let remedy = match candidate {
        Some(node) => format!(
            "Unless it is promoted automatically, run `holdfast member promote {}`.",
            node.name
        ),
        None if status.nodes.len() == 1 => "Start the other nodes with empty data directories. A backup that was restored on several nodes makes separate clusters: keep one, and empty the others.".to_owned(),
        None => "Start more nodes with empty data directories and `node.role: voter`.".to_owned(),
    };
    let advice = format!("{remedy} If the smaller size is intended, lower `cluster.expect`.");
    Some(Finding::warning(problem, advice))
}

fn node_findings(node: &NodeStatus, lag_max: u64, has_leaders: bool) -> Vec<Finding> {
    let name = &node.name;
    let role = match node.role() {
        Role::Leader => "leader",
        Role::Voter => "voter",
        Role::Learner => "learner",
        Role::Unspecified => "node",
    };
    let warning = |problem: &str, advice: String| {
        Finding::warning(format!("{role} {name}: {problem}"), advice)
    };
    let with_advice = |problem: &String| warning(problem, advice(problem, name, has_leaders));
    let mut findings: Vec<Finding> = node.problems.iter().map(with_advice).collect();
    if !node.healthy && findings.is_empty() {
        findings.push(warning("it is not healthy", DEFAULT_ADVICE.to_owned()));
    }
    if node.healthy && node.lag > lag_max {
        findings.push(with_advice(&format!("it is {} entries behind", node.lag)));
    }
    if node.policies_differ {
        findings.push(warning(
            "its policies differ from the leader's",
            "Give all nodes the same configuration. This is expected during a rollout.".to_owned(),
        ));
    }
    findings
}

/// Reports only the shard with the largest skew.
fn clock_finding(status: &StatusResponse) -> Option<Finding> {
    let skews = status.per_shard.iter().map(|shard| shard.log_time_ahead_ms);
    Some(Finding::warning(
        clock_skew(skews.max_by_key(|ms| ms.unsigned_abs())?)?,
        "Values become stale too early or too late by this much. Check that NTP is running on all nodes.",
    ))
}

fn upstream_finding(upstream: &Upstream) -> Option<Finding> {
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
    let failure = upstream.ongoing_failure();
    let cause = failure.map_or_else(String::new, |last| format!(" ({})", failure_class(last)));
    Some(Finding::warning(
        format!("upstream {name} is failing{cause}"),
        format!(
            "Stale values are served until their stale windows end. For the cause, run: holdfast upstream show {name}"
        ),
    ))
}

fn failure_class(error: &LastError) -> String {
    let class = error.class().as_str_name();
    let class = class.trim_start_matches("FAILURE_CLASS_");
    match error.status {
        0 => class.to_owned(),
        status => format!("{class} {status}"),
    }
}
