//! Reads the checkpoints that other nodes hold for one backup.
//!
//! Each part is a request of its own. Streams that wait for their turn would use up the connection's
//! flow-control window.

use std::{collections::BTreeSet, convert::Infallible, time::Duration};

use futures::{StreamExt as _, future::join_all, stream};
use holdfast_proto::{
    ShardId,
    image::PART_BYTES,
    peer::{
        HoldCheckpointsRequest, ImageFile, ImageShard, ReadCheckpointRequest, TakeCheckpointRequest,
    },
};
use parking_lot::Mutex;

use super::{FileParts, SaveError, unsaved};
use crate::{
    cluster::{identity::random_id, local::OpenReplicas},
    consensus::snapshot::{STALLED, engine_family},
    transport::{CallError, MemberRpc},
};

/// The parts that are requested at a time.
const READ_AHEAD: usize = 8;
const HOLD_EVERY: Duration = Duration::from_secs(10);

pub(super) struct CheckpointRelay<'o> {
    opened: &'o OpenReplicas,
    backup_id: u64,
    /// The members that may have checkpoints.
    contacted: Mutex<BTreeSet<u64>>,
}

impl<'o> CheckpointRelay<'o> {
    pub(super) fn new(opened: &'o OpenReplicas) -> Self {
        Self {
            opened,
            backup_id: random_id(),
            contacted: Mutex::default(),
        }
    }

    /// Makes `holder` create a checkpoint. Fails with the cause.
    pub(super) async fn take(
        &self,
        holder: u64,
        shard: ShardId,
        requires_current: bool,
    ) -> Result<ImageShard, String> {
        if !self.opened.routes.reports().is_reachable(holder) {
            return Err(self.blame(holder, "it does not respond"));
        }
        self.contacted.lock().insert(holder);
        let request = TakeCheckpointRequest {
            header: None,
            backup_id: self.backup_id,
            shard,
            requires_current,
        };
        let response = self.call(holder, STALLED, request).await;
        let response = response.map_err(|error| self.blame(holder, &error.to_string()))?;
        let engine = engine_family(self.opened.parts.stores.engine_version());
        let shard = response
            .shard
            .filter(|_| engine_family(&response.engine) == engine);
        shard.ok_or_else(|| self.blame(holder, "it uses another storage engine"))
    }

    pub(super) fn read(&self, holder: u64, shard: ShardId, file: ImageFile) -> FileParts<'_> {
        let offsets = stream::iter((0..file.size_bytes).step_by(PART_BYTES));
        let read = move |offset| self.read_part(holder, shard, file.clone(), offset);
        offsets.map(read).buffered(READ_AHEAD).boxed()
    }

    async fn read_part(
        &self,
        holder: u64,
        shard: ShardId,
        file: ImageFile,
        offset: u64,
    ) -> Result<Vec<u8>, SaveError> {
        let request = ReadCheckpointRequest {
            header: None,
            backup_id: self.backup_id,
            shard,
            file: file.name,
            offset,
        };
        let expected = (file.size_bytes - offset).min(PART_BYTES as u64);
        let why = match self.call(holder, STALLED, request).await {
            Ok(part) if part.data.len() as u64 == expected => return Ok(part.data.into()),
            Ok(_) => "a file of its checkpoint has changed".to_owned(),
            Err(error) => error.to_string(),
        };
        Err(unsaved(shard, &self.blame(holder, &why)))
    }

    /// Keeps the holders from deleting the checkpoints whose turn has yet to come.
    pub(super) async fn keep(&self) -> Infallible {
        loop {
            tokio::time::sleep(HOLD_EVERY).await;
            self.hold(false).await;
        }
    }

    pub(super) async fn release(&self) {
        self.hold(true).await;
    }

    async fn hold(&self, releases: bool) {
        let request = HoldCheckpointsRequest {
            header: None,
            backup_id: self.backup_id,
            releases,
        };
        let contacted = self.contacted.lock().clone();
        let mut calls = Vec::new();
        for holder in contacted {
            calls.push(self.call(holder, HOLD_EVERY, request.clone()));
        }
        // A checkpoint that is lost fails its read, and one that is left behind expires.
        join_all(calls).await;
    }

    async fn call<Q: MemberRpc>(
        &self,
        holder: u64,
        timeout: Duration,
        request: Q,
    ) -> Result<Q::Reply, CallError> {
        let peers = &self.opened.peers;
        let deadline = peers.clock().deadline(timeout);
        peers
            .call(peers.header(holder, 0), &deadline, request)
            .await
    }

    fn blame(&self, holder: u64, why: &str) -> String {
        let name = self.opened.peers.member(holder).map(|member| member.name);
        format!(
            "holder `{}`: {why}",
            name.unwrap_or_else(|| format!("#{holder}"))
        )
    }
}
