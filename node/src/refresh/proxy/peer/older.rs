//! Exchanges proxied reads with a node of release 0.1.3 or earlier, during an upgrade.
//!
//! Those releases fetch whole responses, and send a marker in place of one that cannot be shared. The node that
//! gets a marker without a response calls the origin itself.

use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use holdfast_proto::{
    Key,
    peer::{FetchQuestion, FetchRequest},
    v1::FailureClass,
};
use holdfast_raft::{Leader, Route};
use http::header::RANGE;

use crate::{
    policy::millis,
    refresh::{
        Failure, FetchOutcome, FetchReport, FetchTimes,
        proxy::{
            Disposition, EntryRef, Fault, OriginCalls, ProxyRead, Relayed, Reply, StoredUse,
            plan::KeyRules,
        },
    },
    telemetry::trace,
    upstream::http::reverse::{ProxyRequest, StoredResponse},
};

const MARKER_TYPE: &str = "application/vnd.holdfast.unshared";

/// The result of an older node's read.
pub(crate) struct OlderReply {
    pub(crate) report: FetchReport,
    /// The encoded response, if it is not stored.
    pub(crate) response: Bytes,
    /// The encoded error response, if all of that node's callers may have it.
    pub(crate) error_response: Bytes,
}

impl OriginCalls {
    /// Has an older leader fetch. Returns `None` if this node has to call the origin.
    pub(in crate::refresh::proxy) async fn read_from_older(
        &self,
        read: &ProxyRead,
        route: &Route,
        leader: Leader,
    ) -> Option<Reply> {
        let request = &read.request;
        if read.is_alone || request.is_head || request.headers.contains_key(RANGE) {
            return None;
        }
        let rules = self.node().rules.load_full();
        let rules = KeyRules::of(&rules, &read.key)?;
        // That leader would send a session in place of the upstream's credential.
        let mut names = request
            .caller
            .iter()
            .flat_map(|caller| caller.headers().keys());
        if names.any(|name| {
            !rules.http.credentials.is_credential(name)
                && rules.proxy.is_session_header(name.as_str())
        }) {
            return None;
        }
        let deadline = self.node().clock.deadline(rules.policy.hard_timeout);
        // That leader waits for its fetch, however soon this read would take the stored response.
        let planned = match route
            .local()
            .filter(|_| read.fallback == StoredUse::AfterWait)
        {
            Some(replica) => self.plan_as_follower(read, &replica, &rules).await,
            None => None,
        };
        let patience = planned.and_then(|planned| planned.continue_value()?.patience);
        let leaves_at = self
            .node()
            .clock
            .deadline(patience.unwrap_or(deadline.left()));
        let first = FetchRequest {
            header: Some(route.header(leader.id)),
            questions: vec![FetchQuestion {
                id: 1,
                key: read.key.clone().into(),
                traceparent: trace::traceparent(),
                anew: read.has_stored || read.tolerance() != Duration::MAX,
                proxy_request: request.encode(),
                wait_ms: millis(deadline.left()),
                ..FetchQuestion::default()
            }],
            withdrawn: Vec::new(),
        };
        let peers = self.node().replicas.peers()?;
        let requests = stream::iter([first]).chain(stream::pending());
        let mut answers = peers
            .open_fetch(leader.id, &deadline, requests)
            .await
            .ok()?;
        let falls_back = read.has_stored && read.fallback != StoredUse::Unspecified;
        let (answer, result) = loop {
            let Ok(answer) = leaves_at.limit(answers.message()).await else {
                return falls_back.then(|| Fault::TIMED_OUT.into());
            };
            let mut answer = answer.ok()??;
            if let Some(result) = answer.result.take() {
                break (answer, result);
            }
        };
        let own = |response: Option<StoredResponse>, disposition| {
            let account = rules.proxy.account(&request.headers);
            let response = response.filter(|response| {
                response.matches(request)
                    && rules.proxy.stored_account(response.request_text()) == account
            });
            // This header marks a response that stands for a request without one.
            let response =
                response.filter(|response| !response.headers.contains_key(http::header::UPGRADE));
            response.map(|response| Relayed::whole(response, disposition))
        };
        let private = own(
            StoredResponse::decode(&answer.private_response),
            Disposition::Unshared,
        );
        let relayed = match FetchOutcome::from(result) {
            FetchOutcome::Committed { revision } => {
                return Some(Reply::Stored {
                    entry: EntryRef::Logged(revision),
                    is_fetched: true,
                });
            }
            FetchOutcome::Unstored { content_type, .. } if content_type == MARKER_TYPE => private,
            FetchOutcome::Unstored {
                value,
                content_type,
                ..
            } => {
                let entry = (content_type.as_str(), &value);
                own(
                    StoredResponse::of_entry(&read.key, entry, request.caller.as_ref()),
                    Disposition::Unspecified,
                )
            }
            FetchOutcome::Failed(failure) => {
                let fault = Fault {
                    is_called: failure.count > 0,
                    ..Fault::of_refusal(&failure, self.node().now())
                };
                let shared = || {
                    own(
                        StoredResponse::decode(&answer.error_response),
                        Disposition::Unshared,
                    )
                };
                let relayed = private.or_else(shared);
                let is_final = relayed.is_some()
                    || (!fault.is_rejection()
                        && (falls_back || failure.class != FailureClass::Timeout));
                return is_final.then_some(Reply::Failed {
                    fault,
                    relayed,
                    entry: None,
                });
            }
            _ => None,
        };
        Some(Reply::Response {
            relayed: relayed?,
            revision: None,
        })
    }

    /// Answers the read of an older node's caller. `is_forced` means that no stored response may be reused.
    pub(crate) async fn read_for_older(
        &self,
        key: &Key,
        request: ProxyRequest,
        is_forced: bool,
    ) -> OlderReply {
        let replica = self
            .node()
            .replica_of(key)
            .map(|replica| replica.into_owned());
        let is_accepted = replica.is_some_and(|replica| self.accept_read(key, &request, &replica));
        let read = ProxyRead {
            id: 0,
            wait_max: None,
            is_from_older: true,
            key: key.clone(),
            request,
            max_age: is_forced.then_some(Duration::ZERO),
            is_outdated: false,
            is_alone: false,
            has_stored: false,
            fallback: StoredUse::AfterFailure,
        };
        let began_at = self.node().now();
        let reply = if is_accepted {
            self.without_fill_above(0, self.forward(&read).await, &read)
                .await
        } else {
            Reply::Unavailable
        };
        let now = self.node().now();
        let marker = |value: &'static [u8]| FetchOutcome::Unstored {
            value: Bytes::from_static(value),
            content_type: MARKER_TYPE.to_owned(),
            tags: Vec::new(),
            started: 0,
            class: FailureClass::NoStore,
        };
        let mut times = None;
        let (outcome, relayed) = match reply {
            Reply::Stored {
                entry: EntryRef::Logged(revision),
                ..
            }
            | Reply::Filled { revision, .. } => (FetchOutcome::Committed { revision }, None),
            Reply::Response { relayed, revision } => {
                times = Some(FetchTimes {
                    fetched_at: began_at,
                    answered_at: now,
                });
                match (relayed.disposition, revision) {
                    (Disposition::Stored, Some(revision)) => {
                        (FetchOutcome::Committed { revision }, None)
                    }
                    (Disposition::TooLarge, _) if relayed.stream.is_some() => {
                        (marker(b"stream"), None)
                    }
                    (Disposition::Copied, _) => (marker(b"copied"), Some(relayed)),
                    _ => (marker(b""), Some(relayed)),
                }
            }
            Reply::OtherVariant(_) => {
                self.flush_key(key).await;
                let revision = self
                    .node()
                    .replica_of(key)
                    .map_or(0, |replica| replica.applied().revision);
                (FetchOutcome::Committed { revision }, None)
            }
            Reply::Failed {
                fault: Fault::OVERLOADED,
                ..
            } => (FetchOutcome::Overloaded, None),
            Reply::Failed { fault, relayed, .. } => {
                let failure = Failure {
                    status: fault.status,
                    next_attempt_ms: now + fault.retry_in.map_or(0, millis),
                    ..Failure::unstored(fault.class, fault.is_called.into(), now)
                };
                (FetchOutcome::Failed(failure), relayed)
            }
            Reply::Stored { .. } | Reply::Unavailable => (marker(b""), None),
        };
        let whole = relayed.filter(|relayed| relayed.stream.is_none());
        let has_failed = matches!(outcome, FetchOutcome::Failed(_));
        OlderReply {
            report: FetchReport {
                times,
                ..outcome.into()
            },
            response: whole
                .map(|relayed| relayed.response.encode())
                .unwrap_or_default(),
            error_response: self
                .state()
                .errors
                .get(key)
                .filter(|_| has_failed)
                .unwrap_or_default(),
        }
    }
}
