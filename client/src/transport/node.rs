//! The client's view of one node: its address, connection, latency and recent failures.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, AtomicU64, Ordering},
    },
    time::Duration,
};

use futures::{StreamExt as _, stream::FuturesUnordered};
use holdfast_proto::limits::FRAME_BYTES_MAX;
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::transport::{Channel, Endpoint};

use crate::{
    error::last_cause,
    transport::{
        connection::Connection,
        deadline::now,
        probe::{PROBE_TIMEOUT, probe},
        security::{Credentials, Security},
        socket::Connector,
    },
};

pub(crate) const HTTP: &str = "http://";
pub(crate) const HTTPS: &str = "https://";
/// The backoff after a node's first failure. It doubles with each further failure.
const BACKOFF_FIRST: Duration = Duration::from_millis(250);
const BACKOFF_MAX: Duration = Duration::from_secs(10);
/// The HTTP/2 keepalive interval while a call waits, so that a frozen node cannot use up the call's
/// deadline.
const PROBE_EVERY: Duration = Duration::from_secs(1);
/// A node that loses this many hedged reads in a row is put in backoff.
const LOST_HEDGES_MAX: u32 = 3;
/// How long a lagging replica is avoided.
const LAG_HOLDS: Duration = Duration::from_secs(1);
/// The most connections that race when an endpoint is dialed again, and the delay between them.
const DIALS_MAX: u32 = 4;
const DIAL_STAGGER: Duration = Duration::from_millis(250);
/// A working connection is replaced at most this many times in `REPLACE_PERIOD`.
pub(crate) const REPLACEMENTS_MAX: u32 = 3;
const REPLACE_PERIOD: Duration = Duration::from_secs(2);

pub(crate) struct Node {
    address: String,
    pub(crate) endpoint: Endpoint,
    connector: Connector,
    credentials: Credentials,
    /// Whether the address was discovered instead of configured, and so may be unreachable.
    learned: bool,
    link: Mutex<ConnectionState>,
    /// Serializes connection attempts. Other callers wait for the outcome.
    dialing: tokio::sync::Mutex<()>,
    /// The smoothed round-trip time in µs, or 0 if unknown.
    time_us: AtomicU64,
    /// The number of consecutive hedged reads that this node lost.
    lost_hedges: AtomicU32,
}

#[derive(Default)]
struct ConnectionState {
    wire: Option<Connection>,
    /// Counts connections, so that a loss noticed late does not drop a newer one.
    generation: u64,
    failures: u32,
    backoff_until: Option<Instant>,
    /// Whether the node must pass a probe before calls prefer it again.
    is_suspect: bool,
    /// Whether the node has accepted a new connection, and has not yet responded to its probe.
    awaits_probe: bool,
    /// Whether the node lost a race with its first connection, and has had no call or failure since.
    is_starting_late: bool,
    /// Why the last connection attempt failed, for the callers that waited for it.
    dial_error: Option<String>,
    /// The replica's last reported lag, and the time of the report.
    lag: Option<(Duration, Instant)>,
    /// The start of the current `REPLACE_PERIOD`, and the replacements in it.
    replacements: Option<(Instant, u32)>,
}

impl ConnectionState {
    /// Counts a replacement of the connection. Returns false if there have been too many.
    fn may_replace(&mut self) -> bool {
        let at = now();
        let current = self
            .replacements
            .filter(|(began, _)| at < *began + REPLACE_PERIOD);
        let (began, count) = current.unwrap_or((at, 0));
        self.replacements = Some((began, count.saturating_add(1)));
        count < REPLACEMENTS_MAX
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reachability {
    /// Connected, or a configured endpoint that has never failed.
    Ready,
    /// Suspect, or not connected and either failed earlier or was only discovered.
    Unproven,
    /// Failed recently.
    InBackoff,
}

/// A node's distance from the client, in order of preference.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Distance {
    SameZone,
    SameRegion,
    Elsewhere,
    /// An endpoint that is not a member's address, such as a load balancer or a proxy.
    Unknown,
}

/// Among equally distant nodes, prefer those within twice the lowest latency plus this slack.
pub(crate) const TIME_SLACK: Duration = Duration::from_millis(1);

/// A connection and its generation.
pub(crate) struct Connected {
    pub(crate) wire: Connection,
    pub(crate) generation: u64,
}

/// The error returned for an unusable endpoint.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidEndpoint {
    #[error("endpoint `{0}` is not host:port, http://host:port or https://host:port")]
    Address(String),
    #[error("endpoint `{0}` uses http, but TLS is enabled: use https:// or omit the scheme")]
    Plain(String),
    #[error("endpoint `{0}` uses https, but others do not: use the same scheme for all")]
    Mixed(String),
    #[error("cannot configure TLS: {0}")]
    Tls(String),
}

/// Keeps `InvalidEndpoint(text)` valid as an expression and as a pattern. The enum shadows the glob
/// import in the type namespace only.
mod tuple_constructor {
    pub use super::InvalidEndpoint::Address as InvalidEndpoint;
}
pub use self::tuple_constructor::*;

impl Node {
    pub(crate) fn new(
        text: &str,
        connect_timeout: Duration,
        learned: bool,
        security: &Security,
    ) -> Result<Self, InvalidEndpoint> {
        let invalid = || InvalidEndpoint::Address(text.to_owned());
        let tls = security.tls.as_ref();
        if tls.is_some() && text.starts_with(HTTP) {
            return Err(InvalidEndpoint::Plain(text.to_owned()));
        }
        let scheme = if tls.is_some() { HTTPS } else { HTTP };
        let address = text
            .strip_prefix(scheme)
            .unwrap_or(text)
            .trim_end_matches('/');
        let endpoint =
            Endpoint::from_shared(format!("{scheme}{address}")).map_err(|_| invalid())?;
        let uri = endpoint.uri();
        // Accept only host and port: no path, user or second scheme.
        let plain = uri
            .authority()
            .is_some_and(|authority| authority.as_str() == address && !address.contains('@'));
        if !plain
            || uri.port_u16().is_none_or(|port| port == 0)
            || uri.host().is_none_or(str::is_empty)
        {
            return Err(invalid());
        }
        let endpoint = endpoint
            .user_agent(concat!("holdfast-client/", env!("CARGO_PKG_VERSION")))
            .map_err(|_| invalid())?
            .max_frame_size(FRAME_BYTES_MAX)
            // A response that crosses the cancellation of its call counts as an error, for the life of the connection.
            .http2_max_local_error_reset_streams(None)
            .http2_keep_alive_interval(PROBE_EVERY)
            .keep_alive_timeout(PROBE_TIMEOUT);
        let endpoint = match tls {
            Some(tls) => tls.over(endpoint).map_err(InvalidEndpoint::Tls)?,
            None => endpoint,
        };
        let address = address.to_owned();
        Ok(Self {
            address,
            endpoint,
            connector: Connector::new(connect_timeout),
            credentials: security.credentials.clone(),
            learned,
            link: Mutex::new(ConnectionState::default()),
            dialing: tokio::sync::Mutex::new(()),
            time_us: AtomicU64::new(0),
            lost_hedges: AtomicU32::new(0),
        })
    }

    pub(crate) fn address(&self) -> &str {
        &self.address
    }

    /// Returns the connection, connecting first if needed. The error is a human-readable cause.
    pub(crate) async fn connected(&self, limit: Duration) -> Result<Connected, String> {
        if let Some(connected) = self.current() {
            return Ok(connected);
        }
        match tokio::time::timeout(limit, self.dial(limit, false)).await {
            Ok(outcome) => outcome,
            Err(_) => {
                self.back_off();
                Err(format!("no connection within {limit:?}"))
            }
        }
    }

    /// Like `connected`, but also probes a new or suspect connection. The attempt starts at once,
    /// and runs to its end even if the future is dropped.
    pub(crate) fn verify(
        self: &Arc<Self>,
        connect_timeout: Duration,
    ) -> impl Future<Output = Result<Connected, String>> + use<> {
        let node = self.clone();
        let task = tokio::spawn(async move { node.dial(connect_timeout, true).await });
        async move { task.await.map_err(|error| error.to_string())? }
    }

    /// Drops a lost connection, so that the next call reconnects explicitly and can tell a
    /// connection failure from a lost request.
    pub(crate) fn lost(&self, generation: u64) {
        let mut link = self.link.lock();
        if link.generation == generation {
            link.wire = None;
        }
    }

    /// Replaces connection `generation`, so that a load balancer can choose another node. Other calls
    /// keep using it until the new one responds. Resolves to whether there is a newer connection. The
    /// attempt starts at once, and runs to its end even if the future is dropped.
    pub(crate) fn replace(
        self: &Arc<Self>,
        generation: u64,
        connect_timeout: Duration,
    ) -> impl Future<Output = bool> + use<> {
        let node = self.clone();
        let task = tokio::spawn(async move {
            let _one_at_a_time = node.dialing.lock().await;
            if node.link.lock().generation != generation {
                return true;
            }
            let may_replace = node.link.lock().may_replace();
            may_replace && node.open(connect_timeout, true).await.is_ok()
        });
        async move { task.await.unwrap_or(false) }
    }

    /// Returns true if the node has ever been connected to.
    pub(crate) fn was_connected(&self) -> bool {
        self.link.lock().generation > 0
    }

    /// Connects, unless a concurrent attempt succeeds or fails first.
    async fn dial(&self, limit: Duration, probes: bool) -> Result<Connected, String> {
        let failures = self.failures();
        let _one_at_a_time = self.dialing.lock().await;
        let outcome = match self.current() {
            Some(connected) if !probes || self.is_usable() => return Ok(connected),
            _ if self.failures() > failures => {
                let why = self.link.lock().dial_error.clone();
                return Err(why.unwrap_or_else(|| "a concurrent attempt failed".to_owned()));
            }
            Some(connected) => self.recheck(connected).await,
            None => self.open(limit, probes).await,
        };
        if let Err(why) = &outcome {
            self.link.lock().dial_error = Some(why.clone());
            self.back_off();
        }
        outcome
    }

    async fn open(&self, limit: Duration, probes: bool) -> Result<Connected, String> {
        let (channel, took) = if probes && !self.learned && self.was_connected() {
            self.first_responsive(limit).await?
        } else {
            self.connect_once(limit, probes).await?
        };
        self.took(took);
        Ok(self.joined(channel))
    }

    /// Opens further connections while none responds. The endpoint may be a load balancer that still
    /// sends some of them to a frozen node.
    async fn first_responsive(&self, limit: Duration) -> Result<(Channel, Duration), String> {
        let mut attempts = FuturesUnordered::new();
        let mut started = 0;
        loop {
            if started < DIALS_MAX {
                started += 1;
                attempts.push(self.connect_once(limit, true));
            }
            let next = tokio::time::timeout(DIAL_STAGGER, attempts.next()).await;
            if let Ok(Some(outcome)) = next
                && (outcome.is_ok() || attempts.is_empty())
            {
                return outcome;
            }
        }
    }

    /// Returns a new channel, and the time that connecting took.
    async fn connect_once(
        &self,
        limit: Duration,
        probes: bool,
    ) -> Result<(Channel, Duration), String> {
        // Each attempt resolves the host name again.
        let began = now();
        let connecting = self.endpoint.connect_with_connector(self.connector.clone());
        let channel = tokio::time::timeout(limit, connecting)
            .await
            .map_err(|_| format!("no connection within {limit:?}"))?
            .map_err(|error| last_cause(&error))?;
        let took = began.elapsed();
        if probes {
            self.link.lock().awaits_probe = true;
            let probed = probe(channel.clone()).await;
            self.link.lock().awaits_probe = false;
            probed?;
        }
        Ok((channel, took))
    }

    /// Probes a suspect connection, and drops it if the node does not respond.
    async fn recheck(&self, connected: Connected) -> Result<Connected, String> {
        if let Err(why) = probe(connected.wire.transport()).await {
            self.lost(connected.generation);
            return Err(why);
        }
        self.link.lock().is_suspect = false;
        Ok(connected)
    }

    fn failures(&self) -> u32 {
        self.link.lock().failures
    }

    fn current(&self) -> Option<Connected> {
        let link = self.link.lock();
        link.wire.clone().map(|wire| Connected {
            wire,
            generation: link.generation,
        })
    }

    /// Returns the connection if there is one and the node has not failed since it last responded.
    pub(crate) fn ready_connection(&self) -> Option<Connected> {
        let link = self.link.lock();
        let is_trusted = link.backoff_until.is_none() && !link.is_suspect;
        let wire = link.wire.as_ref().filter(|_| is_trusted);
        wire.map(|wire| Connected {
            wire: wire.clone(),
            generation: link.generation,
        })
    }

    pub(crate) fn joined(&self, channel: Channel) -> Connected {
        let connector = self.connector.clone();
        // Unlike the connector's own timeout, this covers the TLS handshake.
        let endpoint = self.endpoint.clone();
        let endpoint = endpoint.connect_timeout(connector.connect_timeout);
        let dial_second = move || endpoint.connect_with_connector_lazy(connector);
        let wire = Connection::new(channel, dial_second, &self.credentials);
        let mut link = self.link.lock();
        link.generation += 1;
        link.failures = 0;
        link.backoff_until = None;
        link.is_suspect = false;
        link.dial_error = None;
        link.wire = Some(wire.clone());
        Connected {
            wire,
            generation: link.generation,
        }
    }

    pub(crate) fn is_connected(&self) -> bool {
        self.link.lock().wire.is_some()
    }

    /// Returns true if the node has a connection that needs no probe.
    pub(crate) fn is_usable(&self) -> bool {
        let link = self.link.lock();
        link.wire.is_some() && !link.is_suspect
    }

    /// Returns true if the node has failed, and has not been connected to since.
    pub(crate) fn is_down(&self) -> bool {
        let link = self.link.lock();
        link.wire.is_none() && link.failures > 0
    }

    /// Returns true if nothing counts against the node but a slow first connection.
    pub(crate) fn is_starting_late(&self) -> bool {
        self.link.lock().is_starting_late
    }

    /// Records that a call has reached the node, whose outcomes decide its place from now on.
    pub(crate) fn started(&self) {
        self.link.lock().is_starting_late = false;
    }

    /// Returns true if the node has accepted a new connection, but is silent on it so far.
    pub(crate) fn awaits_probe(&self) -> bool {
        self.link.lock().awaits_probe
    }

    /// Makes calls avoid the node until it has passed a probe.
    pub(crate) fn suspect(&self) {
        let mut link = self.link.lock();
        link.is_suspect = true;
        link.is_starting_late = link.generation == 0 && link.failures == 0;
    }

    pub(crate) fn is_in_backoff(&self) -> bool {
        self.reach() == Reachability::InBackoff
    }

    pub(crate) fn reach(&self) -> Reachability {
        let link = self.link.lock();
        if link.backoff_until.is_some_and(|until| now() < until) {
            Reachability::InBackoff
        } else if !link.is_suspect && (link.wire.is_some() || (link.failures == 0 && !self.learned))
        {
            Reachability::Ready
        } else {
            Reachability::Unproven
        }
    }

    /// Starts [`Self::verify`], unless a connection attempt is in progress.
    pub(crate) fn dial_in_background(self: &Arc<Self>, limit: Duration) {
        if self.dialing.try_lock().is_ok() {
            drop(self.verify(limit));
        }
    }

    // ---- latency and health ----

    /// Records a successful response and its latency, and ends any backoff.
    pub(crate) fn answered(&self, took: Duration) {
        self.took(took);
        self.connector.transfer().end();
        if self.has_lost_hedge() {
            self.lost_hedges.store(0, Ordering::Relaxed);
            let mut link = self.link.lock();
            link.failures = 0;
            link.backoff_until = None;
        }
    }

    /// Updates the round-trip estimate. It falls quickly and rises slowly, because most slow
    /// responses are due to work, not distance.
    fn took(&self, took: Duration) {
        let took = u64::try_from(took.as_micros()).unwrap_or(u64::MAX).max(1);
        let known = self.time_us.load(Ordering::Relaxed);
        let time = match known {
            0 => took,
            known if took < known => known - (known - took) / 4,
            known => known.saturating_add((took - known) / 32),
        };
        self.time_us.store(time.max(1), Ordering::Relaxed);
    }

    /// Returns the round-trip estimate, or `None` if there is no sample.
    pub(crate) fn time(&self) -> Option<Duration> {
        let time = self.time_us.load(Ordering::Relaxed);
        (time > 0).then(|| Duration::from_micros(time))
    }

    /// Returns true if a large response from the node is arriving.
    pub(crate) fn is_sending(&self) -> bool {
        self.connector.transfer().is_active()
    }

    /// Returns true if the node has lost a hedged read, or has failed, since its last response.
    pub(crate) fn has_lost_hedge(&self) -> bool {
        self.lost_hedges.load(Ordering::Relaxed) > 0
    }

    /// Records that this node lost a hedged read.
    pub(crate) fn lost_hedge(&self) {
        if self.lost_hedges.fetch_add(1, Ordering::Relaxed) + 1 >= LOST_HEDGES_MAX
            && !self.is_in_backoff()
        {
            self.back_off();
        }
    }

    /// Records the replica's lag. An unknown lag counts as unbounded.
    pub(crate) fn lags(&self, lag: Option<Duration>) {
        self.link.lock().lag = Some((lag.unwrap_or(Duration::MAX), now()));
    }

    /// Returns true if the replica recently reported more than the allowed lag.
    pub(crate) fn is_behind(&self, allowed: Option<Duration>) -> bool {
        let Some(allowed) = allowed else { return false };
        let lag = self.link.lock().lag;
        lag.is_some_and(|(lag, at)| lag > allowed && now() < at + LAG_HOLDS)
    }

    /// Puts the node in backoff because it is unreachable or unresponsive.
    pub(crate) fn back_off(&self) {
        let mut link = self.link.lock();
        // 2^6 x BACKOFF_FIRST exceeds BACKOFF_MAX.
        let rest = (BACKOFF_FIRST * (1 << link.failures.min(6))).min(BACKOFF_MAX);
        // A nonzero count makes the next response end the backoff.
        self.lost_hedges.fetch_max(1, Ordering::Relaxed);
        link.failures = link.failures.saturating_add(1);
        link.is_starting_late = false;
        link.backoff_until = Some(now() + rest);
    }
}
