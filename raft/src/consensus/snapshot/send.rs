//! Sends a snapshot: streams a checkpoint's files in chunks and detects stalls.

use std::{
    io,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    task::Poll,
    time::Duration,
};

use bytes::Bytes;
use futures::{Stream, StreamExt};
use holdfast_proto::peer::{
    InstallSnapshotRequest, SnapshotChunk, SnapshotFile, install_snapshot_request::Part,
};
use tokio::io::AsyncReadExt;
use xxhash_rust::xxh3::Xxh3;

use super::{CHUNK_BYTES, SnapshotError};
use crate::runtime::{File, task};

/// The progress of a transfer.
#[derive(Default)]
pub(super) struct TransferProgress {
    pub(super) chunks: AtomicU64,
    /// The transport has taken every chunk, so the remaining wait is for the installation.
    all_taken: AtomicBool,
}

/// Resolves when the transfer stalls or the installation times out.
pub(super) async fn stalled(
    progress: Arc<TransferProgress>,
    stall: Duration,
    install_timeout: Duration,
) -> SnapshotError {
    let mut before = progress.chunks.load(Ordering::Relaxed);
    loop {
        tokio::time::sleep(stall).await;
        if progress.all_taken.load(Ordering::Relaxed) {
            tokio::time::sleep(install_timeout).await;
            return SnapshotError::NotInstalled(install_timeout);
        }
        let now = progress.chunks.load(Ordering::Relaxed);
        if now == before {
            return SnapshotError::Stalled;
        }
        before = now;
    }
}

/// Streams the files' contents in order. Each file is removed as it is sent, so that the checkpoint
/// holds on to less of what compactions replace meanwhile.
pub(super) fn chunks(
    dir: PathBuf,
    files: Vec<SnapshotFile>,
    progress: Arc<TransferProgress>,
) -> impl Stream<Item = InstallSnapshotRequest> + Send {
    let chunks =
        futures::stream::iter(files.into_iter().enumerate()).flat_map(move |(number, file)| {
            let path = dir.join(&file.name);
            let open = async move {
                let file = File::open(path.clone()).await?;
                task::blocking_io(move || std::fs::remove_file(path)).await?;
                io::Result::Ok(file)
            };
            futures::stream::once(open).flat_map(move |opened| match opened {
                Ok(file) => read_chunks(file, number).left_stream(),
                Err(error) => {
                    tracing::error!(%error, "cannot read a snapshot file");
                    futures::stream::empty().right_stream()
                }
            })
        });
    let moving = progress.clone();
    let end = futures::stream::poll_fn(move |_| {
        progress.all_taken.store(true, Ordering::Relaxed);
        Poll::Ready(None)
    });
    let moved = move |_: &InstallSnapshotRequest| {
        moving.chunks.fetch_add(1, Ordering::Relaxed);
    };
    chunks.inspect(moved).chain(end)
}

fn read_chunks(file: File, number: usize) -> impl Stream<Item = InstallSnapshotRequest> + Send {
    futures::stream::unfold(file, move |mut file| async move {
        match read_up_to(&mut file, CHUNK_BYTES).await {
            Ok(data) if data.is_empty() => None,
            Ok(data) => {
                let chunk = SnapshotChunk {
                    file: u32::try_from(number).unwrap_or(u32::MAX),
                    data: Bytes::from(data),
                };
                Some((
                    InstallSnapshotRequest {
                        part: Some(Part::Chunk(chunk)),
                    },
                    file,
                ))
            }
            // The receiver reports the missing bytes.
            Err(error) => {
                tracing::error!(%error, "cannot read a snapshot file");
                None
            }
        }
    })
}

/// Reads the next part of a file. Returns an empty buffer at the end.
pub(crate) async fn read_chunk(file: &mut File) -> io::Result<Vec<u8>> {
    read_up_to(file, holdfast_proto::image::PART_BYTES).await
}

async fn read_up_to(file: &mut File, bytes: usize) -> io::Result<Vec<u8>> {
    // Leave space to append a checksum.
    let mut data = Vec::with_capacity(bytes + size_of::<u64>());
    file.take(bytes as u64).read_to_end(&mut data).await?;
    Ok(data)
}

/// Lists a checkpoint's files and their sizes.
pub(crate) fn list_files(dir: &Path) -> io::Result<Vec<SnapshotFile>> {
    let mut files = Vec::new();
    for item in std::fs::read_dir(dir)? {
        let item = item?;
        if !item.file_type()?.is_file() {
            continue;
        }
        let name = item
            .file_name()
            .into_string()
            .map_err(|_| io::Error::other("a checkpoint file has an invalid name"))?;
        files.push(SnapshotFile {
            name,
            size_bytes: item.metadata()?.len(),
            checksum: 0,
        });
    }
    files.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(files)
}

/// Computes the files' checksums. Reads every byte, so keep it off the async threads.
pub(super) fn fill_checksums(dir: &Path, files: &mut [SnapshotFile]) -> io::Result<()> {
    let mut buffer = vec![0; CHUNK_BYTES];
    for file in files {
        let mut open = std::fs::File::open(dir.join(&file.name))?;
        let mut hasher = Xxh3::new();
        loop {
            let read = io::Read::read(&mut open, &mut buffer)?;
            if read == 0 {
                break;
            }
            hasher.update(&buffer[..read]);
        }
        file.checksum = hasher.digest();
    }
    Ok(())
}
