//! The Redis protocol (RESP2 and RESP3): strings, their expiry, transactions and scripts.
//!
//! ```text
//! input ─► pipeline ─► commands ─► plan, keyspace, server, script ─► session ─► dispatch
//! ```
//! A connection is a session that also reads the writes of all other connections to its node.
//! `table` lists the supported commands, and `discovery` tells clients which node to use.

// The default is too low to prove that the futures of the listener are `Send`.
#![recursion_limit = "256"]

mod commands;
mod cursors;
mod discovery;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod input;
mod keyspace;
mod numbers;
mod pattern;
mod peer_service;
mod peers;
mod pipeline;
mod plan;
mod reply;
mod restart;
mod script;
mod server;
mod session;
mod table;

use std::{
    sync::{Arc, atomic::AtomicU64},
    time::Duration,
};

use futures::StreamExt as _;
use holdfast_cache::{Cache, relay::lag_bound};
use holdfast_net::{Caller, MaybeTlsStream, polled_when_woken};
use holdfast_policy::redis::RedisSettings;
use holdfast_raft::{Clock, Replicas};
use holdfast_request::{ByteBudget, Operations};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

pub use self::discovery::Discovery;
use self::{
    cursors::Cursors,
    peers::RedisPeers,
    pipeline::Pipeline,
    restart::RestartGuard,
    script::Scripts,
    server::Stats,
    session::{AcknowledgedWrites, TrackingClients},
};

/// The writes in flight of all connections. Further writes wait, because Redis clients do not retry.
/// This is half of the node's limit, beyond which writes are refused.
const WRITES_IN_FLIGHT_MAX: usize = 1024;
/// The MGETs of more than one batch that run at once. Between batches, no budget covers their values.
const LONG_MGETS_MAX: usize = 4;
/// How long the running commands may take once their client should move to another node.
const LEAVE_TIMEOUT: Duration = Duration::from_millis(500);

/// The state that all connections share.
pub struct Resp {
    operations: Arc<Operations>,
    cache: Arc<Cache>,
    clock: Clock,
    settings: RedisSettings,
    discovery: Arc<Discovery>,
    cursors: Cursors,
    scripts: Scripts,
    peers: RedisPeers,
    stats: Stats,
    acknowledged: AcknowledgedWrites,
    tracking_clients: TrackingClients,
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
    pub fn new(
        operations: Arc<Operations>,
        cache: Arc<Cache>,
        clock: Clock,
        replicas: Arc<Replicas>,
        settings: RedisSettings,
        discovery: Arc<Discovery>,
    ) -> Arc<Self> {
        Arc::new(Self {
            operations,
            cache,
            clock,
            settings,
            discovery,
            cursors: Cursors::default(),
            scripts: Scripts::new(replicas.memory_budget().limit),
            peers: RedisPeers::new(replicas.clone()),
            listings: ByteBudget::new(replicas.memory_budget().responses / 2),
            write_share: ByteBudget::new(replicas.memory_budget().responses / 2),
            stats: Stats::default(),
            acknowledged: AcknowledgedWrites::new(),
            tracking_clients: TrackingClients::default(),
            restart: RestartGuard::new(replicas),
            write_slots: Semaphore::new(WRITES_IN_FLIGHT_MAX),
            long_mget_slots: Semaphore::new(LONG_MGETS_MAX),
            commits: AtomicU64::new(0),
        })
    }

    /// Runs the background work that connections depend on. Never returns.
    pub async fn run(&self) {
        let discovery = Box::pin(self.discovery.run());
        tokio::join!(
            self.restart.run(&self.cache, &self.acknowledged),
            script::sync::run(self),
            self.tracking_clients.follow_access_rules(&self.operations),
            discovery
        );
    }

    pub fn discovery(&self) -> Arc<Discovery> {
        self.discovery.clone()
    }

    /// Serves one connection until it ends.
    pub async fn handle_connection(
        self: Arc<Self>,
        stream: MaybeTlsStream,
        caller: Caller,
        drain: CancellationToken,
    ) {
        let _connection = self.stats.connection();
        let max_lag = self.settings.max_staleness;
        let mut pipeline = Pipeline::new(self, stream, caller.clone());
        let leave = pipeline.leave_token();
        let should_leave = polled_when_woken(async {
            tokio::select! {
                () = caller.asked_to_leave() => {}
                () = drain.cancelled() => {}
                () = leave.cancelled() => {}
            }
        });
        let mut must_end = polled_when_woken(async {
            let overdue = async {
                leave.cancelled().await;
                tokio::time::sleep(LEAVE_TIMEOUT).await;
            };
            tokio::select! {
                () = overdue => {}
                () = caller.ended() => {}
            }
        });
        tokio::select! {
            biased;
            _ = must_end.next() => {}
            _ = lag_bound::scope(max_lag, Box::pin(pipeline.serve(should_leave))) => {}
        }
    }
}
