//! Turns a complete response into the value of a proxy's key.

use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use holdfast_proto::peer::{Directives, Validators};
use http::header::{self, HeaderMap, HeaderName, HeaderValue};

use super::{
    CallerCredentials, OriginResponse, ProxyRequest, StoreRules, StoredResponse,
    caller::SEAL_BYTES, fields, incidental, is_challenge, message::entry_type,
};
use crate::{
    CacheDirectives, Content, Fetched, Value,
    directives::millis,
    http::freshness::{self, ResponseTimes},
};

/// Stands for the validators of an encrypted response, which its entry must not reveal.
const HIDDEN_ETAG: &str = "sealed";
/// A 304 cannot change how the stored body is read (RFC 9111 §3.2).
const OF_THE_BODY: [&str; 7] = [
    "content-digest",
    "content-encoding",
    "content-length",
    "content-md5",
    "content-range",
    "content-type",
    "etag",
];

/// The inputs of one entry's new value, besides the response.
pub struct Fill<'a> {
    pub key: &'a [u8],
    pub request: &'a ProxyRequest,
    pub rules: StoreRules<'a>,
    pub times: ResponseTimes,
    /// See [`OriginResponse::source`].
    pub source: u64,
    /// The stored value, if it has the same body. That body keeps its bytes when it is encrypted.
    pub same_body: Option<&'a [u8]>,
}

impl StoredResponse {
    /// Returns the head of the origin's response to `request`, without a body.
    pub fn head_of(request: &ProxyRequest, origin: &mut OriginResponse) -> Self {
        let mut headers = std::mem::take(&mut origin.headers);
        let now = UNIX_EPOCH + Duration::from_millis(origin.times.received_ms);
        if !headers.contains_key(header::DATE)
            && let Ok(now) = HeaderValue::try_from(httpdate::fmt_http_date(now))
        {
            headers.insert(header::DATE, now);
        }
        Self {
            request: request.encode_stored(),
            status: origin.status,
            headers,
            body: Bytes::new(),
        }
    }

    /// Applies the head of a 304.
    pub fn confirmed_by(&self, mut head: Self) -> Self {
        let mut response = self.clone();
        for name in OF_THE_BODY {
            head.headers.remove(name);
        }
        response.headers.remove(header::AGE);
        response.headers.extend(head.headers);
        response
    }

    /// Returns whether the origin has sent the same response twice, apart from the headers that describe one
    /// exchange. A nonce or a ticket can be in a header, too.
    pub fn repeats(&self, earlier: &Self) -> bool {
        let has_same = |name: &HeaderName| {
            describes_exchange(name.as_str())
                || self.headers.get_all(name) == earlier.headers.get_all(name)
        };
        self.status == earlier.status
            && self.body == earlier.body
            && self
                .headers
                .keys()
                .chain(earlier.headers.keys())
                .all(has_same)
    }
}

impl Fill<'_> {
    /// Returns the value for a response or its copy, or `None` if that is too large.
    pub fn value(
        &self,
        response: &StoredResponse,
        is_copy: bool,
    ) -> Option<(Fetched, Option<Directives>)> {
        let caller = self.request.caller.as_ref();
        let mut response = StoredResponse {
            request: self.request.encode_stored(),
            ..response.clone()
        };
        if is_challenge(response.status, &response.headers) {
            // The rest may be reserved for one caller, and no client needs it to send its credential.
            response.headers = fields::end_to_end(response.headers, |name| {
                name == header::WWW_AUTHENTICATE || name == header::DATE
            });
            response.body = Bytes::new();
        }
        if !self.request.is_head {
            response.headers.remove(header::CONTENT_LENGTH);
        }
        let mut remove = |name| response.headers.remove(name).is_some();
        if is_copy && (remove("set-cookie") | remove("set-cookie2")) {
            // It stays recognizable as a response that only `fallback: all` keeps.
            let mark = HeaderValue::from_static("no-cache=\"set-cookie\"");
            response.headers.append(header::CACHE_CONTROL, mark);
        }
        let body = response.encode();
        if (body.len() + caller.map_or(0, |_| SEAL_BYTES)) as u64 > self.rules.bytes_max {
            return None;
        }
        let mut fetched = Fetched {
            content: Content::Value(Value {
                body: match caller {
                    Some(caller) => self.seal(caller, &response, &body),
                    None => body,
                },
                content_type: entry_type(caller.is_some(), is_copy).to_owned(),
            }),
            http_directives: None,
            said: CacheDirectives::default(),
            validators: None,
        };
        let headers = &response.headers;
        let (caching, mut directives) = freshness::parse_with_directives(headers, self.times);
        if !is_copy {
            fetched.said = caching;
            fetched.validators = self.validators(headers);
        }
        fetched.said.tags = fields::fitting_tags(headers, self.rules.tags_max);
        if self.request.is_private() {
            freshness::make_private(&mut directives, headers);
        }
        let has_lifetime = self.rules.honours_origin && fetched.said.lifetime.is_some();
        if matches!(response.status.as_u16(), 404 | 410) && !has_lifetime {
            directives.ends_in_ms = Some(millis(self.rules.negative_ttl));
        }
        Some((fetched, (!is_copy).then_some(directives)))
    }

    fn seal(&self, caller: &CallerCredentials, response: &StoredResponse, encoded: &[u8]) -> Bytes {
        let parts = encoded.split_at(encoded.len() - response.body.len());
        caller.seal_apart(self.key, parts, self.same_body)
    }

    fn validators(&self, headers: &HeaderMap) -> Option<Validators> {
        // For a POST, a matching validator gives 412 instead of 304 (RFC 9110 §13.2.2).
        let found = freshness::validators(headers, self.times, self.source);
        let found = found.filter(|_| self.request.body.is_none())?;
        Some(match self.request.caller {
            None => found,
            Some(_) => Validators {
                etag: HIDDEN_ETAG.to_owned(),
                last_modified: String::new(),
                source: self.source,
            },
        })
    }
}

/// Returns whether a response header differs between calls although the resource has not changed.
#[rustfmt::skip]
fn describes_exchange(name: &str) -> bool {
    matches!(
        name,
        "age" | "content-length" | "expires" | "last-modified" | "server-timing" | "traceparent"
        | "traceresponse" | "via" | "x-amz-id-2" | "x-correlation-id" | "x-runtime" | "x-served-by"
        | "x-timer"
    ) || incidental::describes_call(name)
        || ["-request-id", "-time", "-ms"].iter().any(|suffix| name.ends_with(suffix))
        || ["ratelimit", "rate-limit", "x-cache"].iter().any(|part| name.contains(part))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn response_repeats_only_with_its_status_body_and_lasting_headers() {
        let response = |rest: &str| {
            let text = format!("GET /a HTTP/1.1\r\n\r\nHTTP/1.1 {rest}");
            StoredResponse::decode(&text.into()).unwrap()
        };
        let earlier = response("200\r\nreplay-nonce: 1\r\nx-request-id: 1\r\n\r\nbody");
        for (rest, expected) in [
            (
                "200\r\nreplay-nonce: 1\r\nx-request-id: 2\r\n\r\nbody",
                true,
            ),
            (
                "200\r\nreplay-nonce: 1\r\nx-ratelimit-used: 2\r\n\r\nbody",
                true,
            ),
            ("200\r\nreplay-nonce: 2\r\n\r\nbody", false),
            ("200\r\n\r\nbody", false),
            ("200\r\nreplay-nonce: 1\r\nlocation: /7\r\n\r\nbody", false),
            ("200\r\nreplay-nonce: 1\r\n\r\nother", false),
            ("203\r\nreplay-nonce: 1\r\n\r\nbody", false),
        ] {
            assert_eq!(response(rest).repeats(&earlier), expected, "{rest}");
        }
    }
}
