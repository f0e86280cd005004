//! A replica's life in a cluster with placement.
//!
//! ```text
//! arriving ─► in service ⇄ withdrawn ─► closed
//! ```
//! Without placement, a replica is in service from the start, and until the node stops.

use std::{
    io,
    sync::atomic::{AtomicBool, Ordering},
};

use holdfast_proto::peer;
use openraft::type_config::async_runtime::watch::WatchReceiver as _;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::Replica;
use crate::{consensus::types::log_id_to, runtime::task};

pub(super) struct ServiceState {
    is_arriving: AtomicBool,
    /// Every request asks, and must not take the channel's lock.
    is_withdrawn: AtomicBool,
    withdrawals: watch::Sender<bool>,
    closed: CancellationToken,
}

impl ServiceState {
    pub(super) fn new(is_arriving: bool) -> Self {
        Self {
            is_arriving: AtomicBool::new(is_arriving),
            is_withdrawn: AtomicBool::new(false),
            withdrawals: watch::Sender::new(false),
            closed: CancellationToken::new(),
        }
    }
}

impl Replica {
    /// Returns true if this node's requests for the shard go to this replica.
    #[inline]
    pub fn is_in_service(&self) -> bool {
        !self.is_arriving() && !self.is_withdrawn()
    }

    /// Returns true if a move created this replica, and it has not caught up yet. It does not vote,
    /// campaign or serve.
    pub fn is_arriving(&self) -> bool {
        self.service.is_arriving.load(Ordering::Acquire)
    }

    /// Resolves once this node's requests go to other holders. The replica soon stops receiving
    /// entries, so whatever waits on it must start again through its route.
    pub async fn withdrawn(&self) {
        let mut withdrawals = self.service.withdrawals.subscribe();
        // The sender lives as long as `self`.
        let _ = withdrawals.wait_for(|is_withdrawn| *is_withdrawn).await;
    }

    /// Resolves once this replica is being closed for deletion.
    pub async fn closed(&self) {
        self.service.closed.cancelled().await;
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.service.closed.is_cancelled()
    }

    pub(crate) fn is_withdrawn(&self) -> bool {
        self.service.is_withdrawn.load(Ordering::Acquire)
    }

    pub(crate) fn set_withdrawn(&self, is_withdrawn: bool) {
        let service = &self.service;
        service.is_withdrawn.store(is_withdrawn, Ordering::Release);
        service.withdrawals.send_replace(is_withdrawn);
    }

    /// Lets the replica vote again. Call it once it has applied a read index from the current leader.
    pub(super) async fn note_complete(&self) -> io::Result<()> {
        if self.is_arriving() {
            self.log.mark_complete().await?;
            crate::runtime::failpoint!("move.complete");
        }
        if self.log_is_short() {
            self.log.clear_lost().await?;
            self.forget_loss();
        }
        self.log_is_short.store(false, Ordering::Relaxed);
        Ok(())
    }

    pub(super) fn note_arrived(&self) {
        self.service.is_arriving.store(false, Ordering::Release);
    }

    fn forget_loss(&self) {
        if self.has_lost_entries.swap(false, Ordering::Relaxed) {
            self.peers.set_log_is_short(false);
        }
    }

    /// Returns the ID of the latest membership entry in the log or the state, committed or not.
    pub(crate) async fn latest_membership_id(&self) -> io::Result<Option<peer::LogId>> {
        let latest = self.raft.with_raft_state(|state| {
            let membership = state.membership_state.effective();
            membership.log_id().as_ref().map(log_id_to)
        });
        latest.await.map_err(io::Error::other)
    }

    /// Returns the voters of the latest configuration, committed or not. A joint one has two sets.
    pub(crate) fn voter_sets(&self) -> Vec<peer::VoterSet> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let configs = metrics.membership_config.membership().get_joint_config();
        let sets = configs.iter().map(|voters| peer::VoterSet {
            ids: voters.iter().copied().collect(),
        });
        sets.collect()
    }

    /// Returns the ID of the newest log entry, even if it was purged.
    pub(crate) fn last_log_id(&self) -> Option<peer::LogId> {
        self.log.last_id().as_ref().map(log_id_to)
    }

    /// Returns the committed and the latest configuration, each only if its entry ranks after `position`.
    #[cfg(holdfast_sim)]
    pub fn configurations_after(
        &self,
        position: Option<(u64, u64)>,
    ) -> [Option<crate::runtime::sim::Configuration>; 2] {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        [
            &metrics.committed_membership_config,
            &metrics.membership_config,
        ]
        .map(|stored| {
            let id = log_id_to(stored.log_id().as_ref()?);
            (Some((id.term, id.index)) > position).then(|| crate::runtime::sim::Configuration {
                position: Some((id.term, id.index)),
                voters: stored.voter_ids().collect(),
                members: stored.nodes().map(|(&id, _)| id).collect(),
            })
        })
    }

    /// Stops the replica while its node keeps running. Peers must no longer be able to reach it.
    /// Returns the ID of its latest membership entry.
    pub(crate) async fn stop_for_deletion(&self) -> io::Result<Option<peer::LogId>> {
        self.service.closed.cancel();
        self.throttles.scheduler.remove(self);
        self.forget_loss();
        // Without a flush, which a full disk would block. The log has all that it would save.
        self.stop().await;
        let state = self.state.clone();
        task::blocking(move || state.close_for_deletion())
            .await
            .map_err(io::Error::other)?;
        let applied = self.state.applied_record();
        let index = applied.last_applied.map_or(0, |id| id.index);
        let logged = self.log.latest_membership_id(index).await?;
        Ok(logged.or(applied.membership_log_id))
    }

    /// Frees what a stopped replica holds of its log.
    pub(crate) fn release_log(&self) {
        self.log.release();
    }
}
