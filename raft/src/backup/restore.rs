//! Restores a backup image into the data directory of a new cluster's first node.

use std::{
    cell::Cell,
    fs::File,
    io::{self, BufReader, Read, Seek as _},
    path::{Path, PathBuf},
};

use holdfast_proto::{
    SlotRule, SlotTable,
    image::{self, ImageReader},
    peer::{ImageHeader, Member, ShardMap},
};

use super::{
    FoundError, Founded, ProgressFn,
    new_cluster::{OldCluster, create_cluster},
    reshard::{ReshardStep, reshard_stream},
    salvage::adopt_state,
    share::{ClusterShape, Share},
    spread::record::{SPREADING, SpreadRecord},
    staging,
    unpack::{ProgressReader, check_header, unpack, unpacked},
};
use crate::{
    cluster::identity::{STAGING_DIR, lock},
    error::invalid_data,
    runtime::clock::Clock,
    storage::{Budget, Engine, Stores, durable, permissions, space},
};

const LOCK: &str = "lock";
/// Entries that a data directory may contain and still count as empty.
const IGNORED_ENTRIES: [&str; 3] = [LOCK, SPREADING, "lost+found"];
/// The converted image, in the scratch directory.
const CONVERTED: &str = "converted.snap";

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
    file: File,
    image: &Path,
    data_dir: &Path,
    name: &str,
    clock: &Clock,
    progress: impl ProgressFn,
) -> Result<Founded, FoundError> {
    Restore::new(name, clock).file(file, image, data_dir, progress)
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
    Restore::new(name, clock).stream(image, data_dir, progress)
}

/// A restore with options for the image of a cluster with placement.
#[derive(Clone, Copy)]
#[must_use]
pub struct Restore<'a> {
    name: &'a str,
    clock: &'a Clock,
    is_partial: bool,
    disk_quota: Option<u64>,
    shape: Option<ClusterShape>,
    warn: fn(&str),
}

/// The placement that replaces the image's.
#[derive(Clone, Copy)]
struct NewPlacement<'p> {
    shape: ClusterShape,
    /// The image from which the node loads the shards. Without one, the operator does.
    image: Option<&'p Path>,
}

impl<'a> Restore<'a> {
    /// Prepares to make node `name` the first member of a new cluster.
    pub fn new(name: &'a str, clock: &'a Clock) -> Self {
        Self {
            name,
            clock,
            is_partial: false,
            disk_quota: None,
            shape: None,
            warn: |_| {},
        }
    }

    /// Unpacks only shard 0. The other shards have no holder until they are recovered.
    pub fn partial(self, is_partial: bool) -> Self {
        Self { is_partial, ..self }
    }

    /// Refuses to put more than this of a cluster with placement on the one node, which would evict it.
    pub fn disk_quota(self, disk_quota: Option<u64>) -> Self {
        Self { disk_quota, ..self }
    }

    /// Sets the configured cluster. Its placement applies to a [spread](Self::spread) restore, and to a
    /// partial one of an image that has none.
    pub fn shape(self, shape: ClusterShape) -> Self {
        let shape = Some(shape).filter(|shape| shape.replicas > 0);
        Self { shape, ..self }
    }

    /// Calls `warn` before a restore after which the nodes will evict.
    pub fn on_warning(self, warn: fn(&str)) -> Self {
        Self { warn, ..self }
    }

    /// Runs the restore as [`restore_file`] does.
    pub fn file(
        self,
        mut file: File,
        image: &Path,
        data_dir: &Path,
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
            return self.stream(file, data_dir, progress);
        }
        let size_bytes = metadata.len();
        let first_pass = |read| progress(read, 2 * size_bytes);
        let reader = ImageReader::open(ProgressReader::buffered(&file, first_pass))?;
        self.check_scope(reader.header())?;
        reader.unpack(|_, _| Ok(io::sink()))?;
        file.rewind().map_err(unreadable)?;
        let second_pass = |read: u64, _: u64| progress(size_bytes + read, 2 * size_bytes);
        self.stream(file, data_dir, second_pass)
    }

    /// Runs the restore as [`restore_stream`] does.
    pub fn stream(
        self,
        image: impl Read,
        data_dir: &Path,
        progress: impl ProgressFn,
    ) -> Result<Founded, FoundError> {
        let size_bytes = Cell::new(0);
        let report = |read: u64| progress(read, read.max(size_bytes.get()));
        let reader = ImageReader::open(ProgressReader::buffered(image, report))?;
        check_header(reader.header())?;
        self.check_scope(reader.header())?;
        size_bytes.set(image::size_bytes(reader.header()));

        let shape = self
            .shape
            .filter(|_| self.is_partial && !is_placed(reader.header()));
        let placement = shape.map(|shape| NewPlacement { shape, image: None });
        stage(data_dir, || self.build(reader, data_dir, placement))
    }

    /// Converts any image to the configured [shape](Self::shape), and restores its shard 0. Unless the
    /// restore is partial, the node later loads the others. Replaces the directory `scratch`, whose path
    /// must be absolute, and returns the path of the converted image in it.
    pub fn spread(
        self,
        image: impl Read,
        scratch: &Path,
        data_dir: &Path,
        progress: impl Fn(ReshardStep, u64, u64),
    ) -> Result<(Founded, PathBuf), FoundError> {
        let no_placement = || FoundError::Refused("`cluster.replicas` is not set".into());
        let shape = self.shape.ok_or_else(no_placement)?;
        let size_bytes = Cell::new(None);
        let report = |read| {
            if let Some(total) = size_bytes.get() {
                progress(ReshardStep::Reading, read, total);
            }
        };
        let reader = ImageReader::open(ProgressReader::buffered(image, report))?;
        check_header(reader.header())?;
        size_bytes.set(Some(image::size_bytes(reader.header())));

        let old_rule = reader.header().slot_rule();
        if old_rule != shape.slot_rule && old_rule != SlotRule::WholeKey {
            (self.warn)(&format!(
                "the slot rule changes from `{0}` to `{1}`, which decides the keys that a transaction can combine; to keep it, set `cluster.slot_rule: {0}` and restore again",
                old_rule.name(),
                shape.slot_rule.name()
            ));
        }

        let converted = scratch.join(CONVERTED);
        let build = || {
            let table = SlotTable::new(shape.shards, shape.slot_rule);
            reshard_stream(reader, &converted, table, &progress)?;
            let file = File::open(&converted).map_err(|error| unreadable(&converted, &error))?;
            let reader = ImageReader::open(BufReader::new(file))?;
            let image = (!self.is_partial).then_some(converted.as_path());
            let first = self.partial(true);
            first.check_scope(reader.header())?;
            first.build(reader, data_dir, Some(NewPlacement { shape, image }))
        };
        // The scratch directory may belong to a finished restore until the data directory proves empty.
        let founded = stage(data_dir, || {
            replace_scratch(scratch, data_dir)?;
            build().inspect_err(|_| drop(std::fs::remove_dir_all(scratch)))
        })?;
        Ok((founded, converted))
    }

    fn check_scope(self, header: &ImageHeader) -> Result<(), FoundError> {
        let refused = |why: &str| Err(FoundError::Refused(why.into()));
        if self.is_partial && !is_placed(header) && self.shape.is_none() {
            return refused(
                "the snapshot is not of a cluster with placement, so every node needs all of it; restore it without `--partial`, or set `cluster.replicas`",
            );
        }
        if self.is_partial && header.shards.len() == 1 {
            return refused(
                "the snapshot has one shard, which every node holds; restore it without `--partial`, or reshard it with `--spread`",
            );
        }
        let bytes = self.needed_bytes(header);
        match self.disk_quota {
            Some(quota) if quota < bytes && is_placed(header) => {
                Err(self.too_large(header, &format!("`storage.max_bytes` is only {quota}")))
            }
            _ => Ok(()),
        }
    }

    /// Returns a warning if the nodes will evict. Takes this node's disk and quota for those of every node.
    fn shortage(self, data_dir: &Path, header: &ImageHeader) -> Option<String> {
        let (share, advice) = match (self.is_partial, self.shape) {
            (true, Some(shape)) => (Share::placed(header, shape), "add nodes and shards"),
            (true, None) => return None,
            (false, _) => (
                Share::whole(header),
                "restore it with `--spread` onto nodes with `cluster.replicas`",
            ),
        };
        let room = space::room_for_entries(data_dir, self.disk_quota, share.shards).ok()?;
        (room < share.bytes).then(|| {
            format!(
                "a node needs room for about {} bytes of the snapshot, but this one has a capacity of {room}, so it will evict entries, or refuse writes if it cannot. To keep them all, raise `storage.max_bytes` or enlarge the disk before you start the nodes, or {advice}",
                share.bytes
            )
        })
    }

    fn refuse_too_large(self, data_dir: &Path, header: &ImageHeader) -> Result<(), FoundError> {
        match space::free_bytes(data_dir) {
            Ok(free) if free < self.needed_bytes(header) => {
                let limit = format!("the disk of {} has only {free} free", data_dir.display());
                Err(self.too_large(header, &limit))
            }
            _ => Ok(()),
        }
    }

    fn needed_bytes(self, header: &ImageHeader) -> u64 {
        match header.shards.first() {
            Some(first) if self.is_partial => image::shard_bytes(first),
            _ => image::size_bytes(header),
        }
    }

    fn too_large(self, header: &ImageHeader, limit: &str) -> FoundError {
        let advice = if self.is_partial {
            ""
        } else if is_placed(header) {
            "; restore it with `--spread`, or with `--partial` and then `holdfast shard recover --from`"
        } else {
            "; enlarge the disk, or restore it with `--spread` onto nodes with `cluster.replicas`"
        };
        let bytes = self.needed_bytes(header);
        FoundError::Refused(format!(
            "the snapshot needs {bytes} bytes, but {limit}{advice}"
        ))
    }

    fn build(
        self,
        reader: ImageReader<impl Read>,
        data_dir: &Path,
        placement: Option<NewPlacement<'_>>,
    ) -> Result<Founded, FoundError> {
        self.refuse_too_large(data_dir, reader.header())?;
        let shortage = self.shortage(data_dir, reader.header());
        if let Some(warning) = &shortage {
            (self.warn)(warning);
        }
        let dir = data_dir.join(STAGING_DIR);
        let shard_limit = if self.is_partial { 1 } else { usize::MAX };
        let header = unpack(reader, &dir, shard_limit)?;
        crate::runtime::failpoint!("restore.unpacked");
        let founded = || -> io::Result<Founded> {
            let stores = Stores::open(Engine::Rocksdb, &dir, Budget::default())?;
            let mut states = vec![None; header.shards.len()];
            for (shard, state) in states.iter_mut().enumerate().take(shard_limit) {
                let number = u32::try_from(shard).map_err(io::Error::other)?;
                *state = Some(adopt_state(&unpacked(&dir, shard), number, &stores)?);
            }
            let first = states.iter().flatten().next();
            let mut map = first.and_then(|first| first.roster().placement.clone());
            if let Some(NewPlacement { shape, .. }) = placement {
                map = Some(ShardMap {
                    replicas: shape.replicas,
                    region_copies: shape.region_copies,
                    paused: true,
                    // Shards that are too large must evict in order to move.
                    is_restoring: shortage.is_none(),
                    ..map.unwrap_or_default()
                });
            }
            if self.is_partial && map.is_none() {
                return Err(invalid_data("shard 0 of the snapshot has no shard map"));
            }
            let old = OldCluster {
                cluster_id: header.cluster_id.clone(),
                states,
                map,
                keeps_pause: placement.is_some(),
                epoch: header.epoch,
                slot_rule: header.slot_rule(),
            };
            let node = Member {
                name: self.name.to_owned(),
                ..Default::default()
            };
            // The original may still be running, so it is not a predecessor.
            let (identity, founded) = create_cluster(&stores, old, Vec::new(), node, self.clock)?;
            drop(stores);
            if let Some(NewPlacement { image, .. }) = placement {
                SpreadRecord::new(&founded.cluster_id, &header, image).write(data_dir)?;
            }
            staging::commit(data_dir, &identity)?;
            Ok(founded)
        };
        founded().map_err(|error| FoundError::io(data_dir, error))
    }
}

/// Runs `build` with an empty staging directory in an empty `data_dir`, and rolls back if it fails.
fn stage(
    data_dir: &Path,
    build: impl FnOnce() -> Result<Founded, FoundError>,
) -> Result<Founded, FoundError> {
    let failed = |error| FoundError::io(data_dir, error);
    let is_new = !data_dir.exists();
    durable::create_directory(data_dir).map_err(failed)?;
    let _lock = lock(data_dir)?;
    staging::undo(data_dir).map_err(failed)?;
    refuse_data(data_dir)?;
    staging::begin(data_dir).map_err(failed)?;
    let built = build();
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

/// Creates the scratch directory, in place of one that an interrupted restore has left.
fn replace_scratch(scratch: &Path, data_dir: &Path) -> Result<(), FoundError> {
    let create = || {
        if data_dir
            .canonicalize()
            .is_ok_and(|dir| scratch.starts_with(dir))
        {
            return Err(io::Error::other("it is in the data directory"));
        }
        if scratch.exists() {
            std::fs::remove_dir_all(scratch)?;
        }
        permissions::create_directory(scratch)?;
        durable::sync_parent(scratch)
    };
    create().map_err(|error| {
        FoundError::Refused(format!(
            "cannot create {}: {error}; with `--scratch`, name a directory that the node's user can write",
            scratch.display()
        ))
    })
}

/// Returns true if the restored cluster will use placement. After `reshard`, it may have one shard.
fn is_placed(header: &ImageHeader) -> bool {
    header.is_placed && header.shards.len() > 1
}

fn unreadable(image: &Path, error: &io::Error) -> FoundError {
    FoundError::Refused(format!("snapshot {}: {error}", image.display()))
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
