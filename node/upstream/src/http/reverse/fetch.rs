//! Fetches a response that all callers may share, and decides whether it is a value.
//!
//! | The response | The fetch | Who gets it |
//! |--|--|--|
//! | May be stored (RFC 9111 §3) | Returns it | All callers |
//! | Is an error | Fails, so the stored one stays | The caller; all callers in an outage |
//! | May not be stored | Returns a marker, which withdraws the stored one | The caller |
//! | Is too large, or an event stream | Returns a marker too | None: each makes a direct call |

use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use holdfast_proto::{limits::TAG_BYTES_MAX, peer::Directives, v1::FailureClass};
use http::{
    StatusCode,
    header::{self, HeaderMap, HeaderName, HeaderValue},
};
use http_body::Body as _;
use parking_lot::Mutex;

use super::{Identity, ProxyRequest, RESPONSE_TYPE, StoredResponse, fields, links};
use crate::{
    CacheDirectives, Content, FetchFailed, FetchParams, FetchResult, Fetched, Value, body,
    coding::Coding,
    directives::millis,
    http::{
        Http,
        client::OpenResponse,
        failure,
        freshness::{self, ExchangeTimes},
        redirect::AddressPolicy,
        reported, response,
    },
    template::UrlTemplate,
};

/// The content type of the marker that waiters get instead of a response that they cannot share.
pub const UNSHARED_TYPE: &str = "application/vnd.holdfast.unshared";
/// The marker's value if the response has to be streamed.
pub const UNSHARED_STREAM: &[u8] = b"stream";
/// The marker's value if `origin: ignore` would have stored the response.
pub const UNSHARED_NO_STORE: &[u8] = b"no-store";
/// A 304 cannot change how the stored body is read (RFC 9111 §3.2).
const OF_THE_BODY: [&str; 5] = [
    "content-digest",
    "content-encoding",
    "content-md5",
    "content-range",
    "etag",
];

/// One fetch of a proxy's key.
pub struct SharedFetch<'a> {
    pub params: FetchParams<'a>,
    pub request: &'a ProxyRequest,
    /// The response that `params.known` validates.
    pub stored: Option<&'a StoredResponse>,
    pub rules: StoreRules<'a>,
    /// Receives the response, unless that is the value.
    pub unstored: Mutex<Option<Unstored>>,
}

/// The settings and the state that decide whether a response is stored.
pub struct StoreRules<'a> {
    pub bytes_max: u64,
    pub tags_max: usize,
    pub honours_origin: bool,
    pub negative_ttl: Duration,
    /// A response that is no error is stored, and may still be served.
    pub has_good_response: bool,
    /// That response is no redirect either.
    pub has_success: bool,
    /// A 404 or 410 does not replace that response.
    pub keeps_old: bool,
    pub drop_headers: &'a [HeaderName],
}

/// An encoded response that is not stored.
pub enum Unstored {
    /// Only for the caller whose request was sent.
    Private(Bytes),
    /// For any caller that has no stored response.
    Error(Bytes),
}

impl Http {
    #[doc(hidden)]
    pub async fn fetch_shared(&self, fetch: &SharedFetch<'_>) -> FetchResult {
        self.with_failover(|base| self.fetch_below(base, fetch))
            .await
    }

    async fn fetch_below(&self, base: &UrlTemplate, fetch: &SharedFetch<'_>) -> FetchResult {
        let mut headers = fetch.request.headers.clone();
        headers.extend(fetch.params.headers.clone());
        let (request, base) =
            self.request_below(base, &fetch.request.target, headers, Identity::Upstream)?;
        // Without the query, which may hold a secret.
        let mut location = base.clone();
        location.set_query(None);
        let source = self.source(&location);
        let known = fetch.stored.and(fetch.params.known);
        let known = known.filter(|known| known.source == source);
        let exchange = self.exchange(
            &request,
            &AddressPolicy::Configured,
            self.auth.as_ref(),
            known,
        );
        let exchange = Box::pin(exchange).await?;
        let (received, times) = (&exchange.answered.0, exchange.times);

        // An earlier endpoint may have left its error.
        *fetch.unstored.lock() = None;
        let mut headers = fields::end_to_end(received.headers(), |name| {
            name != header::CONTENT_LENGTH && !fetch.rules.drop_headers.contains(name)
        });
        links::generalize(&mut headers, &request, &base, &self.credentials);
        let now = httpdate::fmt_http_date(UNIX_EPOCH + Duration::from_millis(times.received_ms));
        if let Ok(now) = HeaderValue::try_from(now) {
            headers.entry(header::DATE).or_insert(now);
        }
        let mut response = StoredResponse {
            request: fetch.request.encode(),
            status: received.status(),
            headers,
            body: Bytes::new(),
        };
        let is_confirmed = exchange.is_conditional && response.status == StatusCode::NOT_MODIFIED;
        if let Some(stored) = fetch.stored.filter(|_| is_confirmed) {
            self.client.drain(exchange.answered).await;
            return Ok(fetch.value_of(&updated(stored, response.headers), times, source));
        }
        let mut failed = fetch.failure_of(&response, times);
        let is_close_delimited = response::is_close_delimited(received);
        match self
            .read_whole(exchange.answered, &response, fetch.rules.bytes_max)
            .await
        {
            Ok(body) => response.body = body,
            Err(unread) if failed.is_none() && unread.class == FailureClass::TooLarge => {
                return Ok(unshared(UNSHARED_STREAM));
            }
            Err(unread) => return Err(failed.unwrap_or(unread)),
        }
        if response.status.is_success() && failed.is_none() {
            failed = self.reported_error(&response, is_close_delimited).await?;
        }
        let Some(failed) = failed else {
            return Ok(fetch.value_of(&response, times, source));
        };
        // A redirect or client error may be due to this caller's headers.
        let is_general = !(300..500).contains(&failed.status)
            || failed.status == 429
            || failed.retry_after.is_some();
        *fetch.unstored.lock() = Some(if is_general && !is_private(&response.headers) {
            Unstored::Error(response.encode())
        } else {
            Unstored::Private(response.encode())
        });
        Err(failed)
    }

    /// Fails with `TooLarge` if the body has to be streamed.
    async fn read_whole(
        &self,
        (received, connection): OpenResponse,
        head: &StoredResponse,
        bytes_max: u64,
    ) -> Result<Bytes, FetchFailed> {
        let bytes_max = bytes_max.min(self.spec.bounds.max_body_bytes);
        let declared = received.body().size_hint().exact();
        if declared > Some(bytes_max) || head.content_type().starts_with("text/event-stream") {
            return Err(FailureClass::TooLarge.into());
        }
        response::check_transfer_coding(received.headers())?;
        let allows_abrupt_end =
            response::check_framing(&received, &self.spec)? && body::is_json(head.content_type());
        let reserve_bytes = declared.unwrap_or(bytes_max);
        let read = self.client.read(
            received.into_body(),
            bytes_max,
            reserve_bytes,
            allows_abrupt_end,
        );
        let (body, _) = read.await?;
        self.client.keep(connection);
        Ok(body)
    }

    /// Returns the error that `fail_if` finds in the body. Fails if the body is visibly truncated.
    async fn reported_error(
        &self,
        response: &StoredResponse,
        is_close_delimited: bool,
    ) -> Result<Option<FetchFailed>, FetchFailed> {
        let is_checked = is_close_delimited || self.spec.fail_if().is_some();
        let Some(coding) = Coding::of(&response.headers).filter(|_| is_checked) else {
            return Ok(None);
        };
        let (spec, body) = (self.spec.clone(), response.body.clone());
        let bytes_max = spec.bounds.max_body_bytes;
        let work_bytes = if coding == Coding::Identity {
            body.len() as u64
        } else {
            bytes_max
        };
        let checked = self.workers.run(work_bytes, move || {
            let body = coding.decode(body, bytes_max)?;
            if is_close_delimited && body::is_truncated_json(&body) {
                return Err(FailureClass::Incomplete);
            }
            Ok(reported::error(&spec, &body))
        });
        let cause = checked.await.map_err(|_| FailureClass::Malformed)??;
        Ok(cause.map(|cause| failure(FailureClass::Malformed, cause)))
    }
}

impl SharedFetch<'_> {
    /// Returns the failure that a response's status stands for, if any.
    fn failure_of(&self, response: &StoredResponse, times: ExchangeTimes) -> Option<FetchFailed> {
        let StoredResponse {
            status, headers, ..
        } = response;
        let rules = &self.rules;
        let has_lifetime = || {
            rules.honours_origin && freshness::parse(headers, times).lifetime > Some(Duration::ZERO)
        };
        let is_failure = match status.as_u16() {
            404 | 410 => rules.has_good_response && rules.keeps_old,
            ..200 | 206 | 304 | 401 | 403 | 407 | 408 | 429 | 500.. => true,
            400.. => rules.has_good_response || !has_lifetime(),
            // As to a maintenance or login page.
            302 | 303 | 307 => rules.has_success && !has_lifetime(),
            _ => false,
        };
        let delay = response::retry_after(*status, headers, times.received_ms);
        is_failure.then(|| FetchFailed::from_status(status.as_u16().into(), delay))
    }

    /// Returns the response as a value, or a marker if it may not be stored.
    fn value_of(
        &self,
        response: &StoredResponse,
        times: ExchangeTimes,
        source: u64,
    ) -> (Fetched, Option<Directives>) {
        let (rules, headers) = (&self.rules, &response.headers);
        let caching = CacheDirectives {
            tags: tags(headers),
            ..freshness::parse(headers, times)
        };
        let mut directives = freshness::cache_directives(headers, times);
        let has_lifetime = rules.honours_origin && caching.lifetime.is_some();
        let is_cacheable = match response.status.as_u16() {
            404 | 410 if !has_lifetime => {
                directives.ends_in_ms = Some(millis(rules.negative_ttl));
                !rules.negative_ttl.is_zero()
            }
            200 | 203 | 204 | 300 | 301 | 308 => true,
            302 | 307 => has_lifetime || !rules.honours_origin,
            _ => {
                let mut directives = fields::members(headers, header::CACHE_CONTROL);
                has_lifetime && !directives.any(|it| it.eq_ignore_ascii_case(b"must-understand"))
            }
        };
        // Without one of its tags, a response would outlive that tag's invalidation.
        let tags_fit = caching.tags.len() <= rules.tags_max
            && caching.tags.iter().all(|tag| tag.len() <= TAG_BYTES_MAX);
        let body = response.encode();
        let is_storable = is_cacheable
            && !is_private(headers)
            && tags_fit
            && body.len() as u64 <= rules.bytes_max;
        if !is_storable || (caching.no_store && rules.honours_origin) {
            *self.unstored.lock() = Some(Unstored::Private(body));
            return unshared(if is_storable { UNSHARED_NO_STORE } else { b"" });
        }
        let fetched = Fetched {
            content: Content::Value(Value {
                body,
                content_type: RESPONSE_TYPE.to_owned(),
            }),
            said: caching,
            validators: freshness::validators(headers, source),
        };
        (fetched, Some(directives))
    }
}

fn unshared(marker: &'static [u8]) -> (Fetched, Option<Directives>) {
    let fetched = Fetched {
        content: Content::Value(Value {
            body: Bytes::from_static(marker),
            content_type: UNSHARED_TYPE.to_owned(),
        }),
        said: CacheDirectives::default(),
        validators: None,
    };
    (fetched, None)
}

/// Applies the headers of a 304 to the stored response.
fn updated(stored: &StoredResponse, mut headers: HeaderMap) -> StoredResponse {
    let mut response = stored.clone();
    for name in OF_THE_BODY {
        headers.remove(name);
    }
    response.headers.remove(header::AGE);
    response.headers.extend(headers);
    response
}

/// Returns whether any part of a response is meant for one caller. No policy overrides this.
fn is_private(headers: &HeaderMap) -> bool {
    let lines = headers.get_all(header::CACHE_CONTROL).iter();
    let mut directives =
        lines.flat_map(|line| freshness::directives(&String::from_utf8_lossy(line.as_bytes())));
    headers.contains_key(header::SET_COOKIE)
        || fields::members(headers, header::VARY)
            .any(|name| name == b"*" || HeaderName::from_bytes(name).is_err())
        || directives.any(|(name, fields)| {
            name.starts_with("private") || (name == "no-cache" && fields.is_some())
        })
}

fn tags(headers: &HeaderMap) -> Vec<String> {
    let lines = headers.get_all("surrogate-key").iter();
    let keys = lines.flat_map(|line| line.as_bytes().split(u8::is_ascii_whitespace));
    let tags = keys
        .filter(|key| !key.is_empty())
        .chain(fields::members(headers, "cache-tag"));
    let mut tags: Vec<String> = tags
        .map(|tag| String::from_utf8_lossy(tag).into())
        .collect();
    tags.sort_unstable();
    tags.dedup();
    tags
}
