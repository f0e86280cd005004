//! Checks a response head: status, framing, content coding and `Retry-After`.

use std::time::{Duration, UNIX_EPOCH};

use holdfast_proto::{limits::CONTENT_TYPE_BYTES_MAX, timeline::Millis, v1::FailureClass};
use holdfast_runtime::clock::Clock;
use http::{
    Response, StatusCode, Version,
    header::{self, HeaderMap},
};

use super::{HttpSpec, Unframed, failure};
use crate::{FetchFailed, coding::Coding};

/// Caps `Retry-After`, so that an upstream's mistake cannot block a key for years.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(24 * 3600);

/// Describes the body of an accepted response.
#[derive(Debug)]
pub(super) struct BodyInfo {
    pub(super) content_type: String,
    pub(super) coding: Coding,
    /// The declared length, before decoding.
    pub(super) body_bytes: Option<u64>,
    pub(super) is_close_delimited: bool,
}

pub(super) fn check_head<B: http_body::Body>(
    response: &Response<B>,
    spec: &HttpSpec,
    clock: &Clock,
) -> Result<BodyInfo, FetchFailed> {
    let (status, headers) = (response.status(), response.headers());
    if !spec.accept_status.contains(&status) {
        let delay = retry_after(status, headers, clock.wall_ms());
        let failed = FetchFailed::from_status(status.as_u16().into(), delay);
        if spec.proxy.is_some() {
            // A proxy's own errors look like the origin's: tinyproxy rejects a password with 401.
            let cause =
                format!("status {status} from the upstream or, without TLS, from its proxy");
            return Err(failed.because(cause));
        }
        return Err(failed);
    }
    let is_close_delimited = check_framing(response, spec)?;
    let coding = coding(headers)?;
    let body_bytes = response.body().size_hint().exact();
    if body_bytes.is_some_and(|bytes| bytes > spec.bounds.max_body_bytes) {
        return Err(FailureClass::TooLarge.into());
    }
    Ok(BodyInfo {
        content_type: content_type(headers),
        coding,
        body_bytes,
        is_close_delimited,
    })
}

/// Returns whether the body is close-delimited, or fails if the upstream refuses such bodies.
pub(super) fn check_framing<B: http_body::Body>(
    response: &Response<B>,
    spec: &HttpSpec,
) -> Result<bool, FetchFailed> {
    let is_close_delimited = is_close_delimited(response);
    allow_framing(is_close_delimited, spec)?;
    Ok(is_close_delimited)
}

/// Fails for a close-delimited body, if the upstream refuses those.
pub(super) fn allow_framing(is_close_delimited: bool, spec: &HttpSpec) -> Result<(), FetchFailed> {
    if is_close_delimited && spec.unframed == Unframed::Refuse {
        let cause = "the response has no Content-Length and is not chunked; set `unframed: allow` to accept it";
        return Err(failure(FailureClass::Incomplete, cause));
    }
    Ok(())
}

/// Returns whether only the end of the connection marks the end of the body (RFC 9112 §6.3).
pub(super) fn is_close_delimited<B: http_body::Body>(response: &Response<B>) -> bool {
    !response.body().is_end_stream() && !is_framed(response.version(), response.headers())
}

/// Returns the content coding, or fails if the body would still be encoded after decoding it.
pub(super) fn coding(headers: &HeaderMap) -> Result<Coding, FetchFailed> {
    check_transfer_coding(headers)?;
    let cause = "unsupported Content-Encoding: expected gzip, zstd or identity";
    Coding::of(headers).ok_or_else(|| failure(FailureClass::Malformed, cause))
}

/// Fails unless hyper has removed every transfer coding.
pub(super) fn check_transfer_coding(headers: &HeaderMap) -> Result<(), FetchFailed> {
    let is_decoded = |name: &[u8]| {
        name.eq_ignore_ascii_case(b"chunked") || name.eq_ignore_ascii_case(b"identity")
    };
    let values = headers.get_all(header::TRANSFER_ENCODING).into_iter();
    let names = values.flat_map(|value| value.as_bytes().split(|byte| *byte == b','));
    if !names.map(<[u8]>::trim_ascii).all(is_decoded) {
        let cause = "unsupported Transfer-Encoding: expected chunked";
        return Err(failure(FailureClass::Malformed, cause));
    }
    Ok(())
}

pub(super) fn is_redirect(status: StatusCode) -> bool {
    matches!(status.as_u16(), 301 | 302 | 303 | 307 | 308)
}

/// Returns whether the message marks the end of its body. Otherwise a server that crashed midway
/// cannot be told from one that finished (RFC 9112 §8).
fn is_framed(version: Version, headers: &HeaderMap) -> bool {
    let codings = headers.get_all(header::TRANSFER_ENCODING);
    let is_chunked = codings.iter().next_back().is_some_and(|value| {
        let last = value.as_bytes().rsplit(|byte| *byte == b',').next();
        last.is_some_and(|last| last.trim_ascii().eq_ignore_ascii_case(b"chunked"))
    });
    version >= Version::HTTP_2 || headers.contains_key(header::CONTENT_LENGTH) || is_chunked
}

/// Parses both forms of `Retry-After` (RFC 9110 §10.2.3). A date is on the origin's clock, so it
/// counts from the response's `Date`, and only without one from this node's `wall_ms`.
pub(super) fn retry_after(
    status: StatusCode,
    headers: &HeaderMap,
    wall_ms: Millis,
) -> Option<Duration> {
    if !matches!(
        status,
        StatusCode::FORBIDDEN | StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE
    ) {
        return None;
    }
    let text = headers.get(header::RETRY_AFTER)?.to_str().ok()?.trim();
    let asked = if !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit()) {
        // A number that overflows `u64` is clamped too.
        text.parse().map_or(RETRY_AFTER_MAX, Duration::from_secs)
    } else {
        let until = httpdate::parse_http_date(text).ok()?;
        let date = headers
            .get(header::DATE)
            .and_then(|date| date.to_str().ok());
        let date = date.and_then(|date| httpdate::parse_http_date(date.trim()).ok());
        let now = date.unwrap_or(UNIX_EPOCH + Duration::from_millis(wall_ms));
        until.duration_since(now).unwrap_or_default()
    };
    Some(asked.min(RETRY_AFTER_MAX))
}

/// Returns the content type, without its parameters if it is otherwise too long to store.
fn content_type(headers: &HeaderMap) -> String {
    let text = headers
        .get(header::CONTENT_TYPE)
        .and_then(|value| value.to_str().ok())
        .unwrap_or_default();
    let essence = text.split(';').next().unwrap_or_default();
    [text, essence]
        .into_iter()
        .find(|text| text.len() <= CONTENT_TYPE_BYTES_MAX)
        .unwrap_or_default()
        .to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(pairs: &[(&str, &str)]) -> HeaderMap {
        let mut headers = HeaderMap::new();
        for (name, value) in pairs {
            let name: http::HeaderName = name.parse().unwrap();
            headers.append(name, value.parse().unwrap());
        }
        headers
    }

    #[test]
    fn retry_after_is_a_number_of_seconds_or_a_date_by_the_origins_own_clock_and_bounded() {
        let asked = |value: &str, date: Option<&str>| {
            let mut pairs = vec![("retry-after", value)];
            pairs.extend(date.map(|date| ("date", date)));
            // Ten seconds before the year 2000.
            retry_after(
                StatusCode::SERVICE_UNAVAILABLE,
                &headers(&pairs),
                946_684_790_000,
            )
        };
        assert_eq!(asked("120", None), Some(Duration::from_secs(120)));
        assert_eq!(
            asked("99999999999999999999999", None),
            Some(RETRY_AFTER_MAX)
        );
        assert_eq!((asked("+1", None), asked("", None)), (None, None));
        // The origin's clock is decades behind, and that does not matter.
        let date = Some("Fri, 31 Dec 1999 23:59:00 GMT");
        let until = |text| asked(text, date).map(|asked| asked.as_secs());
        assert_eq!(until("Fri, 31 Dec 1999 23:59:59 GMT"), Some(59));
        assert_eq!(until("Friday, 31-Dec-99 23:59:59 GMT"), Some(59));
        assert_eq!(until("Fri Dec 31 23:59:59 1999"), Some(59));
        assert_eq!(until("Fri, 31 Dec 1999 23:00:00 GMT"), Some(0));
        assert_eq!(until("Sun, 31 Dec 2000 23:59:59 GMT"), Some(86_400));
        assert_eq!(until("tomorrow"), None);
        for date in [None, Some("x")] {
            let by_own_clock = asked("Fri, 31 Dec 1999 23:59:59 GMT", date);
            assert_eq!(by_own_clock, Some(Duration::from_secs(9)));
        }
        let other = headers(&[("retry-after", "7")]);
        assert_eq!(
            retry_after(StatusCode::INTERNAL_SERVER_ERROR, &other, 0),
            None
        );
    }

    #[test]
    fn a_content_type_fits_an_entry() {
        let kept = |text: &str| content_type(&headers(&[("content-type", text)]));
        assert_eq!(kept("text/html; charset=utf-8"), "text/html; charset=utf-8");
        assert_eq!(
            kept(&format!(
                "text/html; a={}",
                "x".repeat(CONTENT_TYPE_BYTES_MAX)
            )),
            "text/html"
        );
        assert_eq!(kept(&"x".repeat(CONTENT_TYPE_BYTES_MAX + 1)), "");
    }

    #[test]
    fn a_body_is_framed_by_a_length_or_by_chunks() {
        for (version, pairs, framed) in [
            (Version::HTTP_11, &[("content-length", "7")][..], true),
            (Version::HTTP_10, &[("content-length", "7")], true),
            (Version::HTTP_11, &[("transfer-encoding", "chunked")], true),
            (
                Version::HTTP_11,
                &[("transfer-encoding", "gzip, Chunked")],
                true,
            ),
            (Version::HTTP_11, &[("transfer-encoding", "gzip")], false),
            (
                Version::HTTP_11,
                &[("transfer-encoding", "chunked, gzip")],
                false,
            ),
            (Version::HTTP_11, &[("connection", "close")], false),
            (Version::HTTP_10, &[], false),
            (Version::HTTP_2, &[], true),
        ] {
            assert_eq!(is_framed(version, &headers(pairs)), framed, "{pairs:?}");
        }
    }
}
