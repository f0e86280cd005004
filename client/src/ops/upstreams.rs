//! The admin API for upstreams and policies.

use std::{
    collections::BTreeMap,
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use holdfast_proto::{
    Scope, Token,
    limits::CLIENT_MESSAGE_BYTES_MAX,
    v1::{self, preview_request::Target},
};

use crate::{
    Client, Error, LastError, Replica,
    ops::read::encoded,
    transport::{connection::Connection, retry::CallKind, stub::Channel},
    types::answer,
};

/// The admin API for upstreams and policies. Created by [`Client::upstreams`].
#[derive(Debug, Clone, Copy)]
pub struct Upstreams<'a> {
    client: &'a Client,
}

/// Selects the entries that a preview counts.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Previewed {
    Key(Bytes),
    /// The entries that a bulk Invalidate or Delete would affect.
    Many(Scope),
    /// The entries that a policy with this `match` pattern would cover.
    Match(String),
}

/// A summary of the entries selected by a preview.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Preview {
    /// The number of servable entries, in any state.
    pub entries: u64,
    /// The number of those entries that are fresh.
    pub fresh: u64,
    /// The total size of their values.
    pub size_bytes: u64,
    /// The first matching keys, at most 10.
    pub examples: Vec<Bytes>,
    pub replica: Replica,
    pub token: Token,
}

/// An upstream's cluster-wide state and per-node activity.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Upstream {
    pub name: String,
    /// The kind as named in the configuration, such as `http`.
    pub kind: String,
    pub paused: bool,
    pub breaker: BreakerState,
    /// The time at which an open circuit breaker allows probe calls.
    pub probe_at: Option<SystemTime>,
    /// The activity of each responding node that uses the upstream. Only shard leaders call
    /// upstreams.
    pub nodes: Vec<UpstreamAtNode>,
    pub state: UpstreamState,
    /// The last failure of a node whose calls mostly fail, unless it concerns only its key.
    pub ongoing_failure: Option<LastError>,
    /// The HTTP proxies in front of the upstream.
    pub proxies: Vec<ProxyProtection>,
    pub usage: Option<UpstreamUsage>,
    /// Up to 10 of the most read keys, the hottest first. Omits those that this client may not read,
    /// and those under `redact_keys`.
    pub hot_keys: Vec<HotKey>,
}

/// An upstream's reads and calls in the last five minutes, on all responding nodes.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct UpstreamUsage {
    /// By state, such as `fresh` or `miss`. Omits counts of 0.
    pub reads: BTreeMap<String, u64>,
    /// The keys and proxied requests that were sent to the upstream, by cause, such as `miss` or
    /// `scheduled`. Omits counts of 0.
    pub fetches: BTreeMap<String, u64>,
    /// The fetches of one batch are one call.
    pub calls: u64,
    /// The reads minus the calls, leaving out a proxy's writes. A failed read saves nothing. Negative if
    /// the cache adds calls.
    pub calls_saved: i64,
    /// The fetched values that came due again without a read.
    pub refreshes_unused: u64,
    /// The members that did not report any figures.
    pub nodes_missing: u32,
}

/// A suggested lifetime for an endpoint that a proxy fetches for every read, with its effect on the last few
/// minutes of traffic.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct LifetimeSuggestion {
    pub upstream: String,
    /// The key of a URL. If it stands for several, `{id}` replaces each ID in the path, and `{query}` the query.
    pub endpoint: String,
    pub reads: u64,
    pub ttl: Duration,
    pub calls_saved: u64,
    /// The reads that would have got a response which the origin had changed.
    pub reads_outdated: u64,
}

/// One of an upstream's most read keys.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct HotKey {
    /// For a proxy, the key of the URL, which stands for all its variants and callers.
    pub key: Bytes,
    /// Estimated from a sample of the last 30 to 60 seconds.
    pub reads_per_second: f64,
}

/// How many of an HTTP proxy's responses would not survive an outage of its upstream. Covers all
/// responding nodes, and the five minutes up to the proxy's last response.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct ProxyProtection {
    pub name: String,
    /// The number of reads and refused POSTs, including those in `unprotected`.
    pub responses: u64,
    pub unprotected: u64,
    /// Divides `unprotected`. The most frequent cause comes first.
    pub causes: Vec<UnprotectedCause>,
    /// The time since the last response, to within 10 seconds.
    pub idle: Option<Duration>,
}

/// One reason why a proxy's responses would not survive an outage.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct UnprotectedCause {
    /// A stable name, such as `no_store`.
    pub cause: String,
    pub responses: u64,
    /// Explains the cause to an operator. Ends with a recent URL, if the client may read one.
    pub explanation: String,
    /// Names the setting that helps, or says that there is none.
    pub remedy: String,
}

/// The health of an upstream, which can fail while its breaker is closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum UpstreamState {
    /// Neither the last call nor any call in the last 10 seconds failed.
    Ok,
    /// Some calls fail, or the failures concern only their keys.
    Degraded,
    /// The breaker is open, or there is an [`Upstream::ongoing_failure`].
    Failing,
    /// The breaker is half open.
    Probed,
    Paused,
    /// No failure is known, but a node that may have seen one did not respond.
    Unknown,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum BreakerState {
    /// Calls to the upstream are allowed.
    Closed,
    /// Calls are suspended because too many failed.
    Open,
    /// A few probe calls test whether the upstream has recovered.
    HalfOpen,
    /// A state added in a later API version.
    Unknown,
}

/// One node's activity for an upstream.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct UpstreamAtNode {
    pub node: String,
    /// The number of calls in flight, limited by `max_concurrent`.
    pub calls_in_flight: u64,
    pub max_concurrent: u64,
    pub fetches_waiting: u64,
    pub requests_waiting: u64,
    /// The number of calls in the last 10 seconds, including those in `calls_failed`.
    pub calls: u64,
    pub calls_failed: u64,
    /// The typical latency of a successful call.
    pub usual_fetch: Option<Duration>,
    pub last_success: Option<SystemTime>,
    pub last_failure: Option<LastError>,
    /// Explains `last_failure` to an operator.
    pub last_failure_cause: Option<String>,
}

impl UpstreamState {
    /// Returns the name used in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Ok => "OK",
            Self::Degraded => "DEGRADED",
            Self::Failing => "FAILING",
            Self::Probed => "PROBED",
            Self::Paused => "PAUSED",
            Self::Unknown => "UNKNOWN",
        }
    }
}

impl BreakerState {
    /// Returns the name used in the gRPC API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Closed => "CLOSED",
            Self::Open => "OPEN",
            Self::HalfOpen => "HALF_OPEN",
            Self::Unknown => "UNKNOWN",
        }
    }
}

impl<'a> Upstreams<'a> {
    pub(crate) fn new(client: &'a Client) -> Self {
        Self { client }
    }

    /// Lists the upstreams. Works without a leader or quorum.
    pub async fn list(self) -> Result<Vec<Upstream>, Error> {
        let messages = self.list_messages().await?;
        Ok(messages.into_iter().map(Upstream::from).collect())
    }

    pub(crate) async fn list_messages(self) -> Result<Vec<v1::Upstream>, Error> {
        let request = v1::ListRequest {};
        let send = |wire, request| async move { upstreams(wire).list(request).await };
        let response = self.client.admin(CallKind::Read, request, send).await?;
        Ok(response.upstreams)
    }

    /// Lists the proxied endpoints that are fetched for every read, although their responses rarely change.
    /// Omits those that this client may not read.
    pub async fn suggest_lifetimes(self) -> Result<Vec<LifetimeSuggestion>, Error> {
        let send = |wire: Connection, request| async move {
            let mut advice = v1::advice_service_client::AdviceServiceClient::new(wire.channel());
            advice.suggest_lifetimes(request).await
        };
        let request = v1::SuggestLifetimesRequest {};
        let response = self.client.admin(CallKind::Read, request, send).await?;
        Ok(response.suggestions.into_iter().map(Into::into).collect())
    }

    /// Stops all calls to the upstream until it is resumed.
    pub async fn pause(self, name: &str) -> Result<(), Error> {
        let request = v1::PauseRequest {
            name: name.to_owned(),
        };
        let send = |wire, request| async move { upstreams(wire).pause(request).await };
        self.client.admin(CallKind::Write, request, send).await?;
        Ok(())
    }

    /// Resumes calls to the upstream, even if its circuit breaker was open.
    pub async fn resume(self, name: &str) -> Result<(), Error> {
        let request = v1::ResumeRequest {
            name: name.to_owned(),
        };
        let send = |wire, request| async move { upstreams(wire).resume(request).await };
        self.client.admin(CallKind::Write, request, send).await?;
        Ok(())
    }

    /// Counts the matching entries without changing them. The node scans all its entries, which can
    /// be slow for a large cache.
    pub async fn preview(self, previewed: Previewed) -> Result<Preview, Error> {
        let target = match previewed {
            Previewed::Key(key) => Target::Key(key),
            Previewed::Many(Scope::All) => Target::All(true),
            Previewed::Many(Scope::Prefix(prefix)) => Target::Prefix(prefix),
            Previewed::Many(Scope::Tag(tag)) => Target::Tag(tag),
            Previewed::Match(pattern) => Target::Match(pattern),
        };
        let token = Some(self.client.token()).filter(|token| !token.is_empty());
        let request = v1::PreviewRequest {
            target: Some(target),
            token: encoded(token.as_ref()),
            ..Default::default()
        };
        let send = |wire, request| async move { upstreams(wire).preview(request).await };
        let response = self.client.admin(CallKind::Read, request, send).await?;
        let token = answer::token(&response.token, false)?;
        self.client.see(&token);
        Ok(Preview {
            entries: response.entries,
            fresh: response.fresh,
            size_bytes: response.size_bytes,
            examples: response.examples,
            replica: answer::replica(response.replica, false)?,
            token,
        })
    }
}

impl From<v1::Upstream> for Upstream {
    fn from(upstream: v1::Upstream) -> Self {
        Self {
            state: match upstream.state() {
                v1::UpstreamState::Ok => UpstreamState::Ok,
                v1::UpstreamState::Degraded => UpstreamState::Degraded,
                v1::UpstreamState::Failing => UpstreamState::Failing,
                v1::UpstreamState::Probed => UpstreamState::Probed,
                v1::UpstreamState::Paused => UpstreamState::Paused,
                v1::UpstreamState::Unknown | v1::UpstreamState::Unspecified => {
                    UpstreamState::Unknown
                }
            },
            ongoing_failure: upstream.ongoing_failure().copied().map(Into::into),
            breaker: match upstream.breaker() {
                v1::BreakerState::Closed => BreakerState::Closed,
                v1::BreakerState::Open => BreakerState::Open,
                v1::BreakerState::HalfOpen => BreakerState::HalfOpen,
                v1::BreakerState::Unspecified => BreakerState::Unknown,
            },
            name: upstream.name,
            kind: upstream.kind,
            paused: upstream.paused,
            probe_at: upstream.probe_at.and_then(answer::instant),
            nodes: upstream.nodes.into_iter().map(Into::into).collect(),
            proxies: upstream.proxies.into_iter().map(Into::into).collect(),
            usage: upstream.usage.map(Into::into),
            hot_keys: upstream.hot_keys.into_iter().map(Into::into).collect(),
        }
    }
}

impl From<v1::UpstreamUsage> for UpstreamUsage {
    fn from(usage: v1::UpstreamUsage) -> Self {
        Self {
            reads: usage.reads.into_iter().collect(),
            fetches: usage.fetches.into_iter().collect(),
            calls: usage.calls,
            calls_saved: usage.calls_saved,
            refreshes_unused: usage.refreshes_unused,
            nodes_missing: usage.nodes_missing,
        }
    }
}

impl From<v1::LifetimeSuggestion> for LifetimeSuggestion {
    fn from(suggestion: v1::LifetimeSuggestion) -> Self {
        Self {
            upstream: suggestion.upstream,
            endpoint: suggestion.endpoint,
            reads: suggestion.reads,
            ttl: Duration::from_millis(suggestion.ttl_ms),
            calls_saved: suggestion.calls_saved,
            reads_outdated: suggestion.reads_outdated,
        }
    }
}

impl From<v1::HotKey> for HotKey {
    fn from(hot: v1::HotKey) -> Self {
        Self {
            key: hot.key,
            reads_per_second: hot.reads_per_second,
        }
    }
}

impl From<v1::ProxyProtection> for ProxyProtection {
    fn from(proxy: v1::ProxyProtection) -> Self {
        let causes = proxy.causes.into_iter().map(|it| UnprotectedCause {
            cause: it.cause,
            responses: it.responses,
            explanation: it.explanation,
            remedy: it.remedy,
        });
        Self {
            name: proxy.name,
            responses: proxy.responses,
            unprotected: proxy.unprotected,
            causes: causes.collect(),
            idle: proxy.idle.and_then(|idle| idle.try_into().ok()),
        }
    }
}

impl From<v1::UpstreamAtNode> for UpstreamAtNode {
    fn from(at: v1::UpstreamAtNode) -> Self {
        Self {
            node: at.node,
            calls_in_flight: at.calls_in_flight,
            max_concurrent: at.max_concurrent,
            fetches_waiting: at.fetches_waiting,
            requests_waiting: at.requests_waiting,
            calls: at.calls,
            calls_failed: at.calls_failed,
            usual_fetch: at.usual_fetch.and_then(|usual| usual.try_into().ok()),
            last_success: at.last_success.and_then(answer::instant),
            last_failure: at.last_failure.map(Into::into),
            last_failure_cause: at.last_failure_cause,
        }
    }
}

fn upstreams(wire: Connection) -> v1::upstream_service_client::UpstreamServiceClient<Channel> {
    v1::upstream_service_client::UpstreamServiceClient::new(wire.channel())
        .max_decoding_message_size(CLIENT_MESSAGE_BYTES_MAX)
        .max_encoding_message_size(CLIENT_MESSAGE_BYTES_MAX)
}
