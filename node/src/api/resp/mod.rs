//! The Redis protocol (RESP2 and RESP3), for strings and their expiry.
//!
//! ```text
//! input ─► parser ─► commands ─► pipeline ─► session ─► dispatch
//! ```
//! A connection is a session that also reads the writes of all other connections to its node. Commands
//! that are not supported are refused in Redis's words.

mod acknowledged;
mod commands;
mod cursors;
mod handshake;
mod input;
mod keys;
mod multi;
mod parser;
mod pipeline;
mod reply;
mod session;
mod strings;

use std::sync::{Arc, atomic::AtomicU64};

use holdfast_raft::Clock;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use self::{acknowledged::AcknowledgedWrites, cursors::Cursors, pipeline::Pipeline};
use crate::{
    cache::Cache,
    net::{Caller, MaybeTlsStream},
    request::Operations,
};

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
    acknowledged: AcknowledgedWrites,
    write_slots: Semaphore,
    long_mget_slots: Semaphore,
    /// Counts the write batches that ended without a timeout or an outage.
    commits: AtomicU64,
}

impl Resp {
    pub(crate) fn new(operations: Arc<Operations>, cache: Arc<Cache>, clock: Clock) -> Arc<Self> {
        Arc::new(Self {
            operations,
            cache,
            clock,
            cursors: Cursors::default(),
            acknowledged: AcknowledgedWrites::new(),
            write_slots: Semaphore::new(WRITES_IN_FLIGHT_MAX),
            long_mget_slots: Semaphore::new(LONG_MGETS_MAX),
            commits: AtomicU64::new(0),
        })
    }

    /// Serves one connection until it ends.
    pub(crate) async fn handle_connection(
        self: Arc<Self>,
        stream: MaybeTlsStream,
        caller: Caller,
        drain: CancellationToken,
    ) {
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
