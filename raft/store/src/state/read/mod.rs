//! Reads of entries, barriers, leases and the due index. Methods that may read the store block, and
//! must run on a blocking thread.

pub(crate) mod batch;
pub(crate) mod scan;
mod unlogged;
pub(crate) mod view;

use std::{io, sync::atomic::Ordering};

use bytes::Bytes;
use holdfast_proto::{
    Key, Revision, Scope, content_hash,
    peer::{EntryRecord, SettledBarrier, SweepKey, TombstoneRecord},
    timeline::Millis,
};

use self::view::View;
use super::{
    Generation, State,
    barriers::{self, BarrierCount, BarrierCover},
    leases::KeyLease,
    memory::{Entry, EntryHead, Lookup, Tags},
    record::{self, BadRecord, DueKind, EntryRow},
};
use crate::storage::{Family, StateStore};

/// A barrier that has outlasted any fetch.
#[derive(Debug, PartialEq, Eq)]
pub struct OldBarrier {
    /// The time at which it stopped being needed as a fence.
    pub since: Millis,
    pub scope: Scope,
    pub revision: Revision,
}

impl From<OldBarrier> for SettledBarrier {
    fn from(old: OldBarrier) -> Self {
        Self {
            scope: Some(old.scope.into()),
            revision: old.revision,
        }
    }
}

/// The result of a lookup that does not read the disk.
pub enum InMemory {
    Found(View),
    /// Nothing is stored under the key.
    Absent,
    /// The key is not in memory, but may be on disk.
    Unknown,
}

impl State {
    /// Looks up a key in memory, and counts a read for eviction.
    pub fn get_in_memory(&self, key: &Key) -> InMemory {
        let generation = self.generation.load();
        generation.in_memory(|| generation.memory.get(key))
    }

    /// Like `get_in_memory`, but does not count a read.
    pub fn peek_in_memory(&self, key: &Key) -> InMemory {
        let generation = self.generation.load();
        generation.in_memory(|| generation.memory.peek(key))
    }

    /// Reads an entry from memory or disk. An entry from disk is cached unless a change raced with
    /// it.
    pub fn get(&self, key: &Key) -> io::Result<Option<View>> {
        Ok(self.get_within(key, usize::MAX)?.flatten())
    }

    /// Like `get`, but returns `None` without reading the value if that exceeds `bytes_max`.
    pub fn get_within(&self, key: &Key, bytes_max: usize) -> io::Result<Option<Option<View>>> {
        let generation = self.generation.load_full();
        generation.barriers.read(|| {
            let entry = match generation.memory.get(key) {
                Lookup::Found(entry) => Some(entry),
                Lookup::Absent => None,
                Lookup::Unknown(ticket) => {
                    let store = generation.store.as_ref();
                    let Some(row) = read_row(store, key)? else {
                        return Ok(Some(None));
                    };
                    if row.record.size_bytes > bytes_max as u64 {
                        return Ok(None);
                    }
                    let entry = match read_joined(store, key, &row)? {
                        Some(entry) => Some(entry),
                        None => read_entry(store, key)?,
                    };
                    if let Some(entry) = &entry {
                        generation.memory.fill(ticket, entry.clone());
                    }
                    entry
                }
            };
            Ok(Some(entry.and_then(|entry| generation.view(entry))))
        })
    }

    /// Reads an entry's record, without reading a `Value` row or affecting the memory tier.
    pub fn record(&self, key: &Key) -> io::Result<Option<View>> {
        let generation = self.generation.load_full();
        let look_up = || -> io::Result<Option<Entry>> {
            match generation.memory.peek(key) {
                Lookup::Found(entry) => Ok(Some(entry)),
                Lookup::Absent => Ok(None),
                Lookup::Unknown(_) => Ok(read_record(generation.store.as_ref(), key)?
                    .map(|record| Entry::without_value(key, &record))),
            }
        };
        generation
            .barriers
            .read(|| Ok(look_up()?.and_then(|entry| generation.view(entry))))
    }

    /// Returns the revision of an entry's last change, including by a barrier; 0 if none is stored.
    pub fn changed(&self, key: &Key) -> io::Result<Revision> {
        let generation = self.generation.load_full();
        generation.barriers.read(|| {
            let cover = match generation.memory.peek(key) {
                Lookup::Found(entry) => generation.cover(0, &entry, &entry.head()),
                Lookup::Absent => return Ok(0),
                Lookup::Unknown(_) => match read_record(generation.store.as_ref(), key)? {
                    Some(record) => generation.cover_of_record(key, &record),
                    None => return Ok(0),
                },
            };
            let deleted = cover.deleted().map_or(0, |at| at.revision);
            Ok(cover.changed().max(deleted))
        })
    }

    /// Returns a revision from which a key is absent. Call this after a lookup has missed the key.
    pub fn last_removal(&self, key: &Key) -> Revision {
        self.generation.load().removals.last(key)
    }

    /// Returns the revision that fences fetches of a key apart from its entry and tombstone: that
    /// of the newest matching barrier, or the shard-wide fence.
    pub fn external_fence<'a>(
        &self,
        key: &'a Key,
        tags: impl IntoIterator<Item = &'a str>,
    ) -> Revision {
        let mut newest = self.applied_record().unfenced_revision;
        let generation = self.generation.load();
        generation.barriers.each_on(key, tags, 0, |_, barrier| {
            newest = newest.max(barriers::revision(barrier));
        });
        newest.max(generation.barriers.newest_retired())
    }

    /// Returns the lease on a key, given its current entry; `None` if a later change has voided or overtaken it.
    pub fn lease(&self, key: &Key, entry: Option<&View>) -> Option<KeyLease> {
        let lease = self.generation.load().leases.get(key)?;
        let tags = entry.map_or_else(Tags::default, View::tags);
        let record = &lease.record;
        let is_current = !record.is_overtaken
            && entry.map_or(0, View::changed) <= record.revision.max(record.stale_revision)
            && self.external_fence(key, tags) <= record.revision;
        is_current.then_some(lease)
    }

    /// Returns the keys and IDs of expired leases.
    pub fn expired_leases(&self, now: Millis, limit: usize) -> Vec<SweepKey> {
        self.generation.load().leases.expired(now, limit)
    }

    pub fn barrier_count(&self) -> BarrierCount {
        self.generation.load().barriers.count()
    }

    /// Returns the highest revision of any barrier so far.
    pub fn newest_barrier(&self) -> Revision {
        self.generation.load().barriers.newest()
    }

    /// Returns the barriers whose fencing period ended in `[from, now]`, oldest first.
    pub fn old_barriers(
        &self,
        from: Millis,
        now: Millis,
        limit: usize,
    ) -> io::Result<Vec<OldBarrier>> {
        let mut old = Vec::new();
        let generation = self.generation();
        for (since, row) in generation.due_rows(DueKind::Barrier, from, None, now, limit)? {
            let scope = record::barrier_scope(&row)?;
            if let Some(barrier) = generation.barriers.get(&scope) {
                old.push(OldBarrier {
                    since,
                    revision: barriers::revision(&barrier),
                    scope,
                });
            }
        }
        Ok(old)
    }

    pub fn tombstone(&self, key: &Key) -> io::Result<Option<TombstoneRecord>> {
        let bytes = self.generation().store.get(Family::Tombstone, key)?;
        record::decode_optional("tombstone", bytes)
    }

    /// Returns the revision that fences fetches of a key without an entry, apart from
    /// [`external_fence`](Self::external_fence).
    pub fn fence_of_absent(&self, key: &Key) -> io::Result<Revision> {
        // In this order, so that a tombstone that is retired meanwhile is not missed.
        let deleted = self.tombstone(key)?.map_or(0, |found| found.revision);
        Ok(deleted.max(self.absent_fence.load(Ordering::Acquire)))
    }

    /// Rows of the due index of one kind in `[from, until]`, oldest first.
    pub fn due(
        &self,
        kind: DueKind,
        from: Millis,
        after: Option<&Key>,
        until: Millis,
        limit: usize,
    ) -> io::Result<Vec<(Millis, Key)>> {
        let after = after.map(|key| &**key);
        let rows = self
            .generation()
            .due_rows(kind, from, after, until, limit)?;
        let keyed = |(at, key)| Some((at, Key::new(key).ok()?));
        Ok(rows.into_iter().filter_map(keyed).collect())
    }
}

impl Generation {
    pub(super) fn in_memory(&self, look_up: impl Fn() -> Lookup) -> InMemory {
        // Read this before the lookup, which may otherwise find an entry from before it was settled.
        let settled = self.barriers.settled();
        self.barriers.read(|| match look_up() {
            Lookup::Found(entry) => {
                let view = self.view_after(settled, entry);
                view.map_or(InMemory::Absent, InMemory::Found)
            }
            Lookup::Absent => InMemory::Absent,
            Lookup::Unknown(_) => InMemory::Unknown,
        })
    }

    pub(super) fn view(&self, entry: Entry) -> Option<View> {
        self.view_after(0, entry)
    }

    /// Like `view`, for an entry that no barrier up to the `settled` revision covers.
    #[inline]
    fn view_after(&self, settled: Revision, entry: Entry) -> Option<View> {
        let head = entry.head();
        let cover = self.cover(settled, &entry, &head);
        // Apply records this removal only when it settles the barrier.
        if let Some(deleted) = cover.deleted() {
            self.removals.record(entry.key(), deleted.revision);
        }
        View::settled(entry, head, &cover)
    }

    /// Returns the barriers' combined effect on an entry.
    #[inline]
    fn cover(&self, settled: Revision, entry: &Entry, head: &EntryHead) -> BarrierCover {
        self.barriers
            .cover_after(settled, entry.key(), head.changed, entry.tags(head))
    }

    pub(super) fn cover_of_record(&self, key: &[u8], record: &EntryRecord) -> BarrierCover {
        let tags = record.tags.iter().map(String::as_str);
        self.barriers.cover(key, record.changed, tags)
    }

    /// Returns due index rows of one kind in `[from, until]`, oldest first. At time `from`, only
    /// keys after `behind` are included.
    fn due_rows(
        &self,
        kind: DueKind,
        from: Millis,
        behind: Option<&[u8]>,
        until: Millis,
        limit: usize,
    ) -> io::Result<Vec<(Millis, Bytes)>> {
        let start = match behind {
            Some(key) => after(&record::due_key(kind, from, key)),
            None => record::due_key(kind, from, b""),
        };
        let end = record::due_key(kind, until.saturating_add(1), b"");
        self.store
            .scan(Family::Due, &start, Some(&end))
            .take(limit)
            .filter_map(|row| match row {
                Ok((row, _)) => record::parse_due_key(&row).map(Ok),
                Err(error) => Some(Err(error)),
            })
            .collect()
    }
}

/// Combines an `Entry` row with its inline value, or else with `value_row`; `None` if the value is
/// missing or does not match.
pub(super) fn joined(
    key: &[u8],
    row: &EntryRow,
    value_row: Option<Bytes>,
) -> io::Result<Option<Entry>> {
    let record = &row.record;
    let Some(value) = &row.inline_value else {
        return with_value_row(key, record, value_row);
    };
    Ok((content_hash(value) == record.content_hash).then(|| Entry::hashed(key, record, value)))
}

/// Combines a record and a `Value` row, and applies the record's patch; `None` if the row is missing
/// or does not match.
pub(super) fn with_value_row(
    key: &[u8],
    record: &EntryRecord,
    value_row: Option<Bytes>,
) -> io::Result<Option<Entry>> {
    let Some(value_row) = value_row else {
        return Ok(None);
    };
    let stored = record::decode_value(&value_row)?;
    let value = match &record.patch {
        Some(patch) => patch.apply(&stored),
        None => Some(stored),
    };
    let intact = value.filter(|value| content_hash(value) == record.content_hash);
    Ok(intact.map(|value| Entry::split(key, record, Some(&value[..]))))
}

/// Like `joined`, but reads the `Value` row if the entry has one.
pub(super) fn read_joined(
    store: &dyn StateStore,
    key: &[u8],
    row: &EntryRow,
) -> io::Result<Option<Entry>> {
    let value_row = match row.inline_value {
        Some(_) => None,
        None => store.get(Family::Value, key)?,
    };
    joined(key, row, value_row)
}

pub(super) fn read_row(store: &dyn StateStore, key: &[u8]) -> io::Result<Option<EntryRow>> {
    let row = store.get(Family::Entry, key)?;
    Ok(row.as_ref().map(record::decode_entry).transpose()?)
}

pub(crate) fn read_record(store: &dyn StateStore, key: &[u8]) -> io::Result<Option<EntryRecord>> {
    Ok(read_row(store, key)?.map(|row| row.record))
}

/// Reads a key's record and value. Reads of two rows are not atomic, so a hash mismatch means either
/// a concurrent write, which is retried, or corruption.
pub(crate) fn read_entry(store: &dyn StateStore, key: &[u8]) -> io::Result<Option<Entry>> {
    const TRIES: usize = 16;
    for _ in 0..TRIES {
        let Some(row) = read_row(store, key)? else {
            return Ok(None);
        };
        if let Some(entry) = read_joined(store, key, &row)? {
            return Ok(Some(entry));
        }
    }
    Err(BadRecord::mismatched_value().into())
}

/// Returns the smallest key greater than `key`.
pub(super) fn after(key: &[u8]) -> Bytes {
    Bytes::from([key, &[0]].concat())
}
