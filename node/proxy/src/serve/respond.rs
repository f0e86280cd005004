//! Builds a caller's response from a stored response or from the origin's, and counts it.

use std::sync::Arc;

use bytes::Bytes;
use futures::TryStreamExt as _;
use holdfast_cache::read::provenance::{FetchStatus, ForwardReason, Provenance};
use holdfast_error::Code;
use holdfast_http::{
    cache_status::{CACHE_STATUS, write_cache_status},
    problem,
};
use holdfast_policy::proxy::Disposition;
use holdfast_proto::v1;
use holdfast_request::Operation;
use holdfast_telemetry::metrics::{
    proxy::{ProxyOutcome, Unprotected},
    usage::ReadState,
};
use holdfast_upstream::http::reverse::{BodyStream, StoredResponse, is_answer, is_challenge};
use http::{
    HeaderValue, Method, Response, StatusCode,
    header::{AGE, RANGE},
};
use serde_json::Map;
use tonic::body::Body;

use super::{
    ProxiedRequest, ProxiedResponse, Proxy, ProxyError, lookup::Entry, response_body, selection,
};
use crate::calls::{Fault, Relayed};

pub(super) struct Responder<'a> {
    pub(super) proxy: &'a Proxy,
    pub(super) request: &'a ProxiedRequest,
    /// The read counts among the upstream's.
    pub(super) is_counted: bool,
}

impl Responder<'_> {
    /// `operation` holds the response's buffer space.
    pub(super) fn stored(
        &self,
        entry: Entry,
        provenance: Provenance,
        operation: Option<Arc<Operation>>,
    ) -> ProxiedResponse {
        let Entry {
            answer,
            mut response,
            ..
        } = entry;
        self.describe(&mut response, &answer, provenance);
        let response = selection::respond(&self.request.head, response);
        ProxiedResponse {
            response: response.map(|body| response_body::whole(body, operation.as_ref())),
            outcome: match (provenance, answer.state()) {
                (Provenance::Upstream(_, FetchStatus::Succeeded), _) => ProxyOutcome::Fetched,
                (_, v1::State::Fresh) => ProxyOutcome::Hit,
                _ => ProxyOutcome::Stale,
            },
            read: self
                .is_counted
                .then(|| ReadState::of(&answer, provenance.is_fetched())),
            operation,
        }
    }

    /// Relays a response that is not stored. One that `follows_copy` was never expected to be.
    pub(super) async fn relayed(
        &self,
        mut relayed: Relayed,
        reason: ForwardReason,
        follows_copy: bool,
        operation: &Arc<Operation>,
    ) -> Result<ProxiedResponse, ProxyError> {
        let request = self.request;
        let response = &mut relayed.response;
        let provenance = Provenance::Upstream(reason, FetchStatus::Succeeded);
        let is_passed = match relayed.disposition {
            Disposition::Storable | Disposition::Stored => {
                let answer = v1::Answer {
                    state: v1::State::Fresh.into(),
                    age_ms: relayed.age_ms,
                    ttl_ms: Some(0),
                    expires_in_ms: Some(0),
                    ..Default::default()
                };
                self.describe(response, &answer, provenance);
                false
            }
            disposition => {
                let cause = request.exposure_of_unshared(disposition, response);
                self.count_protection(response, cause, provenance);
                let is_passed = follows_copy
                    || matches!(disposition, Disposition::TooLarge | Disposition::Streamed);
                mark_forwarded(response, is_passed);
                is_passed
            }
        };
        if is_challenge(response.status, &response.headers) {
            operation.ended(Code::InvalidArgument, "");
        } else if is_passed {
            operation.ended(Code::Ok, "");
        } else {
            operation.ended(Code::Ok, v1::State::Fresh.as_str_name());
        }
        if relayed.is_complete
            && request.head.headers.contains_key(RANGE)
            && let Some(stream) = relayed.stream.take()
        {
            relayed.response.body = self.collect(stream, operation).await?;
        }
        let (outcome, read) = if is_passed {
            (ProxyOutcome::Passed, ReadState::Passed)
        } else {
            (ProxyOutcome::Fetched, ReadState::Miss)
        };
        Ok(self.response_of(relayed, outcome, read, operation))
    }

    /// Gives the caller the origin's error response, or else a description of the fault.
    pub(super) fn failure(
        &self,
        fault: &Fault,
        relayed: Option<Relayed>,
        operation: &Arc<Operation>,
    ) -> Result<ProxiedResponse, ProxyError> {
        let failure = ProxyError::of_fault(*fault, &self.request.settings().upstream);
        let Some(mut relayed) = relayed else {
            return Err(failure);
        };
        // With credentials of its own, a caller also has a quota of its own.
        let is_callers = fault.is_rejection() || (fault.status == 429 && self.request.is_private());
        operation.ended(
            if is_callers {
                Code::InvalidArgument
            } else {
                failure.error.code()
            },
            "",
        );
        let is_content = matches!(
            fault.class,
            v1::FailureClass::ContentType | v1::FailureClass::Empty
        );
        let response = &mut relayed.response;
        // A body may report an outage although the status is 200.
        let read = if fault.is_rejection() || is_content {
            let cause = self
                .request
                .exposure_of_unshared(Disposition::Unshared, response);
            self.count_protection(response, cause, Provenance::Cache);
            ReadState::Miss
        } else {
            ReadState::Failed
        };
        mark_forwarded(response, false);
        Ok(self.response_of(relayed, ProxyOutcome::Fetched, read, operation))
    }

    /// Adds the headers of a response that may be reused, and counts its protection.
    fn describe(&self, response: &mut StoredResponse, answer: &v1::Answer, provenance: Provenance) {
        let cause = self.request.exposure_of_stored(answer, response);
        self.count_protection(response, cause, provenance);
        let mut status = String::with_capacity(64);
        write_cache_status(&mut status, answer, provenance);
        if let Ok(status) = HeaderValue::try_from(status) {
            response.headers.append(CACHE_STATUS, status);
        }
        response.headers.insert(AGE, (answer.age_ms / 1000).into());
    }

    /// Records whether the read is protected from an outage, unless its response is an error.
    fn count_protection(
        &self,
        response: &StoredResponse,
        cause: Option<Unprotected>,
        provenance: Provenance,
    ) {
        let has_missed =
            provenance == Provenance::Upstream(ForwardReason::Miss, FetchStatus::Succeeded);
        match cause {
            _ if self.request.loses_challenge(response) => self
                .proxy
                .count_protection(self.request, Some(Unprotected::Status)),
            _ if !is_answer(response.status) => {}
            None if has_missed => self.proxy.count_miss(self.request, response),
            _ => self.proxy.count_protection(self.request, cause),
        }
        self.proxy.sample_links(self.request, response);
    }

    /// Receives a whole body, so that a range can be cut from it.
    async fn collect(
        &self,
        stream: BodyStream,
        operation: &Operation,
    ) -> Result<Bytes, ProxyError> {
        let upstream = &self.request.settings().upstream;
        let mut stream =
            stream.map_err(|failed| ProxyError::of_fault(Fault::of_call(&failed), upstream));
        let mut body = Vec::new();
        while let Some(chunk) = stream.try_next().await? {
            operation.reserve_response(body.len() + chunk.len()).await?;
            body.extend_from_slice(&chunk);
        }
        Ok(body.into())
    }

    fn response_of(
        &self,
        relayed: Relayed,
        outcome: ProxyOutcome,
        read: ReadState,
        operation: &Arc<Operation>,
    ) -> ProxiedResponse {
        let head = &self.request.head;
        let Relayed {
            response, stream, ..
        } = relayed;
        let response = match stream.filter(|_| !selection::is_unchanged(head, &response)) {
            None => selection::respond(head, response)
                .map(|body| response_body::whole(body, Some(operation))),
            Some(stream) => {
                let mut streamed = Response::new(Body::empty());
                if head.method != Method::HEAD {
                    *streamed.body_mut() = response_body::streamed(stream, operation.clone());
                }
                *streamed.status_mut() = response.status;
                *streamed.headers_mut() = response.headers;
                streamed
            }
        };
        ProxiedResponse {
            response,
            outcome,
            read: Some(read),
            operation: Some(operation.clone()),
        }
    }
}

fn mark_forwarded(response: &mut StoredResponse, is_passed: bool) {
    let status = if is_passed {
        "Holdfast; fwd=bypass"
    } else {
        "Holdfast; fwd=miss"
    };
    response
        .headers
        .append(CACHE_STATUS, HeaderValue::from_static(status));
}

/// RFC 9111 §5.2.1.7.
pub(super) fn not_cached() -> ProxiedResponse {
    let detail = "The request has `only-if-cached`, and no stored response satisfies it.";
    ProxiedResponse {
        response: problem::problem(
            StatusCode::GATEWAY_TIMEOUT,
            "The URL is not cached.",
            detail,
            Map::new(),
        ),
        outcome: ProxyOutcome::Failed,
        read: None,
        operation: None,
    }
}
