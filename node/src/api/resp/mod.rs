//! The Redis protocol (RESP2 and RESP3): strings, their expiry, transactions and scripts.
//!
//! ```text
//! input ─► pipeline ─► commands ─► plan, keyspace, server, script ─► session ─► dispatch
//! ```
//! A connection is a session that also reads the writes of all other connections to its node.
//! `table` lists the supported commands.

mod commands;
mod cursors;
pub(crate) mod input;
pub(crate) mod keyspace;
mod numbers;
mod pipeline;
mod plan;
mod reply;
mod restart;
pub(crate) mod script;
mod server;
mod session;
mod table;

use std::sync::{Arc, atomic::AtomicU64};

use holdfast_raft::{Clock, Replicas};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use self::{
    cursors::Cursors, pipeline::Pipeline, restart::RestartGuard, script::Scripts, server::Stats,
    session::AcknowledgedWrites,
};
use crate::{
    cache::Cache,
    net::{Caller, MaybeTlsStream},
    request::{ByteBudget, Operations},
};

/// The Redis version to report. Clients use it to decide which commands to send.
const REDIS_VERSION: &str = "7.0.15";
/// The writes in flight of all connections. Further writes wait, because Redis clients do not retry.
/// This is half of the node's limit, beyond which writes are refused.
const WRITES_IN_FLIGHT_MAX: usize = 1024;
/// The MGETs of more than one batch that run at once. Between batches, no budget covers their values.
const LONG_MGETS_MAX: usize = 4;

/// The state that all connections share.
pub(crate) struct Resp {
    operations: Arc<Operations>,
    cache: Arc<Cache>,
    clock: Clock,
    cursors: Cursors,
    scripts: Scripts,
    stats: Stats,
    acknowledged: AcknowledgedWrites,
    restart: RestartGuard,
    write_slots: Semaphore,
    long_mget_slots: Semaphore,
    /// The names that KEYS is collecting. Its scan waits for response buffers, so it cannot hold any.
    listings: ByteBudget,
    /// The share of the response buffers for writes that have not ended. In an outage they last until
    /// their deadline, and reads need the rest.
    write_share: ByteBudget,
    /// Counts the write batches that ended without a timeout or an outage.
    commits: AtomicU64,
}

impl Resp {
    pub(crate) fn new(
        operations: Arc<Operations>,
        cache: Arc<Cache>,
        clock: Clock,
        replicas: Arc<Replicas>,
    ) -> Arc<Self> {
        Arc::new(Self {
            operations,
            cache,
            clock,
            cursors: Cursors::default(),
            scripts: Scripts::new(replicas.memory_budget().limit),
            listings: ByteBudget::new(replicas.memory_budget().responses / 2),
            write_share: ByteBudget::new(replicas.memory_budget().responses / 2),
            stats: Stats::default(),
            acknowledged: AcknowledgedWrites::new(),
            restart: RestartGuard::new(replicas),
            write_slots: Semaphore::new(WRITES_IN_FLIGHT_MAX),
            long_mget_slots: Semaphore::new(LONG_MGETS_MAX),
            commits: AtomicU64::new(0),
        })
    }

    /// Runs the background work that connections depend on. Never returns.
    pub(crate) async fn run(&self) {
        self.restart.run().await;
    }

    /// Serves one connection until it ends.
    pub(crate) async fn handle_connection(
        self: Arc<Self>,
        stream: MaybeTlsStream,
        caller: Caller,
        drain: CancellationToken,
    ) {
        let _connection = self.stats.connection();
        let mut pipeline = Pipeline::new(self, stream, caller.clone());
        let serve = async {
            while let Ok(true) = pipeline.run_received().await {
                tokio::select! {
                    is_open = pipeline.receive() => if !is_open { return },
                    // No command is running, and an incomplete one has had no effect.
                    () = caller.asked_to_leave() => return,
                    () = drain.cancelled() => return,
                }
            }
        };
        tokio::select! {
            () = Box::pin(serve) => {}
            () = caller.ended() => {}
        }
    }
}
