//! The sizes and limits that eviction and admission compare. With placement, the sizes of other nodes'
//! shards come from their reports, which are about a second old.

use std::{sync::Arc, time::Duration};

use futures::future::join;
use holdfast_policy::rules::Rules;
use holdfast_raft::{Quotas, Replicas, task};

/// How often admission learns the policies' sizes in a cluster with placement.
const TOTALS_EVERY: Duration = Duration::from_millis(100);
/// How often a cluster without placement checks whether that has changed.
const PLACED_POLL_EVERY: Duration = Duration::from_secs(1);

/// The logical bytes of each declared policy that has a quota, over all shards.
pub struct PolicyUsage {
    pub bytes: Vec<u64>,
    /// False if `bytes` lacks a shard: one that is still being counted, or of which no holder with the
    /// same policies responds.
    pub is_complete: bool,
}

pub fn policy_usage(replicas: &Replicas, rules: &Rules) -> PolicyUsage {
    let mut usage = PolicyUsage {
        bytes: vec![0; rules.policy_set().quotas().count()],
        is_complete: true,
    };
    for route in replicas.routes() {
        let counted = route.class_bytes(rules.hash());
        let counted = counted.filter(|counted| counted.len() == usage.bytes.len());
        usage.is_complete &= counted.is_some();
        for (sum, bytes) in usage.bytes.iter_mut().zip(counted.unwrap_or_default()) {
            *sum += bytes;
        }
    }
    usage
}

/// Asks for the sizes of the other nodes' shards now, because a write waits for them to fall.
pub(crate) fn hurry_usage_reports(replicas: &Replicas) {
    for route in replicas.routes() {
        if route.local().is_none() {
            route.refresh();
        }
    }
}

/// Returns the logical size of this node's replicas at which eviction starts, once it is known.
pub fn disk_capacity(replicas: &Replicas) -> Option<u64> {
    let held = replicas.held();
    if !replicas.is_placed() {
        return held.iter().filter_map(|it| it.disk_capacity()).min();
    }
    let with_slots = replicas.data_shards();
    let shards = held.iter().map(|replica| replica.shard());
    shards
        .filter(|shard| with_slots.contains(shard))
        .map(|shard| replicas.shard_capacity(shard))
        .sum::<Option<u64>>()
        .filter(|&bytes| bytes > 0)
}

/// Gives the quotas to each replica that opens, and adds the other nodes' shards to them. Never
/// returns.
pub(crate) async fn maintain_quotas(
    replicas: &Replicas,
    rules: &Rules,
    quotas: Option<&Arc<Quotas>>,
) {
    let given = replicas.for_each_replica(|replica| {
        replica.set_quotas(quotas.cloned());
        std::future::ready(())
    });
    let totalled = async {
        let Some(quotas) = quotas else { return };
        while !replicas.is_placed() {
            task::until_next(PLACED_POLL_EVERY).await;
        }
        loop {
            quotas.set_totals(&policy_usage(replicas, rules).bytes);
            task::until_next(TOTALS_EVERY).await;
        }
    };
    join(given, totalled).await;
}
