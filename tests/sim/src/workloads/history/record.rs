//! The operations that clients observed, which are the input of the checker.

use std::time::Duration;

use bytes::Bytes;
use holdfast_proto::Revision;

use crate::world::{Moment, NodeId};

#[derive(Debug, Default)]
pub(super) struct History {
    pub(super) writes: Vec<Write>,
    pub(super) reads: Vec<Read>,
}

/// A write and all its retries.
#[derive(Debug)]
pub(super) struct Write {
    /// The session that received the response's token.
    pub(super) session: Option<usize>,
    pub(super) start: Moment,
    pub(super) outcome: Outcome,
    pub(super) changes: Vec<KeyWrite>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    Acknowledged { revision: Revision, end: Moment },
    NotApplied,
    Unknown,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct KeyWrite {
    pub(super) key: Bytes,
    /// `None` for a delete.
    pub(super) value: Option<String>,
    /// Conditions on the replaced state, implied by the request and its response.
    pub(super) replaces: Vec<Condition>,
}

/// A claim about the state of a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Condition {
    Exists(bool),
    Version(Revision),
    UnchangedSince(Revision),
    /// The value of a counter. An absent counter is 0.
    Number(i64),
}

#[derive(Debug)]
pub(super) struct Read {
    /// The session that received the response's token.
    pub(super) session: Option<usize>,
    pub(super) node: NodeId,
    pub(super) start: Moment,
    pub(super) end: Moment,
    pub(super) level: Level,
    pub(super) isolation: Isolation,
    /// The replica lag that the response stated.
    pub(super) lag: Option<Duration>,
    /// The revision that the response claims to reflect, or 0.
    pub(super) revision: Revision,
    pub(super) results: Vec<KeyRead>,
}

/// The consistency level of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Level {
    Local,
    Session,
    Bounded(Duration),
    Linearizable,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Isolation {
    /// Each key is read by itself.
    PerKey,
    /// No transaction is visible in part.
    Atomic,
    /// All keys are read at exactly the stated revision.
    Snapshot,
}

#[derive(Debug)]
pub(super) struct KeyRead {
    pub(super) key: Bytes,
    pub(super) found: Found,
    /// The revision that the request's session token required in the key's shard, or 0.
    pub(super) required: Revision,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Found {
    Miss,
    Value(Revision, String),
    /// A failed conditional Set reports only the version.
    Version(Revision),
}

impl Found {
    /// Returns the version, which is 0 for a miss.
    pub(crate) fn version(&self) -> Revision {
        match self {
            Self::Miss => 0,
            Self::Value(version, _) | Self::Version(version) => *version,
        }
    }

    /// Returns the value of a counter that exists.
    pub(crate) fn number(&self) -> Option<i64> {
        match self {
            Self::Value(_, value) => value.parse().ok(),
            Self::Miss | Self::Version(_) => None,
        }
    }
}
