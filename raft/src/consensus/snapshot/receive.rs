//! Receives a snapshot: assembles chunks into files and verifies them.

use std::{
    path::Path,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use holdfast_proto::peer::{
    InstallSnapshotRequest, SnapshotChunk, SnapshotHeader, install_snapshot_request::Part,
};
use tokio::io::AsyncWriteExt;
use tonic::Streaming;
use xxhash_rust::xxh3::Xxh3;

use super::{BYTES_PER_SECOND_MIN, STALLED, SnapshotError};
use crate::runtime::File;

/// The limit on files in a snapshot. Terabytes of large values take about as many blob files.
const FILES_MAX: usize = 300_000;

/// The progress of one replica's incoming snapshots, and the limit on their rate.
#[derive(Default)]
pub(crate) struct Intake {
    received_bytes: AtomicU64,
    /// 0 means no limit.
    bytes_per_second: AtomicU64,
}

impl Intake {
    /// Returns the bytes received of the current snapshot, or of the last one.
    pub(crate) fn received_bytes(&self) -> u64 {
        self.received_bytes.load(Ordering::Relaxed)
    }

    /// Limits the rate, but not to one at which a transfer would time out.
    pub(crate) fn set_limit(&self, bytes_per_second: Option<u64>) {
        let limit = bytes_per_second.map_or(0, |limit| limit.max(4 * BYTES_PER_SECOND_MIN));
        self.bytes_per_second.store(limit, Ordering::Relaxed);
    }

    /// Counts a chunk. Returns the pause that must end before the next, if the rate is limited.
    fn count(&self, bytes: u64) -> Option<tokio::time::Sleep> {
        self.received_bytes.fetch_add(bytes, Ordering::Relaxed);
        let limit = self.bytes_per_second.load(Ordering::Relaxed);
        let micros = bytes.saturating_mul(1_000_000).checked_div(limit)?;
        // A timer cannot wait for less than a millisecond.
        (micros >= 1000).then(|| tokio::time::sleep(Duration::from_micros(micros)))
    }
}

/// Writes, verifies and syncs each file before starting the next.
pub(super) async fn receive_files(
    dir: &Path,
    header: &SnapshotHeader,
    parts: &mut Streaming<InstallSnapshotRequest>,
    intake: &Intake,
) -> Result<(), SnapshotError> {
    intake.received_bytes.store(0, Ordering::Relaxed);
    if header.files.len() > FILES_MAX {
        return Err(SnapshotError::Unusable(format!(
            "it has {} files",
            header.files.len()
        )));
    }
    for (number, file) in header.files.iter().enumerate() {
        let mut out = File::create_new(dir.join(safe_name(&file.name)?)).await?;
        let (mut hasher, mut size) = (Xxh3::new(), 0u64);
        while size < file.size_bytes {
            let chunk = next_chunk(parts).await?;
            if usize::try_from(chunk.file).ok() != Some(number)
                || size + chunk.data.len() as u64 > file.size_bytes
            {
                return Err(SnapshotError::Unusable(format!(
                    "file `{}` does not match the snapshot header",
                    file.name
                )));
            }
            size += chunk.data.len() as u64;
            hasher.update(&chunk.data);
            let pause = intake.count(chunk.data.len() as u64);
            out.write_all(&chunk.data).await?;
            if let Some(pause) = pause {
                pause.await;
            }
        }
        if hasher.digest() != file.checksum {
            return Err(SnapshotError::Unusable(format!(
                "file `{}` was damaged in transit",
                file.name
            )));
        }
        out.sync_all().await?;
    }
    Ok(())
}

async fn next_chunk(
    parts: &mut Streaming<InstallSnapshotRequest>,
) -> Result<SnapshotChunk, SnapshotError> {
    let message = tokio::time::timeout(STALLED, parts.message())
        .await
        .map_err(|_| SnapshotError::Stalled)??;
    match message.and_then(|message| message.part) {
        Some(Part::Chunk(chunk)) => Ok(chunk),
        _ => Err(SnapshotError::Unusable("it is truncated".into())),
    }
}

fn safe_name(name: &str) -> Result<&str, SnapshotError> {
    is_plain_name(name)
        .then_some(name)
        .ok_or_else(|| SnapshotError::Unusable("it contains an invalid file name".into()))
}

/// Returns true if `name` is a file name and not a path.
pub(crate) fn is_plain_name(name: &str) -> bool {
    !name.is_empty() && name != "." && name != ".." && !name.contains(['/', '\\', '\0'])
}
