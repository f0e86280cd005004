//! Estimates the runway of upstreams that are not called, because they are paused or a shard has no
//! leader. No failed fetch records an expiry then, so this reads the entries that have been due the
//! longest. Also drops the expiries that failed fetches recorded for values that are gone.

use std::{collections::HashMap, time::Duration};

use holdfast_proto::{timeline::Millis, v1::Origin};
use holdfast_raft::{Replica, task};

use crate::{context::NodeContext, queue::FetchQueue, queues::FetchQueues};

const SAMPLE_EVERY: Duration = Duration::from_secs(1);
/// How many due entries an estimate reads, over all of this node's shards.
const SAMPLED_ENTRIES: usize = 256;
/// How many outdated expiries of one upstream a round drops.
const DROPPED_MAX: usize = 1024;

pub(crate) async fn estimate_idle_runways(node: &NodeContext, queues: &FetchQueues) {
    loop {
        task::until_next(SAMPLE_EVERY).await;
        let names = node.upstream_names();
        if names.is_empty() {
            continue;
        }
        let mut first_ends = HashMap::new();
        let replicas = node.data_replicas();
        let limit = SAMPLED_ENTRIES.div_ceil(replicas.len().max(1));
        for replica in replicas {
            sample_ends(node, &replica, &names, limit, &mut first_ends).await;
        }
        for name in &names {
            let queue = queues.get(name);
            *queue.idle_end.lock() = first_ends.remove(name);
            drop_outdated_ends(node, &queue).await;
        }
    }
}

/// Drops recorded expiries until the first is that of a value at risk. Only a successful fetch
/// clears a failure, and a key that is not read again gets none.
async fn drop_outdated_ends(node: &NodeContext, queue: &FetchQueue) {
    let failures = &queue.gate.failures;
    for _ in 0..DROPPED_MAX {
        let Some(key) = failures.first_to_end() else {
            return;
        };
        let Some(route) = node.replicas.route(&key) else {
            return;
        };
        let Some(replica) = route.local() else {
            // The shard has moved, and its holders report the key.
            failures.forget(&key);
            continue;
        };
        let Ok(stored) = replica.peek(&key).await else {
            return;
        };
        if !failures.drop_outdated_end(&key, stored.as_ref(), replica.now()) {
            return;
        }
    }
}

/// Lowers `first_ends` to the earliest expiry that the shard's sample has for each idle upstream.
async fn sample_ends(
    node: &NodeContext,
    replica: &Replica,
    names: &[String],
    limit: usize,
    first_ends: &mut HashMap<String, Millis>,
) {
    let is_leaderless = replica.leader().is_none();
    let is_idle = |name: &str| is_leaderless || replica.upstream(name).is_some_and(|it| it.paused);
    if !names.iter().any(|name| is_idle(name)) {
        return;
    }
    let rules = node.current_rules();
    let due = replica.due_for_refresh(0, None, replica.now(), limit).await;
    for (_, key) in due.unwrap_or_default() {
        let Some(upstream) = rules.policy(&key).map(|policy| policy.upstream.to_string()) else {
            continue;
        };
        if is_idle(&upstream)
            && let Ok(Some(view)) = replica.peek(&key).await
            && view.origin() != Origin::Plain
            && !view.is_negative()
        {
            let end = view.timeline().expires_at();
            let first = first_ends.entry(upstream).or_insert(end);
            *first = end.min(*first);
        }
    }
}
