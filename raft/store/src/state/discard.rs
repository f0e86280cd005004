//! Gives up a state's entries, so that the snapshot that replaces them fits on the disk.
//!
//! A discarded state is a generation with only the `System` records: its position, members and
//! cluster. The log and the vote are untouched, so the replica starts and votes as before. Every read
//! fails, and apply waits, until a snapshot is installed.

use std::{
    io,
    path::Path,
    sync::{Arc, atomic::Ordering},
};

use bytes::Bytes;
use holdfast_proto::feature_level::FLOOR;

use super::{
    Generation, InstallMode, State, diverged,
    record::{self},
};
use crate::storage::{Family, Scan, StateBatch, StateStore};

impl State {
    /// Returns true if the entries were given up, and no snapshot has replaced them yet.
    pub fn is_discarded(&self) -> bool {
        self.discarded.load(Ordering::Acquire)
    }

    /// Returns true if the entries may be given up for a snapshot at log index `index`.
    pub fn may_discard(&self, index: u64, mode: InstallMode) -> bool {
        index >= self.applied().index && (mode == InstallMode::Newer || !self.is_usable())
    }

    /// Durably gives up the entries, if [`may_discard`](Self::may_discard) still holds. Their space is
    /// free once the last reader has finished.
    pub fn discard(&self, index: u64, mode: InstallMode) -> io::Result<()> {
        let _writer = self.writer.lock();
        self.check_not_dropped()?;
        if self.is_discarded() || !self.may_discard(index, mode) {
            return Ok(());
        }
        tracing::warn!(
            target: "holdfast_raft::state::discard",
            shard = self.shard,
            "giving up the state to make room for a snapshot; this replica serves no data until that is installed"
        );
        let (old, mut kept) = (self.generation(), StateBatch::default());
        for row in old.store.scan(Family::System, b"", None) {
            let (key, value) = row?;
            if key != record::APPLIED {
                kept.put(Family::System, key, value);
            }
        }
        // This replica may have missed the rise of the level, which keeps older releases out.
        let mut applied = Arc::unwrap_or_clone(self.applied_record());
        applied.feature_level = applied.feature_level.max(FLOOR);
        kept.put(Family::System, record::APPLIED, record::encode(&applied));
        diverged::mark_discarded(&mut kept);
        let store = DiscardedStore(self.stores.reset_state(self.shard, kept)?);
        self.held.send_modify(|held| {
            *held = true;
            self.discarded.store(true, Ordering::Release);
            self.unusable.store(true, Ordering::Release);
        });
        let empty = Generation::unreadable(Arc::new(store), self.visible());
        self.generation.store(Arc::new(empty));
        self.hashes.lock().clear();
        Ok(())
    }
}

/// The store of a discarded state. A read that was admitted just before must fail, and not miss.
pub(super) struct DiscardedStore(pub(super) Arc<dyn StateStore>);

fn discarded<T>() -> io::Result<T> {
    Err(io::Error::new(
        io::ErrorKind::NotConnected,
        "the state was given up to make room for a snapshot",
    ))
}

impl StateStore for DiscardedStore {
    fn get(&self, family: Family, key: &[u8]) -> io::Result<Option<Bytes>> {
        match family {
            Family::System => self.0.get(family, key),
            _ => discarded(),
        }
    }

    fn get_many(&self, _: Family, _: &[&[u8]]) -> io::Result<Vec<Option<Bytes>>> {
        discarded()
    }

    fn scan<'a>(&'a self, _: Family, _: &[u8], _: Option<&[u8]>) -> Scan<'a> {
        Box::new(std::iter::once(discarded()))
    }

    fn write(&self, _: StateBatch) -> io::Result<()> {
        discarded()
    }

    fn flush(&self) -> io::Result<()> {
        Ok(())
    }

    fn checkpoint(&self, _: &Path) -> io::Result<()> {
        discarded()
    }

    fn disk_bytes(&self) -> io::Result<u64> {
        self.0.disk_bytes()
    }

    fn compact(&self) -> io::Result<()> {
        Ok(())
    }
}
