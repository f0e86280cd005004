//! Decides what a cached read does with the result of its Get.

use holdfast_proto::reason;
use http::StatusCode;

use crate::{
    error::{Code, Error},
    refresh::is_outage_status,
};

/// The result of a Get.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Found {
    Response,
    /// A stale response that the origin has not confirmed, although it is not known to be down.
    Unconfirmed,
    /// A copy for outages. If it is due, the next fetch rewrites it.
    Copy {
        is_due: bool,
    },
    /// An entry that is no response, holds a credential, or is staler than the request allows.
    Unusable,
    /// The origin has just sent a response that is not stored.
    Unshared,
    Nothing,
    Failure(Fault),
}

/// Why a read got no response to store or serve.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    /// The cluster could not fetch, so the origin may well work.
    Cluster,
    /// The origin has turned down a request, which may have been another caller's.
    Rejection,
    /// The policy has turned down the origin's response.
    Content,
    /// The origin is down or throttles. More calls would defeat the backoff.
    Outage,
    /// The fetch had no response in time. The origin hangs, or holds the request open on purpose.
    Timeout,
    /// The upstream's limits have kept the fetch from starting.
    Queued,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    Serve,
    /// Gets the key again, with a fetch.
    Fetch,
    /// Relays the origin's response if this node has it, and otherwise passes the request through.
    RelayOrPass,
    /// Relays the origin's response if this node has it, and otherwise fails.
    RelayOrFail,
    /// Passes the request through with a longer timeout, unless the configuration sets the limit that it met.
    PassSlowly,
}

/// `may_fetch` is false once a Get has asked for a fetch, or if the request forbids one.
pub(super) fn step(found: Found, may_fetch: bool) -> Step {
    match found {
        Found::Response => Step::Serve,
        Found::Unusable | Found::Copy { is_due: true } if may_fetch => Step::Fetch,
        Found::Failure(Fault::Outage) => Step::RelayOrFail,
        Found::Failure(Fault::Timeout | Fault::Queued) => Step::PassSlowly,
        _ => Step::RelayOrPass,
    }
}

impl Fault {
    pub(super) fn of(error: &Error) -> Self {
        match error.metadata(reason::CLASS) {
            None if error.code() == Code::ResourceExhausted
                && error.metadata(reason::UPSTREAM).is_some() =>
            {
                Self::Queued
            }
            None => Self::Cluster,
            Some("TIMEOUT") => Self::Timeout,
            Some("STATUS") if origin_status(error).is_some_and(is_outage) => Self::Outage,
            Some("STATUS" | "NO_STORE" | "REFUSED") => Self::Rejection,
            Some("CONTENT_TYPE" | "EMPTY") => Self::Content,
            Some(_) => Self::Outage,
        }
    }

    /// Returns whether an entry is served after this fault. A copy was never meant for reuse, so it
    /// does not outlast the origin's refusal.
    pub(super) fn allows(self, entry: Found) -> bool {
        match entry {
            Found::Response => self != Self::Cluster,
            Found::Copy { .. } => !matches!(self, Self::Cluster | Self::Rejection),
            _ => false,
        }
    }
}

pub(super) fn is_outage(status: StatusCode) -> bool {
    is_outage_status(status.as_u16().into())
}

pub(super) fn origin_status(error: &Error) -> Option<StatusCode> {
    error.metadata(reason::STATUS)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use holdfast_proto::v1::FailureClass;

    use super::{Step::*, *};
    use crate::error::UpstreamFailure;

    #[test]
    fn each_result_has_a_step() {
        for (found, expected) in [
            (Found::Response, [Serve, Serve]),
            (Found::Unconfirmed, [RelayOrPass; 2]),
            (Found::Copy { is_due: false }, [RelayOrPass; 2]),
            (Found::Copy { is_due: true }, [Fetch, RelayOrPass]),
            (Found::Unusable, [Fetch, RelayOrPass]),
            (Found::Unshared, [RelayOrPass; 2]),
            (Found::Nothing, [RelayOrPass; 2]),
            (Found::Failure(Fault::Cluster), [RelayOrPass; 2]),
            (Found::Failure(Fault::Rejection), [RelayOrPass; 2]),
            (Found::Failure(Fault::Outage), [RelayOrFail; 2]),
            (Found::Failure(Fault::Timeout), [PassSlowly; 2]),
            (Found::Failure(Fault::Queued), [PassSlowly; 2]),
        ] {
            assert_eq!(
                [true, false].map(|it| step(found, it)),
                expected,
                "{found:?}"
            );
        }
    }

    #[test]
    fn fault_decides_which_entries_are_served() {
        let failed = |class, status| {
            Error::upstream_failed(UpstreamFailure {
                upstream: "api",
                class,
                status,
                next_attempt: None,
                has_value: true,
            })
        };
        for (error, expected, serves) in [
            (Error::no_leader(), Fault::Cluster, [false, false]),
            (
                Error::new(reason::OVERLOADED, "").with(reason::UPSTREAM, "api"),
                Fault::Queued,
                [true, true],
            ),
            (
                Error::new(reason::OVERLOADED, ""),
                Fault::Cluster,
                [false, false],
            ),
            (
                failed(FailureClass::Timeout, 0),
                Fault::Timeout,
                [true, true],
            ),
            (
                failed(FailureClass::Connect, 0),
                Fault::Outage,
                [true, true],
            ),
            (
                failed(FailureClass::Breaker, 0),
                Fault::Outage,
                [true, true],
            ),
            (
                failed(FailureClass::Status, 429),
                Fault::Outage,
                [true, true],
            ),
            (
                failed(FailureClass::Status, 403),
                Fault::Rejection,
                [true, false],
            ),
            (failed(FailureClass::Empty, 0), Fault::Content, [true, true]),
        ] {
            let fault = Fault::of(&error);
            assert_eq!(fault, expected, "{error}");
            let entries = [Found::Response, Found::Copy { is_due: false }];
            assert_eq!(entries.map(|entry| fault.allows(entry)), serves, "{error}");
            assert!(!fault.allows(Found::Unusable));
        }
    }
}
