//! Derives a node's memory budgets from its configuration and the memory that is available.

use holdfast_config::Config;
use holdfast_net::{Limits, resources};
use holdfast_raft::MemoryBudget;

/// The fixed memory of each further shard: its database, its Raft group and their threads.
const SHARD_BYTES: usize = 2 << 20;
/// The default allows a connection for each `CONNECTION_BYTES` beside the memory tier and `FIXED_BYTES`.
/// A connection takes about a quarter of that on each of two listeners, and the budgets take the rest.
const CONNECTION_BYTES: usize = 96 << 10;
const FIXED_BYTES: usize = 80 << 20;
const CONNECTIONS_MIN: usize = 512;

/// Returns the budgets of a node with this configuration on this machine.
pub(crate) fn memory_budget(config: &Config) -> MemoryBudget {
    divide(
        config.memory.limit.map(size),
        config.memory.max_bytes.map(size),
        size(resources::memory_bytes()),
        config.cluster.shards,
    )
}

/// Returns the size that the process should keep to while few requests are in flight.
pub(crate) fn resident_target(config: &Config) -> usize {
    let limit = memory_budget(config).limit;
    match (config.memory.limit, config.memory.max_bytes) {
        (None, Some(values)) => implied_limit(size(values)).min(limit),
        _ => limit,
    }
}

/// Returns the `limits` section. Unless it sets `max_connections`, that follows the memory limit.
pub(crate) fn listener_limits(config: &Config) -> Limits {
    let mut limits = config.limits;
    if !config.sets_max_connections {
        let limit = config.memory.limit.unwrap_or_else(resources::memory_bytes);
        limits.max_connections = default_connections(size(limit), memory_budget(config).values);
    }
    limits
}

/// Logs the budgets, and warns if they exceed the memory that is available.
pub(super) fn report(budget: &MemoryBudget) {
    let MemoryBudget { limit, values, .. } = *budget;
    tracing::info!(limit, values, "memory budgets in bytes");
    let available = size(resources::memory_bytes());
    if limit > available {
        tracing::warn!(
            limit,
            available,
            "`memory.limit` exceeds the memory of the cgroup or the machine, so the node may be killed; lower it"
        );
    } else if values.saturating_add(MemoryBudget::OVERHEAD_MIN) > limit {
        tracing::warn!(
            limit,
            values,
            "the memory limit leaves less than {} MiB beside the cached entries, so the node may exceed it; lower `memory.max_bytes` or provide more memory",
            MemoryBudget::OVERHEAD_MIN >> 20
        );
    }
}

fn divide(
    limit: Option<usize>,
    values: Option<usize>,
    available: usize,
    shards: u16,
) -> MemoryBudget {
    let Some(values) = values else {
        let limit = limit.unwrap_or(available);
        let fixed = SHARD_BYTES * usize::from(shards.saturating_sub(1));
        let mut budget = MemoryBudget::from_limit(limit - fixed.min(limit / 2));
        budget.limit = limit;
        return budget;
    };
    if let Some(limit) = limit {
        return MemoryBudget::with_values(limit, values);
    }
    // Storage buffers fill up and stay full, so they follow the memory tier. Requests take memory
    // only while in flight, and a small tier says nothing about their number, so they follow the
    // machine.
    let mut budget = MemoryBudget::with_values(implied_limit(values).min(available), values);
    let machine = MemoryBudget::with_values(available, values);
    for (bytes, larger) in [
        (&mut budget.requests, machine.requests),
        (&mut budget.responses, machine.responses),
        (&mut budget.disk_reads, machine.disk_reads),
        (&mut budget.watch_queues, machine.watch_queues),
    ] {
        budget.limit = budget.limit.saturating_add(larger - *bytes).min(available);
        *bytes = larger;
    }
    budget
}

fn default_connections(limit: usize, values: usize) -> usize {
    let room = limit.saturating_sub(values).saturating_sub(FIXED_BYTES);
    (room / CONNECTION_BYTES).clamp(CONNECTIONS_MIN, Limits::default().max_connections)
}

/// Returns the limit of which a memory tier of `values` has its default share: half.
fn implied_limit(values: usize) -> usize {
    values.saturating_add(values.max(MemoryBudget::OVERHEAD_MIN))
}

fn size(bytes: u64) -> usize {
    usize::try_from(bytes).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the limit and the memory tier on a machine with 4 GiB. All sizes are in MiB.
    fn divided(limit: Option<usize>, values: Option<usize>) -> (usize, usize) {
        let bytes = |mib: usize| mib << 20;
        let budget = divide(limit.map(bytes), values.map(bytes), bytes(4096), 1);
        (budget.limit >> 20, budget.values >> 20)
    }

    #[test]
    fn limit_defaults_to_the_available_memory() {
        assert_eq!(divided(None, None), (4096, 2048));
        assert_eq!(divided(Some(1024), None), (1024, 512));
    }

    #[test]
    fn default_connections_follow_the_limit() {
        let connections =
            |mib: usize| default_connections(mib << 20, MemoryBudget::from_limit(mib << 20).values);
        assert_eq!(
            [64, 256, 1024, 2048].map(connections),
            [512, 1024, 4608, 10_000]
        );
    }

    #[test]
    fn shards_take_their_fixed_memory_from_the_default_tier() {
        let budget = divide(Some(256 << 20), None, usize::MAX, 25);
        assert_eq!((budget.limit >> 20, budget.values >> 20), (256, 32));
    }

    #[test]
    fn max_bytes_alone_shrinks_storage_buffers_but_not_request_capacity() {
        let budget = divide(None, Some(64 << 20), 4096 << 20, 1);
        let small = MemoryBudget::with_values(192 << 20, 64 << 20);
        assert_eq!(budget.write_buffers, small.write_buffers);
        assert_eq!(budget.block_cache, small.block_cache);
        assert_eq!((budget.requests >> 20, budget.responses >> 20), (256, 128));
    }

    #[test]
    fn max_bytes_alone_stays_within_the_available_memory() {
        for available in (192..4096).map(|mib| mib << 20) {
            let budget = divide(None, Some(64 << 20), available, 1);
            let total: usize = budget.by_name().iter().map(|(_, bytes)| bytes).sum();
            assert!(total < budget.limit, "{budget:?}");
            assert!(budget.limit <= available, "{budget:?}");
        }
    }

    #[test]
    fn explicit_limit_bounds_request_capacity() {
        let budget = divide(Some(256 << 20), Some(8 << 20), usize::MAX, 1);
        assert_eq!(budget, MemoryBudget::with_values(256 << 20, 8 << 20));
    }

    #[test]
    fn max_bytes_is_kept_even_if_it_does_not_fit() {
        assert_eq!(divided(None, Some(3072)), (4096, 3072));
        assert_eq!(divided(None, Some(8192)), (4096, 8192));
    }
}
