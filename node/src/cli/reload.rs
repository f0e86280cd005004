//! What a node was configured from, read again on SIGHUP and when one of its files is another.
//!
//! Promises that what is wrong is told once and tried again by itself, and that what was written
//! while it was read is read again. Must never know what of it takes effect without a restart.

use std::{
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use holdfast_raft::task::{self, blocking};
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::{
    cli::process::{Failure, load},
    config::{Config, ConfigError, Overrides},
    server::StartError,
};

/// How often the files of a configuration are looked at.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// And what could not be read is read again after so many looks.
const RETRY_LOOKS: u32 = 5;

/// What a node was configured from, to be read again.
pub(crate) struct Source {
    file: Option<PathBuf>,
    overrides: Overrides,
    hangup: Signal,
    /// How the files were before they were last read.
    seen: Vec<Seen>,
    /// Why that was for nothing: it is tried again by itself, since a file that was missing may come.
    failed: Option<String>,
}

/// A file by what changes when its content does, be it by a rename or a link that is swapped, as
/// Kubernetes does it.
#[derive(Debug, PartialEq, Eq)]
struct Seen {
    path: PathBuf,
    /// `None` if it is not there.
    is: Option<(PathBuf, u64, u64, SystemTime)>,
}

impl Source {
    /// Together with the configuration that it has now.
    pub(crate) async fn load(
        file: Option<PathBuf>,
        overrides: Overrides,
    ) -> Result<(Self, Config), Failure> {
        let mut source = Self {
            file,
            overrides,
            hangup: signal(SignalKind::hangup()).map_err(Failure::Signals)?,
            seen: Vec::new(),
            failed: None,
        };
        let config = source.read().await.map_err(StartError::from)?;
        Ok((source, config))
    }

    /// Resolves on SIGHUP, or when one of the files is another; then what there is to read. What is
    /// still wrong in the same way is told once.
    pub(crate) async fn changed(&mut self) -> Result<Config, ConfigError> {
        let mut every = task::every(LOOK_EVERY);
        let mut looks = 0u32;
        loop {
            let asked = tokio::select! {
                _ = self.hangup.recv() => true,
                _ = every.tick() => false,
            };
            looks = looks.wrapping_add(1);
            let again = self.failed.is_some() && looks.is_multiple_of(RETRY_LOOKS);
            if !asked && !again && !self.is_changed().await {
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
                    if asked || !is_known {
                        return Err(error);
                    }
                }
            }
        }
    }

    async fn is_changed(&self) -> bool {
        look_at(self.seen.iter().map(|seen| seen.path.clone()).collect()).await != self.seen
    }

    /// What was written while it was read is read again.
    async fn read(&mut self) -> Result<Config, ConfigError> {
        loop {
            // Off this thread: a file system that hangs must not keep signals waiting.
            let (file, overrides) = (self.file.clone(), self.overrides.clone());
            let files: Vec<PathBuf> = self.seen.iter().map(|seen| seen.path.clone()).collect();
            self.seen = look_at(files).await;
            let read = blocking(move || load(file.as_deref(), &overrides)).await;
            let config = match read {
                Ok(config) => config?,
                Err(panicked) => std::panic::resume_unwind(panicked.into_panic()),
            };
            let now = look_at(config.files.clone()).await;
            let is_new = self.seen != now;
            self.seen = now;
            if !is_new {
                return Ok(config);
            }
        }
    }
}

/// How they are.
async fn look_at(files: Vec<PathBuf>) -> Vec<Seen> {
    let look = move || {
        let one = |path: PathBuf| Seen {
            is: seen(&path),
            path,
        };
        files.into_iter().map(one).collect()
    };
    blocking(look).await.unwrap_or_default()
}

fn seen(path: &Path) -> Option<(PathBuf, u64, u64, SystemTime)> {
    let real = path.canonicalize().ok()?;
    let metadata = real.metadata().ok()?;
    let modified = metadata.modified().ok()?;
    Some((real, metadata.ino(), metadata.len(), modified))
}
