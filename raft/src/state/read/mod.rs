//! What a state is asked: one key from memory or by one read of the store, barriers, and the due
//! index. Blocking where it goes to the store: on a blocking thread only.

pub(crate) mod scan;
pub(crate) mod view;

use std::io;

use bytes::Bytes;
use holdfast_proto::{
    Key, Revision, Scope, content_hash,
    peer::{EntryRecord, SweepKey, TombstoneRecord},
    timeline::Millis,
};

use self::view::View;
use super::{
    Generation, State, barriers,
    barriers::{BarrierCount, Cover},
    leases::KeyLease,
    memory::{Entry, Head, Lookup, Tags},
    record,
    record::{BadRecord, DueKind},
};
use crate::storage::{Family, StateStore};

/// A part of the entries that barriers cover.
#[derive(Default)]
pub(crate) struct Covered {
    pub keys: Vec<Bytes>,
    /// Where the next part begins; `None` at the end.
    pub next: Option<Bytes>,
}

/// A barrier that keeps no fetch out any more.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct OldBarrier {
    /// Since when.
    pub since: Millis,
    pub scope: Scope,
    pub revision: Revision,
}

/// What memory alone says of a key.
pub enum InMemory {
    Found(View),
    /// Nothing is stored under the key.
    Absent,
    /// Only the disk knows.
    Unknown,
}

impl State {
    /// What memory has, without the disk and without a lock. Counts as a read.
    pub(crate) fn get_in_memory(&self, key: &Key) -> InMemory {
        let generation = self.generation.load();
        generation.in_memory(|| generation.memory.get(key))
    }

    /// As `get_in_memory`, and counts as no read.
    pub(crate) fn peek_in_memory(&self, key: &Key) -> InMemory {
        let generation = self.generation.load();
        generation.in_memory(|| generation.memory.peek(key))
    }

    /// From memory or disk; what came from disk is kept in memory if nothing overtook it.
    pub(crate) fn get(&self, key: &Key) -> io::Result<Option<View>> {
        let generation = self.generation.load_full();
        let look_up = || -> io::Result<Option<Entry>> {
            match generation.memory.get(key) {
                Lookup::Found(entry) => Ok(Some(entry)),
                Lookup::Absent => Ok(None),
                Lookup::Unknown(ticket) => {
                    let entry = read_entry(generation.store.as_ref(), key)?;
                    if let Some(entry) = &entry {
                        generation.memory.fill(ticket, entry.clone());
                    }
                    Ok(entry)
                }
            }
        };
        generation
            .barriers
            .read(|| Ok(look_up()?.and_then(|entry| generation.view(entry))))
    }

    /// From memory or disk, where the value stays, and memory as it is.
    pub(crate) fn record(&self, key: &Key) -> io::Result<Option<View>> {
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

    /// The revision of a stored entry's last change, be it gone by a barrier; 0 if nothing is stored.
    pub(crate) fn changed(&self, key: &Key) -> io::Result<Revision> {
        let generation = self.generation.load_full();
        generation.barriers.read(|| {
            let cover = match generation.memory.peek(key) {
                Lookup::Found(entry) => generation.cover(&entry, &entry.head()),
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

    /// What keeps older fetches of a key with these tags out beside its entry and its tombstone: the
    /// newest barrier, or all that fenced once and was forgotten.
    pub(crate) fn fenced_from_outside<'a>(
        &self,
        key: &'a Key,
        tags: impl IntoIterator<Item = &'a str>,
    ) -> Revision {
        let mut newest = self.applied_record().unfenced_revision;
        let generation = self.generation.load();
        generation.barriers.each_on(key, tags, |_, barrier| {
            newest = newest.max(barriers::revision(barrier));
        });
        newest
    }

    /// Who makes the value of a key that has this entry, or none; `None` also if what happened to the
    /// key has voided the lease.
    pub(crate) fn lease(&self, key: &Key, entry: Option<&View>) -> Option<KeyLease> {
        let lease = self.generation.load().leases.get(key)?;
        let tags = entry.map_or_else(Tags::default, View::tags);
        let changed = entry.map_or(0, View::changed);
        let changed = changed.max(self.fenced_from_outside(key, tags));
        (changed <= lease.record().revision).then_some(lease)
    }

    /// The leases whose time has passed, by their ids.
    pub(crate) fn expired_leases(&self, now: Millis, limit: usize) -> Vec<SweepKey> {
        self.generation.load().leases.expired(now, limit)
    }

    /// How many barriers there are.
    pub(crate) fn barrier_count(&self) -> BarrierCount {
        self.generation.load().barriers.count()
    }

    /// No barrier there ever was is newer.
    pub(crate) fn newest_barrier(&self) -> Revision {
        self.generation.load().barriers.newest()
    }

    /// Keys that barriers cover, of `limit` rows from `from` on.
    pub(crate) fn covered(&self, from: &[u8], limit: usize) -> io::Result<Covered> {
        let generation = self.generation();
        let mut covered = Covered::default();
        for (n, row) in generation
            .store
            .scan(Family::Entry, from, None)
            .take(limit)
            .enumerate()
        {
            let (key, row) = row?;
            if n + 1 == limit {
                covered.next = Some(after(&key));
            }
            let record: EntryRecord = record::decode("entry", &row)?;
            if !generation.cover_of_record(&key, &record).is_nothing() {
                covered.keys.push(key);
            }
        }
        Ok(covered)
    }

    /// Barriers that have kept no fetch out since an instant in `[from, now]`, oldest first.
    pub(crate) fn old_barriers(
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

    pub(crate) fn tombstone(&self, key: &Key) -> io::Result<Option<TombstoneRecord>> {
        let bytes = self.generation().store.get(Family::Tombstone, key)?;
        Ok(bytes
            .map(|bytes| record::decode("tombstone", &bytes))
            .transpose()?)
    }

    /// Rows of the due index of one kind in `[from, until]`, oldest first.
    pub(crate) fn due(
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
        self.barriers.read(|| match look_up() {
            Lookup::Found(entry) => self.view(entry).map_or(InMemory::Absent, InMemory::Found),
            Lookup::Absent => InMemory::Absent,
            Lookup::Unknown(_) => InMemory::Unknown,
        })
    }

    pub(super) fn view(&self, entry: Entry) -> Option<View> {
        let head = entry.head();
        let cover = self.cover(&entry, &head);
        View::settled(entry, head, &cover)
    }

    /// What barriers make of an entry with this head.
    fn cover(&self, entry: &Entry, head: &Head) -> Cover {
        self.barriers
            .cover(entry.key(), head.changed, entry.tags(head))
    }

    pub(super) fn cover_of_record(&self, key: &[u8], record: &EntryRecord) -> Cover {
        let tags = record.tags.iter().map(String::as_str);
        self.barriers.cover(key, record.changed, tags)
    }

    /// Rows of the due index of one kind in `[from, until]`, oldest first; of `from` only those behind
    /// the key `after`.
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

/// An entry of its record and its value, if they belong together.
pub(super) fn joined(
    key: &[u8],
    record: &EntryRecord,
    value: Option<Bytes>,
) -> io::Result<Option<Entry>> {
    let Some(value) = value else { return Ok(None) };
    let value = record::decode_value(&value)?;
    Ok((content_hash(&value) == record.content_hash).then(|| Entry::new(key, record, &value)))
}

pub(crate) fn read_record(store: &dyn StateStore, key: &[u8]) -> io::Result<Option<EntryRecord>> {
    let record = store.get(Family::Entry, key)?;
    Ok(record
        .map(|bytes| record::decode("entry", &bytes))
        .transpose()?)
}

/// Both records of a key. They are read one after the other: a value that does not have the entry's
/// hash was written between the two reads, or is damaged.
pub(crate) fn read_entry(store: &dyn StateStore, key: &[u8]) -> io::Result<Option<Entry>> {
    const TRIES: usize = 16;
    for _ in 0..TRIES {
        let Some(record) = read_record(store, key)? else {
            return Ok(None);
        };
        if let Some(entry) = joined(key, &record, store.get(Family::Value, key)?)? {
            return Ok(Some(entry));
        }
    }
    Err(BadRecord::Damaged {
        what: "value",
        reason: "its hash does not match its entry".into(),
    }
    .into())
}

/// The least key that is greater.
pub(super) fn after(key: &[u8]) -> Bytes {
    Bytes::from([key, &[0]].concat())
}
