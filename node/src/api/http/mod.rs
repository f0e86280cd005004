//! The doors for plain HTTP, side by side: REST, and the faces of cachish and dache for the clients
//! that they have.
//!
//! ```text
//! /v1/…                          rest
//! /dache/…, /health              dache
//! a path that cachish has        cachish
//! any other                      cachish, where it has any; else there is no such thing
//! ```
//! Promises that whoever asks through any of them is known, admitted, judged and counted as through
//! gRPC. Must never know what a request means: that is its door's to say and the rules' to answer.

pub(crate) mod cachish;
mod dache;
mod headers;
mod json_body;
mod problem;
mod rest;

use std::{
    convert::Infallible,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use ::http::{
    HeaderMap, HeaderName, Request, Response, StatusCode,
    header::{
        CONTENT_SECURITY_POLICY, CONTENT_TYPE, HOST, HeaderValue, ORIGIN, X_CONTENT_TYPE_OPTIONS,
    },
    request::Parts,
};
use bytes::{Bytes, BytesMut};
use holdfast_proto::{input, limits::CLIENT_MESSAGE_BYTES_MAX, reason};
use holdfast_raft::Replicas;
use http_body_util::{BodyExt as _, Full};
use serde_json::{Map, Value};
use tonic::{Status, body::Body};
use tower::Service;

use self::cachish::Items;
use super::{AtOnce, Door, Talk, layer::Arriving};
use crate::{
    cache::Cache,
    error::{Code, Error, error_of},
    request::{Operation, auth::ClientRequest},
    telemetry::methods::Method,
};

/// How long the caller waits for an answer: `800ms`.
const TIMEOUT: HeaderName = HeaderName::from_static("holdfast-timeout");
const NOTHING_RUNS: HeaderValue = HeaderValue::from_static("sandbox; default-src 'none'");
const JSON: HeaderValue = HeaderValue::from_static("application/json");
/// Beyond this size a body's buffer is allocated once, because each doubling leaves a copy resident.
const GROWING_BODY_BYTES_MAX: usize = 256 << 10;

/// Finds which door a request means.
#[derive(Debug, Clone)]
pub(crate) struct Http {
    cachish: Arc<Items>,
}

/// What a request asks for, in the language of its door.
#[derive(Debug, Clone)]
pub(crate) enum Asked {
    Rest(rest::Asked),
    Cachish(cachish::Asked),
    Dache(dache::Asked),
}

/// Answers what was asked for.
#[derive(Clone)]
pub(crate) struct Answers {
    cache: Arc<Cache>,
    replicas: Arc<Replicas>,
}

/// A request whose client is known and which has a place.
struct Taken {
    operation: Arc<Operation>,
    head: Parts,
    body: Pin<Box<dyn http_body::Body<Data = Bytes, Error = Status> + Send + Sync>>,
}

impl Http {
    pub(crate) fn new(cachish: Arc<Items>) -> Self {
        Self { cachish }
    }
}

impl Door for Http {
    type Talk = Asked;

    fn take<B>(&self, request: &mut Request<B>) -> Result<(&'static Method, Asked), AtOnce> {
        if is_of_another_site(request) {
            return Err(problem::of_another_site().into());
        }
        let path = request.uri().path();
        let asked = match self.cachish.find(path) {
            Some(key) => cachish::take(request, Some(key)).map(Asked::Cachish),
            None if path == "/v1" || path.starts_with("/v1/") => {
                rest::take(request).map(Asked::Rest)
            }
            None if dache::has(path) => dache::take(request.method(), path).map(Asked::Dache),
            None if self.cachish.is_used() => self.cachish.unknown(request).map(Asked::Cachish),
            None => Err(problem::no_such_path().into()),
        }?;
        request.extensions_mut().insert(asked.clone());
        Ok((asked.method(), asked))
    }
}

impl Asked {
    fn method(&self) -> &'static Method {
        match self {
            Self::Rest(rest) => rest.method(),
            Self::Cachish(_) => Method::of("/holdfast.v1.CacheService/Get"),
            Self::Dache(dache) => dache.method(),
        }
    }
}

impl Talk for Asked {
    fn timeout(&self, headers: &HeaderMap) -> Option<Duration> {
        input::parse_duration(headers.get(TIMEOUT)?.to_str().ok()?).ok()
    }

    fn refuse(&self, error: Error) -> Response<Body> {
        let code = error.code();
        let mut answer = match self {
            Self::Rest(_) => problem::of(error),
            Self::Cachish(asked) => asked.refuse(&error),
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

impl Answers {
    pub(crate) fn new(cache: Arc<Cache>, replicas: Arc<Replicas>) -> Self {
        Self { cache, replicas }
    }

    async fn answer(self, asked: &Asked, taken: Taken) -> Result<Response<Body>, Error> {
        let is_mutation = taken.operation.method().is_mutation;
        let answer = match asked.clone() {
            Asked::Rest(asked) => rest::answer(&self, asked, taken).await,
            Asked::Cachish(asked) => cachish::answer(&self, asked, taken).await,
            Asked::Dache(asked) => dache::answer(&self, asked, taken).await,
        };
        // What the rules were never asked was not applied.
        answer.map_err(
            |error| match is_mutation && error.metadata(reason::APPLIED).is_none() {
                true => error.not_applied(),
                false => error,
            },
        )
    }
}

impl<B> Service<Request<Arriving<B>>> for Answers
where
    Arriving<B>: http_body::Body<Data = Bytes, Error = Status> + Send + Sync + 'static,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Infallible>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Arriving<B>>) -> Self::Future {
        let (mut head, body) = request.into_parts();
        let known = (head.extensions.remove(), head.extensions.remove());
        let (Some(asked), Some(operation)) = known else {
            let error = Error::internal(
                "the request has no operation context",
                "the admission layer is missing",
            );
            return Box::pin(std::future::ready(Ok(problem::of(error))));
        };
        let (asked, answers): (Asked, _) = (asked, self.clone());
        let taken = Taken {
            operation,
            head,
            body: Box::pin(body),
        };
        Box::pin(async move {
            let answer = answers.answer(&asked, taken).await;
            Ok(answer.unwrap_or_else(|error| asked.refuse(error)))
        })
    }
}

impl Taken {
    /// Whether its client may ask this. Nothing is answered before.
    fn authorize(&self, request: &impl ClientRequest) -> Result<(), Error> {
        self.operation.authorize(request)
    }

    /// All of the body, which `field` names where it is too large.
    async fn body(&mut self, field: &'static str) -> Result<Bytes, Error> {
        let declared = self.body.size_hint().upper();
        let declared = declared.and_then(|bytes| usize::try_from(bytes).ok());
        let capacity = declared.unwrap_or(usize::MAX).min(CLIENT_MESSAGE_BYTES_MAX);
        let mut whole = BytesMut::new();
        while let Some(frame) = self.body.frame().await {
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
        Ok(whole.freeze())
    }

    /// The body as an object; none at all is an empty one.
    async fn object(&mut self) -> Result<Map<String, Value>, Error> {
        self.operation.require_credentials()?;
        let body = self.body("body").await?;
        if body.is_empty() {
            return Ok(Map::new());
        }
        json_body::object(&body)
    }
}

/// Asked by a browser for a page that somebody else wrote. It could not read the answer; but where
/// nobody needs credentials, as on a developer's machine, it could write.
fn is_of_another_site<B>(request: &Request<B>) -> bool {
    let Some(origin) = request.headers().get(ORIGIN) else {
        return false;
    };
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

/// What is stored may be a page of its own, and runs nothing where a browser opens it.
fn plain(status: StatusCode, body: impl Into<Bytes>) -> Response<Body> {
    let mut answer = Response::new(Body::new(Full::new(body.into())));
    *answer.status_mut() = status;
    let headers = answer.headers_mut();
    headers.insert(CONTENT_SECURITY_POLICY, NOTHING_RUNS);
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    answer
}

fn json(status: StatusCode, object: Map<String, Value>) -> Response<Body> {
    let mut answer = plain(status, Value::Object(object).to_string());
    answer.headers_mut().insert(CONTENT_TYPE, JSON);
    answer
}
