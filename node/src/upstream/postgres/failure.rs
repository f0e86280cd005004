//! Why there is no answer: what it means for who asked, and what an operator is told of it.
//!
//! Promises that a parameter's value is never told: an error's details have them, and of some errors the
//! message itself. Must never know what was asked for.

use std::{error::Error as _, fmt};

use holdfast_postgres::ConnectError;
use holdfast_proto::v1::FailureClass;
use tokio_postgres::{
    Error,
    error::{DbError, ErrorPosition, SqlState},
};

use crate::upstream::FetchFailed;

/// Why a call came to nothing, for all its keys.
#[derive(Debug, thiserror::Error)]
pub(super) enum NoAnswer {
    #[error("cannot connect: {}", connect_failure(.0))]
    Connect(ConnectError),
    #[error("{}", Redacted(.0))]
    Query(#[from] Error),
    /// It is asked as it should be, and no value can be made of what comes.
    #[error("invalid query: {0}")]
    Unfit(String),
}

/// An error as it may be logged.
pub(super) struct Redacted<'e>(pub(super) &'e Error);

impl NoAnswer {
    /// Whether the next one may be asked over the same connection, and in the same way.
    pub(super) fn is_of_one_call(&self) -> bool {
        match self {
            Self::Query(error) => error.code() == Some(&SqlState::QUERY_CANCELED),
            Self::Unfit(_) => true,
            Self::Connect(_) => false,
        }
    }
}

impl From<&NoAnswer> for FetchFailed {
    fn from(why: &NoAnswer) -> Self {
        match why {
            NoAnswer::Connect(_) => FailureClass::Connect.into(),
            NoAnswer::Unfit(_) => FailureClass::Malformed.into(),
            NoAnswer::Query(error) => failed(error),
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
        _ if is_raised(details) => Some(status(500)),
        _ if matches!(details.position(), Some(ErrorPosition::Original(_))) => None,
        _ => Some(failed(error)).filter(|failed| failed.status == 500),
    }
}

/// By PostgreSQL's classes of errors (its manual, appendix A), in HTTP's words where there are no others:
/// 503 for what will pass, 500 for what somebody has to mend. Both count for the breaker.
fn failed(error: &Error) -> FetchFailed {
    let Some(code) = error.code() else {
        return FailureClass::Connect.into();
    };
    status(
        match (code.code(), code.code().get(..2).unwrap_or_default()) {
            ("57014", _) => return FailureClass::Timeout.into(),
            // Connection, authorization, no such database, shutdown; too many connections.
            (_, "08" | "28" | "3D" | "57") | ("53300", _) => return FailureClass::Connect.into(),
            // Rollback, resources, state of an object, system.
            (_, "40" | "53" | "55" | "58") => 503,
            _ => 500,
        },
    )
}

fn status(status: u32) -> FetchFailed {
    FetchFailed {
        class: FailureClass::Status,
        status,
        retry_after: None,
    }
}

/// Errors whose message may have a value in it: of data, of constraints, and what functions raise.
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
