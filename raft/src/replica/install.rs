//! A follower's part in a snapshot transfer, and its conduct while it has no state.
//!
//! ```text
//! log lacks a committed entry ─► room for two copies? ─ yes ─► receive, still serving ─► install
//! or the state has diverged                           └ no ──► discard ─► receive ─────► install
//! ```
//! A replica with a discarded state keeps its log and its vote, so its votes are as safe as before. It
//! does not serve, campaign or accept entries. The last committed entry was therefore acknowledged by
//! a quorum of which none has reason to discard a correct state, and one of them can be elected.

use std::{
    io,
    sync::{Arc, atomic::Ordering},
};

use holdfast_proto::peer::{AppliedRecord, InstallSnapshotRequest, SnapshotHeader};
use openraft::{
    raft::{AppendEntriesRequest, AppendEntriesResponse},
    type_config::async_runtime::watch::WatchReceiver as _,
};
use tokio::sync::oneshot;
use tonic::{Status, Streaming};

use super::Replica;
use crate::{
    consensus::{
        log::SpacePurge,
        snapshot::{Intake, STALLED, ScratchDir, SnapshotError},
        types::{Types, Vote, log_id_from},
    },
    runtime::task,
    state::InstallMode,
};

/// The snapshots that are sent to one replica.
pub(crate) struct IncomingSnapshots<'r> {
    replica: &'r Arc<Replica>,
}

impl Replica {
    /// Returns true if the replica gave up its state to make room for a snapshot, and has not installed
    /// one since. It then serves no reads.
    pub fn is_discarded(&self) -> bool {
        self.state.is_discarded()
    }

    /// Refuses entries that would extend the log of a discarded state: without the state, they are no
    /// copy of the data and must not count towards a quorum.
    pub(crate) fn check_append(&self, rpc: &AppendEntriesRequest<Types>) -> Result<(), Status> {
        if rpc.entries.is_empty() || !self.is_discarded() {
            return Ok(());
        }
        // From the conflict, the leader learns that it must send a snapshot.
        let conflicts = rpc
            .prev_log_id
            .is_some_and(|prev| prev.index() > self.log_last_index());
        let leader_commit = rpc.leader_commit.map_or(0, |commit| commit.index());
        if conflicts || self.must_help_leader(leader_commit) {
            return Ok(());
        }
        Err(Status::unavailable(
            "this replica has given up its state, and accepts no entries until it has a snapshot",
        ))
    }

    /// Returns true if the leader offered too old a snapshot, and has not yet committed enough for a
    /// newer one.
    pub(crate) fn must_help_leader(&self, leader_commit: u64) -> bool {
        self.leader_is_behind.load(Ordering::Relaxed) && leader_commit < self.applied().index
    }

    pub(crate) fn intake(&self) -> Arc<Intake> {
        self.snapshots.intake(self.shard)
    }

    pub(crate) fn snapshots(self: &Arc<Self>) -> IncomingSnapshots<'_> {
        IncomingSnapshots { replica: self }
    }

    /// Replaces a diverged or discarded state with the leader's. Keeps a copy of a diverged one for
    /// diagnosis. It bypasses openraft, whose installs would queue behind the suspended apply.
    pub(crate) async fn repair(&self, dir: ScratchDir) -> io::Result<()> {
        let is_diverged = self.is_diverged();
        if is_diverged && let Err(error) = self.snapshots.set_aside(self.state.clone()).await {
            tracing::warn!(%error, shard = self.shard, "cannot keep a copy of the diverged state");
        }
        let state = self.state.clone();
        task::blocking_io(move || state.install(dir.path(), InstallMode::Repair)).await?;
        self.leader_clock.reset_lag();
        let which = if is_diverged { "diverged" } else { "discarded" };
        tracing::info!(
            shard = self.shard,
            "replaced the {which} state with the leader's"
        );
        Ok(())
    }
}

impl IncomingSnapshots<'_> {
    /// Returns the vote to respond with if the snapshot is not needed, because the log has its last entry
    /// or its sender was deposed. `None` proves that a quorum has committed that entry without this replica.
    pub(crate) async fn decline(
        &self,
        vote: Vote,
        header: &SnapshotHeader,
    ) -> Result<Option<Vote>, Status> {
        let last = header
            .last_log_id
            .ok_or_else(|| Status::invalid_argument("the snapshot is empty"))?;
        if last.term > vote.leader_id.term {
            return Err(Status::failed_precondition(
                "the snapshot's term is later than its sender's",
            ));
        }
        let probe = AppendEntriesRequest::<Types> {
            vote,
            prev_log_id: Some(log_id_from(last)),
            entries: Vec::new(),
            leader_commit: None,
        };
        match self.replica.raft.append_entries(probe).await {
            Ok(AppendEntriesResponse::Conflict) => Ok(None),
            Ok(AppendEntriesResponse::HigherVote(higher)) => Ok(Some(higher)),
            Ok(_) => Ok(Some(vote)),
            Err(error) => Err(Status::unavailable(format!(
                "this replica has stopped: {error}"
            ))),
        }
    }

    /// Refuses a snapshot that is too old to replace an unusable state. Its sender is a new leader that
    /// must commit an entry to advance, possibly with this replica, which then accepts entries.
    pub(crate) fn check_position(&self, header: &SnapshotHeader) -> Result<(), SnapshotError> {
        let replica = self.replica;
        let index = header.last_log_id.map_or(0, |last| last.index);
        let applied = replica.applied().index;
        let is_behind = !replica.state.is_usable() && index < applied;
        replica.leader_is_behind.store(is_behind, Ordering::Relaxed);
        if is_behind {
            return Err(SnapshotError::Unusable(format!(
                "it is at log index {index}, but this replica has applied {applied}"
            )));
        }
        Ok(())
    }

    /// Receives a snapshot that this replica needs. Discards the state if that is the only way to fit it.
    pub(crate) async fn receive(
        &self,
        header: &SnapshotHeader,
        parts: &mut Streaming<InstallSnapshotRequest>,
    ) -> Result<(ScratchDir, AppliedRecord, u64), SnapshotError> {
        let replica = self.replica;
        self.check_position(header)?;
        let received = Box::pin(async {
            self.purge_unless_fits(header).await?;
            replica
                .snapshots
                .receive(&replica.state, header, parts)
                .await
        });
        self.unless_deposed(header, received).await
    }

    /// Runs `transfer` until a later term begins. Its leader may commit with this replica, which voids the
    /// proof that allows a discard. A repair needs no such proof.
    pub(crate) async fn unless_deposed<T>(
        &self,
        header: &SnapshotHeader,
        transfer: impl Future<Output = Result<T, SnapshotError>>,
    ) -> Result<T, SnapshotError> {
        let term = header.vote.map_or(0, |vote| vote.term);
        let mut metrics = self.replica.raft.metrics();
        let deposed = async move {
            loop {
                let current = metrics.borrow_watched().vote.leader_id.term;
                if current > term || metrics.changed().await.is_err() {
                    break;
                }
            }
        };
        tokio::select! {
            biased;
            () = deposed, if !header.repair => {
                Err(SnapshotError::Unusable("its sender no longer leads".to_owned()))
            }
            received = transfer => received,
        }
    }

    /// Purges the log, which the snapshot supersedes, if space is short. A discarded replica could not.
    pub(crate) async fn purge_unless_fits(&self, header: &SnapshotHeader) -> io::Result<()> {
        if self.replica.snapshots.fits(header).await? {
            return Ok(());
        }
        // Detached, because a cancelled purge would leave its bound raised.
        let (purging, (done, purged)) = (self.replica.clone(), oneshot::channel::<()>());
        self.replica
            .tasks
            .detach("purge for a snapshot", async move {
                purging.purge_for_space(SpacePurge::default()).await;
                drop(done);
            });
        // A slow purge must not make the sender give up.
        let _ = tokio::time::timeout(STALLED / 3, purged).await;
        Ok(())
    }
}
