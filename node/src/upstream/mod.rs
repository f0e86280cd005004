//! Upstreams: the named places where values come from, and what one fetch from them gives.
//!
//! ```text
//! config ─► Spec ─ Kind::build ─► Source ◄── fetch(Question) ── Upstream ◄── refresh
//!                                   └─ a kind that answers many keys at once is behind Batches
//! ```
//! Promises a whole value or a failure, nothing between, within the upstream's own timeout; and
//! that a failure never carries a response body, the URL or a credential (`cause` explains it to
//! operators). Must never know who waits for a fetch, when to fetch again, or where values are kept:
//! that is the refresh.
//!
//! A further kind is a file here that implements `Kind` and `Source` (or `BatchSource`), a variant of
//! `Spec`, and its section in `config::upstreams`.

pub mod batches;
pub(crate) mod cause;
pub(crate) mod directives;
pub mod file;
pub mod grpc;
pub mod http;
pub mod postgres;
pub mod redis;
pub mod secret;
pub mod template;
pub mod tls;

mod bodies;
mod body;
mod coding;
mod fetched;
mod limits;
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
use futures::{StreamExt as _, future::BoxFuture, stream::BoxStream};
use holdfast_proto::{
    Key,
    limits::FETCH_TIMEOUT_MAX,
    peer::{Directives, Validators},
};
use holdfast_raft::Clock;
use tracing::Span;

use self::{
    bodies::Workers,
    file::{FileSpec, InvalidFile},
    grpc::{GrpcSpec, InvalidGrpc},
    http::{HttpSpec, InvalidHttp, OwnListeners},
    postgres::{InvalidPostgres, PostgresSpec},
    redis::{InvalidRedis, RedisSpec},
    tls::SystemRoots,
};
pub use self::{
    fetched::{Content, FetchFailed, Fetched, Said, Value},
    limits::{Batch, Bounds, BreakerSettings, Limits, Rate},
    pointer::Pointer,
};
use crate::upstream::secret::Secrets;

/// What the configuration says of an upstream: one kind of place.
#[derive(Debug, Clone)]
pub enum Spec {
    Http(Box<HttpSpec>),
    Grpc(Box<GrpcSpec>),
    File(FileSpec),
    Redis(Box<RedisSpec>),
    Postgres(Box<PostgresSpec>),
    /// No configuration can name it: a program that starts nodes itself puts it into their `Config`,
    /// as the benchmark of refreshing does.
    Embedded(Embedded),
}

/// A part of the program that runs the node, called without a network.
#[derive(Debug, Clone)]
pub struct Embedded(pub Arc<dyn Source>);

/// One kind of upstream, as it is configured.
pub trait Kind {
    /// As the configuration calls it.
    fn name(&self) -> &'static str;

    fn bounds(&self) -> Bounds;

    /// What was read for it beside the configuration.
    fn files(&self) -> &[PathBuf] {
        &[]
    }

    /// What it takes from a key: how that is called, and the highest capture in it.
    fn captures(&self) -> Vec<(String, usize)>;

    fn build(&self, parts: Parts<'_>) -> Result<Arc<dyn Source>, InvalidUpstream>;
}

/// What a kind is built with.
#[derive(Debug, Clone, Copy)]
pub struct Parts<'p> {
    /// Of the upstream.
    pub name: &'p str,
    pub limits: Limits,
    pub secrets: &'p Arc<Secrets>,
    pub shared: &'p Shared,
}

/// Where values come from, one key at a time.
pub trait Source: fmt::Debug + Send + Sync {
    /// Ends within the bounds of its kind. Dropping the future ends the call.
    fn fetch<'a>(&'a self, question: Question<'a>) -> BoxFuture<'a, Result<Fetched, FetchFailed>>;

    /// Fetches like [`Self::fetch`], and also returns the response's HTTP cache directives, which are
    /// more detailed than [`Said`]. Sources that do not speak HTTP return `None`.
    fn fetch_with_directives<'a>(&'a self, question: Question<'a>) -> BoxFuture<'a, FetchResult> {
        Box::pin(async move { Ok((self.fetch(question).await?, None)) })
    }

    /// Keys whose values have changed there, as it tells them, for as long as somebody listens; `None`
    /// if it cannot. It sees to its connection by itself.
    fn changes(&self) -> Option<BoxStream<'static, Key>> {
        None
    }

    /// Like `changes`, but also reports each new subscription, so that missed changes are recovered.
    fn change_events(&self) -> Option<BoxStream<'static, ChangeEvent>> {
        Some(self.changes()?.map(ChangeEvent::Changed).boxed())
    }

    /// Lets the next fetch retry a dependency that is in backoff, such as a token issuer.
    fn cut_backoff_short(&self) {}

    /// Around one fetch from the upstream of that name, for a request that is traced.
    fn span(&self, upstream: &str) -> Span {
        tracing::info_span!("upstream.fetch", holdfast.upstream = upstream)
    }
}

/// An event in an upstream's change notifications.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ChangeEvent {
    /// Notifications are delivered from now on. Earlier changes may have been missed.
    Subscribed,
    /// The value of this key changed at the upstream.
    Changed(Key),
}

/// The result of a fetch, with the cache directives of an HTTP response.
pub type FetchResult = Result<(Fetched, Option<Directives>), FetchFailed>;

/// What one fetch asks for.
#[derive(Debug, Clone, Copy)]
pub struct Question<'q> {
    pub key: &'q Key,
    /// What the policy's pattern captured of it.
    pub captures: &'q [&'q [u8]],
    /// The caller's own, such as the trace context.
    pub headers: &'q HeaderMap,
    /// Of a value that is there: the answer may be that it is still the same. They say nothing unless
    /// `source` is what this question has.
    pub known: Option<&'q Validators>,
    /// Else it has time: the value is refreshed ahead.
    pub is_waited_for: bool,
}

/// What all upstreams of one node share.
#[derive(Debug, Clone)]
pub struct Shared {
    clock: Clock,
    own_listeners: OwnListeners,
    system_roots: SystemRoots,
    workers: Workers,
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

/// One place where values come from.
#[derive(Debug)]
pub struct Upstream {
    name: String,
    kind: &'static str,
    source: Arc<dyn Source>,
    has_notifications: AtomicBool,
    limits: Limits,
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

impl<'q> Question<'q> {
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
        }
    }
}

impl Kind for Embedded {
    fn name(&self) -> &'static str {
        "embedded"
    }

    fn bounds(&self) -> Bounds {
        Bounds {
            fetch_timeout: FETCH_TIMEOUT_MAX,
            max_body_bytes: u64::MAX,
            ..Bounds::default()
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
            workers: Workers::default(),
        }
    }

    /// For other upstreams: what the system trusts may have changed.
    pub(crate) fn anew(&self) -> Self {
        Self {
            system_roots: SystemRoots::default(),
            ..self.clone()
        }
    }

    pub(crate) fn clock(&self) -> &Clock {
        &self.clock
    }

    /// Where this node listens, once it does: nothing an upstream says leads there.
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
        let parts = Parts {
            name: &name,
            limits,
            secrets,
            shared,
        };
        Ok(Self {
            source: kind.build(parts)?,
            has_notifications: AtomicBool::new(false),
            kind: kind.name(),
            limits: limits.of_keys(),
            name,
        })
    }

    /// As the configuration calls it.
    pub fn kind(&self) -> &'static str {
        self.kind
    }

    /// Of keys, whichever way they are asked for.
    pub fn limits(&self) -> Limits {
        self.limits
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    /// Around one fetch, for a request that is traced.
    pub(crate) fn span(&self) -> Span {
        self.source.span(&self.name)
    }

    /// See [`Source::change_events`].
    pub(crate) fn change_events(&self) -> Option<BoxStream<'static, ChangeEvent>> {
        let events = self.source.change_events()?;
        self.has_notifications.store(true, Ordering::Relaxed);
        Some(events)
    }

    /// Returns whether this node has subscribed to the upstream's change notifications.
    pub(crate) fn has_notifications(&self) -> bool {
        self.has_notifications.load(Ordering::Relaxed)
    }

    /// See [`Source::cut_backoff_short`].
    pub(crate) fn cut_backoff_short(&self) {
        self.source.cut_backoff_short();
    }

    /// See [`Source::fetch_with_directives`].
    pub(crate) async fn fetch_with_directives(&self, question: Question<'_>) -> FetchResult {
        self.source.fetch_with_directives(question).await
    }

    /// Dropping the future ends the call.
    pub async fn fetch(&self, question: Question<'_>) -> Result<Fetched, FetchFailed> {
        self.source.fetch(question).await
    }
}

impl Upstreams {
    pub fn get(&self, name: &str) -> Option<&Arc<Upstream>> {
        self.0.get(name)
    }

    /// In the order of their names.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Upstream>> {
        self.0.values()
    }
}

/// Of two with one name the later counts.
impl FromIterator<Upstream> for Upstreams {
    fn from_iter<I: IntoIterator<Item = Upstream>>(upstreams: I) -> Self {
        Self(
            upstreams
                .into_iter()
                .map(|upstream| (upstream.name().to_owned(), Arc::new(upstream)))
                .collect(),
        )
    }
}
