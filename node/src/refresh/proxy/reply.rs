//! A proxied read, and what it gets back.

use std::{sync::Arc, time::Duration};

pub(crate) use holdfast_proto::peer::{
    proxied_read::Fallback as StoredUse, proxied_reply::Disposition,
};
use holdfast_proto::{Key, Revision, reason, timeline::Millis, v1::FailureClass};
use holdfast_raft::View;
use http::header::RANGE;

use super::peer::HeldResponse;
use crate::{
    error::{Error, UpstreamFailure},
    policy::proxy::ProxySettings,
    refresh::{Failure, PendingFill, is_outage_status},
    upstream::{
        FetchFailed,
        http::reverse::{BodyStream, ProxyRequest, StoredResponse},
    },
};

/// A caller's read of one key. The fields are described at [`holdfast_proto::peer::ProxiedRead`].
#[derive(Clone)]
pub(crate) struct ProxyRead {
    pub(crate) key: Key,
    pub(crate) request: ProxyRequest,
    pub(crate) max_age: Option<Duration>,
    pub(crate) is_outdated: bool,
    pub(crate) is_alone: bool,
    pub(crate) has_stored: bool,
    pub(crate) fallback: StoredUse,
    pub(crate) id: u64,
    pub(crate) wait_max: Option<Duration>,
}

/// The result of a read. A `revision` is that at which the key's entry must be read.
pub(crate) enum Reply {
    /// The stored response may be served. If it `is_fetched`, it is the response to this read.
    Stored { entry: EntryRef, is_fetched: bool },
    /// The leader has stored the response to this read, and holds it in case the entry cannot be read.
    Filled {
        revision: Revision,
        held: HeldResponse,
    },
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
    /// No node with the key's shard has taken the read.
    Unavailable,
}

/// The key's entry, as the node that replies has found it.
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
    /// The origin has sent the whole body, even if it comes as a stream from another node.
    pub(crate) is_complete: bool,
    /// The stream comes from another node.
    pub(super) is_from_leader: bool,
    pub(crate) disposition: Disposition,
    pub(crate) age_ms: Millis,
    /// The entry that the leader is committing for it, without its value.
    pub(crate) pending: Option<View>,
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
}

impl Reply {
    /// Returns whether the origin has responded to this read.
    pub(super) fn is_answered(&self) -> bool {
        matches!(
            self,
            Self::Response { .. }
                | Self::Filled { .. }
                | Self::Stored {
                    is_fetched: true,
                    ..
                }
        )
    }

    pub(super) fn is_unconnected(&self) -> bool {
        matches!(self, Self::Failed { fault, .. } if fault.is_called && fault.class == FailureClass::Connect)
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
            is_from_leader: false,
            disposition,
            age_ms: 0,
            pending: None,
        }
    }

    /// Returns the response that a pending fill holds for a read.
    pub(super) fn of_fill(fill: &PendingFill, read: &ProxyRead) -> Option<Self> {
        let entry = (fill.view.content_type(), &fill.view.value()?);
        let response = StoredResponse::of_entry(&read.key, entry, read.request.caller.as_ref())?;
        Some(Self {
            pending: Some(fill.view.record().into()),
            ..Self::whole(response, Disposition::Unspecified)
        })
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
