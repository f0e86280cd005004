//! The upstream `http`: one request, followed through redirects, its answer read whole or not at all.
//!
//! ```text
//! fetch ─► headers, body ─► client ─┬─► pool ─► connection      answer ─► read ─► coding ─► body
//!                             ▲     └─► dial ─► connection         │
//!                   ▲         └─────────── redirect ◄──────────────┘
//!                 auth
//! ```
//! Promises one total timeout over everything; a body bounded while it streams; nothing taken from
//! the environment (no proxy, no netrc, no cookies); and that no header of the configuration ever
//! reaches another scheme, host or port than the templates'. Must never know what a fetch is for.

pub mod auth;
mod response;

mod client;
mod connection;
pub(super) mod dial;
mod freshness;
mod headers;
mod origin;
mod pool;
mod proxy;
mod redirect;
mod request;
mod spec;

#[cfg(test)]
mod tests;

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use bytes::Bytes;
use futures::future::BoxFuture;
use holdfast_proto::v1::FailureClass;
use holdfast_raft::{Clock, task::request_span};
use http::{Method, StatusCode};
use tracing::{Span, field};
use url::Url;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

pub(crate) use self::headers::is_valid_host;
use self::{
    auth::{Auth, Proof},
    client::{Answered, Client},
    dial::Dialer,
    headers::Headers,
    origin::Origin,
    proxy::Proxy,
    redirect::{Network, Reach},
    request::Asked,
    response::Wanted,
};
pub use self::{
    redirect::OwnListeners,
    spec::{HttpSpec, Unframed, Verb},
};
pub use super::tls::Tls;
use super::{
    Content, FetchFailed, FetchResult, Fetched, Parts, Question, Source, bodies::Workers, body,
    coding::Coding,
};
use crate::upstream::{
    secret::Secrets,
    template::{BodyTemplate, Refused, UrlTemplate},
};

/// Redirects followed by one fetch.
const REDIRECTS_MAX: usize = 5;
/// A url that was down is asked last for so long.
const DOWN_FOR_MS: u64 = 10_000;
const REDIRECT_NOT_ALLOWED: &str = "Location is invalid, leaves https, or changes the host or scheme without an entry in `redirects`";
const BAD_SIGNATURE: &str = "the response's Hawk signature is missing or wrong";

/// One http upstream, with its own connections.
#[derive(Debug)]
pub struct Http {
    name: String,
    spec: Arc<HttpSpec>,
    headers: Headers,
    auth: Option<Auth>,
    /// Of what each request asks with, beside its url.
    asked_with: u64,
    secrets: Arc<Secrets>,
    client: Client,
    workers: Workers,
    own_listeners: OwnListeners,
    /// Until when each url counts as down, by the monotonic clock in ms.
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

/// One answer that has begun.
struct Begun {
    answered: Answered,
    /// What it was asked with, where that has to be proven.
    proof: Option<Proof>,
    is_conditional: bool,
}

impl Http {
    pub fn new(spec: HttpSpec, parts: Parts<'_>) -> Result<Self, InvalidHttp> {
        let Parts {
            name,
            limits,
            secrets,
            shared,
        } = parts;
        let headers = Headers::check(&spec.headers, secrets)?;
        if let Some(unknown) = spec.verb.body().and_then(|body| undeclared(body, secrets)) {
            return Err(InvalidHttp::NoSuchSecret(unknown.to_owned()));
        }
        for name in spec.urls.iter().flat_map(UrlTemplate::secrets) {
            auth::secret(name, secrets)?;
        }
        if let Some(field) = headers::repeated(spec.select.iter()) {
            return Err(InvalidHttp::RepeatedField(field.clone()));
        }
        let (clock, bounds) = (&shared.clock, spec.bounds);
        let tls = spec.tls.client(&shared.system_roots)?;
        let anonymous = spec.tls.anonymous().client(&shared.system_roots)?;
        let dialer = Dialer::new(tls, bounds.connect_timeout, clock.clone());
        let dialer = dialer.anonymous_elsewhere(anonymous);
        let dialer = dialer.through(spec.socket.clone());
        let dialer = dialer.with_proxy(Proxy::of(&spec, secrets)?);
        let HttpSpec {
            headers: sent,
            auth,
            pointer,
            select,
            ..
        } = &spec;
        let asked_with = format!("{sent:?} {auth:?} {select:?} {pointer:?}");
        let auth = auth.as_ref().map(|auth| Auth::new(auth, &spec, parts));
        Ok(Self {
            name: name.to_owned(),
            auth: auth.transpose()?,
            asked_with: xxh3_64(asked_with.as_bytes()),
            headers,
            secrets: secrets.clone(),
            // One connection for each call that may run at once.
            client: Client::new(name, dialer, limits.max_concurrent, clock),
            workers: shared.workers.clone(),
            own_listeners: shared.own_listeners.clone(),
            down_until: spec.urls.iter().map(|_| AtomicU64::new(0)).collect(),
            clock: clock.clone(),
            spec: Arc::new(spec),
        })
    }

    /// One url after the other until one answers, those that were down lately last. Each has its share of
    /// the time that is left.
    async fn ask_in_order(&self, question: &Question<'_>) -> FetchResult {
        let deadline = self.clock.deadline(self.spec.bounds.fetch_timeout);
        if let Some(auth) = &self.auth {
            // Before any url is asked, so that none counts as down because an issuer is.
            let ready = tokio::time::timeout(deadline.left(), Box::pin(auth.ready())).await;
            ready.map_err(|_| {
                failure(
                    FailureClass::Timeout,
                    "the token issuer did not respond in time",
                )
            })??;
        }
        let now = self.clock.monotonic_ms();
        let is_down = |place: &usize| self.down_until[*place].load(Ordering::Relaxed) > now;
        let mut places: Vec<usize> = (0..self.spec.urls.len()).collect();
        places.sort_by_key(is_down);
        let mut answer = Err(FailureClass::Refused.into());
        for (asked, &place) in places.iter().enumerate() {
            let share = deadline.left() / u32::try_from(places.len() - asked).unwrap_or(u32::MAX);
            let fetch = Box::pin(self.ask_at(&self.spec.urls[place], question));
            let fetched = tokio::time::timeout(share, fetch).await;
            answer = fetched.unwrap_or(Err(FailureClass::Timeout.into()));
            match &answer {
                Err(failed) if may_be_had_elsewhere(*failed) => {
                    let until = self.clock.monotonic_ms() + DOWN_FOR_MS;
                    self.down_until[place].store(until, Ordering::Relaxed);
                    tracing::debug!(upstream = self.name, place, %failed, "an upstream URL is unavailable");
                }
                _ => break,
            }
        }
        answer
    }

    async fn ask_at(&self, template: &UrlTemplate, question: &Question<'_>) -> FetchResult {
        let &Question {
            key,
            captures,
            headers: extra_headers,
            known,
            is_waited_for: _,
        } = question;
        let mut url = template.fill(key, captures).map_err(refused)?;
        let span = request_span();
        span.record("server.address", url.host_str());
        span.record("server.port", url.port_or_known_default().map(i64::from));
        let mut headers = self
            .headers
            .fill(key, captures, extra_headers, &self.secrets)
            .map_err(refused)?;
        let body = match self.spec.verb.body() {
            Some(body) => body.fill(key, captures, &self.secrets).map_err(refused)?,
            None => Bytes::new(),
        };
        let method = self.spec.verb.method();
        // Only of what a GET brings can be asked whether it is the same: to another method an origin
        // answers then that it refuses (RFC 9110 §13.2.2).
        let source = (method == Method::GET).then(|| self.source(&url));
        if let Some(known) = known.filter(|known| Some(known.source) == source) {
            freshness::ask_whether(known, &mut headers);
        }
        // The source hash is stored, so secrets go into the URL only after it is computed.
        if template.secrets().next().is_some() {
            url = template
                .fill_with(key, captures, Some(&self.secrets))
                .map_err(refused)?;
        }
        let asked = Asked {
            method,
            url,
            headers,
            body,
        };
        self.follow(asked, source).await
    }

    /// Of all that decides what a value is: validators of one that was asked for otherwise say
    /// nothing. Headers count by their templates, so that no secret is in it.
    fn source(&self, url: &Url) -> u64 {
        xxh3_64_with_seed(url.as_str().as_bytes(), self.asked_with)
    }

    /// Follows redirects. The headers stay with the template's own origin, and a chain that left it
    /// gets them never again: who sends us back chooses the path, and must not choose it for a
    /// request with our credentials.
    async fn follow(&self, mut asked: Asked, source: Option<u64>) -> FetchResult {
        let configured = asked.url.clone();
        let (mut reach, mut is_at_home) = (Reach::Configured, true);
        for _ in 0..=REDIRECTS_MAX {
            let auth = self.auth.as_ref().filter(|_| is_at_home);
            let (answered, proof) = Box::pin(self.ask(&mut asked, &reach, auth)).await?;
            let (answer, connection) = &answered;
            let status = answer.status();
            if !response::is_redirect(status) {
                let code = i64::from(status.as_u16());
                request_span().record("http.response.status_code", code);
                let begun = Begun {
                    answered,
                    proof,
                    is_conditional: freshness::is_conditional(&asked.headers),
                };
                return Box::pin(self.take(begun, source)).await;
            }
            // Where it leads nobody has signed.
            if self.auth.as_ref().is_some_and(Auth::wants_signed) {
                return Err(bad_redirect("`hawk.verify` allows no redirects"));
            }
            let hosts = &self.spec.redirects;
            let next = asked
                .redirect_to_virtual_host(answer.headers())
                .or_else(|| redirect::target(&configured, &asked.url, answer.headers(), hosts))
                .ok_or_else(|| bad_redirect(REDIRECT_NOT_ALLOWED))?;
            if let Reach::Configured = reach {
                let address = connection.address;
                reach = Reach::Redirected {
                    configured: address.map_or(Network::Elsewhere, |own| Network::of(own.ip())),
                    own: self.own_listeners.clone(),
                    home: Origin::of(&configured),
                };
            }
            self.client.drain(answered).await;
            is_at_home &= next.origin() == configured.origin();
            asked = asked
                .redirected(status, next)
                .ok_or_else(|| bad_redirect("it would send the request body to another origin"))?;
        }
        Err(bad_redirect("too many redirects"))
    }

    /// One request and the head of its answer. Where the origin refuses what proves who asks, it is
    /// asked again with another proof, once.
    async fn ask(
        &self,
        asked: &mut Asked,
        reach: &Reach,
        auth: Option<&Auth>,
    ) -> Result<(Answered, Option<Proof>), FetchFailed> {
        let Some(auth) = auth else {
            return Ok((self.client.send(asked, reach).await?, None));
        };
        let proof = auth.prove(asked).await?;
        let answered = self.client.send(asked, reach).await?;
        let answer = &answered.0;
        if !matches!(
            answer.status(),
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN
        ) {
            return Ok((answered, Some(proof)));
        }
        let another =
            Box::pin(auth.prove_anew(&proof, answer.status(), answer.headers(), asked)).await;
        let Some(another) = another else {
            return Ok((answered, Some(proof)));
        };
        self.client.drain(answered).await;
        let answered = self.client.send(asked, reach).await?;
        if let (Proof::Token(token), StatusCode::FORBIDDEN) = (&another, answered.0.status()) {
            token.mark_forbidden_when_new();
        }
        Ok((answered, Some(another)))
    }

    /// The value that an answer holds, if it is wanted and whole.
    async fn take(&self, begun: Begun, source: Option<u64>) -> FetchResult {
        let Begun {
            answered: (answer, connection),
            proof,
            is_conditional,
        } = begun;
        let check = || {
            let checked = proof.map_or(Ok(None), |proof| proof.check(answer.headers()));
            checked.map_err(|class| failure(class, BAD_SIGNATURE))
        };
        let said = freshness::said(answer.headers());
        let directives = Some(freshness::cache_directives(answer.headers()));
        let validators = source.and_then(|source| freshness::validators(answer.headers(), source));
        if is_conditional && answer.status() == StatusCode::NOT_MODIFIED {
            check()?;
            self.client.drain((answer, connection)).await;
            return Ok((
                Fetched {
                    content: Content::Unchanged,
                    said,
                    validators,
                },
                directives,
            ));
        }
        let wanted = match response::judge(&answer, &self.spec) {
            Ok(wanted) => wanted,
            Err(failed) => {
                self.client.drain((answer, connection)).await;
                return Err(failed);
            }
        };
        let signed = check()?;
        let Wanted {
            content_type,
            coding,
            body_bytes,
            is_close_delimited,
        } = wanted;
        let bytes_max = self.spec.bounds.max_body_bytes;
        // For what is declared, else for the most there may be, and for what that may unpack to.
        let mut room_bytes = body_bytes.unwrap_or(bytes_max);
        if coding != Coding::Identity {
            room_bytes += bytes_max;
        }
        let is_json = self.spec.pointer.is_some()
            || !self.spec.select.is_empty()
            || body::is_json(&content_type);
        let allows_abrupt_end = is_close_delimited && (is_json || coding != Coding::Identity);
        let read = self
            .client
            .read(answer.into_body(), bytes_max, room_bytes, allows_abrupt_end);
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
                held = self.client.room.hold(bytes_max).await;
            }
        }
        let spec = self.spec.clone();
        let work = move || {
            let _held = held;
            let body = coding
                .decode(body, bytes_max)
                .map_err(|class| match class {
                    FailureClass::TooLarge => {
                        (class, "the decompressed body exceeds max_body_bytes")
                    }
                    _ => (class, "the compressed body is truncated or corrupt"),
                })?;
            if let Some(signed) = signed {
                signed
                    .check(&body)
                    .map_err(|class| (class, BAD_SIGNATURE))?;
            }
            // JSON is often served with another content type, or none.
            if is_close_delimited && !is_json && body::is_truncated_json(&body) {
                return Err((
                    FailureClass::Incomplete,
                    "the connection closed in the middle of a JSON body",
                ));
            }
            let value = match &spec.pointer {
                Some(pointer) => body::value_at(pointer, body, &spec.select),
                None => body::value(body, content_type, &spec.select),
            };
            value.map_err(|class| match class {
                FailureClass::MissingField => {
                    (class, "a field in `pointer` or `select` is missing")
                }
                _ => (class, "the body is truncated or not the expected JSON"),
            })
        };
        match self.workers.run(work_bytes, work).await {
            Ok(worked) => Ok((
                Fetched {
                    content: Content::Value(
                        worked.map_err(|(class, cause)| failure(class, cause))?,
                    ),
                    said,
                    validators,
                },
                directives,
            )),
            Err(error) => {
                tracing::error!(%error, upstream = self.name, "cannot process a response body");
                Err(FailureClass::Malformed.into())
            }
        }
    }
}

impl Source for Http {
    fn fetch<'a>(&'a self, question: Question<'a>) -> BoxFuture<'a, Result<Fetched, FetchFailed>> {
        Box::pin(async move { Ok(self.fetch_with_directives(question).await?.0) })
    }

    fn fetch_with_directives<'a>(&'a self, question: Question<'a>) -> BoxFuture<'a, FetchResult> {
        Box::pin(async move {
            let fetched = self.ask_in_order(&question).await;
            if let Err(failed) = &fetched {
                let span = request_span();
                span.record("error.type", field::display(failed));
                span.record("otel.status_code", "ERROR");
            }
            fetched
        })
    }

    fn cut_backoff_short(&self) {
        if let Some(Auth::Tokens(tokens)) = &self.auth {
            tokens.cut_backoff_short();
        }
    }

    /// By OpenTelemetry's conventions for HTTP, but for the path and the query, which have a key in
    /// them.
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

fn undeclared<'t>(body: &'t BodyTemplate, secrets: &Secrets) -> Option<&'t str> {
    body.secrets().find(|name| secrets.get(name).is_none())
}

/// Nobody answers, or something in front of who should.
fn may_be_had_elsewhere(failed: FetchFailed) -> bool {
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
