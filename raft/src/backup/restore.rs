//! Restores a backup image into the data directory of a new cluster's first node.

use std::{
    cell::Cell,
    fs::File,
    io::{self, BufReader, Read, Seek as _},
    path::{Path, PathBuf},
};

use holdfast_proto::{
    image::{self, ImageReader},
    peer::{ImageHeader, Member},
};

use super::{FoundError, Founded, MEMORY_BYTES, ProgressFn, new_cluster::create_cluster, staging};
use crate::{
    cluster::identity::{STAGING_DIR, lock},
    consensus::snapshot::{engine_family, is_plain_name},
    runtime::clock::Clock,
    state::State,
    storage::{Budget, Engine, Stores, durable, permissions, space},
};

const UNPACKED: &str = "unpacked";
/// The only engine whose files outlive the process.
const ENGINE: &str = "rocksdb";
const LOCK: &str = "lock";
/// Entries that a data directory may contain and still count as empty.
const IGNORED_ENTRIES: [&str; 2] = [LOCK, "lost+found"];

/// Restores `image` into `data_dir`, which must be empty or absent, and makes node `name` the first
/// member of a new cluster. A regular file is verified before anything is written; a pipe or a
/// device is read as by [`restore_stream`].
pub fn restore(
    image: &Path,
    data_dir: &Path,
    name: &str,
    clock: &Clock,
    progress: impl ProgressFn,
) -> Result<Founded, FoundError> {
    let file = File::open(image).map_err(|error| unreadable(image, &error))?;
    restore_file(file, image, data_dir, name, clock, progress)
}

/// Like [`restore`], for a caller that has already opened `image` as `file`.
pub fn restore_file(
    mut file: File,
    image: &Path,
    data_dir: &Path,
    name: &str,
    clock: &Clock,
    progress: impl ProgressFn,
) -> Result<Founded, FoundError> {
    let unreadable = |error: io::Error| unreadable(image, &error);
    let metadata = file.metadata().map_err(unreadable)?;
    if metadata.is_dir() {
        let message = format!(
            "{} is not a file; give the path of a snapshot file",
            image.display()
        );
        return Err(FoundError::Refused(message));
    }
    if !metadata.is_file() {
        return restore_stream(file, data_dir, name, clock, progress);
    }
    let size_bytes = metadata.len();
    let first_pass = |read| progress(read, 2 * size_bytes);
    image::check(ProgressReader::buffered(&file, first_pass))?;
    file.rewind().map_err(unreadable)?;
    let second_pass = |read: u64, _: u64| progress(size_bytes + read, 2 * size_bytes);
    restore_stream(file, data_dir, name, clock, second_pass)
}

/// Like [`restore`], but reads the image once. It is verified while it is unpacked into a staging
/// directory, which is removed if the image is damaged or truncated.
pub fn restore_stream(
    image: impl Read,
    data_dir: &Path,
    name: &str,
    clock: &Clock,
    progress: impl ProgressFn,
) -> Result<Founded, FoundError> {
    let size_bytes = Cell::new(0);
    let report = |read: u64| progress(read, read.max(size_bytes.get()));
    let reader = ImageReader::open(ProgressReader::buffered(image, report))?;
    check_header(reader.header())?;
    size_bytes.set(image::size_bytes(reader.header()));

    let failed = |error| FoundError::io(data_dir, error);
    let is_new = !data_dir.exists();
    durable::create_directory(data_dir).map_err(failed)?;
    let _lock = lock(data_dir)?;
    staging::undo(data_dir).map_err(failed)?;
    refuse_data(data_dir)?;
    refuse_too_large(data_dir, reader.header())?;
    staging::begin(data_dir).map_err(failed)?;
    let built = build(reader, data_dir, name, clock);
    if built.is_err() {
        staging::undo(data_dir).map_err(failed)?;
        if is_new {
            // Best effort: an empty directory does not prevent another attempt.
            let _ = std::fs::remove_file(data_dir.join(LOCK));
            let _ = std::fs::remove_dir(data_dir);
        }
    }
    built
}

fn unreadable(image: &Path, error: &io::Error) -> FoundError {
    FoundError::Refused(format!("snapshot {}: {error}", image.display()))
}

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

fn refuse_data(data_dir: &Path) -> Result<(), FoundError> {
    let failed = |error| FoundError::io(data_dir, error);
    for entry in std::fs::read_dir(data_dir).map_err(failed)? {
        let name = entry.map_err(failed)?.file_name();
        if !IGNORED_ENTRIES.iter().any(|ignored| name == *ignored) {
            return Err(FoundError::Refused(format!(
                "data directory {} contains `{}`; restore into an empty directory",
                data_dir.display(),
                name.to_string_lossy()
            )));
        }
    }
    Ok(())
}

fn refuse_too_large(data_dir: &Path, header: &ImageHeader) -> Result<(), FoundError> {
    let (bytes, free) = (image::size_bytes(header), space::free_bytes(data_dir));
    match free {
        Ok(free) if free < bytes => Err(FoundError::Refused(format!(
            "the snapshot needs {bytes} bytes, but the disk of {} has only {free} free",
            data_dir.display()
        ))),
        _ => Ok(()),
    }
}

fn build(
    reader: ImageReader<impl Read>,
    data_dir: &Path,
    name: &str,
    clock: &Clock,
) -> Result<Founded, FoundError> {
    let anew = data_dir.join(STAGING_DIR);
    let header = unpack(reader, &anew)?;
    crate::runtime::failpoint!("restore.unpacked");
    let founded = || -> io::Result<Founded> {
        let stores = Stores::open(Engine::Rocksdb, &anew, Budget::default())?;
        let mut states = Vec::new();
        for shard in 0..header.shards.len() {
            let number = u32::try_from(shard).map_err(io::Error::other)?;
            drop(stores.install_state(number, &unpacked(&anew, shard))?);
            states.push(State::unloaded(&stores, number, MEMORY_BYTES)?);
        }
        let node = Member {
            name: name.to_owned(),
            ..Default::default()
        };
        // The original may still be running, so it is not a predecessor.
        let (identity, founded) = create_cluster(
            &stores,
            states,
            header.epoch,
            header.slot_rule(),
            Vec::new(),
            node,
            clock,
        )?;
        drop(stores);
        staging::commit(data_dir, &identity)?;
        Ok(founded)
    };
    founded().map_err(|error| FoundError::io(data_dir, error))
}

/// Verifies the rest of an image, and writes each shard's files to its [`unpacked`] directory.
pub(super) fn unpack(
    reader: ImageReader<impl Read>,
    dir: &Path,
) -> Result<ImageHeader, image::ImageError> {
    for shard in 0..reader.header().shards.len() {
        permissions::create_directory(&unpacked(dir, shard))
            .map_err(image::ImageError::Unwritable)?;
    }
    reader.unpack(|shard, file| {
        permissions::create_file(&unpacked(dir, shard).join(&file.name)).map(SyncOnFlush)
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
