//! The OAuth 2 client credentials flow (RFC 6749 §4.4): obtains, caches and renews bearer tokens.
//!
//! ```text
//! requested            due                                expired
//!     |--- in use ------|--- in use, renewing in background ---|--- fetches wait for a new token
//! ```
//! At most one token request is in flight, and failures cause a backoff. A new token comes from
//! another node if possible: see `exchange`. Tokens never appear in formatted output.

use std::{fmt, sync::Arc, time::Duration};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use holdfast_proto::{peer::ShareTokenRequest, v1::FailureClass};
use holdfast_runtime::clock::Clock;
use http::{
    Method, StatusCode,
    header::{self, HeaderMap, HeaderValue},
};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use url::form_urlencoded::{Serializer, byte_serialize};

use super::{
    exchange::{TokenExchange, TokenPeers},
    issuer_client,
    token::{Token, TokenKey},
    token_response::{self, Grant},
};
use crate::{
    FetchFailed, Parts, body, cause,
    http::{
        HttpSpec, InvalidHttp,
        client::{Client, OpenResponse},
        failure,
        headers::{self, secret},
        redirect::AddressPolicy,
        request::OriginRequest,
        response,
        spec::auth::{OAuth2, SecretIn},
    },
};

/// The longest wait for other nodes' tokens. A node that takes longer counts as frozen.
const POLL_TIMEOUT_MAX: Duration = Duration::from_secs(2);
/// Rejections of a young token cause at most one poll of the other nodes in this time.
const POLL_PAUSE: Duration = Duration::from_secs(1);
/// How long to wait for the body of an error response, which only adds detail.
const ERROR_BODY_TIMEOUT: Duration = Duration::from_millis(500);
/// Backoff after a failure. It doubles with each further failure.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(60);
const ANSWER_BYTES_MAX: u64 = 64 << 10;

pub(in crate::http) struct TokenSource {
    /// The upstream's name.
    name: String,
    /// The token request, which never changes.
    request: OriginRequest,
    client: Client,
    timeout: Duration,
    /// Shared, like `turn`, with this node's other sources that have the same credentials.
    cached: Arc<Mutex<TokenCache>>,
    /// Held during a token request. Other fetches wait for its result.
    turn: Arc<Semaphore>,
    pub(super) key: TokenKey,
    /// `None` if the token is not shared with other nodes.
    exchange: Option<Arc<TokenExchange>>,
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
    /// When the rejection of a young token may next cause a poll.
    next_poll_at: Duration,
}

impl TokenCache {
    /// Returns the last token, even if it has expired or was rejected.
    fn known(&self) -> Option<Arc<Token>> {
        self.token.as_ref().or(self.refused.as_ref()).cloned()
    }

    fn holds(&self, token: &Arc<Token>) -> bool {
        let own = self.token.as_ref();
        own.is_some_and(|own| Arc::ptr_eq(own, token))
    }
}

impl TokenSource {
    pub(super) fn new(
        auth: &OAuth2,
        spec: &HttpSpec,
        parts: Parts<'_>,
    ) -> Result<Arc<Self>, InvalidHttp> {
        let (clock, bounds) = (&parts.shared.clock, spec.bounds);
        let secret = match auth.client_secret.as_str() {
            "" if spec.tls.identity.is_some() => None,
            name => Some(secret(name, parts.secrets)?.expose_password()),
        };
        let request = request(auth, secret)?;
        let exchange = &parts.shared.tokens;
        let key = token_key(auth, &request, spec);
        let (cached, turn) = match exchange.find(&key.id) {
            Some(earlier) => {
                // The reload may have repaired what made the last request fail.
                earlier.cut_backoff_short();
                (earlier.cached.clone(), earlier.turn.clone())
            }
            None => (Arc::default(), Arc::new(Semaphore::new(1))),
        };
        let source = Arc::new(Self {
            name: parts.name.to_owned(),
            request,
            client: issuer_client(spec, parts)?,
            // Leaves the other half for the fetch itself.
            timeout: bounds.fetch_timeout / 2,
            cached,
            turn,
            key,
            exchange: auth.is_shared.then(|| exchange.clone()),
            clock: clock.clone(),
        });
        exchange.add(&source);
        Ok(source)
    }

    /// Returns the cached token, or waits for a new one.
    pub(super) async fn get(self: &Arc<Self>) -> Result<Arc<Token>, FetchFailed> {
        if let Some(token) = self.cached() {
            if token.is_due(self.clock.monotonic()) {
                self.renew_in_background();
            }
            return Ok(token);
        }
        // Never closed.
        let _turn = self.turn.acquire().await;
        match self.cached() {
            Some(token) => Ok(token),
            None => self.renew().await,
        }
    }

    /// Handles a rejected token and returns whether to retry. Evicts it unless it is too new or the
    /// issuer is in backoff. In that case, another node may still have replaced it.
    pub(super) async fn on_rejected(&self, refused: &Arc<Token>, status: StatusCode) -> bool {
        if self.evict(refused, status) {
            return true;
        }
        let Some(peers) = self.peers() else {
            return false;
        };
        let _turn = self.turn.acquire().await;
        let may_poll = {
            let cached = self.cached.lock();
            cached.holds(refused) && self.clock.monotonic() >= cached.next_poll_at
        };
        if may_poll {
            let newest = peers.poll(self.poll_timeout()).await.newest;
            let now = self.clock.monotonic();
            match newest.filter(|token| token.replaces(Some(&**refused), now)) {
                Some(token) => drop(self.keep(token)),
                None => self.cached.lock().next_poll_at = now + POLL_PAUSE,
            }
        }
        !self.cached.lock().holds(refused)
    }

    /// Returns the sealed token for another node, and obtains one first if the request says so.
    pub(super) async fn serve(&self, request: &ShareTokenRequest) -> Option<Bytes> {
        let token = if request.obtains {
            let replaced = self.key.open(&request.replaced, self.clock.monotonic());
            let _turn = self.turn.acquire().await;
            let now = self.clock.monotonic();
            let own = self
                .cached()
                .filter(|own| own.replaces(replaced.as_ref(), now));
            match own {
                Some(own) => own,
                None => self.renew_at_issuer().await.ok()?,
            }
        } else {
            self.cached()?
        };
        self.key.seal(&token, self.clock.monotonic())
    }

    /// Returns whether the rejected token is no longer in use.
    fn evict(&self, refused: &Arc<Token>, status: StatusCode) -> bool {
        let (mut cached, now) = (self.cached.lock(), self.clock.monotonic());
        let may_ask = cached.failed.is_none_or(|(_, until)| now >= until);
        if cached.holds(refused) && may_ask && refused.may_have_ended(status, now) {
            cached.refused = cached.token.take();
        }
        !cached.holds(refused)
    }

    /// Shortens the pause after a failure to its minimum, which still bounds a bulk refresh.
    pub(in crate::http) fn cut_backoff_short(&self) {
        let mut cached = self.cached.lock();
        let until = cached.failed_at + PAUSE_MIN;
        cached.failed = cached.failed.map(|(failed, _)| (failed, until));
    }

    fn cached(&self) -> Option<Arc<Token>> {
        let token = self.cached.lock().token.clone();
        token.filter(|token| !token.is_expired(self.clock.monotonic()))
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

    /// Gets a token from another node, or else from the issuer. The caller must hold `turn`.
    async fn renew(&self) -> Result<Arc<Token>, FetchFailed> {
        self.check_backoff()?;
        match Box::pin(self.ask_peers()).await {
            Some(token) => Ok(self.keep(token)),
            None => self.renew_at_issuer().await,
        }
    }

    /// Returns `None` if this node has to ask the issuer itself.
    async fn ask_peers(&self) -> Option<Token> {
        let peers = self.peers()?;
        let known = self.cached.lock().known();
        let poll = peers.poll(self.poll_timeout()).await;
        let now = self.clock.monotonic();
        let newest = poll
            .newest
            .filter(|token| token.replaces(known.as_deref(), now));
        if newest.is_some() {
            return newest;
        }
        peers
            .obtain(poll.obtainer?, known.as_deref(), self.timeout)
            .await
    }

    fn peers(&self) -> Option<TokenPeers<'_>> {
        self.exchange
            .as_ref()?
            .peers(&self.name, &self.key, &self.clock)
    }

    fn poll_timeout(&self) -> Duration {
        (self.timeout / 2).min(POLL_TIMEOUT_MAX)
    }

    fn keep(&self, token: Token) -> Arc<Token> {
        let token = Arc::new(token);
        *self.cached.lock() = TokenCache {
            token: Some(token.clone()),
            ..TokenCache::default()
        };
        token
    }

    /// Repeats the issuer's last failure while its backoff lasts.
    fn check_backoff(&self) -> Result<(), FetchFailed> {
        let cached = self.cached.lock();
        match cached.failed {
            Some((failed, until)) if self.clock.monotonic() < until => {
                Err(failed.because(&cached.cause))
            }
            _ => Ok(()),
        }
    }

    /// Requests a token, unless the issuer is in backoff. The caller must hold `turn`.
    async fn renew_at_issuer(&self) -> Result<Arc<Token>, FetchFailed> {
        self.check_backoff()?;
        let now = self.clock.monotonic();
        let (answered, causes) = cause::capture(async {
            let result = tokio::time::timeout(self.timeout, Box::pin(self.ask(now))).await;
            result.unwrap_or_else(|_| {
                Err(failure(
                    FailureClass::Timeout,
                    "no response within half of fetch_timeout",
                ))
            })
        })
        .await;
        match answered {
            Ok(token) => Ok(self.keep(token)),
            Err(failed) => {
                let mut cached = self.cached.lock();
                cached.cause = format!("token issuer: {}", causes.of(&failed));
                tracing::warn!(
                    upstream = self.name,
                    cause = cached.cause,
                    "cannot get a token from the issuer"
                );
                let pause = PAUSE_MIN * 2_u32.pow(cached.failures.min(16));
                let asked_for = failed.retry_after.unwrap_or_default();
                let pause = pause.min(PAUSE_MAX).max(asked_for.min(10 * PAUSE_MAX));
                cached.failures += 1;
                if cached.token.is_none() {
                    cached.token = cached.refused.take();
                }
                cached.failed_at = self.clock.monotonic();
                cached.failed = Some((failed, cached.failed_at + pause));
                Err(failed.because(&cached.cause))
            }
        }
    }

    async fn ask(&self, now: Duration) -> Result<Token, FetchFailed> {
        let sending = self.client.send(&self.request, &AddressPolicy::Configured);
        let (answer, connection) = sending.await?;
        let status = answer.status();
        if !status.is_success() {
            let refused = refusal(status, answer.headers(), &self.clock);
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

/// Derives the keys from the token request, and from the client certificate, to which a token may be
/// bound.
fn token_key(auth: &OAuth2, request: &OriginRequest, spec: &HttpSpec) -> TokenKey {
    // Nodes ask each other for a token by this key, so its inputs are part of the peer protocol.
    let mut options = Serializer::new(String::new());
    options.extend_pairs((!auth.is_shared).then_some(("unshared", "")));
    options.extend_pairs(auth.resources.iter().map(|resource| ("resource", resource)));
    let options = options.finish();
    let mut url = request.url.clone();
    url.set_fragment((!options.is_empty()).then_some(options.as_str()));
    let basic = request.headers.get(header::AUTHORIZATION);
    let private_key = spec.tls.identity.as_ref().map(|identity| identity.key());
    let chain = spec.tls.identity.as_ref().map(|identity| identity.chain());
    let leaf = chain.and_then(|chain| chain.first());
    TokenKey::new([
        url.as_str().as_bytes(),
        basic.map(HeaderValue::as_bytes).unwrap_or_default(),
        &request.body[..],
        leaf.map(|leaf| &leaf[..]).unwrap_or_default(),
        private_key
            .as_ref()
            .map(|key| key.secret_der())
            .unwrap_or_default(),
    ])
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
    body.extend_pairs(auth.resources.iter().map(|resource| ("resource", resource)));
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
        raw_target: None,
        tunnel: None,
        method: Method::POST,
        url: auth.token_url.clone(),
        headers,
        body: body.finish().into(),
    })
}

/// Converts an issuer's error status into a fetch failure. Permanent errors become 401, so that an
/// issuer's 404 is not mistaken for a missing key.
pub(super) fn refusal(status: StatusCode, headers: &HeaderMap, clock: &Clock) -> FetchFailed {
    let is_for_now = status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS;
    let shown = if is_for_now {
        status
    } else {
        StatusCode::UNAUTHORIZED
    };
    let retry_after = response::retry_after(status, headers, clock.wall_ms());
    FetchFailed::from_status(shown.as_u16().into(), retry_after)
}
