//! The errors of reads, writes and membership changes, with one enum per operation. Each tells
//! whether the operation may have taken effect. The server maps them to API errors.

use std::{io, time::Duration};

use holdfast_proto::{Revision, ShardId, reason};
pub(crate) use holdfast_store::storage::invalid_data;

/// The reason a write returned no outcome.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WriteError {
    #[error("the shard has no leader")]
    NoLeader,
    #[error("the leader cannot reach a quorum")]
    NoQuorum,
    #[error("this node is not the shard's leader")]
    NotLeader { leader: Option<u64> },
    #[error("the leader cannot be reached")]
    Unreachable,
    #[error("too many writes are queued")]
    Overloaded,
    #[error(
        "a voter's disk is at its limit and eviction cannot free space; delete keys, raise `storage.max_bytes`, or give a policy `eviction: all`"
    )]
    DiskFull,
    #[error("the deadline passed before the write left this node")]
    DeadlineBefore,
    #[error("the deadline passed while the write was in flight")]
    DeadlineAfter,
    #[error("this node is stopping")]
    Stopped,
    #[error("the outcome of the write is unknown: {0}")]
    Unknown(String),
    #[error("{message}")]
    Remote {
        reason: String,
        message: String,
        not_applied: bool,
        leader: Option<u64>,
    },
}

impl WriteError {
    /// The leader's refusal of a value at the quota of its key's class.
    pub(crate) fn quota_exceeded() -> Self {
        Self::Remote {
            reason: reason::DISK_FULL.into(),
            message: "the key's policy has reached its `max_bytes` and has nothing to evict; delete keys, raise `max_bytes`, or set `eviction: all`".into(),
            not_applied: true,
            leader: None,
        }
    }

    /// Returns true if the write certainly was not, and will not be, applied.
    pub fn not_applied(&self) -> bool {
        match self {
            Self::DeadlineAfter | Self::Unknown(_) => false,
            Self::Remote { not_applied, .. } => *not_applied,
            Self::NoLeader
            | Self::NoQuorum
            | Self::NotLeader { .. }
            | Self::Unreachable
            | Self::Overloaded
            | Self::DiskFull
            | Self::DeadlineBefore
            | Self::Stopped => true,
        }
    }

    pub fn reason(&self) -> &str {
        match self {
            Self::NoLeader | Self::NotLeader { .. } | Self::Unreachable => reason::NO_LEADER,
            Self::NoQuorum | Self::Unknown(_) => reason::NO_QUORUM,
            Self::Overloaded => reason::OVERLOADED,
            Self::DiskFull => reason::DISK_FULL,
            Self::DeadlineBefore | Self::DeadlineAfter => reason::DEADLINE,
            Self::Stopped => reason::NOT_READY,
            Self::Remote { reason, .. } => reason,
        }
    }

    pub fn leader(&self) -> Option<u64> {
        match self {
            Self::NotLeader { leader } | Self::Remote { leader, .. } => *leader,
            _ => None,
        }
    }
}

/// The reason a replica cannot serve a read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    #[error("the shard has no leader")]
    NoLeader,
    #[error("the leader cannot reach a quorum")]
    NoQuorum,
    #[error("this replica is at revision {applied}, but the session has seen {wanted}")]
    Behind { applied: Revision, wanted: Revision },
    #[error("{}", too_old(*.lag, *.most))]
    TooOld {
        /// `None` if the replica was never confirmed current.
        lag: Option<Duration>,
        most: Duration,
    },
    #[error("{}", other_epoch(*.token, *.cluster))]
    TokenEpoch { token: u64, cluster: u64 },
    #[error(
        "the session token has seen revision {wanted} of shard {shard}, which is only at {applied}"
    )]
    TokenAhead {
        shard: ShardId,
        applied: Revision,
        wanted: Revision,
    },
    #[error("too many reads are queued")]
    Overloaded,
    #[error("the deadline passed")]
    Deadline,
}

fn too_old(lag: Option<Duration>, most: Duration) -> String {
    let most = most.as_millis();
    match lag {
        Some(lag) => format!(
            "this replica was last confirmed current {} ms ago, but max_staleness is {most} ms",
            lag.as_millis()
        ),
        None => {
            format!("this replica has not yet been confirmed current; max_staleness is {most} ms")
        }
    }
}

/// A restore only raises the epoch, so a token from a later epoch is from another cluster.
fn other_epoch(token: u64, cluster: u64) -> String {
    let whose = if token < cluster {
        "it was issued before this cluster was restored, or by another cluster"
    } else {
        "it was issued by another cluster"
    };
    format!("the token is from epoch {token}, but this cluster is in epoch {cluster}: {whose}")
}

/// The reason a membership change did not complete.
#[derive(Debug, thiserror::Error)]
pub enum ChangeError {
    #[error("there is no member `{0}`")]
    NoMember(String),
    #[error("{0}")]
    Refused(String),
    #[error("{message}")]
    Remote { reason: String, message: String },
    #[error(transparent)]
    Write(#[from] WriteError),
    #[error("the change is still in progress on some shards; repeat the command to wait for it")]
    Unfinished,
}

impl ChangeError {
    pub fn reason(&self) -> &str {
        match self {
            Self::NoMember(_) => reason::NO_MEMBER,
            Self::Refused(_) => reason::MEMBERSHIP,
            Self::Remote { reason, .. } => reason,
            Self::Write(error) => error.reason(),
            Self::Unfinished => reason::DEADLINE,
        }
    }
}

/// The reason one key of a batch was not read.
#[derive(Debug, thiserror::Error)]
pub enum ReadManyError {
    #[error("the requested size limit was reached before this value")]
    OverBound,
    #[error(transparent)]
    Disk(#[from] io::Error),
}
