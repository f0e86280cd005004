//! The `file` upstream: serves mounted files, such as a ConfigMap or a feed written by a sidecar.
//!
//! No key or symlink can lead out of the template's directory. Only regular files are read, in full
//! and off the async threads. A file that changes during the read is rejected:
//!
//! ```text
//! open ─► stat ─► read ─► stat again ─► value     (same inode, size and timestamps)
//! ```
//! A file replaced by rename is read in either its old or its new version. A file written in place
//! can look complete while its writer pauses, so it is neither read nor reported as changed until
//! the writer closes it.

mod beneath;
mod changes;
mod writers;

use std::{
    fs, io::Read as _, os::unix::fs::MetadataExt as _, path::Path, sync::Arc, time::Duration,
};

use futures::{
    StreamExt as _,
    future::BoxFuture,
    stream::{self, BoxStream},
};
use holdfast_proto::{Key, peer::Validators, v1::FailureClass};
use holdfast_runtime::{
    clock::{Clock, Deadline},
    task,
};
use rustix::io::Errno;
use tokio::sync::Semaphore;
use xxhash_rust::xxh3::xxh3_64;

use self::{
    changes::{FileState, TrackedFiles},
    writers::Writers,
};
use super::{
    Bounds, CacheDirectives, Content, FetchFailed, FetchParams, Fetched, InvalidUpstream, Kind,
    Parts, Source, UpstreamEvent,
    bodies::{BodyBudget, BodyWorkers, UNBUDGETED_BYTES},
    body,
    template::PathTemplate,
};
use crate::SourceChanges;

/// Maximum number of watched directories. The periodic scan covers the rest.
pub(super) const DIRECTORIES_MAX: usize = 1_000;

/// Default content types by file extension.
const CONTENT_TYPES: [(&str, &str); 7] = [
    ("csv", "text/csv"),
    ("html", "text/html"),
    ("json", "application/json"),
    ("txt", "text/plain"),
    ("xml", "application/xml"),
    ("yaml", "application/yaml"),
    ("yml", "application/yaml"),
];
/// A file can change twice within one tick of the file system's clock and keep its stamp. A file
/// younger than this therefore gets no validators, so the next fetch reads it again.
const RECENT_MS: u64 = 2_000;
/// How often a fetch looks whether the writer has finished.
const WRITER_POLL: Duration = Duration::from_millis(25);

/// The configuration of a file upstream.
#[derive(Debug, Clone)]
pub struct FileSpec {
    pub path: PathTemplate,
    /// Defaults to a type derived from the file extension.
    pub content_type: Option<String>,
    /// How long to wait for the writer of a file to close it.
    pub close_timeout: Duration,
    pub bounds: Bounds,
}

/// Why a file upstream cannot be built.
#[derive(Debug, thiserror::Error)]
pub enum InvalidFile {
    #[error(
        "file upstreams need Linux 5.6 or later to keep links within their directory (openat2: {0})"
    )]
    NoOpenat2(Errno),
}

/// Reads files below one directory.
#[derive(Debug)]
struct FileSource {
    spec: FileSpec,
    tracked: Arc<TrackedFiles>,
    writers: Arc<Writers>,
    /// Bounds this upstream's blocking threads. One that hangs, as on a network mount, keeps its permit.
    threads: Arc<Semaphore>,
    budget: BodyBudget,
    workers: BodyWorkers,
    clock: Clock,
}

/// File metadata that changes with the content.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct FileStamp {
    inode: u64,
    bytes: u64,
    modified_ns: i128,
    /// The ctime, which changes even if a writer sets the mtime back.
    changed_ns: i128,
}

impl FileSpec {
    pub const CLOSE_TIMEOUT: Duration = Duration::from_secs(60);
}

impl Kind for FileSpec {
    fn name(&self) -> &'static str {
        "file"
    }

    fn bounds(&self) -> Bounds {
        self.bounds
    }

    fn captures(&self) -> Vec<(String, usize)> {
        vec![("path".to_owned(), self.path.captures_max())]
    }

    fn build(&self, parts: Parts<'_>) -> Result<Arc<dyn Source>, InvalidUpstream> {
        beneath::check_support().map_err(InvalidFile::NoOpenat2)?;
        Ok(Arc::new(FileSource {
            spec: self.clone(),
            tracked: Arc::default(),
            writers: Arc::new(Writers::new(self.close_timeout, parts.shared.clock.clone())),
            threads: Arc::new(Semaphore::new(parts.limits.max_concurrent)),
            budget: parts.shared.body_budget(),
            workers: parts.shared.workers.clone(),
            clock: parts.shared.clock.clone(),
        }))
    }
}

impl FileSource {
    async fn read(
        &self,
        params: &FetchParams<'_>,
        patience: &Deadline,
    ) -> Result<Fetched, FetchFailed> {
        let filled = self.spec.path.fill(params.key, params.captures);
        let path = filled.map_err(|reason| {
            tracing::debug!(%reason, "fetch refused");
            FailureClass::Refused
        })?;
        let content_type = self.content_type(&path);
        let asked_for = format!("{} {content_type}", path.display());
        let (file, stamp) = self.open_finished(params.key, &path, patience).await?;
        let validators = Validators {
            etag: stamp.to_text(),
            last_modified: String::new(),
            source: xxh3_64(asked_for.as_bytes()),
        };
        let content = match params.known {
            Some(known) if *known == validators => Content::Unchanged,
            _ => self.value(file, stamp, content_type).await?,
        };
        Ok(Fetched {
            content,
            http_directives: None,
            said: CacheDirectives::default(),
            validators: (!self.is_recent(&stamp)).then_some(validators),
        })
    }

    /// Opens a file once no writer is at work on it. Waits for that until `patience` ends.
    async fn open_finished(
        &self,
        key: &Key,
        path: &Path,
        patience: &Deadline,
    ) -> Result<(fs::File, FileStamp), FetchFailed> {
        let mut previous = None;
        loop {
            let (directory, below) = (self.spec.path.directory().to_owned(), path.to_owned());
            let writers = self.writers.clone();
            let opened = self
                .off_thread(move || open_if_finished(&directory, &below, &writers))
                .await;
            if let Some(state) = FileState::of(&opened) {
                self.tracked.remember(key, path.to_owned(), state);
            }
            match opened? {
                // A truncation is visible before its event, so an empty file gets a second look.
                Some((_, stamp))
                    if stamp.bytes == 0
                        && previous != Some(stamp)
                        && patience.left() > WRITER_POLL =>
                {
                    previous = Some(stamp)
                }
                Some(finished) => return Ok(finished),
                None if patience.left() > WRITER_POLL => previous = None,
                None => {
                    let cause = "the file is still open for writing; replace files by rename, or lower `close_timeout`";
                    return Err(FetchFailed::from(FailureClass::Incomplete).because(cause));
                }
            }
            tokio::time::sleep(WRITER_POLL).await;
        }
    }

    async fn value(
        &self,
        file: fs::File,
        stamp: FileStamp,
        content_type: String,
    ) -> Result<Content, FetchFailed> {
        if stamp.bytes > self.spec.bounds.max_body_bytes {
            return Err(FailureClass::TooLarge.into());
        }
        let held = if stamp.bytes > UNBUDGETED_BYTES {
            self.budget.reserve(stamp.bytes).await
        } else {
            None
        };
        let body = self.off_thread(move || read_whole(file, stamp)).await?;
        let work = move || {
            let _held = held;
            body::value(body.into(), content_type, &[])
        };
        let worked = self.workers.run(stamp.bytes, work).await;
        let value = worked.unwrap_or(Err(FailureClass::Malformed))?;
        Ok(Content::Value(value))
    }

    fn content_type(&self, path: &Path) -> String {
        if let Some(content_type) = &self.spec.content_type {
            return content_type.clone();
        }
        let ending = path.extension().unwrap_or_default();
        let known = CONTENT_TYPES
            .iter()
            .find(|(own, _)| ending.eq_ignore_ascii_case(own));
        known.map_or_else(String::new, |(_, content_type)| (*content_type).to_owned())
    }

    fn is_recent(&self, stamp: &FileStamp) -> bool {
        self.clock.wall_ms() < stamp.modified_ms().saturating_add(RECENT_MS)
    }

    async fn off_thread<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, FetchFailed> + Send + 'static,
    ) -> Result<T, FetchFailed> {
        // Never closed. The thread holds the permit because it outlives a cancelled fetch.
        let place = self.threads.clone().acquire_owned().await.ok();
        let worked = task::blocking(move || {
            let _place = place;
            work()
        });
        let result = worked.await.unwrap_or(Err(FailureClass::Incomplete.into()));
        result.map_err(with_cause)
    }
}

impl Source for FileSource {
    fn fetch<'a>(&'a self, params: FetchParams<'a>) -> BoxFuture<'a, Result<Fetched, FetchFailed>> {
        Box::pin(async move {
            let deadline = self.clock.deadline(self.spec.bounds.time_limit());
            // Leave time to read the file after waiting for its writer.
            let patience = self.clock.deadline(self.spec.bounds.fetch_timeout / 2);
            let fetched = deadline.limit(self.read(&params, &patience)).await;
            fetched.unwrap_or(Err(FailureClass::Timeout.into()))
        })
    }

    fn changes(&self) -> &dyn SourceChanges {
        self
    }
}

impl SourceChanges for FileSource {
    /// Only files that this instance has fetched are watched, so revalidation also restores watches.
    fn events(&self) -> Option<BoxStream<'static, UpstreamEvent>> {
        let directory = self.spec.path.directory().to_owned();
        let (tracked, writers) = (self.tracked.clone(), self.writers.clone());
        // The watcher starts when the stream is first polled.
        let changes = stream::once(async move { changes::of(directory, tracked, writers) });
        let changes = changes.flatten().map(UpstreamEvent::Changed);
        let subscribed = stream::iter([UpstreamEvent::Subscribed]);
        Some(subscribed.chain(changes).boxed())
    }
}

impl FileStamp {
    fn of(file: &fs::File) -> Result<Self, FetchFailed> {
        let is = file.metadata().map_err(|_| FailureClass::Incomplete)?;
        if !is.is_file() {
            return Err(FailureClass::Malformed.into());
        }
        Ok(Self {
            inode: is.ino(),
            bytes: is.len(),
            modified_ns: i128::from(is.mtime()) * 1_000_000_000 + i128::from(is.mtime_nsec()),
            changed_ns: i128::from(is.ctime()) * 1_000_000_000 + i128::from(is.ctime_nsec()),
        })
    }

    fn modified_ms(self) -> u64 {
        u64::try_from(self.modified_ns / 1_000_000).unwrap_or(0)
    }

    fn to_text(self) -> String {
        format!(
            "{:x}-{:x}-{:x}-{:x}",
            self.inode, self.bytes, self.modified_ns, self.changed_ns
        )
    }
}

/// Opens `path`, following symlinks only while they stay below `directory`, as in a Kubernetes
/// volume. The kernel checks every step, so swapping a link cannot race the check. Never blocks,
/// even on a pipe.
fn open_below(directory: &Path, path: &Path) -> Result<(fs::File, FileStamp), FetchFailed> {
    // A missing directory is an unreachable upstream, not a missing key.
    let directory = beneath::open_directory(directory).map_err(|_| FailureClass::Connect)?;
    let opened = beneath::open_file(&directory, path);
    let file = fs::File::from(opened.map_err(failed)?);
    let stamp = FileStamp::of(&file)?;
    Ok((file, stamp))
}

/// Opens like [`open_below`], but returns `None` while a writer is at work on the file.
fn open_if_finished(
    directory: &Path,
    path: &Path,
    writers: &Writers,
) -> Result<Option<(fs::File, FileStamp)>, FetchFailed> {
    let full = directory.join(path);
    let opened = open_below(directory, path);
    if let (Err(FetchFailed::NOT_FOUND), Some(parent)) = (&opened, full.parent()) {
        // The file may be created in place later.
        writers.watch(parent);
    }
    let (file, stamp) = opened?;
    // If the stamp has changed, the writer closed the file only after it was taken.
    let is_unfinished = writers.is_unfinished(&full, &stamp) || FileStamp::of(&file)? != stamp;
    Ok((!is_unfinished).then_some((file, stamp)))
}

fn read_whole(file: fs::File, stamp: FileStamp) -> Result<Vec<u8>, FetchFailed> {
    let mut body = Vec::with_capacity(usize::try_from(stamp.bytes).unwrap_or(0));
    let read = (&file).take(stamp.bytes + 1).read_to_end(&mut body);
    let is_whole = read.is_ok_and(|bytes| bytes as u64 == stamp.bytes);
    if is_whole && FileStamp::of(&file)? == stamp {
        Ok(body)
    } else {
        Err(FailureClass::Incomplete.into())
    }
}

/// Maps an OS error to its closest HTTP equivalent.
fn failed(error: Errno) -> FetchFailed {
    match error {
        Errno::NOENT | Errno::NOTDIR | Errno::NAMETOOLONG => FetchFailed::NOT_FOUND,
        Errno::ACCESS | Errno::PERM => FetchFailed::from_status(403, None),
        // A symlink that escapes or loops.
        Errno::XDEV | Errno::LOOP => FailureClass::Redirect.into(),
        // A socket.
        Errno::NXIO => FailureClass::Malformed.into(),
        _ => FailureClass::Incomplete.into(),
    }
}

/// Explains a failure to open or read a file in file system terms.
fn with_cause(failed: FetchFailed) -> FetchFailed {
    failed.because(match (failed.class, failed.status) {
        (FailureClass::Connect, _) => "the directory does not exist or cannot be opened",
        (FailureClass::Status, 404) => "no such file",
        (FailureClass::Status, _) => "permission denied",
        (FailureClass::Redirect, _) => "a symbolic link loops or leads out of the directory",
        (FailureClass::Malformed, _) => "not a regular file",
        _ => "reading the file failed, or it changed while being read",
    })
}
