//! The settings of an HTTP proxy. The keys that begin with its name and a slash are its responses.

mod account;
mod dialects;
mod fingerprints;
mod lifetime;
mod patterns;
mod predictor;
mod reads;
mod secret_parameters;

use std::{net::SocketAddr, sync::Arc, time::Duration};

use holdfast_proto::{
    Key,
    limits::VALUE_BYTES_MAX,
    peer::Directives,
    timeline::{Millis, Phase},
};
use holdfast_raft::View;
use holdfast_upstream::{
    directives::ExplicitSettings,
    http::{
        Http,
        reverse::{
            CallerCredentials, Fallback, Identity, ProxyRequest, Restriction, StoredRequest,
            StoredResponse, is_copy, key, sessions, split_query,
        },
    },
};
use http::{HeaderName, StatusCode, header::COOKIE};

pub use self::{
    fingerprints::FingerprintSet,
    patterns::{BARE_NUMBER, NameSet, Patterns, is_bare_number},
    predictor::Disposition,
    reads::READ_BODY_BYTES_MAX,
};
use crate::{OriginHeaders, Policies, Policy, RetryAfterScope, directives::has_strict_ttl};

/// One entry of `proxies`.
#[derive(Debug, Clone)]
pub struct ProxySettings {
    pub name: Arc<str>,
    pub listen: SocketAddr,
    pub upstream: Arc<str>,
    pub limits: ExplicitLimits,
    /// The lifetime of a response that states none, if it is set. The proxy's policies already include it.
    pub default_ttl: Option<Duration>,
    pub allows_writes: bool,
    /// How long the origin may take to begin its response.
    pub response_timeout: Duration,
    /// How long a body may pause.
    pub idle_timeout: Duration,
    /// Request headers that hold a caller's credential, besides the usual ones.
    pub credential_headers: NameSet,
    /// The same for query parameters.
    pub credential_parameters: NameSet,
    /// Query parameters that are stored as they are, although their names suggest a secret.
    pub plain_parameters: NameSet,
    /// Whether a caller's credential is discarded, so that the origin gets the upstream's.
    pub replaces_credentials: bool,
    /// Request headers that select a response, besides those in `Vary` and the well-known ones.
    pub vary_headers: NameSet,
    /// Whether every other header does too, unless it is incidental or ignored.
    pub varies_by_all: bool,
    pub ignore_headers: NameSet,
    /// Headers to discard from the responses that may be cached, before they are judged.
    pub drop_headers: Vec<HeaderName>,
    pub fallback: Fallback,
    pub is_per_caller: bool,
    pub graphql: Patterns,
    pub post_reads: Patterns,
    pub ignore_parameters: Patterns,
    pub bypass: Patterns,
    pub withdraw_on: Vec<StatusCode>,
    /// The GraphQL requests that this node has parsed, and found to be queries.
    pub queries: Arc<FingerprintSet>,
    /// The keys whose recent responses could not be shared under these settings.
    pub unshared: Arc<FingerprintSet>,
}

/// The limits that a proxy's upstream sets. Unlike their defaults, these may fail a request.
#[derive(Debug, Clone, Copy, Default)]
pub struct ExplicitLimits {
    pub fetch_timeout: Option<Duration>,
    pub has_max_concurrent: bool,
    pub has_rate_limit: bool,
    pub has_breaker: bool,
    pub retry_after: Option<RetryAfterScope>,
    pub fetch_from: Option<FetchFrom>,
}

/// Where a proxy's misses reach the origin.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FetchFrom {
    /// Connections lead through the shard's leader.
    Leader,
    /// Each node calls its nearest endpoint.
    Region,
}

impl ExplicitLimits {
    pub fn restrict_calls(self) -> bool {
        self.has_max_concurrent || self.has_rate_limit
    }
}

impl ProxySettings {
    /// The default of `response_timeout` and `idle_timeout`.
    pub const TIMEOUT: Duration = Duration::from_secs(60);

    /// Returns whether an open breaker also refuses a request that has no stored response.
    pub fn breaker_refuses_misses(&self) -> bool {
        self.limits.has_breaker
    }

    /// Returns whether `Retry-After` at first holds only the endpoint that has sent it.
    pub fn throttles_by_endpoint(&self) -> bool {
        self.limits.retry_after.is_none()
    }

    /// Returns whether a request may fill `key`, and would store no credential there.
    pub fn may_fill(&self, http: &Http, key: &[u8], request: &ProxyRequest) -> bool {
        request.is_for(&self.name, key) && !self.has_credential(http, request)
    }

    pub fn owns(&self, key: &[u8]) -> bool {
        let rest = key.strip_prefix(self.name.as_bytes());
        rest.is_some_and(|rest| rest.starts_with(b"/"))
    }

    /// Returns a target without its credentials and ignored parameters, or `None` if it has neither.
    pub fn plain_target(&self, http: &Http, target: &str) -> Option<String> {
        let is_left_out = |name: &str, _: &str| {
            self.is_credential_parameter(http, name)
                || self.ignore_parameters.matches(name.as_bytes())
        };
        split_query(target, is_left_out).map(|(plain, _)| plain)
    }

    /// Returns the key of a target's URL.
    pub fn url_key(&self, http: &Http, target: &str) -> Key {
        let plain = self.plain_target(http, target);
        let plain = plain.as_deref().unwrap_or(target);
        let hidden = self.hide_secrets(plain);
        key::of_target(&self.name, hidden.as_deref().unwrap_or(plain))
    }

    pub fn is_credential_header(&self, http: &Http, name: &HeaderName) -> bool {
        let text = name.as_str();
        let is_exempt = || self.vary_headers.lists(text) || self.ignore_headers.lists(text);
        (http.credentials.is_credential(name) && !is_exempt())
            || self.credential_headers.matches(text)
            || self.is_session_header(text)
    }

    /// Returns whether a header counts as a credential because it holds a session. A wide pattern in
    /// `ignore_headers` does not exempt a well-known one.
    pub(crate) fn is_session_header(&self, name: &str) -> bool {
        let is_exempt = || {
            self.vary_headers.lists(name)
                || self.ignore_headers.lists(name)
                || (self.ignore_headers.matches(name) && !sessions::is_well_known(name))
        };
        sessions::is_session(name) && !is_exempt()
    }

    /// Returns whether `replace_credentials` discards a credential header. One that may select a
    /// response, such as a paging token, stays.
    pub fn discards(&self, http: &Http, name: &HeaderName) -> bool {
        self.replaces_credentials
            && (name == COOKIE
                || http.credentials.identifies(name)
                || self.credential_headers.matches(name.as_str()))
    }

    /// Returns whose credentials the origin gets. A caller keeps the upstream's unless its own take their
    /// place, which a cookie or a paging token does not.
    pub fn identity(&self, http: &Http, caller: Option<&CallerCredentials>) -> Identity {
        let is_replaced = |caller: &CallerCredentials| {
            http.credentials
                .are_replaced_by(caller, |name| self.credential_headers.matches(name))
        };
        if caller.is_some_and(is_replaced) {
            Identity::Caller
        } else {
            Identity::Upstream
        }
    }

    /// Returns the shortest timeout that the configuration sets for the reads of a policy.
    pub fn explicit_timeout(
        &self,
        policy: &Policy,
        explicit: ExplicitSettings,
    ) -> Option<Duration> {
        let of_policy = explicit.hard_timeout.then_some(policy.hard_timeout);
        of_policy.into_iter().chain(self.limits.fetch_timeout).min()
    }

    /// Returns whether a failed fetch with this status is the origin's answer, which callers get in
    /// place of a stored response. A 404 or 410 is a failure only under `on_not_found: keep_old`.
    pub fn relays(&self, status: u32) -> bool {
        matches!(status, 300..500) && !matches!(status, 404 | 408 | 410 | 429)
    }

    pub fn is_credential_parameter(&self, http: &Http, name: &str) -> bool {
        http.credentials.is_credential_parameter(name) || self.credential_parameters.matches(name)
    }

    fn names_credentials(&self, http: &Http) -> bool {
        !self.credential_headers.is_empty()
            || !self.credential_parameters.is_empty()
            || http.credentials.added_names().next().is_some()
    }

    /// Returns whether a response was stored for a request with what is now a credential.
    pub fn holds_credential(&self, http: &Http, stored: StoredRequest<'_>) -> bool {
        if self.names_credentials(http) {
            stored
                .names()
                .any(|name| self.is_credential_header(http, &name))
                || self.has_named_parameter(http, stored.target())
        } else {
            // Every hit comes here, and this parses no name.
            let mut names = stored.fields().flat_map(|(name, _)| str::from_utf8(name));
            names.any(|name| self.is_session_header(name))
        }
    }

    /// Returns whether the part of a request that would be stored has a credential.
    pub fn has_credential(&self, http: &Http, request: &ProxyRequest) -> bool {
        let mut names = request.headers.keys();
        names.any(|name| self.is_credential_header(http, name))
            || self.has_named_parameter(http, &request.target)
            || self.shows_secret(request.target.as_bytes())
    }

    fn has_named_parameter(&self, http: &Http, target: &str) -> bool {
        let is_parameter = |name: &str, _: &str| {
            self.credential_parameters.matches(name)
                || http.credentials.added_names().any(|it| it == name)
        };
        split_query(target, is_parameter).is_some()
    }

    /// Returns whether a key belongs to a GraphQL endpoint.
    pub fn is_graphql(&self, key: &[u8]) -> bool {
        self.graphql.matches_path(&key[self.name.len()..])
    }

    /// Returns the size of the largest response that is stored under `policy`.
    pub fn value_bytes_max(&self, policy: &Policy, explicit: ExplicitSettings) -> u64 {
        if self.fallback == Fallback::None || explicit.max_value_bytes {
            policy.max_value_bytes
        } else {
            VALUE_BYTES_MAX as u64
        }
    }

    /// Returns whether the settings still allow a copy, which earlier ones may have kept.
    pub fn allows_copy(&self, key: &[u8], copy: &StoredResponse, policy: &Policy) -> bool {
        let honours_origin = policy.origin == OriginHeaders::Honour;
        let restriction = Restriction::of(&copy.headers, honours_origin, key::is_callers(key));
        self.fallback.keeps(restriction)
    }

    /// Returns whether the origin is known to answer otherwise by now: a write may have changed the
    /// response, or its refresh got an answer that is relayed.
    pub(crate) fn is_superseded(&self, view: &View) -> bool {
        (self.allows_writes && view.is_invalidated())
            || view
                .failure()
                .is_some_and(|failure| self.relays(failure.status))
    }

    /// Returns whether an entry is served only while the origin fails: it is a copy, it would have
    /// expired without `fallback`, its `default_ttl` has ended, or a GraphQL write may have outdated it.
    pub fn is_for_outages(
        &self,
        key: &[u8],
        view: &View,
        policy: &Policy,
        explicit: ExplicitSettings,
        now: Millis,
    ) -> bool {
        let limits_stale = |stored: Directives| {
            let control = stored.cache_control.unwrap_or_default();
            let is_limited = control.must_revalidate
                || control.has_s_maxage
                || control.stale_if_error_ms.is_some();
            stored.ends_in_ms.is_some() || (is_limited && policy.origin == OriginHeaders::Honour)
        };
        let is_extended =
            || self.fallback != Fallback::None && view.directives().is_some_and(limits_stale);
        let phase = view.phase(now);
        is_copy(view.content_type())
            || (phase == Phase::StaleOnError && (self.is_graphql(key) || is_extended()))
            || (phase != Phase::Fresh
                && has_strict_ttl(view.directives().as_ref(), policy, explicit))
    }
}

impl Policies {
    /// Returns the proxy that a key belongs to.
    pub fn proxy_of(&self, key: &[u8]) -> Option<&ProxySettings> {
        self.node
            .proxies
            .iter()
            .map(Arc::as_ref)
            .find(|proxy| proxy.owns(key))
    }

    /// Returns whether a key is a proxy's entry for one caller.
    pub fn is_callers(&self, key: &[u8]) -> bool {
        key::is_callers(key) && self.proxy_of(key).is_some()
    }

    /// Returns the part of a key that patterns see, so that all variants of a URL share its policy.
    #[inline]
    pub(crate) fn without_variant<'k>(&self, key: &'k [u8]) -> &'k [u8] {
        let url = key::url_of_variant(key);
        url.filter(|url| self.proxy_of(url).is_some())
            .unwrap_or(key)
    }
}

impl ProxySettings {
    /// Returns the proxy `api` with the default settings, for tests.
    pub fn example() -> Self {
        Self {
            name: "api".into(),
            limits: ExplicitLimits::default(),
            vary_headers: NameSet::default(),
            varies_by_all: true,
            ignore_headers: NameSet::default(),
            listen: ([127, 0, 0, 1], 0).into(),
            upstream: "api".into(),
            default_ttl: None,
            allows_writes: false,
            response_timeout: Self::TIMEOUT,
            idle_timeout: Self::TIMEOUT,
            credential_headers: NameSet::default(),
            credential_parameters: NameSet::default(),
            plain_parameters: NameSet::default(),
            replaces_credentials: false,
            drop_headers: Vec::new(),
            fallback: Fallback::Public,
            is_per_caller: true,
            graphql: Patterns::default(),
            post_reads: Patterns::default(),
            ignore_parameters: Patterns::default(),
            bypass: Patterns::default(),
            withdraw_on: Vec::new(),
            queries: Arc::default(),
            unshared: Arc::default(),
        }
    }
}
