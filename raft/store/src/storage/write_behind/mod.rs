//! A write-behind buffer in front of a state store. It coalesces changes by key, and writes them to
//! the engine when it is full.
//!
//! ```text
//! write ─► new ──(full, flush, checkpoint)──► passing ─► the engine's own buffer ─► files
//! read  ─► new, else passing, else the engine
//! ```
//! A state is durable only as of its last flush, so this keeps the guarantees of [`StateStore`]. A
//! repeatedly written record reaches the engine once, and records reach it in key order.
//!
//! A buffer's size follows from the node's [`WriteBehindBudget`], and can be exceeded by one batch.

mod budget;
mod rows;
mod sorted;
#[cfg(test)]
mod tests;

use std::{
    io,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::JoinHandle,
};

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};

pub(super) use self::budget::WriteBehindBudget;
use self::{
    budget::BudgetShare,
    rows::{BufferedChange, BufferedRows},
    sorted::{SortedChanges, SortedRun},
};
use super::{Family, Record, Scan, StateBatch, StateChange, StateStore};

/// The overhead per buffered record.
const RECORD_BYTES: usize = 128;

pub(super) struct WriteBehind<S> {
    inner: Arc<Inner<S>>,
    /// The thread that drains a buffer while writes continue. Only one runs at a time, so that
    /// changes reach the engine in order.
    passing: Mutex<Option<JoinHandle<()>>>,
}

struct Inner<S> {
    engine: Arc<S>,
    kept: RwLock<Buffers>,
    share: BudgetShare,
    /// Whether a write to the engine failed, which invalidates the buffers.
    has_failed: AtomicBool,
}

#[derive(Default)]
struct Buffers {
    new: WriteBuffer,
    /// The buffer that is being written to the engine.
    passing: Option<Arc<WriteBuffer>>,
}

/// The latest change to each key.
#[derive(Default)]
struct WriteBuffer {
    rows: BufferedRows,
    /// Locked only by scans, which share the buffer; a write has it to itself.
    sorted: [Mutex<SortedChanges>; Family::ALL.len()],
    bytes: usize,
    /// The size of the overwritten changes that `sorted` may still hold.
    replaced_bytes: usize,
}

impl<S: StateStore> WriteBehind<S> {
    pub(super) fn new(engine: Arc<S>, budget: Arc<WriteBehindBudget>) -> Self {
        let inner = Inner {
            engine,
            kept: RwLock::default(),
            share: BudgetShare::new(budget),
            has_failed: AtomicBool::new(false),
        };
        Self {
            inner: Arc::new(inner),
            passing: Mutex::default(),
        }
    }

    fn is_full(&self) -> bool {
        self.inner.kept.read().new.bytes >= self.inner.share.buffer_bytes()
    }

    /// Writes all buffered changes to the engine before returning.
    fn drain(&self) -> io::Result<()> {
        let mut passing = self.passing.lock();
        end(passing.take());
        self.inner.check()?;
        let changes = self.inner.take();
        changes.map_or(Ok(()), |changes| self.inner.pass(&changes))
    }

    /// Drains the buffer on a background thread. Blocks only if the previous drain is still
    /// running.
    fn drain_in_background(&self) -> io::Result<()> {
        let mut passing = self.passing.lock();
        end(passing.take());
        self.inner.check()?;
        let Some(changes) = self.inner.take() else {
            return Ok(());
        };
        if cfg!(holdfast_sim) {
            return self.inner.pass(&changes);
        }
        let named = std::thread::Builder::new().name("state-write".to_owned());
        let (inner, beside) = (self.inner.clone(), changes.clone());
        // The next write or flush reports a failure.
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

impl<S> Drop for WriteBehind<S> {
    /// Joins the thread, so that it does not hold a handle that keeps the engine open.
    fn drop(&mut self) {
        end(self.passing.get_mut().take());
        let bytes = self.inner.kept.read().new.bytes;
        self.inner.share.resize(bytes, 0);
    }
}

impl<S: StateStore> Inner<S> {
    /// After a failure, gets the error from the poisoned engine with an empty write.
    fn check(&self) -> io::Result<()> {
        if self.has_failed.load(Ordering::Acquire) {
            self.engine.write(StateBatch::default())
        } else {
            Ok(())
        }
    }

    /// Swaps out the buffer for draining. It stays readable until the engine has it.
    fn take(&self) -> Option<Arc<WriteBuffer>> {
        let mut kept = self.kept.write();
        if kept.new.bytes == 0 {
            return None;
        }
        let changes = Arc::new(std::mem::take(&mut kept.new));
        kept.passing = Some(changes.clone());
        Some(changes)
    }

    /// Writes a buffer to the engine as one atomic batch.
    fn pass(&self, changes: &WriteBuffer) -> io::Result<()> {
        let passed = self.engine.write(changes.rows.batch());
        holdfast_runtime::failpoint!("state.drained");
        self.has_failed.store(passed.is_err(), Ordering::Release);
        self.kept.write().passing = None;
        self.share.resize(changes.bytes, 0);
        passed
    }
}

impl<S: StateStore> StateStore for WriteBehind<S> {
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
        let unbuffered = keys.iter().zip(&kept).filter(|(_, kept)| kept.is_none());
        let unbuffered: Vec<&[u8]> = unbuffered.map(|(key, _)| *key).collect();
        let mut found = self.inner.engine.get_many(family, &unbuffered)?.into_iter();
        let one = |kept: Option<Option<Record>>| match kept {
            Some(kept) => kept.map(Record::into_bytes),
            None => found.next().flatten(),
        };
        Ok(kept.into_iter().map(one).collect())
    }

    fn scan<'a>(&'a self, family: Family, from: &[u8], end: Option<&[u8]>) -> Scan<'a> {
        let kept = self.inner.kept.read();
        // Hold the lock, so that the buffers and the engine show the same moment.
        let stored = self.inner.engine.scan(family, from, end);
        let new = kept.new.runs(family, from, end);
        let passing = kept.passing.clone();
        drop(kept);
        let passing = passing.map_or_else(Vec::new, |passing| passing.runs(family, from, end));
        let runs = passing.into_iter().chain(new);
        runs.fold(stored, |older, run| run.overlay(older, from, end))
    }

    fn write(&self, batch: StateBatch) -> io::Result<()> {
        let has_ranges = |change: &StateChange| matches!(change, StateChange::DeleteRange(..));
        if batch.changes.iter().any(has_ranges) {
            self.drain()?;
            return self.inner.engine.write(batch);
        }
        // Drain before the batch, not after, so that `takes_at_once` holds for any batch size.
        if self.is_full() {
            self.drain_in_background()?;
        }
        let mut kept = self.inner.kept.write();
        let bytes_before = kept.new.bytes;
        for change in batch.changes {
            kept.new.add(change);
        }
        kept.new.release_replaced();
        self.inner.share.resize(bytes_before, kept.new.bytes);
        drop(kept);
        self.inner.check()
    }

    fn takes_at_once(&self) -> bool {
        !self.is_full() && !self.inner.has_failed.load(Ordering::Acquire)
    }

    fn flush(&self) -> io::Result<()> {
        self.drain()?;
        self.inner.engine.flush()
    }

    fn checkpoint(&self, dir: &Path) -> io::Result<()> {
        self.drain()?;
        self.inner.engine.checkpoint(dir)
    }

    fn disk_bytes(&self) -> io::Result<u64> {
        self.inner.engine.disk_bytes()
    }

    fn footprint(&self) -> io::Result<super::Footprint> {
        self.inner.engine.footprint()
    }

    fn reclaim(&self, step: super::ReclaimStep) -> io::Result<()> {
        self.drain()?;
        self.inner.engine.reclaim(step)
    }

    fn compact(&self) -> io::Result<()> {
        self.drain()?;
        self.inner.engine.compact()
    }
}

impl Buffers {
    /// Returns the buffered record or deletion; `None` if the key is not buffered.
    fn get(&self, family: Family, key: &[u8]) -> Option<Option<Record>> {
        let passing = || self.passing.as_ref()?.rows.get(family, key);
        let change = self.new.rows.get(family, key).or_else(passing)?;
        Some(change.record().cloned())
    }
}

impl WriteBuffer {
    fn add(&mut self, change: StateChange) {
        let (family, key, change) = match change {
            StateChange::Put(family, key, record) => (family, key, BufferedChange::Put(record)),
            StateChange::PutNew(family, key, record) => {
                (family, key, BufferedChange::PutNew(record))
            }
            StateChange::Delete(family, key) => (family, key, BufferedChange::Delete),
            StateChange::DeleteRange(..) => return,
        };
        let row_bytes = RECORD_BYTES + key.len();
        self.sorted[family as usize]
            .get_mut()
            .record(&key, change.record());
        self.rows.update(family, key, |earlier| {
            let change = match earlier {
                Some(earlier) => {
                    self.bytes -= row_bytes + earlier.bytes();
                    self.replaced_bytes += row_bytes + earlier.bytes();
                    earlier.followed_by(change)?
                }
                None => change,
            };
            self.bytes += row_bytes + change.bytes();
            Some(change)
        });
    }

    /// Drops the sorted copies once they may hold overwritten changes of half the buffer's size.
    fn release_replaced(&mut self) {
        if self.replaced_bytes > self.bytes / 2 {
            self.replaced_bytes = 0;
            self.sorted = Default::default();
        }
    }

    /// Returns runs that hold every change in `from..end`, oldest first.
    fn runs(&self, family: Family, from: &[u8], end: Option<&[u8]>) -> Vec<Arc<SortedRun>> {
        let all = self.rows.family(family);
        let all = all.map(|(key, change)| (key, change.record()));
        self.sorted[family as usize].lock().runs(all, from, end)
    }
}
