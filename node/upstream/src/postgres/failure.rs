//! Maps PostgreSQL errors to fetch failures and to messages for operators.
//!
//! Parameter values are never logged, so error details are dropped, and so is the message of errors
//! that may quote a value.

use std::{error::Error as _, fmt};

use holdfast_postgres::ConnectError;
use holdfast_proto::v1::FailureClass;
use tokio_postgres::{
    Error,
    error::{DbError, ErrorPosition, SqlState},
};

use crate::FetchFailed;

/// An error that fails all keys of a call.
#[derive(Debug, thiserror::Error)]
pub(super) enum CallError {
    #[error("cannot connect: {}", connect_failure(.0))]
    Connect(ConnectError),
    #[error("{}", Redacted(.0))]
    Query(#[from] Error),
    /// The query is valid SQL, but its shape does not fit the configuration.
    #[error("invalid query: {0}")]
    WrongShape(String),
}

/// Formats an error without parameter values, for the log.
pub(super) struct Redacted<'e>(pub(super) &'e Error);

impl CallError {
    /// Returns whether the session can be reused after this error.
    pub(super) fn keeps_session(&self) -> bool {
        match self {
            Self::Query(error) => error.code() == Some(&SqlState::QUERY_CANCELED),
            Self::WrongShape(_) => true,
            Self::Connect(_) => false,
        }
    }
}

impl From<&CallError> for FetchFailed {
    fn from(why: &CallError) -> Self {
        match why {
            CallError::Connect(_) => FailureClass::Connect.into(),
            CallError::WrongShape(_) => FailureClass::Malformed.into(),
            CallError::Query(error) => failed(error),
        }
    }
}

/// Returns the failure of a key if its parameter or its rows can have caused `error`. Returns `None`
/// for errors of the connection or the server, and for errors in the text of the query.
pub(super) fn key_failure(error: &Error) -> Option<FetchFailed> {
    let details = error.as_db_error()?;
    match details.code().code().get(..2)? {
        // Data exception in a parameter, such as text where a number is needed.
        "22" if is_in_parameter(details) => Some(FailureClass::Refused.into()),
        // Data exception in a row, or several rows where there may be one.
        "21" | "22" => Some(FailureClass::Malformed.into()),
        _ if is_raised(details) => Some(FetchFailed::from_status(500, None)),
        _ if matches!(details.position(), Some(ErrorPosition::Original(_))) => None,
        _ => Some(failed(error)).filter(|failed| failed.status == 500),
    }
}

/// Maps a SQLSTATE class (PostgreSQL manual, appendix A) to a failure class or an HTTP status: 503
/// if transient, 500 if it needs fixing. Both count towards the circuit breaker.
fn failed(error: &Error) -> FetchFailed {
    let Some(code) = error.code() else {
        return FailureClass::Connect.into();
    };
    let status = match (code.code(), code.code().get(..2).unwrap_or_default()) {
        ("57014", _) => return FailureClass::Timeout.into(),
        // Connection, authorization, no such database, shutdown; too many connections.
        (_, "08" | "28" | "3D" | "57") | ("53300", _) => return FailureClass::Connect.into(),
        // Rollback, resources, state of an object, system.
        (_, "40" | "53" | "55" | "58") => 503,
        _ => 500,
    };
    FetchFailed::from_status(status, None)
}

/// Returns whether the message may quote a value: data, constraint and PL/pgSQL errors.
fn may_show_a_value(error: &DbError) -> bool {
    is_raised(error) || matches!(error.code().code().get(..2), Some("22" | "23" | "P0"))
}

/// Recognizes the context "unnamed portal parameter $1", which PostgreSQL 14 and later give in any language.
fn is_in_parameter(error: &DbError) -> bool {
    let outermost = error.where_().and_then(|context| context.lines().last());
    outermost.is_some_and(|context| context.contains('$'))
}

/// Recognizes PL/pgSQL's `RAISE`, which can use any SQLSTATE and message.
fn is_raised(error: &DbError) -> bool {
    error.routine() == Some("exec_stmt_raise")
}

fn connect_failure(error: &ConnectError) -> String {
    if matches!(error, ConnectError::NoMatchingHost) {
        return format!("{error}; with `listen` or `listen_tags`, only the primary matches");
    }
    let ConnectError::Postgres(error) = error else {
        return error.to_string();
    };
    let mut text = Redacted(error).to_string();
    if text.contains("invalid peer certificate") {
        text.push_str(
            "; give the server's CA as `tls.ca` or `sslrootcert`, or choose another `sslmode`",
        );
    }
    text
}

impl fmt::Display for Redacted<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.0.as_db_error(), self.0.source()) {
            (Some(error), _) if may_show_a_value(error) => {
                write!(f, "SQLSTATE {}", error.code().code())
            }
            (Some(error), _) => {
                write!(f, "{} (SQLSTATE {})", error.message(), error.code().code())
            }
            (None, Some(cause)) => write!(f, "{}: {cause}", self.0),
            (None, None) => self.0.fmt(f),
        }
    }
}
