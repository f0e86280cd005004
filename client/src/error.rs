//! The client's error type, decoded from `google.rpc.Status` and its details. Every error tells
//! whether a retry may succeed and whether a mutation may have been applied.

use std::{collections::HashMap, time::Duration};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use holdfast_proto::{Token, reason};
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt as _};

/// The trailer in which a node names the reason of every error.
const REASON_TRAILER: &str = "holdfast-reason";

/// The error returned by a failed call.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The request is invalid. `field` is the offending field's name in the `.proto` file.
    #[error("{context}")]
    InvalidArgument {
        field: Option<String>,
        context: Context,
    },
    /// The request uses a field or method that the node does not implement.
    #[error("{context}")]
    NotBuilt {
        field: Option<String>,
        context: Context,
    },
    /// A value, page or batch exceeds its size limit.
    #[error("{context}")]
    TooLarge {
        field: Option<String>,
        context: Context,
    },
    /// The `if_version` or `if_absent` precondition failed. `version` is the key's current version,
    /// or 0 if it has no value, and can be used in a retry without another read.
    #[error("{context}")]
    Conflict {
        version: Option<u64>,
        context: Context,
    },
    /// The value was not stored because the lease expired, or the key was written or deleted
    /// after the lease was granted.
    #[error("{context}")]
    LeaseLost { context: Context },
    /// No member has the given name.
    #[error("{context}")]
    NoMember { context: Context },
    /// The membership change is not possible in the cluster's current state.
    #[error("{context}")]
    Membership { context: Context },
    /// The session token predates a restore. The client has discarded its own session token, so the
    /// next call starts a new session.
    #[error("{context}")]
    TokenEpoch { context: Context },
    /// A watch cannot start or resume from its session token: the changes are no longer retained
    /// (`COMPACTED`), the client read too slowly (`TOO_SLOW`), or the token is ahead of the cluster
    /// (`TOKEN_AHEAD`, also returned for reads).
    ///
    /// Restart the watch with the initial state. `oldest` is the earliest position that the node
    /// can resume from, skipping the changes in between.
    #[error("{context}")]
    OutOfRange {
        oldest: Option<Token>,
        context: Context,
    },
    /// Too many requests are in flight or queued. `retry_after` is the delay that the node
    /// suggests.
    #[error("{context}")]
    Overloaded {
        retry_after: Option<Duration>,
        context: Context,
    },
    /// The disk limit or the `max_bytes` of the key's policy is reached, and nothing can be evicted.
    #[error("{context}")]
    DiskFull { context: Context },
    /// The node cannot serve the request now: there is no leader or quorum, the node is not ready,
    /// or the connection was lost. [`Error::reason`] gives the cause.
    #[error("{context}")]
    Unavailable {
        retry_after: Option<Duration>,
        context: Context,
    },
    /// The key's upstream failed, and no stored value satisfies the read. `class` and `status`
    /// describe the failure. Text from the upstream is never included.
    #[error("{context}")]
    UpstreamFailed {
        upstream: Option<String>,
        class: Option<String>,
        status: Option<u16>,
        /// The time until the next fetch attempt, if the node knows it.
        retry_after: Option<Duration>,
        context: Context,
    },
    /// The call's deadline passed.
    #[error("{context}")]
    Deadline { context: Context },
    /// The client could not connect to any endpoint, so nothing was sent.
    #[error("{context}")]
    Connect { context: Context },
    /// The stored value could not be decoded as the requested type, or the given value could not be
    /// encoded.
    #[error("{context}")]
    Value { context: Context },
    /// The credentials are invalid, or the call requires credentials and none were sent.
    #[error("{context}")]
    Unauthenticated { context: Context },
    #[error("{context}")]
    PermissionDenied { context: Context },
    /// An internal error in the node or the client. This indicates a bug.
    #[error("{context}")]
    Internal { context: Context },
    /// The cluster has several shards, and the keys of an atomic request belong to different slots.
    #[error("{context}")]
    CrossSlot {
        field: Option<String>,
        context: Context,
    },
    /// The value to increment is not a decimal integer. In a transaction, `field` names the
    /// operation.
    #[error("{context}")]
    NotInteger {
        field: Option<String>,
        context: Context,
    },
    /// The sum does not fit in an `i64`. In a transaction, `field` names the operation.
    #[error("{context}")]
    Overflow {
        field: Option<String>,
        context: Context,
    },
}

/// Whether a failed mutation may have been applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Applied {
    /// The mutation was not applied and never will be.
    No,
    /// The mutation may have been applied, or may be applied later.
    Unknown,
}

impl Applied {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::No => reason::APPLIED_NO,
            Self::Unknown => reason::APPLIED_UNKNOWN,
        }
    }
}

/// The details common to all errors. Displays as the error message.
#[derive(Debug, Clone)]
pub struct Context(Box<ErrorFields>);

#[derive(Debug, Clone)]
struct ErrorFields {
    code: Code,
    reason: String,
    message: String,
    leader: Option<String>,
    leaderless_for: Option<Duration>,
    /// `None` unless the call is a mutation.
    applied: Option<Applied>,
}

impl std::fmt::Display for Context {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0.message)
    }
}

impl Context {
    fn new(
        code: Code,
        reason: impl Into<String>,
        message: impl Into<String>,
        applied: Option<Applied>,
    ) -> Self {
        Self(Box::new(ErrorFields {
            code,
            reason: reason.into(),
            message: message.into(),
            leader: None,
            leaderless_for: None,
            applied,
        }))
    }
}

impl Error {
    /// Returns true if the same call may succeed later.
    ///
    /// The client has already made its own retries; [`retry_after`](Self::retry_after) may suggest
    /// a delay. Retrying a mutation whose [`applied`](Self::applied) is `Unknown` may apply it
    /// twice.
    pub fn is_retryable(&self) -> bool {
        matches!(
            self,
            Self::Overloaded { .. }
                | Self::Unavailable { .. }
                | Self::UpstreamFailed { .. }
                | Self::Deadline { .. }
                | Self::Connect { .. }
                | Self::DiskFull { .. }
        )
    }

    /// Returns whether the failed call may have changed anything. Always `No` for reads.
    pub fn applied(&self) -> Applied {
        self.context().0.applied.unwrap_or(Applied::No)
    }

    /// Returns the stable, machine-readable reason: one of [`holdfast_proto::reason`], or one of
    /// the client-side reasons `CONNECT`, `CONNECTION` (connection lost), `NO_ANSWER` and `VALUE`.
    pub fn reason(&self) -> &str {
        &self.context().0.reason
    }

    /// Returns how long to wait before retrying, if the node suggested a delay.
    pub fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::Overloaded { retry_after, .. }
            | Self::Unavailable { retry_after, .. }
            | Self::UpstreamFailed { retry_after, .. } => *retry_after,
            _ => None,
        }
    }

    /// Returns the key's current version if a precondition failed.
    pub fn version(&self) -> Option<u64> {
        match self {
            Self::Conflict { version, .. } => *version,
            _ => None,
        }
    }

    /// Returns the earliest position that the node can resume from, if a watch could not continue.
    pub fn oldest(&self) -> Option<&Token> {
        match self {
            Self::OutOfRange { oldest, .. } => oldest.as_ref(),
            _ => None,
        }
    }

    /// Returns the leader's address, if the responding node knows it.
    pub fn leader(&self) -> Option<&str> {
        self.context().0.leader.as_deref()
    }

    /// Returns how long the responding node has had no leader, if it failed the call at once for
    /// that reason.
    pub fn leaderless_for(&self) -> Option<Duration> {
        self.context().0.leaderless_for
    }

    pub fn code(&self) -> Code {
        self.context().0.code
    }

    /// Returns the name of the offending request field, as in the `.proto` file.
    pub fn field(&self) -> Option<&str> {
        match self {
            Self::InvalidArgument { field, .. }
            | Self::NotBuilt { field, .. }
            | Self::CrossSlot { field, .. }
            | Self::NotInteger { field, .. }
            | Self::Overflow { field, .. }
            | Self::TooLarge { field, .. } => field.as_deref(),
            _ => None,
        }
    }

    /// Appends to the message.
    #[cfg(feature = "cli")]
    pub(crate) fn and(mut self, more: &str) -> Self {
        let message = &mut self.context_mut().0.message;
        message.push_str("; ");
        message.push_str(more);
        self
    }

    /// Like `applied`, but `None` unless the call is a mutation.
    #[cfg(feature = "cli")]
    pub(crate) fn applied_if_mutation(&self) -> Option<Applied> {
        self.context().0.applied
    }

    fn context(&self) -> &Context {
        match self {
            Self::InvalidArgument { context, .. }
            | Self::NotBuilt { context, .. }
            | Self::TooLarge { context, .. }
            | Self::CrossSlot { context, .. }
            | Self::NotInteger { context, .. }
            | Self::Overflow { context, .. }
            | Self::Conflict { context, .. }
            | Self::LeaseLost { context }
            | Self::NoMember { context }
            | Self::Membership { context }
            | Self::TokenEpoch { context }
            | Self::OutOfRange { context, .. }
            | Self::Overloaded { context, .. }
            | Self::DiskFull { context }
            | Self::Unavailable { context, .. }
            | Self::UpstreamFailed { context, .. }
            | Self::Deadline { context }
            | Self::Connect { context }
            | Self::Value { context }
            | Self::Unauthenticated { context }
            | Self::PermissionDenied { context }
            | Self::Internal { context } => context,
        }
    }

    fn context_mut(&mut self) -> &mut Context {
        match self {
            Self::InvalidArgument { context, .. }
            | Self::NotBuilt { context, .. }
            | Self::TooLarge { context, .. }
            | Self::CrossSlot { context, .. }
            | Self::NotInteger { context, .. }
            | Self::Overflow { context, .. }
            | Self::Conflict { context, .. }
            | Self::LeaseLost { context }
            | Self::NoMember { context }
            | Self::Membership { context }
            | Self::TokenEpoch { context }
            | Self::OutOfRange { context, .. }
            | Self::Overloaded { context, .. }
            | Self::DiskFull { context }
            | Self::Unavailable { context, .. }
            | Self::UpstreamFailed { context, .. }
            | Self::Deadline { context }
            | Self::Connect { context }
            | Self::Value { context }
            | Self::Unauthenticated { context }
            | Self::PermissionDenied { context }
            | Self::Internal { context } => context,
        }
    }
}

/// The `ErrorInfo.reason` values of client-side errors.
pub(crate) const CONNECT: &str = "CONNECT";
pub(crate) const CONNECTION: &str = "CONNECTION";
pub(crate) const NO_ANSWER: &str = "NO_ANSWER";
#[cfg(feature = "json")]
const VALUE: &str = "VALUE";

// Constructors.
impl Error {
    /// Converts a node's error response or a transport failure.
    pub(crate) fn from_status(status: &Status, mutation: bool) -> Self {
        if std::error::Error::source(status).is_some() {
            return Self::lost(status, mutation);
        }
        let details = status.get_error_details();
        let retry_after = details.retry_info().and_then(|info| info.retry_delay);
        let info = details
            .error_info()
            .filter(|info| info.domain == reason::DOMAIN);
        let metadata = |name: &str| {
            info.and_then(|info| info.metadata.get(name))
                .filter(|value| !value.is_empty())
                .cloned()
        };
        let why = info.map_or("", |info| info.reason.as_str());
        if why.is_empty() && is_from_proxy(status) {
            return Self::of_proxy(status, mutation);
        }

        // Only the node can confirm that a mutation was not applied. A proxy's error says nothing
        // about the outcome.
        let applied = mutation.then(|| match metadata(reason::APPLIED) {
            Some(word) if word == reason::APPLIED_NO => Applied::No,
            _ => Applied::Unknown,
        });
        let message = if status.message().is_empty() {
            status.code().description()
        } else {
            status.message()
        };
        let mut context = Context::new(
            status.code(),
            if why.is_empty() {
                word(status.code())
            } else {
                why
            },
            message,
            applied,
        );
        context.0.leader = metadata(reason::LEADER).or_else(|| header(status.metadata()));
        context.0.leaderless_for = metadata(reason::LEADERLESS_MS)
            .and_then(|millis| millis.parse().ok())
            .map(Duration::from_millis);
        let field = metadata(reason::FIELD);
        let version = metadata(reason::VERSION).and_then(|version| version.parse().ok());

        match (why, status.code()) {
            (reason::NOT_BUILT, _) | (_, Code::Unimplemented) => Self::NotBuilt { field, context },
            (reason::TOO_LARGE, _) => Self::TooLarge { field, context },
            (reason::VERSION_CONFLICT, _) => Self::Conflict { version, context },
            (reason::CROSS_SLOT, _) => Self::CrossSlot { field, context },
            (reason::NOT_INTEGER, _) => Self::NotInteger { field, context },
            (reason::OVERFLOW, _) => Self::Overflow { field, context },
            (reason::LEASE_LOST, _) => Self::LeaseLost { context },
            (reason::NO_MEMBER, _) => Self::NoMember { context },
            (reason::MEMBERSHIP, _) => Self::Membership { context },
            (reason::TOKEN_EPOCH, _) => Self::TokenEpoch { context },
            (reason::COMPACTED | reason::TOO_SLOW | reason::TOKEN_AHEAD, _) => Self::OutOfRange {
                oldest: metadata(reason::OLDEST).and_then(|text| token(&text)),
                context,
            },
            (reason::DISK_FULL, _) => Self::DiskFull { context },
            (reason::OVERLOADED, _) | (_, Code::ResourceExhausted) => Self::Overloaded {
                retry_after,
                context,
            },
            (reason::UPSTREAM_FAILED, _) => Self::UpstreamFailed {
                upstream: metadata(reason::UPSTREAM),
                class: metadata(reason::CLASS),
                status: metadata(reason::STATUS).and_then(|status| status.parse().ok()),
                retry_after,
                context,
            },
            (reason::INVALID_FIELD, _) | (_, Code::InvalidArgument) => {
                Self::InvalidArgument { field, context }
            }
            (reason::DEADLINE, _) | (_, Code::DeadlineExceeded) => Self::Deadline { context },
            // We did not cancel the call, so CANCELLED means that the node dropped it, as it does
            // when it stops.
            (_, Code::Unavailable | Code::Cancelled) => Self::Unavailable {
                retry_after,
                context,
            },
            (_, Code::FailedPrecondition | Code::Aborted) => Self::Conflict { version, context },
            (_, Code::Unauthenticated) => Self::Unauthenticated { context },
            (_, Code::PermissionDenied) => Self::PermissionDenied { context },
            // tonic returns this, before sending, for a message over the size limit.
            (_, Code::OutOfRange) => Self::too_large(None, message, mutation),
            _ => Self::Internal { context },
        }
    }

    /// Converts a response that a proxy has cut short or replaced with its own.
    fn of_proxy(status: &Status, mutation: bool) -> Self {
        // tonic reports the HTTP status only in its message.
        let has = |text: &str| status.message().contains(text);
        if has("status code 413") || has("status: 413") {
            let message = "a proxy refused the request as too large (HTTP 413); raise its limit on request bodies";
            return Self::too_large(None, message, mutation);
        }
        Self::lost(status, mutation)
    }

    /// Converts a transport failure that may have occurred with the request in flight.
    fn lost(status: &Status, mutation: bool) -> Self {
        if never_connected(status) {
            return Self::unconnected(format!("cannot reconnect: {}", status.message()), mutation);
        }
        let applied = mutation.then_some(Applied::Unknown);
        if is_timeout(status) {
            return Self::Deadline {
                context: Context::new(
                    Code::DeadlineExceeded,
                    reason::DEADLINE,
                    "the call's deadline was exceeded",
                    applied,
                ),
            };
        }
        let message = format!("the connection was lost: {}", status.message());
        Self::Unavailable {
            retry_after: None,
            context: Context::new(Code::Unavailable, CONNECTION, message, applied),
        }
    }

    pub(crate) fn deadline(timeout: Duration, applied: Option<Applied>) -> Self {
        let message = format!("no response within {timeout:?}");
        Self::Deadline {
            context: Context::new(Code::DeadlineExceeded, reason::DEADLINE, message, applied),
        }
    }

    /// A read attempt timed out, and another node should be tried.
    pub(crate) fn no_answer(address: &str, within: Duration) -> Self {
        let message = format!("{address} did not respond within {within:?}");
        Self::Unavailable {
            retry_after: None,
            context: Context::new(Code::Unavailable, NO_ANSWER, message, None),
        }
    }

    /// A watch stream ended or stalled, and should resume on another node.
    pub(crate) fn watch_ended(why: &str) -> Self {
        Self::Unavailable {
            retry_after: None,
            context: Context::new(Code::Unavailable, CONNECTION, why, None),
        }
    }

    /// No connection was made, so nothing was sent.
    pub(crate) fn connect(address: &str, why: &str, mutation: bool) -> Self {
        Self::unconnected(format!("cannot connect to {address}: {why}"), mutation)
    }

    fn unconnected(message: String, mutation: bool) -> Self {
        Self::Connect {
            context: Context::new(
                Code::Unavailable,
                CONNECT,
                message,
                mutation.then_some(Applied::No),
            ),
        }
    }

    /// The client rejected a request that would not fit in a message.
    pub(crate) fn too_large(field: Option<&str>, message: &str, mutation: bool) -> Self {
        let context = Context::new(
            Code::ResourceExhausted,
            reason::TOO_LARGE,
            message,
            mutation.then_some(Applied::No),
        );
        Self::TooLarge {
            field: field.map(str::to_owned),
            context,
        }
    }

    /// The snapshot file for a shard's recovery cannot be used.
    pub(crate) fn bad_snapshot(why: &dyn std::fmt::Display) -> Self {
        let (code, applied) = (Code::InvalidArgument, Some(Applied::No));
        Self::InvalidArgument {
            field: Some("image".to_owned()),
            context: Context::new(code, reason::INVALID_FIELD, why.to_string(), applied),
        }
    }

    /// A value could not be serialized or deserialized.
    #[cfg(feature = "json")]
    pub(crate) fn value(why: &dyn std::error::Error, mutation: bool) -> Self {
        let applied = mutation.then_some(Applied::No);
        Self::Value {
            context: Context::new(Code::InvalidArgument, VALUE, why.to_string(), applied),
        }
    }

    /// The response violates the API. For a mutation, the outcome is unknown because its
    /// acknowledgement cannot be read.
    pub(crate) fn malformed(what: &str, mutation: bool) -> Self {
        let message = format!("malformed response from the node: {what}");
        Self::Internal {
            context: Context::new(
                Code::Internal,
                reason::INTERNAL,
                message,
                mutation.then_some(Applied::Unknown),
            ),
        }
    }

    /// Marks the outcome as unknown because an earlier attempt may have been applied. A conflict is
    /// kept: the cluster remembers each request ID's outcome, so the first attempt had the same
    /// one.
    pub(crate) fn after_unknown_try(mut self) -> Self {
        if !matches!(self, Self::Conflict { .. }) {
            self.context_mut().0.applied = Some(Applied::Unknown);
        }
        self
    }
}

/// The leader's client address, from response or error metadata.
pub(crate) fn header(metadata: &tonic::metadata::MetadataMap) -> Option<String> {
    let value = metadata.get(reason::LEADER_HEADER)?.to_str().ok()?;
    (!value.is_empty()).then(|| value.to_owned())
}

/// Returns the canonical name of a gRPC code, such as `DEADLINE_EXCEEDED`.
pub(crate) fn word(code: Code) -> &'static str {
    match code {
        Code::Ok => "OK",
        Code::Cancelled => "CANCELLED",
        Code::Unknown => "UNKNOWN",
        Code::InvalidArgument => "INVALID_ARGUMENT",
        Code::DeadlineExceeded => "DEADLINE_EXCEEDED",
        Code::NotFound => "NOT_FOUND",
        Code::AlreadyExists => "ALREADY_EXISTS",
        Code::PermissionDenied => "PERMISSION_DENIED",
        Code::ResourceExhausted => "RESOURCE_EXHAUSTED",
        Code::FailedPrecondition => "FAILED_PRECONDITION",
        Code::Aborted => "ABORTED",
        Code::OutOfRange => "OUT_OF_RANGE",
        Code::Unimplemented => "UNIMPLEMENTED",
        Code::Internal => "INTERNAL",
        Code::Unavailable => "UNAVAILABLE",
        Code::DataLoss => "DATA_LOSS",
        Code::Unauthenticated => "UNAUTHENTICATED",
    }
}

/// Decodes a token from error metadata.
fn token(text: &str) -> Option<Token> {
    let bytes = URL_SAFE_NO_PAD.decode(text).ok()?;
    Token::decode(&bytes).ok()?
}

/// Returns a status for a response that violates the API. Its reason tells it from a broken stream.
pub(crate) fn malformed_status(message: &str) -> Status {
    let details = ErrorDetails::with_error_info(reason::INTERNAL, reason::DOMAIN, HashMap::new());
    Status::with_error_details(Code::Internal, message, details)
}

/// Returns true for the codes of a stream that ended abruptly, unless a node has added its reason.
fn is_from_proxy(status: &Status) -> bool {
    matches!(status.code(), Code::Internal | Code::Unknown)
        && !status.metadata().contains_key(REASON_TRAILER)
}

fn never_connected(status: &Status) -> bool {
    causes(status).any(|cause| cause.is::<tonic::ConnectError>())
}

fn is_timeout(status: &Status) -> bool {
    causes(status).any(|cause| cause.is::<tonic::TimeoutExpired>())
}

fn causes(status: &Status) -> impl Iterator<Item = &(dyn std::error::Error + 'static)> {
    std::iter::successors(std::error::Error::source(status), |cause| cause.source())
}

/// Returns the root cause: "Connection refused (os error 111)" says more than "transport error".
pub(crate) fn last_cause(error: &dyn std::error::Error) -> String {
    std::iter::successors(Some(error), |error| error.source())
        .last()
        .map_or_else(String::new, ToString::to_string)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(code: Code, why: &str, metadata: &[(&str, &str)]) -> Status {
        let metadata: HashMap<String, String> = metadata
            .iter()
            .map(|&(k, v)| (k.into(), v.into()))
            .collect();
        Status::with_error_details(
            code,
            "words",
            ErrorDetails::with_error_info(why, reason::DOMAIN, metadata),
        )
    }

    #[test]
    fn an_invalid_argument_names_its_field_and_is_not_retryable() {
        let error = Error::from_status(
            &status(
                Code::InvalidArgument,
                reason::INVALID_FIELD,
                &[("field", "ttl"), ("applied", "no")],
            ),
            true,
        );
        assert!(
            matches!(&error, Error::InvalidArgument { field: Some(field), .. } if field == "ttl")
        );
        assert!(!error.is_retryable());
        assert_eq!(
            (error.applied(), error.code(), error.reason()),
            (Applied::No, Code::InvalidArgument, reason::INVALID_FIELD)
        );
    }

    #[test]
    fn upstream_error_carries_name_class_and_status() {
        let metadata = [
            ("upstream", "profiles"),
            ("class", "STATUS"),
            ("status", "503"),
        ];
        let error = Error::from_status(
            &status(Code::Unavailable, reason::UPSTREAM_FAILED, &metadata),
            false,
        );
        let Error::UpstreamFailed {
            upstream,
            class,
            status,
            ..
        } = &error
        else {
            panic!("{error:?}")
        };
        assert_eq!(
            (upstream.as_deref(), class.as_deref(), *status),
            (Some("profiles"), Some("STATUS"), Some(503))
        );
    }

    #[test]
    fn failed_mutation_is_unknown_unless_marked_unapplied() {
        let applied = |metadata: &[(&str, &str)]| {
            Error::from_status(
                &status(Code::Unavailable, reason::NO_QUORUM, metadata),
                true,
            )
            .applied()
        };
        assert_eq!(applied(&[("applied", "no")]), Applied::No);
        assert_eq!(applied(&[("applied", "unknown")]), Applied::Unknown);
        assert_eq!(applied(&[]), Applied::Unknown);
        assert_eq!(
            Error::from_status(&Status::unavailable("from a proxy"), true).applied(),
            Applied::Unknown
        );
        assert_eq!(
            Error::from_status(&Status::unavailable("from a proxy"), false).applied(),
            Applied::No
        );
    }

    #[test]
    fn the_leader_is_read_from_the_details_or_else_the_header() {
        let error = Error::from_status(
            &status(Code::Unavailable, reason::NO_LEADER, &[("leader", "a:1")]),
            true,
        );
        assert_eq!(error.leader(), Some("a:1"));
        let mut status = Status::unavailable("");
        status
            .metadata_mut()
            .insert(reason::LEADER_HEADER, "b:1".parse().unwrap());
        assert_eq!(Error::from_status(&status, true).leader(), Some("b:1"));
    }

    #[test]
    fn overload_carries_the_nodes_advice() {
        let mut details =
            ErrorDetails::with_error_info(reason::OVERLOADED, reason::DOMAIN, HashMap::new());
        details.set_retry_info(Some(Duration::from_millis(70)));
        let error = Error::from_status(
            &Status::with_error_details(Code::ResourceExhausted, "full", details),
            false,
        );
        assert!(
            matches!(error, Error::Overloaded { retry_after: Some(after), .. } if after == Duration::from_millis(70))
        );
    }

    #[test]
    fn reason_from_another_domain_is_ignored() {
        let metadata = HashMap::from([("applied".to_owned(), "no".to_owned())]);
        let details = ErrorDetails::with_error_info(reason::DISK_FULL, "elsewhere", metadata);
        let error = Error::from_status(
            &Status::with_error_details(Code::Unavailable, "", details),
            true,
        );
        assert!(matches!(error, Error::Unavailable { .. }));
        assert_eq!(error.applied(), Applied::Unknown);
    }

    #[test]
    fn only_conflict_resolves_an_unknown_outcome() {
        let connect = Error::connect("a:1", "refused", true);
        assert_eq!(connect.applied(), Applied::No);
        assert_eq!(connect.after_unknown_try().applied(), Applied::Unknown);
        let conflict = Error::from_status(
            &status(
                Code::FailedPrecondition,
                reason::VERSION_CONFLICT,
                &[("applied", "no"), ("version", "12")],
            ),
            true,
        );
        assert!(matches!(
            conflict,
            Error::Conflict {
                version: Some(12),
                ..
            }
        ));
        assert_eq!(conflict.after_unknown_try().applied(), Applied::No);
    }

    #[test]
    fn each_reason_maps_to_its_error_variant() {
        let variant = |code, why| {
            let text = format!("{:?}", Error::from_status(&status(code, why, &[]), false));
            text.split_whitespace().next().unwrap().to_owned()
        };
        for (code, why, expected) in [
            (Code::Unimplemented, reason::NOT_BUILT, "NotBuilt"),
            (Code::ResourceExhausted, reason::TOO_LARGE, "TooLarge"),
            (Code::ResourceExhausted, reason::DISK_FULL, "DiskFull"),
            (
                Code::FailedPrecondition,
                reason::VERSION_CONFLICT,
                "Conflict",
            ),
            (Code::FailedPrecondition, reason::TOKEN_EPOCH, "TokenEpoch"),
            (Code::OutOfRange, reason::COMPACTED, "OutOfRange"),
            (Code::OutOfRange, reason::TOO_SLOW, "OutOfRange"),
            (Code::OutOfRange, reason::TOKEN_AHEAD, "OutOfRange"),
            (Code::Unavailable, reason::ACCESS_CHANGED, "Unavailable"),
            (Code::FailedPrecondition, reason::MEMBERSHIP, "Membership"),
            (Code::NotFound, reason::NO_MEMBER, "NoMember"),
            (Code::Unavailable, reason::NO_LEADER, "Unavailable"),
            (Code::Unavailable, reason::BEHIND, "Unavailable"),
            (Code::Unavailable, reason::NOT_READY, "Unavailable"),
            (Code::DeadlineExceeded, reason::DEADLINE, "Deadline"),
            (Code::Internal, reason::INTERNAL, "Internal"),
            (Code::Unauthenticated, "", "Unauthenticated"),
            (Code::PermissionDenied, "", "PermissionDenied"),
        ] {
            assert_eq!(variant(code, why), expected, "{why}");
        }
    }

    #[test]
    fn stream_broken_by_a_proxy_is_a_lost_connection() {
        for broken in [
            Status::unknown("protocol error: missing grpc-status trailer"),
            Status::internal("Unexpected EOF decoding stream."),
        ] {
            let error = Error::from_status(&broken, true);
            assert_eq!(
                (error.reason(), error.applied()),
                (CONNECTION, Applied::Unknown)
            );
            assert!(error.is_retryable());
        }
        let refused =
            Status::unknown("grpc-status header missing, mapped from HTTP status code 413");
        assert_eq!(
            Error::from_status(&refused, true).reason(),
            reason::TOO_LARGE
        );
        assert!(!Error::from_status(&malformed_status("empty"), false).is_retryable());
    }
}
