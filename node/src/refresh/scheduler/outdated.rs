//! Invalidates, through the log, the values whose source this node has given up.
//!
//! Its own reads do not depend on this, because they compare fingerprints. The invalidation tells the
//! other nodes, watchers and near caches, starts the stale windows, and makes the values due. Followers
//! scan too: after a restart, only the node that fetched a value knows that its source has changed.

use std::{
    collections::HashMap,
    io,
    sync::{Arc, Weak},
};

use bytes::Bytes;
use holdfast_proto::{
    Key, ShardId, limits::ENTRY_COMMANDS_MAX, peer::command::Op, timeline::Phase,
    v1::txn_compare::Condition,
};
use holdfast_raft::{Replica, ScanContent, View};

use super::{
    extend::{PAGE_ENTRIES, PAGE_PAUSE, RETRY_DELAY},
    forbidden::{delete_forbidden, describe_restrictions},
};
use crate::refresh::{COMMIT_TIMEOUT, NodeContext, OriginCalls, catch_up, invalidate_if};

/// Scans each replica once it serves, and again whenever the sources or the proxies' restrictions change.
pub(crate) async fn follow_sources(node: &NodeContext, calls: &OriginCalls) {
    if !node.wait_for_membership().await {
        return;
    }
    let mut reconfigured = node.reconfigured.subscribe();
    let mut scanned_for = None;
    let mut scanned: HashMap<ShardId, Weak<Replica>> = HashMap::new();
    loop {
        reconfigured.mark_unchanged();
        let rules = node.rules.load_full();
        let current = (rules.sources_hash(), describe_restrictions(&rules));
        drop(rules);
        if scanned_for.replace(current.clone()) != Some(current) {
            scanned.clear();
            calls.flush_own(&[]).await;
        }
        let mut is_complete = true;
        for replica in node.replicas.held().iter() {
            let (shard, this) = (replica.shard(), Arc::downgrade(replica));
            if scanned.get(&shard).is_some_and(|known| known.ptr_eq(&this)) {
                continue;
            }
            if !replica.is_in_service() {
                is_complete = false;
            } else if let Err(error) = invalidate_in_shard(node, replica).await {
                tracing::debug!(shard, %error, "cannot invalidate outdated values; retrying");
                is_complete = false;
            } else {
                scanned.insert(shard, this);
            }
        }
        if !is_complete {
            tokio::time::sleep(RETRY_DELAY).await;
        } else if reconfigured.changed().await.is_err() {
            return;
        }
    }
}

async fn invalidate_in_shard(node: &NodeContext, replica: &Replica) -> io::Result<()> {
    let prefixes = node.rules.load().policy_set().fetched_prefixes();
    if prefixes.is_empty() {
        return Ok(());
    }
    catch_up(replica, COMMIT_TIMEOUT).await?;
    for prefix in prefixes {
        let mut next = Some(Bytes::new());
        while let Some(from) = next.take() {
            let page = replica
                .scan(prefix.clone(), from, PAGE_ENTRIES, ScanContent::Records)
                .await?;
            invalidate_other_sources(node, replica, &page.entries).await?;
            delete_forbidden(&node.rules.load_full(), replica, &page.entries).await?;
            next = page.next;
            if next.is_some() {
                tokio::time::sleep(PAGE_PAUSE).await;
            }
        }
    }
    Ok(())
}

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
pub(super) async fn invalidate_other_sources(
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
