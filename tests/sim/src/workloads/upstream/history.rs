//! The record of one key's fetches, writes and reads. All times are true times.

use std::{fmt, time::Duration};

use bytes::Bytes;
use holdfast_proto::{Revision, v1};

use crate::world::{Access, NodeId};

#[derive(Debug, Default)]
pub(super) struct KeyHistory {
    pub(super) fetches: Vec<Fetch>,
    /// Without those that are known not to have been applied.
    pub(super) writes: Vec<Write>,
    pub(super) reads: Vec<Read>,
}

/// One call to an upstream.
#[derive(Debug, Clone)]
pub(crate) struct Fetch {
    pub(crate) key: String,
    pub(crate) node: NodeId,
    pub(crate) role: Role,
    /// The revision that the node had applied when the call started.
    pub(crate) revision: Revision,
    pub(crate) start: Duration,
    /// `None` while the call is in flight.
    pub(crate) end: Option<Duration>,
    /// When the node had committed the response, or had given that up. Until then, reads can join.
    pub(crate) commit_end: Option<Duration>,
    pub(crate) response: Response,
}

/// A node's role in the key's shard when it called the upstream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    Leader { term: u64 },
    Failover,
    Follower,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Response {
    /// The value that was sent, or confirmed as not modified.
    Value(Bytes),
    NotFound,
    /// Also a call that is in flight or was cancelled.
    Failed,
}

/// A client's write. A bulk operation is recorded for each key that it covers.
#[derive(Debug, Clone)]
pub(super) struct Write {
    pub(super) change: Change,
    pub(super) start: Duration,
    pub(super) end: Duration,
    /// `None` if the outcome is unknown.
    pub(super) revision: Option<Revision>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Change {
    Set(Bytes),
    Delete,
    Invalidate,
}

/// A Get that its node answered or refused.
#[derive(Debug, Clone)]
pub(super) struct Read {
    /// The node whose replica answered, or else the one that was asked.
    pub(super) node: NodeId,
    pub(super) consistency: v1::Consistency,
    pub(super) mode: ReadMode,
    pub(super) start: Duration,
    pub(super) end: Duration,
    pub(super) access: Access,
    /// A revision that the answering replica had applied before the read, whichever that was.
    pub(super) applied: Revision,
    /// Whether the node was in failover mode throughout the read.
    pub(super) is_failing_over: bool,
    /// The answer and the revision that the response reflects, or the error's reason.
    pub(super) result: Result<(v1::Answer, Revision), String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReadMode {
    Plain,
    OnlyIfCached,
    AsyncMiss,
    NoCache,
    MaxAge(Duration),
}

impl Read {
    pub(super) fn answer(&self) -> Option<&v1::Answer> {
        self.result.as_ref().ok().map(|(answer, _)| answer)
    }
}

impl fmt::Display for Read {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (consistency, mode, node) = (self.consistency, self.mode, self.node);
        let (start, end, access) = (self.start, self.end, self.access);
        write!(
            f,
            "{consistency:?} {mode:?} read on n{node} ({access:?}) during {start:?}..{end:?}: "
        )?;
        match &self.result {
            Err(reason) => f.write_str(reason),
            Ok((answer, revision)) => write!(
                f,
                "{:?} `{}`, version {}, age {} ms, ttl {:?} ms, at revision {revision}",
                answer.state(),
                shown(answer.value.as_deref().unwrap_or_default()),
                answer.version,
                answer.age_ms,
                answer.ttl_ms,
            ),
        }
    }
}

impl fmt::Display for Response {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Value(body) => write!(f, "`{}`", shown(body)),
            Self::NotFound => f.write_str("not found"),
            Self::Failed => f.write_str("failed"),
        }
    }
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Set(value) => write!(f, "Set `{}`", shown(value)),
            Self::Delete => f.write_str("Delete"),
            Self::Invalidate => f.write_str("Invalidate"),
        }
    }
}

/// Formats a value without its padding.
fn shown(value: &[u8]) -> impl fmt::Display {
    value.trim_ascii_end().escape_ascii()
}
