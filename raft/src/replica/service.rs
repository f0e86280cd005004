//! A replica's life in a cluster with placement.
//!
//! ```text
//! arriving ─► in service ⇄ withdrawn ─► closed
//! ```
//! Without placement, a replica is in service from the start, and until the node stops.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use holdfast_proto::ShardId;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::ReplicaParts;
use crate::{consensus::log::ShardLog, transport::Peers};

/// Whether a replica may serve and vote.
pub(crate) struct ServiceState {
    shard: ShardId,
    log: ShardLog,
    peers: Arc<Peers>,
    /// The replica joined and has not caught up with the leader yet.
    must_catch_up: AtomicBool,
    /// The log may lack entries that this node acknowledged, and has not caught up with the leader since.
    log_is_short: Arc<AtomicBool>,
    /// The disk, and not a move, is why the log is short.
    has_lost_entries: AtomicBool,
    is_arriving: AtomicBool,
    /// Every request asks, and must not take the channel's lock.
    is_withdrawn: AtomicBool,
    withdrawals: watch::Sender<bool>,
    /// The replica hears a leader, but cannot catch up with it.
    is_stuck: watch::Sender<bool>,
    closed: CancellationToken,
}

impl ServiceState {
    pub(super) fn new(parts: &ReplicaParts, log: ShardLog, has_lost_entries: bool) -> Self {
        let log_is_short = has_lost_entries || parts.is_arriving;
        Self {
            shard: parts.shard,
            log,
            peers: parts.peers.clone(),
            must_catch_up: AtomicBool::new(parts.must_catch_up || log_is_short),
            log_is_short: Arc::new(AtomicBool::new(log_is_short)),
            has_lost_entries: AtomicBool::new(has_lost_entries),
            is_arriving: AtomicBool::new(parts.is_arriving),
            is_withdrawn: AtomicBool::new(false),
            withdrawals: watch::Sender::new(false),
            is_stuck: watch::Sender::new(false),
            closed: CancellationToken::new(),
        }
    }

    /// Returns the flag that keeps the replica from voting.
    pub(super) fn short_log_flag(&self) -> Arc<AtomicBool> {
        self.log_is_short.clone()
    }

    pub(super) fn must_catch_up(&self) -> bool {
        self.must_catch_up.load(Ordering::Relaxed)
    }

    pub(super) fn has_lost_entries(&self) -> bool {
        self.has_lost_entries.load(Ordering::Relaxed)
    }

    #[inline]
    pub(super) fn is_in_service(&self) -> bool {
        !self.is_arriving() && !self.is_withdrawn()
    }

    pub(super) fn is_arriving(&self) -> bool {
        self.is_arriving.load(Ordering::Acquire)
    }

    pub(super) async fn withdrawn(&self) {
        let mut withdrawals = self.withdrawals.subscribe();
        // The sender lives as long as `self`.
        let _ = withdrawals.wait_for(|is_withdrawn| *is_withdrawn).await;
    }

    pub(super) fn is_stuck(&self) -> bool {
        *self.is_stuck.borrow()
    }

    pub(super) async fn stuck(&self) {
        // The sender lives as long as `self`.
        let _ = self
            .is_stuck
            .subscribe()
            .wait_for(|is_stuck| *is_stuck)
            .await;
    }

    pub(crate) fn set_stuck(&self, is_stuck: bool) {
        self.is_stuck
            .send_if_modified(|known| std::mem::replace(known, is_stuck) != is_stuck);
    }

    /// Returns the token that is cancelled when the replica is closed for deletion.
    pub(super) fn closed(&self) -> &CancellationToken {
        &self.closed
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.closed.is_cancelled()
    }

    pub(crate) fn is_withdrawn(&self) -> bool {
        self.is_withdrawn.load(Ordering::Acquire)
    }

    pub(crate) fn set_withdrawn(&self, is_withdrawn: bool) {
        self.is_withdrawn.store(is_withdrawn, Ordering::Release);
        self.withdrawals.send_replace(is_withdrawn);
    }

    /// Lets the replica vote and serve. Call it once the replica has applied a read index that a leader
    /// confirmed after the replica started.
    pub(super) async fn finish_catching_up(&self) {
        if let Err(error) = self.mark_complete().await {
            tracing::warn!(%error, shard = self.shard, "cannot record that the log is complete");
            return;
        }
        self.log_is_short.store(false, Ordering::Relaxed);
        tracing::info!(shard = self.shard, "this replica has caught up");
        self.must_catch_up.store(false, Ordering::Relaxed);
        self.is_arriving.store(false, Ordering::Release);
    }

    async fn mark_complete(&self) -> io::Result<()> {
        if self.is_arriving() {
            self.log.mark_complete().await?;
            crate::runtime::failpoint!("move.complete");
        }
        if self.has_lost_entries() {
            self.log.clear_lost().await?;
            self.forget_loss();
        }
        Ok(())
    }

    pub(super) fn forget_loss(&self) {
        if self.has_lost_entries.swap(false, Ordering::Relaxed) {
            self.peers.set_log_is_short(false);
        }
    }
}
