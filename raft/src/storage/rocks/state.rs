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

use super::{generations::Generations, io_error, settings::SharedResources, waiting::SpaceWaiter};
use crate::{
    error::invalid_data,
    storage::{Family, Scan, StateBatch, StateChange, StateStore, durable, poison::Poison},
};

pub(in crate::storage) struct RocksState {
    // Must precede `place`: fields drop in order, and the database must close before its directory
    // is removed.
    db: DB,
    place: GenerationDir,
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
        let options = shared.state(create).map_err(io_error)?;
        let db = DB::open_cf_descriptors(&options, &place.generation, shared.state_families())
            .map_err(io_error)?;
        // RocksDB creates the first generation's directory but does not sync its parent.
        durable::sync_directory(&place.root)?;
        Ok(Self {
            db,
            place,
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
        if let Err(error) = durable::remove_directory(&self.generation) {
            tracing::warn!(%error, "cannot remove a replaced state; will retry at the next start");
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
        let mut prepared = WriteBatch::default();
        for change in batch.changes {
            match change {
                StateChange::Put(family, key, value) | StateChange::PutNew(family, key, value) => {
                    prepared.put_cf(self.family(family), &*key, value.into_bytes())
                }
                StateChange::Delete(family, key) => prepared.delete_cf(self.family(family), &*key),
                // RocksDB rejects the whole batch if a range ends before it begins.
                StateChange::DeleteRange(_, from, end) if from >= end => {}
                StateChange::DeleteRange(family, from, end) => {
                    prepared.delete_range_cf(self.family(family), from, end)
                }
            }
        }
        let mut options = WriteOptions::default();
        options.disable_wal(true);
        let written = self.waiting.for_space("the state", &self.db, || {
            let again = WriteBatch::from_data(prepared.data());
            self.db.write_opt(again, &options)
        });
        self.poison.watch(written)
    }

    fn flush(&self) -> io::Result<()> {
        self.poison.check()?;
        let families = Family::ALL.map(|family| self.family(family));
        let flushed = self.waiting.for_space("the state", &self.db, || {
            self.db.flush_cfs_opt(&families, &FlushOptions::default())
        });
        self.poison.watch(flushed)
    }

    fn checkpoint(&self, dir: &Path) -> io::Result<()> {
        self.poison.check()?;
        // It flushes first; that flush is atomic as every flush here.
        let checkpoint = Checkpoint::new(&self.db).map_err(io_error)?;
        checkpoint.create_checkpoint(dir).map_err(io_error)?;
        durable::sync_files(dir)
    }

    fn disk_bytes(&self) -> io::Result<u64> {
        self.poison.check()?;
        durable::size_bytes(&self.place.root)
    }

    fn compact(&self) -> io::Result<()> {
        self.flush()?;
        Family::ALL.iter().for_each(|family| {
            self.db
                .compact_range_cf(self.family(*family), None::<&[u8]>, None::<&[u8]>)
        });
        self.poison.check()
    }
}

/// Reads one record from a checkpoint, which is opened read-only.
pub(in crate::storage) fn read_checkpoint(
    dir: &Path,
    family: Family,
    key: &[u8],
) -> io::Result<Option<Bytes>> {
    let families = Family::ALL.map(Family::name);
    let db = DB::open_cf_for_read_only(&rocksdb::Options::default(), dir, families, false)
        .map_err(io_error)?;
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
    /// (`write_behind.rs`).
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
