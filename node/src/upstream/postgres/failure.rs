//! Why there is no answer: what it means for who asked, and what an operator is told of it.
//!
//! Promises that a parameter's value is never told: an error's details have them, and of some errors the
//! message itself. Must never know what was asked for.

use std::{error::Error as _, fmt};

use holdfast_proto::v1::FailureClass;
use tokio_postgres::{Error, error::SqlState};

use crate::upstream::FetchFailed;

/// Why a call came to nothing, for all its keys.
#[derive(Debug, thiserror::Error)]
pub(super) enum NoAnswer {
    #[error("connecting took longer than connect_timeout")]
    ConnectTimeout,
    #[error("no connection: {}", Redacted(.0))]
    Connect(Error),
    #[error("{}", Redacted(.0))]
    Query(#[from] Error),
    /// It is asked as it should be, and no value can be made of what comes.
    #[error("the query will not do: {0}")]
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
            Self::ConnectTimeout | Self::Connect(_) => false,
        }
    }
}

impl From<&NoAnswer> for FetchFailed {
    fn from(why: &NoAnswer) -> Self {
        match why {
            NoAnswer::ConnectTimeout | NoAnswer::Connect(_) => FailureClass::Connect.into(),
            NoAnswer::Unfit(_) => FailureClass::Malformed.into(),
            NoAnswer::Query(error) => failed(error),
        }
    }
}

/// What an error says of the one key that was asked for; `None` if it is no key's fault.
pub(super) fn of_the_key(error: &Error) -> Option<FetchFailed> {
    match error.code()?.code().get(..2)? {
        // Data exception: no number where one is needed.
        "22" => Some(FailureClass::Refused.into()),
        // Cardinality violation: several rows where there may be one.
        "21" => Some(FailureClass::Malformed.into()),
        _ => None,
    }
}

/// By PostgreSQL's classes of errors (its manual, appendix A), in HTTP's words where there are no others:
/// 503 for what will pass, 500 for what somebody has to mend. Both count for the breaker.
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
    FetchFailed {
        class: FailureClass::Status,
        status,
        retry_after: None,
    }
}

/// Errors whose message may have a value in it: of data, of constraints, and what functions raise.
fn may_show_a_value(code: &SqlState) -> bool {
    ["22", "23", "P0"]
        .iter()
        .any(|class| code.code().starts_with(class))
}

impl fmt::Display for Redacted<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.0.as_db_error(), self.0.source()) {
            (Some(error), _) if may_show_a_value(error.code()) => {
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
