//! The failed fetches of one key, and what their status means.

use holdfast_proto::{peer::FailureRecord, timeline::Millis, v1::FailureClass};

use crate::denials::is_denial_status;

/// Consecutive failed fetches of one key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Failure {
    /// The class of the last failure.
    pub class: FailureClass,
    pub status: u32,
    pub count: u32,
    /// In the leader's time, like all instants here.
    pub at_ms: Millis,
    pub next_attempt_ms: Millis,
}

impl Failure {
    /// Returns whether the upstream has responded, and the cluster could not store the result.
    pub fn is_of_commit(&self) -> bool {
        self.class == FailureClass::Unspecified
    }

    /// Describes a 403 or 451 that readers get instead of the stored value. It is an answer, so it counts as no
    /// failed fetch and causes no backoff.
    pub fn denial(status: u32, now: Millis) -> Self {
        Self {
            status,
            ..Self::unstored(FailureClass::Status, 0, now)
        }
    }

    pub fn is_denial(&self) -> bool {
        self.class == FailureClass::Status && self.count == 0 && is_denial_status(self.status)
    }

    /// Describes a value that was fetched but not stored. It causes no backoff.
    pub fn unstored(class: FailureClass, count: u32, now: Millis) -> Self {
        Self {
            class,
            status: 0,
            count,
            at_ms: now,
            next_attempt_ms: now,
        }
    }
}

impl From<FailureRecord> for Failure {
    fn from(record: FailureRecord) -> Self {
        Self {
            class: record.class(),
            status: record.status,
            count: record.count,
            at_ms: record.at_ms,
            next_attempt_ms: record.next_attempt_ms,
        }
    }
}

/// Returns whether an HTTP status reports an outage, rather than the origin's answer to the request.
pub fn is_outage_status(status: u32) -> bool {
    matches!(status, 408 | 429 | 500..)
}
