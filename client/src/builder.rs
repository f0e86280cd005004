//! Configures and builds a client. No connection is made until the first call.

use std::{sync::Arc, time::Duration};

use holdfast_proto::limits::DEADLINE_DEFAULT;

use crate::{
    Client, Follow, InvalidEndpoint, NearCacheOptions, Tls,
    client::ClientInner,
    members::Members,
    near::NearStore,
    ops::load::LoadState,
    request_id::RequestIds,
    transport::{
        call::RetryPolicy,
        hedge::Hedging,
        retry::RetryBudget,
        route::{Locality, Routes},
        security::{Credentials, Security, TraceParent},
    },
};

/// Longer than an intercontinental handshake, but short enough that a dead endpoint leaves most of
/// a call's deadline.
const CONNECT_TIMEOUT_DEFAULT: Duration = Duration::from_secs(1);
/// About four seconds of backoff, which is longer than an election.
const RETRIES_DEFAULT: u32 = 16;

/// Configures a [`Client`]. Created by [`Client::builder`].
#[derive(Clone)]
#[must_use = "call `build` to create the client"]
pub struct Builder {
    endpoints: Vec<String>,
    timeout: Duration,
    connect_timeout: Duration,
    retries: u32,
    /// Defaults to `retries`.
    unreachable_retries: Option<u32>,
    request_ids: bool,
    follow: Follow,
    here: Locality,
    hedging: bool,
    lag_max: Option<Duration>,
    near_cache: Option<NearCacheOptions>,
    tls: Option<Tls>,
    token: Option<String>,
    trace_parent: Option<TraceParent>,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum BuildError {
    #[error("no endpoints configured: add at least one host:port")]
    NoEndpoint,
    #[error("the token contains a character that is not allowed in an HTTP header")]
    Token,
    #[error(transparent)]
    Endpoint(#[from] InvalidEndpoint),
}

impl Builder {
    pub(crate) fn new() -> Self {
        Self {
            endpoints: Vec::new(),
            timeout: DEADLINE_DEFAULT,
            connect_timeout: CONNECT_TIMEOUT_DEFAULT,
            retries: RETRIES_DEFAULT,
            unreachable_retries: None,
            request_ids: true,
            follow: Follow::Members,
            here: Locality::default(),
            hedging: true,
            lag_max: None,
            near_cache: None,
            tls: None,
            token: None,
            trace_parent: None,
        }
    }

    /// Adds endpoints as `host:port`, in order of preference.
    ///
    /// One endpoint is enough, but more are needed for failover. If the first does not respond
    /// within 100 ms, the client also connects to the others and uses the first that does. If all
    /// start with `https://`, the client uses [`tls`](Self::tls) with the system's CAs.
    pub fn endpoints<E: Into<String>>(mut self, endpoints: impl IntoIterator<Item = E>) -> Self {
        self.endpoints.extend(endpoints.into_iter().map(Into::into));
        self
    }

    /// Enables TLS for all connections.
    pub fn tls(mut self, tls: Tls) -> Self {
        self.tls = Some(tls);
        self
    }

    /// Sets the bearer token that authenticates every call. Without [`tls`](Self::tls) it is sent
    /// in plain text.
    pub fn token(mut self, token: impl Into<String>) -> Self {
        self.token = Some(token.into());
        self
    }

    /// Sets the total timeout of a call, including retries. Defaults to 5 s.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Sets the timeout of one connection attempt, within the call's deadline. Defaults to 1 s.
    pub fn connect_timeout(mut self, timeout: Duration) -> Self {
        self.connect_timeout = timeout;
        self
    }

    /// Sets the maximum number of retry rounds within the call's deadline. Each round backs off and
    /// then tries all nodes again. With 0, each node is tried once. Defaults to 16.
    ///
    /// Rounds in which a node [has long had no leader](crate::Error::leaderless_for) do not count.
    pub fn retries(mut self, rounds: u32) -> Self {
        self.retries = rounds;
        self
    }

    /// Limits the rounds in which no node is reachable, so that an interactive command fails
    /// quickly.
    #[cfg(feature = "cli")]
    pub(crate) fn unreachable_retries(mut self, rounds: u32) -> Self {
        self.unreachable_retries = Some(rounds);
        self
    }

    /// Enables or disables request IDs. Without them, a mutation whose outcome is unknown is not
    /// retried. Enabled by default.
    pub fn request_ids(mut self, on: bool) -> Self {
        self.request_ids = on;
        self
    }

    /// Sets which nodes the client uses in addition to its endpoints. Defaults to
    /// [`Follow::Members`].
    pub fn follow(mut self, follow: Follow) -> Self {
        self.follow = follow;
        self
    }

    /// Sets the client's region, matched against each node's `node.region`. Reads stay in the
    /// region as long as a node there responds.
    ///
    /// ```
    /// # fn example() -> Result<(), holdfast_client::BuildError> {
    /// let client = holdfast_client::Client::builder()
    ///     .endpoints(["holdfast.cache.svc:7400"])
    ///     .region("eu-west")
    ///     .zone("eu-west-1b")
    ///     .build()?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn region(mut self, region: impl Into<String>) -> Self {
        self.here.region = region.into();
        self
    }

    /// Sets the client's zone within its [`region`](Self::region), matched against `node.zone`.
    pub fn zone(mut self, zone: impl Into<String>) -> Self {
        self.here.zone = zone.into();
        self
    }

    /// Enables or disables hedged reads. A read slower than the 95th percentile is also sent to a
    /// second node, and the first response is used. This adds at most 5% load. Enabled by default.
    ///
    /// A read is not hedged while a large response arrives, and leaves the client's
    /// [`region`](Self::region) only after 250 ms, or an eighth of its timeout if that is less.
    pub fn hedging(mut self, on: bool) -> Self {
        self.hedging = on;
        self
    }

    /// Sets the maximum acceptable replica lag.
    ///
    /// The client temporarily avoids a replica whose lag is higher or unknown, and returns its
    /// response only if no other node has a better one. [`Replica::lag`](crate::Replica::lag)
    /// reports the lag.
    pub fn max_replica_lag(mut self, lag: Duration) -> Self {
        self.lag_max = Some(lag);
        self
    }

    /// Keeps the results of [`get`](Client::get), [`batch_get`](Client::batch_get) and
    /// [`load`](Client::load) in this process, for all sessions of the client. Off by default.
    ///
    /// The node that served a key reports its next change. A session reads its own writes, and a value
    /// is never served past its TTL. Another client's write can go unseen for as long as
    /// [`Answer::verified_within`](crate::Answer::verified_within) says, which is at most
    /// [`max_staleness`](NearCacheOptions::max_staleness) when the key is looked up. Without that
    /// proof, the read goes to the cluster.
    ///
    /// A read with another consistency, or with `token`, `max_age`, `no_cache`, `only_if_cached` or
    /// `if_version_not`, always goes to the cluster. A local result has the token of the read that
    /// fetched it, which may be too old to start a watch.
    ///
    /// ```no_run
    /// use holdfast_client::{Client, NearCacheOptions};
    ///
    /// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
    /// let client = Client::builder()
    ///     .endpoints(["127.0.0.1:7400"])
    ///     .near_cache(NearCacheOptions::new().max_bytes(16 << 20))
    ///     .build()?;
    /// let flag = client.get("flag/checkout").await?.answer;
    /// println!("local: {}, current within {:?}", flag.is_near, flag.verified_within);
    /// # Ok(())
    /// # }
    /// ```
    pub fn near_cache(mut self, options: NearCacheOptions) -> Self {
        self.near_cache = Some(options);
        self
    }

    /// Sets a callback that links the nodes' spans to the caller's trace. It is called before each
    /// attempt, inside a `node.ask` span, and returns the W3C `traceparent`.
    ///
    /// ```
    /// # fn current_trace_parent() -> Option<String> { None }
    /// // With `tracing-opentelemetry`: from `Span::current().context().span().span_context()`.
    /// let builder = holdfast_client::Client::builder().trace_parent(current_trace_parent);
    /// ```
    pub fn trace_parent(
        mut self,
        parent: impl Fn() -> Option<String> + Send + Sync + 'static,
    ) -> Self {
        self.trace_parent = Some(Arc::new(parent));
        self
    }

    /// Builds the client without connecting. The client must be used inside a tokio runtime.
    pub fn build(self) -> Result<Client, BuildError> {
        if self.endpoints.is_empty() {
            return Err(BuildError::NoEndpoint);
        }
        let credentials = match self.token {
            Some(token) => Credentials::token(&token).ok_or(BuildError::Token)?,
            None => Credentials::default(),
        };
        let credentials = credentials.in_trace(self.trace_parent);
        let security = Security {
            tls: self.tls,
            credentials,
        };
        let routes = |security| {
            Routes::new(
                &self.endpoints,
                self.connect_timeout,
                self.follow,
                self.here.clone(),
                security,
            )
        };
        Ok(Client::new(ClientInner {
            routes: routes(security.clone())?,
            watches: routes(security)?,
            mutations: RequestIds::new(),
            loads: LoadState::default(),
            members: Members::default(),
            near: self.near_cache.map(NearStore::new).map(Arc::new),
            timeout: self.timeout,
            retry_policy: RetryPolicy {
                retries: self.retries,
                unreachable_retries: self.unreachable_retries.unwrap_or(self.retries),
                budget: RetryBudget::default(),
                hedging: self.hedging.then(Hedging::default),
                lag_max: self.lag_max,
            },
            request_ids: self.request_ids,
        }))
    }
}

// Only the `trace_parent` callback prevents the automatic implementations, and a builder never calls it.
impl std::panic::UnwindSafe for Builder {}
impl std::panic::RefUnwindSafe for Builder {}

/// The output omits the bearer token.
impl std::fmt::Debug for Builder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Builder")
            .field("endpoints", &self.endpoints)
            .field("timeout", &self.timeout)
            .field("tls", &self.tls)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_without_a_good_endpoint_is_not_built() {
        assert_eq!(Builder::new().build().unwrap_err(), BuildError::NoEndpoint);
        let error = Builder::new()
            .endpoints(["a:1", "nonsense"])
            .build()
            .unwrap_err();
        assert_eq!(
            error.to_string(),
            "endpoint `nonsense` is not host:port, http://host:port or https://host:port"
        );
    }
}
