//! Receives a shard's files from an image, on the shard's founder.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::FileExt as _,
    path::Path,
};

use holdfast_proto::v1::UploadShardRequest;

use crate::{
    backup::transfers::TransferDirs,
    cluster::local::OpenReplicas,
    consensus::snapshot::{is_plain_name, list_files},
    error::invalid_data,
    runtime::task,
    storage::{durable, permissions, space},
};

/// Writes one part. Repeating a part has no effect, and a gap is refused.
pub(in crate::backup) async fn store(
    opened: &OpenReplicas,
    uploads: &TransferDirs,
    part: UploadShardRequest,
) -> io::Result<()> {
    let end = part.offset.saturating_add(part.data.len() as u64);
    if !is_plain_name(&part.file) || end > part.size_bytes {
        return Err(invalid_data("the part has an invalid file name or offset"));
    }
    let key = (part.upload_id, part.shard);
    let new = || uploads.insert(key, opened.parts.snapshots.scratch("upload"));
    let dir = uploads.get(key).unwrap_or_else(new);
    let written = task::blocking_io(move || {
        if !dir.path().exists() {
            begin(dir.path(), part.size_bytes)?;
        }
        let path = dir.path().join(&part.file);
        let file = if path.exists() {
            File::options().write(true).open(path)?
        } else {
            permissions::create_file(&path)?
        };
        if part.offset > file.metadata()?.len() {
            return Err(interrupted());
        }
        file.write_all_at(&part.data, part.offset)
    });
    written.await.inspect_err(|_| drop(uploads.remove(key)))
}

/// Checks that an upload is complete, and makes it durable.
pub(super) fn finish(dir: &Path, size_bytes: u64) -> io::Result<()> {
    let files = list_files(dir)?;
    if files.iter().map(|file| file.size_bytes).sum::<u64>() != size_bytes {
        return Err(interrupted());
    }
    for file in files {
        File::open(dir.join(file.name))?.sync_all()?;
    }
    durable::sync_directory(dir)
}

pub(super) fn interrupted() -> io::Error {
    invalid_data("the upload of the snapshot is incomplete; run the command again")
}

fn begin(dir: &Path, size_bytes: u64) -> io::Result<()> {
    permissions::create_directories(dir)?;
    match space::free_bytes(dir) {
        Ok(free) if free < size_bytes => {
            fs::remove_dir(dir)?;
            Err(io::Error::other(format!(
                "the shard needs {size_bytes} bytes, but the disk has only {free} free"
            )))
        }
        _ => Ok(()),
    }
}
