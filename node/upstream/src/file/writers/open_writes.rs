//! Tracks which files have been written to and not closed since.
//!
//! inotify reports the writes and closes of every process, also in other containers, from the time
//! that a directory is watched. Files that were open before then are looked up in `/proc`, which
//! shows only the processes that this one may inspect. Events are read on demand, so an answer
//! covers every write that returned before the question.

use std::{
    collections::{HashMap, HashSet},
    ffi::{OsStr, OsString},
    fs,
    mem::MaybeUninit,
    os::{
        fd::OwnedFd,
        unix::{ffi::OsStrExt as _, fs::MetadataExt as _},
    },
    path::{Path, PathBuf},
    time::Duration,
};

use rustix::{
    fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags},
    io::{Errno, Result},
};

use super::OpenWrite;
use crate::file::DIRECTORIES_MAX;

/// Maximum number of tracked files. Beyond it, each is tracked again from its next write.
const FILES_MAX: usize = 10_000;
/// Maximum number of events read for one question. The kernel queues 16,384 by default.
const EVENTS_MAX: usize = 1 << 16;
/// Maximum number of descriptors examined in `/proc` for one directory.
const DESCRIPTORS_MAX: usize = 100_000;

/// The unfinished writes in the watched directories. All methods block.
#[derive(Debug, Default)]
pub(in crate::file) struct OpenWrites {
    /// Created on first use.
    inotify: Option<OwnedFd>,
    watches: HashSet<i32>,
    /// The watches whose earlier writers have been looked up in `/proc`.
    searched: HashSet<i32>,
    /// By watch descriptor and file name.
    files: HashMap<(i32, OsString), OpenWrite>,
}

impl OpenWrites {
    /// Returns the unfinished write to `path`, which must be canonical. `now` is monotonic.
    pub(in crate::file) fn of(&mut self, path: &Path, now: Duration) -> Result<Option<OpenWrite>> {
        let (Some(directory), Some(name)) = (path.parent(), path.file_name()) else {
            return Ok(None);
        };
        let watch = self.watch(directory, now)?;
        if self.searched.insert(watch) {
            for name in open_for_writing(directory) {
                self.record((watch, name), true, now);
            }
        }
        Ok(self.files.get(&(watch, name.to_owned())).copied())
    }

    /// Applies pending events and watches `directory`, which must be canonical.
    pub(in crate::file) fn watch(&mut self, directory: &Path, now: Duration) -> Result<i32> {
        self.read_events(now);
        let instance = match self.inotify.take() {
            Some(instance) => instance,
            None => inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?,
        };
        let instance = &*self.inotify.insert(instance);
        let flags = WatchFlags::CREATE
            | WatchFlags::MODIFY
            | WatchFlags::CLOSE_WRITE
            | WatchFlags::MOVE
            | WatchFlags::DELETE
            // The writer of a replaced file says nothing about its successor.
            | WatchFlags::EXCL_UNLINK
            | WatchFlags::ONLYDIR;
        // A directory that is already watched keeps its descriptor.
        let watch = inotify::add_watch(instance, directory, flags)?;
        if self.watches.contains(&watch) {
            return Ok(watch);
        }
        if self.watches.len() >= DIRECTORIES_MAX {
            inotify::remove_watch(instance, watch)?;
            return Err(Errno::NOSPC);
        }
        self.watches.insert(watch);
        Ok(watch)
    }

    fn read_events(&mut self, now: Duration) {
        let Some(instance) = self.inotify.take() else {
            return;
        };
        if self.apply_events(&instance, now) {
            self.inotify = Some(instance);
        } else {
            // A close may be among the lost events, so start over from `/proc`.
            *self = Self::default();
        }
    }

    /// Returns false if events were lost.
    fn apply_events(&mut self, instance: &OwnedFd, now: Duration) -> bool {
        let mut buffer = [MaybeUninit::<u8>::uninit(); 4096];
        let mut reader = inotify::Reader::new(instance, &mut buffer);
        for _ in 0..EVENTS_MAX {
            let event = match reader.next() {
                Ok(event) => event,
                Err(error) => return error == Errno::AGAIN,
            };
            let (watch, kind) = (event.wd(), event.events());
            if kind.contains(ReadFlags::QUEUE_OVERFLOW) {
                return false;
            }
            if kind.contains(ReadFlags::IGNORED) && self.watches.remove(&watch) {
                self.searched.remove(&watch);
                self.files.retain(|(of, _), _| *of != watch);
            }
            let Some(name) = event
                .file_name()
                .filter(|_| !kind.contains(ReadFlags::ISDIR))
            else {
                continue;
            };
            let file = (watch, OsStr::from_bytes(name.to_bytes()).to_owned());
            if kind.intersects(ReadFlags::CREATE | ReadFlags::MODIFY) {
                self.record(file, kind.contains(ReadFlags::MODIFY), now);
            } else {
                self.files.remove(&file);
            }
        }
        false
    }

    fn record(&mut self, file: (i32, OsString), has_writer: bool, now: Duration) {
        if self.files.len() >= FILES_MAX {
            self.files.clear();
        }
        let first = OpenWrite {
            since: now,
            has_writer,
        };
        self.files.entry(file).or_insert(first).has_writer |= has_writer;
    }
}

/// Returns the names of the files in `directory` that a visible process has open for writing.
fn open_for_writing(directory: &Path) -> Vec<OsString> {
    let entries = |path: PathBuf| fs::read_dir(path).into_iter().flatten().flatten();
    let is_process =
        |entry: &fs::DirEntry| entry.file_name().as_bytes().iter().all(u8::is_ascii_digit);
    let name_if_written = |descriptor: fs::DirEntry| {
        let target = fs::read_link(descriptor.path()).ok()?;
        let name = target
            .file_name()
            .filter(|_| target.parent() == Some(directory))?;
        // The link's own permissions show how the file was opened.
        let is_writable = descriptor.metadata().ok()?.mode() & 0o200 != 0;
        is_writable.then(|| name.to_owned())
    };
    let mut names = Vec::new();
    let mut left = DESCRIPTORS_MAX;
    for process in entries(PathBuf::from("/proc")).filter(is_process) {
        for descriptor in entries(process.path().join("fd")).take(left) {
            left -= 1;
            names.extend(name_if_written(descriptor));
        }
    }
    names
}
