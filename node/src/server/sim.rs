//! Gives the simulation in `tests/sim` a node on its own disk, and access to the node's components.

use std::sync::Arc;

use futures::future::BoxFuture;
use holdfast_cache::Cache;
use holdfast_config::Config;
use holdfast_raft::{Clock, MemoryBudget, Stores};
use holdfast_request::Operations;

use super::{Node, StartError, memory_budget};

impl Node {
    /// Like [`start`](Self::start), on the stores that `open` returns for a budget and a disk quota.
    pub fn start_simulated(
        config: Config,
        clock: Clock,
        open: impl FnOnce(MemoryBudget, u64) -> Stores,
    ) -> BoxFuture<'static, Result<Self, StartError>> {
        let quota = config.storage.max_bytes.unwrap_or(u64::MAX);
        let stores = open(memory_budget(&config), quota);
        Box::pin(Self::open(config, clock, Some(stores)))
    }

    pub fn cache(&self) -> &Arc<Cache> {
        &self.parts.cache
    }

    pub fn operations(&self) -> &Arc<Operations> {
        &self.parts.operations
    }
}
