//! Selects the remedy for a node's problem. In all advice, `{}` stands for the node's name.

use super::Condition;
use crate::v1::{NodeProblem, NodeStatus, ProblemKind as Kind};

pub(super) const DEFAULT_ADVICE: &str = "Check the node's log and /readyz on its admin port.";
pub(super) const LAG_ADVICE: &str =
    "Wait for the node to catch up. If the lag grows, its disk or network is too slow.";
const CERTIFICATE_ADVICE: &str = "Renew it. The node reloads the new files without a restart.";

/// The advice for problems that have no kind.
pub(super) const BY_CONDITION: &[(Condition, &str)] = &[
    (
        Condition::RequestsFailing,
        "Reads fail if a key has no value and its upstream is down, and writes without a leader. The node's log gives each reason.",
    ),
    (
        Condition::UpstreamRunwayEnds,
        "Reads of these keys will then fail. Repair or resume the upstream, or raise `stale_if_error` in its policies and reload.",
    ),
    (Condition::CertificateExpiresSoon, CERTIFICATE_ADVICE),
    (Condition::CertificateExpires, CERTIFICATE_ADVICE),
    (
        Condition::LeaderChanges,
        "Each change delays writes. Look for slow disks, CPU saturation and packet loss.",
    ),
    (
        Condition::ReplicaStuck,
        "It is not ready until it has caught up. Give it disk space if a snapshot has no room; otherwise check its disk, its link to the leader, and the logs of both.",
    ),
    (
        Condition::ClockSkewed,
        "Check that NTP is running on its machine.",
    ),
    (
        Condition::Overloaded,
        "Spread the load over more nodes, or find out why requests are slow enough to pile up.",
    ),
    (
        Condition::SlowWrites,
        "Check each voter's log sync latency, then the round trips between the voters.",
    ),
    (
        Condition::DiskNearlyFull,
        "Set `eviction: all` in a policy, delete unneeded keys, or add disk space, raise storage.max_bytes and reload.",
    ),
    (
        Condition::PolicyQuotaFull,
        "Delete some of its keys, or raise its `max_bytes` or set `eviction: all` in it and reload.",
    ),
    (
        Condition::UpstreamForbidsStoring,
        "Reads of these keys fail as soon as the upstream does. If the values may be stored, set `origin: ignore` in the policy. Otherwise remove `stale_if_error`, or set it to 0s.",
    ),
    (
        Condition::NotificationsLost,
        "Changed values stay FRESH until their ttl ends. `listen` needs the primary, directly or through session pooling: if `url` is neither, set `listen_url` and reload.",
    ),
    (
        Condition::OldValuesServed,
        "An upstream is failing or slow, or there is no leader. To find the upstream, run: holdfast upstream list",
    ),
    (
        Condition::RefreshBacklog,
        "Raise its `max_concurrent` or `rate_limit` if it has the capacity. Otherwise raise `ttl` in its policies.",
    ),
    (
        Condition::RefreshLate,
        "Check the node's CPU usage, and whether an upstream's queue is full.",
    ),
    (
        Condition::ShardUnreachable,
        "Reads and writes of these keys fail on {}, and on any other node that reaches no holder. Start the holders, or restore connectivity to their peer ports. To list them, run: holdfast placement status",
    ),
    (
        Condition::ConfigReloadFailed,
        "Its log gives the reason, and `holdfastd check-config FILE` lists all errors. Correct the files, or restart it if the change needs that.",
    ),
    (
        Condition::ForeignCluster,
        "The two share no data. If they are meant to be separate, remove the addresses of each from the other's `cluster.discover`, and reload. Otherwise send all clients to one, copy what you need from the other with `holdfast export jsonl FILE`, and start its nodes with empty data directories.",
    ),
    (
        Condition::ResultsUnstorable,
        "Their old values were removed, so every read of these keys runs its loader. The log of {} names some keys, and the application's log has each error. Return a smaller value or raise `max_value_bytes` in the key's policy, give a result at most 64 tags of 1 to 256 bytes, or make room if the disk or a quota is full.",
    ),
    (
        Condition::BudgetExhausted,
        "Slow callers or a slow origin hold its proxies' memory. Raise `memory.limit` on {} and restart it, or spread the callers over more nodes.",
    ),
];

pub(super) fn advice(problem: &NodeProblem, node: &NodeStatus, has_leaders: bool) -> String {
    let kind = problem.kind();
    let by_condition = || {
        let mut rows = BY_CONDITION.iter();
        rows.find(|row| row.0 == problem.known_condition())
            .map(|row| row.1)
    };
    in_memory(kind)
        .filter(|_| node.has_problem(Kind::InMemory))
        .or_else(|| without_quorum(kind).filter(|_| !has_leaders))
        .or_else(|| suspended(kind).filter(|_| problem.is_suspension()))
        .or_else(|| by_kind(kind))
        .or_else(by_condition)
        .unwrap_or(DEFAULT_ADVICE)
        .replace("{}", &node.name)
}

fn by_kind(kind: Kind) -> Option<&'static str> {
    Some(match kind {
        Kind::Unreachable => {
            "Start the node, or restore connectivity to its peer port. If its disk or machine is lost, run: holdfast member replace {}"
        }
        Kind::UnreachableFromLeader => {
            "Start the node, or restore connectivity between it and the leader's peer port."
        }
        Kind::Removed => {
            "To rejoin it as a new member, delete the data directory of {} and restart it."
        }
        Kind::Superseded => {
            "A recovered cluster has replaced this node's cluster. Send clients to the recovered cluster. A learner rejoins by itself; on a former voter, run: holdfastd rejoin --config FILE"
        }
        Kind::RivalSuccessor => {
            "Both clusters accept writes. Copy what you need from the one that you give up with `holdfast export jsonl FILE`, before you delete its data."
        }
        Kind::Failover => {
            "Values that it fetches are not stored, and writes to it fail. The mode ends when it reaches a leader."
        }
        Kind::DiskFull => {
            "Delete unneeded keys, set `eviction: all` in a policy, or add disk space, raise storage.max_bytes and reload."
        }
        Kind::DiskSlow => "Check for other load on the disk, or move the node to a faster disk.",
        Kind::LostLog => {
            "Stop the node, delete its data directory, start it again, and run: holdfast member replace {}"
        }
        Kind::Diverged => {
            "The node repairs itself from a snapshot. Please report this as a bug, with the logs of all nodes."
        }
        Kind::StatesSplit => {
            "Choose the voter to trust, and replace the others one at a time. A new member copies the leader, so first run `holdfast cluster transfer-leader NAME`. Please report this as a bug."
        }
        Kind::CatchingUp => "Wait for the node to catch up.",
        Kind::StateDiscarded => "Wait for the node to install the leader's snapshot.",
        Kind::Behind => LAG_ADVICE,
        Kind::NotReceiving => {
            "Check the logs of the node and the leader, and the MTU and packet loss between the two."
        }
        Kind::NotApplying => "Check the node's log; it may need a restart.",
        _ => return None,
    })
}

/// Replaces advice that changes the membership or deletes data while a shard has no leader. The
/// change could not commit, and the data may be needed for a recovery.
fn without_quorum(kind: Kind) -> Option<&'static str> {
    Some(match kind {
        Kind::Unreachable => {
            "Start the node with its data directory, or restore connectivity to its peer port."
        }
        Kind::LostLog | Kind::StatesSplit => {
            "Keep its data directory, and restore the quorum first."
        }
        _ => return None,
    })
}

/// Replaces the advice for a node that takes no writes, not even deletions.
fn suspended(kind: Kind) -> Option<&'static str> {
    Some(match kind {
        Kind::DiskFull => {
            "Remove other files from its file system, or enlarge it. The node is running, and resumes by itself."
        }
        Kind::DiskSlow => {
            "Check its disk and the kernel's log. The node is running, and resumes by itself once the disk responds."
        }
        _ => return None,
    })
}

/// Replaces advice that needs a data directory, for a node on the memory engine.
fn in_memory(kind: Kind) -> Option<&'static str> {
    Some(match kind {
        Kind::Superseded => {
            "A recovered cluster has replaced this node's cluster. Send clients to the recovered cluster, and restart {} to join it."
        }
        Kind::Removed => "To rejoin it as a new member, restart {}.",
        Kind::Unreachable => {
            "Start the node, or restore connectivity to its peer port. After a restart it rejoins by itself, but only if the other voters have a quorum."
        }
        _ => return None,
    })
}
