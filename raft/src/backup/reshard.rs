//! Converts a backup image into one with another shard count or slot rule, offline.
//!
//! ```text
//! input ─► unpacked shards ─► new states ─► checkpoints ─► image ─► linked as the output
//! ```
//! Everything is built in a directory beside the output, and each stage's files are deleted as the next
//! one consumes them. The output appears only once it is complete and durable.

use std::{
    cell::Cell,
    fs::{self, File},
    io::{self, Read, Write as _},
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use holdfast_proto::{
    SlotRule, SlotTable, Token, TooFewShards,
    image::{self, ImageError, ImageReader, ImageWriter, PART_BYTES},
    peer::{ImageFile, ImageHeader, ImageShard},
};

use super::{
    FoundError,
    unpack::{ProgressReader, check_header, unpack, unpacked},
};
use crate::{
    consensus::snapshot::list_files,
    state::reshard::Resharder,
    storage::{Budget, Engine, Stores, durable, permissions, space},
};

/// For the source that is being read, and again for all new states together.
const BUDGET: Budget = Budget {
    block_cache_bytes: 16 << 20,
    write_buffer_bytes: 128 << 20,
};
/// The input's files, the new states, and their compactions can be on disk at once.
const COPIES: u64 = 3;
/// The disk space of an empty state and its checkpoint.
const STATE_BYTES: u64 = 1 << 20;

/// A stage of [`reshard`], for progress reports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReshardStep {
    Reading,
    Converting,
    Writing,
}

impl ReshardStep {
    /// Returns the step's name in a progress report.
    pub fn name(self) -> &'static str {
        match self {
            Self::Reading => "reading",
            Self::Converting => "converting",
            Self::Writing => "writing",
        }
    }
}

/// The image that [`reshard`] wrote.
#[derive(Debug, Clone, Copy)]
pub struct Resharded {
    pub slot_rule: SlotRule,
    /// Includes expired entries that were not swept yet.
    pub entries: u64,
    pub size_bytes: u64,
}

/// The reason [`reshard`] failed.
#[derive(Debug, thiserror::Error)]
pub enum ReshardError {
    #[error("a cluster has 1 to {max} shards, not {0}", max = Token::SHARDS_MAX)]
    ShardCount(u32),
    #[error(transparent)]
    TooFewShards(#[from] TooFewShards),
    #[error("{0}")]
    Refused(String),
    #[error("{}: {error}", path.display())]
    Image { path: PathBuf, error: ImageError },
    #[error("cannot create {}: {error}", path.display())]
    Io { path: PathBuf, error: io::Error },
}

/// Writes the data of the image `input` to a new image `output`, which must not exist. Without a
/// `slot_rule`, it keeps that of `input`. `progress` gets a step, the amount done and the step's total.
pub fn reshard(
    input: &Path,
    output: &Path,
    shards: u32,
    slot_rule: Option<SlotRule>,
    progress: impl Fn(ReshardStep, u64, u64),
) -> Result<Resharded, ReshardError> {
    if !(1..=Token::SHARDS_MAX).contains(&shards) {
        return Err(ReshardError::ShardCount(shards));
    }
    refuse_existing(input, output)?;
    let unreadable = |error| ReshardError::Image {
        path: input.to_owned(),
        error,
    };
    let unwritable = |error| ReshardError::Io {
        path: output.to_owned(),
        error,
    };
    let file = File::open(input).map_err(|error| unreadable(ImageError::Unreadable(error)))?;
    // The total is unknown until the header has been read.
    let input_bytes = Cell::new(None);
    let report = |read| {
        if let Some(total) = input_bytes.get() {
            progress(ReshardStep::Reading, read, total);
        }
    };
    let reader = ImageReader::open(ProgressReader::buffered(file, report)).map_err(unreadable)?;
    check_header(reader.header()).map_err(|error| ReshardError::Refused(error.to_string()))?;
    let slot_rule = slot_rule.unwrap_or_else(|| reader.header().slot_rule());
    slot_rule.check_shards(shards)?;
    input_bytes.set(Some(image::size_bytes(reader.header())));

    let work = WorkDir::beside(output)?;
    refuse_too_large(&work.0, output, reader.header(), shards)?;
    let source = unpack(reader, &work.0, usize::MAX).map_err(|error| match error {
        ImageError::Unwritable(error) => unwritable(error),
        error => unreadable(error),
    })?;
    let table = SlotTable::new(shards, slot_rule);
    let (header, entries) = convert(source, table, &work.0, &progress).map_err(unwritable)?;
    let image = pack(&header, &work.0, checkpoint_dir, &progress).map_err(unwritable)?;
    // Unlike a rename, a link cannot replace a file that has appeared meanwhile.
    if fs::hard_link(&image, output).is_err() {
        refuse_existing(input, output)?;
        // The file system has no links.
        fs::rename(&image, output).map_err(unwritable)?;
    }
    durable::sync_parent(output).map_err(unwritable)?;
    Ok(Resharded {
        slot_rule,
        entries,
        size_bytes: image::size_bytes(&header),
    })
}

/// Writes an image with the shards of `table` to `output`, whose directory must be the caller's own.
/// An input that has them already is only copied.
pub(super) fn reshard_stream(
    reader: ImageReader<impl Read>,
    output: &Path,
    table: SlotTable,
    progress: &impl Fn(ReshardStep, u64, u64),
) -> Result<(), FoundError> {
    let refused = |error: ReshardError| {
        FoundError::Refused(format!("{error}; name another directory with `--scratch`"))
    };
    let unwritable = |error| {
        let path = output.to_owned();
        refused(ReshardError::Io { path, error })
    };
    let work = WorkDir::beside(output).map_err(refused)?;
    refuse_too_large(&work.0, output, reader.header(), table.shards()).map_err(refused)?;
    let source = unpack(reader, &work.0, usize::MAX).map_err(|error| match error {
        ImageError::Unwritable(error) => unwritable(error),
        error => error.into(),
    })?;
    let write = || {
        let is_same =
            source.shards.len() == table.shards() as usize && source.slot_rule() == table.rule();
        let image = if is_same {
            pack(&source, &work.0, unpacked, progress)?
        } else {
            let (header, _) = convert(source, table, &work.0, progress)?;
            pack(&header, &work.0, checkpoint_dir, progress)?
        };
        fs::rename(image, output)?;
        durable::sync_parent(output)
    };
    write().map_err(unwritable)
}

/// The directory for all intermediate files, which is removed on drop.
struct WorkDir(PathBuf);

impl WorkDir {
    fn beside(output: &Path) -> Result<Self, ReshardError> {
        let path = output.with_added_extension("resharding");
        match permissions::create_directory(&path) {
            Ok(()) => Ok(Self(path)),
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                Err(ReshardError::Refused(format!(
                    "{} exists, so another conversion is running or was interrupted; if none is running, delete it",
                    path.display()
                )))
            }
            Err(error) => Err(ReshardError::Io {
                path: output.to_owned(),
                error,
            }),
        }
    }
}

impl Drop for WorkDir {
    fn drop(&mut self) {
        // The next attempt reports a directory that remains.
        let _ = fs::remove_dir_all(&self.0);
    }
}

fn refuse_existing(input: &Path, output: &Path) -> Result<(), ReshardError> {
    if output.symlink_metadata().is_err() {
        return Ok(());
    }
    let id = |path: &Path| path.metadata().ok().map(|file| (file.dev(), file.ino()));
    let problem = if id(input).is_some() && id(input) == id(output) {
        "is also the input; name a new file for the output"
    } else {
        "exists already; delete it, or name a new file"
    };
    let message = format!("{} {problem}", output.display());
    Err(ReshardError::Refused(message))
}

fn refuse_too_large(
    work: &Path,
    output: &Path,
    header: &ImageHeader,
    shards: u32,
) -> Result<(), ReshardError> {
    let bytes = image::size_bytes(header)
        .saturating_mul(COPIES)
        .saturating_add(u64::from(shards) * STATE_BYTES);
    match space::free_bytes(work) {
        Ok(free) if free < bytes => Err(ReshardError::Refused(format!(
            "the conversion needs {bytes} bytes, but the disk of {} has only {free} free",
            output.display()
        ))),
        _ => Ok(()),
    }
}

/// Turns the unpacked shards into a checkpoint of each new shard. Returns the header that describes
/// those, and the number of entries.
fn convert(
    source: ImageHeader,
    table: SlotTable,
    work: &Path,
    progress: &impl Fn(ReshardStep, u64, u64),
) -> io::Result<(ImageHeader, u64)> {
    let (old_dir, new_dir, slot_rule) = (work.join("old"), work.join("new"), table.rule());
    let new = open_stores(&new_dir)?;
    new.set_shards(table.shards());
    let targets = (0..table.shards()).map(|shard| new.open_state(shard));
    let targets = targets.collect::<io::Result<Vec<_>>>()?;
    let mut resharder = Resharder::new(table, &targets)?;

    let (mut done, total) = (0, source.shards.iter().map(image::shard_bytes).sum::<u64>());
    let old = open_stores(&old_dir)?;
    for (shard, bytes) in source.shards.iter().map(image::shard_bytes).enumerate() {
        // Each source replaces the previous one, which frees its disk space.
        let store = old.install_state(0, &unpacked(work, shard))?;
        resharder.add(store.as_ref(), |read, entries| {
            let part = bytes as f64 * read as f64 / entries.max(1) as f64;
            progress(ReshardStep::Converting, done + part as u64, total);
        })?;
        done += bytes;
    }
    fs::remove_dir_all(old_dir)?;

    let (entries, applied) = resharder.finish()?;
    let mut shards = Vec::new();
    for (shard, (store, applied)) in targets.into_iter().zip(applied).enumerate() {
        let dir = checkpoint_dir(work, shard);
        store.checkpoint(&dir)?;
        let files = list_files(&dir)?.into_iter().map(|file| ImageFile {
            name: file.name,
            size_bytes: file.size_bytes,
        });
        shards.push(ImageShard {
            revision: applied.revision,
            last_applied: applied.last_applied,
            log_time_ms: applied.log_time_ms,
            files: files.collect(),
            feature_level: applied.feature_level,
        });
    }
    fs::remove_dir_all(new_dir)?;
    progress(ReshardStep::Converting, total, total);
    let header = ImageHeader {
        version: env!("CARGO_PKG_VERSION").into(),
        engine: new.engine_version().into(),
        shards,
        hash_tags: slot_rule.uses_hash_tags(),
        redis_slots: slot_rule == SlotRule::Redis,
        ..source
    };
    Ok((header, entries))
}

/// Writes the checkpoints to a durable image in `work`, and returns its path.
fn pack(
    header: &ImageHeader,
    work: &Path,
    shard_dir: fn(&Path, usize) -> PathBuf,
    progress: &impl Fn(ReshardStep, u64, u64),
) -> io::Result<PathBuf> {
    let path = work.join("image");
    let mut image = permissions::create_file(&path)?;
    let (mut written, total) = (0, image::size_bytes(header));
    let mut write = |bytes: &[u8]| {
        written += bytes.len() as u64;
        progress(ReshardStep::Writing, written, total);
        image.write_all(bytes)
    };
    let (mut writer, prefix) = ImageWriter::begin(header);
    write(&prefix)?;
    for (shard, ImageShard { files, .. }) in header.shards.iter().enumerate() {
        for ImageFile { name, size_bytes } in files {
            let path = shard_dir(work, shard).join(name);
            let mut file = File::open(&path)?;
            for start in (0..*size_bytes).step_by(PART_BYTES) {
                let mut part = vec![0; (size_bytes - start).min(PART_BYTES as u64) as usize];
                file.read_exact(&mut part)?;
                write(&writer.part(part))?;
            }
            fs::remove_file(path)?;
        }
    }
    write(&writer.end())?;
    image.sync_all()?;
    Ok(path)
}

fn open_stores(dir: &Path) -> io::Result<Stores> {
    let stores = Stores::open(Engine::Rocksdb, dir, BUDGET)?;
    // Nothing frees space on a full disk, so a write must fail.
    stores.stop_waiting();
    Ok(stores)
}

fn checkpoint_dir(work: &Path, shard: usize) -> PathBuf {
    work.join(format!("checkpoint-{shard}"))
}
