//! How a client is made. Nothing is connected here: the first call does that.

use std::{sync::Arc, time::Duration};

use holdfast_proto::limits::DEADLINE_DEFAULT;

use crate::{
    call::Patience,
    client::{Client, Shared},
    hedge::Hedging,
    load::LoadState,
    members::Members,
    mutation::Mutations,
    node::InvalidEndpoint,
    retry::Budget,
    route::{Follow, Place, Routes},
    security::{Credentials, Security, Tls, TraceParent},
};

/// Longer than a handshake around the world takes, and short enough that a dead endpoint leaves
/// most of a call's time.
const CONNECT_TIMEOUT_DEFAULT: Duration = Duration::from_secs(1);
/// About four seconds of pauses: an election and more.
const RETRIES_DEFAULT: u32 = 16;

/// From [`Client::builder`].
#[derive(Clone)]
#[must_use = "a builder builds nothing until `build`"]
pub struct Builder {
    endpoints: Vec<String>,
    timeout: Duration,
    connect_timeout: Duration,
    retries: u32,
    /// None: as `retries`.
    unreachable_retries: Option<u32>,
    request_ids: bool,
    follow: Follow,
    here: Place,
    hedging: bool,
    lag_max: Option<Duration>,
    tls: Option<Tls>,
    token: Option<String>,
    trace_parent: Option<TraceParent>,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum BuildError {
    #[error("no endpoint is given")]
    NoEndpoint,
    #[error("the token has a character that no header may have")]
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
            here: Place::default(),
            hedging: true,
            lag_max: None,
            tls: None,
            token: None,
            trace_parent: None,
        }
    }

    /// Adds nodes to ask, `host:port`, in the order of preference. One is enough, but only others can
    /// stand in for it. `https://` before all of them is as [`tls`](Self::tls) with the system's CAs.
    pub fn endpoints<E: Into<String>>(mut self, endpoints: impl IntoIterator<Item = E>) -> Self {
        self.endpoints.extend(endpoints.into_iter().map(Into::into));
        self
    }

    /// Encrypts every connection, and says whom to trust.
    pub fn tls(mut self, tls: Tls) -> Self {
        self.tls = Some(tls);
        self
    }

    /// Says with every call who this client is. Without [`tls`](Self::tls) whoever is on the way can
    /// read it.
    pub fn token(mut self, token: impl Into<String>) -> Self {
        self.token = Some(token.into());
        self
    }

    /// The total time of one call, over all its tries. 5 s if not said.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// The most that one connection may take, inside the call's time. 1 s if not said.
    pub fn connect_timeout(mut self, timeout: Duration) -> Self {
        self.connect_timeout = timeout;
        self
    }

    /// How often a call may ask all nodes again after a pause, inside its time. 0: each node once.
    /// 16 if not said.
    pub fn retries(mut self, rounds: u32) -> Self {
        self.retries = rounds;
        self
    }

    /// For somebody who waits at a terminal: says soon that nobody listens.
    #[cfg(feature = "cli")]
    pub(crate) fn unreachable_retries(mut self, rounds: u32) -> Self {
        self.unreachable_retries = Some(rounds);
        self
    }

    /// Without request ids a mutation whose outcome is unknown is not tried again. On if not said.
    pub fn request_ids(mut self, on: bool) -> Self {
        self.request_ids = on;
        self
    }

    /// Whom it asks beside its endpoints. [`Follow::Members`] if not said.
    pub fn follow(mut self, follow: Follow) -> Self {
        self.follow = follow;
        self
    }

    /// Where this client is, in the words of the nodes' `node.region`: there it reads, as long as a
    /// node there answers.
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

    /// Where in its [`region`](Self::region), in the words of `node.zone`.
    pub fn zone(mut self, zone: impl Into<String>) -> Self {
        self.here.zone = zone.into();
        self
    }

    /// Whether a read that takes longer than nineteen of twenty do is asked of a second node too: the
    /// first answer counts. It adds a twentieth to the load at most. On if not said.
    pub fn hedging(mut self, on: bool) -> Self {
        self.hedging = on;
        self
    }

    /// How far behind a replica may be. One that is further, or does not know, is left alone for a
    /// while, and its answer is given only if no other node has a better one:
    /// [`Replica::lag`](crate::Replica::lag) says what it is.
    pub fn max_replica_lag(mut self, lag: Duration) -> Self {
        self.lag_max = Some(lag);
        self
    }

    /// Joins the nodes' spans to the caller's trace: asked before each try for its W3C `traceparent`,
    /// inside a span `node.ask` of its own.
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

    /// Connects to nothing yet. The client must be used inside a tokio runtime.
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
        Ok(Client::new(Shared {
            routes: routes(security.clone())?,
            watches: routes(security)?,
            mutations: Mutations::new(),
            loads: LoadState::default(),
            members: Members::default(),
            timeout: self.timeout,
            patience: Patience {
                retries: self.retries,
                unreachable_retries: self.unreachable_retries.unwrap_or(self.retries),
                budget: Budget::default(),
                hedging: self.hedging.then(Hedging::default),
                lag_max: self.lag_max,
            },
            request_ids: self.request_ids,
        }))
    }
}

/// Without the token.
// Only the `trace_parent` callback prevents the automatic implementations, and a builder never calls it.
impl std::panic::UnwindSafe for Builder {}
impl std::panic::RefUnwindSafe for Builder {}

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
