//! The `http` upstream: sends a request, follows redirects and reads the complete response.
//!
//! ```text
//! fetch ─► headers, body ─► client ─┬─► pool ─► connection    response ─► read ─► coding ─► body
//!                             ▲     └─► dial ─► connection         │
//!                   ▲         └─────────── redirect ◄──────────────┘
//!                 auth
//! ```
//! One timeout covers the whole fetch, and the body size limit is enforced while streaming. Nothing
//! is taken from the environment: no proxy, netrc or cookies. Configured headers never reach a
//! scheme, host or port other than the template's.

pub mod auth;
pub mod reverse;
pub(crate) mod socket;

mod client;
mod complete;
pub(super) mod connection;
pub(super) mod dial;
pub mod freshness;
pub mod headers;
mod origin;
mod pool;
mod proxy;
mod redirect;
mod reported;
mod request;
mod response;
pub mod spec;
mod stream;
mod tunnel;
mod upload;

#[cfg(test)]
mod tests;

use std::{
    borrow::Cow,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use holdfast_proto::{
    peer::{Directives, RedirectLimit, Validators},
    v1::FailureClass,
};
use holdfast_runtime::{
    clock::{Clock, Deadline},
    task::request_span,
};
use http::{Method, StatusCode};
use smallvec::SmallVec;
use tracing::{Span, field};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

pub(super) use self::headers::USER_AGENT;
pub(crate) use self::redirect::OwnListeners;
use self::{
    auth::{Auth, Credentials},
    client::{Client, OpenResponse},
    dial::Dialer,
    freshness::ResponseTimes,
    headers::HeaderTemplates,
    origin::Origin,
    proxy::Proxy,
    redirect::{AddressClass, AddressPolicy},
    request::OriginRequest,
    response::BodyInfo,
    reverse::ConfiguredCredentials,
    spec::auth::AuthSpec,
};
pub use self::{
    complete::CompleteBody,
    headers::is_valid_host,
    spec::{Endpoint, EndpointRegion, HttpSpec, Unframed, Verb},
};
use super::{
    Content, FetchFailed, FetchParams, FetchResult, Fetched, Parts, Source, Value,
    bodies::BodyWorkers,
    body,
    coding::Coding,
    directives::apparent_age,
    secret::Secrets,
    template::{BodyTemplate, Refused, UrlTemplate},
};

/// Maximum number of redirects that one fetch follows.
const REDIRECTS_MAX: usize = 5;
/// How long a failed URL is tried last.
const DOWN_FOR_MS: u64 = 10_000;
/// Part of the validators' `source`. Those of earlier versions may confirm a wrong value: that of another URL
/// or another caller, or one that has changed within the second of its `Last-Modified`.
const VALIDATORS_VERSION: u32 = 3;
const REDIRECT_NOT_ALLOWED: &str = "Location is invalid, leaves https, or changes the host or scheme without an entry in `redirects`";
const BAD_SIGNATURE: &str = "the response's Hawk signature is missing or wrong";

/// An HTTP upstream with its own connection pool.
#[derive(Debug)]
pub struct Http {
    name: String,
    spec: Arc<HttpSpec>,
    headers: HeaderTemplates,
    auth: Option<Auth>,
    /// Hash of the settings other than the URL. It is stored with validators, so a change in their
    /// `Debug` output costs one full fetch of every value.
    config_hash: u64,
    secrets: Arc<Secrets>,
    client: Arc<Client>,
    /// For fetches with a caller's own credentials. It presents no client certificate.
    callers_client: Arc<Client>,
    pub credentials: ConfiguredCredentials,
    workers: BodyWorkers,
    own_listeners: OwnListeners,
    /// When each URL stops counting as down, in ms on the monotonic clock.
    down_until: Box<[AtomicU64]>,
    clock: Clock,
}

/// Why an http upstream cannot be built.
#[derive(Debug, thiserror::Error)]
pub enum InvalidHttp {
    #[error("`{0}` is not a valid header name")]
    HeaderName(String),
    #[error("header `{0}` is reserved and cannot be configured")]
    ReservedHeader(String),
    #[error("header `{0}` is set twice")]
    RepeatedHeader(String),
    #[error("header `accept-encoding` may list only `gzip`, `zstd` and `identity`")]
    UnknownCoding,
    #[error("field `{0}` is selected twice")]
    RepeatedField(String),
    #[error("secret `{0}` is not declared")]
    NoSuchSecret(String),
    #[error(
        "secret `{0}` contains a line break or another control character, which is not allowed in a header"
    )]
    UnfitSecret(String),
    #[error("cannot sign requests: {0}")]
    Hawk(#[from] ::hawk::Error),
    #[error("cannot build the TLS client")]
    Tls(#[from] rustls::Error),
}

/// The response to one request of a redirect chain, with its body unread.
struct Exchange {
    answered: OpenResponse,
    /// The credentials that the request was sent with.
    proof: Option<Credentials>,
    is_conditional: bool,
    times: ResponseTimes,
}

impl Http {
    pub fn new(spec: HttpSpec, parts: Parts<'_>) -> Result<Self, InvalidHttp> {
        let Parts {
            name,
            limits,
            secrets,
            shared,
        } = parts;
        let headers = HeaderTemplates::check(&spec.headers, secrets)?;
        let in_body = spec.verb.body().into_iter().flat_map(BodyTemplate::secrets);
        for name in in_body.chain(spec.urls().flat_map(UrlTemplate::secrets)) {
            headers::secret(name, secrets)?;
        }
        if let Some(field) = headers::repeated(spec.select.iter()) {
            return Err(InvalidHttp::RepeatedField(field.clone()));
        }
        let (clock, bounds) = (&shared.clock, spec.bounds);
        let tls = spec.tls.client(&shared.system_roots)?;
        let anonymous = spec.tls.anonymous().client(&shared.system_roots)?;
        let dialer = Dialer::new(tls, bounds.connect_timeout, clock.clone());
        let dialer = dialer.with_anonymous_tls(anonymous);
        // A busy server is late with its handshake too, and giving up helps only if there is another URL.
        let is_patient = !bounds.is_connect_timeout_explicit && spec.endpoints.len() == 1;
        let dialer = dialer.with_patient_handshake(is_patient);
        let dialer = dialer.with_socket(spec.socket.clone());
        let dialer = dialer.with_proxy(Proxy::of(&spec, secrets)?);
        let HttpSpec {
            headers: sent,
            auth,
            pointer,
            select,
            fail_if,
            ..
        } = &spec;
        // AWS keys only admit a request. The other schemes may choose what it returns.
        let auth = auth
            .as_ref()
            .filter(|auth| !matches!(auth, AuthSpec::Aws(_)));
        let settings =
            format!("{VALIDATORS_VERSION} {sent:?} {auth:?} {select:?} {pointer:?} {fail_if:?}");
        Ok(Self {
            name: name.to_owned(),
            auth: Auth::of(&spec, parts)?,
            credentials: ConfiguredCredentials::of(&spec, secrets),
            config_hash: xxh3_64(settings.as_bytes()),
            headers,
            secrets: secrets.clone(),
            // One connection for each call that may run at once.
            callers_client: Client::new(name, dialer.anonymous(), limits.max_concurrent, shared)
                .into(),
            client: Client::new(name, dialer, limits.max_concurrent, shared).into(),
            workers: shared.workers.clone(),
            own_listeners: shared.own_listeners.clone(),
            down_until: spec.urls().map(|_| AtomicU64::new(0)).collect(),
            clock: clock.clone(),
            spec: Arc::new(spec),
        })
    }

    /// Tries the URLs by their positions, those that failed recently last. Each gets an equal share of
    /// what remains of `fetch_timeout`. If calls may be late, one that exceeds its share goes on beside the next.
    async fn with_failover<F: Future<Output = FetchResult>>(
        &self,
        auth: Option<&Auth>,
        fetch: impl Fn(usize) -> F,
    ) -> FetchResult {
        let bounds = &self.spec.bounds;
        let deadline = self.clock.deadline(bounds.fetch_timeout);
        let end = self.clock.deadline(bounds.time_limit());
        Self::await_credentials(auth, &deadline).await?;
        let places = self.endpoints();
        let mut result = Err(FailureClass::Refused.into());
        let mut running = FuturesUnordered::new();
        for (tried, &place) in places.iter().enumerate() {
            let left = u32::try_from(places.len() - tried).unwrap_or(u32::MAX);
            let is_last = left == 1;
            let share = if is_last {
                end.left()
            } else {
                deadline.left() / left
            };
            running.push(fetch(place).map(move |fetched| (place, fetched)));
            let answer = async {
                while let Some((from, fetched)) = running.next().await {
                    match fetched {
                        Err(failed) if should_fail_over(failed) => {
                            self.mark_down(from, failed);
                            result = Err(failed);
                        }
                        answer => return Some(answer),
                    }
                    if from == place && !is_last {
                        break;
                    }
                }
                None
            };
            match tokio::time::timeout(share, answer).await {
                Ok(Some(answer)) => return answer,
                Ok(None) => {}
                Err(_) => {
                    self.mark_down(place, FailureClass::Timeout.into());
                    result = Err(FailureClass::Timeout.into());
                    if bounds.late_timeout.is_none() {
                        running.clear();
                    }
                }
            }
        }
        result
    }

    /// Gets credentials before any URL is tried, so that an issuer's outage does not mark one as down.
    async fn await_credentials(
        auth: Option<&Auth>,
        deadline: &Deadline,
    ) -> Result<(), FetchFailed> {
        let Some(auth) = auth else { return Ok(()) };
        let ready = tokio::time::timeout(deadline.left(), Box::pin(auth.ready())).await;
        let cause = "the token issuer did not respond in time";
        ready.map_err(|_| failure(FailureClass::Timeout, cause))?
    }

    /// Returns the positions of the URLs, those that failed recently last.
    fn endpoints(&self) -> SmallVec<usize, 2> {
        self.endpoints_from(None)
    }

    /// Like [`Self::endpoints`], but prefers those of `region`.
    fn endpoints_from(&self, region: Option<&str>) -> SmallVec<usize, 2> {
        let now = self.clock.monotonic_ms();
        let mut places: SmallVec<usize, 2> = (0..self.spec.endpoints.len()).collect();
        places.sort_by_cached_key(|&place| {
            let own = self.spec.endpoints[place].region.as_ref();
            let is_down = self.down_until[place].load(Ordering::Relaxed) > now;
            let is_elsewhere = region.is_some_and(|name| own.is_none_or(|own| own.name != name));
            (is_down, is_elsewhere)
        });
        places
    }

    fn mark_down(&self, place: usize, failed: FetchFailed) {
        let until = self.clock.monotonic_ms() + DOWN_FOR_MS;
        self.down_until[place].store(until, Ordering::Relaxed);
        tracing::debug!(upstream = self.name, place, %failed,
            "an upstream URL is unavailable"
        );
    }

    async fn fetch_url(&self, template: &UrlTemplate, params: &FetchParams<'_>) -> FetchResult {
        let (key, captures, known) = (params.key, params.captures, params.known);
        let mut url = template.fill(key, captures).map_err(refused)?;
        let span = request_span();
        span.record("server.address", url.host_str());
        span.record("server.port", url.port_or_known_default().map(i64::from));
        let headers = self
            .headers
            .fill(key, captures, params.headers, &self.secrets)
            .map_err(refused)?;
        let body = match self.spec.verb.body() {
            Some(body) => body.fill(key, captures, &self.secrets).map_err(refused)?,
            None => Bytes::new(),
        };
        let method = self.spec.verb.method();
        // Only GET can be revalidated. For other methods, a matching validator gives 412 instead of
        // 304 (RFC 9110 §13.2.2).
        let source = (method == Method::GET).then(|| self.source(url.as_str()));
        // The source hash is stored, so secrets go into the URL only after it is computed.
        let has_secret = template.secrets().next().is_some();
        if has_secret {
            url = template
                .fill_with(key, captures, Some(&self.secrets))
                .map_err(refused)?;
        }
        let request = OriginRequest {
            method,
            url,
            raw_target: None,
            tunnel: None,
            headers,
            body,
        };
        self.follow(request, source, known, has_secret).await
    }

    /// Hashes everything that determines the value. Validators obtained under another hash are not
    /// used. Headers contribute their templates, so the hash covers no secret.
    fn source(&self, url: &str) -> u64 {
        xxh3_64_with_seed(url.as_bytes(), self.config_hash)
    }

    /// Sends the request and follows redirects. Once a chain leaves the configured origin, it never
    /// gets the configured headers back: a third party must not choose the path of a request that
    /// carries the upstream's credentials.
    ///
    /// `known` goes only to the URL that sent it (RFC 9110 §8.8.1).
    async fn follow(
        &self,
        mut request: OriginRequest,
        mut source: Option<u64>,
        known: Option<&Validators>,
        url_has_secret: bool,
    ) -> FetchResult {
        let mut limit = RedirectLimit::default();
        let configured = request.url.clone();
        let (mut policy, mut is_at_home) = (AddressPolicy::Configured, true);
        for _ in 0..=REDIRECTS_MAX {
            let auth = self.auth.as_ref().filter(|_| is_at_home);
            let known = known.filter(|known| Some(known.source) == source);
            let exchange = self.exchange(&self.client, &request, &policy, auth, known);
            let exchange = Box::pin(exchange).await?;
            let (response, connection) = &exchange.answered;
            let status = response.status();
            if !response::is_redirect(status) {
                let code = i64::from(status.as_u16());
                request_span().record("http.response.status_code", code);
                return Box::pin(self.read_value(exchange, source, limit)).await;
            }
            // A redirect's target is not covered by the signature.
            if self.auth.as_ref().is_some_and(Auth::wants_signed) {
                return Err(bad_redirect("`hawk.verify` allows no redirects"));
            }
            let (mut caching, received) =
                freshness::parse_with_directives(response.headers(), exchange.times);
            caching.age = caching
                .age
                .max(apparent_age(&received, exchange.times.requested_ms));
            freshness::add_redirect(&mut limit, status, &caching);
            let hosts = &self.spec.redirects;
            let next = request
                .redirect_to_virtual_host(response.headers())
                .or_else(|| redirect::target(&configured, &request.url, response.headers(), hosts))
                .ok_or_else(|| bad_redirect(REDIRECT_NOT_ALLOWED))?;
            if let AddressPolicy::Configured = policy {
                let address = connection.address;
                policy = AddressPolicy::Redirected {
                    configured: address
                        .map_or(AddressClass::Other, |own| AddressClass::of(own.ip())),
                    own: self.own_listeners.clone(),
                    home: Origin::of(&configured),
                };
            }
            self.client.drain(exchange.answered).await;
            is_at_home &= next.origin() == configured.origin();
            // The target's query may repeat the secret, which no stored hash may cover.
            let is_hashable = !url_has_secret || next.query().is_none();
            source = (source.is_some() && is_hashable).then(|| self.source(next.as_str()));
            request = request
                .redirected(status, next)
                .ok_or_else(|| bad_redirect("it would send the request body to another origin"))?;
        }
        Err(bad_redirect("too many redirects"))
    }

    /// Sends one request, conditionally if `known` is set. A 304 that is about another response
    /// says nothing of the stored one, so the request is then repeated in full.
    async fn exchange(
        &self,
        client: &Client,
        request: &OriginRequest,
        policy: &AddressPolicy,
        auth: Option<&Auth>,
        mut known: Option<&Validators>,
    ) -> Result<Exchange, FetchFailed> {
        loop {
            let mut sent = Cow::Borrowed(request);
            if let Some(known) = known {
                freshness::make_conditional(known, &mut sent.to_mut().headers);
            }
            let requested_ms = self.clock.wall_ms();
            let (answered, proof) =
                Box::pin(Self::send_authorized(client, &mut sent, policy, auth)).await?;
            let times = ResponseTimes {
                requested_ms,
                received_ms: self.clock.wall_ms(),
            };
            let is_about_another = answered.0.status() == StatusCode::NOT_MODIFIED
                && known.is_some_and(|known| !freshness::confirms(known, answered.0.headers()));
            if !is_about_another {
                return Ok(Exchange {
                    answered,
                    proof,
                    is_conditional: known.is_some(),
                    times,
                });
            }
            client.drain(answered).await;
            known = None;
        }
    }

    /// Sends one request. If the origin rejects its credentials, retries once with new ones.
    async fn send_authorized(
        client: &Client,
        request: &mut Cow<'_, OriginRequest>,
        policy: &AddressPolicy,
        auth: Option<&Auth>,
    ) -> Result<(OpenResponse, Option<Credentials>), FetchFailed> {
        let Some(auth) = auth else {
            return Ok((client.send(request, policy).await?, None));
        };
        let request = request.to_mut();
        let proof = auth.authorize(request).await?;
        let answered = client.send(request, policy).await?;
        let response = &answered.0;
        if !matches!(
            response.status(),
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN
        ) {
            return Ok((answered, Some(proof)));
        }
        let another =
            Box::pin(auth.reauthorize(&proof, response.status(), response.headers(), request))
                .await;
        let Some(another) = another else {
            return Ok((answered, Some(proof)));
        };
        client.drain(answered).await;
        let answered = client.send(request, policy).await?;
        if let (Credentials::Token(token), StatusCode::FORBIDDEN) = (&another, answered.0.status())
        {
            token.mark_forbidden_when_new();
        }
        Ok((answered, Some(another)))
    }

    /// Validates the response, reads its body and extracts the value.
    async fn read_value(
        &self,
        last: Exchange,
        source: Option<u64>,
        limit: RedirectLimit,
    ) -> FetchResult {
        let Exchange {
            answered: (response, connection),
            proof,
            is_conditional,
            times,
        } = last;
        let check = || {
            let checked = proof.map_or(Ok(None), |proof| proof.check(response.headers()));
            checked.map_err(|class| failure(class, BAD_SIGNATURE))
        };
        let (caching, directives) = freshness::parse_with_directives(response.headers(), times);
        let directives = Some(Directives {
            redirect_limit: Some(limit),
            ..directives
        });
        let validators =
            source.and_then(|source| freshness::validators(response.headers(), times, source));
        let fetched = |content| Fetched {
            content,
            said: caching,
            http_directives: directives,
            validators,
        };
        if is_conditional && response.status() == StatusCode::NOT_MODIFIED {
            check()?;
            self.client.drain((response, connection)).await;
            return Ok(fetched(Content::Unchanged));
        }
        let body_info = match response::check_head(&response, &self.spec, &self.clock) {
            Ok(body_info) => body_info,
            Err(failed) => {
                self.client.drain((response, connection)).await;
                return Err(failed);
            }
        };
        let signed = check()?;
        let BodyInfo {
            content_type,
            coding,
            body_bytes,
            is_close_delimited,
        } = body_info;
        let bytes_max = self.spec.bounds.max_body_bytes;
        // Reserve the declared length, or else the limit, plus space for the decompressed body.
        let mut reserve_bytes = body_bytes.unwrap_or(bytes_max);
        if coding != Coding::Identity {
            reserve_bytes += bytes_max;
        }
        let is_json = self.spec.pointer.is_some()
            || !self.spec.select.is_empty()
            || body::is_json(&content_type);
        let allows_abrupt_end = is_close_delimited && (is_json || coding != Coding::Identity);
        let read = self.client.read(
            response.into_body(),
            bytes_max,
            reserve_bytes,
            allows_abrupt_end,
        );
        let (body, mut held) = read.await?;
        if is_close_delimited && coding != Coding::Identity && body.is_empty() {
            let cause = "the connection closed before the compressed body began";
            return Err(failure(FailureClass::Incomplete, cause));
        }
        self.client.keep(connection);
        let mut work_bytes = body.len() as u64;
        if coding != Coding::Identity {
            work_bytes = bytes_max;
            if held.is_none() {
                held = self.client.budget.reserve(bytes_max).await;
            }
        }
        let spec = self.spec.clone();
        let work = move || -> Result<Value, (FailureClass, Cow<'static, str>)> {
            let _held = held;
            let body = coding
                .decode(body, bytes_max)
                .map_err(|class| match class {
                    FailureClass::TooLarge => (
                        class,
                        Cow::from("the decompressed body exceeds max_body_bytes"),
                    ),
                    _ => (
                        class,
                        Cow::from("the compressed body is truncated or corrupt"),
                    ),
                })?;
            if let Some(signed) = signed {
                signed
                    .check(&body)
                    .map_err(|class| (class, Cow::from(BAD_SIGNATURE)))?;
            }
            // JSON is often served with another content type, or none.
            if is_close_delimited && !is_json && body::is_truncated_json(&body) {
                return Err((
                    FailureClass::Incomplete,
                    "the connection closed in the middle of a JSON body".into(),
                ));
            }
            if let Some(cause) = reported::error(&spec, &body) {
                return Err((FailureClass::Malformed, cause.into()));
            }
            let value = match &spec.pointer {
                Some(pointer) => body::value_at(pointer, body, &spec.select),
                None => body::value(body, content_type, &spec.select),
            };
            value.map_err(|class| match class {
                FailureClass::MissingField => {
                    (class, "a field in `pointer` or `select` is missing".into())
                }
                _ => (
                    class,
                    "the body is truncated or not the expected JSON".into(),
                ),
            })
        };
        match self.workers.run(work_bytes, work).await {
            Ok(Ok(value)) => Ok(fetched(Content::Value(value))),
            Ok(Err((class, cause))) => Err(failure(class, cause)),
            Err(error) => {
                tracing::error!(%error, upstream = self.name,
                    "cannot process a response body"
                );
                Err(FailureClass::Malformed.into())
            }
        }
    }
}

impl Source for Http {
    fn fetch<'a>(&'a self, params: FetchParams<'a>) -> BoxFuture<'a, FetchResult> {
        Box::pin(async move {
            let fetched = self
                .with_failover(self.auth.as_ref(), |place| {
                    self.fetch_url(&self.spec.endpoints[place].url, &params)
                })
                .await;
            if let Err(failed) = &fetched {
                let span = request_span();
                span.record("error.type", field::display(failed));
                span.record("otel.status_code", "ERROR");
            }
            fetched
        })
    }

    fn cut_backoff_short(&self) {
        if let Some(Auth::TokenSource(tokens)) = &self.auth {
            tokens.cut_backoff_short();
        }
    }

    /// Follows OpenTelemetry's HTTP conventions, but omits the path and query, which contain the key.
    fn span(&self, upstream: &str) -> Span {
        let method = self.spec.verb.method();
        tracing::info_span!(
            "upstream.fetch",
            otel.name = method.as_str(),
            otel.kind = "client",
            otel.status_code = field::Empty,
            http.request.method = method.as_str(),
            http.response.status_code = field::Empty,
            server.address = field::Empty,
            server.port = field::Empty,
            "error.type" = field::Empty,
            holdfast.upstream = upstream,
        )
    }
}

/// Returns whether the server or a gateway is unavailable, so that another URL may succeed.
fn should_fail_over(failed: FetchFailed) -> bool {
    match failed.class {
        FailureClass::Connect | FailureClass::Timeout | FailureClass::Incomplete => true,
        FailureClass::Status => failed.status >= 500,
        _ => false,
    }
}

fn refused(reason: Refused) -> FetchFailed {
    tracing::debug!(%reason, "fetch refused");
    failure(FailureClass::Refused, reason)
}

fn bad_redirect(reason: &str) -> FetchFailed {
    failure(
        FailureClass::Redirect,
        format!("redirect not followed: {reason}"),
    )
}

fn failure(class: FailureClass, cause: impl std::fmt::Display) -> FetchFailed {
    FetchFailed::from(class).because(cause)
}
