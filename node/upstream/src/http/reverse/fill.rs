//! Turns a complete response into the value of a proxy's key.

use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use holdfast_proto::peer::{Directives, Validators};
use http::header::{self, HeaderMap, HeaderValue};

use super::{
    CallerCredentials, OriginResponse, ProxyRequest, StoreRules, StoredResponse,
    caller::SEAL_BYTES, fields, message::entry_type,
};
use crate::{
    CacheDirectives, Content, Fetched, Value,
    directives::millis,
    http::freshness::{self, ExchangeTimes},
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
    pub times: ExchangeTimes,
    /// See [`OriginResponse::source`].
    pub source: u64,
    /// The cluster can patch a value.
    pub can_patch: bool,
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
            said: CacheDirectives::default(),
            validators: None,
        };
        let headers = &response.headers;
        let (caching, mut directives) = freshness::parse_with_directives(headers, self.times);
        if !is_copy {
            fetched.said = caching;
            fetched.validators = self.validators(headers);
        }
        fetched.said.tags = fields::tags(headers);
        if caller.is_some() {
            freshness::make_private(&mut directives, headers);
        }
        let has_lifetime = self.rules.honours_origin && fetched.said.lifetime.is_some();
        if matches!(response.status.as_u16(), 404 | 410) && !has_lifetime {
            directives.ends_in_ms = Some(millis(self.rules.negative_ttl));
        }
        Some((fetched, (!is_copy).then_some(directives)))
    }

    fn seal(&self, caller: &CallerCredentials, response: &StoredResponse, encoded: &[u8]) -> Bytes {
        if !self.can_patch {
            return caller.seal(self.key, encoded);
        }
        let parts = encoded.split_at(encoded.len() - response.body.len());
        caller.seal_apart(self.key, parts, self.same_body)
    }

    fn validators(&self, headers: &HeaderMap) -> Option<Validators> {
        // For a POST, a matching validator gives 412 instead of 304 (RFC 9110 §13.2.2).
        let found = freshness::validators(headers, self.source);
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
