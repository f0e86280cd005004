//! Keeps temporary files between the requests of a transfer, and deletes those of an abandoned one.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use holdfast_proto::ShardId;
use parking_lot::Mutex;

use crate::{consensus::snapshot::ScratchDir, runtime::clock::Clock};

/// Files are deleted once no request has named them for this long.
pub(super) const IDLE_MAX: Duration = Duration::from_secs(120);

/// The ID of a backup or an upload, and a shard.
pub(super) type TransferKey = (u64, ShardId);

pub(super) struct TransferDirs {
    clock: Clock,
    /// Each directory, and the monotonic time of its last use.
    dirs: Mutex<BTreeMap<TransferKey, (Arc<ScratchDir>, Duration)>>,
}

impl TransferDirs {
    pub(super) fn new(clock: Clock) -> Self {
        Self {
            clock,
            dirs: Mutex::default(),
        }
    }

    /// Keeps `dir`, unless the transfer has one already. Returns the one that is kept.
    pub(super) fn insert(&self, key: TransferKey, dir: ScratchDir) -> Arc<ScratchDir> {
        let mut dirs = self.dirs.lock();
        let new = || (Arc::new(dir), self.clock.monotonic());
        dirs.entry(key).or_insert_with(new).0.clone()
    }

    pub(super) fn get(&self, key: TransferKey) -> Option<Arc<ScratchDir>> {
        let mut dirs = self.dirs.lock();
        let (dir, used_at) = dirs.get_mut(&key)?;
        *used_at = self.clock.monotonic();
        Some(dir.clone())
    }

    pub(super) fn remove(&self, key: TransferKey) -> Option<Arc<ScratchDir>> {
        Some(self.dirs.lock().remove(&key)?.0)
    }

    /// Counts all of a transfer's directories as used now.
    pub(super) fn renew(&self, id: u64) {
        let mut dirs = self.dirs.lock();
        for (_, (_, used_at)) in dirs.range_mut((id, 0)..=(id, ShardId::MAX)) {
            *used_at = self.clock.monotonic();
        }
    }

    pub(super) fn release(&self, id: u64) {
        self.dirs.lock().retain(|&(of, _), _| of != id);
    }

    pub(super) fn expire(&self) {
        let now = self.clock.monotonic();
        self.dirs
            .lock()
            .retain(|_, (_, used_at)| now < *used_at + IDLE_MAX);
    }
}
