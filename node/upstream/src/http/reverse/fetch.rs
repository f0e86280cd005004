//! Fetches a response for a proxy's key, and carries out the [`Verdict`] on it.
//!
//! | Verdict | The fetch | Who gets the response |
//! |--|--|--|
//! | `Store` | Returns it | All callers |
//! | `Copy` | Returns the copy | The caller; all callers in an outage |
//! | `Withdraw` | Returns a marker | The caller |
//! | `Fail` | Fails | The caller; all callers if it reports an outage |
//! | Too large, too slow, or an event stream | Returns a marker | None: each makes a direct call |

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::{Duration, UNIX_EPOCH},
};

use bytes::Bytes;
use holdfast_proto::{
    peer::{Directives, Validators},
    v1::FailureClass,
};
use holdfast_runtime::clock::Deadline;
use http::{
    Method, StatusCode,
    header::{self, HeaderMap, HeaderName, HeaderValue},
};
use http_body::Body as _;
use parking_lot::Mutex;
use url::{Position, Url};

use super::{
    CallerCredentials, Identity, ProxyRequest, Restriction, StoreRules, StoredResponse,
    caller::SEAL_BYTES,
    fields,
    graphql::{self, GraphqlResult},
    judged_status, links,
    message::entry_type,
    verdict::Verdict,
};
use crate::{
    CacheDirectives, Content, FetchFailed, FetchParams, FetchResult, Fetched, Value, body,
    coding::Coding,
    directives::millis,
    http::{
        Http,
        client::{Client, OpenResponse},
        failure,
        freshness::{self, ExchangeTimes},
        redirect::AddressPolicy,
        reported,
        request::OriginRequest,
        response,
    },
};

/// The content type of the marker that waiters get instead of a response that they cannot share.
pub const UNSHARED_TYPE: &str = "application/vnd.holdfast.unshared";
/// The marker's value if the response is too large to store.
pub const UNSHARED_LARGE: &[u8] = b"stream";
/// The marker's value if the response is an event stream, or its body arrives slowly.
pub const UNSHARED_SLOW: &[u8] = b"slow";
/// The marker's value if `origin: ignore` would have stored the response.
pub const UNSHARED_NO_STORE: &[u8] = b"no-store";
/// The marker's value if a copy is kept for outages. Its commit may still be in flight.
pub const UNSHARED_COPIED: &[u8] = b"copied";
/// The share of `fetch_timeout` before its end at which a body counts as slow. The marker has to reach
/// the waiters before their own timeout, which is usually the same.
const SLOW_MARGIN_SHARE: u32 = 8;
/// Stands for the validators of an encrypted response, which its entry must not reveal.
const HIDDEN_ETAG: &str = "sealed";
/// A 304 cannot change how the stored body is read (RFC 9111 §3.2).
const OF_THE_BODY: [&str; 6] = [
    "content-digest",
    "content-encoding",
    "content-md5",
    "content-range",
    "content-type",
    "etag",
];

/// One fetch of a proxy's key.
pub struct SharedFetch<'a> {
    pub params: FetchParams<'a>,
    pub request: &'a ProxyRequest,
    pub identity: Identity,
    /// The response that `params.known` validates.
    pub stored: Option<&'a StoredResponse>,
    /// The value that holds `stored`.
    pub stored_value: Option<&'a [u8]>,
    /// The cluster can patch a value, so an unchanged body should keep its bytes when it is encrypted.
    pub can_patch: bool,
    pub rules: StoreRules<'a>,
    pub drop_headers: &'a [HeaderName],
    /// A response with `errors`, or without `data`, is never reused.
    pub is_graphql: bool,
    /// Receives the response, unless that is the value.
    pub unstored: Mutex<Option<Unstored>>,
    /// Receives the response that the result stands for, unless the fetch fails or the response is streamed.
    pub response: Mutex<Option<StoredResponse>>,
    /// Set if the origin has confirmed `stored` with a 304.
    pub is_confirmed: AtomicBool,
}

/// An encoded response that is not stored.
pub enum Unstored {
    /// Only for the caller whose request was sent.
    Private(Bytes),
    /// For any caller that has no stored response.
    Error(Bytes),
}

/// The result that a body reports, regardless of the HTTP status.
pub(super) enum BodyReport {
    Value,
    /// GraphQL's form of a 404.
    NotFound {
        has_data: bool,
    },
    Error(String),
}

/// Returns a marker as the result of a fetch. It withdraws the stored response.
pub fn unshared(marker: &'static [u8]) -> (Fetched, Option<Directives>) {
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

impl Http {
    #[doc(hidden)]
    pub async fn fetch_shared(&self, fetch: &SharedFetch<'_>) -> FetchResult {
        let timeout = self.spec.bounds.fetch_timeout;
        let slow_at = self.clock.deadline(timeout - timeout / SLOW_MARGIN_SHARE);
        let auth = self
            .auth
            .as_ref()
            .filter(|_| fetch.identity == Identity::Upstream);
        self.with_failover(auth, |place| self.fetch_below(place, fetch, &slow_at))
            .await
    }

    async fn fetch_below(
        &self,
        place: usize,
        fetch: &SharedFetch<'_>,
        slow_at: &Deadline,
    ) -> FetchResult {
        let (request, base) = self.request_of(place, fetch)?;
        // Without the query, which may hold a secret.
        let source = self.source(&base[..Position::AfterPath]);
        let is_known = fetch.params.known.is_some_and(|it| it.source == source);
        let stored = fetch.stored.filter(|_| is_known);
        let known = stored.and_then(|stored| freshness::validators(&stored.headers, source));
        let (client, auth) = match fetch.identity {
            Identity::Upstream => (&self.client, self.auth.as_ref()),
            Identity::Caller => (&self.callers_client, None),
        };
        let policy = &AddressPolicy::Configured;
        let exchange = self.exchange(client, &request, policy, auth, known.as_ref());
        let exchange = Box::pin(exchange).await?;
        let (received, times) = (&exchange.answered.0, exchange.times);

        // An earlier endpoint may have left its error.
        *fetch.unstored.lock() = None;
        let mut headers = fields::end_to_end(received.headers().clone(), |name| {
            name != header::CONTENT_LENGTH && !fetch.drop_headers.contains(name)
        });
        links::generalize(&mut headers, &request, base, &self.credentials);
        let now = UNIX_EPOCH + Duration::from_millis(times.received_ms);
        if !headers.contains_key(header::DATE)
            && let Ok(now) = HeaderValue::try_from(httpdate::fmt_http_date(now))
        {
            headers.insert(header::DATE, now);
        }
        let mut response = StoredResponse {
            request: fetch.request.encode_stored(),
            status: received.status(),
            headers,
            body: Bytes::new(),
        };
        let is_confirmed = exchange.is_conditional && response.status == StatusCode::NOT_MODIFIED;
        if let Some(stored) = stored.filter(|_| is_confirmed) {
            client.drain(exchange.answered).await;
            fetch.is_confirmed.store(true, Ordering::Relaxed);
            let response = updated(stored, response.headers);
            // The stored response is no error, whatever it once replaced.
            let rules = StoreRules {
                previous: Default::default(),
                ..fetch.rules
            };
            let verdict = rules.verdict(response.status, &response.headers, times);
            return Ok(fetch.value_of(verdict, response, times, source));
        }
        let mut verdict = fetch
            .rules
            .verdict(response.status, &response.headers, times);
        let mut failed = (verdict == Verdict::Fail).then(|| {
            let delay =
                response::retry_after(response.status, &response.headers, times.received_ms);
            let status = judged_status(response.status, &response.headers);
            FetchFailed::from_status(status.as_u16().into(), delay)
        });
        if failed.is_none() && response.content_type().starts_with("text/event-stream") {
            return Ok(unshared(UNSHARED_SLOW));
        }
        let is_close_delimited = response::is_close_delimited(received);
        let read = self.read_whole(client, exchange.answered, &response, fetch.rules.bytes_max);
        // While a good response is stored, a slow body is an outage like any other.
        let may_stream =
            failed.is_none() && (verdict == Verdict::Withdraw || !fetch.rules.previous.is_good());
        let read = if may_stream {
            // A late head alone does not make the body slow.
            let grace = self.spec.bounds.fetch_timeout / SLOW_MARGIN_SHARE / 2;
            self.clock
                .deadline(slow_at.left().max(grace))
                .limit(read)
                .await
        } else {
            Ok(read.await)
        };
        match read {
            Ok(Ok(body)) => response.body = body,
            Ok(Err(unread)) if failed.is_none() && unread.class == FailureClass::TooLarge => {
                return Ok(unshared(UNSHARED_LARGE));
            }
            Ok(Err(_)) if verdict == Verdict::Withdraw && !response.status.is_success() => {
                return Ok(unshared(b""));
            }
            Ok(Err(unread)) => return Err(failed.unwrap_or(unread)),
            Err(_) => return Ok(unshared(UNSHARED_SLOW)),
        }
        let report = || {
            self.body_report(
                &response.headers,
                &response.body,
                is_close_delimited,
                fetch.is_graphql,
            )
        };
        if response.status.is_success() && failed.is_none() {
            match report().await? {
                BodyReport::Value => {}
                BodyReport::NotFound { has_data: true } => {
                    verdict = fetch.rules.without_reuse(verdict);
                }
                BodyReport::NotFound { has_data: false } => verdict = Verdict::Withdraw,
                // The query may be at fault, so this alone does not count against the upstream.
                BodyReport::Error(_) if fetch.is_graphql && !fetch.rules.previous.is_good() => {
                    verdict = Verdict::Withdraw;
                }
                BodyReport::Error(cause) => failed = Some(failure(FailureClass::Malformed, cause)),
            }
        } else if fetch.is_graphql
            && response.status == StatusCode::BAD_REQUEST
            && matches!(report().await, Ok(BodyReport::NotFound { .. }))
        {
            verdict = Verdict::Withdraw;
            failed = None;
        }
        let Some(failed) = failed else {
            return Ok(fetch.value_of(verdict, response, times, source));
        };
        // A redirect or client error may be due to this caller's headers.
        let is_general = !(300..500).contains(&failed.status)
            || failed.status == 429
            || failed.retry_after.is_some();
        let restriction = Restriction::of(&response.headers, true, fetch.rules.is_private_cache);
        *fetch.unstored.lock() = Some(if is_general && restriction.is_none() {
            Unstored::Error(response.encode())
        } else {
            Unstored::Private(response.encode())
        });
        Err(failed)
    }

    /// Builds the request below one of the base URLs, and returns that URL with it.
    fn request_of(
        &self,
        place: usize,
        fetch: &SharedFetch<'_>,
    ) -> Result<(OriginRequest, &Url), FetchFailed> {
        let (mut target, mut headers) =
            (fetch.request.target.clone(), fetch.request.headers.clone());
        headers.extend(fetch.params.headers.clone());
        if let Some(caller) = &fetch.request.caller {
            headers.extend(caller.headers.clone());
            fields::join_cookies(&mut headers);
            if !caller.query.is_empty() {
                target.push(if target.contains('?') { '&' } else { '?' });
                target.push_str(&caller.query);
            }
        }
        let (mut request, base) = self.request_below(place, &target, headers, fetch.identity)?;
        if let Some(body) = &fetch.request.body {
            (request.method, request.body) = (Method::POST, body.clone());
        }
        Ok((request, base))
    }

    /// Fails with `TooLarge` if the body has to be streamed.
    async fn read_whole(
        &self,
        client: &Client,
        (received, connection): OpenResponse,
        head: &StoredResponse,
        bytes_max: u64,
    ) -> Result<Bytes, FetchFailed> {
        let bytes_max = bytes_max.min(self.spec.bounds.max_body_bytes);
        let declared = received.body().size_hint().exact();
        if declared > Some(bytes_max) {
            return Err(FailureClass::TooLarge.into());
        }
        response::check_transfer_coding(received.headers())?;
        let allows_abrupt_end =
            response::check_framing(&received, &self.spec)? && body::is_json(head.content_type());
        let reserve_bytes = declared.unwrap_or(bytes_max);
        // Both clients draw on this one's budget.
        let read = self.client.read(
            received.into_body(),
            bytes_max,
            reserve_bytes,
            allows_abrupt_end,
        );
        let (body, _) = read.await?;
        client.keep(connection);
        Ok(body)
    }

    /// Returns what the body reports. Fails if the body is visibly truncated.
    pub(super) async fn body_report(
        &self,
        headers: &HeaderMap,
        body: &Bytes,
        is_close_delimited: bool,
        is_graphql: bool,
    ) -> Result<BodyReport, FetchFailed> {
        let is_checked = is_close_delimited || is_graphql || self.spec.fail_if().is_some();
        let Some(coding) = Coding::of(headers).filter(|_| is_checked) else {
            return Ok(BodyReport::Value);
        };
        let (spec, body) = (self.spec.clone(), body.clone());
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
            Ok(match is_graphql.then(|| graphql::result(&body)) {
                Some(GraphqlResult::Failed) => {
                    BodyReport::Error("the GraphQL response has `errors`, or no `data`".to_owned())
                }
                Some(GraphqlResult::NotFound) => BodyReport::NotFound { has_data: false },
                Some(GraphqlResult::PartlyFound) => BodyReport::NotFound { has_data: true },
                Some(GraphqlResult::Data) | None => {
                    reported::error(&spec, &body).map_or(BodyReport::Value, BodyReport::Error)
                }
            })
        });
        Ok(checked.await.map_err(|_| FailureClass::Malformed)??)
    }
}

impl SharedFetch<'_> {
    /// Returns the value that stands for a response: the response itself, its copy or a marker.
    fn value_of(
        &self,
        verdict: Verdict,
        mut response: StoredResponse,
        times: ExchangeTimes,
        source: u64,
    ) -> (Fetched, Option<Directives>) {
        let (rules, caller) = (&self.rules, self.request.caller.as_ref());
        let mut body = response.encode();
        let fits = (body.len() + caller.map_or(0, |_| SEAL_BYTES)) as u64 <= rules.bytes_max;
        let is_copy = verdict == Verdict::Copy;
        if verdict != Verdict::Store || !fits {
            *self.unstored.lock() = Some(Unstored::Private(body.clone()));
        }
        if !fits || !(is_copy || verdict == Verdict::Store) {
            let restriction = Restriction::of(&response.headers, true, rules.is_private_cache);
            let is_no_store = fits && restriction == Some(Restriction::NoStore);
            *self.response.lock() = Some(response);
            return unshared(if is_no_store { UNSHARED_NO_STORE } else { b"" });
        }
        let cookies = ["set-cookie", "set-cookie2"];
        if is_copy
            && cookies
                .map(|name| response.headers.remove(name))
                .iter()
                .any(Option::is_some)
        {
            // It stays recognizable as a response that only `fallback: all` keeps.
            let mark = HeaderValue::from_static("no-cache=\"set-cookie\"");
            response.headers.append(header::CACHE_CONTROL, mark);
            body = response.encode();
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
        let (caching, mut directives) = freshness::parse_with_directives(headers, times);
        if !is_copy {
            fetched.said = caching;
            fetched.validators = self.validators(headers, source);
        }
        fetched.said.tags = fields::tags(headers);
        if caller.is_some() {
            freshness::make_private(&mut directives, headers);
        }
        let has_lifetime = rules.honours_origin && fetched.said.lifetime.is_some();
        if matches!(response.status.as_u16(), 404 | 410) && !has_lifetime {
            directives.ends_in_ms = Some(millis(rules.negative_ttl));
        }
        *self.response.lock() = Some(response);
        (fetched, (!is_copy).then_some(directives))
    }

    fn seal(&self, caller: &CallerCredentials, response: &StoredResponse, encoded: &[u8]) -> Bytes {
        if !self.can_patch {
            return caller.seal(self.params.key, encoded);
        }
        let is_same = self.stored.is_some_and(|it| it.body == response.body);
        let parts = encoded.split_at(encoded.len() - response.body.len());
        caller.seal_apart(
            self.params.key,
            parts,
            self.stored_value.filter(|_| is_same),
        )
    }

    fn validators(&self, headers: &HeaderMap, source: u64) -> Option<Validators> {
        // For a POST, a matching validator gives 412 instead of 304 (RFC 9110 §13.2.2).
        let found =
            freshness::validators(headers, source).filter(|_| self.request.body.is_none())?;
        Some(match self.request.caller {
            None => found,
            Some(_) => Validators {
                etag: HIDDEN_ETAG.to_owned(),
                last_modified: String::new(),
                source,
            },
        })
    }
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
