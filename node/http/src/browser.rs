//! Protects a node from web pages: refuses requests from other origins, and keeps stored values from running scripts.

use bytes::Bytes;
use http::{
    HeaderName, Request, Response, StatusCode,
    header::{CONTENT_SECURITY_POLICY, HOST, HeaderValue, ORIGIN, X_CONTENT_TYPE_OPTIONS},
};
use http_body_util::Full;
use tonic::body::Body;

const SEC_FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");

pub const SANDBOX_POLICY: HeaderValue = HeaderValue::from_static("sandbox; default-src 'none'");

/// The headers of a GET's response, which has the most.
const RESPONSE_HEADERS: usize = 11;

/// Returns whether a browser sent the request from another origin. Such a page cannot read the
/// response, but could write to a node without authentication, as on a developer's machine.
pub fn is_cross_origin<B>(request: &Request<B>) -> bool {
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
pub fn plain(status: StatusCode, body: impl Into<Bytes>) -> Response<Body> {
    let mut answer = Response::new(Body::new(Full::new(body.into())));
    *answer.status_mut() = status;
    let headers = answer.headers_mut();
    headers.reserve(RESPONSE_HEADERS);
    headers.insert(CONTENT_SECURITY_POLICY, SANDBOX_POLICY);
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    answer
}
