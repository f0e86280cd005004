//! Selects the remedy for a problem that a node reports.

use super::{IN_FAILOVER, SUPERSEDED};

/// Advice for a node's problem, selected by fragments of the problem's text. A second fragment is
/// the wording of older nodes. `{}` stands for the node's name.
const ADVICE: [(&[&str], &str); 14] = [
    (
        &[SUPERSEDED],
        "A recovered cluster has replaced this node's cluster. Send clients to the recovered cluster. A learner rejoins by itself; on a former voter, run: holdfastd rejoin",
    ),
    (
        &[IN_FAILOVER],
        "Values that it fetches are not stored, and writes to it fail. The mode ends when it reaches a leader.",
    ),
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
pub(super) const DEFAULT_ADVICE: &str = "Check the node's log and /readyz on its admin port.";

/// Replaces advice that changes the membership or deletes data while a shard has no leader. The
/// change could not commit, and the data may be needed for a recovery.
const ADVICE_WITHOUT_QUORUM: [(&[&str], &str); 2] = [
    (
        &["does not respond", "does not answer"],
        "Start the node with its data directory, or restore connectivity to its peer port.",
    ),
    (
        &["lost acknowledged entries", "lost entries", "no majority"],
        "Keep its data directory, and restore the quorum first.",
    ),
];

pub(super) fn advice(problem: &str, node: &str, has_leaders: bool) -> String {
    let overrides = ADVICE_WITHOUT_QUORUM.iter().filter(|_| !has_leaders);
    overrides
        .chain(&ADVICE)
        .find(|(fragments, _)| fragments.iter().any(|fragment| problem.contains(fragment)))
        .map_or(DEFAULT_ADVICE, |(_, advice)| advice)
        .replace("{}", node)
}
