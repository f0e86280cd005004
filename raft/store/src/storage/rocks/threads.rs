//! Sizes RocksDB's thread pools, which all databases of a process share.
//!
//! With one flush thread, the log's flush would queue behind those of every shard and of every other
//! node in the process, and its sync thread would stall.

use std::io;

use parking_lot::Mutex;
use rocksdb::Env;

use super::io_error;

/// The threads of each pool for a node with few shards: one for the log, and one for the states.
const NODE_THREADS: u32 = 2;
/// A node gets a further flush thread for this many shards.
const SHARDS_PER_THREAD: u32 = 8;
const THREADS_MAX: u32 = 64;

static POOLS: Mutex<Pools> = Mutex::new(Pools {
    nodes: 0,
    nodes_max: 0,
    extra: 0,
});

struct Pools {
    nodes: u32,
    /// The most nodes at any time. The pools only grow.
    nodes_max: u32,
    /// The further flush threads of the node with the most shards.
    extra: u32,
}

/// One node's claim on the pools.
pub(super) struct BackgroundThreads(Env);

impl BackgroundThreads {
    pub(super) fn claim() -> io::Result<Self> {
        let threads = Self(Env::new().map_err(io_error)?);
        threads.resize(|pools| pools.nodes += 1);
        Ok(threads)
    }

    pub(super) fn set_shards(&self, shards: u32) {
        self.resize(|pools| pools.extra = pools.extra.max(shards / SHARDS_PER_THREAD));
    }

    fn resize(&self, change: impl FnOnce(&mut Pools)) {
        let mut pools = POOLS.lock();
        change(&mut pools);
        pools.nodes_max = pools.nodes_max.max(pools.nodes);
        let count = |threads: u32| threads.clamp(NODE_THREADS, THREADS_MAX) as i32;
        let (mut env, threads) = (self.0.clone(), pools.nodes_max * NODE_THREADS);
        env.set_high_priority_background_threads(count(threads + pools.extra));
        env.set_low_priority_background_threads(count(threads));
    }
}

impl Drop for BackgroundThreads {
    fn drop(&mut self) {
        POOLS.lock().nodes -= 1;
    }
}
