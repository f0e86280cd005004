//! The plain HTTP front end: REST, and the cachish and dache compatibility APIs.
//!
//! ```text
//! /v1/…                          rest
//! /dache/…, /health              dache
//! a configured cachish path      cachish
//! any other                      cachish if it has any paths, otherwise 404
//! ```
//! Requests are authenticated, admitted, authorized and counted exactly as gRPC requests are.

pub(crate) mod cachish;
mod dache;
#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;
pub(crate) mod headers;
mod json_body;
mod json_text;
pub(crate) mod problem;
pub(crate) mod rest;

use std::{
    convert::Infallible,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use ::http::{
    HeaderMap, HeaderName, Request, Response, StatusCode, Version,
    header::{
        CONTENT_SECURITY_POLICY, CONTENT_TYPE, HOST, HeaderValue, ORIGIN, X_CONTENT_TYPE_OPTIONS,
    },
    request::Parts,
};
use bytes::{Bytes, BytesMut};
use holdfast_proto::{input, limits::CLIENT_MESSAGE_BYTES_MAX, reason};
use holdfast_raft::{Deadline, Replicas};
use http_body_util::{BodyExt as _, Full};
use serde_json::{Map, Value};
use tonic::{Status, body::Body};
use tower::Service;

use self::{cachish::CachishPaths, headers::CacheControl};
use super::{EarlyResponse, FrontEnd, ProtocolAdapter, layer::RequestBody, usage::UsageSources};
use crate::{
    cache::Cache,
    error::{Code, Error, error_of},
    request::{Admission, Operation, UPLOAD_PAUSE, auth::ClientRequest, slow_upload_bytes},
    telemetry::methods::Method,
};

/// The client's timeout, such as `800ms`.
const TIMEOUT: HeaderName = HeaderName::from_static("holdfast-timeout");
const SEC_FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");
pub(crate) const SANDBOX_POLICY: HeaderValue =
    HeaderValue::from_static("sandbox; default-src 'none'");
const JSON: HeaderValue = HeaderValue::from_static("application/json");
/// The headers of a GET's response, which has the most.
const RESPONSE_HEADERS: usize = 11;
/// Beyond this size a body's buffer is allocated once, because each doubling leaves a copy resident.
const GROWING_BODY_BYTES_MAX: usize = 256 << 10;

type ResponseFuture = Pin<Box<dyn Future<Output = Result<Response<Body>, Infallible>> + Send>>;

/// Routes a request to one of the HTTP APIs.
#[derive(Debug, Clone)]
pub(crate) struct Http {
    cachish: Arc<CachishPaths>,
}

/// The API and endpoint that a request was routed to.
#[derive(Debug, Clone)]
pub(crate) enum HttpRoute {
    Rest(rest::RestRoute),
    Cachish(cachish::CachishRoute),
    Dache(dache::DacheRoute),
}

/// The service that runs routed requests.
#[derive(Clone)]
pub(crate) struct HttpHandler {
    cache: Arc<Cache>,
    replicas: Arc<Replicas>,
    usage: Arc<UsageSources>,
}

/// A request that has been authenticated and admitted, but not yet authorized.
pub(crate) struct AdmittedRequest {
    pub(crate) operation: Arc<Operation>,
    pub(crate) head: Parts,
    pub(crate) body: Pin<Box<dyn http_body::Body<Data = Bytes, Error = Status> + Send + Sync>>,
}

impl Http {
    pub(crate) fn new(cachish: Arc<CachishPaths>) -> Self {
        Self { cachish }
    }
}

impl FrontEnd for Http {
    type Adapter = HttpRoute;

    fn route<B>(
        &self,
        request: &mut Request<B>,
    ) -> Result<(&'static Method, HttpRoute), EarlyResponse> {
        if is_cross_origin(request) {
            return Err(problem::cross_origin().into());
        }
        let path = request.uri().path();
        let route = match self.cachish.find(path) {
            Some(key) => cachish::route(request, Some(key)).map(HttpRoute::Cachish),
            None if path == "/v1" || path.starts_with("/v1/") => {
                rest::route(request).map(HttpRoute::Rest)
            }
            None if dache::has(path) => dache::route(request.method(), path).map(HttpRoute::Dache),
            None if self.cachish.is_used() => self.cachish.unknown(request).map(HttpRoute::Cachish),
            None => Err(problem::no_such_path().into()),
        }?;
        request.extensions_mut().insert(route.clone());
        Ok((route.method(), route))
    }
}

impl HttpRoute {
    fn method(&self) -> &'static Method {
        match self {
            Self::Rest(rest) => rest.method(),
            Self::Cachish(_) => Method::GET,
            Self::Dache(dache) => dache.method(),
        }
    }
}

impl ProtocolAdapter for HttpRoute {
    fn timeout(&self, headers: &HeaderMap) -> Option<Duration> {
        timeout_of(headers)
    }

    fn needs_operation(&self, headers: &HeaderMap) -> bool {
        !matches!(self, Self::Rest(rest::RestRoute::Get(_)))
            || CacheControl::of(headers).may_read_twice()
    }

    fn refuse(&self, error: Error) -> Response<Body> {
        let code = error.code();
        let mut answer = match self {
            Self::Rest(_) => problem::of(error),
            Self::Cachish(route) => route.refuse(&error),
            Self::Dache(_) => dache::refuse(error),
        };
        answer.extensions_mut().insert(code);
        answer
    }

    fn end(&self, answer: Response<Body>, _: &Method) -> (Response<Body>, Option<Code>) {
        let code = answer.extensions().get::<Code>().copied();
        (answer, code)
    }
}

impl HttpHandler {
    pub(crate) fn new(cache: Arc<Cache>, usage: UsageSources) -> Self {
        Self {
            cache,
            replicas: usage.replicas.clone(),
            usage: Arc::new(usage),
        }
    }

    async fn answer(
        self,
        route: &HttpRoute,
        admitted: AdmittedRequest,
    ) -> Result<Response<Body>, Error> {
        let is_mutation = admitted.operation.method().is_mutation;
        let answer = match route.clone() {
            HttpRoute::Rest(route) => rest::answer(&self, route, admitted).await,
            HttpRoute::Cachish(route) => cachish::answer(&self, route, admitted).await,
            HttpRoute::Dache(route) => dache::answer(&self, route, admitted).await,
        };
        // An error without an outcome arose before the write reached the cache.
        answer.map_err(|error| {
            if is_mutation && error.metadata(reason::APPLIED).is_none() {
                error.not_applied()
            } else {
                error
            }
        })
    }
}

impl<B> Service<Request<RequestBody<B>>> for HttpHandler
where
    RequestBody<B>: http_body::Body<Data = Bytes, Error = Status> + Send + Sync + 'static,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<RequestBody<B>>) -> Self::Future {
        let (mut head, body) = request.into_parts();
        let route = head.extensions.remove::<HttpRoute>();
        let operation = head.extensions.remove::<Arc<Operation>>();
        let (route, operation) = match (route, operation, head.extensions.remove::<Admission>()) {
            (Some(route), Some(operation), _) => (route, operation),
            (Some(HttpRoute::Rest(rest::RestRoute::Get(key))), None, Some(admission)) => {
                return rest::admit_get(self, key, &head, admission);
            }
            _ => {
                return respond(problem::of(Error::internal(
                    "the request has no operation context",
                    "the admission layer is missing",
                )));
            }
        };
        let handler = self.clone();
        let admitted = AdmittedRequest {
            operation,
            head,
            body: Box::pin(body),
        };
        Box::pin(async move {
            let answer = handler.answer(&route, admitted).await;
            Ok(answer.unwrap_or_else(|error| route.refuse(error)))
        })
    }
}

impl AdmittedRequest {
    /// Checks the client's permission. A handler must call this before it serves the request.
    fn authorize(&self, request: &impl ClientRequest) -> Result<(), Error> {
        self.operation.authorize(request)
    }

    /// Reads the whole body. If it is too large, the error names `field`.
    pub(crate) async fn body(&mut self, field: &'static str) -> Result<Bytes, Error> {
        let declared = self.body.size_hint().upper();
        let declared = declared.and_then(|bytes| usize::try_from(bytes).ok());
        let capacity = declared.unwrap_or(usize::MAX).min(CLIENT_MESSAGE_BYTES_MAX);
        let mut whole = BytesMut::new();
        let mut declared_until: Option<Deadline> = None;
        loop {
            // A body without a declared length counts as small until it has grown, and then reserves
            // in steps.
            let steps = whole.len() / GROWING_BODY_BYTES_MAX;
            let expected = declared.or((steps > 0).then_some((steps + 1) * GROWING_BODY_BYTES_MAX));
            if let Some(expected) = expected
                && self.head.version < Version::HTTP_2
            {
                let (call, mut bytes) = (self.operation.call(), expected.min(capacity));
                if declared_until.as_ref().is_some_and(Deadline::has_passed)
                    && let Some(permit) = call.permit()
                {
                    bytes = bytes.min(slow_upload_bytes(whole.len()));
                    permit.shrink_upload(bytes);
                }
                self.operation.pace_upload(bytes).await?;
                declared_until.get_or_insert_with(|| call.deadline.at_most(UPLOAD_PAUSE));
            }
            let frame = loop {
                if let Ok(frame) = tokio::time::timeout(UPLOAD_PAUSE, self.body.frame()).await {
                    break frame;
                }
                if let Some(permit) = self.operation.call().permit() {
                    permit.shrink_upload(whole.len());
                }
            };
            let Some(frame) = frame else {
                return Ok(whole.freeze());
            };
            let frame = frame.map_err(|status| {
                let broken = || Error::new(reason::INVALID_FIELD, "the request body is incomplete");
                error_of(&status).unwrap_or_else(broken)
            })?;
            let Ok(data) = frame.into_data() else {
                continue;
            };
            if whole.len() + data.len() > CLIENT_MESSAGE_BYTES_MAX {
                let message = format!(
                    "the request body exceeds the limit of {CLIENT_MESSAGE_BYTES_MAX} bytes"
                );
                return Err(Error::too_large(field, message));
            }
            if whole.len() + data.len() > GROWING_BODY_BYTES_MAX {
                whole.reserve(capacity.saturating_sub(whole.len()));
            }
            whole.extend_from_slice(&data);
        }
    }

    /// Reads the body as a JSON object. An empty body is an empty object.
    async fn object(&mut self) -> Result<Map<String, Value>, Error> {
        self.operation.require_credentials()?;
        let body = self.body("body").await?;
        if body.is_empty() {
            return Ok(Map::new());
        }
        json_body::object(&body)
    }
}

fn timeout_of(headers: &HeaderMap) -> Option<Duration> {
    input::parse_duration(headers.get(TIMEOUT)?.to_str().ok()?).ok()
}

fn respond(response: Response<Body>) -> ResponseFuture {
    Box::pin(std::future::ready(Ok(response)))
}

/// Returns whether a browser sent the request from another origin. Such a page cannot read the
/// response, but could write to a node without authentication, as on a developer's machine.
pub(crate) fn is_cross_origin<B>(request: &Request<B>) -> bool {
    let Some(origin) = request.headers().get(ORIGIN) else {
        return false;
    };
    // A proxy may have replaced `Host`. Scripts cannot set this header, and browsers send it only
    // over HTTPS or to localhost, so a page that rebinds its DNS name to the proxy lacks it.
    let site = request.headers().get(SEC_FETCH_SITE);
    if site.is_some_and(|site| site == "same-origin") {
        return false;
    }
    let host = match request.uri().authority() {
        Some(authority) => authority.as_str().as_bytes(),
        None => request
            .headers()
            .get(HOST)
            .map_or(&b""[..], HeaderValue::as_bytes),
    };
    let (_, of) = origin
        .to_str()
        .ok()
        .and_then(|origin| origin.split_once("://"))
        .unwrap_or_default();
    of.as_bytes() != host
}

/// Builds a response with headers that stop a browser from running scripts in a stored value.
fn plain(status: StatusCode, body: impl Into<Bytes>) -> Response<Body> {
    let mut answer = Response::new(Body::new(Full::new(body.into())));
    *answer.status_mut() = status;
    let headers = answer.headers_mut();
    headers.reserve(RESPONSE_HEADERS);
    headers.insert(CONTENT_SECURITY_POLICY, SANDBOX_POLICY);
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    answer
}

fn json(status: StatusCode, object: Map<String, Value>) -> Response<Body> {
    let mut answer = plain(status, Value::Object(object).to_string());
    answer.headers_mut().insert(CONTENT_TYPE, JSON);
    answer
}
