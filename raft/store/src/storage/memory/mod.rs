//! The memory engine. Nothing survives the process, but it otherwise mimics RocksDB: a store can be
//! open only once at a time, and a checkpoint is a file that is sent like any snapshot.
//!
//! A node runs on a *volatile* disk, which keeps one version of each state and reports the memory that
//! it takes. Tests simulate a real disk, from which a state reopens as of its last flush.

use std::{
    collections::{BTreeMap, HashMap},
    io,
    ops::Range,
    path::Path,
    sync::{Arc, Weak},
};

use bytes::Bytes;
use holdfast_proto::ShardId;
use parking_lot::{Mutex, RwLock};

use self::table::{Row, Table};
use super::{
    Family, LogBatch, LogChange, LogMark, LogStore, LostWrites, Scan, StateBatch, StateChange,
    StateStore, durable,
};

mod file;
#[cfg(holdfast_sim)]
mod journal;
mod table;

/// Identifies this engine in snapshot headers.
pub(super) const VERSION: &str = "memory 1";
/// The memory of a state's row besides its key and value: its header, its slot in a chunk that is
/// half full, and the allocator's rounding.
const ROW_OVERHEAD_BYTES: u64 = 64;
/// The same for a log entry.
const LOG_ENTRY_OVERHEAD_BYTES: u64 = 128;

/// The data of all stores. It outlives their handles, so that a test can restart a node within one
/// process.
#[derive(Default)]
pub(super) struct MemoryDisk {
    log: Mutex<LogSlot>,
    states: Mutex<HashMap<ShardId, StateSlot>>,
    is_volatile: bool,
}

#[derive(Default)]
struct LogSlot {
    shards: Arc<RwLock<HashMap<ShardId, ShardLog>>>,
    open: Weak<MemoryLog>,
    #[cfg(holdfast_sim)]
    journal: Arc<Mutex<journal::Journal>>,
}

#[derive(Default)]
struct StateSlot {
    flushed: Arc<RwLock<Tables>>,
    open: Weak<MemoryState>,
}

impl MemoryDisk {
    pub(super) fn volatile() -> Self {
        Self {
            is_volatile: true,
            ..Self::default()
        }
    }

    pub(super) fn open_log(&self) -> io::Result<Arc<MemoryLog>> {
        let mut slot = self.log.lock();
        refuse_second(&slot.open, "the log")?;
        let log = Arc::new(MemoryLog {
            shards: slot.shards.clone(),
            is_volatile: self.is_volatile,
            #[cfg(holdfast_sim)]
            journal: slot.journal.clone(),
        });
        slot.open = Arc::downgrade(&log);
        Ok(log)
    }

    pub(super) fn open_state(&self, shard: ShardId) -> io::Result<Arc<MemoryState>> {
        let mut states = self.states.lock();
        let slot = states.entry(shard).or_default();
        refuse_second(&slot.open, "the state")?;
        Ok(slot.open_anew(self.is_volatile))
    }

    pub(super) fn has_state(&self, shard: ShardId) -> bool {
        self.states.lock().contains_key(&shard)
    }

    pub(super) fn remove_state(&self, shard: ShardId) -> io::Result<()> {
        let mut states = self.states.lock();
        if let Some(slot) = states.get(&shard) {
            refuse_second(&slot.open, "the state")?;
        }
        states.remove(&shard);
        Ok(())
    }

    pub(super) fn install_state(
        &self,
        shard: ShardId,
        from_dir: &Path,
    ) -> io::Result<Arc<MemoryState>> {
        let tables = file::read(from_dir);
        durable::remove_directory(from_dir)?;
        let tables = tables?;
        let mut states = self.states.lock();
        let slot = states.entry(shard).or_default();
        // The old handle keeps the old tables, so its readers never see a mix of both states.
        *slot = StateSlot {
            flushed: Arc::new(RwLock::new(tables)),
            open: Weak::new(),
        };
        Ok(slot.open_anew(self.is_volatile))
    }

    pub(super) fn reset_state(
        &self,
        shard: ShardId,
        records: StateBatch,
    ) -> io::Result<Arc<MemoryState>> {
        let mut slot = StateSlot::default();
        let state = slot.open_anew(self.is_volatile);
        state.write(records)?;
        state.flush()?;
        self.states.lock().insert(shard, slot);
        Ok(state)
    }
}

pub(super) fn read_checkpoint(dir: &Path, family: Family, key: &[u8]) -> io::Result<Option<Bytes>> {
    let mut found = None;
    file::each_row(dir, |row_family, row_key, value| {
        if row_family == family && row_key == key {
            found = Some(Bytes::copy_from_slice(value));
        }
    })?;
    Ok(found)
}

impl StateSlot {
    fn open_anew(&mut self, is_volatile: bool) -> Arc<MemoryState> {
        let stored = self.flushed.clone();
        let (live, flushed) = if is_volatile {
            (stored, None)
        } else {
            let copy = stored.read().clone();
            (Arc::new(RwLock::new(copy)), Some(stored))
        };
        let state = Arc::new(MemoryState { live, flushed });
        self.open = Arc::downgrade(&state);
        state
    }
}

/// Fails if the store is open, as RocksDB's directory lock does, so that tests catch the mistake.
fn refuse_second<T>(open: &Weak<T>, what: &str) -> io::Result<()> {
    match open.strong_count() {
        0 => Ok(()),
        _ => Err(io::Error::new(
            io::ErrorKind::ResourceBusy,
            format!("{what} is already open"),
        )),
    }
}

pub(super) struct MemoryLog {
    is_volatile: bool,
    shards: Arc<RwLock<HashMap<ShardId, ShardLog>>>,
    #[cfg(holdfast_sim)]
    journal: Arc<Mutex<journal::Journal>>,
}

#[derive(Default)]
struct ShardLog {
    entries: BTreeMap<u64, Bytes>,
    marks: BTreeMap<LogMark, Bytes>,
}

impl MemoryLog {
    fn with_log<T>(&self, shard: ShardId, read: impl FnOnce(&ShardLog) -> Option<T>) -> Option<T> {
        self.shards.read().get(&shard).and_then(read)
    }
}

impl LogStore for MemoryLog {
    fn write(&self, batch: LogBatch, _sync: bool) -> io::Result<()> {
        #[cfg(holdfast_sim)]
        self.journal.lock().record(&batch, _sync);
        let mut shards = self.shards.write();
        for change in batch.changes {
            match change {
                LogChange::Put(shard, index, entry) => {
                    shards
                        .entry(shard)
                        .or_default()
                        .entries
                        .insert(index, entry);
                }
                LogChange::TruncateFrom(shard, index) => {
                    shards.entry(shard).or_default().entries.split_off(&index);
                }
                LogChange::PurgeTo(shard, index) => {
                    let entries = &mut shards.entry(shard).or_default().entries;
                    *entries = index
                        .checked_add(1)
                        .map_or_else(BTreeMap::new, |next| entries.split_off(&next));
                }
                LogChange::SetMark(shard, mark, record) => {
                    shards.entry(shard).or_default().marks.insert(mark, record);
                }
                LogChange::ClearMark(shard, mark) => {
                    shards.entry(shard).or_default().marks.remove(&mark);
                }
            }
        }
        Ok(())
    }

    fn read(
        &self,
        shard: ShardId,
        range: Range<u64>,
        max_bytes: usize,
    ) -> io::Result<Vec<(u64, Bytes)>> {
        let mut read = Vec::new();
        if range.is_empty() {
            return Ok(read);
        }
        if let Some(log) = self.shards.read().get(&shard) {
            let mut size_bytes = 0;
            for (index, entry) in log.entries.range(range) {
                size_bytes += entry.len();
                read.push((*index, entry.clone()));
                if size_bytes >= max_bytes {
                    break;
                }
            }
        }
        Ok(read)
    }

    fn bounds(&self, shard: ShardId) -> io::Result<Option<(u64, u64)>> {
        Ok(self.with_log(shard, |log| {
            Some((
                *log.entries.first_key_value()?.0,
                *log.entries.last_key_value()?.0,
            ))
        }))
    }

    fn last(&self, shard: ShardId) -> io::Result<Option<(u64, Bytes)>> {
        Ok(self.with_log(shard, |log| {
            log.entries
                .last_key_value()
                .map(|(index, entry)| (*index, entry.clone()))
        }))
    }

    fn mark(&self, shard: ShardId, mark: LogMark) -> io::Result<Option<Bytes>> {
        Ok(self.with_log(shard, |log| log.marks.get(&mark).cloned()))
    }

    fn lost(&self, _shard: ShardId) -> Option<LostWrites> {
        None
    }

    fn clear_lost(&self, _shard: ShardId) -> io::Result<()> {
        Ok(())
    }

    fn sync_positions(&self) -> io::Result<()> {
        Ok(())
    }

    fn disk_bytes(&self) -> io::Result<u64> {
        let shards = self.shards.read();
        let records = shards
            .values()
            .flat_map(|log| log.entries.values().chain(log.marks.values()));
        let overhead = u64::from(self.is_volatile) * LOG_ENTRY_OVERHEAD_BYTES;
        Ok(records.map(|record| record.len() as u64 + overhead).sum())
    }

    fn compact(&self) -> io::Result<()> {
        Ok(())
    }
}

pub(super) struct MemoryState {
    live: Arc<RwLock<Tables>>,
    /// `None` on a volatile disk.
    flushed: Option<Arc<RwLock<Tables>>>,
}

/// The column families. Scans, flushes and checkpoints share their rows.
#[derive(Clone, Default)]
struct Tables {
    families: [Table; Family::ALL.len()],
    rows: u64,
    /// The size of the keys and values.
    size_bytes: u64,
}

impl Tables {
    fn get(&self, family: Family, key: &[u8]) -> Option<Bytes> {
        Some(self.families[family as usize].get(key)?.to_pair().1)
    }

    fn put(&mut self, family: Family, key: &[u8], value: &[u8]) {
        let row = Row::new(key, value);
        self.size_bytes += row.size_bytes();
        match self.families[family as usize].insert(row) {
            Some(old) => self.size_bytes -= old.size_bytes(),
            None => self.rows += 1,
        }
    }

    fn delete(&mut self, family: Family, key: &[u8]) {
        if let Some(old) = self.families[family as usize].remove(key) {
            self.size_bytes -= old.size_bytes();
            self.rows -= 1;
        }
    }

    fn delete_range(&mut self, family: Family, from: &[u8], end: &[u8]) {
        let rows = self.families[family as usize].rows_from(from);
        for row in rows.take_while(|row| row.key() < end) {
            self.delete(family, row.key());
        }
    }
}

impl StateStore for MemoryState {
    fn get(&self, family: Family, key: &[u8]) -> io::Result<Option<Bytes>> {
        Ok(self.live.read().get(family, key))
    }

    fn get_many(&self, family: Family, keys: &[&[u8]]) -> io::Result<Vec<Option<Bytes>>> {
        let live = self.live.read();
        Ok(keys.iter().map(|key| live.get(family, key)).collect())
    }

    fn scan<'a>(&'a self, family: Family, from: &[u8], end: Option<&[u8]>) -> Scan<'a> {
        let rows = self.live.read().families[family as usize].rows_from(from);
        let end = end.map(<[u8]>::to_vec);
        let within = rows.take_while(move |row| end.as_deref().is_none_or(|end| row.key() < end));
        Box::new(within.map(|row| Ok(row.to_pair())))
    }

    fn write(&self, batch: StateBatch) -> io::Result<()> {
        let mut live = self.live.write();
        for change in batch.changes {
            match change {
                StateChange::Put(family, key, value) | StateChange::PutNew(family, key, value) => {
                    live.put(family, &key, &value.into_bytes())
                }
                StateChange::Delete(family, key) => live.delete(family, &key),
                StateChange::DeleteRange(family, from, end) => {
                    live.delete_range(family, &from, &end)
                }
            }
        }
        drop(live);
        #[cfg(holdfast_sim)]
        if holdfast_runtime::sim::try_host().is_some_and(|host| host.flushes_early()) {
            self.flush()?;
        }
        Ok(())
    }

    fn flush(&self) -> io::Result<()> {
        if let Some(flushed) = &self.flushed {
            let live = self.live.read();
            *flushed.write() = live.clone();
        }
        Ok(())
    }

    fn checkpoint(&self, dir: &Path) -> io::Result<()> {
        let tables = self.live.read().clone();
        file::write(dir, &tables)
    }

    fn disk_bytes(&self) -> io::Result<u64> {
        let live = self.live.read();
        let overhead = match self.flushed {
            None => live.rows * ROW_OVERHEAD_BYTES,
            Some(_) => 0,
        };
        Ok(live.size_bytes + overhead)
    }

    fn compact(&self) -> io::Result<()> {
        Ok(())
    }
}
