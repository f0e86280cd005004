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
use holdfast_runtime::task;
use notify::{Config, EventKindMask, RecommendedWatcher, RecursiveMode, Watcher as _};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::{FileStamp, open_below, open_if_finished, writers::Writers};
use crate::{FetchFailed, file::DIRECTORIES_MAX};

/// Delay between an event and the scan, since related files change together.
const DEBOUNCE: Duration = Duration::from_millis(20);
const SCAN_INTERVAL: Duration = Duration::from_secs(30);
/// The interval while a writer is at work, since no event marks the end of `close_timeout`.
const UNFINISHED_SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// The number of most recently fetched keys that are always tracked. At most twice as many are.
const KEYS: usize = 10_000;

/// The files that an upstream has fetched.
#[derive(Debug, Default)]
pub(super) struct TrackedFiles {
    files: Mutex<FileGenerations>,
    /// Signals a file system event, a new directory to watch, or an unfinished file.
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
    state: FileState,
}

/// What an attempt to open a file found.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FileState {
    Absent,
    /// A writer is at work on it.
    Unfinished,
    Finished(FileStamp),
}

/// The state of one change stream.
struct ChangeScanner {
    directory: PathBuf,
    tracked: Arc<TrackedFiles>,
    /// `None` if the system could not provide a watcher.
    watcher: Option<RecommendedWatcher>,
    watched: HashSet<PathBuf>,
    writers: Arc<Writers>,
    /// The time until the next scan, without an event.
    interval: Duration,
}

/// Streams the keys of changed files. A key is reported once until it is fetched again.
pub(super) fn of(
    directory: PathBuf,
    tracked: Arc<TrackedFiles>,
    writers: Arc<Writers>,
) -> BoxStream<'static, Key> {
    // Run the first scan immediately.
    tracked.hint.notify_one();
    let scanner = ChangeScanner {
        directory,
        watcher: watcher(&tracked.hint),
        tracked,
        watched: HashSet::new(),
        writers,
        interval: SCAN_INTERVAL,
    };
    let changes = stream::unfold(scanner, async |scanner| {
        tokio::select! {
            () = scanner.tracked.hint.notified() => tokio::time::sleep(DEBOUNCE).await,
            () = tokio::time::sleep(scanner.interval) => {}
        }
        // Fails only on a panic, which reports itself.
        let (changed, scanner) = task::blocking(move || scanner.scan()).await.ok()?;
        Some((stream::iter(changed), scanner))
    });
    changes.flatten().boxed()
}

fn watcher(hint: &Arc<Notify>) -> Option<RecommendedWatcher> {
    let kinds = EventKindMask::CREATE
        | EventKindMask::REMOVE
        | EventKindMask::MODIFY_NAME
        // The end of an in-place write.
        | EventKindMask::ACCESS_CLOSE;
    let hint = hint.clone();
    let on_event = move |_: notify::Result<notify::Event>| hint.notify_one();
    RecommendedWatcher::new(on_event, Config::default().with_event_kinds(kinds))
        .inspect_err(|error| {
            tracing::warn!(%error,
                "cannot watch files for changes; polling instead"
            );
        })
        .ok()
}

impl FileState {
    /// Returns `None` if opening the file failed for a reason other than its absence.
    pub(super) fn of<F>(opened: &Result<Option<(F, FileStamp)>, FetchFailed>) -> Option<Self> {
        match opened {
            Ok(Some((_, stamp))) => Some(Self::Finished(*stamp)),
            Ok(None) => Some(Self::Unfinished),
            Err(FetchFailed::NOT_FOUND) => Some(Self::Absent),
            Err(_) => None,
        }
    }
}

impl TrackedFiles {
    /// Tracks a fetched file.
    pub(super) fn remember(&self, key: &Key, path: PathBuf, state: FileState) {
        let mut files = self.files.lock();
        if files.watch(&path) {
            self.hint.notify_one();
        }
        files.older.remove(key);
        let before = files.newer.insert(key.clone(), TrackedFile { path, state });
        if state == FileState::Unfinished && before.is_none_or(|before| before.state != state) {
            // The scan then repeats until the writer has finished.
            self.hint.notify_one();
        }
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
        self.writers.watch(&self.directory);
        self.interval = SCAN_INTERVAL;
        let mut changed = Vec::new();
        for (key, seen) in &files {
            match self.changed_state(seen) {
                Some(FileState::Unfinished) => self.interval = UNFINISHED_SCAN_INTERVAL,
                Some(state) if state != seen.state && self.tracked.forget(key, seen) => {
                    changed.push(key.clone());
                }
                _ => {}
            }
        }
        (changed, self)
    }

    /// Returns the file's present state, or `None` if it is unchanged or cannot be opened. Only a
    /// changed file is checked for writers, which costs more.
    fn changed_state(&self, seen: &TrackedFile) -> Option<FileState> {
        let state = FileState::of(&open_below(&self.directory, &seen.path).map(Some))?;
        if state == seen.state {
            return None;
        }
        FileState::of(&open_if_finished(
            &self.directory,
            &seen.path,
            &self.writers,
        ))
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
                tracing::debug!(%error,
                    "cannot watch a directory"
                );
            }
        }
        self.watched = directories;
    }
}
