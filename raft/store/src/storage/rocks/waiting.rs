//! Blocks writes while the disk is full. RocksDB stops accepting writes, polls for space every few
//! seconds, and resumes by flushing its buffers to new files, so nothing depends on a file whose
//! write failed. Until then a write is retried and not acknowledged. Other errors are returned.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use rocksdb::{DB, WriteBatch, WriteOptions};

use super::io_error;
use crate::storage::space::free_bytes;

const TRY_EVERY: Duration = Duration::from_millis(100);
/// Retries left to a stopping node once space is available again. RocksDB polls only every few
/// seconds, and must not be closed before it has recovered.
const LAST_TRIES: u32 = 150;

/// Retries writes on a full disk. Shared by all databases of a node.
#[derive(Clone, Default)]
pub(super) struct SpaceWaiter {
    stopped: Arc<AtomicBool>,
}

impl SpaceWaiter {
    /// Makes writes fail on a full disk from now on, because the node is stopping.
    pub(super) fn stop(&self) {
        self.stopped.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.stopped.load(Ordering::Relaxed)
    }

    /// Returns whether a database holds a clone. Each drops its clone after it has closed.
    pub(super) fn is_shared(&self) -> bool {
        Arc::strong_count(&self.stopped) > 1
    }

    pub(super) fn resume(&self) {
        self.stopped.store(false, Ordering::Relaxed);
    }

    /// Retries a write or flush until there is space. Between attempts it only probes whether the
    /// database accepts writes: RocksDB resumes only when no flush is running, so repeated flushes
    /// would prevent that.
    pub(super) fn for_space<T>(
        &self,
        store_name: &str,
        database: &DB,
        mut write: impl FnMut() -> Result<T, rocksdb::Error>,
    ) -> io::Result<T> {
        let (mut waited, mut last_tries) = (false, LAST_TRIES);
        loop {
            match write() {
                Err(error) if is_no_space(&error) && self.waits(database, last_tries) => {
                    if !waited {
                        tracing::error!(target: "holdfast_raft::storage::rocks::waiting", %error, "the disk is full: {store_name} is waiting for space");
                    }
                    waited = true;
                    self.until_writable(database, &mut last_tries);
                }
                result => {
                    if waited && result.is_ok() {
                        tracing::info!(target: "holdfast_raft::storage::rocks::waiting", "disk space is available again: {store_name} has resumed");
                    }
                    return result.map_err(io_error);
                }
            }
        }
    }

    fn waits(&self, database: &DB, last_tries: u32) -> bool {
        let has_space = || free_bytes(database.path()).is_ok_and(|free| free > 0);
        !self.is_stopped() || last_tries > 0 && has_space()
    }

    fn until_writable(&self, database: &DB, last_tries: &mut u32) {
        loop {
            std::thread::sleep(TRY_EVERY);
            let full = write_nothing(database).is_err_and(|error| is_no_space(&error));
            if self.is_stopped() {
                *last_tries = last_tries.saturating_sub(1);
            }
            if !full || !self.waits(database, *last_tries) {
                return;
            }
        }
    }
}

fn write_nothing(database: &DB) -> Result<(), rocksdb::Error> {
    let mut options = WriteOptions::default();
    options.disable_wal(true);
    database.write_opt(WriteBatch::default(), &options)
}

/// Detects a full disk by the error's text, because the binding does not expose subcodes.
pub(super) fn is_no_space(error: &rocksdb::Error) -> bool {
    error.kind() == rocksdb::ErrorKind::IOError
        && error.as_ref().contains("No space left on device")
}
