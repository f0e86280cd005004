//! Derives the node's storage quota from its configuration, and changes it at run time. The memory
//! engine's quota comes out of the memory limit.

use std::io;

use holdfast_config::Config;
use holdfast_net::resources;
use holdfast_raft::{DISK_SHARE_PERCENT, Engine, MemoryBudget, Replicas};

use super::memory_budget;

/// The memory that the memory engine may take, relative to its quota, which replacements can exceed.
const MEMORY_PER_QUOTA_PERCENT: u64 = 125;
/// The engine's buffer and file sizes suit a quota within this factor of the one at startup.
const RETUNE_FACTOR: u64 = 4;

/// Returns `storage.max_bytes`, or its default for the memory limit or the file system's present size.
pub(super) fn quota(config: &Config, engine: Engine) -> io::Result<u64> {
    Ok(match (config.storage.max_bytes, engine) {
        (Some(bytes), _) => bytes,
        (None, Engine::Rocksdb) => {
            resources::disk_bytes(&config.node.data_dir)? / 100 * DISK_SHARE_PERCENT
        }
        (None, Engine::Memory) if !uses_memory_limit(engine) => u64::MAX,
        (None, Engine::Memory) => {
            let pool = memory_pool(config);
            let tier = config.memory.max_bytes.unwrap_or(pool / 4);
            (pool - tier.min(pool / 2)) / MEMORY_PER_QUOTA_PERCENT * 100
        }
    })
}

/// Shrinks the default memory tier to what the memory engine leaves of the limit.
pub(super) fn fit_memory_tier(
    config: &Config,
    engine: Engine,
    mut budget: MemoryBudget,
) -> io::Result<MemoryBudget> {
    if !uses_memory_limit(engine) {
        return Ok(budget);
    }
    let (pool, quota) = (memory_pool(config), quota(config, engine)?);
    if quota > pool {
        tracing::warn!(
            quota,
            available = pool,
            "`storage.max_bytes` exceeds the memory that is available to the memory engine, so the node may exceed its memory limit; remove or lower that setting, or raise `memory.limit`"
        );
    }
    if config.memory.max_bytes.is_none() {
        let left = pool.saturating_sub((quota / 100).saturating_mul(MEMORY_PER_QUOTA_PERCENT));
        let tier = usize::try_from(left.max(pool / 8)).unwrap_or(usize::MAX);
        budget.values = budget.values.min(tier);
    }
    Ok(budget)
}

/// The simulation runs the memory engine in place of a disk.
fn uses_memory_limit(engine: Engine) -> bool {
    engine == Engine::Memory && !cfg!(holdfast_sim)
}

/// Returns the memory that the memory engine and the memory tier share: the tier's default size, and
/// the budgets that only RocksDB uses.
fn memory_pool(config: &Config) -> u64 {
    let budget = if config.memory.max_bytes.is_some() {
        let limit = config.memory.limit.unwrap_or_else(resources::memory_bytes);
        MemoryBudget::from_limit(usize::try_from(limit).unwrap_or(usize::MAX))
    } else {
        memory_budget(config)
    };
    (budget.values + budget.block_cache + budget.write_buffers) as u64
}

/// Applies a reloaded quota.
pub(super) fn set_quota(replicas: &Replicas, bytes: u64) {
    let (previous, at_start) = (replicas.disk_quota(), replicas.options().disk_bytes_max);
    if bytes == previous {
        return;
    }
    replicas.set_disk_quota(bytes);
    tracing::info!(previous, bytes, "the disk quota changed");
    if replicas.is_durable() && bytes.max(at_start) / RETUNE_FACTOR > bytes.min(at_start) {
        tracing::warn!(
            at_start,
            bytes,
            "the storage engine's buffers and files are still sized for the disk quota at startup; restart this node when convenient"
        );
    }
}
