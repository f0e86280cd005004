//! Which files have changed since they were asked for.
//!
//! ```text
//! inotify, or half a minute ─► look at all that were asked for ─► the keys of those that are others now
//! ```
//! inotify only says when to look: by a rename, or by a link that is swapped, as Kubernetes does it, all
//! files below change without a word of theirs. Where it says nothing, as on network file systems, the
//! regular look finds what has changed, unless a lifetime ends sooner. Promises that what is remembered
//! and watched is bounded. Must never know what becomes of a key that is told.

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

use super::{Stamp, open_below};
use crate::upstream::FetchFailed;

/// Files come and go together: so long after the first sign the others have changed too.
const SETTLED_AFTER: Duration = Duration::from_millis(20);
const LOOK_EVERY: Duration = Duration::from_secs(30);
/// Keys that are remembered at least: those asked for last. Twice as many at most.
const KEYS: usize = 10_000;
/// That are watched; files in others are found by the regular look.
const DIRECTORIES_MAX: usize = 1_000;

/// What was asked for.
#[derive(Debug, Default)]
pub(super) struct Asked {
    files: Mutex<Remembered>,
    /// Something has changed, or there is another directory to watch.
    hint: Arc<Notify>,
}

/// Two generations, of which the older one is forgotten when the newer one is full.
#[derive(Debug, Default)]
struct Remembered {
    newer: HashMap<Key, Seen>,
    older: HashMap<Key, Seen>,
    directories: HashSet<PathBuf>,
}

/// A file as it was when it was asked for.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Seen {
    path: PathBuf,
    /// `None` if it was not there.
    stamp: Option<Stamp>,
}

/// Who listens.
struct Looks {
    directory: PathBuf,
    asked: Arc<Asked>,
    /// `None` if the system has no more of them.
    watcher: Option<RecommendedWatcher>,
    watched: HashSet<PathBuf>,
}

/// The keys of files that have changed, once each until they are asked for again.
pub(super) fn of(directory: PathBuf, asked: Arc<Asked>) -> BoxStream<'static, Key> {
    // The first look is due at once.
    asked.hint.notify_one();
    let looks = Looks {
        directory,
        watcher: watcher(&asked.hint),
        asked,
        watched: HashSet::new(),
    };
    let told = stream::unfold(looks, async |looks| {
        tokio::select! {
            () = looks.asked.hint.notified() => tokio::time::sleep(SETTLED_AFTER).await,
            () = tokio::time::sleep(LOOK_EVERY) => {}
        }
        // It ends with a panic only, which says why.
        let (changed, looks) = task::blocking(move || looks.look()).await.ok()?;
        Some((stream::iter(changed), looks))
    });
    told.flatten().boxed()
}

fn watcher(hint: &Arc<Notify>) -> Option<RecommendedWatcher> {
    let kinds = EventKindMask::CREATE
        | EventKindMask::REMOVE
        | EventKindMask::MODIFY_NAME
        // Who writes in place is done.
        | EventKindMask::ACCESS_CLOSE;
    let hint = hint.clone();
    let told = move |_: notify::Result<notify::Event>| hint.notify_one();
    RecommendedWatcher::new(told, Config::default().with_event_kinds(kinds))
        .inspect_err(|error| {
            tracing::warn!(%error, "cannot watch files for changes; polling instead");
        })
        .ok()
}

impl Asked {
    /// Nothing is known of a file that could not be looked at.
    pub(super) fn remember<F>(
        &self,
        key: &Key,
        path: PathBuf,
        opened: &Result<(F, Stamp), FetchFailed>,
    ) {
        let Ok(stamp) = as_seen(
            opened
                .as_ref()
                .map(|(_, stamp)| *stamp)
                .map_err(|failed| *failed),
        ) else {
            return;
        };
        let mut files = self.files.lock();
        if files.watch(&path) {
            self.hint.notify_one();
        }
        files.older.remove(key);
        files.newer.insert(key.clone(), Seen { path, stamp });
        if files.newer.len() >= KEYS {
            files.older = std::mem::take(&mut files.newer);
            files.directories.clear();
        }
    }

    fn all(&self) -> (Vec<(Key, Seen)>, HashSet<PathBuf>) {
        let files = self.files.lock();
        let all = files.newer.iter().chain(&files.older);
        let all = all.map(|(key, seen)| (key.clone(), seen.clone()));
        (all.collect(), files.directories.clone())
    }

    /// Unless it was asked for meanwhile.
    fn forget(&self, key: &Key, seen: &Seen) -> bool {
        let mut files = self.files.lock();
        let Remembered { newer, older, .. } = &mut *files;
        [newer, older].into_iter().any(|files| {
            let is_same = files.get(key) == Some(seen);
            is_same && files.remove(key).is_some()
        })
    }
}

impl Remembered {
    /// Whether a directory on the way to a file is another than those known.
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

impl Looks {
    fn look(mut self) -> (Vec<Key>, Self) {
        let (files, directories) = self.asked.all();
        self.watch(directories);
        let mut now: HashMap<&Path, Result<Option<Stamp>, FetchFailed>> = HashMap::new();
        let mut changed = Vec::new();
        for (key, seen) in &files {
            let stamp = now.entry(&seen.path).or_insert_with(|| {
                let opened = open_below(&self.directory, &seen.path);
                as_seen(opened.map(|(_, stamp)| stamp))
            });
            let is_another = stamp.is_ok_and(|stamp| stamp != seen.stamp);
            if is_another && self.asked.forget(key, seen) {
                changed.push(key.clone());
            }
        }
        (changed, self)
    }

    /// Anew each time: by now a name may lead to another directory.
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

/// That there is no such file is known too.
fn as_seen(stamp: Result<Stamp, FetchFailed>) -> Result<Option<Stamp>, FetchFailed> {
    match stamp {
        Ok(stamp) => Ok(Some(stamp)),
        Err(FetchFailed::NOT_FOUND) => Ok(None),
        Err(failed) => Err(failed),
    }
}
