//! An image of all shards on its way out, while the node serves.
//!
//! Each shard is of one moment, and they are not of the same. What an image takes of the disk is
//! given back when its last byte is taken, or its reader is gone or takes nothing for a while.

use std::{io, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{Stream, future::join_all, stream};
use holdfast_proto::{
    image::{self, ImageWriter},
    peer::{ImageFile, ImageHeader, ImageShard},
};
use tokio::sync::mpsc;

use crate::{
    consensus::{
        snapshot,
        snapshot::{Checkpoint, STALLED, read_chunk},
    },
    replica::{Replica, Seen},
    runtime::{clock::Clock, task::Tasks},
    transport::Identity,
};

/// Parts that wait to be taken.
const PARTS_AHEAD: usize = 2;
/// How long a quorum has to say what was acknowledged. A cluster without one is saved as well.
const PROOF_TIMEOUT: Duration = Duration::from_secs(2);

/// Why an image ends early, or does not begin.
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

/// What comes next of an image's file.
#[derive(Debug)]
pub struct ImagePart {
    pub data: Bytes,
    /// Of the whole file.
    pub size_bytes: u64,
}

pub(crate) struct Saving {
    pub(crate) replicas: Vec<Arc<Replica>>,
    pub(crate) snapshots: Arc<snapshot::Sender>,
    pub(crate) identity: Identity,
    pub(crate) engine: &'static str,
    pub(crate) clock: Clock,
}

type Parts = mpsc::Sender<Result<ImagePart, SaveError>>;

impl Saving {
    /// Begins at once, whether or not anything is taken.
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
        to_its_end(taken)
    }

    async fn run(self, parts: Parts) {
        if let Err(error) = self.give(&parts).await {
            tracing::warn!(%error, "saving a snapshot did not complete");
            // Without room for it, the end of the parts says the same.
            let _ = parts.try_send(Err(error));
        }
    }

    async fn give(self, parts: &Parts) -> Result<(), SaveError> {
        let may_be_behind = !self.has_everything().await;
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
        };
        let size_bytes = image::size_bytes(&header);
        tracing::info!(bytes = size_bytes, "saving a snapshot");
        let give = async |data| {
            let given = parts.send(Ok(ImagePart { data, size_bytes }));
            match tokio::time::timeout(STALLED, given).await {
                Ok(Ok(())) => Ok(()),
                Ok(Err(_)) => Err(SaveError::Gone),
                Err(_) => Err(SaveError::Stalled),
            }
        };
        let (mut writer, begun) = ImageWriter::begin(&header);
        give(begun).await?;
        for Checkpoint { dir, files, .. } in checkpoints {
            for file in files {
                let mut file = tokio::fs::File::open(dir.path().join(file.name)).await?;
                loop {
                    let data = read_chunk(&mut file).await?;
                    if data.is_empty() {
                        break;
                    }
                    give(writer.part(data)).await?;
                }
            }
        }
        give(writer.end()).await
    }

    /// Waits until these replicas have every write that was acknowledged before now; false if nobody
    /// can say what was.
    async fn has_everything(&self) -> bool {
        let deadline = self.clock.deadline(PROOF_TIMEOUT);
        let seen = self.replicas.iter().map(|replica| {
            let seen = replica.wait_until_seen(&Seen::Everything, PROOF_TIMEOUT, &deadline);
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

/// Parts that end before all of the file came are an error.
fn to_its_end(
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
