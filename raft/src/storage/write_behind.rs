//! A state that is written behind: what changed is kept in memory by key and passed on to the engine when
//! there is enough of it.
//!
//! ```text
//! write ─► new ──(enough, flush, checkpoint)──► passing ─► the engine's own buffer ─► files
//! read  ─► new, else passing, else the engine
//! ```
//! A state is durable as of its last flush, whatever was written since: so a record that is written again
//! and again reaches the engine once, and the records of many requests reach it in the order of their
//! keys. Promises what a state store does. Must never know what a record means.

use std::{
    collections::{BTreeMap, btree_map, hash_map::Entry},
    io,
    iter::Peekable,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::JoinHandle,
};

use bytes::Bytes;
use foldhash::HashMap;
use parking_lot::{Mutex, RwLock};

use super::{Family, Record, RowKey, Scan, StateBatch, StateChange, StateStore};

/// Kept in memory of one state, with one batch on top, and as much again while it is passed on. An engine's
/// buffer is a few times as large.
const KEPT_BYTES: usize = 8 << 20;
/// What a record takes beside its bytes.
const RECORD_BYTES: usize = 128;

pub(super) struct Behind<S> {
    inner: Arc<Inner<S>>,
    /// Passes changes on while others are written. One at a time: what is newer must not reach the
    /// engine first.
    passing: Mutex<Option<JoinHandle<()>>>,
}

struct Inner<S> {
    engine: Arc<S>,
    kept: RwLock<Buffers>,
    /// The engine took no changes: nothing here counts any more.
    has_failed: AtomicBool,
}

#[derive(Default)]
struct Buffers {
    new: Changes,
    /// On its way to the engine.
    passing: Option<Arc<Changes>>,
}

/// The last of each record.
#[derive(Default)]
struct Changes {
    families: [HashMap<RowKey, Change>; Family::ALL.len()],
    bytes: usize,
}

#[derive(Debug, Clone)]
enum Change {
    Put(Record),
    /// The engine has nothing under the key.
    PutNew(Record),
    Delete,
}

impl<S: StateStore> Behind<S> {
    pub(super) fn new(engine: Arc<S>) -> Self {
        let inner = Inner {
            engine,
            kept: RwLock::default(),
            has_failed: AtomicBool::new(false),
        };
        Self {
            inner: Arc::new(inner),
            passing: Mutex::default(),
        }
    }

    fn is_full(&self) -> bool {
        self.inner.kept.read().new.bytes >= KEPT_BYTES
    }

    /// Everything written before this call is with the engine.
    fn pass_on(&self) -> io::Result<()> {
        let mut passing = self.passing.lock();
        end(passing.take());
        self.inner.check()?;
        let changes = self.inner.take();
        changes.map_or(Ok(()), |changes| self.inner.pass(&changes))
    }

    /// The same without waiting for it, unless the last time is not over yet.
    fn pass_on_beside(&self) -> io::Result<()> {
        let mut passing = self.passing.lock();
        end(passing.take());
        self.inner.check()?;
        let Some(changes) = self.inner.take() else {
            return Ok(());
        };
        let named = std::thread::Builder::new().name("state-write".to_owned());
        let (inner, beside) = (self.inner.clone(), changes.clone());
        // Who writes or flushes next is told if it fails.
        match named.spawn(move || drop(inner.pass(&beside))) {
            Ok(thread) => *passing = Some(thread),
            Err(_) => self.inner.pass(&changes)?,
        }
        Ok(())
    }
}

fn end(thread: Option<JoinHandle<()>>) {
    if let Some(thread) = thread {
        let _ = thread.join();
    }
}

impl<S> Drop for Behind<S> {
    /// The engine is closed when its last handle is gone: none is left to the thread.
    fn drop(&mut self) {
        end(self.passing.get_mut().take());
    }
}

impl<S: StateStore> Inner<S> {
    /// The engine says what it failed with.
    fn check(&self) -> io::Result<()> {
        match self.has_failed.load(Ordering::Acquire) {
            true => self.engine.write(StateBatch::default()),
            false => Ok(()),
        }
    }

    /// What is to be passed on. It is read here until it is.
    fn take(&self) -> Option<Arc<Changes>> {
        let mut kept = self.kept.write();
        if kept.new.bytes == 0 {
            return None;
        }
        let changes = Arc::new(std::mem::take(&mut kept.new));
        kept.passing = Some(changes.clone());
        Some(changes)
    }

    /// All of it at once.
    fn pass(&self, changes: &Changes) -> io::Result<()> {
        let passed = self.engine.write(changes.batch());
        self.has_failed.store(passed.is_err(), Ordering::Release);
        self.kept.write().passing = None;
        passed
    }
}

impl<S: StateStore> StateStore for Behind<S> {
    fn get(&self, family: Family, key: &[u8]) -> io::Result<Option<Bytes>> {
        let kept = self.inner.kept.read().get(family, key);
        match kept {
            Some(kept) => Ok(kept.map(Record::into_bytes)),
            None => self.inner.engine.get(family, key),
        }
    }

    fn get_many(&self, family: Family, keys: &[&[u8]]) -> io::Result<Vec<Option<Bytes>>> {
        let kept: Vec<Option<Option<Record>>> = {
            let changes = self.inner.kept.read();
            keys.iter().map(|key| changes.get(family, key)).collect()
        };
        let asked = keys.iter().zip(&kept).filter(|(_, kept)| kept.is_none());
        let asked: Vec<&[u8]> = asked.map(|(key, _)| *key).collect();
        let mut found = self.inner.engine.get_many(family, &asked)?.into_iter();
        let one = |kept: Option<Option<Record>>| match kept {
            Some(kept) => kept.map(Record::into_bytes),
            None => found.next().flatten(),
        };
        Ok(kept.into_iter().map(one).collect())
    }

    fn scan<'a>(&'a self, family: Family, from: &[u8], end: Option<&[u8]>) -> Scan<'a> {
        let kept = self.inner.kept.read();
        let changed = kept.range(family, from, end);
        // While nothing can be written: both show the same moment.
        let stored = self.inner.engine.scan(family, from, end);
        if changed.is_empty() {
            return stored;
        }
        Box::new(Merged {
            stored: stored.peekable(),
            changed: changed.into_iter().peekable(),
        })
    }

    fn write(&self, batch: StateBatch) -> io::Result<()> {
        let has_ranges = |change: &StateChange| matches!(change, StateChange::DeleteRange(..));
        if batch.changes.iter().any(has_ranges) {
            self.pass_on()?;
            return self.inner.engine.write(batch);
        }
        // Before the batch and not after it, so that `takes_at_once` holds whatever its size.
        if self.is_full() {
            self.pass_on_beside()?;
        }
        let mut kept = self.inner.kept.write();
        for change in batch.changes {
            kept.new.add(change);
        }
        drop(kept);
        self.inner.check()
    }

    fn takes_at_once(&self) -> bool {
        !self.is_full() && !self.inner.has_failed.load(Ordering::Acquire)
    }

    fn flush(&self) -> io::Result<()> {
        self.pass_on()?;
        self.inner.engine.flush()
    }

    fn checkpoint(&self, dir: &Path) -> io::Result<()> {
        self.pass_on()?;
        self.inner.engine.checkpoint(dir)
    }

    fn disk_bytes(&self) -> io::Result<u64> {
        self.inner.engine.disk_bytes()
    }

    fn compact(&self) -> io::Result<()> {
        self.pass_on()?;
        self.inner.engine.compact()
    }
}

impl Buffers {
    /// `None` if only the engine knows.
    fn get(&self, family: Family, key: &[u8]) -> Option<Option<Record>> {
        let passing = || self.passing.as_ref()?.families[family as usize].get(key);
        let change = self.new.families[family as usize]
            .get(key)
            .or_else(passing)?;
        Some(change.record().cloned())
    }

    /// In order, where few are: nearly all that is scanned is scanned in the due index.
    fn range(&self, family: Family, from: &[u8], end: Option<&[u8]>) -> BTreeMap<Bytes, Change> {
        let is_within = |key: &[u8]| key >= from && end.is_none_or(|end| key < end);
        let mut all = BTreeMap::new();
        for changes in self.passing.as_deref().into_iter().chain([&self.new]) {
            let changes = changes.families[family as usize].iter();
            let changes = changes.filter(|(key, _)| is_within(key));
            all.extend(changes.map(|(key, change)| (Bytes::copy_from_slice(key), change.clone())));
        }
        all
    }
}

impl Changes {
    fn add(&mut self, change: StateChange) {
        let (family, key, change) = match change {
            StateChange::Put(family, key, record) => (family, key, Change::Put(record)),
            StateChange::PutNew(family, key, record) => (family, key, Change::PutNew(record)),
            StateChange::Delete(family, key) => (family, key, Change::Delete),
            StateChange::DeleteRange(..) => return,
        };
        let row_bytes = RECORD_BYTES + key.len();
        match self.families[family as usize].entry(key) {
            Entry::Occupied(mut row) => {
                let kept = row.get_mut();
                self.bytes -= kept.bytes();
                if let (Change::PutNew(_), Change::Delete) = (&*kept, &change) {
                    self.bytes -= row_bytes;
                    row.remove();
                    return;
                }
                self.bytes += change.bytes();
                // The engine has what it had before the first of them.
                let is_new = matches!(kept, Change::PutNew(_));
                *kept = match change {
                    Change::Put(record) | Change::PutNew(record) if is_new => {
                        Change::PutNew(record)
                    }
                    Change::PutNew(record) => Change::Put(record),
                    change => change,
                };
            }
            Entry::Vacant(row) => {
                self.bytes += row_bytes + change.bytes();
                row.insert(change);
            }
        }
    }

    /// In the order of their keys, so that the engine finds the place of one beside that of the last.
    fn batch(&self) -> StateBatch {
        let mut batch = StateBatch::default();
        for (family, records) in Family::ALL.into_iter().zip(&self.families) {
            let mut records: Vec<_> = records.iter().collect();
            records.sort_unstable_by_key(|(key, _)| *key);
            for (key, change) in records {
                match change.record() {
                    Some(record) => batch.put_record(family, key, record.clone()),
                    None => batch.delete(family, &**key),
                }
            }
        }
        batch
    }
}

impl Change {
    fn record(&self) -> Option<&Record> {
        match self {
            Self::Put(record) | Self::PutNew(record) => Some(record),
            Self::Delete => None,
        }
    }

    fn bytes(&self) -> usize {
        self.record().map_or(0, Record::size_bytes)
    }
}

/// What is stored, as it was changed.
struct Merged<'a> {
    stored: Peekable<Scan<'a>>,
    changed: Peekable<btree_map::IntoIter<Bytes, Change>>,
}

impl Iterator for Merged<'_> {
    type Item = io::Result<(Bytes, Bytes)>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let stored = match self.stored.peek() {
                Some(Ok((key, _))) => Some(key),
                Some(Err(_)) => return self.stored.next(),
                None => None,
            };
            let Some((changed, _)) = self.changed.peek() else {
                return self.stored.next();
            };
            if stored.is_some_and(|stored| stored < changed) {
                return self.stored.next();
            }
            if stored == Some(changed) {
                self.stored.next();
            }
            let (key, change) = self.changed.next()?;
            if let Some(record) = change.record() {
                return Some(Ok((key, record.clone().into_bytes())));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::memory::MemoryDisk;

    #[test]
    fn a_batch_that_is_taken_at_once_leaves_the_engine_to_the_next_one_however_large_it_is() {
        let engine = MemoryDisk::default().open_state(0).unwrap();
        let behind = Behind::new(engine.clone());
        let engine_has_it_after = |batch| {
            behind.write(batch).unwrap();
            end(behind.passing.lock().take());
            engine.get(Family::Value, b"large").unwrap().is_some()
        };
        let mut large = StateBatch::default();
        large.put(Family::Value, "large", vec![7; KEPT_BYTES]);

        assert!(behind.takes_at_once());
        assert!(!engine_has_it_after(large));
        assert!(!behind.takes_at_once());
        assert!(engine_has_it_after(StateBatch::default()));
        assert!(behind.takes_at_once());
    }
}
