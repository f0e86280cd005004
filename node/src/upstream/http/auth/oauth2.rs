//! The OAuth 2 client credentials flow (RFC 6749 §4.4): obtains, caches and renews bearer tokens.
//!
//! ```text
//! requested          renew_at                           expires_at
//!     |--- in use ------|--- in use, renewing in background ---|--- fetches wait for a new token
//! ```
//! At most one token request is in flight, and failures cause a backoff. Tokens never appear in
//! formatted output.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use holdfast_proto::v1::FailureClass;
use holdfast_raft::Clock;
use http::{
    Method, StatusCode,
    header::{self, HeaderMap, HeaderValue},
};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use url::{
    Url,
    form_urlencoded::{self, Serializer, byte_serialize},
};

use super::{
    secret,
    token_response::{self, Grant},
};
use crate::upstream::{
    FetchFailed, Parts, body, cause,
    http::{
        HttpSpec, InvalidHttp,
        client::{Client, OpenResponse},
        dial::Dialer,
        failure, headers,
        proxy::Proxy,
        redirect::AddressPolicy,
        request::OriginRequest,
        response,
    },
};

/// The fraction of a token's lifetime after which it is renewed.
const RENEW_AT: f64 = 0.8;
/// Minimum token lifetime. Without it, every request might need its own token.
const LIFE_MIN: Duration = Duration::from_secs(1);
/// A rejected token younger than this is assumed not to have expired, and is not renewed.
const RENEWAL_AGE_MIN: Duration = Duration::from_secs(10);
/// How long 403 responses cause no renewal once a renewal has failed to cure one. Otherwise a single
/// forbidden key would use up the issuer's token quota.
const FORBIDDEN_RENEWAL_PAUSE: Duration = Duration::from_secs(600);
/// How long to wait for the body of an error response, which only adds detail.
const ERROR_BODY_TIMEOUT: Duration = Duration::from_millis(500);
/// Backoff after a failure. It doubles with each further failure.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(60);
const ANSWER_BYTES_MAX: u64 = 64 << 10;

/// The configuration of OAuth 2 authentication.
#[derive(Debug, Clone)]
pub struct OAuth2 {
    pub token_url: Url,
    pub client_id: String,
    /// The name of a secret. Empty if the client certificate alone authenticates (RFC 8705 §2).
    pub client_secret: String,
    pub secret_in: SecretIn,
    pub scope: Option<String>,
    pub audience: Option<String>,
}

/// Where the token request carries the client credentials (RFC 6749 §2.3.1).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SecretIn {
    /// HTTP Basic authentication, which every issuer should support.
    Header,
    Body,
}

pub(in crate::upstream::http) struct TokenSource {
    /// The upstream's name.
    name: String,
    /// The token request, which never changes.
    request: OriginRequest,
    client: Client,
    timeout: Duration,
    kept: Mutex<TokenCache>,
    /// Held during a token request. Other fetches wait for its result.
    turn: Arc<Semaphore>,
    clock: Clock,
}

#[derive(Default)]
struct TokenCache {
    token: Option<Arc<Token>>,
    /// A token that the origin rejected, possibly for only one resource. It is used again if renewal fails.
    refused: Option<Arc<Token>>,
    /// Failures since the last token was issued.
    failures: u32,
    /// The last failure, and the end of its backoff.
    failed: Option<(FetchFailed, Duration)>,
    /// When `failed` was recorded.
    failed_at: Duration,
    /// The explanation of `failed`.
    cause: String,
}

/// A cached access token. Times are on the monotonic clock.
pub(in crate::upstream::http) struct Token {
    pub(super) header: HeaderValue,
    given_at: Duration,
    renew_at: Duration,
    expires_at: Duration,
    was_forbidden_when_new: AtomicBool,
}

impl OAuth2 {
    /// Adds a `resource` parameter to token requests (RFC 8707).
    ///
    /// It is kept in the fragment of `token_url`, which is never sent, because a new field would
    /// break programs that build this struct with a literal.
    pub(crate) fn with_resource(mut self, resource: &str) -> Self {
        let earlier = self.token_url.fragment().unwrap_or_default().to_owned();
        let all = Serializer::new(earlier)
            .append_pair("resource", resource)
            .finish();
        self.token_url.set_fragment(Some(&all));
        self
    }

    fn resources(&self) -> form_urlencoded::Parse<'_> {
        form_urlencoded::parse(self.token_url.fragment().unwrap_or_default().as_bytes())
    }
}

impl Token {
    fn new(grant: Grant, now: Duration) -> Self {
        // A token without a stated lifetime is used until the origin rejects it.
        let life = grant.lifetime.unwrap_or(Duration::MAX).max(LIFE_MIN);
        Self {
            header: grant.authorization,
            given_at: now,
            renew_at: now.saturating_add(life.mul_f64(RENEW_AT)),
            expires_at: now.saturating_add(life),
            was_forbidden_when_new: AtomicBool::new(false),
        }
    }

    /// Records that a retry with this new token got a 403, so revocation was not the reason.
    pub(in crate::upstream::http) fn mark_forbidden_when_new(&self) {
        self.was_forbidden_when_new.store(true, Ordering::Relaxed);
    }

    /// Returns the age from which a response with `status` suggests that the token was revoked.
    fn suspect_after(&self, status: StatusCode) -> Duration {
        if status == StatusCode::FORBIDDEN && self.was_forbidden_when_new.load(Ordering::Relaxed) {
            FORBIDDEN_RENEWAL_PAUSE
        } else {
            RENEWAL_AGE_MIN
        }
    }
}

impl TokenSource {
    pub(super) fn new(
        auth: &OAuth2,
        spec: &HttpSpec,
        parts: Parts<'_>,
    ) -> Result<Self, InvalidHttp> {
        let (clock, bounds) = (&parts.shared.clock, spec.bounds);
        let tls = spec.tls.for_issuer(&parts.shared.system_roots);
        let tls = tls.client(&parts.shared.system_roots)?;
        let dialer = Dialer::new(tls, bounds.connect_timeout, clock.clone());
        let dialer = dialer.with_proxy(Proxy::of(spec, parts.secrets)?);
        let secret = match auth.client_secret.as_str() {
            "" if spec.tls.identity.is_some() => None,
            name => Some(secret(name, parts.secrets)?.expose_password()),
        };
        Ok(Self {
            name: parts.name.to_owned(),
            request: request(auth, secret)?,
            client: Client::new(parts.name, dialer, 1, parts.shared),
            // Leaves the other half for the fetch itself.
            timeout: bounds.fetch_timeout / 2,
            kept: Mutex::default(),
            turn: Arc::new(Semaphore::new(1)),
            clock: clock.clone(),
        })
    }

    /// Returns the cached token, or waits for a new one.
    pub(super) async fn get(self: &Arc<Self>) -> Result<Arc<Token>, FetchFailed> {
        if let Some(token) = self.kept() {
            if self.clock.monotonic() >= token.renew_at {
                self.renew_in_background();
            }
            return Ok(token);
        }
        // Never closed.
        let _turn = self.turn.acquire().await;
        match self.kept() {
            Some(token) => Ok(token),
            None => self.renew().await,
        }
    }

    /// Handles a rejected token and returns whether to retry. Evicts it unless it is too new or the
    /// issuer is in backoff.
    pub(super) fn on_rejected(&self, refused: &Arc<Token>, status: StatusCode) -> bool {
        let mut kept = self.kept.lock();
        let is_kept = kept
            .token
            .as_ref()
            .is_some_and(|own| Arc::ptr_eq(own, refused));
        if !is_kept {
            return true;
        }
        let now = self.clock.monotonic();
        let may_ask = kept.failed.is_none_or(|(_, until)| now >= until);
        let may_have_ended = now.saturating_sub(refused.given_at) >= refused.suspect_after(status);
        if may_have_ended && may_ask {
            kept.refused = kept.token.take();
        }
        may_have_ended && may_ask
    }

    /// Shortens the pause after a failure to its minimum, which still bounds a bulk refresh.
    pub(in crate::upstream::http) fn cut_backoff_short(&self) {
        let mut kept = self.kept.lock();
        let until = kept.failed_at + PAUSE_MIN;
        kept.failed = kept.failed.map(|(failed, _)| (failed, until));
    }

    fn kept(&self) -> Option<Arc<Token>> {
        let token = self.kept.lock().token.clone();
        token.filter(|token| self.clock.monotonic() < token.expires_at)
    }

    /// Renews in a task, bounded by the timeout, while the current token stays in use.
    fn renew_in_background(self: &Arc<Self>) {
        if let Ok(turn) = self.turn.clone().try_acquire_owned() {
            let tokens = self.clone();
            tokio::spawn(async move {
                _ = tokens.renew().await;
                drop(turn);
            });
        }
    }

    /// Requests a token, unless the issuer is in backoff. The caller must hold the renewal permit.
    async fn renew(&self) -> Result<Arc<Token>, FetchFailed> {
        let now = self.clock.monotonic();
        let failed = self.kept.lock().failed;
        if let Some((failed, _)) = failed.filter(|(_, until)| now < *until) {
            return Err(failed.because(&self.kept.lock().cause));
        }
        let (answered, causes) = cause::capture(async {
            let asked = tokio::time::timeout(self.timeout, Box::pin(self.ask(now))).await;
            asked.unwrap_or_else(|_| {
                Err(failure(
                    FailureClass::Timeout,
                    "no response within half of fetch_timeout",
                ))
            })
        })
        .await;
        let mut kept = self.kept.lock();
        match answered {
            Ok(token) => {
                let token = Arc::new(token);
                *kept = TokenCache {
                    token: Some(token.clone()),
                    ..TokenCache::default()
                };
                Ok(token)
            }
            Err(failed) => {
                kept.cause = format!("token issuer: {}", causes.of(&failed));
                tracing::warn!(
                    upstream = self.name,
                    cause = kept.cause,
                    "cannot get a token from the issuer"
                );
                let pause = PAUSE_MIN * 2_u32.pow(kept.failures.min(16));
                let asked_for = failed.retry_after.unwrap_or_default();
                let pause = pause.min(PAUSE_MAX).max(asked_for.min(10 * PAUSE_MAX));
                kept.failures += 1;
                if kept.token.is_none() {
                    kept.token = kept.refused.take();
                }
                kept.failed_at = self.clock.monotonic();
                kept.failed = Some((failed, kept.failed_at + pause));
                Err(failed.because(&kept.cause))
            }
        }
    }

    async fn ask(&self, now: Duration) -> Result<Token, FetchFailed> {
        let asked = self.client.send(&self.request, &AddressPolicy::Configured);
        let (answer, connection) = asked.await?;
        let status = answer.status();
        if !status.is_success() {
            let refused = refusal(status, answer.headers());
            let body =
                tokio::time::timeout(ERROR_BODY_TIMEOUT, self.read((answer, connection))).await;
            let body = body.ok().and_then(Result::ok).unwrap_or_default();
            return Err(refused.because(token_response::describe_error(status, &body)));
        }
        let body = self.read((answer, connection)).await?;
        let grant = Grant::parse(&body).map_err(|cause| failure(FailureClass::Malformed, cause))?;
        Ok(Token::new(grant, now))
    }

    async fn read(&self, (response, connection): OpenResponse) -> Result<Bytes, FetchFailed> {
        let coding = response::coding(response.headers())?;
        let allows_abrupt_end = response::is_close_delimited(&response);
        let read = self
            .client
            .read(response.into_body(), ANSWER_BYTES_MAX, 0, allows_abrupt_end)
            .await;
        let decoded = read.and_then(|(bytes, _)| Ok(coding.decode(bytes, ANSWER_BYTES_MAX)?));
        let decoded = decoded.map_err(|failed| match failed.class {
            FailureClass::TooLarge => {
                failed.because(format!("the response exceeds {ANSWER_BYTES_MAX} bytes"))
            }
            _ => failed,
        })?;
        self.client.keep(connection);
        Ok(body::strip_bom(decoded))
    }
}

impl fmt::Debug for TokenSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Tokens")
    }
}

fn request(auth: &OAuth2, secret: Option<&str>) -> Result<OriginRequest, InvalidHttp> {
    let mut headers = headers::plain();
    let form = HeaderValue::from_static("application/x-www-form-urlencoded");
    headers.insert(header::CONTENT_TYPE, form);
    let json = HeaderValue::from_static("application/json");
    headers.insert(header::ACCEPT, json);
    let mut body = Serializer::new(String::new());
    body.append_pair("grant_type", "client_credentials");
    for (name, value) in [("scope", &auth.scope), ("audience", &auth.audience)] {
        if let Some(value) = value {
            body.append_pair(name, value);
        }
    }
    body.extend_pairs(auth.resources());
    match (secret, auth.secret_in) {
        (None, _) => {
            body.append_pair("client_id", &auth.client_id);
        }
        (Some(secret), SecretIn::Header) => {
            let [id, secret] = [&auth.client_id, secret]
                .map(|text| byte_serialize(text.as_bytes()).collect::<String>());
            let basic = format!("Basic {}", STANDARD.encode(format!("{id}:{secret}")));
            let mut basic = HeaderValue::from_str(&basic)
                .map_err(|_| InvalidHttp::UnfitSecret(auth.client_secret.clone()))?;
            basic.set_sensitive(true);
            headers.insert(header::AUTHORIZATION, basic);
        }
        (Some(secret), SecretIn::Body) => {
            body.append_pair("client_id", &auth.client_id);
            body.append_pair("client_secret", secret);
        }
    }
    Ok(OriginRequest {
        method: Method::POST,
        url: auth.token_url.clone(),
        headers,
        body: body.finish().into(),
    })
}

/// Converts an issuer's error status into a fetch failure. Permanent errors become 401, so that an
/// issuer's 404 is not mistaken for a missing key.
fn refusal(status: StatusCode, headers: &HeaderMap) -> FetchFailed {
    let is_for_now = status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS;
    let shown = if is_for_now {
        status
    } else {
        StatusCode::UNAUTHORIZED
    };
    let retry_after = response::retry_after(status, headers);
    FetchFailed::from_status(shown.as_u16().into(), retry_after)
}
