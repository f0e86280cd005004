//! Scans each replica for the values whose source this node has given up, and invalidates them.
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
use holdfast_proto::ShardId;
use holdfast_raft::{Replica, ScanContent};

use crate::{
    commands::{COMMIT_TIMEOUT, catch_up},
    context::NodeContext,
    flight::Flights,
    reload::{
        extend::{PAGE_ENTRIES, PAGE_PAUSE, RETRY_DELAY},
        forbidden::{delete_forbidden, describe_restrictions},
        outdated::invalidate_other_sources,
    },
};

/// Scans each replica once it serves, and again whenever the sources or the proxies' restrictions change.
pub(crate) async fn follow_sources(node: &NodeContext, flights: &Flights) {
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
            flights.fills().flush_own(&[]).await;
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
