//! Passes a request through to the origin, and streams its response in bounded memory.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures::stream;
use holdfast_proto::{reason, v1::FailureClass};
use http::{HeaderValue, Response, request::Parts};
use http_body::{Body as _, Frame};
use http_body_util::StreamBody;
use hyper::body::Incoming;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::body::Body;

use super::{CACHE_STATUS, ProxiedRequest, ProxiedResponse, Proxy, method_of};
use crate::{
    api::{http::AdmittedRequest, layer::RequestBody},
    error::{Code, Error},
    request::{Operation, Permit, RequestInfo},
    telemetry::{metrics::proxy::ProxyOutcome, trace},
    upstream::{
        FetchFailed,
        http::reverse::{DirectCall, DirectResponse, Identity},
    },
};

/// The buffers of one streamed response, on both connections.
pub(super) const STREAM_BYTES: usize = 1 << 20;
/// A response takes a stream permit once it exceeds this size. The number of requests in flight
/// bounds the others.
const SMALL_BODY_BYTES: usize = 16 << 10;
/// Covers the upload and the wait for the response's head.
const TIMEOUT: Duration = Duration::from_secs(60);
/// These make an origin read or write a second URL, which neither the base path nor a grant limits.
const SECOND_TARGETS: [&str; 4] = [
    "destination",
    "x-amz-copy-source",
    "x-goog-copy-source",
    "x-ms-copy-source",
];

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
        body: Incoming,
    ) -> Result<ProxiedResponse, Error> {
        let method = method_of(request.access.is_write);
        let mut operation = Operation::start(request.admission.clone(), method, Some(TIMEOUT))?;
        operation.add(RequestInfo::of(method, &request.access), 0)?;
        let operation = Arc::new(operation);
        let called = Box::pin(self.call(request, body, &operation)).await;
        operation.ended(called.as_ref().map_or_else(Error::code, |_| Code::Ok), "");
        let mut origin = called?;
        if request.identity == Identity::Upstream {
            for name in &request.settings.drop_headers {
                origin.headers.remove(name);
            }
        }

        let (outcome, status) = if request.access.is_write {
            (ProxyOutcome::Write, "Holdfast; fwd=method")
        } else {
            (ProxyOutcome::Passed, "Holdfast; fwd=bypass")
        };
        let mut response = Response::new(Body::empty());
        *response.status_mut() = origin.status;
        *response.headers_mut() = std::mem::take(&mut origin.headers);
        response
            .headers_mut()
            .append(CACHE_STATUS, HeaderValue::from_static(status));
        if origin.has_body() {
            *response.body_mut() = streamed(origin, self.streams.clone(), operation.clone());
        }
        Ok(ProxiedResponse {
            response,
            outcome,
            operation: Some(operation),
        })
    }

    async fn call(
        self: &Arc<Self>,
        request: &ProxiedRequest,
        body: Incoming,
        operation: &Arc<Operation>,
    ) -> Result<DirectResponse, Error> {
        let mut call = DirectCall {
            method: request.head.method.clone(),
            target: request.target.clone(),
            headers: request.head.headers.clone(),
            body: Bytes::new(),
            identity: request.identity,
        };
        call.headers.extend(trace::headers());
        if !body.is_end_stream() {
            let mut upload = AdmittedRequest {
                operation: operation.clone(),
                head: request.head.clone(),
                body: Box::pin(RequestBody::new(body, Some(operation.clone()))),
            };
            call.body = operation
                .in_time_with_request(upload.body("body"))
                .await??;
        }
        // A slow origin must not take the slots of the requests that the cache answers.
        let parked = operation.call().permit().map(Permit::park).transpose();
        let _parked =
            parked.map_err(|_| overloaded("too many requests are waiting").not_applied())?;
        let deadline = &operation.call().deadline;
        if call.method.is_safe() {
            let calls = self.node.refresher.direct_calls();
            let upstream = &request.settings.upstream;
            calls.call(upstream, &request.http, &call, deadline).await
        } else {
            self.write(request, call, operation.clone(), false).await
        }
    }
}

/// The body of a response that is being passed through.
struct BodyRelay {
    origin: DirectResponse,
    operation: Arc<Operation>,
    sent_bytes: usize,
    streams: Arc<Semaphore>,
    permit: Option<OwnedSemaphorePermit>,
}

impl BodyRelay {
    /// An error breaks the response off, so that the caller cannot take a part for the whole.
    async fn next(mut self) -> Result<Option<(Frame<Bytes>, Self)>, FetchFailed> {
        if let Some(permit) = self.operation.call().permit() {
            permit.note_progress();
        }
        if self.permit.is_none() && self.sent_bytes > SMALL_BODY_BYTES {
            let permit = tokio::time::timeout(TIMEOUT, self.streams.clone().acquire_owned()).await;
            self.permit = permit.map_err(|_| FailureClass::Overloaded)?.ok();
        }
        let Some(chunk) = self.origin.chunk().await? else {
            return Ok(None);
        };
        self.sent_bytes = self.sent_bytes.saturating_add(chunk.len());
        Ok(Some((Frame::data(chunk), self)))
    }
}

fn streamed(origin: DirectResponse, streams: Arc<Semaphore>, operation: Arc<Operation>) -> Body {
    let relay = BodyRelay {
        origin,
        operation,
        sent_bytes: 0,
        streams,
        permit: None,
    };
    Body::new(StreamBody::new(stream::try_unfold(relay, BodyRelay::next)))
}

fn overloaded(why: &str) -> Error {
    Error::new(reason::OVERLOADED, format!("{why}; retry later"))
}
