//! The cachish compatibility API. Each configured path maps to a key, whose policy determines the
//! upstream. `X-Cache` keeps cachish's meaning.
//!
//! ```text
//! miss   the value is fresh, or there is none    hit   the upstream failed; a stored value is served
//! 401    no credentials    400 malformed credentials    403 unknown token or permission denied
//! 404    unknown path      503 `Upstream failure`, and no stored value
//! ```

use std::sync::Arc;

use arc_swap::ArcSwap;
use bytes::Bytes;
use holdfast_cache::read::provenance::{FetchStatus, Provenance};
use holdfast_config::Cachish;
use holdfast_error::{Code, Error};
use holdfast_http::{admitted::AdmittedRequest, browser::plain, layer::EarlyResponse, problem};
use holdfast_proto::{
    reason,
    v1::{self, State},
};
use holdfast_request::Delivery;
use http::{
    HeaderName, HeaderValue, Method, Response, StatusCode,
    header::{AUTHORIZATION, CONTENT_TYPE, SERVER},
};
use tonic::body::Body;

use super::{HttpHandler, JSON};

const X_CACHE: HeaderName = HeaderName::from_static("x-cache");
/// The `Server` header for cachish clients.
const NAME: HeaderValue = HeaderValue::from_static(concat!(
    "Holdfast/",
    env!("CARGO_PKG_VERSION"),
    " (Cachish)"
));

/// The configured paths. A reload can replace them.
#[derive(Debug, Default)]
pub struct CachishPaths(ArcSwap<Cachish>);

#[derive(Debug, Clone)]
pub struct CachishRoute {
    /// `None` if the path is not configured.
    key: Option<Bytes>,
    shows_credentials: bool,
}

impl CachishPaths {
    /// Applies a configuration to later requests.
    pub fn set(&self, configured: Cachish) {
        self.0.store(Arc::new(configured));
    }

    pub(super) fn is_used(&self) -> bool {
        !self.0.load().items.is_empty()
    }

    pub(super) fn find(&self, path: &str) -> Option<Bytes> {
        self.0.load().items.get(path).cloned()
    }

    /// Routes an unknown path. By default the client is authenticated first, so that anonymous clients
    /// cannot discover which paths exist.
    pub(super) fn unknown<B>(
        &self,
        request: &http::Request<B>,
    ) -> Result<CachishRoute, EarlyResponse> {
        if self.0.load().tells_unknown {
            Err(not_found().into())
        } else {
            route(request, None)
        }
    }
}

pub(super) fn route<B>(
    request: &http::Request<B>,
    key: Option<Bytes>,
) -> Result<CachishRoute, EarlyResponse> {
    let shown = request.headers().get(AUTHORIZATION);
    match *request.method() {
        Method::GET | Method::HEAD => Ok(CachishRoute {
            key,
            shows_credentials: shown.is_some_and(|shown| !shown.is_empty()),
        }),
        _ => Err(problem::not_allowed(&[Method::GET, Method::HEAD]).into()),
    }
}

pub(super) async fn answer(
    handler: &HttpHandler,
    route: CachishRoute,
    admitted: AdmittedRequest,
) -> Result<Response<Body>, Error> {
    // Authorize an unknown path as if it were a key, so that a refusal does not reveal whether it
    // exists.
    let path = admitted.head.uri.path().trim_start_matches('/');
    let key = route.key.clone();
    let request = v1::GetRequest {
        key: key.unwrap_or_else(|| Bytes::copy_from_slice(path.as_bytes())),
        ..Default::default()
    };
    admitted.authorize(&request)?;
    if route.key.is_none() {
        admitted.operation.ended(Code::Ok, "MISS");
        return Ok(not_found());
    }
    let call = admitted.operation.call();
    let read = || handler.cache.reads().get(request.clone(), call);
    let operation = &admitted.operation;
    let (response, provenance) = operation.run_read_as(Delivery::InPlace, read).await?;
    let answer = response.answer.unwrap_or_default();
    let is_fresh = match provenance {
        Provenance::Upstream(_, status) => status == FetchStatus::Succeeded,
        Provenance::Cache | Provenance::Unknown => answer.state() == State::Fresh,
    };
    let Some(value) = answer.value else {
        return Ok(upstream_failure());
    };
    let mut response = plain(StatusCode::OK, value);
    let content_type = HeaderValue::from_str(&answer.content_type).ok();
    let content_type = content_type.filter(|text| !text.is_empty());
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, content_type.unwrap_or(JSON));
    headers.insert(
        X_CACHE,
        HeaderValue::from_static(if is_fresh { "miss" } else { "hit" }),
    );
    headers.insert(SERVER, NAME);
    Ok(response)
}

impl CachishRoute {
    pub(super) fn refuse(&self, error: &Error) -> Response<Body> {
        let status = match error.code() {
            Code::Unauthenticated if !self.shows_credentials => StatusCode::UNAUTHORIZED,
            // The credentials are malformed.
            Code::Unauthenticated if error.metadata(reason::FIELD).is_some() => {
                StatusCode::BAD_REQUEST
            }
            Code::Unauthenticated | Code::PermissionDenied => StatusCode::FORBIDDEN,
            Code::Unavailable | Code::DeadlineExceeded => return upstream_failure(),
            _ => problem::status(error),
        };
        let mut response = plain(status, status.canonical_reason().unwrap_or_default());
        response.headers_mut().insert(SERVER, NAME);
        response
    }
}

fn upstream_failure() -> Response<Body> {
    let mut response = plain(StatusCode::SERVICE_UNAVAILABLE, "Upstream failure");
    response
        .headers_mut()
        .insert(X_CACHE, HeaderValue::from_static("miss"));
    response.headers_mut().insert(SERVER, NAME);
    response
}

fn not_found() -> Response<Body> {
    let mut response = plain(StatusCode::NOT_FOUND, "Not Found");
    response.headers_mut().insert(SERVER, NAME);
    response
}
