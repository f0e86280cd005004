//! Receives a snapshot: assembles chunks into files and verifies them.

use std::path::Path;

use holdfast_proto::peer::{
    InstallSnapshotRequest, SnapshotChunk, SnapshotHeader, install_snapshot_request::Part,
};
use tokio::io::AsyncWriteExt;
use tonic::Streaming;
use xxhash_rust::xxh3::Xxh3;

use super::{STALLED, SnapshotError};
use crate::runtime::File;

/// The limit on files in a snapshot. Terabytes of large values take about as many blob files.
const FILES_MAX: usize = 300_000;

/// Writes, verifies and syncs each file before starting the next.
pub(super) async fn receive_files(
    dir: &Path,
    header: &SnapshotHeader,
    parts: &mut Streaming<InstallSnapshotRequest>,
) -> Result<(), SnapshotError> {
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
            out.write_all(&chunk.data).await?;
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
