//! Nodes of the harness on given data directories, with buffers so small that a few writes cause flushes.

use std::{
    net::{Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use holdfast_proto::{
    ShardId,
    peer::{command::Op, outcome},
    v1::RequestId,
};
use tokio::net::TcpListener;

use super::Checked;
use crate::{
    Clock, Engine, Membership, MemoryBudget, Options, PeerLinks, ReadRequirement, Replica,
    Replicas, Stores, harness,
    tests::group::{PATIENCE, Running, options, patience},
};

/// The first three are stored in the release fixture. Nodes advertise them, but every connection
/// is redirected, so that many copies of one cluster can run at once.
const ADVERTISED: [&str; 4] = [
    "127.0.0.1:37013",
    "127.0.0.1:45543",
    "127.0.0.1:47995",
    "127.0.0.1:47996",
];

pub(super) struct Cluster {
    root: PathBuf,
    pub(super) shards: u32,
    addresses: Vec<SocketAddr>,
    running: Vec<Option<Running>>,
}

impl Cluster {
    /// Configures stopped nodes, with their data in `root/n1` and so on.
    pub(super) fn new(root: &Path, nodes: usize, shards: u32) -> Checked<Self> {
        // On a loopback address of its own, no other test takes the port of a stopped node.
        let [b, c, d] = [(); 3].map(|()| rand::random_range(1..255));
        let bind = |_| std::net::TcpListener::bind((Ipv4Addr::new(127, b, c, d), 0));
        let listeners = (0..nodes).map(bind).collect::<Result<Vec<_>, _>>()?;
        let addresses = listeners.iter().map(std::net::TcpListener::local_addr);
        Ok(Self {
            root: root.to_owned(),
            shards,
            addresses: addresses.collect::<Result<_, _>>()?,
            running: (0..nodes).map(|_| None).collect(),
        })
    }

    pub(super) fn nodes(&self) -> std::ops::Range<usize> {
        0..self.addresses.len()
    }

    pub(super) fn data_dir(&self, node: usize) -> PathBuf {
        self.root.join(name(node))
    }

    pub(super) fn stores(&self, node: usize) -> Checked<Stores> {
        let budget = MemoryBudget {
            write_buffers: 512 << 10,
            write_behind: 64 << 10,
            ..MemoryBudget::default()
        };
        let data_dir = self.data_dir(node);
        Ok(Stores::open_within(
            Engine::Rocksdb,
            &data_dir,
            budget,
            u64::MAX,
        )?)
    }

    pub(super) async fn start(&mut self, node: usize) -> Checked {
        let listener = TcpListener::bind(self.addresses[node]).await?;
        let (options, stores) = (self.options(node), self.stores(node)?);
        let opening = Replicas::open(options, stores, Clock::system(), Arc::new(()));
        let replicas = Box::pin(opening).await?;
        let has_lost = replicas.held().iter().any(|replica| replica.log_is_short());
        self.running[node] = Some(Running::start(replicas, listener, Arc::default()));
        if has_lost {
            return Err(format!("{} reports lost log entries", name(node)).into());
        }
        Ok(())
    }

    pub(super) async fn start_all(&mut self) -> Checked {
        for node in self.nodes() {
            self.start(node).await?;
        }
        Ok(())
    }

    pub(super) async fn stop(&mut self, node: usize) {
        if let Some(running) = self.running[node].take() {
            running.stop().await;
        }
    }

    pub(super) async fn stop_all(&mut self) {
        for node in self.nodes() {
            self.stop(node).await;
        }
    }

    pub(super) fn running(&self) -> impl Iterator<Item = &Arc<Replicas>> {
        self.running.iter().flatten().map(|node| &node.replicas)
    }

    pub(super) fn replica(&self, node: usize, shard: ShardId) -> Option<Arc<Replica>> {
        self.running[node].as_ref()?.replicas.replica(shard)
    }

    /// Waits for a shard's leader, and returns its node, its replica and its term.
    pub(super) async fn leader(&self, shard: ShardId) -> Checked<(usize, Arc<Replica>, u64)> {
        let leading = |node| {
            let replica = self.replica(node, shard)?;
            let term = replica.leads()?;
            Some((node, replica, term))
        };
        self.until("a leader", async || self.nodes().find_map(leading))
            .await
    }

    /// Writes until the outcome is known. The request ID makes the retries apply once.
    pub(super) async fn write(&self, shard: ShardId, op: Op, id: Option<RequestId>) -> Checked {
        let attempt = async || {
            let route = self.running().find_map(|node| node.route_to(shard))?;
            let deadline = Clock::system().deadline(Duration::from_secs(2));
            route.write(op.clone(), id.clone(), &deadline).await.ok()
        };
        match self.until("a write", attempt).await?.result {
            Some(outcome::Result::Done(_) | outcome::Result::Unchanged(_)) => Ok(()),
            other => Err(format!("a write was refused: {other:?}").into()),
        }
    }

    /// Waits until every running node has applied all acknowledged writes, and has only its own shards.
    pub(super) async fn settle(&self) -> Checked {
        for replicas in self.running() {
            for shard in 0..self.shards {
                let attempt = async || {
                    let (first, deadline) = (replicas.first()?, patience());
                    let roster = first.state().roster();
                    let placement = roster.placement.as_ref().and_then(|map| map.shard(shard));
                    if placement.is_some_and(|it| it.is_moving()) {
                        return None;
                    }
                    if placement.is_some_and(|it| !it.targets(first.node_id())) {
                        let dir = replicas.options().data_dir.join(format!("state/{shard}"));
                        return (!dir.exists() && replicas.replica(shard).is_none()).then_some(());
                    }
                    let replica = replicas.route_to(shard)?.local()?;
                    let everything = &ReadRequirement::Everything;
                    let seen = replica.wait_until_seen(everything, PATIENCE, &deadline);
                    seen.await.ok().map(drop)
                };
                self.until("a node to catch up", attempt).await?;
            }
        }
        Ok(())
    }

    /// Polls for a value. Fails at once if a node has failed or is out of service.
    pub(super) async fn until<T>(
        &self,
        what: &str,
        attempt: impl AsyncFn() -> Option<T>,
    ) -> Checked<T> {
        let mut outcome = None;
        harness::until(what, async || {
            outcome = match self.running().find_map(|node| failure(node)) {
                Some(failure) => Some(Err(failure.into())),
                None => Box::pin(attempt()).await.map(Ok),
            };
            outcome.is_some()
        })
        .await?;
        outcome.ok_or("no outcome")?
    }

    fn options(&self, node: usize) -> Options {
        let advertised: Vec<String> = self.nodes().map(|node| ADVERTISED[node].into()).collect();
        let detours = advertised.iter().cloned().zip(self.addresses.clone());
        Options {
            shards: self.shards,
            memory_bytes_max: 8 << 20,
            peer_links: Arc::new(PeerLinks::with_detours(detours.collect())),
            ..options(node, &advertised, &self.data_dir(node))
        }
    }
}

fn failure(node: &Replicas) -> Option<String> {
    let membership = node.membership().borrow().clone();
    let (Membership::Failed(why) | Membership::Retired(why)) = membership else {
        return None;
    };
    Some(format!("{} stopped: {why}", node.options().name))
}

pub(super) fn name(node: usize) -> String {
    format!("n{}", node + 1)
}

/// Runs a future on a runtime of its own, so that none of its tasks outlives it.
pub(super) fn block_on(future: impl Future<Output = Checked>) -> Checked {
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    let runtime = runtime.worker_threads(1).enable_all().build()?;
    runtime.block_on(Box::pin(future))
}
