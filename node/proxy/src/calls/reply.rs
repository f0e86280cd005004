//! A proxied read, and what it gets back.

use std::{sync::Arc, time::Duration};

use holdfast_error::{Error, UpstreamFailure};
use holdfast_fetch::{Failure, PendingFill, is_outage_status};
use holdfast_policy::proxy::{Disposition, ProxySettings};
use holdfast_proto::{Key, Revision, reason, timeline::Millis, v1::FailureClass};
use holdfast_upstream::{
    FetchFailed,
    http::reverse::{BodyStream, ProxyRequest, StoredResponse},
};
use http::header::RANGE;

/// A caller's read of one key. See [`ReadDemand`] for the fields that it shares.
#[derive(Clone)]
pub(crate) struct ProxyRead {
    pub(crate) key: Key,
    pub(crate) request: ProxyRequest,
    pub(crate) max_age: Option<Duration>,
    pub(crate) is_outdated: bool,
    /// The response is predicted to be unshareable, so the request is sent as it is and shares no call.
    pub(crate) is_alone: bool,
    pub(crate) has_stored: bool,
    pub(crate) fallback: StoredUse,
    /// Lets the read return to a call that it has left. It is 0 if it never does.
    pub(crate) id: u64,
}

/// When a caller is served a stored response in place of a new one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StoredUse {
    Never,
    /// If the origin fails, or takes too long.
    AfterWait,
    AfterFailure,
    /// The caller has been served, and this is the refresh of its entry.
    AtOnce,
}

/// The result of a read. A `revision` is that at which the key's entry must be read.
pub(crate) enum Reply {
    /// The stored response may be served. If it `is_fetched`, it is the response to this read.
    Stored { entry: EntryRef, is_fetched: bool },
    Response {
        relayed: Relayed,
        revision: Option<Revision>,
    },
    /// The request needs the variant with this selection.
    OtherVariant(Vec<u8>),
    Failed {
        fault: Fault,
        /// The response that counts as the failure, if the caller may have it.
        relayed: Option<Relayed>,
        entry: Option<EntryRef>,
    },
    /// This node does not hold the key's shard and has not reached its leader, or it is stopping.
    Unavailable,
}

/// The key's entry, as the read has found it.
#[derive(Clone)]
pub(crate) enum EntryRef {
    /// It must be read at this revision or later.
    Logged(Revision),
    Pending(Arc<PendingFill>),
}

/// An origin's response on its way to one caller.
pub(crate) struct Relayed {
    pub(crate) response: StoredResponse,
    /// The body, unless `response` has it.
    pub(crate) stream: Option<BodyStream>,
    /// The origin has sent the whole body, or a range is cut from it once it has.
    pub(crate) is_complete: bool,
    pub(crate) disposition: Disposition,
    pub(crate) age_ms: Millis,
}

/// Why a request has no new response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Fault {
    pub(crate) class: FailureClass,
    /// The origin's status, or 0.
    pub(crate) status: u32,
    /// The origin was called for this request. Otherwise an earlier failure or a limit has refused it.
    pub(crate) is_called: bool,
    pub(crate) retry_in: Option<Duration>,
}

impl ProxyRead {
    /// Returns whether the call asks for the whole response, from which the caller gets a range.
    pub(crate) fn widens_range(&self) -> bool {
        !self.is_alone && self.request.per_call.contains_key(RANGE)
    }

    pub(super) fn demand(&self) -> ReadDemand {
        ReadDemand {
            max_age: self.max_age,
            is_outdated: self.is_outdated,
            has_stored: self.has_stored,
            fallback: self.fallback,
        }
    }
}

impl From<Fault> for Reply {
    fn from(fault: Fault) -> Self {
        Self::Failed {
            fault,
            relayed: None,
            entry: None,
        }
    }
}

impl Relayed {
    pub(super) fn whole(response: StoredResponse, disposition: Disposition) -> Self {
        Self {
            response,
            stream: None,
            is_complete: true,
            disposition,
            age_ms: 0,
        }
    }
}

impl Fault {
    /// The upstream's limits have kept the call from starting.
    pub(crate) const OVERLOADED: Self = Self::uncalled(FailureClass::Overloaded);
    /// No leader can reserve a call under the upstream's `rate_limit`.
    pub(super) const NO_QUOTA_LEADER: Self = Self::uncalled(FailureClass::Unspecified);
    /// The reader has left without evidence of an outage, or has not waited because there already is some.
    pub(super) const NOT_AWAITED: Self = Self::uncalled(FailureClass::Timeout);
    pub(super) const TIMED_OUT: Self = Self {
        is_called: true,
        ..Self::NOT_AWAITED
    };

    /// Describes a call that has just failed.
    pub(crate) fn of_call(failed: &FetchFailed) -> Self {
        Self {
            class: failed.class,
            status: failed.status,
            is_called: true,
            retry_in: None,
        }
    }

    /// Describes a refusal that an earlier failure has caused.
    pub(crate) fn of_refusal(failure: &Failure, now: Millis) -> Self {
        Self {
            status: failure.status,
            retry_in: Some(Duration::from_millis(
                failure.next_attempt_ms.saturating_sub(now),
            )),
            ..Self::uncalled(failure.class)
        }
    }

    /// Returns whether the origin has turned the request down, rather than failed.
    pub(crate) fn is_rejection(&self) -> bool {
        match self.class {
            FailureClass::Status => self.status != 0 && !is_outage_status(self.status),
            class => matches!(class, FailureClass::NoStore | FailureClass::Refused),
        }
    }

    /// Returns whether a stored response is served in place of this fault. A copy was never meant for reuse, so
    /// it outlasts no rejection.
    pub(crate) fn allows_stored(&self, proxy: &ProxySettings, is_copy: bool) -> bool {
        !self.is_rejection() || !(is_copy || proxy.relays(self.status))
    }

    /// Returns the error for the caller, which says whether the origin can have received the request.
    pub(crate) fn to_error(self, upstream: &str) -> Error {
        let error = match self.class {
            FailureClass::Overloaded => Error::new(
                reason::OVERLOADED,
                format!(
                    "upstream `{upstream}` is at its `rate_limit` or `max_concurrent`; retry later"
                ),
            ),
            FailureClass::Unspecified => Error::new(
                reason::NO_LEADER,
                format!(
                    "no leader can reserve a call under the `rate_limit` of upstream `{upstream}`; retry later"
                ),
            ),
            class => Error::upstream_failed(UpstreamFailure {
                upstream,
                class,
                status: self.status,
                next_attempt: self.retry_in,
                has_value: false,
            }),
        };
        // Without a response, a status can only be a token issuer's.
        let is_unsent = matches!(
            self.class,
            FailureClass::Connect | FailureClass::Refused | FailureClass::Status
        );
        if self.is_called && !is_unsent {
            error.maybe_applied()
        } else {
            error.not_applied()
        }
    }

    const fn uncalled(class: FailureClass) -> Self {
        Self {
            class,
            status: 0,
            is_called: false,
            retry_in: None,
        }
    }
}

/// What a request demands of a stored response.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ReadDemand {
    /// The oldest response that the caller accepts. Zero stands for `no-cache`.
    pub(crate) max_age: Option<Duration>,
    /// The stored response is known to be of no use, for example after a write that is not committed yet.
    pub(crate) is_outdated: bool,
    /// The caller has a stored response, which may be under another key.
    pub(crate) has_stored: bool,
    pub(crate) fallback: StoredUse,
}

impl ReadDemand {
    /// Returns the greatest age of a response that the request accepts.
    pub(crate) fn tolerance(&self) -> Duration {
        match self.max_age {
            _ if self.is_outdated => Duration::ZERO,
            max_age => max_age.unwrap_or(Duration::MAX),
        }
    }
}
