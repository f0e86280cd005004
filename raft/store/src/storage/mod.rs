//! Byte-level storage: [`LogStore`] holds the Raft logs of all shards, and [`StateStore`] the state
//! of one replica. Each has two engines: RocksDB and memory.
//!
//! Batches are atomic. A synced log write survives power loss once it has returned. A state reopens
//! as of its last flush, which is atomic across column families. After a failed write, a store
//! fails every call. Records are opaque here; the caller puts a format byte first.
//!
//! Integers in keys are big-endian, so that keys sort numerically:
//!
//! | where | key | record | written |
//! |--|--|--|--|
//! | log, entries | shard u32, `1`, index u64 | one Raft log entry | with a WAL, synced by group commit |
//! | log, marks | shard u32, `0`, mark u64 | vote, committed, purged, cluster, incomplete | in the same batches |
//! | log, `SYNCED` | | each shard's last synced position | after each sync, in place |
//! | state, `entry` | key | times, version, changed, tags, origin, hash, failure | without a WAL: the log is the WAL |
//! | state, `value` | key | the value's bytes | 〃 |
//! | state, `due` | next instant, key | nothing | 〃 |
//! | state, `barrier` `lease` `tombstone` `client` | see `state/record.rs` | 〃 | 〃 |
//! | state, `system` | name | applied, membership, revision, log time, epoch | 〃 |
//!
//! ```text
//! data_dir/log/                       one database for all shards; its WAL is what is synced
//! data_dir/state/<shard>/GENERATION   names the current generation
//! data_dir/state/<shard>/<n>/         one database; an installed snapshot is generation n + 1
//! ```

mod budget;
pub mod copies;
#[cfg_attr(
    not(feature = "rocksdb"),
    allow(dead_code, reason = "the memory engine needs only some of it")
)]
pub mod durable;
mod memory;
pub mod permissions;
#[cfg(feature = "rocksdb")]
mod poison;
pub mod reclaim;
#[cfg(feature = "rocksdb")]
mod rocks;
/// The WAL reader is fuzzed without the engine, which takes long to compile.
#[cfg(all(fuzzing, not(feature = "rocksdb")))]
#[allow(dead_code, reason = "the fuzz target reads no files")]
pub mod rocks {
    pub mod wal;
}
mod row;
pub mod space;
mod stores;
#[cfg(test)]
mod tests;
mod write_behind;

use std::{io, ops::Range, path::Path};

use bytes::Bytes;
use holdfast_proto::ShardId;

pub use budget::{Budget, MemoryBudget};
pub use reclaim::{Footprint, ReclaimStep};
use row::RowKey;
pub(crate) use row::{Record, ShortBytes};
pub use space::DiskCapacity;
pub use stores::{Engine, Stores};

/// The Raft logs of all shards of a node, with one writer (the sync thread) and many readers.
///
/// On a full disk, a write blocks until there is space or [`Stores::stop_waiting`] is called.
pub trait LogStore: Send + Sync + 'static {
    /// Writes a batch atomically. If `sync`, returns only once it and all earlier writes are
    /// durable. After an error, the batch may or may not be stored, and every later call fails.
    fn write(&self, batch: LogBatch, sync: bool) -> io::Result<()>;

    /// Returns the entries in `range`, in order. Stops once they total `max_bytes`, but returns at
    /// least one if there is any.
    fn read(
        &self,
        shard: ShardId,
        range: Range<u64>,
        max_bytes: usize,
    ) -> io::Result<Vec<(u64, Bytes)>>;

    /// Returns the first and last index present.
    fn bounds(&self, shard: ShardId) -> io::Result<Option<(u64, u64)>>;

    fn last(&self, shard: ShardId) -> io::Result<Option<(u64, Bytes)>>;

    fn mark(&self, shard: ShardId, mark: LogMark) -> io::Result<Option<Bytes>>;

    /// Reports whether the shard's log was found, at this or an earlier start, to lack acknowledged
    /// entries, votes or other changes. The report persists until it is cleared.
    fn lost(&self, shard: ShardId) -> Option<LostWrites>;

    /// Durably clears the report of [`LogStore::lost`] once the shard has recovered.
    fn clear_lost(&self, shard: ShardId) -> io::Result<()>;

    /// Syncs the positions that [`LogStore::lost`] relies on, which otherwise survive a kill but
    /// not a power loss. Slow: call it periodically, on a background thread.
    fn sync_positions(&self) -> io::Result<()>;

    /// Returns the bytes on disk for all shards, or the bytes held by the memory engine.
    fn disk_bytes(&self) -> io::Result<u64>;

    /// Reclaims the space of purged and truncated entries now rather than eventually. Slow: call it
    /// on a background thread, never on the sync thread.
    fn compact(&self) -> io::Result<()>;
}

/// The state of one replica, as column families of ordered keys. It has no WAL, because the Raft
/// log serves as one. On a full disk, writes and flushes block as those of the log do.
pub trait StateStore: Send + Sync + 'static {
    fn get(&self, family: Family, key: &[u8]) -> io::Result<Option<Bytes>>;

    /// Returns the values in the order of `keys`.
    fn get_many(&self, family: Family, keys: &[&[u8]]) -> io::Result<Vec<Option<Bytes>>>;

    /// Iterates lazily over the keys in `from..end`, in order, as of the time of this call. The
    /// iterator ends after an error.
    fn scan<'a>(&'a self, family: Family, from: &[u8], end: Option<&[u8]>) -> Scan<'a>;

    /// Writes a batch atomically across families. Readers see it immediately, but only a flush
    /// makes it durable. After an error, every later call fails.
    fn write(&self, batch: StateBatch) -> io::Result<()>;

    /// Returns whether the next write would complete without blocking, even if the disk has
    /// stalled.
    fn takes_at_once(&self) -> bool {
        false
    }

    /// Makes all writes so far durable, atomically across families. The engine may also flush on
    /// its own, equally atomically.
    fn flush(&self) -> io::Result<()>;

    /// Durably writes a consistent copy of the store as plain files to `dir`, which must not exist.
    /// `dir` must be on the data directory's file system, because the copy is mostly hard links.
    fn checkpoint(&self, dir: &Path) -> io::Result<()>;

    /// Returns the bytes on disk, or the bytes held by the memory engine.
    fn disk_bytes(&self) -> io::Result<u64>;

    /// Reclaims the space of deleted records. Slow: call it on a background thread.
    fn compact(&self) -> io::Result<()>;

    /// Returns what the store's records take on disk, without reading them.
    fn footprint(&self) -> io::Result<Footprint> {
        Ok(Footprint {
            table_bytes: self.disk_bytes()?,
            ..Footprint::default()
        })
    }

    /// Flushes, and reclaims one kind of garbage. Slow: call it on a background thread.
    fn reclaim(&self, _step: ReclaimStep) -> io::Result<()> {
        Ok(())
    }
}

/// An iterator over the records of one family, in key order.
pub type Scan<'a> = Box<dyn Iterator<Item = io::Result<(Bytes, Bytes)>> + Send + 'a>;

/// A report that a log has lost acknowledged writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LostWrites {
    /// The last index that the log had acknowledged.
    pub acknowledged: u64,
}

/// A small record of one shard's log that is overwritten in place.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum LogMark {
    Vote,
    Committed,
    Purged,
    /// The cluster that the log belongs to.
    Cluster,
    /// A move created or emptied the replica.
    Incomplete,
}

impl LogMark {
    pub const ALL: [Self; 5] = [
        Self::Vote,
        Self::Committed,
        Self::Purged,
        Self::Cluster,
        Self::Incomplete,
    ];
}

/// The column families of a state. All are created with the database, so that no upgrade has to add
/// one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Family {
    Entry,
    Value,
    Due,
    Barrier,
    Lease,
    Tombstone,
    Client,
    System,
}

impl Family {
    pub const ALL: [Self; 8] = [
        Self::Entry,
        Self::Value,
        Self::Due,
        Self::Barrier,
        Self::Lease,
        Self::Tombstone,
        Self::Client,
        Self::System,
    ];

    /// Returns the family's name on disk.
    pub fn name(self) -> &'static str {
        match self {
            Self::Entry => "entry",
            Self::Value => "value",
            Self::Due => "due",
            Self::Barrier => "barrier",
            Self::Lease => "lease",
            Self::Tombstone => "tombstone",
            Self::Client => "client",
            Self::System => "system",
        }
    }
}

/// Changes to the logs of any number of shards. They apply in order, so a put after a truncation is
/// kept.
#[derive(Debug, Default, Clone)]
pub struct LogBatch {
    changes: Vec<LogChange>,
    size_bytes: usize,
}

#[derive(Debug, Clone)]
enum LogChange {
    Put(ShardId, u64, Bytes),
    TruncateFrom(ShardId, u64),
    PurgeTo(ShardId, u64),
    SetMark(ShardId, LogMark, Bytes),
    ClearMark(ShardId, LogMark),
}

impl LogChange {
    #[cfg(feature = "rocksdb")]
    fn shard(&self) -> ShardId {
        match self {
            Self::Put(shard, ..)
            | Self::TruncateFrom(shard, _)
            | Self::PurgeTo(shard, _)
            | Self::SetMark(shard, ..)
            | Self::ClearMark(shard, _) => *shard,
        }
    }
}

impl LogBatch {
    pub fn put(&mut self, shard: ShardId, index: u64, entry: Bytes) {
        self.size_bytes += entry.len();
        self.changes.push(LogChange::Put(shard, index, entry));
    }

    /// Removes that index and all after it.
    pub fn truncate_from(&mut self, shard: ShardId, index: u64) {
        self.changes.push(LogChange::TruncateFrom(shard, index));
    }

    /// Removes that index and all before it.
    pub fn purge_to(&mut self, shard: ShardId, index: u64) {
        self.changes.push(LogChange::PurgeTo(shard, index));
    }

    pub fn set_mark(&mut self, shard: ShardId, mark: LogMark, record: Bytes) {
        self.size_bytes += record.len();
        self.changes.push(LogChange::SetMark(shard, mark, record));
    }

    pub fn clear_mark(&mut self, shard: ShardId, mark: LogMark) {
        self.changes.push(LogChange::ClearMark(shard, mark));
    }

    /// Appends the changes of `later`, so that several appends share one sync.
    pub fn append(&mut self, mut later: Self) {
        self.size_bytes += later.size_bytes;
        self.changes.append(&mut later.changes);
    }

    pub fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    /// Returns the total size of the batch's entries and marks.
    pub fn size_bytes(&self) -> usize {
        self.size_bytes
    }
}

/// Changes to any families of a state, which apply in order.
#[derive(Debug, Default)]
pub struct StateBatch {
    changes: Vec<StateChange>,
}

#[derive(Debug)]
enum StateChange {
    Put(Family, RowKey, Record),
    PutNew(Family, RowKey, Record),
    Delete(Family, RowKey),
    DeleteRange(Family, Bytes, Bytes),
}

impl StateBatch {
    /// Reserves capacity for `more` changes.
    pub fn reserve(&mut self, more: usize) {
        self.changes.reserve(more);
    }

    pub fn put(&mut self, family: Family, key: impl AsRef<[u8]>, value: impl Into<Bytes>) {
        self.put_record(family, key.as_ref(), Record::Encoded(value.into()));
    }

    pub(crate) fn put_record(&mut self, family: Family, key: &[u8], record: Record) {
        self.changes
            .push(StateChange::Put(family, key.into(), record));
    }

    /// Like `put`, for a key known to be absent. If deleted soon, it may never reach the disk.
    pub(crate) fn put_new(&mut self, family: Family, key: &[u8], record: Record) {
        self.changes
            .push(StateChange::PutNew(family, key.into(), record));
    }

    /// Removes a key, which need not exist.
    pub fn delete(&mut self, family: Family, key: impl AsRef<[u8]>) {
        self.changes
            .push(StateChange::Delete(family, key.as_ref().into()));
    }

    /// Removes the keys in `from..end`. Use this only for many keys: each call leaves a range
    /// tombstone that slows reads.
    pub fn delete_range(&mut self, family: Family, from: impl Into<Bytes>, end: impl Into<Bytes>) {
        self.changes
            .push(StateChange::DeleteRange(family, from.into(), end.into()));
    }

    pub fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }
}

/// Ends each error about a data directory that has lost data. A restore on a member would found a
/// second cluster, and a replacement of the only node would succeed with an empty cache.
pub const DAMAGE_REMEDY: &str = "If the other voters have a quorum, empty this node's data directory, start the node and run `holdfast member replace NAME` on another node. \
    If no quorum remains but another node has the data, stop that node and run `holdfastd recover --config FILE` there. \
    If no other node has the data, set the directory's contents aside and run `holdfastd restore --config FILE --from SNAPSHOT`";

/// Returns the error for stored data that is damaged or inconsistent.
pub fn invalid_data(message: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message.into())
}
