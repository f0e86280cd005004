//! The file `redis-writes`: for each slot, the revision of the last write that this node acknowledged
//! over RESP. The local log cannot tell, because a follower may reply before it has the write.
//!
//! ```text
//! "hfresp1\n" · epoch u64 · 4,096 × revision u64          integers little-endian
//! ```
//! Under the slot rule `redis`, the file grows to 16,384 revisions.
//!
//! A write is in the file before its reply is sent, so a killed process loses nothing. No reply waits
//! for a sync or for a stalled disk. A revision lies within one sector, so a power loss leaves an older
//! value at worst.

use std::{
    fs::{self, File},
    io,
    ops::Range,
    os::unix::fs::{FileExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use holdfast_proto::{REDIS_SLOTS, Revision, SLOTS, Slot};
use holdfast_raft::task::blocking;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

const FILE: &str = "redis-writes";
const MAGIC: u64 = u64::from_le_bytes(*b"hfresp1\n");
/// The positions of the epoch and of slot 0 in the file, in words.
const EPOCH: usize = 1;
const FIRST_SLOT: usize = 2;
const WORDS: usize = FIRST_SLOT + SLOTS as usize;
const WORDS_MAX: usize = FIRST_SLOT + REDIS_SLOTS as usize;
/// How long replies wait for the file before its disk counts as stalled.
const WRITE_TIMEOUT: Duration = Duration::from_millis(250);
/// The pause after a sync, and after a failed write.
const PAUSE: Duration = Duration::from_millis(100);

pub(super) struct SavedWrites {
    path: PathBuf,
    table: Mutex<Table>,
    is_changed: Notify,
    /// How many of the table's changes are in the file.
    written: watch::Sender<u64>,
    /// The last write has failed or was slow, or the current one is overdue.
    is_stalled: AtomicBool,
}

/// The contents that the file should have.
struct Table {
    words: Vec<u64>,
    /// Includes every word that differs from the file.
    dirty: Option<Range<usize>>,
    changes: u64,
}

impl SavedWrites {
    /// Reads the file. A missing or unreadable one counts as empty.
    pub(super) fn open(data_dir: &Path) -> Self {
        let path = data_dir.join(FILE);
        let bytes = fs::read(&path).unwrap_or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::warn!(%error, file = %path.display(), "cannot read the record of Redis writes");
            }
            Vec::new()
        });
        let words = bytes.as_chunks::<8>().0.iter();
        let mut words: Vec<u64> = words.map(|word| u64::from_le_bytes(*word)).collect();
        if words.first() != Some(&MAGIC) {
            words.clear();
        }
        words.resize(words.len().clamp(WORDS, WORDS_MAX), 0);
        Self {
            path,
            table: Mutex::new(Table {
                words,
                dirty: None,
                changes: 0,
            }),
            is_changed: Notify::new(),
            written: watch::Sender::new(0),
            is_stalled: AtomicBool::new(false),
        }
    }

    /// Returns the revision of a slot's last write in this epoch, or 0.
    pub(super) fn revision(&self, epoch: u64, slot: Slot) -> Revision {
        let table = self.table.lock();
        match table.words.get(FIRST_SLOT + usize::from(slot.0)) {
            Some(&revision) if table.words[EPOCH] == epoch => revision,
            _ => 0,
        }
    }

    /// Records a write, and returns the number to pass to [`Self::until_written`].
    pub(super) fn record(&self, epoch: u64, slot: Slot, revision: Revision) -> u64 {
        let mut table = self.table.lock();
        if table.words[..FIRST_SLOT] != [MAGIC, epoch] {
            table.words.fill(0);
            table.words[..FIRST_SLOT].copy_from_slice(&[MAGIC, epoch]);
            table.mark(0..WORDS);
        }
        let at = FIRST_SLOT + usize::from(slot.0);
        if at >= table.words.len() {
            table.words.resize(WORDS_MAX, 0);
        }
        if revision > table.words[at] {
            table.words[at] = revision;
            table.mark(at..at + 1);
        }
        table.changes
    }

    /// Waits until the file has this many changes, unless the disk has stalled.
    pub(super) async fn until_written(&self, changes: u64) {
        if *self.written.borrow() >= changes {
            return;
        }
        self.is_changed.notify_one();
        if !self.is_stalled.load(Ordering::Relaxed) {
            let mut written = self.written.subscribe();
            let written = written.wait_for(|written| *written >= changes);
            if tokio::time::timeout(WRITE_TIMEOUT, written).await.is_err() {
                self.is_stalled.store(true, Ordering::Relaxed);
            }
        }
    }

    /// Writes and syncs the file whenever the table changes. Never returns.
    pub(super) async fn run(&self) {
        let (file, mut unsynced) = watch::channel(None::<Arc<File>>);
        let sync = async {
            while unsynced.changed().await.is_ok() {
                let file = unsynced.borrow_and_update().clone();
                if let Some(file) = file {
                    // The log's own syncs detect a failing disk.
                    let _ = blocking(move || file.sync_data()).await;
                }
                tokio::time::sleep(PAUSE).await;
            }
        };
        tokio::join!(self.write_changes(&file), sync);
    }

    /// Publishes the open file after each write.
    async fn write_changes(&self, file: &watch::Sender<Option<Arc<File>>>) {
        let mut has_failed = false;
        loop {
            self.is_changed.notified().await;
            let Some((range, bytes, changes)) = self.table.lock().take_dirty() else {
                continue;
            };
            let (open, path, start) = (file.borrow().clone(), self.path.clone(), range.start);
            let mut writing = blocking(move || write(open, &path, start, &bytes));
            let timely = tokio::time::timeout(WRITE_TIMEOUT, &mut writing).await;
            let (written, was_slow) = match timely {
                Ok(written) => (written, false),
                Err(_) => (writing.await, true),
            };
            let written = written.unwrap_or_else(|panic| Err(io::Error::other(panic)));
            self.is_stalled
                .store(was_slow || written.is_err(), Ordering::Relaxed);
            match written {
                Ok(open) => {
                    has_failed = false;
                    file.send_replace(Some(open));
                    self.written.send_replace(changes);
                }
                Err(error) => {
                    if !std::mem::replace(&mut has_failed, true) {
                        tracing::warn!(%error, file = %self.path.display(), "cannot record Redis writes; after a restart without a leader, reads may miss them");
                    }
                    self.table.lock().mark(range);
                    self.is_changed.notify_one();
                    tokio::time::sleep(PAUSE).await;
                }
            }
        }
    }
}

impl Table {
    fn mark(&mut self, changed: Range<usize>) {
        self.dirty = Some(match self.dirty.take() {
            Some(dirty) => dirty.start.min(changed.start)..dirty.end.max(changed.end),
            None => changed,
        });
        self.changes += 1;
    }

    /// Returns the words to write, their bytes, and the number of changes so far.
    fn take_dirty(&mut self) -> Option<(Range<usize>, Vec<u8>, u64)> {
        let range = self.dirty.take()?;
        let words = self.words[range.clone()].iter();
        let words: Vec<[u8; 8]> = words.map(|word| word.to_le_bytes()).collect();
        Some((range, words.into_flattened(), self.changes))
    }
}

/// Writes `bytes` from word `start` on, and returns the open file.
fn write(
    open: Option<Arc<File>>,
    path: &Path,
    start: usize,
    bytes: &[u8],
) -> io::Result<Arc<File>> {
    // A write of the header begins an epoch, and must not end up beside the revisions of another.
    let is_new = start == 0;
    let file = match open {
        Some(file) if !is_new => file,
        _ => {
            let mut options = File::options();
            options
                .write(true)
                .create(true)
                .truncate(is_new)
                .mode(0o600);
            Arc::new(options.open(path)?)
        }
    };
    file.write_all_at(bytes, 8 * start as u64)?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    async fn save(saved: &SavedWrites, epoch: u64, writes: &[(u16, Revision)]) {
        let record = async {
            for &(slot, revision) in writes {
                let changes = saved.record(epoch, Slot(slot), revision);
                while *saved.written.borrow() < changes {
                    saved.until_written(changes).await;
                    tokio::task::yield_now().await;
                }
            }
        };
        tokio::select! {
            () = saved.run() => {}
            () = record => {}
        }
    }

    #[tokio::test]
    async fn file_keeps_the_highest_revisions_of_one_epoch() {
        let dir = tempfile::tempdir().unwrap();
        let open = || SavedWrites::open(dir.path());
        let revisions =
            |epoch| [0, 7, REDIS_SLOTS - 1].map(|slot| open().revision(epoch, Slot(slot)));
        save(&open(), 1, &[(0, 5), (REDIS_SLOTS - 1, 9), (0, 4)]).await;
        save(&open(), 1, &[(7, 10)]).await;
        assert_eq!((revisions(1), revisions(2)), ([5, 10, 9], [0; 3]));
        save(&open(), 2, &[(7, 3)]).await;
        assert_eq!((revisions(1), revisions(2)), ([0; 3], [0, 3, 0]));
    }

    #[tokio::test]
    async fn stalled_disk_delays_only_the_first_reply() {
        let dir = tempfile::tempdir().unwrap();
        let saved = SavedWrites::open(dir.path());
        let write = |revision| saved.until_written(saved.record(1, Slot(0), revision));
        assert!(write(1).now_or_never().is_none());
        write(2).await;
        assert!(write(3).now_or_never().is_some());
    }

    #[test]
    fn slow_write_does_not_end_a_stall() {
        let dir = tempfile::tempdir().unwrap();
        let saved = SavedWrites::open(dir.path());
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.enable_time().max_blocking_threads(1).build();
        runtime.unwrap().block_on(async {
            // The write queues behind this task.
            let (_sender, never) = std::sync::mpsc::channel::<()>();
            let _busy = blocking(move || never.recv_timeout(4 * WRITE_TIMEOUT));
            save(&saved, 1, &[(0, 1)]).await;
            let next = saved.until_written(saved.record(1, Slot(0), 2));
            assert!(next.now_or_never().is_some());
        });
    }
}
