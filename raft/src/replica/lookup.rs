//! What a replica has of a key: from memory or, if memory cannot know, by one disk read off the
//! runtime's workers. Nothing here waits for anybody else: what must have been seen before is
//! `read.rs`'s.

use std::io;

use bytes::Bytes;
use holdfast_proto::{Key, Revision, peer::TombstoneRecord, timeline::Millis};

use super::Replica;
use crate::{
    error::ReadManyError,
    runtime::task,
    state::{InMemory, KeyLease, Scanned, Shown, View, record::DueKind},
};

/// All there is of a key.
pub struct Inspected {
    /// Without its value if that is on disk.
    pub view: Option<View>,
    pub in_memory: bool,
    pub tombstone: Option<TombstoneRecord>,
}

impl Replica {
    /// The entry with its value. Counts as a use; what comes from disk is kept in memory.
    pub async fn read(&self, key: &Key) -> io::Result<Option<View>> {
        match self.state.get_in_memory(key) {
            InMemory::Found(view) => Ok(Some(view)),
            InMemory::Absent => Ok(None),
            InMemory::Unknown => {
                let (state, key) = (self.state.clone(), key.clone());
                disk(move || state.get(&key)).await
            }
        }
    }

    /// As `read`, as far as memory knows.
    pub fn read_in_memory(&self, key: &Key) -> InMemory {
        self.state.get_in_memory(key)
    }

    /// As `read`, with one trip to the disk for all keys that memory does not know, which ends once
    /// the values read there hold more than `bytes_max`. In the order of `keys`.
    pub async fn read_many(
        &self,
        keys: &[Key],
        bytes_max: usize,
    ) -> Vec<Result<Option<View>, ReadManyError>> {
        let mut unknown = Vec::new();
        let mut found: Vec<Result<Option<View>, ReadManyError>> = keys
            .iter()
            .enumerate()
            .map(|(place, key)| match self.state.get_in_memory(key) {
                InMemory::Found(view) => Ok(Some(view)),
                InMemory::Absent => Ok(None),
                InMemory::Unknown => {
                    unknown.push((place, key.clone()));
                    Ok(None)
                }
            })
            .collect();
        if unknown.is_empty() {
            return found;
        }
        let places: Vec<usize> = unknown.iter().map(|&(place, _)| place).collect();
        let state = self.state.clone();
        let read = disk(move || {
            let mut bytes = 0;
            let read = unknown.iter().map(|(_, key)| {
                if bytes > bytes_max {
                    return Err(ReadManyError::OverBound);
                }
                let view = state.get(key)?;
                bytes += view.as_ref().map_or(0, View::value_len);
                Ok(view)
            });
            Ok(read.collect::<Vec<_>>())
        });
        match read.await {
            Ok(read) => places
                .into_iter()
                .zip(read)
                .for_each(|(place, view)| found[place] = view),
            Err(error) => places.into_iter().for_each(|place| {
                found[place] = Err(io::Error::new(error.kind(), error.to_string()).into())
            }),
        }
        found
    }

    /// The entry without side effects: no use counted, nothing brought into memory. Without its
    /// value if that is on disk.
    pub async fn peek(&self, key: &Key) -> io::Result<Option<View>> {
        match self.in_memory(key) {
            InMemory::Found(view) => Ok(Some(view)),
            InMemory::Absent => Ok(None),
            InMemory::Unknown => {
                let (state, key) = (self.state.clone(), key.clone());
                disk(move || state.record(&key)).await
            }
        }
    }

    /// As `peek`, as far as memory knows.
    pub fn in_memory(&self, key: &Key) -> InMemory {
        self.state.peek_in_memory(key)
    }

    /// Whether a value that was asked for at a revision and never stored may be too old to be shown:
    /// the key changed in any way since, as far as this replica has applied, or anything with these
    /// tags did, or it is not known any more. For what was stored there is `entry_changed_since`.
    pub async fn changed_since(&self, key: &Key, tags: &[String], revision: Revision) -> bool {
        if self.applied().revision <= revision {
            return false;
        }
        if self
            .state
            .fenced_from_outside(key, tags.iter().map(String::as_str))
            > revision
        {
            return true;
        }
        if let InMemory::Found(view) = self.in_memory(key) {
            // An entry is newer than any tombstone of its key, and says what barriers did to it.
            return view.changed() > revision;
        }
        let (state, key) = (self.state.clone(), key.clone());
        let changed = disk(move || {
            let entry = state.changed(&key)?;
            let tombstone = state
                .tombstone(&key)?
                .map_or(0, |tombstone| tombstone.revision);
            Ok(entry.max(tombstone))
        });
        !changed.await.is_ok_and(|changed| changed <= revision)
    }

    /// Whether the entry that was there at a revision changed since, or is gone. If that cannot be
    /// read, it did.
    pub async fn entry_changed_since(&self, key: &Key, revision: Revision) -> bool {
        let entry = self.peek(key).await.ok().flatten();
        entry.is_none_or(|entry| entry.changed() > revision)
    }

    /// Who makes the value of a key that has this entry, or none.
    pub fn lease(&self, key: &Key, entry: Option<&View>) -> Option<KeyLease> {
        self.state.lease(key, entry)
    }

    /// Everything known of a key, as `peek`.
    pub async fn inspect(&self, key: &Key) -> io::Result<Inspected> {
        let in_memory = matches!(self.in_memory(key), InMemory::Found(_));
        let view = self.peek(key).await?;
        let (state, key) = (self.state.clone(), key.clone());
        Ok(Inspected {
            view,
            in_memory,
            tombstone: disk(move || state.tombstone(&key)).await?,
        })
    }

    /// Entries under `prefix` from `from` on, in key order: `limit` at most, and fewer, or none, also
    /// where more follow. No use counted.
    pub async fn scan(
        &self,
        prefix: Bytes,
        from: Bytes,
        limit: usize,
        shown: Shown,
    ) -> io::Result<Scanned> {
        let state = self.state.clone();
        disk(move || state.scan(&prefix, &from, limit, shown)).await
    }

    /// Keys whose refresh point is in `[from, until]`, oldest first, of one instant in their order; of
    /// `from` only those behind the key `after`.
    pub async fn due_for_refresh(
        &self,
        from: Millis,
        after: Option<Key>,
        until: Millis,
        limit: usize,
    ) -> io::Result<Vec<(Millis, Key)>> {
        let state = self.state.clone();
        disk(move || state.due(DueKind::Refresh, from, after.as_ref(), until, limit)).await
    }
}

async fn disk<T: Send + 'static>(
    read: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    task::blocking(read).await.map_err(io::Error::other)?
}
