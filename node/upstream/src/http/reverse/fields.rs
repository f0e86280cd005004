//! Decides which header fields cross the proxy.

use std::borrow::Cow;

use holdfast_proto::limits::TAG_BYTES_MAX;
use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use smallvec::SmallVec;

use crate::http::headers::{members, members_of};

/// Returns the tags that `Surrogate-Key` and `Cache-Tag` list.
pub fn tags(headers: &HeaderMap) -> Vec<String> {
    let lines = headers.get_all("surrogate-key").iter();
    let keys = lines.flat_map(|line| line.as_bytes().split(u8::is_ascii_whitespace));
    let tags = keys
        .filter(|key| !key.is_empty())
        .chain(members(headers, "cache-tag"));
    let mut tags: Vec<String> = tags
        .map(|tag| String::from_utf8_lossy(tag).into())
        .collect();
    tags.sort_unstable();
    tags.dedup();
    tags
}

/// Returns whether an entry with room for `count_max` tags can hold all of a response's.
pub fn tags_fit(headers: &HeaderMap, count_max: usize) -> bool {
    let tags = tags(headers);
    tags.len() <= count_max && tags.iter().all(|tag| tag.len() <= TAG_BYTES_MAX)
}

/// Returns as many of a response's tags as an entry with room for `count_max` can hold.
pub(super) fn fitting_tags(headers: &HeaderMap, count_max: usize) -> Vec<String> {
    let tags = tags(headers).into_iter();
    tags.filter(|tag| tag.len() <= TAG_BYTES_MAX)
        .take(count_max)
        .collect()
}

/// Returns whether a request asks the origin to take it for another method.
pub fn overrides_method(headers: &HeaderMap) -> bool {
    let mut names = headers.keys();
    names.any(|name| is_forwarded(name, true) && !is_forwarded(name, false))
}

/// Keeps the end-to-end fields (RFC 9110 §7.6.1) that `keeps` accepts. The lines of one field stay in order.
pub(super) fn end_to_end(mut headers: HeaderMap, keeps: impl Fn(&HeaderName) -> bool) -> HeaderMap {
    let listed: SmallVec<&[u8], 2> = members(&headers, header::CONNECTION).collect();
    let is_dropped = |name: &&HeaderName| {
        let is_listed = |member: &&[u8]| member.eq_ignore_ascii_case(name.as_ref());
        is_hop_by_hop(name.as_str()) || !keeps(name) || listed.iter().any(is_listed)
    };
    let dropped: SmallVec<HeaderName, 8> = headers.keys().filter(is_dropped).cloned().collect();
    drop(listed);
    for name in dropped {
        headers.remove(name);
    }
    headers
}

/// Returns whether `Connection` names an end-to-end field, which then ends at the proxy.
pub fn is_listed(headers: &HeaderMap, name: &HeaderName) -> bool {
    let mut lines = headers.get_all(header::CONNECTION).iter();
    lines.any(|line| {
        line != "keep-alive"
            && members_of(line.as_bytes()).any(|it| it.eq_ignore_ascii_case(name.as_ref()))
    })
}

/// Returns whether a caller's field may reach the origin. Those that are left out set the framing, or
/// make some servers use another host, path or method. CGI servers read `_` as `-`.
pub(super) fn is_forwarded(name: &HeaderName, is_write: bool) -> bool {
    let mut name = Cow::from(name.as_str());
    if name.bytes().any(|byte| byte == b'_') {
        name = name.replace('_', "-").into();
    }
    match &*name {
        "host" | "content-length" | "expect" | "forwarded" | "proxy" | "x-host" | "x-real-ip"
        | "x-original-host" | "x-original-uri" | "x-original-url" | "x-rewrite-url" => false,
        "x-http-method" | "x-http-method-override" | "x-method-override" => is_write,
        name => !name.starts_with("x-forwarded-"),
    }
}

/// Returns whether a caller's field may select a response, and be stored with it.
pub fn is_shared(name: &HeaderName) -> bool {
    let is_of_one_call = matches!(
        name.as_str(),
        "cache-control"
            | "pragma"
            | "range"
            | "referer"
            | "traceparent"
            | "tracestate"
            | "baggage"
            | "x-request-id"
            | "x-correlation-id"
            | "idempotency-key"
    );
    !is_of_one_call
        && !name.as_str().starts_with("if-")
        && !is_hop_by_hop(name.as_str())
        && is_forwarded(name, false)
}

/// Returns whether a field asks for a page of items. Unlike a range of bytes, that selects a response.
pub fn is_item_range(name: &[u8], value: &[u8]) -> bool {
    let is_of_bytes = |unit: &[u8]| unit.eq_ignore_ascii_case(b"bytes=");
    name == b"range" && !value.get(..6).is_some_and(is_of_bytes)
}

/// Returns whether a field asks for less than the whole response: a range, or none if it is unchanged.
pub fn narrows_response(name: &HeaderName) -> bool {
    name == header::RANGE || name.as_str().starts_with("if-")
}

/// Joins the `Cookie` lines of an HTTP/2 request, since HTTP/1.1 allows only one (RFC 9113 §8.2.3).
pub(super) fn join_cookies(headers: &mut HeaderMap) {
    let lines: Vec<&[u8]> = headers
        .get_all(header::COOKIE)
        .iter()
        .map(HeaderValue::as_bytes)
        .collect();
    if lines.len() > 1
        && let Ok(joined) = HeaderValue::try_from(lines.join(&b"; "[..]))
    {
        headers.insert(header::COOKIE, joined);
    }
}

/// Returns the coding to fetch for these `Accept-Encoding` lines. There are two, instead of one variant
/// for each way to write the list.
pub(super) fn coding<'a>(mut lines: impl Iterator<Item = &'a [u8]>) -> &'static str {
    let is_positive = |parameter: &[u8]| {
        let parameter = String::from_utf8_lossy(parameter);
        let weight = parameter.split_once('=');
        weight.is_some_and(|(_, weight)| weight.trim().parse::<f32>().is_ok_and(|q| q > 0.0))
    };
    let allows_gzip = |member: &[u8]| match member.split_at_checked(4) {
        Some((name, rest)) if name.eq_ignore_ascii_case(b"gzip") => {
            let parameter = rest.trim_ascii_start().strip_prefix(b";");
            rest.is_empty() || parameter.is_some_and(is_positive)
        }
        _ => false,
    };
    // Stored requests and most callers use the first forms.
    let lists_gzip = |line: &[u8]| match line {
        b"gzip" | [b'g', b'z', b'i', b'p', b',', ..] => true,
        b"identity" => false,
        _ => members_of(line).any(allows_gzip),
    };
    if lines.any(lists_gzip) {
        "gzip"
    } else {
        "identity"
    }
}

/// `Alt-Svc` counts too, because it describes the origin's ports.
fn is_hop_by_hop(name: &str) -> bool {
    name.starts_with("proxy-")
        || matches!(
            name,
            "connection"
                | "keep-alive"
                | "te"
                | "trailer"
                | "transfer-encoding"
                | "upgrade"
                | "alt-svc"
        )
}
