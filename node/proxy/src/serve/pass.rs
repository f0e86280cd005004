//! Passes a write, or a read that bypasses the cache, through to the origin from this node.

use std::{sync::Arc, time::Duration};

use holdfast_error::Error;
use holdfast_fetch::BRIEF_WAIT;
use holdfast_http::cache_status::CACHE_STATUS;
use holdfast_request::Operation;
use holdfast_telemetry::{
    metrics::{proxy::ProxyOutcome, usage::ReadState},
    trace,
};
use holdfast_upstream::http::reverse::{CallKind, OriginCall, Upload};
use http::{HeaderValue, Response, request::Parts};
use http_body_util::Full;
use tonic::body::Body;

use super::{ProxiedRequest, ProxiedResponse, Proxy, ProxyError, response_body};
use crate::calls::PassedCall;

/// These make an origin read or write a second URL, which neither the base path nor a grant limits.
const SECOND_TARGETS: [&str; 5] = [
    "destination",
    "x-amz-copy-source",
    "x-amz-rename-source",
    "x-goog-copy-source",
    "x-ms-copy-source",
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PassTerms {
    Plain,
    /// A stored response can be served instead, so the request waits no longer than `hard_timeout`.
    WithFallback,
}

pub(super) fn check_write(head: &Parts) -> Result<(), Error> {
    match SECOND_TARGETS
        .into_iter()
        .find(|name| head.headers.contains_key(*name))
    {
        Some(name) => Err(Error::field(
            name,
            "a proxied request cannot name a second URL; send it to the origin",
        )),
        None => Ok(()),
    }
}

impl Proxy {
    pub(super) async fn pass(
        self: &Arc<Self>,
        request: &ProxiedRequest,
        operation: &Arc<Operation>,
        upload: Option<Upload>,
        terms: PassTerms,
    ) -> Result<ProxiedResponse, ProxyError> {
        let settings = request.settings();
        let passed = request.to_pass(upload, terms);
        // A slow origin must not take the slots of the requests that the cache answers.
        let parked = operation.park()?;
        let mut origin = if request.changes_origin() {
            Box::pin(self.write(request, passed, operation.clone())).await?
        } else {
            let calls = &self.node.calls;
            let called = Box::pin(calls.pass(passed, &|| request.features())).await;
            called.map_err(|fault| ProxyError::of_fault(fault, &settings.upstream))?
        };
        drop(parked);
        if !request.is_private() || settings.is_per_caller {
            for name in &settings.drop_headers {
                origin.headers.remove(name);
            }
        }
        let (outcome, status) = if request.access.is_write {
            (ProxyOutcome::Write, "Holdfast; fwd=method")
        } else {
            (ProxyOutcome::Passed, "Holdfast; fwd=bypass")
        };
        let body = match origin.body.take_whole() {
            Some(body) if body.is_empty() => Body::empty(),
            Some(body) => Body::new(Full::new(body)),
            None => {
                let operations = self.node.operations.clone();
                let reserve = move |bytes| operations.try_reserve_relay(bytes);
                response_body::streamed(origin.body.into_stream(reserve), operation.clone())
            }
        };
        let mut response = Response::new(body);
        *response.status_mut() = origin.status;
        *response.headers_mut() = origin.headers;
        response
            .headers_mut()
            .append(CACHE_STATUS, HeaderValue::from_static(status));
        Ok(ProxiedResponse {
            response,
            outcome,
            read: Some(ReadState::Passed),
            operation: Some(operation.clone()),
        })
    }
}

impl ProxiedRequest {
    fn to_pass(&self, upload: Option<Upload>, terms: PassTerms) -> PassedCall {
        let settings = self.settings();
        let (timeout, read_ahead) = match terms {
            PassTerms::Plain => (settings.response_timeout, Duration::ZERO),
            PassTerms::WithFallback => (self.hard_timeout(), BRIEF_WAIT),
        };
        let mut headers = self.head.headers.clone();
        if let Some(caller) = &self.caller {
            headers.extend(caller.headers().clone());
        }
        headers.extend(trace::headers());
        let call = OriginCall {
            method: self.head.method.clone(),
            target: self.target.clone(),
            headers,
            body: self.body.to_bytes(),
            identity: settings.identity(self.http(), self.caller.as_ref()),
            kind: if self.changes_origin() {
                CallKind::Write { upload }
            } else {
                CallKind::Pass
            },
            read_ahead,
            idle_timeout: settings.idle_timeout,
            is_slow: false,
            region: None,
            tunnel: None,
        };
        PassedCall {
            url: self.access.key.clone(),
            call,
            timeout,
        }
    }
}
