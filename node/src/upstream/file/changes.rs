//! Detects changes to files that have been fetched.
//!
//! ```text
//! inotify event, or every 30 s ─► stat all tracked files ─► keys of the changed ones
//! ```
//! inotify only triggers a scan, because a rename or a symlink swap, as in Kubernetes, changes all
//! files below it without events of their own. The periodic scan covers file systems without
//! events, such as network mounts. The numbers of tracked keys and watched directories are bounded.

use std::{
    collections::{HashMap, HashSet},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use futures::{
    StreamExt as _,
    stream::{self, BoxStream},
};
use holdfast_proto::Key;
use holdfast_raft::task;
use notify::{Config, EventKindMask, RecommendedWatcher, RecursiveMode, Watcher as _};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::{FileStamp, open_below};
use crate::upstream::FetchFailed;

/// Delay between an event and the scan, since related files change together.
const DEBOUNCE: Duration = Duration::from_millis(20);
const SCAN_INTERVAL: Duration = Duration::from_secs(30);
/// The number of most recently fetched keys that are always tracked. At most twice as many are.
const KEYS: usize = 10_000;
/// Maximum number of watched directories. The periodic scan covers the rest.
const DIRECTORIES_MAX: usize = 1_000;

/// The files that an upstream has fetched.
#[derive(Debug, Default)]
pub(super) struct TrackedFiles {
    files: Mutex<FileGenerations>,
    /// Signals a file system event, or a new directory to watch.
    hint: Arc<Notify>,
}

/// Two generations of tracked files. The older is dropped when the newer is full.
#[derive(Debug, Default)]
struct FileGenerations {
    newer: HashMap<Key, TrackedFile>,
    older: HashMap<Key, TrackedFile>,
    directories: HashSet<PathBuf>,
}

/// A file's state when it was last fetched.
#[derive(Debug, Clone, PartialEq, Eq)]
struct TrackedFile {
    path: PathBuf,
    /// `None` if the file did not exist.
    stamp: Option<FileStamp>,
}

/// The state of one change stream.
struct ChangeScanner {
    directory: PathBuf,
    tracked: Arc<TrackedFiles>,
    /// `None` if the system could not provide a watcher.
    watcher: Option<RecommendedWatcher>,
    watched: HashSet<PathBuf>,
}

/// Streams the keys of changed files. A key is reported once until it is fetched again.
pub(super) fn of(directory: PathBuf, tracked: Arc<TrackedFiles>) -> BoxStream<'static, Key> {
    // Run the first scan immediately.
    tracked.hint.notify_one();
    let scanner = ChangeScanner {
        directory,
        watcher: watcher(&tracked.hint),
        tracked,
        watched: HashSet::new(),
    };
    let told = stream::unfold(scanner, async |scanner| {
        tokio::select! {
            () = scanner.tracked.hint.notified() => tokio::time::sleep(DEBOUNCE).await,
            () = tokio::time::sleep(SCAN_INTERVAL) => {}
        }
        // Fails only on a panic, which reports itself.
        let (changed, scanner) = task::blocking(move || scanner.scan()).await.ok()?;
        Some((stream::iter(changed), scanner))
    });
    told.flatten().boxed()
}

fn watcher(hint: &Arc<Notify>) -> Option<RecommendedWatcher> {
    let kinds = EventKindMask::CREATE
        | EventKindMask::REMOVE
        | EventKindMask::MODIFY_NAME
        // The end of an in-place write.
        | EventKindMask::ACCESS_CLOSE;
    let hint = hint.clone();
    let told = move |_: notify::Result<notify::Event>| hint.notify_one();
    RecommendedWatcher::new(told, Config::default().with_event_kinds(kinds))
        .inspect_err(|error| {
            tracing::warn!(%error, "cannot watch files for changes; polling instead");
        })
        .ok()
}

impl TrackedFiles {
    /// Tracks a fetched file, unless opening it failed for a reason other than its absence.
    pub(super) fn remember<F>(
        &self,
        key: &Key,
        path: PathBuf,
        opened: &Result<(F, FileStamp), FetchFailed>,
    ) {
        let Ok(stamp) = as_seen(opened) else {
            return;
        };
        let mut files = self.files.lock();
        if files.watch(&path) {
            self.hint.notify_one();
        }
        files.older.remove(key);
        files.newer.insert(key.clone(), TrackedFile { path, stamp });
        if files.newer.len() >= KEYS {
            files.older = std::mem::take(&mut files.newer);
            files.directories.clear();
        }
    }

    fn all(&self) -> (Vec<(Key, TrackedFile)>, HashSet<PathBuf>) {
        let files = self.files.lock();
        let all = files.newer.iter().chain(&files.older);
        let all = all.map(|(key, seen)| (key.clone(), seen.clone()));
        (all.collect(), files.directories.clone())
    }

    /// Stops tracking `key` and returns true, unless a newer fetch has changed its entry.
    fn forget(&self, key: &Key, seen: &TrackedFile) -> bool {
        let mut files = self.files.lock();
        let FileGenerations { newer, older, .. } = &mut *files;
        [newer, older].into_iter().any(|files| {
            let is_same = files.get(key) == Some(seen);
            is_same && files.remove(key).is_some()
        })
    }
}

impl FileGenerations {
    /// Records the directories leading to `path`. Returns whether any is new.
    fn watch(&mut self, path: &Path) -> bool {
        let mut is_new = false;
        for directory in path.ancestors().skip(1) {
            if self.directories.len() < DIRECTORIES_MAX && !self.directories.contains(directory) {
                is_new |= self.directories.insert(directory.to_owned());
            }
        }
        is_new
    }
}

impl ChangeScanner {
    fn scan(mut self) -> (Vec<Key>, Self) {
        let (files, directories) = self.tracked.all();
        self.watch(directories);
        let mut now: HashMap<&Path, Result<Option<FileStamp>, FetchFailed>> = HashMap::new();
        let mut changed = Vec::new();
        for (key, seen) in &files {
            let stamp = now
                .entry(&seen.path)
                .or_insert_with(|| as_seen(&open_below(&self.directory, &seen.path)));
            let is_another = stamp.is_ok_and(|stamp| stamp != seen.stamp);
            if is_another && self.tracked.forget(key, seen) {
                changed.push(key.clone());
            }
        }
        (changed, self)
    }

    /// Registers all watches again, because a path may now lead to a different directory.
    fn watch(&mut self, directories: HashSet<PathBuf>) {
        let Some(watcher) = &mut self.watcher else {
            return;
        };
        for gone in self.watched.difference(&directories) {
            _ = watcher.unwatch(&self.directory.join(gone));
        }
        for directory in &directories {
            let path = self.directory.join(directory);
            if let Err(error) = watcher.watch(&path, RecursiveMode::NonRecursive) {
                tracing::debug!(%error, "cannot watch a directory");
            }
        }
        self.watched = directories;
    }
}

/// Maps "not found" to `None`, since absence is also a state to track.
fn as_seen<F>(
    opened: &Result<(F, FileStamp), FetchFailed>,
) -> Result<Option<FileStamp>, FetchFailed> {
    match opened {
        Ok((_, stamp)) => Ok(Some(*stamp)),
        Err(FetchFailed::NOT_FOUND) => Ok(None),
        Err(failed) => Err(*failed),
    }
}
