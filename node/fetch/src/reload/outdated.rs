//! Invalidates, through the log, the values whose source this node has given up.

use std::io;

use holdfast_proto::{
    Key, limits::ENTRY_COMMANDS_MAX, peer::command::Op, timeline::Phase, v1::txn_compare::Condition,
};
use holdfast_raft::{Replica, View};

use crate::{
    commands::{COMMIT_TIMEOUT, invalidate_if},
    context::NodeContext,
};

/// Returns whether the node that fetched the entry has left the cluster or the shard, and so
/// cannot vouch for its source.
fn has_lost_fetcher(node: &NodeContext, replica: &Replica, view: &View) -> bool {
    let holds = |node| replica.voters().contains(&node) || replica.learners().contains(&node);
    let known = view.fetched_by().zip(node.replicas.peers());
    known.is_some_and(|(fetcher, peers)| {
        peers.member(fetcher).is_none() || node.replicas.is_placed() && !holds(fetcher)
    })
}

/// Invalidates those of `entries` that are outdated and still fresh.
pub(crate) async fn invalidate_other_sources(
    node: &NodeContext,
    replica: &Replica,
    entries: &[(Key, View)],
) -> io::Result<()> {
    let (rules, now) = (node.rules.load_full(), replica.now());
    for chunk in entries.chunks(ENTRY_COMMANDS_MAX) {
        let mut commands = Vec::new();
        for (key, view) in chunk {
            if view.phase(now) == Phase::Fresh
                && rules.source(key).differs_from(view)
                && (rules.outdates(key, view) || has_lost_fetcher(node, replica, view))
            {
                commands.push((invalidation(key, view), None));
            }
        }
        if commands.is_empty() {
            continue;
        }
        let deadline = node.clock.deadline(COMMIT_TIMEOUT);
        for outcome in replica.write_batch(commands, &deadline).await {
            outcome.map_err(io::Error::other)?;
        }
    }
    Ok(())
}

/// Builds an invalidation that spares a value written since `view` was read.
fn invalidation(key: &Key, view: &View) -> Op {
    let condition = if view.is_negative() {
        Condition::Exists(false)
    } else {
        Condition::VersionEquals(view.version())
    };
    invalidate_if(key, condition)
}
