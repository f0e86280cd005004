//! The Raft logs of all shards in one database, so that one fsync serves them all.
//!
//! ```text
//! family entries: shard u32 BE · 1 · index u64 BE → entry        family marks: shard u32 BE · 0 · mark u64 BE → record
//! ```
//! Entries are overwritten only after a truncation. Marks have their own family: a table file with
//! marks would overlap every other file, and make compaction rewrite a log that is only appended to
//! and cut at its ends. Synced positions are also recorded separately (`synced.rs`), and the WAL is
//! checked before RocksDB replays it (`wal.rs`), so a corrupt log does not open and lost
//! acknowledged writes are reported.
//!
//! An entry is written to the WAL and, unless it is purged before the next flush, to a blob file.

mod recovery;

use std::{
    collections::{BTreeMap, HashMap},
    io,
    ops::Range,
    path::{Path, PathBuf},
};

use bytes::Bytes;
use holdfast_proto::ShardId;
use parking_lot::Mutex;
use rocksdb::{
    ColumnFamily, DB, DBRawIterator, FlushOptions, ReadOptions, WriteBatch, WriteOptions,
};

use super::{
    compaction::Compactor,
    io_error,
    settings::{LOG_ENTRIES, LOG_MARKS, SharedResources},
    synced::{SyncedChange, SyncedFile},
    waiting::SpaceWaiter,
};
use crate::storage::{
    LogBatch, LogChange, LogMark, LogStore, LostWrites, durable, invalid_data, poison::Poison,
};

const MARK: u8 = 0;
const ENTRY: u8 = 1;
const KEY_BYTES: usize = 13;
/// The most that a row adds to a batch besides its record.
const ROW_BYTES: usize = 32;

pub(in crate::storage) struct RocksLog {
    db: DB,
    directory: PathBuf,
    writer: Mutex<Writer>,
    waiting: SpaceWaiter,
    /// The size of a write buffer, and so of a blob file.
    buffer_bytes: u64,
    pub(super) poison: Poison,
}

/// The data that only the writer uses.
struct Writer {
    synced: SyncedFile,
    /// Last index of each shard that was written to.
    last: HashMap<ShardId, Option<u64>>,
    /// Shards with changes not yet recorded as synced, and their new vote, if any.
    unsynced: BTreeMap<ShardId, Option<Bytes>>,
    /// A lower bound on each shard's indexes. A purge deletes from here rather than from 0, because
    /// overlapping range tombstones would pile up and slow every read.
    floors: HashMap<ShardId, u64>,
}

/// A change in RocksDB's terms.
enum Row {
    Entry(Vec<u8>, Bytes),
    Mark(Vec<u8>, Bytes),
    DeleteMark(Vec<u8>),
    DeleteEntries(Vec<u8>, Vec<u8>),
}

impl RocksLog {
    pub(super) fn open(directory: &Path, shared: &SharedResources) -> io::Result<Self> {
        let (db, mut synced) = recovery::open(directory, shared)?;
        let lost_votes = synced.compare(db.latest_sequence_number())?;
        let writer = Writer {
            synced,
            last: HashMap::new(),
            unsynced: BTreeMap::new(),
            floors: HashMap::new(),
        };
        let log = Self {
            db,
            directory: directory.to_owned(),
            writer: Mutex::new(writer),
            waiting: shared.waiting.clone(),
            buffer_bytes: shared.sizes().log_buffer(),
            poison: Poison::default(),
        };
        let mut given_back = LogBatch::default();
        for (shard, vote) in lost_votes {
            given_back.set_mark(shard, LogMark::Vote, vote);
        }
        if !given_back.is_empty() {
            log.write(given_back, true)?;
        }
        Ok(log)
    }

    fn family(&self, name: &str) -> &ColumnFamily {
        self.db
            .cf_handle(name)
            .expect("the database was opened with all its families")
    }

    /// Converts changes to rows, in one pass because each must see those before it.
    fn prepare(&self, changes: Vec<LogChange>, writer: &mut Writer) -> io::Result<Vec<Row>> {
        let mut prepared = Vec::with_capacity(changes.len());
        for change in changes {
            let unsynced = writer.unsynced.entry(change.shard()).or_default();
            if let LogChange::SetMark(_, LogMark::Vote, vote) = &change {
                *unsynced = Some(vote.clone());
            }
            match change {
                LogChange::Put(shard, index, entry) => {
                    writer.last.insert(shard, Some(index));
                    let floor = self.floor(shard, writer)?;
                    *floor = index.min(*floor);
                    prepared.push(Row::Entry(key(shard, ENTRY, index), entry));
                }
                LogChange::TruncateFrom(shard, index) => {
                    let last = self.last_index(shard, writer)?;
                    *last = last.and_then(|last| index.checked_sub(1).map(|to| to.min(last)));
                    prepared.push(Row::DeleteEntries(key(shard, ENTRY, index), end_of(shard)));
                }
                LogChange::PurgeTo(shard, index) => {
                    let floor = self.floor(shard, writer)?;
                    if *floor <= index {
                        let from = key(shard, ENTRY, *floor);
                        prepared.push(Row::DeleteEntries(from, after(shard, index)));
                        *floor = index.saturating_add(1);
                    }
                }
                LogChange::SetMark(shard, mark, record) => {
                    prepared.push(Row::Mark(mark_key(shard, mark), record));
                }
                LogChange::ClearMark(shard, mark) => {
                    prepared.push(Row::DeleteMark(mark_key(shard, mark)));
                }
            }
        }
        Ok(prepared)
    }

    /// Builds the batch for one attempt to write `rows`, whose records total `size_bytes`.
    fn batch(&self, rows: &[Row], size_bytes: usize) -> WriteBatch {
        let (entries, marks) = (self.family(LOG_ENTRIES), self.family(LOG_MARKS));
        let mut batch = WriteBatch::with_capacity_bytes(size_bytes + (rows.len() + 1) * ROW_BYTES);
        for row in rows {
            match row {
                Row::Entry(key, entry) => batch.put_cf(entries, key, entry),
                Row::Mark(key, record) => batch.put_cf(marks, key, record),
                Row::DeleteMark(key) => batch.delete_cf(marks, key),
                Row::DeleteEntries(from, end) => batch.delete_range_cf(entries, from, end),
            }
        }
        batch
    }

    fn floor<'a>(&self, shard: ShardId, writer: &'a mut Writer) -> io::Result<&'a mut u64> {
        use std::collections::hash_map::Entry;
        match writer.floors.entry(shard) {
            Entry::Occupied(known) => Ok(known.into_mut()),
            Entry::Vacant(unknown) => {
                let first = self.first(shard)?.unwrap_or(u64::MAX);
                Ok(unknown.insert(first))
            }
        }
    }

    fn last_index<'a>(
        &self,
        shard: ShardId,
        writer: &'a mut Writer,
    ) -> io::Result<&'a mut Option<u64>> {
        use std::collections::hash_map::Entry;
        match writer.last.entry(shard) {
            Entry::Occupied(known) => Ok(known.into_mut()),
            Entry::Vacant(unknown) => {
                let last = self.bounds(shard)?.map(|(_, last)| last);
                Ok(unknown.insert(last))
            }
        }
    }

    /// Records the synced positions. Must precede the acknowledgement of the write.
    fn note_synced(&self, writer: &mut Writer) -> io::Result<()> {
        let sequence = self.db.latest_sequence_number();
        let mut changed = Vec::new();
        for (shard, vote) in std::mem::take(&mut writer.unsynced) {
            let last_index = *self.last_index(shard, writer)?;
            changed.push((shard, SyncedChange { last_index, vote }));
        }
        writer.synced.advance(sequence, changed)
    }

    fn first(&self, shard: ShardId) -> io::Result<Option<u64>> {
        let mut entries = self.entries(shard, 0, end_of(shard));
        entries.seek_to_first();
        current(&entries).map(|found| found.map(|(index, _)| index))
    }

    /// Iterates over a range of a shard's entries, bypassing the block cache because old entries
    /// are read only once.
    fn entries(&self, shard: ShardId, from: u64, end: Vec<u8>) -> DBRawIterator<'_> {
        let mut options = ReadOptions::default();
        options.fill_cache(false);
        options.set_iterate_lower_bound(key(shard, ENTRY, from));
        options.set_iterate_upper_bound(end);
        self.db
            .raw_iterator_cf_opt(self.family(LOG_ENTRIES), options)
    }
}

impl LogStore for RocksLog {
    fn write(&self, batch: LogBatch, sync: bool) -> io::Result<()> {
        let mut writer = self.writer.lock();
        self.poison.check()?;
        let mut options = WriteOptions::default();
        options.set_sync(sync);
        let size_bytes = batch.size_bytes();
        let prepared = self
            .poison
            .watch(self.prepare(batch.changes, &mut writer))?;
        let written = self.waiting.for_space("the log", &self.db, || {
            self.db
                .write_opt(self.batch(&prepared, size_bytes), &options)
        });
        self.poison.watch(written)?;
        if sync {
            holdfast_runtime::failpoint!("log.synced");
            self.poison.watch(self.note_synced(&mut writer))?;
            holdfast_runtime::failpoint!("log.recorded");
        }
        Ok(())
    }

    fn read(
        &self,
        shard: ShardId,
        range: Range<u64>,
        max_bytes: usize,
    ) -> io::Result<Vec<(u64, Bytes)>> {
        self.poison.check()?;
        let mut read = Vec::new();
        if range.is_empty() {
            return Ok(read);
        }
        let mut entries = self.entries(shard, range.start, key(shard, ENTRY, range.end));
        let mut size_bytes = 0;
        entries.seek_to_first();
        while let Some((index, entry)) = current(&entries)? {
            size_bytes += entry.len();
            read.push((index, Bytes::copy_from_slice(entry)));
            if size_bytes >= max_bytes {
                break;
            }
            entries.next();
        }
        Ok(read)
    }

    fn bounds(&self, shard: ShardId) -> io::Result<Option<(u64, u64)>> {
        self.poison.check()?;
        // One iterator gives a consistent view of both ends.
        let mut entries = self.entries(shard, 0, end_of(shard));
        entries.seek_to_first();
        let Some((first, _)) = current(&entries)? else {
            return Ok(None);
        };
        entries.seek_to_last();
        Ok(current(&entries)?.map(|(last, _)| (first, last)))
    }

    fn last(&self, shard: ShardId) -> io::Result<Option<(u64, Bytes)>> {
        self.poison.check()?;
        let mut entries = self.entries(shard, 0, end_of(shard));
        entries.seek_to_last();
        Ok(current(&entries)?.map(|(index, entry)| (index, Bytes::copy_from_slice(entry))))
    }

    fn mark(&self, shard: ShardId, mark: LogMark) -> io::Result<Option<Bytes>> {
        self.poison.check()?;
        let record = self
            .db
            .get_cf(self.family(LOG_MARKS), mark_key(shard, mark))
            .map_err(io_error)?;
        Ok(record.map(Bytes::from))
    }

    fn lost(&self, shard: ShardId) -> Option<LostWrites> {
        self.writer.lock().synced.lost(shard)
    }

    fn clear_lost(&self, shard: ShardId) -> io::Result<()> {
        self.writer.lock().synced.clear_lost(shard)
    }

    fn sync_positions(&self) -> io::Result<()> {
        // Do not wait for the writer: if it is blocked on a full disk, there is nothing to sync.
        match self.writer.try_lock() {
            None => Ok(()),
            Some(writer) => {
                let (file, serial) = writer.synced.handle()?;
                drop(writer);
                file.sync_data()?;
                if let Some(mut writer) = self.writer.try_lock() {
                    writer.synced.mark_durable(serial);
                }
                Ok(())
            }
        }
    }

    fn disk_bytes(&self) -> io::Result<u64> {
        self.poison.check()?;
        durable::size_bytes(&self.directory)
    }

    fn compact(&self) -> io::Result<()> {
        self.poison.check()?;
        let families = [self.family(LOG_ENTRIES), self.family(LOG_MARKS)];
        // Flush both families: a WAL is deleted only when no buffer refers to it.
        let flushed = self.waiting.for_space("the log", &self.db, || {
            self.db.flush_cfs_opt(&families, &FlushOptions::default())
        });
        self.poison.watch(flushed)?;
        holdfast_runtime::failpoint!("log.flushed");
        let entries = Compactor {
            db: &self.db,
            family: self.family(LOG_ENTRIES),
            name: LOG_ENTRIES,
            waiting: &self.waiting,
        };
        entries.rewrite()?;
        // Shards share files, so a few entries of a quiet shard can hold many of a busy one.
        let blobs = entries.blobs()?;
        if blobs.garbage_bytes > blobs.live_bytes.max(2 * self.buffer_bytes) {
            entries.collect_blobs(u64::MAX)?;
        }
        Ok(())
    }
}

/// Returns the iterator's current entry, `None` at the end, or the iterator's error.
fn current<'a>(entries: &'a DBRawIterator<'_>) -> io::Result<Option<(u64, &'a [u8])>> {
    let Some((key, entry)) = entries.item() else {
        return entries.status().map(|()| None).map_err(io_error);
    };
    let index = key.last_chunk().filter(|_| key.len() == KEY_BYTES);
    let index = index.ok_or_else(|| invalid_data("a log key has an invalid length"))?;
    Ok(Some((u64::from_be_bytes(*index), entry)))
}

fn key(shard: ShardId, kind: u8, number: u64) -> Vec<u8> {
    [&shard.to_be_bytes()[..], &[kind], &number.to_be_bytes()].concat()
}

fn mark_key(shard: ShardId, mark: LogMark) -> Vec<u8> {
    let number = match mark {
        LogMark::Vote => 0,
        LogMark::Committed => 1,
        LogMark::Purged => 2,
        LogMark::Cluster => 3,
        LogMark::Incomplete => 4,
    };
    key(shard, MARK, number)
}

/// The first key after that entry.
fn after(shard: ShardId, index: u64) -> Vec<u8> {
    index
        .checked_add(1)
        .map_or_else(|| end_of(shard), |next| key(shard, ENTRY, next))
}

/// The first key after all entries of the shard.
fn end_of(shard: ShardId) -> Vec<u8> {
    key(shard, ENTRY + 1, 0)
}
