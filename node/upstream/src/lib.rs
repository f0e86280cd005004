//! Upstreams: the named data sources that the cache fetches values from.
//!
//! ```text
//! config ─► Spec ─ Kind::build ─► Source ◄── fetch(params) ──── Upstream ◄── flights
//!                                   └─ or Batches, around a BatchSource
//! ```
//! A fetch returns a complete value or a failure within the upstream's timeout. A failure never
//! contains a response body, URL or credential; `cause` explains it to operators. Scheduling,
//! coalescing and storing fetches are the job of `holdfast-fetch`.
//!
//! To add a kind, implement `Kind` and `Source` (or `BatchSource`) in a module here, add variants
//! to `Spec` and `InvalidUpstream`, and parse its section in `holdfast-config`.

#![forbid(unsafe_code)]

mod batches;
pub mod cause;
pub mod directives;
mod fields;
pub mod file;
pub mod grpc;
pub mod http;
pub mod postgres;
pub mod redis;
pub mod secret;
pub mod template;
pub mod tls;

mod allowance;
mod bodies;
mod body;
mod calls;
mod coding;
mod feed;
mod fetched;
mod limits;
mod no_store;
mod pointer;

use std::{
    collections::BTreeMap,
    fmt,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use ::http::HeaderMap;
use futures::{future::BoxFuture, stream::BoxStream};
use holdfast_proto::{
    Key,
    peer::{CallQuota, Validators},
    v1::FailureClass,
};
use holdfast_runtime::clock::Clock;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use tracing::Span;

pub use self::{
    allowance::CallAllowance,
    feed::ChangeFeed,
    fetched::{CacheDirectives, Content, FetchFailed, Fetched, Value},
    limits::{Batch, Bounds, BreakerSettings, LimitShare, Limits, Rate},
    pointer::Pointer,
};
use self::{
    bodies::{BUDGET_BYTES, BodyBudget, BodyWorkers},
    calls::Calls,
    file::{FileSpec, InvalidFile},
    grpc::{GrpcSpec, InvalidGrpc},
    http::{Http, HttpSpec, InvalidHttp, OwnListeners, auth::TokenExchange},
    no_store::NoStoreTracker,
    postgres::{InvalidPostgres, PostgresSpec, ResultTags, Subscriber},
    redis::{InvalidRedis, RedisSpec},
    secret::Secrets,
    tls::SystemRoots,
};

/// The configuration of an upstream, by kind.
#[derive(Debug, Clone)]
pub enum Spec {
    Http(Box<HttpSpec>),
    Grpc(Box<GrpcSpec>),
    File(FileSpec),
    Redis(Box<RedisSpec>),
    Postgres(Box<PostgresSpec>),
    /// Not available in configuration files. A program that embeds a node, such as the refresh
    /// benchmark, puts it into the `Config`.
    Embedded(Embedded),
}

/// An in-process source, provided by the program that embeds the node.
#[derive(Debug, Clone)]
pub struct Embedded(pub Arc<dyn Source>);

/// A configured kind of upstream, which builds its [`Source`].
pub trait Kind {
    /// Returns the kind's name in the configuration.
    fn name(&self) -> &'static str;

    fn bounds(&self) -> Bounds;

    /// Returns the files that the configuration refers to, such as certificates.
    fn files(&self) -> &[PathBuf] {
        &[]
    }

    /// Returns a label for each template, and the highest capture number that it uses.
    fn captures(&self) -> Vec<(String, usize)>;

    fn build(&self, parts: Parts<'_>) -> Result<Arc<dyn Source>, InvalidUpstream>;
}

/// The inputs to [`Kind::build`].
#[derive(Debug, Clone, Copy)]
pub struct Parts<'p> {
    /// The upstream's name.
    pub name: &'p str,
    pub limits: Limits,
    pub secrets: &'p Arc<Secrets>,
    pub shared: &'p Shared,
}

/// Fetches values, one key at a time.
pub trait Source: fmt::Debug + Send + Sync {
    /// Fetches one key within the kind's [`Bounds`]. Dropping the future cancels the call.
    fn fetch<'a>(&'a self, params: FetchParams<'a>) -> BoxFuture<'a, FetchResult>;

    fn changes(&self) -> &dyn SourceChanges {
        &NoChanges
    }

    /// Returns how many fetches have shared the call of another since this was last called.
    fn take_batched_fetches(&self) -> u64 {
        0
    }

    /// Returns whether an [`Embedded`] source ends its own calls in time, as under an explicit `fetch_timeout`.
    fn has_own_timeout(&self) -> bool {
        false
    }

    /// Lets the next fetch retry a dependency that is in backoff, such as a token issuer.
    fn cut_backoff_short(&self) {}

    /// Creates the span for one fetch of a traced request.
    fn span(&self, upstream: &str) -> Span {
        tracing::info_span!("upstream.fetch", holdfast.upstream = upstream)
    }
}

/// A source's knowledge of changes to its values.
pub trait SourceChanges: Send + Sync {
    /// Streams what changes at the upstream, or returns `None` if it has no notifications.
    /// The stream manages its own connection.
    fn events(&self) -> Option<BoxStream<'static, UpstreamEvent>> {
        None
    }

    /// Returns what a PostgreSQL source listens to, so that several can share one stream of `events`.
    fn subscriber(&self) -> Option<&Subscriber> {
        None
    }

    /// Returns why the stream of `events` can deliver nothing at present, if so.
    fn notification_problem(&self) -> Option<String> {
        None
    }

    /// Counts the calls that a replica has served which may lack a notified change. If the count rises
    /// during a fetch, its result is never fresh.
    fn lagging_calls(&self) -> u64 {
        0
    }

    /// Counts the keys that a standby did not find, if the source can tell one from a primary. Unless the
    /// count rises during a fetch, its "not found" is the primary's.
    fn standby_misses(&self) -> Option<u64> {
        None
    }
}

/// The changes of a source that reports none.
pub struct NoChanges;

impl SourceChanges for NoChanges {}

/// An event in an upstream's change notifications.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum UpstreamEvent {
    /// Notifications are delivered from now on. Earlier changes may have been missed.
    Subscribed,
    /// The value of this key changed at the upstream.
    Changed(Key),
    /// The values with this tag changed at the upstream. It must be a valid tag.
    TagChanged(String),
}

pub type FetchResult = Result<Fetched, FetchFailed>;

/// The parameters of one fetch.
#[derive(Debug, Clone, Copy)]
pub struct FetchParams<'q> {
    pub key: &'q Key,
    /// The parts of the key that the policy's pattern captured.
    pub captures: &'q [&'q [u8]],
    /// Headers from the caller, such as the trace context.
    pub headers: &'q HeaderMap,
    /// Validators of the cached value, for a conditional fetch. They are ignored unless their
    /// `source` hash matches this fetch.
    pub known: Option<&'q Validators>,
    /// False for a background refresh, which no reader is waiting for.
    pub is_waited_for: bool,
    /// Is cancelled when the upstream's silence counts as a failure, although the call goes on.
    pub silence: Option<&'q CancellationToken>,
}

/// State shared by all upstreams of a node.
#[derive(Debug, Clone)]
pub struct Shared {
    clock: Clock,
    own_listeners: OwnListeners,
    system_roots: SystemRoots,
    workers: BodyWorkers,
    /// The budget of each upstream for large bodies.
    body_bytes: u64,
    pub tokens: Arc<TokenExchange>,
    /// By upstream name.
    allowances: Arc<Mutex<BTreeMap<String, Arc<CallAllowance>>>>,
    /// This node's share of the limits. Each upstream is built with its own.
    share: Arc<Mutex<LimitShare>>,
}

/// Why an upstream cannot be built.
#[derive(Debug, thiserror::Error)]
pub enum InvalidUpstream {
    #[error(transparent)]
    Http(#[from] InvalidHttp),
    #[error(transparent)]
    Grpc(#[from] InvalidGrpc),
    #[error(transparent)]
    File(#[from] InvalidFile),
    #[error(transparent)]
    Redis(#[from] InvalidRedis),
    #[error(transparent)]
    Postgres(#[from] InvalidPostgres),
}

/// A named upstream, ready to fetch from.
#[derive(Debug)]
pub struct Upstream {
    name: String,
    kind: &'static str,
    source: Arc<dyn Source>,
    /// `None` if no call can be late, or the source has its own, because it batches.
    calls: Option<Arc<Calls>>,
    result_tags: Option<ResultTags>,
    /// The source, if a proxy can use it.
    http: Option<Arc<Http>>,
    has_notifications: AtomicBool,
    /// A reload builds a new upstream, and so forgets what the old policies lost.
    pub no_store: NoStoreTracker,
    /// As configured, in calls.
    limits: Limits,
    share: Arc<Mutex<LimitShare>>,
    pub allowance: Arc<CallAllowance>,
    pub tokens: Arc<TokenExchange>,
}

/// Every upstream of this node, by name.
#[derive(Debug, Default)]
pub struct Upstreams(BTreeMap<String, Arc<Upstream>>);

impl Spec {
    pub fn kind(&self) -> &dyn Kind {
        match self {
            Self::Http(http) => &**http,
            Self::Grpc(grpc) => &**grpc,
            Self::File(file) => file,
            Self::Redis(redis) => &**redis,
            Self::Postgres(postgres) => &**postgres,
            Self::Embedded(embedded) => embedded,
        }
    }
}

impl<'q> FetchParams<'q> {
    pub fn of(
        key: &'q Key,
        captures: &'q [&'q [u8]],
        headers: &'q HeaderMap,
        known: Option<&'q Validators>,
    ) -> Self {
        Self {
            key,
            captures,
            headers,
            known,
            is_waited_for: true,
            silence: None,
        }
    }

    fn report_silence(&self) {
        if let Some(silence) = self.silence {
            silence.cancel();
        }
    }
}

impl Parts<'_> {
    fn calls(&self, bounds: Bounds) -> Arc<Calls> {
        Calls::new(
            self.limits.max_concurrent,
            self.shared.share.clone(),
            bounds,
        )
    }

    fn allowance(&self) -> Arc<CallAllowance> {
        let mut allowances = self.shared.allowances.lock();
        allowances.entry(self.name.to_owned()).or_default().clone()
    }
}

impl Kind for Embedded {
    fn name(&self) -> &'static str {
        "embedded"
    }

    fn bounds(&self) -> Bounds {
        let default = Bounds::default();
        Bounds {
            late_timeout: default.late_timeout.filter(|_| !self.0.has_own_timeout()),
            max_body_bytes: u64::MAX,
            ..default
        }
    }

    fn captures(&self) -> Vec<(String, usize)> {
        Vec::new()
    }

    fn build(&self, _: Parts<'_>) -> Result<Arc<dyn Source>, InvalidUpstream> {
        Ok(self.0.clone())
    }
}

impl Shared {
    pub fn new(clock: Clock) -> Self {
        Self {
            clock,
            own_listeners: OwnListeners::default(),
            system_roots: SystemRoots::default(),
            workers: BodyWorkers::default(),
            body_bytes: BUDGET_BYTES,
            tokens: Arc::default(),
            allowances: Arc::default(),
            share: Arc::default(),
        }
    }

    /// Lowers each upstream's budget for large bodies to `bytes`.
    pub fn with_body_bytes(self, bytes: usize) -> Self {
        Self {
            body_bytes: self.body_bytes.min(bytes as u64),
            ..self
        }
    }

    fn body_budget(&self) -> BodyBudget {
        BodyBudget::new(self.body_bytes)
    }

    /// Returns a copy for a configuration reload, which reads the system's root certificates again.
    pub fn for_reload(&self) -> Self {
        Self {
            system_roots: SystemRoots::default(),
            ..self.clone()
        }
    }

    pub fn clock(&self) -> &Clock {
        &self.clock
    }

    /// Returns this node's listening addresses, which redirects must never reach.
    pub fn own_listeners(&self) -> &OwnListeners {
        &self.own_listeners
    }
}

impl Upstream {
    pub fn new(
        name: String,
        spec: &Spec,
        limits: Limits,
        secrets: &Arc<Secrets>,
        shared: &Shared,
    ) -> Result<Self, InvalidUpstream> {
        let kind = spec.kind();
        let shared = &Shared {
            share: Arc::default(),
            ..shared.clone()
        };
        let parts = Parts {
            name: &name,
            limits,
            secrets,
            shared,
        };
        let (source, http): (Arc<dyn Source>, _) = match spec {
            Spec::Http(spec) => {
                let http = Arc::new(Http::new(HttpSpec::clone(spec), parts)?);
                (http.clone(), Some(http))
            }
            _ => (kind.build(parts)?, None),
        };
        let result_tags = match spec {
            Spec::Postgres(spec) => spec.result_tags.clone(),
            _ => None,
        };
        let bounds = kind.bounds();
        let calls = match spec {
            Spec::Http(_) | Spec::File(_) | Spec::Embedded(_) => {
                bounds.late_timeout.map(|_| parts.calls(bounds))
            }
            Spec::Grpc(_) | Spec::Redis(_) | Spec::Postgres(_) => None,
        };
        Ok(Self {
            source,
            calls,
            result_tags,
            http,
            has_notifications: AtomicBool::new(false),
            no_store: NoStoreTracker::default(),
            kind: kind.name(),
            limits,
            share: shared.share.clone(),
            allowance: parts.allowance(),
            tokens: shared.tokens.clone(),
            name,
        })
    }

    /// Returns the kind's name in the configuration.
    pub fn kind(&self) -> &'static str {
        self.kind
    }

    /// Returns the limits, counted in keys rather than in batched calls.
    pub fn limits(&self) -> Limits {
        self.limits.in_keys()
    }

    /// Returns this node's share of [`Self::limits`].
    pub fn own_limits(&self) -> Limits {
        self.share().of(self.limits).in_keys()
    }

    /// Returns whether a rate limit applies to batches, which [`Self::limits`] does not show.
    pub fn has_paced_batches(&self) -> bool {
        self.limits.batch.keys > 1 && self.limits.rate.is_some()
    }

    /// Returns the limit per minute or hour, counted in calls.
    pub fn quota(&self) -> Option<CallQuota> {
        self.limits.rate?.quota
    }

    pub fn share(&self) -> LimitShare {
        *self.share.lock()
    }

    pub fn set_share(&self, share: LimitShare) {
        *self.share.lock() = share;
    }

    #[inline]
    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn http(&self) -> Option<&Arc<Http>> {
        self.http.as_ref()
    }

    /// See [`Source::span`].
    pub fn span(&self) -> Span {
        self.source.span(&self.name)
    }

    /// See [`SourceChanges::events`].
    pub(crate) fn events(&self) -> Option<BoxStream<'static, UpstreamEvent>> {
        let events = self.source.changes().events()?;
        self.has_notifications.store(true, Ordering::Relaxed);
        Some(events)
    }

    /// Returns whether this node has subscribed to the upstream's change notifications.
    pub fn has_notifications(&self) -> bool {
        self.has_notifications.load(Ordering::Relaxed)
    }

    /// See [`SourceChanges::notification_problem`].
    pub fn notification_problem(&self) -> Option<String> {
        self.source.changes().notification_problem()
    }

    /// See [`SourceChanges::lagging_calls`].
    pub fn lagging_calls(&self) -> u64 {
        self.source.changes().lagging_calls()
    }

    /// See [`SourceChanges::standby_misses`].
    pub fn standby_misses(&self) -> Option<u64> {
        self.source.changes().standby_misses()
    }

    /// Returns the settings of a query that takes tags from its result.
    pub fn result_tags(&self) -> Option<&ResultTags> {
        self.result_tags.as_ref()
    }

    /// See [`Source::take_batched_fetches`].
    pub fn take_batched_fetches(&self) -> u64 {
        self.source.take_batched_fetches()
    }

    /// See [`Source::cut_backoff_short`].
    pub fn cut_backoff_short(&self) {
        self.source.cut_backoff_short();
    }

    /// See [`Source::fetch`].
    pub async fn fetch(&self, params: FetchParams<'_>) -> FetchResult {
        let Some(calls) = &self.calls else {
            return self.source.fetch(params).await;
        };
        let permit = calls.acquire().await;
        let fetch = self.source.fetch(params);
        let fetched = permit.run(fetch, calls::is_response, || params.report_silence());
        fetched.await.unwrap_or(Err(FailureClass::Timeout.into()))
    }
}

impl Upstreams {
    pub fn get(&self, name: &str) -> Option<&Arc<Upstream>> {
        self.0.get(name)
    }

    /// Iterates in name order.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Upstream>> {
        self.0.values()
    }
}

/// If two upstreams have the same name, the later one wins.
impl FromIterator<Upstream> for Upstreams {
    fn from_iter<I: IntoIterator<Item = Upstream>>(upstreams: I) -> Self {
        let by_name = |upstream: Upstream| (upstream.name.clone(), Arc::new(upstream));
        Self(upstreams.into_iter().map(by_name).collect())
    }
}
