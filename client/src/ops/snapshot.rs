//! Streams a snapshot file from a node.

use std::time::Duration;

use bytes::Bytes;
use holdfast_proto::v1::SaveSnapshotResponse;
use tonic::Streaming;

use crate::Error;

/// The timeout for each chunk. A node creates its checkpoints before it sends the first.
const STALLED: Duration = Duration::from_secs(60);

/// A snapshot download, which has no overall timeout. Returned by
/// [`Cluster::save_snapshot`](crate::Cluster::save_snapshot).
#[derive(Debug)]
pub struct SavedSnapshot(Streaming<SaveSnapshotResponse>);

/// One chunk of a snapshot file.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct SnapshotPart {
    pub data: Bytes,
    /// The size of the whole file.
    pub size_bytes: u64,
}

impl SavedSnapshot {
    pub(crate) fn new(parts: Streaming<SaveSnapshotResponse>) -> Self {
        Self(parts)
    }

    /// Returns the next chunk, or `None` at the end. After an error, discard the chunks received so
    /// far.
    pub async fn next(&mut self) -> Result<Option<SnapshotPart>, Error> {
        let part = tokio::time::timeout(STALLED, self.0.message()).await;
        let part = part.map_err(|_| Error::deadline(STALLED, None))?;
        let part = part.map_err(|status| Error::from_status(&status, false))?;
        Ok(part.map(|SaveSnapshotResponse { data, size_bytes }| SnapshotPart { data, size_bytes }))
    }
}
