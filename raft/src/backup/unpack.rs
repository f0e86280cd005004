//! Checks a backup image, and writes its files to disk.

use std::{
    fs::File,
    io::{self, BufReader, Read},
    path::{Path, PathBuf},
};

use holdfast_proto::{
    image::{self, ImageReader},
    peer::ImageHeader,
};

use super::FoundError;
use crate::{
    consensus::snapshot::{engine_family, is_plain_name},
    storage::permissions,
};

const UNPACKED: &str = "unpacked";
/// The only engine whose files outlive the process.
const ENGINE: &str = "rocksdb";

/// Validates the image's storage engine and file names.
pub(super) fn check_header(header: &ImageHeader) -> Result<(), FoundError> {
    if engine_family(&header.engine) != ENGINE {
        return Err(FoundError::Refused(format!(
            "the snapshot was written by the `{}` engine; only `{ENGINE}` snapshots can be restored",
            header.engine
        )));
    }
    let mut files = header.shards.iter().flat_map(|shard| &shard.files);
    if files.all(|file| is_plain_name(&file.name)) && !header.shards.is_empty() {
        Ok(())
    } else {
        Err(FoundError::Refused(
            "the snapshot has no shards or contains an invalid file name".into(),
        ))
    }
}

/// Verifies the rest of an image, and writes the files of its first `shards` to their [`unpacked`]
/// directories.
pub(super) fn unpack(
    reader: ImageReader<impl Read>,
    dir: &Path,
    shards: usize,
) -> Result<ImageHeader, image::ImageError> {
    for shard in 0..reader.header().shards.len().min(shards) {
        permissions::create_directory(&unpacked(dir, shard))
            .map_err(image::ImageError::Unwritable)?;
    }
    reader.unpack(|shard, file| -> io::Result<Box<dyn io::Write>> {
        if shard >= shards {
            return Ok(Box::new(io::sink()));
        }
        let file = permissions::create_file(&unpacked(dir, shard).join(&file.name))?;
        Ok(Box::new(SyncOnFlush(file)))
    })
}

pub(super) fn unpacked(dir: &Path, shard: usize) -> PathBuf {
    dir.join(format!("{UNPACKED}-{shard}"))
}

/// Reports the total number of bytes read.
pub(super) struct ProgressReader<R, F> {
    input: R,
    total: u64,
    report: F,
}

impl<R: Read, F: Fn(u64)> ProgressReader<R, F> {
    pub(super) fn buffered(input: R, report: F) -> BufReader<Self> {
        BufReader::new(Self {
            input,
            total: 0,
            report,
        })
    }
}

impl<R: Read, F: Fn(u64)> Read for ProgressReader<R, F> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.input.read(buffer)?;
        self.total += read as u64;
        (self.report)(self.total);
        Ok(read)
    }
}

/// A file whose `flush` syncs it to disk.
struct SyncOnFlush(File);

impl io::Write for SyncOnFlush {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.sync_all()
    }
}
