//! Applies a request's preconditions and range to a complete response (RFC 9110 §13 and §14).

use std::{ops::Range, time::SystemTime};

use bytes::Bytes;
use holdfast_upstream::http::reverse::{StoredResponse, fields};
use http::{
    HeaderMap, HeaderValue, Method, Response, StatusCode,
    header::{self, CONTENT_LENGTH, CONTENT_RANGE, DATE, ETAG, LAST_MODIFIED},
    request::Parts,
};

/// Makes a request for a range of bytes select the uncompressed response, as browsers do. Python's clients accept
/// gzip with every request, but expect a range of the plain bytes, which is what origins send them.
pub(super) fn prefer_identity(request: &mut Parts) {
    let is_of_bytes = |range: &HeaderValue| !fields::is_item_range(b"range", range.as_bytes());
    if request.method == Method::GET && request.headers.get(header::RANGE).is_some_and(is_of_bytes)
    {
        let identity = HeaderValue::from_static("identity");
        request.headers.insert(header::ACCEPT_ENCODING, identity);
    }
}

/// Returns whether the request's validators show that the caller has the response already.
pub(super) fn is_unchanged(request: &Parts, response: &StoredResponse) -> bool {
    matches!(request.method, Method::GET | Method::HEAD)
        && response.status.is_success()
        && is_not_modified(&request.headers, &response.headers)
}

pub(super) fn respond(request: &Parts, stored: StoredResponse) -> Response<Bytes> {
    let is_unchanged = is_unchanged(request, &stored);
    // A response to HEAD has the length of a body that it lacks.
    let has_body = !stored.request_text().is_head();
    let StoredResponse {
        mut status,
        mut headers,
        mut body,
        ..
    } = stored;
    if is_unchanged {
        status = StatusCode::NOT_MODIFIED;
        headers.remove(header::CONTENT_ENCODING);
        remove_checksums(&mut headers);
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
            remove_checksums(&mut headers);
            format!("bytes {}-{}/{length}", range.start, range.end - 1)
        };
        if let Ok(shown) = HeaderValue::try_from(shown) {
            headers.insert(CONTENT_RANGE, shown);
        }
    }
    if matches!(status, StatusCode::NOT_MODIFIED | StatusCode::NO_CONTENT) {
        body.clear();
        headers.remove(CONTENT_LENGTH);
    } else if has_body {
        headers.insert(CONTENT_LENGTH, body.len().into());
    }
    let mut response = Response::new(body);
    (*response.status_mut(), *response.headers_mut()) = (status, headers);
    response
}

/// Removes the checksums that a client would compare with the bytes that it receives.
fn remove_checksums(headers: &mut HeaderMap) {
    let checksums = headers.keys().filter(|name| {
        let name = name.as_str();
        name.starts_with("x-amz-checksum-")
            || matches!(
                name,
                "content-digest" | "content-md5" | "x-ms-content-crc64"
            )
    });
    for name in checksums.cloned().collect::<Vec<_>>() {
        headers.remove(name);
    }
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
    // An origin that compresses without being asked may still offer ranges of that, as S3 does for a gzip object.
    let offers_ranges = || {
        response
            .get(header::ACCEPT_RANGES)
            .is_some_and(|unit| unit == "bytes")
    };
    let is_coded = |coding: &HeaderValue| coding != "identity";
    if response.get(header::CONTENT_ENCODING).is_some_and(is_coded) && !offers_ranges() {
        return None;
    }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_get_and_head_select() {
        let value = Bytes::from("GET / HTTP/1.1\r\n\r\nHTTP/1.1 200\r\netag: \"1\"\r\n\r\nbody");
        for (method, name, text, status) in [
            ("GET", "if-none-match", "\"1\"", 304),
            ("HEAD", "if-none-match", "\"1\"", 304),
            ("POST", "if-none-match", "\"1\"", 200),
            ("GET", "range", "bytes=1-2", 206),
            ("POST", "range", "bytes=1-2", 200),
        ] {
            let request = http::Request::builder().method(method).header(name, text);
            let (head, ()) = request.body(()).unwrap().into_parts();
            let response = respond(&head, StoredResponse::decode(&value).unwrap());
            assert_eq!(response.status().as_u16(), status, "{method} {name}");
        }
    }
}
