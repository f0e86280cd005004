//! Divides a node's memory limit into budgets, each of which covers all shards together.
//!
//! ```text
//! limit = values + the program + the other budgets + slack
//! ```
//! The slack covers what no budget counts: connections, copies in transit, compactions and the
//! allocators' fragmentation.

use holdfast_proto::limits::{CLIENT_MESSAGE_BYTES_MAX, VALUE_BYTES_MAX};

const MIB: usize = 1 << 20;
/// The resident code, the threads and the fixed tables of an idle node.
const PROGRAM_BYTES: usize = 40 * MIB;
/// The part of a small limit that the default memory tier leaves for everything else.
const BESIDE_VALUES_BYTES: usize = 176 * MIB;
/// The largest client message, with room for small ones beside it.
const MESSAGES_BYTES_MIN: usize = CLIENT_MESSAGE_BYTES_MAX + 2 * MIB;

/// A node's memory budgets in bytes. Each is for the whole node, whatever its shard count.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemoryBudget {
    /// The limit for the whole process.
    pub limit: usize,
    /// The memory tier, including its tables and Bloom filters.
    pub values: usize,
    /// Blocks, indexes and filters that the engine has read from disk.
    pub block_cache: usize,
    /// Log and state records that are not in the engine's table files yet.
    pub write_buffers: usize,
    /// State records that have not been passed to the engine yet.
    pub write_behind: usize,
    /// The newest log entries, kept for replication and apply.
    pub log_tail: usize,
    /// Recent changes, kept so that watches can resume.
    pub watch_history: usize,
    /// Events that watchers have not read yet.
    pub watch_queues: usize,
    /// Requests in flight.
    pub requests: usize,
    /// Responses that clients have not read yet.
    pub responses: usize,
    /// Values that are being read from disk.
    pub disk_reads: usize,
    /// The record of recent reads that eviction uses.
    pub read_tracking: usize,
    /// The keys that clients keep in their own memory, and their unsent invalidations.
    pub client_tracking: usize,
}

/// Memory the engine may use for all shards together; soft by a few percent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Budget {
    /// Blocks, indexes and filters read from disk.
    pub block_cache_bytes: usize,
    /// Log and state records that are not in table files yet.
    pub write_buffer_bytes: usize,
}

impl MemoryBudget {
    /// The memory that a node needs besides its memory tier: the program, and every other budget at
    /// its minimum.
    pub const OVERHEAD_MIN: usize = 128 * MIB;

    /// Divides `limit`. The memory tier gets half of it, or less of a limit below 352 MiB.
    pub fn from_limit(limit: usize) -> Self {
        let values = limit.saturating_sub(BESIDE_VALUES_BYTES);
        Self::with_values(limit, values.clamp(limit / 8, limit / 2))
    }

    /// Gives `values` to the memory tier and divides the rest of `limit`. No budget falls below
    /// what the largest value needs, so the total exceeds a limit that leaves less than
    /// [`OVERHEAD_MIN`](Self::OVERHEAD_MIN).
    pub fn with_values(limit: usize, values: usize) -> Self {
        // The memory tier's fragmentation grows with its size.
        let taken = values.saturating_add(values / 16 + PROGRAM_BYTES);
        // Three eighths of the rest are slack.
        let divided = limit.saturating_sub(taken) / 8 * 5;
        let share = |of_64: usize, min: usize, max: usize| (divided / 64 * of_64).clamp(min, max);
        Self {
            limit,
            values,
            block_cache: share(13, 8 * MIB, usize::MAX),
            write_buffers: share(16, 16 * MIB, 256 * MIB),
            write_behind: share(2, 2 * MIB, 64 * MIB),
            log_tail: share(3, 4 * MIB, 128 * MIB),
            watch_history: share(4, CLIENT_MESSAGE_BYTES_MAX, 64 * MIB),
            watch_queues: share(3, CLIENT_MESSAGE_BYTES_MAX, 128 * MIB),
            requests: share(9, MESSAGES_BYTES_MIN, 256 * MIB),
            responses: share(8, MESSAGES_BYTES_MIN, 128 * MIB),
            disk_reads: share(4, VALUE_BYTES_MAX, 128 * MIB),
            read_tracking: share(2, 2 * MIB, 256 * MIB),
            // Few nodes use it, so it comes out of the slack. A small node has little of that.
            client_tracking: (divided / 16).saturating_sub(4 * MIB).clamp(MIB, 512 * MIB),
        }
    }

    /// Returns each budget with its name in metrics. The limit is not among them.
    pub fn by_name(&self) -> [(&'static str, usize); 12] {
        [
            ("values", self.values),
            ("block_cache", self.block_cache),
            ("write_buffers", self.write_buffers),
            ("write_behind", self.write_behind),
            ("log_tail", self.log_tail),
            ("watch_history", self.watch_history),
            ("watch_queues", self.watch_queues),
            ("requests", self.requests),
            ("responses", self.responses),
            ("disk_reads", self.disk_reads),
            ("read_tracking", self.read_tracking),
            ("client_tracking", self.client_tracking),
        ]
    }
}

/// The budgets of a node with 4 GiB, for tools and tests that have no configuration.
impl Default for MemoryBudget {
    fn default() -> Self {
        Self::from_limit(MIB.saturating_mul(4096))
    }
}

/// Takes the engine's budgets from `engine`, and the defaults for all others.
impl From<Budget> for MemoryBudget {
    fn from(engine: Budget) -> Self {
        Self {
            block_cache: engine.block_cache_bytes,
            write_buffers: engine.write_buffer_bytes,
            ..Self::default()
        }
    }
}

impl Default for Budget {
    fn default() -> Self {
        Self {
            block_cache_bytes: 64 << 20,
            write_buffer_bytes: 256 << 20,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn total(budget: &MemoryBudget) -> usize {
        let budgets = budget.by_name().map(|(_, bytes)| bytes);
        PROGRAM_BYTES + budgets.iter().sum::<usize>()
    }

    #[test]
    fn budgets_fit_into_the_limit() {
        for limit in (192..4096).chain([16 << 10, 1 << 20]).map(|mib| mib * MIB) {
            let largest_tier = limit - MemoryBudget::OVERHEAD_MIN;
            for budget in [
                MemoryBudget::from_limit(limit),
                MemoryBudget::with_values(limit, VALUE_BYTES_MAX),
                MemoryBudget::with_values(limit, largest_tier),
            ] {
                assert!(total(&budget) <= limit, "{budget:?}");
            }
        }
    }

    #[test]
    fn memory_tier_defaults_to_half_unless_the_limit_is_small() {
        let values = |mib| MemoryBudget::from_limit(mib * MIB).values / MIB;
        assert_eq!([64, 256, 352, 2048].map(values), [8, 80, 176, 1024]);
    }

    #[test]
    fn largest_message_fits_with_any_limit() {
        let budget = MemoryBudget::from_limit(0);
        let MemoryBudget {
            requests,
            responses,
            watch_history,
            watch_queues,
            ..
        } = budget;
        for bytes in [requests, responses, watch_history, watch_queues] {
            assert!(bytes >= CLIENT_MESSAGE_BYTES_MAX, "{budget:?}");
        }
        assert!(budget.disk_reads >= VALUE_BYTES_MAX);
    }

    #[test]
    fn block_cache_grows_with_the_limit_and_buffers_do_not() {
        let [small, large] = [32, 256].map(|gib| MemoryBudget::from_limit(gib << 30));
        assert!(large.block_cache >= 8 * small.block_cache);
        assert_eq!(large.requests, small.requests);
        assert_eq!(large.write_buffers, small.write_buffers);
    }
}
