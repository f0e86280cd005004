//! Derives a node's memory budgets from its configuration and the memory that is available.

use holdfast_raft::MemoryBudget;

use crate::{config::Config, net::resources};

/// The fixed memory of each further shard: its database, its Raft group and their threads.
const SHARD_BYTES: usize = 2 << 20;

/// Returns the budgets of a node with this configuration on this machine.
pub(crate) fn memory_budget(config: &Config) -> MemoryBudget {
    divide(
        config.memory_limit().map(size),
        config.memory.max_bytes.map(size),
        size(resources::memory_bytes()),
        config.cluster.shards,
    )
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
    // Without a limit, the memory tier keeps the share that it has by default: half.
    let implied = values.saturating_add(values.max(MemoryBudget::OVERHEAD_MIN));
    MemoryBudget::with_values(limit.unwrap_or(implied.min(available)), values)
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
    fn shards_take_their_fixed_memory_from_the_default_tier() {
        let budget = divide(Some(256 << 20), None, usize::MAX, 25);
        assert_eq!((budget.limit >> 20, budget.values >> 20), (256, 32));
    }

    #[test]
    fn max_bytes_shrinks_the_default_limit() {
        assert_eq!(divided(None, Some(128)), (256, 128));
        assert_eq!(divided(None, Some(8)), (136, 8));
        assert_eq!(divided(Some(1024), Some(8)), (1024, 8));
    }

    #[test]
    fn max_bytes_is_kept_even_if_it_does_not_fit() {
        assert_eq!(divided(None, Some(3072)), (4096, 3072));
        assert_eq!(divided(None, Some(8192)), (4096, 8192));
    }
}
