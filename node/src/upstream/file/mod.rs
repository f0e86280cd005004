//! The upstream `file`: values that are mounted files, as those of a ConfigMap or of a feed that a
//! sidecar writes.
//!
//! Promises that no key and no link leads out of the template's directory; that only regular files
//! are read, whole and off the async threads; and that a file which changes meanwhile is not taken:
//!
//! ```text
//! open ─► how it is ─► read ─► is it still so? ─► a value     (size and time of change, of the same inode)
//! ```
//! A file that is renamed into its place is read as it was before or as it is after. One that is
//! written in place may pause half-way and look whole: it is taken so until it is closed, which
//! `changes` tells. Must never know who mounts what.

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

use self::changes::Asked;
use super::{
    Bounds, ChangeEvent, Content, FetchFailed, Fetched, InvalidUpstream, Kind, Parts, Question,
    Said, Source,
    bodies::{ROOM_FREE_BYTES, Room, Workers},
    body,
};
use crate::upstream::template::PathTemplate;

/// What a file holds whose name ends so, where nothing else is said.
const CONTENT_TYPES: [(&str, &str); 7] = [
    ("csv", "text/csv"),
    ("html", "text/html"),
    ("json", "application/json"),
    ("txt", "text/plain"),
    ("xml", "application/xml"),
    ("yaml", "application/yaml"),
    ("yml", "application/yaml"),
];
/// A file may change twice within the same tick of its file system's clock, and look the same. So
/// young a one is read again the next time, whatever it looks like.
const YOUNG_MS: u64 = 2_000;

/// What the configuration says of a file upstream.
#[derive(Debug, Clone)]
pub struct FileSpec {
    pub path: PathTemplate,
    /// Else by the ending of the name.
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

/// Files below one directory.
#[derive(Debug)]
struct Files {
    spec: FileSpec,
    asked: Arc<Asked>,
    /// Threads that work for this upstream: one that hangs, as a network file system may, is not given up.
    threads: Arc<Semaphore>,
    room: Room,
    workers: Workers,
    clock: Clock,
}

/// What changes with a file's content.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Stamp {
    inode: u64,
    bytes: u64,
    modified_ns: i128,
    /// Also set by who sets the time above.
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
        Ok(Arc::new(Files {
            spec: self.clone(),
            asked: Arc::default(),
            threads: Arc::new(Semaphore::new(parts.limits.max_concurrent)),
            room: Room::default(),
            workers: parts.shared.workers.clone(),
            clock: parts.shared.clock.clone(),
        }))
    }
}

impl Files {
    async fn read(&self, question: &Question<'_>) -> Result<Fetched, FetchFailed> {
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
        self.asked.remember(question.key, path, &opened);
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
            said: Said::default(),
            validators: (!self.is_young(&stamp)).then_some(validators),
        })
    }

    async fn value(
        &self,
        file: fs::File,
        stamp: Stamp,
        content_type: String,
    ) -> Result<Content, FetchFailed> {
        if stamp.bytes > self.spec.bounds.max_body_bytes {
            return Err(FailureClass::TooLarge.into());
        }
        let held = match stamp.bytes > ROOM_FREE_BYTES {
            true => self.room.hold(stamp.bytes).await,
            false => None,
        };
        let body = self.off_thread(move || read_whole(file, stamp)).await?;
        let work = move || {
            let _held = held;
            body::value(body.into(), content_type, &[])
        };
        let worked = self.workers.run(stamp.bytes, work).await;
        Ok(Content::Value(
            worked.unwrap_or(Err(FailureClass::Malformed))?,
        ))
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

    fn is_young(&self, stamp: &Stamp) -> bool {
        let modified_ms = u64::try_from(stamp.modified_ns / 1_000_000).unwrap_or(0);
        self.clock.wall_ms() < modified_ms.saturating_add(YOUNG_MS)
    }

    async fn off_thread<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, FetchFailed> + Send + 'static,
    ) -> Result<T, FetchFailed> {
        // Never closed. Held by the thread, which goes on when nobody waits for it any more.
        let place = self.threads.clone().acquire_owned().await.ok();
        let worked = task::blocking(move || {
            let _place = place;
            work()
        });
        let result = worked.await.unwrap_or(Err(FailureClass::Incomplete.into()));
        result.map_err(with_cause)
    }
}

impl Source for Files {
    fn fetch<'a>(&'a self, question: Question<'a>) -> BoxFuture<'a, Result<Fetched, FetchFailed>> {
        Box::pin(async move {
            let deadline = self.clock.deadline(self.spec.bounds.fetch_timeout);
            let fetched = deadline.limit(self.read(&question)).await;
            fetched.unwrap_or(Err(FailureClass::Timeout.into()))
        })
    }

    fn changes(&self) -> Option<BoxStream<'static, Key>> {
        let directory = self.spec.path.directory().to_owned();
        let asked = self.asked.clone();
        // The watcher starts when the stream is first polled.
        Some(
            stream::once(async move { changes::of(directory, asked) })
                .flatten()
                .boxed(),
        )
    }

    /// Only files that this instance has fetched are watched, so revalidation also restores watches.
    fn change_events(&self) -> Option<BoxStream<'static, ChangeEvent>> {
        let changes = self.changes()?.map(ChangeEvent::Changed);
        Some(
            stream::iter([ChangeEvent::Subscribed])
                .chain(changes)
                .boxed(),
        )
    }
}

impl Stamp {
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

/// Links are followed as long as they stay below the directory, as those of a Kubernetes volume do; the
/// kernel sees to it at each step, so that nobody can swap one in between. Never waits: not for who
/// writes into a pipe.
fn open_below(directory: &Path, path: &Path) -> Result<(fs::File, Stamp), FetchFailed> {
    // Without it there is no saying which files there are.
    let directory = beneath::open_directory(directory).map_err(|_| FailureClass::Connect)?;
    let opened = beneath::open_file(&directory, path);
    let file = fs::File::from(opened.map_err(failed)?);
    let stamp = Stamp::of(&file)?;
    Ok((file, stamp))
}

fn read_whole(file: fs::File, stamp: Stamp) -> Result<Vec<u8>, FetchFailed> {
    let mut body = Vec::with_capacity(usize::try_from(stamp.bytes).unwrap_or(0));
    let read = (&file).take(stamp.bytes + 1).read_to_end(&mut body);
    let is_whole = read.is_ok_and(|bytes| bytes as u64 == stamp.bytes);
    match is_whole && Stamp::of(&file)? == stamp {
        true => Ok(body),
        false => Err(FailureClass::Incomplete.into()),
    }
}

/// As HTTP would say it.
fn failed(error: Errno) -> FetchFailed {
    match error {
        Errno::NOENT | Errno::NOTDIR | Errno::NAMETOOLONG => FetchFailed::NOT_FOUND,
        Errno::ACCESS | Errno::PERM => FetchFailed {
            class: FailureClass::Status,
            status: 403,
            retry_after: None,
        },
        // A link that leads out, or round and round.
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
