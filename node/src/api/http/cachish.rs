//! cachish's face, for the clients that it has: configured paths that give a value each, and `X-Cache`
//! with its meaning there.
//!
//! ```text
//! miss   the value is fresh, or there is none      hit   its upstream failed: it is what was stored
//! 401    no credentials      400 some that cannot be read      403 a token that nobody has, or may not
//! 404    no such path        503 `Upstream failure`, and nothing stored
//! ```
//! Must never know where a value comes from: a path stands for a key, and the key's policy says so.

use std::sync::Arc;

use arc_swap::ArcSwap;
use bytes::Bytes;
use holdfast_proto::{
    reason,
    v1::{self, State},
};
use http::{
    HeaderName, HeaderValue, Method, Response, StatusCode,
    header::{AUTHORIZATION, CONTENT_TYPE, SERVER},
};
use tonic::body::Body;

use super::{Answers, JSON, Taken, plain, problem};
use crate::{
    api::AtOnce,
    cache::read::provenance::{FetchStatus, Provenance},
    config::Cachish,
    error::{Code, Error},
};

const X_CACHE: HeaderName = HeaderName::from_static("x-cache");
/// As the old clients know it.
const NAME: HeaderValue = HeaderValue::from_static(concat!(
    "Holdfast/",
    env!("CARGO_PKG_VERSION"),
    " (Cachish)"
));

/// Which paths there are. May change while the node runs.
#[derive(Debug, Default)]
pub(crate) struct Items(ArcSwap<Cachish>);

#[derive(Debug, Clone)]
pub(crate) struct Asked {
    /// `None` for a path that stands for none.
    key: Option<Bytes>,
    shows_credentials: bool,
}

impl Items {
    /// From the next request on.
    pub(crate) fn set(&self, configured: Cachish) {
        self.0.store(Arc::new(configured));
    }

    pub(super) fn is_used(&self) -> bool {
        !self.0.load().items.is_empty()
    }

    pub(super) fn find(&self, path: &str) -> Option<Bytes> {
        self.0.load().items.get(path).cloned()
    }

    /// Whoever is nobody is told so first, unless configured otherwise: else he finds out which paths
    /// there are.
    pub(super) fn unknown<B>(&self, request: &http::Request<B>) -> Result<Asked, AtOnce> {
        match self.0.load().tells_unknown {
            true => Err(not_found().into()),
            false => take(request, None),
        }
    }
}

pub(super) fn take<B>(request: &http::Request<B>, key: Option<Bytes>) -> Result<Asked, AtOnce> {
    let shown = request.headers().get(AUTHORIZATION);
    match *request.method() {
        Method::GET | Method::HEAD => Ok(Asked {
            key,
            shows_credentials: shown.is_some_and(|shown| !shown.is_empty()),
        }),
        _ => Err(problem::not_allowed(&[Method::GET, Method::HEAD]).into()),
    }
}

pub(super) async fn answer(
    answers: &Answers,
    asked: Asked,
    taken: Taken,
) -> Result<Response<Body>, Error> {
    // What a path would stand for if there were one: who may not read that is refused all the same.
    let path = taken.head.uri.path().trim_start_matches('/');
    let key = asked.key.clone();
    let request = v1::GetRequest {
        key: key.unwrap_or_else(|| Bytes::copy_from_slice(path.as_bytes())),
        ..Default::default()
    };
    taken.authorize(&request)?;
    if asked.key.is_none() {
        taken.operation.ended(Code::Ok, "MISS");
        return Ok(not_found());
    }
    let read = || {
        answers
            .cache
            .get_with_provenance(request.clone(), taken.operation.call())
    };
    let (response, provenance) = taken.operation.run_read(read).await?;
    let answer = response.answer.unwrap_or_default();
    let is_fresh = match provenance {
        Provenance::Upstream(_, status) => status == FetchStatus::Succeeded,
        Provenance::Cache | Provenance::Unknown => answer.state() == State::Fresh,
    };
    let Some(value) = answer.value else {
        return Ok(upstream_failure());
    };
    let mut said = plain(StatusCode::OK, value);
    let content_type = HeaderValue::from_str(&answer.content_type).ok();
    let content_type = content_type.filter(|text| !text.is_empty());
    let headers = said.headers_mut();
    headers.insert(CONTENT_TYPE, content_type.unwrap_or(JSON));
    headers.insert(
        X_CACHE,
        HeaderValue::from_static(if is_fresh { "miss" } else { "hit" }),
    );
    headers.insert(SERVER, NAME);
    Ok(said)
}

impl Asked {
    pub(super) fn refuse(&self, error: &Error) -> Response<Body> {
        let status = match error.code() {
            Code::Unauthenticated if !self.shows_credentials => StatusCode::UNAUTHORIZED,
            // They cannot be read.
            Code::Unauthenticated if error.metadata(reason::FIELD).is_some() => {
                StatusCode::BAD_REQUEST
            }
            Code::Unauthenticated | Code::PermissionDenied => StatusCode::FORBIDDEN,
            Code::Unavailable | Code::DeadlineExceeded => return upstream_failure(),
            _ => problem::status(error),
        };
        let mut said = plain(status, status.canonical_reason().unwrap_or_default());
        said.headers_mut().insert(SERVER, NAME);
        said
    }
}

fn upstream_failure() -> Response<Body> {
    let mut said = plain(StatusCode::SERVICE_UNAVAILABLE, "Upstream failure");
    said.headers_mut()
        .insert(X_CACHE, HeaderValue::from_static("miss"));
    said.headers_mut().insert(SERVER, NAME);
    said
}

fn not_found() -> Response<Body> {
    let mut said = plain(StatusCode::NOT_FOUND, "Not Found");
    said.headers_mut().insert(SERVER, NAME);
    said
}
