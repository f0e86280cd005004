//! Applies a request's preconditions and range to a complete response (RFC 9110 §13 and §14).

use std::{ops::Range, time::SystemTime};

use bytes::Bytes;
use http::{
    HeaderMap, HeaderValue, Method, Response, StatusCode,
    header::{self, CONTENT_LENGTH, CONTENT_RANGE, DATE, ETAG, LAST_MODIFIED},
    request::Parts,
};
use http_body_util::Full;
use tonic::body::Body;

use crate::upstream::http::reverse::StoredResponse;

pub(super) fn respond(request: &Parts, stored: StoredResponse) -> Response<Body> {
    let StoredResponse {
        mut status,
        mut headers,
        mut body,
        ..
    } = stored;
    if status.is_success() && is_not_modified(&request.headers, &headers) {
        status = StatusCode::NOT_MODIFIED;
        headers.remove(header::CONTENT_ENCODING);
    } else if status == StatusCode::OK
        && let Some(range) = requested_range(request, &headers, body.len())
    {
        let length = body.len();
        let shown = if range.is_empty() {
            // The headers describe the representation, and would let a cache store this error.
            (status, headers, body) = (
                StatusCode::RANGE_NOT_SATISFIABLE,
                HeaderMap::new(),
                Bytes::new(),
            );
            format!("bytes */{length}")
        } else {
            (status, body) = (StatusCode::PARTIAL_CONTENT, body.slice(range.clone()));
            headers.remove("content-digest");
            headers.remove("content-md5");
            format!("bytes {}-{}/{length}", range.start, range.end - 1)
        };
        if let Ok(shown) = HeaderValue::try_from(shown) {
            headers.insert(CONTENT_RANGE, shown);
        }
    }
    if matches!(status, StatusCode::NOT_MODIFIED | StatusCode::NO_CONTENT) {
        body.clear();
    } else {
        headers.insert(CONTENT_LENGTH, body.len().into());
    }
    let mut response = Response::new(Body::new(Full::new(body)));
    (*response.status_mut(), *response.headers_mut()) = (status, headers);
    response
}

fn is_not_modified(request: &HeaderMap, response: &HeaderMap) -> bool {
    if request.contains_key(header::IF_NONE_MATCH) {
        let own = response.get(ETAG).map(|tag| opaque(tag.as_bytes()));
        return request.get_all(header::IF_NONE_MATCH).iter().any(|line| {
            // A tag may contain a comma.
            let mut is_quoted = false;
            let mut tags = line.as_bytes().split(|byte| {
                is_quoted ^= *byte == b'"';
                *byte == b',' && !is_quoted
            });
            line == "*" || tags.any(|tag| Some(opaque(tag)) == own)
        });
    }
    date(request.get(header::IF_MODIFIED_SINCE)).is_some_and(|since| {
        date(response.get(LAST_MODIFIED)).is_some_and(|modified| modified <= since)
    })
}

/// Returns `None` if the whole body is sent, and an empty range if the request cannot be satisfied.
fn requested_range(request: &Parts, response: &HeaderMap, length: usize) -> Option<Range<usize>> {
    let range = request
        .headers
        .get(header::RANGE)
        .filter(|_| request.method == Method::GET)?;
    if let Some(validator) = request.headers.get(header::IF_RANGE) {
        let is_strong_tag =
            validator.as_bytes().starts_with(b"\"") && response.get(ETAG) == Some(validator);
        let is_strong_date = response.get(LAST_MODIFIED) == Some(validator)
            && date(Some(validator)) < date(response.get(DATE));
        if !is_strong_tag && !is_strong_date {
            return None;
        }
    }
    parse_range(range.to_str().ok()?, length)
}

/// Several ranges count as malformed, and so get the whole body.
fn parse_range(text: &str, length: usize) -> Option<Range<usize>> {
    let number = |digits: &str| {
        let is_number = !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit());
        is_number.then(|| digits.parse().unwrap_or(usize::MAX))
    };
    let (_, range) = text
        .split_once('=')
        .filter(|(unit, _)| unit.eq_ignore_ascii_case("bytes") && length > 0)?;
    match range.trim().split_once('-')? {
        ("", suffix) => Some(length.saturating_sub(number(suffix)?)..length),
        (first, "") => Some(number(first)?..length),
        (first, last) => {
            let (first, last) = (number(first)?, number(last)?);
            (first <= last).then(|| first..last.saturating_add(1).min(length))
        }
    }
}

fn opaque(tag: &[u8]) -> &[u8] {
    let tag = tag.trim_ascii();
    tag.strip_prefix(b"W/").unwrap_or(tag)
}

fn date(value: Option<&HeaderValue>) -> Option<SystemTime> {
    httpdate::parse_http_date(value?.to_str().ok()?).ok()
}
