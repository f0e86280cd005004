//! The protocol-independent error of a request: a reason, its code, a message and metadata. Each
//! front end translates it.
//!
//! An error carries what the client can act on: the field, the leader, whether a write was applied,
//! and when to retry. A client's mistake is never INTERNAL. Of an upstream's failure it reveals
//! only the upstream's name, the failure class and the status.

mod status;

use std::{borrow::Cow, collections::HashMap, io, time::Duration};

use holdfast_proto::{
    InvalidKey, InvalidToken, ShardId,
    reason::{self, REASONS},
    v1::{FailureClass, KeyError},
};
use holdfast_raft::{ReadError, WriteError};

pub use self::status::{REASON_TRAILER, error_of};

/// The metadata keys that an error can carry.
pub(crate) const METADATA: [&str; 9] = [
    reason::FIELD,
    reason::LEADER,
    reason::APPLIED,
    reason::UPSTREAM,
    reason::CLASS,
    reason::STATUS,
    reason::VERSION,
    reason::OLDEST,
    reason::LEADERLESS_MS,
];

/// A status code, numbered like `google.rpc.Code`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Code {
    Ok = 0,
    Cancelled = 1,
    Unknown = 2,
    InvalidArgument = 3,
    DeadlineExceeded = 4,
    NotFound = 5,
    AlreadyExists = 6,
    PermissionDenied = 7,
    ResourceExhausted = 8,
    FailedPrecondition = 9,
    Aborted = 10,
    OutOfRange = 11,
    Unimplemented = 12,
    Internal = 13,
    Unavailable = 14,
    DataLoss = 15,
    Unauthenticated = 16,
}

/// Default retry delays in milliseconds, close to how long each condition usually lasts: 300 ms for
/// an election, seconds for a compaction that frees disk space.
const RETRY_DELAYS_MS: [(&str, u64); 10] = [
    (reason::RATE_LIMITED, 100),
    (reason::NO_LEADER, 300),
    (reason::NO_QUORUM, 500),
    (reason::BEHIND, 100),
    (reason::UPSTREAM_FAILED, 1000),
    (reason::OVERLOADED, 100),
    (reason::DISK_FULL, 5000),
    (reason::NOT_READY, 500),
    (reason::ACCESS_CHANGED, 100),
    (reason::MEMBERSHIP, 1000),
];

/// The error of one request, boxed to keep results small.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{}", .0.message)]
pub struct Error(Box<Details>);

/// The contents of an [`Error`], for front ends to translate.
#[derive(Debug, Clone)]
pub struct Details {
    pub reason: Cow<'static, str>,
    pub message: String,
    pub metadata: HashMap<&'static str, String>,
    pub retry_after: Option<Duration>,
}

/// An upstream failure that leaves a read with no acceptable value.
#[derive(Debug, Clone, Copy)]
pub struct UpstreamFailure<'a> {
    pub upstream: &'a str,
    pub class: FailureClass,
    pub status: u32,
    /// The time until the next fetch of this key, if known.
    pub next_attempt: Option<Duration>,
    /// Whether a value is stored that the read does not accept, for example because of its age.
    pub has_value: bool,
}

impl Code {
    /// Returns the name that metrics and clients use.
    pub fn name(self) -> &'static str {
        match self {
            Self::Ok => "OK",
            Self::Cancelled => "CANCELLED",
            Self::Unknown => "UNKNOWN",
            Self::InvalidArgument => "INVALID_ARGUMENT",
            Self::DeadlineExceeded => "DEADLINE_EXCEEDED",
            Self::NotFound => "NOT_FOUND",
            Self::AlreadyExists => "ALREADY_EXISTS",
            Self::PermissionDenied => "PERMISSION_DENIED",
            Self::ResourceExhausted => "RESOURCE_EXHAUSTED",
            Self::FailedPrecondition => "FAILED_PRECONDITION",
            Self::Aborted => "ABORTED",
            Self::OutOfRange => "OUT_OF_RANGE",
            Self::Unimplemented => "UNIMPLEMENTED",
            Self::Internal => "INTERNAL",
            Self::Unavailable => "UNAVAILABLE",
            Self::DataLoss => "DATA_LOSS",
            Self::Unauthenticated => "UNAUTHENTICATED",
        }
    }
}

impl Error {
    pub fn new(reason: impl Into<Cow<'static, str>>, message: impl Into<String>) -> Self {
        let reason = reason.into();
        let wait = RETRY_DELAYS_MS.iter().find(|(waits, _)| *waits == reason);
        let retry_after = wait.map(|(_, wait)| Duration::from_millis(*wait));
        Self(Box::new(Details {
            reason,
            message: message.into(),
            metadata: HashMap::new(),
            retry_after,
        }))
    }

    /// Creates an error for an invalid request field.
    pub fn field(field: &'static str, message: impl std::fmt::Display) -> Self {
        Self::new(reason::INVALID_FIELD, format!("{field}: {message}")).with(reason::FIELD, field)
    }

    pub fn not_built(field: &'static str) -> Self {
        Self::new(
            reason::NOT_BUILT,
            format!("{field}: not supported by this version"),
        )
        .with(reason::FIELD, field)
    }

    pub fn too_large(field: &'static str, message: impl std::fmt::Display) -> Self {
        Self::new(reason::TOO_LARGE, format!("{field}: {message}")).with(reason::FIELD, field)
    }

    pub fn key(field: &'static str, invalid: InvalidKey) -> Self {
        Self::field(field, invalid)
    }

    pub fn conflict(version: u64) -> Self {
        let message = match version {
            0 => "the condition failed: the key has no servable value".to_owned(),
            version => format!("the condition failed: the key's version is {version}"),
        };
        Self::new(reason::VERSION_CONFLICT, message)
            .with(reason::VERSION, version)
            .not_applied()
    }

    pub fn upstream_failed(failure: UpstreamFailure<'_>) -> Self {
        let UpstreamFailure {
            upstream,
            class,
            status,
            next_attempt,
            has_value,
        } = failure;
        let name = class.as_str_name();
        let class = name.strip_prefix("FAILURE_CLASS_").unwrap_or(name);
        let status_suffix = if status == 0 {
            String::new()
        } else {
            format!(" {status}")
        };
        let rest = if has_value {
            "the stored value does not meet the read's freshness requirements"
        } else {
            "nothing is stored"
        };
        let message = format!("upstream `{upstream}` failed ({class}{status_suffix}) and {rest}");
        let mut error = Self::new(reason::UPSTREAM_FAILED, message)
            .with(reason::UPSTREAM, upstream)
            .with(reason::CLASS, class);
        if status != 0 {
            error = error.with(reason::STATUS, status);
        }
        if next_attempt.is_some() {
            error.0.retry_after = next_attempt;
        }
        error
    }

    /// Creates an INTERNAL error. The cause is logged and not sent to the client.
    pub fn internal(what: &'static str, cause: impl std::fmt::Display) -> Self {
        tracing::error!(%cause, "{what}");
        Self::new(reason::INTERNAL, what)
    }

    pub fn disk(error: &io::Error) -> Self {
        if error.kind() == io::ErrorKind::NotConnected {
            let why = "this node has closed its state; retry on another node";
            return Self::new(reason::NOT_READY, why);
        }
        Self::internal("failed to read the state from disk", error)
    }

    /// Creates a NOT_READY error, with the node's own explanation if it has one.
    pub fn not_ready(why: Option<String>) -> Self {
        let why = why.unwrap_or_else(|| {
            "this node does not belong to a cluster yet; use another node".to_owned()
        });
        Self::new(reason::NOT_READY, why)
    }

    pub fn not_here(shard: ShardId) -> Self {
        Self::new(
            reason::NOT_READY,
            format!("this node has no replica of shard {shard}"),
        )
    }

    pub fn no_leader() -> Self {
        Self::new(
            reason::NO_LEADER,
            "the key's shard has no leader; retry later",
        )
    }

    pub fn deadline() -> Self {
        Self::new(reason::DEADLINE, "deadline exceeded")
    }

    /// Adds metadata. `name` must be one of `METADATA`.
    pub fn with(mut self, name: &'static str, value: impl ToString) -> Self {
        debug_assert!(METADATA.contains(&name));
        self.0.metadata.insert(name, value.to_string());
        self
    }

    /// Adds the leader's client address, so that the client can go there next.
    pub fn with_leader(self, leader: Option<String>) -> Self {
        match leader {
            Some(leader) => self.with(reason::LEADER, leader),
            None => self,
        }
    }

    pub fn with_retry_after(mut self, wait: Duration) -> Self {
        self.0.retry_after = Some(wait);
        self
    }

    /// Marks the write as certainly not applied, now or later.
    pub fn not_applied(self) -> Self {
        self.with(reason::APPLIED, reason::APPLIED_NO)
    }

    pub fn maybe_applied(self) -> Self {
        self.with(reason::APPLIED, reason::APPLIED_UNKNOWN)
    }

    pub fn is_not_applied(&self) -> bool {
        self.metadata(reason::APPLIED) == Some(reason::APPLIED_NO)
    }

    pub fn reason(&self) -> &str {
        &self.0.reason
    }

    pub fn metadata(&self, name: &str) -> Option<&str> {
        self.0.metadata.get(name).map(String::as_str)
    }

    /// Returns the reason's code, or `Unknown` for a reason from a newer peer.
    pub fn code(&self) -> Code {
        let known = REASONS.iter().find(|known| known.name == self.0.reason);
        known.map_or(Code::Unknown, |known| known.code.into())
    }

    pub fn into_details(self) -> Details {
        *self.0
    }

    /// Converts a peer's error for one key.
    pub fn from_key_error(error: KeyError) -> Self {
        let KeyError {
            reason,
            message,
            upstream,
            mut metadata,
            retry_after,
            ..
        } = error;
        let mut converted = Self::new(reason, message);
        converted.0.metadata = METADATA
            .into_iter()
            .filter_map(|name| Some((name, metadata.remove(name)?)))
            .collect();
        converted.0.retry_after = retry_after
            .and_then(|wait| Duration::try_from(wait).ok())
            .or(converted.0.retry_after);
        if upstream.is_empty() {
            converted
        } else {
            converted.with(reason::UPSTREAM, upstream)
        }
    }
}

impl From<Details> for Error {
    fn from(details: Details) -> Self {
        Self(Box::new(details))
    }
}

impl From<Error> for KeyError {
    fn from(error: Error) -> Self {
        let code = error.code() as i32;
        let Details {
            reason,
            message,
            mut metadata,
            retry_after,
        } = *error.0;
        Self {
            code,
            reason: reason.into_owned(),
            message,
            upstream: metadata.remove(reason::UPSTREAM).unwrap_or_default(),
            metadata: metadata
                .into_iter()
                .map(|(name, value)| (name.to_owned(), value))
                .collect(),
            retry_after: retry_after.and_then(|wait| wait.try_into().ok()),
        }
    }
}

impl From<InvalidToken> for Error {
    fn from(invalid: InvalidToken) -> Self {
        Self::field("token", invalid)
    }
}

impl From<ReadError> for Error {
    fn from(error: ReadError) -> Self {
        let reason = match &error {
            ReadError::NoLeader => reason::NO_LEADER,
            ReadError::NoQuorum => reason::NO_QUORUM,
            ReadError::Behind { .. } | ReadError::TooOld { .. } => reason::BEHIND,
            ReadError::TokenEpoch { .. } => {
                return Self::new(reason::TOKEN_EPOCH, error.to_string())
                    .with(reason::FIELD, "token");
            }
            ReadError::TokenAhead { .. } => {
                return Self::new(reason::TOKEN_AHEAD, error.to_string())
                    .with(reason::FIELD, "token");
            }
            ReadError::Overloaded => reason::OVERLOADED,
            ReadError::Deadline => reason::DEADLINE,
        };
        Self::new(reason, error.to_string())
    }
}

impl From<WriteError> for Error {
    fn from(error: WriteError) -> Self {
        let converted = Self::new(error.reason().to_owned(), error.to_string());
        if error.not_applied() {
            converted.not_applied()
        } else {
            converted.maybe_applied()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failure() -> UpstreamFailure<'static> {
        UpstreamFailure {
            upstream: "profiles",
            class: FailureClass::Status,
            status: 503,
            next_attempt: Some(Duration::from_millis(1234)),
            has_value: false,
        }
    }

    #[test]
    fn read_of_a_closed_state_can_be_retried_elsewhere() {
        let code = |kind: io::ErrorKind| Error::disk(&kind.into()).code();
        assert_eq!(code(io::ErrorKind::NotConnected), Code::Unavailable);
        assert_eq!(code(io::ErrorKind::InvalidData), Code::Internal);
    }

    #[test]
    fn every_reason_maps_to_its_code() {
        for known in REASONS {
            let error = Error::new(known.name, "");
            assert_eq!(error.code() as i32, known.code as i32, "{}", known.name);
            let is_ours = error.code() == Code::Internal;
            assert_eq!(is_ours, known.name == reason::INTERNAL, "{}", known.name);
        }
        for (waits, _) in RETRY_DELAYS_MS {
            assert!(Error::new(waits, "").code() != Code::Unknown, "{waits}");
        }
        assert_eq!(Error::new("FROM_THE_FUTURE", "").code(), Code::Unknown);
    }

    #[test]
    fn a_failed_upstream_is_named_by_class_and_status_only() {
        let error = Error::upstream_failed(failure());
        assert_eq!(
            error.to_string(),
            "upstream `profiles` failed (STATUS 503) and nothing is stored"
        );
        let has_value = UpstreamFailure {
            has_value: true,
            ..failure()
        };
        assert_eq!(
            Error::upstream_failed(has_value).to_string(),
            "upstream `profiles` failed (STATUS 503) and the stored value does not meet the read's freshness requirements"
        );
        let metadata = ["upstream", "class", "status"].map(|name| error.metadata(name));
        assert_eq!(metadata, [Some("profiles"), Some("STATUS"), Some("503")]);
        assert_eq!(
            error.into_details().retry_after,
            Some(Duration::from_millis(1234))
        );
    }

    #[test]
    fn an_error_of_one_key_survives_a_hop_whole() {
        let error = Error::upstream_failed(failure()).with_leader(Some("10.0.0.1:7400".into()));
        let hopped = Error::from_key_error(error.clone().into()).into_details();
        let before = error.into_details();
        assert_eq!(hopped.metadata, before.metadata);
        assert_eq!(hopped.retry_after, Some(Duration::from_millis(1234)));
    }

    #[test]
    fn only_certain_failures_are_marked_unapplied() {
        let applied = |error: WriteError| {
            Error::from(error)
                .metadata(reason::APPLIED)
                .map(str::to_owned)
        };
        for certain in [
            WriteError::NoLeader,
            WriteError::DiskFull,
            WriteError::Overloaded,
            WriteError::DeadlineBefore,
        ] {
            assert_eq!(applied(certain).as_deref(), Some("no"));
        }
        for uncertain in [
            WriteError::DeadlineAfter,
            WriteError::Unknown("the leader is gone".into()),
        ] {
            assert_eq!(applied(uncertain).as_deref(), Some("unknown"));
        }
    }

    #[test]
    fn invalid_argument_names_its_field() {
        let error = Error::key("key", InvalidKey::Empty);
        assert_eq!(
            (
                error.code(),
                error.metadata("field"),
                error.to_string().as_str()
            ),
            (Code::InvalidArgument, Some("key"), "key: the key is empty")
        );
        assert_eq!(Error::not_built("lease").code(), Code::Unimplemented);
        assert_eq!(Error::from(InvalidToken).metadata("field"), Some("token"));
    }
}
