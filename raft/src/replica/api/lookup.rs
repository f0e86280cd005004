//! Looks up keys in the local state: in memory or, failing that, on the node's pool of threads
//! for disk reads. Nothing here waits for other nodes; consistency waits are in `read`.

use std::io;

use bytes::Bytes;
use holdfast_proto::{Key, Revision, peer::TombstoneRecord, timeline::Millis, v1::ChangeCause};

use super::Replica;
use crate::{
    error::ReadManyError,
    runtime::task::blocking_io,
    state::{
        Change, ChangeKind, InMemory, KeyLease, MemoryReader, Preloaded, ScanContent, Scanned,
        State, View, record::DueKind,
    },
};

/// The entries of a batch of keys, in order.
type Views = Vec<Result<Option<View>, ReadManyError>>;

/// A change to a key, as it concerns a fetch that was running then.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EntryChange {
    /// Another fetch has stored its result.
    Fetched {
        fetched_at: Millis,
        stored_at: Millis,
        is_stale: bool,
    },
    Invalidated,
    /// The key alone was deleted, by a client or by another fetch's withdrawal.
    Deleted,
    /// The key was set, touched, or deleted with others.
    Written,
}

impl EntryChange {
    /// Describes the fetch that has left this entry.
    pub fn fetch_of(view: &View) -> Self {
        Self::Fetched {
            fetched_at: view.timeline().fetched_at,
            stored_at: view.changed_at(),
            is_stale: view.is_invalidated(),
        }
    }
}

/// Everything that a replica stores for a key.
pub struct Inspected {
    /// The entry, without its value if that is only on disk.
    pub view: Option<View>,
    pub in_memory: bool,
    pub tombstone: Option<TombstoneRecord>,
}

impl Replica {
    /// Returns the entry with its value. Counts as an access, and caches a disk read in memory.
    pub async fn read(&self, key: &Key) -> io::Result<Option<View>> {
        match self.state.get_in_memory(key) {
            InMemory::Found(view) => Ok(Some(view)),
            InMemory::Absent => Ok(None),
            InMemory::Unknown => {
                let (state, key) = (self.state.clone(), key.clone());
                self.on_disk(move || state.get(&key)).await
            }
        }
    }

    /// Like `read`, but consults only memory.
    pub fn read_in_memory(&self, key: &Key) -> InMemory {
        self.state.get_in_memory(key)
    }

    /// Returns a reader that looks up a batch of keys in memory.
    pub fn memory_reader(&self) -> MemoryReader {
        self.state.memory_reader()
    }

    /// Returns whether a read of the key would need the disk.
    pub fn needs_disk(&self, key: &[u8]) -> bool {
        self.state.needs_disk(key)
    }

    /// Reads keys of one node's replicas in one blocking task, in order, up to `bytes_max` of values.
    pub async fn preload(keys: Vec<(&Self, Key)>, bytes_max: usize) -> Vec<Preloaded> {
        let Some(&(first, _)) = keys.first() else {
            return Vec::new();
        };
        let mut reads = Vec::with_capacity(keys.len());
        for (replica, key) in keys {
            reads.push((replica.state.clone(), key));
        }
        let read = first.on_disk(move || Ok(State::preload(reads, bytes_max)));
        read.await.unwrap_or_default()
    }

    /// Like `read_in_memory`, for a key that [`Self::preload`] has read.
    pub fn read_preloaded(&self, loaded: Preloaded) -> InMemory {
        self.state.get_preloaded(loaded)
    }

    /// Like `read` for many keys, in order. One blocking task reads all keys that memory cannot
    /// resolve, and stops once the values it has read exceed `bytes_max`.
    pub async fn read_many(
        &self,
        keys: &[Key],
        bytes_max: usize,
    ) -> Vec<Result<Option<View>, ReadManyError>> {
        let (found, unknown) = self.read_all_in_memory(keys);
        if unknown.is_empty() {
            return found;
        }
        let (state, stored) = (self.state.clone(), keys_at(keys, &unknown));
        let read = self.on_disk(move || {
            let mut bytes = 0;
            let read = stored.iter().map(|key| {
                if bytes > bytes_max {
                    return Err(ReadManyError::OverBound);
                }
                let view = state.get(key)?;
                bytes += view.as_ref().map_or(0, View::value_len);
                Ok(view)
            });
            Ok(read.collect::<Views>())
        });
        merged(found, unknown, read.await)
    }

    /// Like `read_many`, for a caller that has reserved no memory. Returns `None` if the disk is
    /// needed and the values exceed `bytes_max`. No value beyond that bound is read.
    pub async fn read_within(
        &self,
        keys: &[Key],
        bytes_max: usize,
    ) -> Option<Vec<Result<Option<View>, ReadManyError>>> {
        let (found, unknown) = self.read_all_in_memory(keys);
        if unknown.is_empty() {
            return Some(found);
        }
        let pinned: usize = found.iter().flatten().flatten().map(View::value_len).sum();
        let mut left = bytes_max.checked_sub(pinned)?;
        let (state, stored) = (self.state.clone(), keys_at(keys, &unknown));
        let read = self.on_disk(move || {
            let read = stored.iter().map(|key| match state.get_within(key, left) {
                Ok(view) => {
                    let view = view?;
                    left = left.checked_sub(view.as_ref().map_or(0, View::value_len))?;
                    Some(Ok(view))
                }
                Err(error) => Some(Err(ReadManyError::Disk(error))),
            });
            Ok(read.collect::<Option<Views>>())
        });
        Some(merged(found, unknown, read.await.transpose()?))
    }

    /// Returns the total size of the keys' values, without reading them. An entry that cannot be
    /// read counts as empty.
    pub async fn value_bytes(&self, keys: &[Key]) -> usize {
        let size = |view: View| usize::try_from(view.size_bytes()).unwrap_or_default();
        let (mut bytes, mut stored) = (0, Vec::new());
        for key in keys {
            match self.in_memory(key) {
                InMemory::Found(view) => bytes += size(view),
                InMemory::Absent => {}
                InMemory::Unknown => stored.push(key.clone()),
            }
        }
        if stored.is_empty() {
            return bytes;
        }
        let state = self.state.clone();
        let on_disk = self.on_disk(move || {
            let records = stored.iter().filter_map(|key| state.record(key).ok()?);
            Ok(records.map(size).sum::<usize>())
        });
        bytes + on_disk.await.unwrap_or_default()
    }

    /// Returns the entries that memory has, and the indexes of the keys that need the disk.
    fn read_all_in_memory(&self, keys: &[Key]) -> (Views, Vec<usize>) {
        let (mut found, mut unknown) = (Vec::with_capacity(keys.len()), Vec::new());
        for (index, key) in keys.iter().enumerate() {
            found.push(Ok(match self.state.get_in_memory(key) {
                InMemory::Found(view) => Some(view),
                InMemory::Absent => None,
                InMemory::Unknown => {
                    unknown.push(index);
                    None
                }
            }));
        }
        (found, unknown)
    }

    async fn on_disk<T: Send + 'static>(
        &self,
        read: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        self.throttles.disk_reads.run(read).await
    }

    /// Returns the entry without counting an access or caching it. Omits the value if that is only
    /// on disk.
    pub async fn peek(&self, key: &Key) -> io::Result<Option<View>> {
        self.throttles.peek(&self.state, key).await
    }

    /// Like `peek`, but consults only memory.
    pub fn in_memory(&self, key: &Key) -> InMemory {
        self.state.peek_in_memory(key)
    }

    /// Returns a revision from which a key is absent: that of its last removal, or a later one if
    /// that is no longer known. Call this after a lookup has missed the key.
    pub fn last_removal(&self, key: &Key) -> Revision {
        self.state.last_removal(key)
    }

    /// Returns a revision that covers the key's last change or removal, without reading the disk.
    pub fn last_change(&self, key: &Key) -> Revision {
        match self.in_memory(key) {
            InMemory::Found(view) => view.changed(),
            InMemory::Absent => self.last_removal(key),
            InMemory::Unknown => self.visible(),
        }
    }

    /// Returns true if a value that was requested at `revision` and never stored may be outdated:
    /// this replica has since applied a change to the key or to one of `tags`, or can no longer
    /// tell. For stored values, use `entry_changed_since`.
    pub async fn changed_since(&self, key: &Key, tags: &[String], revision: Revision) -> bool {
        if self.applied().revision <= revision {
            return false;
        }
        if self
            .state
            .external_fence(key, tags.iter().map(String::as_str))
            > revision
        {
            return true;
        }
        if let InMemory::Found(view) = self.in_memory(key) {
            // An entry is newer than any tombstone of its key, and its view reflects barriers.
            return view.changed() > revision;
        }
        let (state, key) = (self.state.clone(), key.clone());
        let changed = self.on_disk(move || match state.changed(&key)? {
            0 => state.fence_of_absent(&key),
            changed => Ok(changed),
        });
        !changed.await.is_ok_and(|changed| changed <= revision)
    }

    /// Returns the last revision before the first change after `revision` to the key or to one of `tags`.
    /// Returns an earlier one if the change feed does not reach that far.
    pub fn unchanged_until(&self, key: &Key, tags: &[String], revision: Revision) -> Revision {
        self.unchanged_except_until(key, tags, revision, |_| false)
    }

    /// Like [`Self::unchanged_until`], but continues past each fetch of the key whose result `is_ignored`.
    pub fn unchanged_except_until(
        &self,
        key: &Key,
        tags: &[String],
        revision: Revision,
        mut is_ignored: impl FnMut(&View) -> bool,
    ) -> Revision {
        self.revision_before_change(key, tags, revision, |change| {
            matches!((&change.what, change.cause), (ChangeKind::Key(fetch), ChangeCause::Refresh)
                if fetch.view().is_some_and(|view| is_ignored(&view)))
        })
    }

    /// Returns the changes after `revision` to the key or to one of `tags`, each with its revision, and the
    /// revision up to which the change feed has shown them.
    pub fn changes_of(
        &self,
        key: &Key,
        tags: &[String],
        revision: Revision,
    ) -> (Vec<(Revision, EntryChange)>, Revision) {
        let mut changes = Vec::new();
        let until = self.revision_before_change(key, tags, revision, |change| {
            let effect = match (&change.what, change.cause) {
                (ChangeKind::Scope { deletes: false, .. }, _)
                | (ChangeKind::Key(_), ChangeCause::Invalidate) => EntryChange::Invalidated,
                (ChangeKind::Key(fetch), ChangeCause::Refresh) => fetch
                    .view()
                    .map_or(EntryChange::Written, |view| EntryChange::fetch_of(&view)),
                (ChangeKind::Key(_), ChangeCause::Delete) => EntryChange::Deleted,
                _ => EntryChange::Written,
            };
            changes.push((change.revision, effect));
            true
        });
        (changes, until)
    }

    /// Follows the change feed up to the first change to the key or to one of `tags`, unless that `is_ignored`.
    fn revision_before_change(
        &self,
        key: &Key,
        tags: &[String],
        mut revision: Revision,
        mut is_ignored: impl FnMut(&Change) -> bool,
    ) -> Revision {
        while let Ok(Some(part)) = self.changes_after(revision) {
            for change in part.after(revision) {
                let is_affected = match (&change.what, change.cause) {
                    (ChangeKind::Scope { scope, .. }, _) => scope.has_in_any_database(key, tags),
                    (_, ChangeCause::Sweep | ChangeCause::Evict) => false,
                    _ => change.keys().iter().any(|it| it.key() == &key[..]),
                };
                if is_affected && !is_ignored(change) {
                    return revision;
                }
                revision = change.revision;
            }
        }
        revision
    }

    /// Returns true if the entry that existed at `revision` has since changed, is gone, or cannot
    /// be read.
    pub async fn entry_changed_since(&self, key: &Key, revision: Revision) -> bool {
        let entry = self.peek(key).await.ok().flatten();
        entry.is_none_or(|entry| entry.changed() > revision)
    }

    /// Returns the lease on `key`, given its current entry.
    pub fn lease(&self, key: &Key, entry: Option<&View>) -> Option<KeyLease> {
        self.state.lease(key, entry)
    }

    /// Returns everything stored for a key. Like `peek`, it has no side effects.
    pub async fn inspect(&self, key: &Key) -> io::Result<Inspected> {
        let in_memory = matches!(self.in_memory(key), InMemory::Found(_));
        let view = self.peek(key).await?;
        let (state, key) = (self.state.clone(), key.clone());
        Ok(Inspected {
            view,
            in_memory,
            tombstone: self.on_disk(move || state.tombstone(&key)).await?,
        })
    }

    /// Returns up to `limit` entries under `prefix` in key order, starting at `from`. It may return
    /// fewer, or none, even if more follow. Counts no accesses.
    pub async fn scan(
        &self,
        prefix: Bytes,
        from: Bytes,
        limit: usize,
        content: ScanContent,
    ) -> io::Result<Scanned> {
        let state = self.state.clone();
        self.on_disk(move || state.scan(&prefix, &from, limit, content))
            .await
    }

    /// Returns the keys due for refresh in `[from, until]`, ordered by time and then by key. At the
    /// time `from`, only keys greater than `after` are included.
    pub async fn due_for_refresh(
        &self,
        from: Millis,
        after: Option<Key>,
        until: Millis,
        limit: usize,
    ) -> io::Result<Vec<(Millis, Key)>> {
        // The scheduler makes one such read at a time, and must not queue behind clients.
        let state = self.state.clone();
        blocking_io(move || state.due(DueKind::Refresh, from, after.as_ref(), until, limit)).await
    }
}

fn keys_at(keys: &[Key], indexes: &[usize]) -> Vec<Key> {
    indexes.iter().map(|&index| keys[index].clone()).collect()
}

/// Puts the results of a disk read at their indexes among the entries that memory had.
fn merged(mut found: Views, indexes: Vec<usize>, read: io::Result<Views>) -> Views {
    match read {
        Ok(read) => {
            for (index, view) in indexes.into_iter().zip(read) {
                found[index] = view;
            }
        }
        Err(error) => {
            for index in indexes {
                found[index] = Err(io::Error::new(error.kind(), error.to_string()).into());
            }
        }
    }
    found
}
