//! The state of one replica in one RocksDB database, without a WAL.

use std::{
    io,
    path::{Path, PathBuf},
    sync::atomic::{AtomicBool, Ordering},
};

use bytes::Bytes;
use rocksdb::{
    ColumnFamily, DB, DBRawIterator, FlushOptions, ReadOptions, WriteBatch, WriteOptions,
    checkpoint::Checkpoint,
};

use super::{
    compaction::Compactor,
    damage,
    generations::Generations,
    io_error,
    settings::{self, SharedResources},
    waiting::SpaceWaiter,
};
use crate::storage::{
    Family, Footprint, ReclaimStep, Scan, StateBatch, StateChange, StateStore, durable,
    invalid_data, poison::Poison,
};

pub(in crate::storage) struct RocksState {
    // Must precede `place`: fields drop in order, and the database must close before its directory
    // is removed.
    db: DB,
    place: GenerationDir,
    generation: u64,
    /// The most live bytes that one round of blob garbage collection copies.
    relocation_bytes: u64,
    waiting: SpaceWaiter,
    pub(super) poison: Poison,
}

impl RocksState {
    pub(super) fn open(
        generations: &Generations,
        number: u64,
        create: bool,
        shared: &SharedResources,
    ) -> io::Result<Self> {
        let place = GenerationDir {
            root: generations.root().to_owned(),
            generation: generations.path(number),
            retired: AtomicBool::new(false),
        };
        damage::require_current(&place.generation)?;
        let options = shared.state(&place.root, create).map_err(io_error)?;
        let db = DB::open_cf_descriptors(&options, &place.generation, shared.state_families())
            .map_err(|error| damage::open_error(&place.generation, error))?;
        // RocksDB creates the first generation's directory but does not sync its parent.
        durable::sync_directory(&place.root)?;
        Ok(Self {
            db,
            place,
            generation: number,
            relocation_bytes: shared.sizes().relocation(),
            waiting: shared.waiting.clone(),
            poison: Poison::default(),
        })
    }

    /// Marks this generation as replaced, so that dropping its last handle removes it.
    pub(super) fn retire(&self) {
        self.place.retired.store(true, Ordering::Release);
    }

    fn family(&self, family: Family) -> &ColumnFamily {
        self.db
            .cf_handle(family.name())
            .expect("the database was opened with all its families")
    }

    fn compactor(&self, family: Family) -> Compactor<'_> {
        Compactor {
            db: &self.db,
            family: self.family(family),
            name: family.name(),
            waiting: &self.waiting,
        }
    }

    /// Builds the batch for one attempt to write `changes`.
    fn batch(&self, changes: &[StateChange]) -> WriteBatch {
        // An estimate of what a row adds to its key and record.
        const ROW_BYTES: usize = 32;
        let row_bytes = |change: &StateChange| match change {
            StateChange::Put(_, key, value) | StateChange::PutNew(_, key, value) => {
                ROW_BYTES + key.len() + value.size_bytes()
            }
            StateChange::Delete(_, key) => ROW_BYTES + key.len(),
            StateChange::DeleteRange(..) => ROW_BYTES,
        };
        let mut batch = WriteBatch::with_capacity_bytes(changes.iter().map(row_bytes).sum());
        let handles = Family::ALL.map(|family| self.family(family));
        let handle = |family: &Family| handles[*family as usize];
        for change in changes {
            match change {
                StateChange::Put(family, key, value) | StateChange::PutNew(family, key, value) => {
                    batch.put_cf(handle(family), &**key, value.clone().into_bytes())
                }
                StateChange::Delete(family, key) => batch.delete_cf(handle(family), &**key),
                // RocksDB rejects the whole batch if a range ends before it begins.
                StateChange::DeleteRange(_, from, end) if from >= end => {}
                StateChange::DeleteRange(family, from, end) => {
                    batch.delete_range_cf(handle(family), from, end)
                }
            }
        }
        batch
    }

    /// Merges the families that hold entries, and all others that have many deletions.
    fn merge(&self) -> io::Result<()> {
        let tables = self.db.live_files().map_err(io_error)?;
        for family in Family::ALL {
            let compactor = self.compactor(family);
            if matches!(family, Family::Entry | Family::Value)
                || compactor.deleted_bytes(&tables)? > 0
            {
                compactor.merge()?;
            }
        }
        Ok(())
    }

    /// Collects the oldest blob files, which have had the longest to become garbage.
    fn collect_blobs(&self) -> io::Result<()> {
        let values = self.compactor(Family::Value);
        let blobs = values.blobs()?;
        let copied = self.relocation_bytes.min(blobs.live_bytes / 3);
        let share = (copied + 1) as f64 / (blobs.live_bytes + 1) as f64;
        values.collect_blobs(((blobs.live_bytes + blobs.garbage_bytes) as f64 * share) as u64)
    }
}

/// A database's directory, which is removed on drop if it has been retired.
struct GenerationDir {
    /// The shard's directory, with all generations.
    root: PathBuf,
    generation: PathBuf,
    retired: AtomicBool,
}

impl Drop for GenerationDir {
    fn drop(&mut self) {
        if !self.retired.load(Ordering::Acquire) {
            return;
        }
        holdfast_runtime::failpoint!("install.removing_old");
        if let Err(error) = durable::remove_directory(&self.generation) {
            tracing::warn!(target: "holdfast_raft::storage::rocks::state", %error, "cannot remove a replaced state; will retry at the next start");
        }
    }
}

impl StateStore for RocksState {
    fn get(&self, family: Family, key: &[u8]) -> io::Result<Option<Bytes>> {
        self.poison.check()?;
        let value = self.db.get_cf(self.family(family), key).map_err(io_error)?;
        Ok(value.map(Bytes::from))
    }

    fn get_many(&self, family: Family, keys: &[&[u8]]) -> io::Result<Vec<Option<Bytes>>> {
        self.poison.check()?;
        let values = self
            .db
            .batched_multi_get_cf(self.family(family), keys.iter().copied(), false);
        let copied = values.into_iter().map(|value| {
            Ok(value
                .map_err(io_error)?
                .map(|value| Bytes::copy_from_slice(&value)))
        });
        copied.collect()
    }

    fn scan<'a>(&'a self, family: Family, from: &[u8], end: Option<&[u8]>) -> Scan<'a> {
        if let Err(error) = self.poison.check() {
            return Box::new(std::iter::once(Err(error)));
        }
        let mut options = ReadOptions::default();
        // A full scan of entries or values would evict the blocks that point lookups need.
        options.fill_cache(!matches!(family, Family::Entry | Family::Value));
        if let Some(end) = end {
            options.set_iterate_upper_bound(end);
        }
        Box::new(RocksScan {
            records: self.db.raw_iterator_cf_opt(self.family(family), options),
            at: ScanPosition::Before(from.to_vec()),
        })
    }

    fn write(&self, batch: StateBatch) -> io::Result<()> {
        self.poison.check()?;
        let mut options = WriteOptions::default();
        options.disable_wal(true);
        let written = self.waiting.for_space("the state", &self.db, || {
            self.db.write_opt(self.batch(&batch.changes), &options)
        });
        self.poison.watch(written)
    }

    fn flush(&self) -> io::Result<()> {
        self.poison.check()?;
        holdfast_runtime::failpoint!("state.flushing");
        let families = Family::ALL.map(|family| self.family(family));
        let flushed = self.waiting.for_space("the state", &self.db, || {
            self.db.flush_cfs_opt(&families, &FlushOptions::default())
        });
        holdfast_runtime::failpoint!("state.flushed");
        self.poison.watch(flushed)
    }

    fn checkpoint(&self, dir: &Path) -> io::Result<()> {
        self.poison.check()?;
        // It flushes first; that flush is atomic as every flush here.
        let checkpoint = Checkpoint::new(&self.db).map_err(io_error)?;
        checkpoint.create_checkpoint(dir).map_err(io_error)?;
        holdfast_runtime::failpoint!("state.checkpointed");
        durable::sync_files(dir)
    }

    fn disk_bytes(&self) -> io::Result<u64> {
        self.poison.check()?;
        durable::size_bytes(&self.place.root)
    }

    fn compact(&self) -> io::Result<()> {
        self.flush()?;
        for family in Family::ALL {
            self.compactor(family).merge()?;
        }
        let values = self.compactor(Family::Value);
        if values.blobs()?.garbage_bytes > 0 {
            values.collect_blobs(u64::MAX)?;
        }
        self.poison.check()
    }

    fn footprint(&self) -> io::Result<Footprint> {
        self.poison.check()?;
        let tables = self.db.live_files().map_err(io_error)?;
        let blobs = self.compactor(Family::Value).blobs()?;
        let deleted = Family::ALL.map(|family| self.compactor(family).deleted_bytes(&tables));
        Ok(Footprint {
            generation: self.generation,
            table_bytes: tables.iter().map(|table| table.size as u64).sum(),
            deleted_row_bytes: deleted.into_iter().sum::<io::Result<u64>>()?,
            blob_files: blobs.files,
            blob_bytes: blobs.live_bytes,
            blob_garbage_bytes: blobs.garbage_bytes,
        })
    }

    fn reclaim(&self, step: ReclaimStep) -> io::Result<()> {
        self.flush()?;
        match step {
            ReclaimStep::Merge => self.merge(),
            ReclaimStep::CollectBlobs => self.collect_blobs(),
        }
    }
}

/// Reads one record from a checkpoint, which is opened read-only.
pub(in crate::storage) fn read_checkpoint(
    dir: &Path,
    family: Family,
    key: &[u8],
) -> io::Result<Option<Bytes>> {
    let (options, families) = settings::checkpoint();
    let db = DB::open_cf_descriptors_read_only(&options, dir, families, false).map_err(io_error)?;
    let handle = db
        .cf_handle(family.name())
        .ok_or_else(|| invalid_data("a checkpoint lacks a column family"))?;
    Ok(db.get_cf(handle, key).map_err(io_error)?.map(Bytes::from))
}

/// A lazy scan over the implicit snapshot that RocksDB takes when the iterator is created.
struct RocksScan<'a> {
    records: DBRawIterator<'a>,
    at: ScanPosition,
}

enum ScanPosition {
    /// The seek to this key is deferred: it reads the disk, and creating a scan blocks writers
    /// (`write_behind`).
    Before(Vec<u8>),
    /// On the record that was returned last.
    Given,
    End,
}

impl Iterator for RocksScan<'_> {
    type Item = io::Result<(Bytes, Bytes)>;

    fn next(&mut self) -> Option<Self::Item> {
        match &self.at {
            ScanPosition::Before(from) => self.records.seek(from),
            ScanPosition::Given => self.records.next(),
            ScanPosition::End => return None,
        }
        if let Some((key, value)) = self.records.item() {
            self.at = ScanPosition::Given;
            return Some(Ok((
                Bytes::copy_from_slice(key),
                Bytes::copy_from_slice(value),
            )));
        }
        self.at = ScanPosition::End;
        self.records
            .status()
            .err()
            .map(|error| Err(io_error(error)))
    }
}
