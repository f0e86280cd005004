//! Reloads the configuration on SIGHUP or when one of its files changes.
//!
//! A failed load is retried periodically, and a repeated error is reported once. A file that is
//! modified during a load is read again.

use std::{
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use holdfast_config::{Config, ConfigError, Overrides};
use holdfast_raft::task::{self, blocking};
use tokio::signal::unix::{Signal, SignalKind, signal};

use super::process::{CliError, load};

/// How often the configuration files are checked for changes.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A failed load is retried after this many polls.
const RETRY_POLLS: u32 = 5;

/// Loads the configuration and watches its files.
pub(crate) struct ConfigWatcher {
    file: Option<PathBuf>,
    overrides: Overrides,
    hangup: Signal,
    /// The state of the files before the last load.
    stamps: Vec<FileStamp>,
    /// The last load's error. The load is retried, because a missing file may appear.
    failed: Option<String>,
}

/// Metadata that changes with a file's content, including through a rename or the symlink swap that
/// Kubernetes uses.
#[derive(Debug, PartialEq, Eq)]
struct FileStamp {
    path: PathBuf,
    /// Canonical path, inode, size and modification time; `None` if the file is missing.
    metadata: Option<(PathBuf, u64, u64, SystemTime)>,
}

impl ConfigWatcher {
    /// Returns the watcher and the current configuration.
    pub(crate) async fn load(
        file: Option<PathBuf>,
        overrides: Overrides,
    ) -> Result<(Self, Config), CliError> {
        let mut source = Self {
            file,
            overrides,
            hangup: signal(SignalKind::hangup()).map_err(CliError::Signals)?,
            stamps: Vec::new(),
            failed: None,
        };
        let config = source.read().await?;
        Ok((source, config))
    }

    /// Waits for SIGHUP or a file change, then loads the configuration. An unchanged error is
    /// returned again only on SIGHUP.
    pub(crate) async fn changed(&mut self) -> Result<Config, ConfigError> {
        let mut every = task::every(POLL_INTERVAL);
        let mut polls = 0u32;
        loop {
            let is_hangup = tokio::select! {
                _ = self.hangup.recv() => true,
                _ = every.tick() => false,
            };
            polls = polls.wrapping_add(1);
            let again = self.failed.is_some() && polls.is_multiple_of(RETRY_POLLS);
            if !is_hangup && !again && !self.is_changed().await {
                continue;
            }
            match self.read().await {
                Ok(config) => {
                    self.failed = None;
                    return Ok(config);
                }
                Err(error) => {
                    let why = error.to_string();
                    let is_known = self.failed.as_ref() == Some(&why);
                    self.failed = Some(why);
                    if is_hangup || !is_known {
                        return Err(error);
                    }
                }
            }
        }
    }

    async fn is_changed(&self) -> bool {
        stamp_files(self.stamps.iter().map(|stamp| stamp.path.clone()).collect()).await
            != self.stamps
    }

    /// Loads the configuration, repeating until no file changed during the load.
    async fn read(&mut self) -> Result<Config, ConfigError> {
        loop {
            // On a blocking thread, so that a hung file system does not delay signals.
            let (file, overrides) = (self.file.clone(), self.overrides.clone());
            let files: Vec<PathBuf> = self.stamps.iter().map(|stamp| stamp.path.clone()).collect();
            self.stamps = stamp_files(files).await;
            let read = blocking(move || load(file.as_deref(), &overrides)).await;
            let config = match read {
                Ok(config) => config?,
                Err(panicked) => std::panic::resume_unwind(panicked.into_panic()),
            };
            let now = stamp_files(config.files.clone()).await;
            let is_new = self.stamps != now;
            self.stamps = now;
            if !is_new {
                return Ok(config);
            }
        }
    }
}

async fn stamp_files(files: Vec<PathBuf>) -> Vec<FileStamp> {
    let look = move || {
        let one = |path: PathBuf| FileStamp {
            metadata: stat(&path),
            path,
        };
        files.into_iter().map(one).collect()
    };
    blocking(look).await.unwrap_or_default()
}

fn stat(path: &Path) -> Option<(PathBuf, u64, u64, SystemTime)> {
    let real = path.canonicalize().ok()?;
    let metadata = real.metadata().ok()?;
    let modified = metadata.modified().ok()?;
    Some((real, metadata.ino(), metadata.len(), modified))
}
