//! Derives a cluster's problems and their remedies from what its nodes report. The CLI and the web
//! page both show this verdict. Every finding takes its severity from a [`Condition`], as the alerts
//! do. Makes no requests.

mod advice;
mod condition;
mod feature_level;
mod problem;
#[cfg(test)]
mod tests;

use std::{cmp::Reverse, collections::HashSet, time::Duration};

use self::advice::{DEFAULT_ADVICE, LAG_ADVICE, advice};
pub use self::{condition::Condition, feature_level::feature_level_note};
use crate::v1::{
    BreakerState, LastError, NodeProblem, NodeStatus, ProblemEffect as Effect, ProblemKind, Role,
    ShardStatus, StatusResponse, Upstream,
};

/// Listed among the problems of a node in failover mode. It does not make the node unhealthy.
pub const IN_FAILOVER: &str = "it is in failover mode, and serves reads without a leader";
/// Listed among the problems of a new member whose first copy advances. Its lag is then no finding.
pub const JOINING: &str = "it is joining, and still copies the cluster's data";
/// Listed among the problems of a node on the memory engine, while it is unhealthy or a shard has no
/// leader. It is no finding, but selects the advice.
pub const IN_MEMORY: &str = "it uses the memory engine, so a restart empties it";
/// The default number of log entries that a node may lag without a warning.
pub const LAG_MAX: u64 = 1_000;
/// Precedes the key with which the explanation of an unprotected response may end.
pub const RECENT_URL: &str = " Recent URL: ";
/// A voter that the quorum depends on may be down this long, as for a restart, before that is critical.
pub const VOTER_OUTAGE_MAX: Duration = Duration::from_secs(15 * 60);

/// Smaller differences between log time and the clocks are not reported.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(2);
/// A replica that was current more recently is not reported, unless it lacks many entries.
const REPLICA_LAG_MAX_MS: u64 = 30_000;

/// Ordered as the exit codes of a Nagios plugin.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[cfg_attr(
    feature = "json",
    derive(serde::Serialize),
    serde(rename_all = "UPPERCASE")
)]
pub enum Severity {
    Ok,
    /// Something needs attention today.
    Warning,
    /// Users are affected, or soon will be.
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

/// A finding, and the condition that it is a case of.
type Detected = (Condition, Finding);

/// Returns all findings, the worst first.
pub fn findings(status: &StatusResponse, upstreams: &[Upstream], lag_max: u64) -> Vec<Finding> {
    let detected = detect(status, upstreams, lag_max).into_iter();
    detected.map(|(_, finding)| finding).collect()
}

/// Returns the finding about the cluster as a whole: the queried node is not part of it, a shard
/// has no leader, or voters are missing.
pub fn quorum_finding(status: &StatusResponse) -> Option<Finding> {
    membership_finding(status).map(|(_, finding)| finding)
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
    let joining = status
        .nodes
        .iter()
        .filter(|node| node.has_problem(ProblemKind::Joining));
    let joining: Vec<_> = joining
        .map(|node| format!("{} is joining, ", node.name))
        .collect();
    let (healthy, joining) = (nodes - joining.len(), joining.concat());
    format!("{healthy} of {nodes} nodes are healthy, {joining}{shards}{upstreams}")
}

/// Describes the shortfall if a shard has fewer voters than `expect`. `voters` yields each shard's
/// count, which is 0 until the replica has received the membership.
pub fn missing_voters(voters: impl Iterator<Item = usize>, expect: u32) -> Option<String> {
    let fewest = voters.filter(|&count| count > 0).min()?;
    (fewest < expect as usize)
        .then(|| format!("the cluster has only {fewest} of {expect} expected voters"))
}

/// Describes the shards that have fewer working voters than placement gives them. `shards` yields
/// each shard's ID, its working voters and its `wanted_voters`.
pub fn missing_shard_voters(shards: impl Iterator<Item = (u32, usize, u32)>) -> Option<String> {
    let short: Vec<_> = shards
        .filter(|&(_, working, wanted)| working < wanted as usize)
        .collect();
    match short.as_slice() {
        [] => None,
        [(shard, working, wanted)] => Some(format!(
            "shard {shard} has only {working} of {wanted} working voters"
        )),
        [(_, _, wanted), ..] => {
            let numbers: Vec<String> = short.iter().map(|it| it.0.to_string()).collect();
            let numbers = numbers.join(", ");
            Some(format!(
                "shards {numbers} have fewer than {wanted} working voters"
            ))
        }
    }
}

/// Counts the shard's voters that respond and keep up.
pub fn healthy_voters(status: &StatusResponse, shard: &ShardStatus) -> usize {
    let is_healthy = |name: &&String| {
        let mut nodes = status.nodes.iter();
        nodes.any(|node| node.healthy && node.name == **name)
    };
    shard.voters.iter().filter(is_healthy).count()
}

/// Counts the shard's voters that respond and vote. One with a full disk or a lag still does.
pub fn reachable_voters(status: &StatusResponse, shard: &ShardStatus) -> usize {
    voters_up_to(status, shard, Effect::NotReady)
}

/// Returns the names of the shard's voters that are not ready, if it cannot afford to lose another.
pub fn needed_voters(status: &StatusResponse, shard: &ShardStatus) -> Vec<String> {
    if voters_up_to(status, shard, Effect::Serving) > shard.voters.len() / 2 + 1 {
        return Vec::new();
    }
    let nodes = status.nodes.iter();
    nodes
        .filter(|node| shard.voters.contains(&node.name) && effect(node) > Effect::Serving)
        .map(|node| node.name.clone())
        .collect()
}

/// Returns whether a placed shard has fewer voters that respond than placement gives it.
pub fn lacks_voters(status: &StatusResponse, shard: &ShardStatus) -> bool {
    reachable_voters(status, shard) < shard.wanted_voters as usize
}

/// Returns a finding for each move that has an obstacle, and for removals that a pause holds up.
pub fn blocked_moves(status: &StatusResponse) -> Vec<Finding> {
    let findings = move_findings(status);
    findings.map(|(_, finding)| finding).collect()
}

/// Returns the problem that a node reports once `voter` has been among the [`needed_voters`] for
/// [`VOTER_OUTAGE_MAX`].
pub fn long_outage_problem(voter: &str) -> NodeProblem {
    let minutes = VOTER_OUTAGE_MAX.as_secs() / 60;
    let text = format!("voter {voter} has not been ready for over {minutes} minutes");
    NodeProblem::of_condition(Condition::QuorumAtRisk, text).about(voter)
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

/// Returns whether a node that can become a voter is joining.
fn awaits_voter(status: &StatusResponse) -> bool {
    let mut nodes = status.nodes.iter();
    nodes.any(|node| node.has_problem(ProblemKind::Joining) && !node.learner_only)
}

fn superseded(node: &NodeStatus) -> Option<&NodeProblem> {
    let mut problems = node.problem_details.iter();
    problems.find(|problem| problem.kind() == ProblemKind::Superseded)
}

fn found(condition: Condition, problem: impl Into<String>, advice: impl Into<String>) -> Detected {
    let finding = Finding {
        severity: condition.severity(),
        problem: problem.into(),
        advice: advice.into(),
    };
    (condition, finding)
}

fn detect(status: &StatusResponse, upstreams: &[Upstream], lag_max: u64) -> Vec<Detected> {
    let mut detected: Vec<Detected> = membership_finding(status).into_iter().collect();
    let has_leaders = leaderless(status).next().is_none();
    if has_leaders {
        detected.extend(risk_finding(status));
        // The membership finding names only the first of the two kinds of missing voters.
        if let Some(missing) = voter_finding(status) {
            detected.extend(shard_voter_finding(status));
            detected.retain(|it| *it != missing || !awaits_voter(status));
        }
    }
    // The membership finding already describes a node that lists only itself as superseded.
    let nodes = status.nodes.iter();
    let nodes = nodes.filter(|node| !status.per_shard.is_empty() || superseded(node).is_none());
    let mut subjects = HashSet::new();
    let mut is_relevant = |problem: &NodeProblem| {
        let condition = problem.known_condition();
        // A node that is cut off, or whose own last call failed, does not see that the others refresh.
        let refutes =
            |upstream: &Upstream| upstream.name == problem.subject && is_refreshed(upstream);
        let is_refuted = has_leaders
            && condition == Condition::UpstreamRunwayEnds
            && upstreams.iter().any(refutes);
        // Several nodes may report the same upstream, policy or shards.
        !is_refuted
            && (!condition.is_cluster_wide()
                || subjects.insert((condition, problem.subject.clone())))
    };
    for node in nodes {
        detected.extend(node_findings(node, lag_max, has_leaders, &mut is_relevant));
    }
    detected.extend(move_findings(status));
    detected.extend(clock_finding(status));
    detected.extend(upstreams.iter().filter_map(upstream_finding));
    detected.sort_by_key(|(_, finding)| Reverse(finding.severity));
    detected
}

/// Returns whether the upstream is called, and at most a tenth of all nodes' recent calls failed.
fn is_refreshed(upstream: &Upstream) -> bool {
    let calls: u64 = upstream.nodes.iter().map(|at| at.calls).sum();
    let failed: u64 = upstream.nodes.iter().map(|at| at.calls_failed).sum();
    !upstream.paused
        && upstream.breaker() != BreakerState::HalfOpen
        && !is_failing(upstream)
        && failed <= calls / 10
}

/// Returns the worst effect of a node's problems.
fn effect(node: &NodeStatus) -> Effect {
    // Only a node that responded has a version.
    if !node.healthy && node.version.is_empty() {
        return Effect::NotVoting;
    }
    let effects = node.problem_details.iter().map(NodeProblem::effect);
    effects.fold(Effect::Serving, Effect::max)
}

/// Counts the shard's voters whose problems have at most the effect `worst`.
fn voters_up_to(status: &StatusResponse, shard: &ShardStatus, worst: Effect) -> usize {
    let nodes = status.nodes.iter();
    nodes
        .filter(|node| shard.voters.contains(&node.name) && effect(node) <= worst)
        .count()
}

fn membership_finding(status: &StatusResponse) -> Option<Detected> {
    if status.per_shard.is_empty() {
        return Some(non_member_finding(status));
    }
    leader_finding(status)
        .or_else(|| voter_finding(status))
        .or_else(|| shard_voter_finding(status))
}

/// Explains the status of a node that has no shards to report, and so knows no leader.
fn non_member_finding(status: &StatusResponse) -> Detected {
    let Some(node) = status.nodes.first() else {
        return found(
            Condition::NoLeader,
            "the queried node has not joined a cluster yet",
            "If the cluster exists, query another node with --endpoints. Otherwise start the other nodes. This node's log and /readyz on its admin port show what it is waiting for.",
        );
    };
    match superseded(node) {
        Some(problem) => found(
            Condition::NoLeader,
            format!("node {}: {}", node.name, problem.text),
            advice(problem, node, true),
        ),
        None => found(
            Condition::NoLeader,
            "the queried node is not participating in its cluster",
            "Query another node.",
        ),
    }
}

fn leader_finding(status: &StatusResponse) -> Option<Detected> {
    // With placement, one shard may be in an election while another has lost its quorum.
    let lacks_quorum = |shard: &&ShardStatus| {
        status.placement.is_some() && reachable_voters(status, shard) <= shard.voters.len() / 2
    };
    let lost = leaderless(status).find(lacks_quorum);
    let first = lost.or_else(|| leaderless(status).next())?;
    let numbers: Vec<String> = leaderless(status)
        .map(|shard| shard.shard.to_string())
        .collect();
    let problem = match numbers.as_slice() {
        [number] => format!("shard {number} has no leader"),
        _ => format!("shards {} have no leader", numbers.join(", ")),
    };
    let (voters, reachable) = (first.voters.len(), reachable_voters(status, first));
    let needed = voters / 2 + 1;
    let suspended = suspended_voters(status, first);
    let advice = if reachable < needed && reachable + suspended.len() >= needed {
        format!(
            "{reachable} of {voters} voters can vote and {needed} are needed: repair the disks of {}, which are running and resume by themselves.",
            suspended.join(", ")
        )
    } else if lost.is_some_and(|shard| shard.shard != 0) {
        lost_shard_advice(first, reachable)
    } else if reachable < needed {
        format!(
            "{reachable} of {voters} voters are reachable and {needed} are needed: start the others, or restore the network between them. {}",
            lost_quorum_remedy(status)
        )
    } else {
        format!(
            "{reachable} of {voters} voters are reachable, which is a quorum. An election is in progress, or the leader cannot reach the queried node. \
             If this lasts, query another node and check the voters' logs."
        )
    };
    Some(found(Condition::NoLeader, problem, advice))
}

/// Returns the names of the shard's voters that run, but wait for their disks.
fn suspended_voters<'s>(status: &'s StatusResponse, shard: &ShardStatus) -> Vec<&'s str> {
    let nodes = status.nodes.iter();
    nodes
        .filter(|node| shard.voters.contains(&node.name))
        .filter(|node| node.problem_details.iter().any(NodeProblem::is_suspension))
        .map(|node| node.name.as_str())
        .collect()
}

/// Returns the remedy if the missing voters cannot return. A recovery needs a data directory.
fn lost_quorum_remedy(status: &StatusResponse) -> String {
    // Only a node that responded has a version.
    let survivors = status.nodes.iter().filter(|node| !node.version.is_empty());
    let (in_memory, on_disk): (Vec<_>, Vec<_>) =
        survivors.partition(|node| node.has_problem(ProblemKind::InMemory));
    let names = |nodes: &[&NodeStatus]| {
        let names: Vec<&str> = nodes.iter().map(|node| node.name.as_str()).collect();
        names.join(", ")
    };
    let survivor = if in_memory.is_empty() {
        "a surviving node".to_owned()
    } else if on_disk.is_empty() {
        return format!(
            "If they have lost their data, as the memory engine does when it stops, also restart {} (on Kubernetes, delete the pods). \
             All nodes then form a new, empty cluster. To keep the entries, first run: holdfast export jsonl --local FILE",
            names(&in_memory)
        );
    } else {
        format!("a survivor that has a data directory ({})", names(&on_disk))
    };
    format!(
        "If they are lost permanently, stop {survivor} and run `holdfastd recover --config FILE` there; without --yes it only shows what would be lost."
    )
}

/// Returns the advice for a placed shard without a quorum, while shard 0 still has one.
fn lost_shard_advice(shard: &ShardStatus, reachable: usize) -> String {
    let (number, names) = (shard.shard, shard.voters.join(", "));
    let state = if shard.voters.is_empty() {
        format!(
            "After a restore, shard {number} may still be loading, as the restored node's log shows. Otherwise no node that holds it responds"
        )
    } else {
        let needed = shard.voters.len() / 2 + 1;
        format!("Shard {number} needs {needed} of its voters ({names}) and reaches {reachable}")
    };
    format!(
        "{state}: start the missing nodes, or restore the network between them. Shards that have a leader keep working. \
         If the nodes are lost permanently, run `holdfast member remove --force NAME` for each, then `holdfast shard recover`."
    )
}

/// Reports a shard that has long lacked a voter and cannot afford to lose another. Until then, the
/// voter's own finding is a warning.
fn risk_finding(status: &StatusResponse) -> Option<Detected> {
    let is_long_down = |voter: &String| {
        let mut problems = status.nodes.iter().flat_map(|node| &node.problem_details);
        problems.any(|problem| {
            problem.known_condition() == Condition::QuorumAtRisk && problem.subject == *voter
        })
    };
    let mut shards = status.per_shard.iter();
    let shard = shards.find(|shard| needed_voters(status, shard).iter().any(is_long_down))?;
    let ready = voters_up_to(status, shard, Effect::Serving);
    let voters = shard.voters.len();
    let subject = match shard.wanted_voters {
        0 => "the cluster".to_owned(),
        _ => format!("shard {}", shard.shard),
    };
    Some(found(
        Condition::QuorumAtRisk,
        format!("{subject} is down to {ready} of {voters} voters"),
        "It still has a quorum, but writes may stop if one more voter fails. Restore the others before you restart or upgrade any node.",
    ))
}

fn voter_finding(status: &StatusResponse) -> Option<Detected> {
    let shards = status.per_shard.iter();
    let unplaced = shards.filter(|shard| shard.wanted_voters == 0);
    let voters = unplaced.map(|shard| shard.voters.len());
    let problem = missing_voters(voters, status.expect)?;
    let mut nodes = status.nodes.iter();
    let candidate =
        nodes.find(|node| node.role() == Role::Learner && node.healthy && !node.learner_only);
    let remedy = match candidate {
        Some(node) => format!(
            "Unless it is promoted automatically, run `holdfast member promote {}`.",
            node.name
        ),
        None if awaits_voter(status) => "Wait for the joining nodes, which can vote once they have the data.".to_owned(),
        None if status.nodes.len() == 1 => "Start the other nodes with empty data directories. A backup that was restored on several nodes makes separate clusters: keep one, and empty the others.".to_owned(),
        None => "Start more nodes with empty data directories and `node.role: voter`.".to_owned(),
    };
    let advice = format!("{remedy} If the smaller size is intended, lower `cluster.expect`.");
    Some(found(Condition::VotersMissing, problem, advice))
}

/// Reports placed shards that lack a voter, or have one that is down.
fn shard_voter_finding(status: &StatusResponse) -> Option<Detected> {
    let placement = status.placement.as_ref()?;
    let problem = missing_shard_voters(status.per_shard.iter().map(|shard| {
        let working = reachable_voters(status, shard);
        (shard.shard, working, shard.wanted_voters)
    }))?;
    let advice = if placement.paused {
        "Start the voters that are down. Moves are paused, so none is replaced. If a restore is still running, wait: it adds the replicas and resumes moves itself, as the restored node's log shows. Otherwise run: holdfast placement resume"
    } else {
        "Start the voters that are down, or remove those that are lost, so that other nodes take over their shards. For the moves, run: holdfast placement status"
    };
    Some(found(Condition::VotersMissing, problem, advice))
}

fn move_findings(status: &StatusResponse) -> impl Iterator<Item = Detected> {
    // The leader finding covers the other shards.
    let led = status.per_shard.iter().filter(|it| !it.leader.is_empty());
    let blocked = led.filter_map(|shard| {
        let obstacle = &shard.r#move.as_ref()?.obstacle;
        (!obstacle.is_empty()).then(|| {
            found(
                Condition::MoveBlocked,
                format!("the move of shard {} is blocked: {obstacle}", shard.shard),
                "The shard keeps its present replicas meanwhile. Remove the obstacle; for the move's nodes and progress, run: holdfast placement status",
            )
        })
    });
    let placement = status.placement.as_ref();
    let paused = placement.filter(|it| it.paused && !it.leaving.is_empty());
    blocked.chain(paused.map(|placement| {
        let names = placement.leaving.join(", ");
        found(
            Condition::MoveBlocked,
            format!("the removal of {names} is blocked: moves are paused"),
            "Cancel it with `holdfast member promote NAME`, or run: holdfast placement resume",
        )
    }))
}

/// Returns the findings for a node, without those of its problems that are not `is_relevant`.
fn node_findings(
    node: &NodeStatus,
    lag_max: u64,
    has_leaders: bool,
    mut is_relevant: impl FnMut(&NodeProblem) -> bool,
) -> Vec<Detected> {
    let name = &node.name;
    let role = match node.role() {
        Role::Leader => "leader",
        Role::Voter => "voter",
        Role::Learner => "learner",
        Role::Unspecified => "node",
    };
    let of_node = |condition: Condition, text: &str, advice: &str| match condition {
        _ if condition.is_cluster_wide() => found(condition, text, advice),
        // Only the voters' disks limit what the cluster stores.
        Condition::DiskFull if node.role() == Role::Learner => found(
            Condition::LearnerDiskFull,
            format!("{role} {name}: {text}"),
            "Give it as much disk space and as large a `storage.max_bytes` as the voters have, and reload. Eviction makes room only for the voters.",
        ),
        _ => found(condition, format!("{role} {name}: {text}"), advice),
    };
    let is_joining = node.has_problem(ProblemKind::Joining);
    let of_problem = |problem: &NodeProblem| {
        let reported = problem.known_condition();
        let advice = advice(problem, node, has_leaders);
        let (condition, mut finding) = of_node(reported, problem.description(), &advice);
        if condition == reported {
            finding.severity = problem.finding_severity();
        }
        (condition, finding)
    };
    let mut findings: Vec<Detected> = node
        .problem_details
        .iter()
        .filter(|problem| problem.finding_severity() > Severity::Ok)
        // This concerns another node, and `risk_finding` checks that it still holds.
        .filter(|problem| problem.known_condition() != Condition::QuorumAtRisk)
        .filter(|problem| !(is_joining && problem.is_part_of_joining()))
        .filter(|problem| is_relevant(problem))
        .map(of_problem)
        .collect();
    if !node.healthy && !is_joining && findings.is_empty() {
        let text = "it is not healthy";
        findings.push(of_node(Condition::NodeDown, text, DEFAULT_ADVICE));
    }
    if let Some(text) = lag(node, lag_max, has_leaders).filter(|_| node.healthy) {
        findings.push(of_node(Condition::ReplicationLag, &text, LAG_ADVICE));
    }
    if node.policies_differ {
        findings.push(of_node(
            Condition::PoliciesDiffer,
            "its policies differ from the leader's",
            "Give all nodes the same configuration. This is expected during a rollout.",
        ));
    }
    // The cause is known, so the advice to wait or restart would mislead.
    if findings.iter().any(|it| it.0 == Condition::ReplicaStuck) {
        findings.retain(|it| it.0 != Condition::ReplicationLag);
    }
    findings
}

fn lag(node: &NodeStatus, lag_max: u64, has_leaders: bool) -> Option<String> {
    if node.lag > lag_max {
        return Some(format!("it is {} entries behind", node.lag));
    }
    let ms = node.replica_lag_ms?;
    (has_leaders && ms > REPLICA_LAG_MAX_MS)
        .then(|| format!("it was last current {} s ago", ms / 1000))
}

/// Reports only the shard with the largest skew.
fn clock_finding(status: &StatusResponse) -> Option<Detected> {
    let skews = status.per_shard.iter().map(|shard| shard.log_time_ahead_ms);
    Some(found(
        Condition::ClockSkewed,
        clock_skew(skews.max_by_key(|ms| ms.unsigned_abs())?)?,
        "Values become stale too early or too late by this much. Check that NTP is running on all nodes. If the clocks are right, wait: a log time that is ahead runs 10% slower until it matches them.",
    ))
}

fn upstream_finding(upstream: &Upstream) -> Option<Detected> {
    let name = &upstream.name;
    if upstream.paused {
        return Some(found(
            Condition::UpstreamPaused,
            format!("upstream {name} is paused"),
            format!("Its keys are not refreshed. To resume, run: holdfast upstream resume {name}"),
        ));
    }
    if !is_failing(upstream) {
        return None;
    }
    let failure = upstream.ongoing_failure();
    let cause = failure.map_or_else(String::new, |last| format!(" ({})", failure_class(last)));
    let usage = upstream.usage.as_ref();
    let failed = usage.and_then(|usage| usage.reads.get("failed"));
    let effect = failed.map_or_else(String::new, |reads| {
        format!("{reads} of its reads failed in the last 5 min. ")
    });
    Some(found(
        Condition::UpstreamFailing,
        format!("upstream {name} is failing{cause}"),
        format!(
            "{effect}Stale values are served until their stale windows end. For the cause, run: holdfast upstream show {name}"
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
