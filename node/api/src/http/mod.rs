//! The plain HTTP front end: REST, and the cachish and dache compatibility APIs.
//!
//! ```text
//! /v1/…                          rest
//! /dache/…, /health              dache
//! a configured cachish path      cachish
//! any other                      cachish if it has any paths, otherwise 404
//! ```
//! Requests are authenticated, admitted, authorized and counted exactly as gRPC requests are.

pub mod cachish;
mod dache;
#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;
pub(crate) mod headers;
mod json_body;
mod json_text;
pub(crate) mod rest;

use std::{
    convert::Infallible,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use ::http::{
    HeaderMap, HeaderName, Request, Response, StatusCode,
    header::{CONTENT_TYPE, HeaderValue},
};
use bytes::Bytes;
use holdfast_cache::Cache;
use holdfast_error::{Code, Error};
use holdfast_http::{
    admitted::AdmittedRequest,
    browser::{is_cross_origin, plain},
    cache_control::CacheControl,
    layer::{EarlyResponse, FrontEnd, ProtocolAdapter, RequestBody},
    problem,
};
use holdfast_proto::{input, reason};
use holdfast_raft::Replicas;
use holdfast_request::{Admission, Operation};
use holdfast_telemetry::methods::Method;
use serde_json::{Map, Value};
use tonic::{Status, body::Body};
use tower::Service;

use self::cachish::CachishPaths;
use crate::usage::UsageSources;

/// The client's timeout, such as `800ms`.
const TIMEOUT: HeaderName = HeaderName::from_static("holdfast-timeout");
const JSON: HeaderValue = HeaderValue::from_static("application/json");

type ResponseFuture = Pin<Box<dyn Future<Output = Result<Response<Body>, Infallible>> + Send>>;

/// Routes a request to one of the HTTP APIs.
#[derive(Debug, Clone)]
pub struct Http {
    cachish: Arc<CachishPaths>,
}

/// The API and endpoint that a request was routed to.
#[derive(Debug, Clone)]
pub enum HttpRoute {
    Rest(rest::RestRoute),
    Cachish(cachish::CachishRoute),
    Dache(dache::DacheRoute),
}

/// The service that runs routed requests.
#[derive(Clone)]
pub struct HttpHandler {
    cache: Arc<Cache>,
    replicas: Arc<Replicas>,
    usage: Arc<UsageSources>,
}

impl Http {
    pub fn new(cachish: Arc<CachishPaths>) -> Self {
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
    pub fn new(cache: Arc<Cache>, usage: UsageSources) -> Self {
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

fn timeout_of(headers: &HeaderMap) -> Option<Duration> {
    input::parse_duration(headers.get(TIMEOUT)?.to_str().ok()?).ok()
}

fn respond(response: Response<Body>) -> ResponseFuture {
    Box::pin(std::future::ready(Ok(response)))
}

fn json(status: StatusCode, object: Map<String, Value>) -> Response<Body> {
    let mut answer = plain(status, Value::Object(object).to_string());
    answer.headers_mut().insert(CONTENT_TYPE, JSON);
    answer
}
