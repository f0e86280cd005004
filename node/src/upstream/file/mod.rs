//! The `file` upstream: serves mounted files, such as a ConfigMap or a feed written by a sidecar.
//!
//! No key or symlink can lead out of the template's directory. Only regular files are read, in full
//! and off the async threads. A file that changes during the read is rejected:
//!
//! ```text
//! open ─► stat ─► read ─► stat again ─► value     (same inode, size and timestamps)
//! ```
//! A file replaced by rename is read in either its old or its new version. A file written in place
//! can look complete while its writer pauses. That partial content is served until the writer
//! closes the file and `changes` reports it.

mod beneath;
mod changes;

use std::{fs, io::Read as _, os::unix::fs::MetadataExt as _, path::Path, sync::Arc};

use futures::{
    future::BoxFuture,
    stream::{self, BoxStream, StreamExt as _},
};
use holdfast_proto::{Key, peer::Validators, v1::FailureClass};
use holdfast_raft::{Clock, task};
use rustix::io::Errno;
use tokio::sync::Semaphore;
use xxhash_rust::xxh3::xxh3_64;

use self::changes::TrackedFiles;
use super::{
    Bounds, CacheDirectives, ChangeEvent, Content, FetchFailed, FetchParams, Fetched,
    InvalidUpstream, Kind, Parts, Source,
    bodies::{BodyBudget, BodyWorkers, UNBUDGETED_BYTES},
    body,
    template::PathTemplate,
};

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

/// The configuration of a file upstream.
#[derive(Debug, Clone)]
pub struct FileSpec {
    pub path: PathTemplate,
    /// Defaults to a type derived from the file extension.
    pub content_type: Option<String>,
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
            threads: Arc::new(Semaphore::new(parts.limits.max_concurrent)),
            budget: parts.shared.body_budget(),
            workers: parts.shared.workers.clone(),
            clock: parts.shared.clock.clone(),
        }))
    }
}

impl FileSource {
    async fn read(&self, question: &FetchParams<'_>) -> Result<Fetched, FetchFailed> {
        let filled = self.spec.path.fill(question.key, question.captures);
        let path = filled.map_err(|reason| {
            tracing::debug!(%reason, "fetch refused");
            FailureClass::Refused
        })?;
        let content_type = self.content_type(&path);
        let asked_for = format!("{} {content_type}", path.display());
        let directory = self.spec.path.directory().to_owned();
        let opened = {
            let path = path.clone();
            self.off_thread(move || open_below(&directory, &path)).await
        };
        self.tracked.remember(question.key, path, &opened);
        let (file, stamp) = opened?;
        let validators = Validators {
            etag: stamp.to_text(),
            last_modified: String::new(),
            source: xxh3_64(asked_for.as_bytes()),
        };
        let content = match question.known {
            Some(known) if *known == validators => Content::Unchanged,
            _ => self.value(file, stamp, content_type).await?,
        };
        Ok(Fetched {
            content,
            said: CacheDirectives::default(),
            validators: (!self.is_recent(&stamp)).then_some(validators),
        })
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
        let modified_ms = u64::try_from(stamp.modified_ns / 1_000_000).unwrap_or(0);
        self.clock.wall_ms() < modified_ms.saturating_add(RECENT_MS)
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
    fn fetch<'a>(
        &'a self,
        question: FetchParams<'a>,
    ) -> BoxFuture<'a, Result<Fetched, FetchFailed>> {
        Box::pin(async move {
            let deadline = self.clock.deadline(self.spec.bounds.fetch_timeout);
            let fetched = deadline.limit(self.read(&question)).await;
            fetched.unwrap_or(Err(FailureClass::Timeout.into()))
        })
    }

    fn changes(&self) -> Option<BoxStream<'static, Key>> {
        let directory = self.spec.path.directory().to_owned();
        let tracked = self.tracked.clone();
        // The watcher starts when the stream is first polled.
        let changes = stream::once(async move { changes::of(directory, tracked) });
        Some(changes.flatten().boxed())
    }

    /// Only files that this instance has fetched are watched, so revalidation also restores watches.
    fn change_events(&self) -> Option<BoxStream<'static, ChangeEvent>> {
        let changes = self.changes()?.map(ChangeEvent::Changed);
        let subscribed = stream::iter([ChangeEvent::Subscribed]);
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
