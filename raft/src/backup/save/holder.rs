//! A holder's part in another node's backup: it creates checkpoints, and serves their files.

use std::{
    fs::File,
    io::{Read as _, Seek as _, SeekFrom},
};

use holdfast_proto::{
    image::PART_BYTES,
    peer::{ImageShard, ReadCheckpointRequest, TakeCheckpointRequest},
};
use tonic::Status;

use super::{catch_up, fit_replica, shard_of};
use crate::{
    backup::transfers::TransferDirs, cluster::local::OpenReplicas,
    consensus::snapshot::is_plain_name, runtime::task,
};

pub(in crate::backup) async fn take(
    opened: &OpenReplicas,
    checkpoints: &TransferDirs,
    request: &TakeCheckpointRequest,
) -> Result<ImageShard, Status> {
    let replica = opened.routes.get(request.shard).and_then(fit_replica);
    let replica = replica.ok_or_else(|| Status::unavailable("it does not serve the shard"))?;
    if request.requires_current && !catch_up(&replica).await {
        return Err(Status::unavailable("no quorum confirms its replica"));
    }
    let checkpoint = opened.parts.snapshots.checkpoint(replica.state()).await;
    let checkpoint = checkpoint.map_err(|error| Status::unavailable(error.to_string()))?;
    let (key, shard) = ((request.backup_id, request.shard), shard_of(&checkpoint));
    // The response to an earlier attempt may have been lost.
    checkpoints.remove(key);
    checkpoints.insert(key, checkpoint.dir);
    Ok(shard)
}

/// Reads one part of a checkpoint's file.
pub(in crate::backup) async fn read(
    checkpoints: &TransferDirs,
    request: ReadCheckpointRequest,
) -> Result<Vec<u8>, Status> {
    if !is_plain_name(&request.file) {
        return Err(Status::invalid_argument("the file name is invalid"));
    }
    let dir = checkpoints.get((request.backup_id, request.shard));
    let dir = dir.ok_or_else(|| Status::not_found("the checkpoint is gone"))?;
    let read = task::blocking_io(move || {
        let mut file = File::open(dir.path().join(&request.file))?;
        file.seek(SeekFrom::Start(request.offset))?;
        let mut data = Vec::with_capacity(PART_BYTES);
        file.take(PART_BYTES as u64).read_to_end(&mut data)?;
        Ok(data)
    });
    read.await
        .map_err(|error| Status::internal(error.to_string()))
}
