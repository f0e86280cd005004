//! Streams a backup image of all shards while the node keeps serving.
//!
//! Each shard is a point-in-time checkpoint, but the shards' points differ. The checkpoints' disk
//! space is freed when the last byte is read, or when the reader disconnects or stalls.

use std::{io, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{Stream, future::join_all, stream};
use holdfast_proto::{
    SlotRule,
    image::{self, ImageWriter},
    peer::{ImageFile, ImageHeader, ImageShard},
};
use tokio::sync::mpsc;

use crate::{
    consensus::snapshot::{self, Checkpoint, STALLED, read_chunk},
    replica::{ReadRequirement, Replica},
    runtime::{File, clock::Clock, task::Tasks},
    transport::Identity,
};

/// The number of parts buffered ahead of the reader.
const PARTS_AHEAD: usize = 2;
/// The timeout of the initial ReadIndex round. A cluster without a quorum is still saved.
const READ_INDEX_TIMEOUT: Duration = Duration::from_secs(2);

/// The reason a backup image could not be started or completed.
#[derive(Debug, thiserror::Error)]
pub enum SaveError {
    #[error("{0}")]
    NotReady(String),
    #[error("cannot create or read the snapshot files: {0}")]
    Io(#[from] io::Error),
    #[error("the client read no snapshot data for {} s", STALLED.as_secs())]
    Stalled,
    #[error("the client disconnected")]
    Gone,
}

/// The next chunk of a backup image.
#[derive(Debug)]
pub struct ImagePart {
    pub data: Bytes,
    /// The size of the whole image.
    pub size_bytes: u64,
}

pub(crate) struct SnapshotExport {
    pub(crate) replicas: Vec<Arc<Replica>>,
    pub(crate) snapshots: Arc<snapshot::Sender>,
    pub(crate) identity: Identity,
    pub(crate) slot_rule: SlotRule,
    pub(crate) engine: &'static str,
    pub(crate) clock: Clock,
}

type PartSender = mpsc::Sender<Result<ImagePart, SaveError>>;

impl SnapshotExport {
    /// Starts the export at once, whether or not the returned stream is polled.
    pub(crate) fn start(
        self,
        tasks: &Tasks,
    ) -> impl Stream<Item = Result<ImagePart, SaveError>> + Send + use<> {
        let (parts, taken) = mpsc::channel(PARTS_AHEAD);
        let stopping = tasks.stopping().clone();
        tasks.spawn("save a snapshot", async move {
            tokio::select! {
                () = stopping.cancelled() => {}
                () = self.run(parts) => {}
            }
        });
        fail_if_truncated(taken)
    }

    async fn run(self, parts: PartSender) {
        if let Err(error) = self.send(&parts).await {
            tracing::warn!(%error, "saving a snapshot did not complete");
            // If the channel is full, the reader still sees that the stream ended early.
            let _ = parts.try_send(Err(error));
        }
    }

    async fn send(self, parts: &PartSender) -> Result<(), SaveError> {
        let may_be_behind = !self.catch_up().await;
        let mut checkpoints = Vec::new();
        for replica in &self.replicas {
            checkpoints.push(self.snapshots.checkpoint(replica.state()).await?);
        }
        let header = ImageHeader {
            cluster_id: self.identity.cluster_id,
            epoch: self.identity.epoch,
            saved_at_ms: self.clock.wall_ms(),
            version: env!("CARGO_PKG_VERSION").into(),
            engine: self.engine.into(),
            shards: checkpoints.iter().map(shard_of).collect(),
            may_be_behind,
            hash_tags: self.slot_rule.uses_hash_tags(),
            redis_slots: self.slot_rule == SlotRule::Redis,
        };
        let size_bytes = image::size_bytes(&header);
        tracing::info!(bytes = size_bytes, "saving a snapshot");
        let send = async |data| {
            let given = parts.send(Ok(ImagePart { data, size_bytes }));
            match tokio::time::timeout(STALLED, given).await {
                Ok(Ok(())) => Ok(()),
                Ok(Err(_)) => Err(SaveError::Gone),
                Err(_) => Err(SaveError::Stalled),
            }
        };
        let (mut writer, begun) = ImageWriter::begin(&header);
        send(begun).await?;
        for Checkpoint { dir, files, .. } in checkpoints {
            for file in files {
                let mut file = File::open(dir.path().join(file.name)).await?;
                loop {
                    let data = read_chunk(&mut file).await?;
                    if data.is_empty() {
                        break;
                    }
                    send(writer.part(data)).await?;
                }
            }
        }
        send(writer.end()).await
    }

    /// Waits until the replicas have applied every write acknowledged so far. Returns false if that
    /// cannot be confirmed.
    async fn catch_up(&self) -> bool {
        let deadline = self.clock.deadline(READ_INDEX_TIMEOUT);
        let seen = self.replicas.iter().map(|replica| {
            let seen = replica.wait_until_seen(
                &ReadRequirement::Everything,
                READ_INDEX_TIMEOUT,
                &deadline,
            );
            Box::pin(seen)
        });
        join_all(seen).await.iter().all(Result::is_ok)
    }
}

fn shard_of(checkpoint: &Checkpoint) -> ImageShard {
    let files = checkpoint.files.iter().map(|file| ImageFile {
        name: file.name.clone(),
        size_bytes: file.size_bytes,
    });
    ImageShard {
        revision: checkpoint.applied.revision,
        last_applied: checkpoint.applied.last_applied,
        log_time_ms: checkpoint.applied.log_time_ms,
        files: files.collect(),
    }
}

/// Turns the channel into a stream that fails if it ends before the image is complete.
fn fail_if_truncated(
    taken: mpsc::Receiver<Result<ImagePart, SaveError>>,
) -> impl Stream<Item = Result<ImagePart, SaveError>> + Send {
    stream::unfold(Some((taken, 0u64, None)), |state| async {
        let (mut taken, so_far, size_bytes) = state?;
        match taken.recv().await {
            Some(Ok(part)) => {
                let so_far = so_far + part.data.len() as u64;
                let size_bytes = Some(part.size_bytes);
                Some((Ok(part), Some((taken, so_far, size_bytes))))
            }
            Some(Err(error)) => Some((Err(error), None)),
            None if size_bytes == Some(so_far) => None,
            None => Some((Err(SaveError::Stalled), None)),
        }
    })
}
