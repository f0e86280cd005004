//! Holds back a file that is written in place, until its writer closes it or `close_timeout` passes.

#[cfg(target_os = "linux")]
pub(crate) mod open_writes;

use std::{
    fs,
    path::Path,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use holdfast_runtime::clock::Clock;
use parking_lot::Mutex;
use rustix::io::Errno;

#[cfg(not(target_os = "linux"))]
use self::unsupported::OpenWrites;
use super::FileStamp;
#[cfg(target_os = "linux")]
use super::writers::open_writes::OpenWrites;

/// Observes the writers of one upstream's files. All methods block.
#[derive(Debug)]
pub(super) struct Writers {
    close_timeout: Duration,
    open: Mutex<OpenWrites>,
    has_warned: AtomicBool,
    clock: Clock,
}

/// A write that no close has followed.
#[derive(Debug, Clone, Copy)]
#[cfg_attr(
    not(target_os = "linux"),
    allow(dead_code, reason = "only Linux reports writes")
)]
pub(super) struct OpenWrite {
    /// When it was first seen, on the monotonic clock.
    pub(super) since: Duration,
    /// False if the name was only created, which a link also does, without a close.
    pub(super) has_writer: bool,
}

impl Writers {
    pub(super) fn new(close_timeout: Duration, clock: Clock) -> Self {
        Self {
            close_timeout,
            open: Mutex::default(),
            has_warned: AtomicBool::new(false),
            clock,
        }
    }

    /// Observes the writes in `directory` from now on, if it exists.
    pub(super) fn watch(&self, directory: &Path) {
        if !self.close_timeout.is_zero()
            && let Ok(directory) = fs::canonicalize(directory)
        {
            let watched = self.open.lock().watch(&directory, self.clock.monotonic());
            if let Err(error) = watched {
                self.warn(error);
            }
        }
    }

    /// Returns whether the file at `path`, which has this `stamp`, may be incomplete.
    pub(super) fn is_unfinished(&self, path: &Path, stamp: &FileStamp) -> bool {
        if self.close_timeout.is_zero() {
            return false;
        }
        // Events name a symlink's target.
        let Ok(path) = fs::canonicalize(path) else {
            return false;
        };
        // The write began no later than the last modification, however late it was seen.
        let idle = Duration::from_millis(self.clock.wall_ms().saturating_sub(stamp.modified_ms()));
        if idle >= self.close_timeout {
            // The answer needs no search of `/proc`, and the watch reports any further write.
            if let Some(directory) = path.parent() {
                self.watch(directory);
            }
            return false;
        }
        let now = self.clock.monotonic();
        let write = self.open.lock().of(&path, now);
        let Ok(Some(write)) = write.inspect_err(|error| self.warn(*error)) else {
            return false;
        };
        let open_for = now.saturating_sub(write.since);
        (write.has_writer || stamp.bytes == 0) && open_for < self.close_timeout
    }

    fn warn(&self, error: Errno) {
        if error != Errno::NOENT && !self.has_warned.swap(true, Ordering::Relaxed) {
            tracing::warn!(%error,
                "cannot watch a directory for writers, so its files may be read half-written; replace them by rename, or check the fs.inotify limits"
            );
        }
    }
}

#[cfg(not(target_os = "linux"))]
mod unsupported {
    use std::{path::Path, time::Duration};

    use rustix::io::{Errno, Result};

    use super::OpenWrite;

    #[derive(Debug, Default)]
    pub(super) struct OpenWrites;

    impl OpenWrites {
        pub(super) fn of(&mut self, _: &Path, _: Duration) -> Result<Option<OpenWrite>> {
            Err(Errno::NOSYS)
        }

        pub(super) fn watch(&mut self, _: &Path, _: Duration) -> Result<i32> {
            Err(Errno::NOSYS)
        }
    }
}
