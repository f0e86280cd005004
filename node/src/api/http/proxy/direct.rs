//! Passes a request through to the origin, and streams its response in bounded memory.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures::stream;
use holdfast_proto::{reason, v1::FailureClass};
use http::{HeaderValue, Method, Response, request::Parts};
use http_body::Frame;
use http_body_util::{Full, StreamBody};
use hyper::body::Incoming;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::body::Body;

use super::{CACHE_STATUS, ProxiedRequest, ProxiedResponse, Proxy, method_of};
use crate::{
    api::{http::AdmittedRequest, layer::RequestBody},
    error::{Code, Error},
    policy::ConfigVersion,
    refresh::DirectRequest,
    request::{Operation, Permit, RequestInfo},
    telemetry::{
        metrics::{proxy::ProxyOutcome, usage::ReadState},
        trace,
    },
    upstream::{
        FetchFailed,
        http::reverse::{DirectCall, DirectResponse},
    },
};

/// The most that one chunk of a streamed response is charged, which is above what hyper reads at once.
pub(super) const CHUNK_BYTES_MAX: usize = 1 << 20;
/// The start of a response is not charged. The number of requests in flight bounds those bytes.
const SMALL_BODY_BYTES: usize = 16 << 10;
/// A chunk counts this many times, for the buffer that it was read into and the one that is filling.
const CHUNK_WEIGHT: usize = 2;
/// Covers the upload and the wait for the response's head.
pub(super) const TIMEOUT: Duration = Duration::from_secs(60);
/// These make an origin read or write a second URL, which neither the base path nor a grant limits.
const SECOND_TARGETS: [&str; 5] = [
    "destination",
    "x-amz-copy-source",
    "x-amz-rename-source",
    "x-goog-copy-source",
    "x-ms-copy-source",
];

/// Why a request passes through, which decides how long it waits for the response's head.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PassTerms {
    Plain,
    /// A stored entry can be served instead, so it waits no longer than a fetch.
    WithFallback,
    /// The stored entry lacks a write, so it replaces only a failure, and not a slow response.
    AfterWrite,
    /// A copy is being committed. It may be refused or be another variant's, so the wait is not shortened.
    BeforeCopy,
    /// No fetch can wait long enough for it. It has this much left of a configured timeout. Long polls would
    /// fill the default `max_concurrent`, so that does not apply.
    Slow(Option<Duration>),
    /// It takes the place of a fetch, whose response could not be shared. It has the configured timeout.
    Unshared(Option<Duration>),
}

impl PassTerms {
    fn has_fallback(self) -> bool {
        matches!(self, Self::WithFallback | Self::AfterWrite)
    }

    /// Returns whether a body that is cut or reports an error counts as a failure, as it does for a fetch.
    fn judges_body(self) -> bool {
        self.has_fallback() || matches!(self, Self::Unshared(_))
    }
}

/// Marks a successful response whose body reports an error, as GraphQL's do.
#[derive(Clone, Copy)]
pub(super) struct ReportedError;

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

/// Reads the request's body. The operation holds its capacity, and has recorded nothing unless it fails.
pub(super) async fn receive(
    request: &mut ProxiedRequest,
    body: Incoming,
) -> Result<Operation, Error> {
    let method = method_of(request.access.is_write);
    let operation = Arc::new(Operation::start(
        request.admission.clone(),
        method,
        Some(TIMEOUT),
    )?);
    let mut upload = AdmittedRequest {
        operation: operation.clone(),
        head: request.head.clone(),
        body: Box::pin(RequestBody::new(body, Some(operation.clone()))),
    };
    let received = operation.in_time_with_request(upload.body("body")).await;
    let received = received.flatten();
    request.body = received
        .inspect_err(|error| request.record_failure(error))?
        .into();
    drop(upload);
    Arc::into_inner(operation).ok_or_else(|| Error::internal("an upload is still in use", "proxy"))
}

impl Proxy {
    pub(super) async fn pass(
        self: &Arc<Self>,
        request: &ProxiedRequest,
        upload: Option<Operation>,
        terms: PassTerms,
    ) -> Result<ProxiedResponse, Error> {
        let method = method_of(request.access.is_write);
        let mut operation = match upload {
            Some(operation) => operation,
            None => Operation::start(request.admission.clone(), method, Some(TIMEOUT))?,
        };
        operation.add(RequestInfo::of(method, &request.access), 0)?;
        let operation = Arc::new(operation);
        let called = Box::pin(self.call(request, &operation, terms)).await;
        operation.ended(called.as_ref().map_or_else(Error::code, |_| Code::Ok), "");
        let mut origin = called?;
        if request.caller.is_none() || request.settings().is_per_caller {
            for name in &request.settings().drop_headers {
                origin.headers.remove(name);
            }
        }

        let (outcome, status) = if request.access.is_write {
            (ProxyOutcome::Write, "Holdfast; fwd=method")
        } else if matches!(terms, PassTerms::Unshared(_)) {
            (ProxyOutcome::Passed, "Holdfast; fwd=miss")
        } else {
            (ProxyOutcome::Passed, "Holdfast; fwd=bypass")
        };
        let mut response = Response::new(Body::empty());
        *response.status_mut() = origin.status;
        if terms.judges_body() {
            let is_graphql = request.settings().is_graphql(&request.access.key)
                && (request.head.method == Method::POST || request.target.contains('?'));
            if request.http().reports_error(&origin, is_graphql).await {
                response.extensions_mut().insert(ReportedError);
            }
        }
        *response.headers_mut() = std::mem::take(&mut origin.headers);
        response
            .headers_mut()
            .append(CACHE_STATUS, HeaderValue::from_static(status));
        if let Some(body) = origin.take_whole_body(SMALL_BODY_BYTES) {
            *response.body_mut() = Body::new(Full::new(body));
        } else if origin.has_body() {
            *response.body_mut() = streamed(origin, self.streams.clone(), operation.clone());
        }
        Ok(ProxiedResponse {
            response,
            outcome,
            read: Some(ReadState::Passed),
            operation: Some(operation),
        })
    }

    async fn call(
        self: &Arc<Self>,
        request: &ProxiedRequest,
        operation: &Arc<Operation>,
        terms: PassTerms,
    ) -> Result<DirectResponse, Error> {
        let settings = request.settings();
        let mut call = DirectCall {
            method: request.head.method.clone(),
            target: request.target.clone(),
            headers: request.head.headers.clone(),
            body: request.body.to_bytes(),
            identity: settings.identity(request.http(), request.caller.as_ref()),
            is_write: request.changes_origin(),
        };
        if matches!(terms, PassTerms::Unshared(_)) {
            call.target = settings.without_ignored(request.http(), call.target);
        }
        if let Some(caller) = &request.caller {
            call.headers.extend(caller.headers().clone());
        }
        call.headers.extend(trace::headers());
        let is_limited =
            settings.version < ConfigVersion::V2 && !matches!(terms, PassTerms::Slow(_));
        let direct = DirectRequest {
            call,
            needs_slot: settings.limits.has_max_concurrent || is_limited,
            has_fallback: terms.has_fallback(),
            reads_ahead: terms.judges_body() || terms == PassTerms::BeforeCopy,
        };
        let timeout = match terms {
            PassTerms::Plain | PassTerms::AfterWrite | PassTerms::BeforeCopy => TIMEOUT,
            PassTerms::Slow(timeout) | PassTerms::Unshared(timeout) => timeout.unwrap_or(TIMEOUT),
            PassTerms::WithFallback => request.hard_timeout(),
        };
        // A slow origin must not take the slots of the requests that the cache answers.
        let parked = operation.call().permit().map(Permit::park).transpose();
        let _parked =
            parked.map_err(|_| overloaded("too many requests are waiting").not_applied())?;
        let deadline = &operation.call().deadline.at_most(timeout);
        if !direct.call.is_write {
            let calls = self.node.refresher.direct_calls();
            let features = || request.features();
            calls
                .call(
                    &settings.upstream,
                    request.http(),
                    &direct,
                    &features,
                    deadline,
                )
                .await
        } else {
            Box::pin(self.write(request, direct, operation.clone())).await
        }
    }
}

/// The body of a response that is being passed through.
struct BodyRelay {
    origin: DirectResponse,
    operation: Arc<Operation>,
    sent_bytes: usize,
    streams: Arc<Semaphore>,
}

/// A chunk that is charged until the caller's connection has sent it, so that an idle stream costs nothing.
struct ChargedChunk {
    chunk: Bytes,
    _permit: Option<OwnedSemaphorePermit>,
}

impl AsRef<[u8]> for ChargedChunk {
    fn as_ref(&self) -> &[u8] {
        &self.chunk
    }
}

impl BodyRelay {
    /// An error breaks the response off, so that the caller cannot take a part for the whole.
    async fn next(mut self) -> Result<Option<(Frame<Bytes>, Self)>, FetchFailed> {
        if let Some(permit) = self.operation.call().permit() {
            permit.note_progress();
        }
        let Some(mut chunk) = self.origin.chunk().await? else {
            return Ok(None);
        };
        self.sent_bytes = self.sent_bytes.saturating_add(chunk.len());
        if self.sent_bytes > SMALL_BODY_BYTES {
            let bytes = (chunk.len() * CHUNK_WEIGHT).min(CHUNK_BYTES_MAX) as u32;
            let permit = self.streams.clone().acquire_many_owned(bytes);
            let permit = tokio::time::timeout(TIMEOUT, permit).await;
            let _permit = permit.map_err(|_| FailureClass::Overloaded)?.ok();
            chunk = Bytes::from_owner(ChargedChunk { chunk, _permit });
        }
        Ok(Some((Frame::data(chunk), self)))
    }
}

fn streamed(origin: DirectResponse, streams: Arc<Semaphore>, operation: Arc<Operation>) -> Body {
    let relay = BodyRelay {
        origin,
        operation,
        sent_bytes: 0,
        streams,
    };
    Body::new(StreamBody::new(stream::try_unfold(relay, BodyRelay::next)))
}

fn overloaded(why: &str) -> Error {
    Error::new(reason::OVERLOADED, format!("{why}; retry later"))
}
