//! Configures and starts the real server on a simulated machine.

use std::{fs, iter, net::SocketAddr, sync::Arc, time::Duration};

use anyhow::Context as _;
use holdfast_cache::Cache;
use holdfast_config::{Config, Overrides};
use holdfast_node::{Node, StartError};
use holdfast_raft::{Clock, Replicas};
use holdfast_request::{Call, Operations};
use holdfast_upstream::{Embedded, Source, Spec};

use super::{Machine, PEER_PORT};

/// Without a limit, the budgets would depend on the memory of the real machine.
const MEMORY_LIMIT: u64 = 1 << 30;
/// Small enough that a few dozen writes fill the write-behind buffers and the log's tails.
const SMALL_BUFFER_BYTES: usize = 16 << 10;

pub(crate) struct RunningNode {
    pub(crate) node: Node,
    pub(crate) handles: Handles,
}

/// A node's components. They may outlive a crash, but their futures must run on the node's host.
#[derive(Clone)]
pub(crate) struct Handles {
    pub(crate) cache: Arc<Cache>,
    pub(crate) replicas: Arc<Replicas>,
    operations: Arc<Operations>,
    pub(crate) clock: Clock,
}

impl Machine {
    /// Loads `yaml` with this machine's addresses and data directory. Each of `sources` replaces
    /// the client of the upstream with its name.
    pub(crate) fn config(
        &self,
        yaml: &str,
        sources: &[(String, Arc<dyn Source>)],
    ) -> anyhow::Result<Config> {
        let file = self.data_dir().with_extension("yaml");
        fs::write(&file, yaml)?;
        let address = |port| SocketAddr::new(Self::ip(self.0.index), port).to_string();
        let settings = [
            ("listen.client", address(PEER_PORT - 1)),
            ("listen.peer", address(PEER_PORT)),
            ("listen.admin", address(PEER_PORT + 1)),
            ("node.data_dir", self.data_dir().display().to_string()),
            ("storage.engine", "memory".to_owned()),
        ];
        let overrides = (settings.into_iter()).fold(Overrides::default(), |all, (path, text)| {
            all.text("the simulation", path, text)
        });
        let mut config = Config::load(Some(&file), iter::empty(), &overrides)?;
        config.memory.limit = config.memory.limit.or(Some(MEMORY_LIMIT));
        for (name, source) in sources {
            let upstream = config.upstreams.iter_mut().find(|it| it.name == *name);
            let upstream = upstream.with_context(|| format!("no upstream is named `{name}`"))?;
            upstream.spec = Spec::Embedded(Embedded(source.clone()));
        }
        Ok(config)
    }

    /// Starts a node on the current host, and returns once it listens. A host's runtime can
    /// start only one node.
    pub(crate) async fn start(&self, config: Config) -> Result<RunningNode, StartError> {
        let machine = &self.0;
        holdfast_raft::sim::attach(machine.clone());
        machine.network.set_powered(machine.index, true);
        // Handles to the previous node may still hold the lock on the old file.
        let _ = fs::remove_file(self.data_dir().join("lock"));
        let clock = Clock::system();
        clock.skew_wall_ms(machine.skew_ms.get());
        machine.clock.replace(Some(clock.clone()));
        let starting = Node::start_simulated(config, clock.clone(), |mut budget, quota| {
            if machine.has_small_buffers.get() {
                budget.write_behind = SMALL_BUFFER_BYTES;
                budget.log_tail = SMALL_BUFFER_BYTES;
            }
            (machine.disk).reopen(budget, quota, machine.lost_power.take())
        });
        let node = starting.await?;
        let handles = Handles {
            cache: node.cache().clone(),
            replicas: node.replicas().clone(),
            operations: node.operations().clone(),
            clock,
        };
        Ok(RunningNode { node, handles })
    }
}

impl Handles {
    /// Starts a call whose deadline is `timeout` from now.
    pub(crate) fn call(&self, timeout: Duration) -> Call {
        self.operations.call(timeout)
    }

    /// Returns a replica's applied index and the hash of its stored records. Panics if the hash that
    /// the replica maintains incrementally is a different one.
    pub(crate) fn state_hash(&self, shard: u32) -> Option<(u64, u64)> {
        let replica = self.replicas.replica(shard)?;
        let (maintained, stored) = replica.state_hashes().ok()?;
        assert_eq!(
            maintained, stored,
            "the state hash of shard {shard} does not match its records"
        );
        Some((replica.applied().index, stored))
    }
}
