//! Tracks one listener's connections and enforces their limits, timeouts and TLS settings.
//!
//! ```text
//! accepted ── connected ── first request ──── idle, or old ─────── draining ───── closed
//!     │           └── 10 s without one ────────────────────────────┘    └ 5 s ┘      │
//!     └── 10 s without TLS ──────────────────────────────────────────────────────────┘
//! ```
//! When the listener is full, it refuses the new connection and closes the one that has been idle
//! longest, which frees capacity for the next.

use std::{
    collections::HashMap,
    net::SocketAddr,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
    task::{Context, Poll},
    time::Duration,
};

use arc_swap::{ArcSwap, ArcSwapOption};
use bytes::Bytes;
use holdfast_raft::Clock;
use http_body::{Body, Frame, SizeHint};
use parking_lot::Mutex;
use rustls::pki_types::CertificateDer;
use tokio_util::sync::CancellationToken;

use crate::{
    TcpStream,
    encryption::{self, MaybeTlsStream},
    takeover::TakeoverSlot,
    tls::{Certificate, ListenerTls},
};

/// The minimum interval between handshake warnings, since rejected clients retry indefinitely.
const WARN_INTERVAL: Duration = Duration::from_secs(1);
/// The time between the start of a graceful shutdown and closing the connection.
const DRAIN_GRACE: Duration = Duration::from_secs(5);
/// An HTTP/1 client that was active this recently may be about to send its next request.
pub const LINGER: Duration = Duration::from_millis(500);
/// Jitter on the maximum age, so that connections opened together do not close together.
const AGE_JITTER: f64 = 0.1;

/// The limits and timeouts of one listener.
#[derive(Debug, Clone, Copy)]
pub struct ListenerLimits {
    pub connections_max: usize,
    /// Connections are refused once the process has this many descriptors open.
    pub descriptors_max: u64,
    /// The maximum number of concurrent requests per connection.
    pub streams_max: u32,
    pub header_bytes_max: u32,
    /// The timeout from accepting a connection to its first request.
    pub handshake: Duration,
    /// Whether clients may connect long before their first request, as Redis clients do.
    pub keeps_unused: bool,
    /// The timeout for a connection without requests in flight.
    pub idle: Duration,
    /// How long requests may be in flight with none starting or ending; `None` if some are endless.
    pub busy: Option<Duration>,
    /// Whether an HTTP/2 connection is closed if its client does not answer a ping.
    pub needs_pings: bool,
    /// The maximum connection age, and the grace period after it.
    pub age: Option<(Duration, Duration)>,
}

/// All connections of one listener.
#[derive(Debug)]
pub struct Connections {
    /// The name in logs and metrics, such as `client`.
    listener: &'static str,
    terms: ArcSwap<ListenerLimits>,
    clock: Clock,
    /// `None` for plaintext.
    tls: ArcSwapOption<ListenerTls>,
    open: Mutex<HashMap<u64, Arc<ConnectionState>>>,
    accepted: AtomicU64,
    refused: AtomicU64,
    is_refusing: AtomicBool,
    /// Whether each response ends its HTTP/1 connection.
    is_closing: AtomicBool,
    /// Handshakes that failed, for example because of missing TLS or a rejected certificate.
    handshake_failures: AtomicU64,
    warned_ms: AtomicU64,
}

/// The client's address and TLS identity.
#[derive(Debug)]
pub struct RemoteEndpoint {
    pub address: SocketAddr,
    pub certificate: Option<Certificate>,
    /// The chain that `certificate` is the leaf of.
    pub chain: Vec<CertificateDer<'static>>,
    pub is_encrypted: bool,
}

/// A handle to a client's connection.
#[derive(Debug, Clone)]
pub struct Caller(Arc<OpenConnection>);

#[derive(Debug)]
struct OpenConnection {
    state: Arc<ConnectionState>,
    remote: Option<RemoteEndpoint>,
    /// Unregisters the connection when the last handle is dropped.
    registration: Arc<Registration>,
}

#[derive(Debug)]
struct ConnectionState {
    leave: CancellationToken,
    end: CancellationToken,
    /// Whether the next HTTP/1 response is the last.
    is_closing: AtomicBool,
    is_http2: AtomicBool,
    /// Whether the response to the latest request needs no wait.
    has_ready_response: AtomicBool,
    requests: AtomicU64,
    in_flight: AtomicUsize,
    /// Operations in flight. One request can carry many.
    operations: AtomicUsize,
    /// When a request last began or ended, or the connection was made.
    active_ms: AtomicU64,
    is_encrypted: AtomicBool,
    /// When the listener stopped accepting plaintext, or 0.
    plaintext_banned_ms: AtomicU64,
    /// Whether the TLS handshake is complete or was not needed.
    is_connected: AtomicBool,
    began: Duration,
    /// This connection's jitter on the maximum age.
    age_factor: f64,
    /// When the connection was found to exceed the maximum age, or 0.
    old_ms: AtomicU64,
    takeover: TakeoverSlot,
    clock: Clock,
}

#[derive(Debug)]
struct Registration {
    number: u64,
    connections: Arc<Connections>,
}

/// What a sweep does with a connection, in order of severity.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum SweepAction {
    Keep,
    Drain,
    Close,
}

/// A guard that counts a request as in flight until its response is sent or dropped.
#[derive(Debug)]
pub struct InFlight(Caller);

/// A response body that keeps its request in flight.
#[derive(Debug)]
pub(crate) struct TrackedBody<B> {
    body: B,
    /// A response to HEAD reports the body's length but sends no data.
    is_head: bool,
    _in_flight: InFlight,
}

impl ListenerLimits {
    /// Permissive limits that tests override as needed.
    #[cfg(test)]
    pub(crate) const LOOSE: Self = Self {
        connections_max: usize::MAX,
        descriptors_max: u64::MAX,
        streams_max: 2048,
        header_bytes_max: 16 << 10,
        handshake: Duration::from_secs(10),
        keeps_unused: false,
        idle: Duration::from_secs(600),
        busy: None,
        needs_pings: true,
        age: None,
    };
}

impl Connections {
    pub fn new(listener: &'static str, terms: ListenerLimits, clock: Clock) -> Arc<Self> {
        Arc::new(Self {
            listener,
            terms: ArcSwap::from_pointee(terms),
            clock,
            tls: ArcSwapOption::empty(),
            open: Mutex::default(),
            accepted: AtomicU64::new(0),
            refused: AtomicU64::new(0),
            is_refusing: AtomicBool::new(false),
            is_closing: AtomicBool::new(false),
            handshake_failures: AtomicU64::new(0),
            warned_ms: AtomicU64::new(0),
        })
    }

    /// Replaces the limits. They also apply to open connections, except for negotiated settings.
    pub(crate) fn allow(&self, terms: ListenerLimits) {
        self.terms.store(Arc::new(terms));
    }

    pub(crate) fn terms(&self) -> Arc<ListenerLimits> {
        self.terms.load_full()
    }

    /// Sets TLS for new connections. If plaintext is no longer accepted, open plaintext connections
    /// are shut down so that their clients reconnect with TLS.
    pub fn encrypt(&self, tls: Option<ListenerTls>) {
        let takes_plain = |tls: Option<&ListenerTls>| tls.is_none_or(|tls| tls.or_plain);
        let takes_it_still = takes_plain(tls.as_ref());
        let before = self.tls.swap(tls.map(Arc::new));
        if takes_plain(before.as_deref()) && !takes_it_still {
            let now = self.clock.monotonic_ms().max(1);
            let open = self.open.lock();
            let plain = open.values().filter(|state| state.is_plain());
            for state in plain {
                state.leave.cancel();
                state.plaintext_banned_ms.store(now, Ordering::Relaxed);
            }
        }
    }

    /// Ends every HTTP/1 connection with its next response, including connections that open later.
    pub(crate) fn close_after_responses(&self) {
        let open = self.open.lock();
        self.is_closing.store(true, Ordering::Relaxed);
        for state in open.values() {
            state.is_closing.store(true, Ordering::Relaxed);
        }
    }

    /// Returns the Unix time at which this listener's certificate expires, and its lifetime in seconds.
    pub fn certificate_expiry(&self) -> Option<(i64, u64)> {
        self.tls
            .load()
            .as_ref()
            .map(|tls| (tls.expires_at, tls.lifetime))
    }

    /// Performs the TLS handshake, if any. Returns `None` if it fails.
    pub(crate) async fn accept(
        &self,
        stream: TcpStream,
        address: SocketAddr,
    ) -> Option<(MaybeTlsStream, RemoteEndpoint)> {
        // Otherwise a small response waits for the ACK of the previous one.
        let _ = stream.set_nodelay(true);
        let tls = self.tls.load_full();
        match encryption::accept(stream, tls.as_deref()).await {
            Ok((wire, certificate)) => {
                let remote = RemoteEndpoint {
                    address,
                    certificate,
                    chain: encryption::chain(&wire).to_vec(),
                    is_encrypted: matches!(wire, MaybeTlsStream::Right(_)),
                };
                Some((wire, remote))
            }
            Err(error) => {
                self.handshake_failures.fetch_add(1, Ordering::Relaxed);
                let now = self.clock.monotonic_ms();
                let warned = self.warned_ms.load(Ordering::Relaxed);
                let since = Duration::from_millis(now.saturating_sub(warned));
                if warned == 0 || since >= WARN_INTERVAL {
                    self.warned_ms.store(now.max(1), Ordering::Relaxed);
                    let (listener, why) = (self.listener, encryption::why(&error));
                    tracing::warn!(listener, from = %address, why, "a connection was refused");
                }
                None
            }
        }
    }

    pub fn handshake_failures(&self) -> u64 {
        self.handshake_failures.load(Ordering::Relaxed)
    }

    pub fn listener(&self) -> &'static str {
        self.listener
    }

    pub fn count(&self) -> usize {
        self.open.lock().len()
    }

    /// Returns the number of connections admitted, including closed ones.
    pub fn accepted(&self) -> u64 {
        self.accepted.load(Ordering::Relaxed)
    }

    /// Returns the number of connections refused for lack of capacity.
    pub fn refused(&self) -> u64 {
        self.refused.load(Ordering::Relaxed)
    }

    /// Admits a connection if there is capacity. The kernel assigns the lowest free descriptor, so
    /// `descriptor` is a lower bound on the number of open ones.
    pub fn admit(self: &Arc<Self>, descriptor: i32, close: &CancellationToken) -> Option<Caller> {
        let descriptors = u64::try_from(descriptor).unwrap_or(u64::MAX);
        let terms = self.terms.load();
        let mut open = self.open.lock();
        let is_full = open.len() >= terms.connections_max;
        if is_full || descriptors >= terms.descriptors_max {
            // Frees capacity for the next connection, not for this one.
            if let Some(idlest) = idlest(open.values()) {
                idlest.end.cancel();
            }
            self.refused.fetch_add(1, Ordering::Relaxed);
            if !self.is_refusing.swap(true, Ordering::Relaxed) {
                tracing::warn!(
                    listener = self.listener,
                    connections = open.len(),
                    descriptors,
                    "connection limit reached"
                );
            }
            return None;
        }
        self.is_refusing.store(false, Ordering::Relaxed);
        let number = self.accepted.fetch_add(1, Ordering::Relaxed);
        let state = Arc::new(ConnectionState {
            leave: CancellationToken::new(),
            end: close.child_token(),
            is_closing: AtomicBool::new(self.is_closing.load(Ordering::Relaxed)),
            is_http2: AtomicBool::new(false),
            has_ready_response: AtomicBool::new(false),
            requests: AtomicU64::new(0),
            in_flight: AtomicUsize::new(0),
            operations: AtomicUsize::new(0),
            active_ms: AtomicU64::new(self.clock.monotonic_ms()),
            is_encrypted: AtomicBool::new(false),
            plaintext_banned_ms: AtomicU64::new(0),
            is_connected: AtomicBool::new(false),
            began: self.clock.monotonic(),
            age_factor: rand::random_range(1.0 - AGE_JITTER..=1.0 + AGE_JITTER),
            old_ms: AtomicU64::new(0),
            takeover: TakeoverSlot::default(),
            clock: self.clock.clone(),
        });
        open.insert(number, state.clone());
        let listed = Registration {
            number,
            connections: self.clone(),
        };
        Some(Caller(Arc::new(OpenConnection {
            state,
            remote: None,
            registration: Arc::new(listed),
        })))
    }

    /// Shuts down or closes the connections that have timed out.
    pub(crate) fn sweep(&self) {
        let terms = **self.terms.load();
        let takes_plain = self.tls.load().as_ref().is_none_or(|tls| tls.or_plain);
        let open = self.open.lock();
        // Unused connections must not crowd out new clients.
        let keeps_unused = terms.keeps_unused && open.len() <= terms.connections_max / 2;
        let patient = ListenerLimits {
            handshake: terms.handshake.max(terms.idle),
            ..terms
        };
        for state in open.values() {
            // Where TLS is optional, a silent plaintext client is not connected yet.
            let is_kept =
                keeps_unused && (takes_plain || state.is_connected.load(Ordering::Relaxed));
            match state.sweep_action(if is_kept { &patient } else { &terms }) {
                _ if state.is_banned_plaintext() => state.end.cancel(),
                SweepAction::Keep => {}
                SweepAction::Close if state.leave.is_cancelled() => state.end.cancel(),
                // Always start gracefully: after a system suspend, no client has had time to leave.
                SweepAction::Drain | SweepAction::Close => state.leave.cancel(),
            }
        }
    }
}

/// Returns the connection that has been idle longest, or `None` if all have requests in flight.
fn idlest<'a>(
    open: impl Iterator<Item = &'a Arc<ConnectionState>>,
) -> Option<&'a Arc<ConnectionState>> {
    open.filter(|state| state.in_flight.load(Ordering::Relaxed) == 0 && !state.end.is_cancelled())
        .min_by_key(|state| state.active_ms.load(Ordering::Relaxed))
}

impl ConnectionState {
    fn sweep_action(&self, terms: &ListenerLimits) -> SweepAction {
        self.action_for_inactivity(terms)
            .max(self.action_for_age(terms))
    }

    fn action_for_age(&self, terms: &ListenerLimits) -> SweepAction {
        let Some((most, grace)) = terms.age else {
            return SweepAction::Keep;
        };
        let now = self.clock.monotonic();
        if now.saturating_sub(self.began) < most.mul_f64(self.age_factor) {
            return SweepAction::Keep;
        }
        let now_ms = self.clock.monotonic_ms().max(1);
        // The grace period starts with the shutdown, because a reload may have changed the age.
        let asked = self
            .old_ms
            .compare_exchange(0, now_ms, Ordering::Relaxed, Ordering::Relaxed);
        let since = asked.err().unwrap_or(now_ms);
        match Duration::from_millis(now_ms.saturating_sub(since)) {
            waited if waited >= grace.max(DRAIN_GRACE) => SweepAction::Close,
            _ => SweepAction::Drain,
        }
    }

    fn action_for_inactivity(&self, terms: &ListenerLimits) -> SweepAction {
        let inactive = self.inactive();
        if self.in_flight.load(Ordering::Relaxed) > 0 {
            return match terms.busy {
                Some(busy) if inactive >= busy => SweepAction::Close,
                _ => SweepAction::Keep,
            };
        }
        let timeout = match self.requests.load(Ordering::Relaxed) {
            // Still in the TLS handshake, so a graceful shutdown is impossible.
            0 if !self.is_connected.load(Ordering::Relaxed) && inactive >= terms.handshake => {
                return SweepAction::Close;
            }
            0 => terms.handshake,
            _ => terms.idle,
        };
        match inactive {
            inactive if inactive >= timeout + DRAIN_GRACE => SweepAction::Close,
            inactive if inactive >= timeout => SweepAction::Drain,
            _ => SweepAction::Keep,
        }
    }

    fn is_plain(&self) -> bool {
        !self.is_encrypted.load(Ordering::Relaxed)
    }

    /// Returns whether this plaintext connection has outlived its grace period, even if requests
    /// are in flight. A connection that has since completed its TLS handshake is exempt.
    fn is_banned_plaintext(&self) -> bool {
        let since = self.plaintext_banned_ms.load(Ordering::Relaxed);
        let left = Duration::from_millis(self.clock.monotonic_ms().saturating_sub(since));
        since != 0 && self.is_plain() && left >= DRAIN_GRACE
    }

    fn inactive(&self) -> Duration {
        let since = self.active_ms.load(Ordering::Relaxed);
        Duration::from_millis(self.clock.monotonic_ms().saturating_sub(since))
    }

    fn mark_active(&self) {
        self.active_ms
            .store(self.clock.monotonic_ms(), Ordering::Relaxed);
    }
}

impl Caller {
    pub(crate) fn with_remote(self, remote: RemoteEndpoint) -> Self {
        self.state()
            .is_encrypted
            .store(remote.is_encrypted, Ordering::Relaxed);
        self.state().is_connected.store(true, Ordering::Relaxed);
        self.replace_remote(Some(remote))
    }

    fn state(&self) -> &ConnectionState {
        &self.0.state
    }

    fn replace_remote(&self, remote: Option<RemoteEndpoint>) -> Self {
        Self(Arc::new(OpenConnection {
            state: self.0.state.clone(),
            remote,
            registration: self.0.registration.clone(),
        }))
    }

    /// Returns the same connection as if the client had presented no certificate.
    pub fn without_certificate(&self) -> Self {
        let remote = self.remote().map(|remote| RemoteEndpoint {
            certificate: None,
            chain: Vec::new(),
            ..*remote
        });
        self.replace_remote(remote)
    }

    /// Returns `None` if there is no socket, as in tests.
    pub fn remote(&self) -> Option<&RemoteEndpoint> {
        self.0.remote.as_ref()
    }

    /// Closes the connection, which cancels all its requests.
    pub fn end(&self) {
        self.state().end.cancel();
    }

    pub fn operations(&self) -> usize {
        self.state().operations.load(Ordering::Relaxed)
    }

    pub fn operations_began(&self, count: usize) {
        self.state().operations.fetch_add(count, Ordering::Relaxed);
    }

    pub fn operations_ended(&self, count: usize) {
        self.state().operations.fetch_sub(count, Ordering::Relaxed);
    }

    pub fn is_ended(&self) -> bool {
        self.state().end.is_cancelled()
    }

    /// Marks the connection as busy until the guard is dropped.
    pub fn begin_request(&self) -> InFlight {
        InFlight::of(self.clone())
    }

    /// Counts a request that was answered without a wait.
    pub fn note_request(&self) {
        self.state().requests.fetch_add(1, Ordering::Relaxed);
        self.state().mark_active();
    }

    pub async fn ended(&self) {
        self.state().end.cancelled().await;
    }

    /// Returns the time since the connection was accepted.
    pub fn age(&self) -> Duration {
        self.state()
            .clock
            .monotonic()
            .saturating_sub(self.state().began)
    }

    /// Starts a graceful shutdown, in which requests in flight complete.
    pub fn ask_to_leave(&self) {
        self.state().leave.cancel();
    }

    pub fn is_asked_to_leave(&self) -> bool {
        self.state().leave.is_cancelled()
    }

    /// Waits until the connection should close gracefully, after its pending responses.
    pub async fn asked_to_leave(&self) {
        self.state().leave.cancelled().await;
    }

    /// Notes, within a service's `call`, that its future is ready. HTTP/2 then needs no task for it.
    pub fn note_ready_response(&self) {
        let state = self.state();
        state.has_ready_response.store(true, Ordering::Relaxed);
    }

    /// Returns the place for the protocol that follows a response with the status 101.
    pub fn takeover(&self) -> &TakeoverSlot {
        &self.state().takeover
    }

    pub(crate) fn take_ready_response(&self) -> bool {
        let state = self.state();
        state.has_ready_response.swap(false, Ordering::Relaxed)
    }

    pub(crate) fn note_http2(&self) {
        if !self.state().is_http2.load(Ordering::Relaxed) {
            self.state().is_http2.store(true, Ordering::Relaxed);
        }
    }

    /// Makes the next HTTP/1 response the last, and waits until the client has been idle for
    /// [`LINGER`]. HTTP/1 has no GOAWAY, so a request that crosses an unannounced close fails.
    pub(crate) async fn linger(&self) {
        let state = self.state();
        state.is_closing.store(true, Ordering::Relaxed);
        while !state.is_http2.load(Ordering::Relaxed) {
            let left = if state.in_flight.load(Ordering::Relaxed) > 0 {
                LINGER
            } else {
                LINGER.saturating_sub(state.inactive())
            };
            if left.is_zero() {
                return;
            }
            tokio::time::sleep(left).await;
        }
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.connections.open.lock().remove(&self.number);
    }
}

impl InFlight {
    pub(crate) fn of(caller: Caller) -> Self {
        caller.state().requests.fetch_add(1, Ordering::Relaxed);
        caller.state().in_flight.fetch_add(1, Ordering::Relaxed);
        caller.state().mark_active();
        Self(caller)
    }

    /// Returns whether an HTTP/1 connection ends with this request's response.
    pub(crate) fn is_last(&self) -> bool {
        self.0.state().is_closing.load(Ordering::Relaxed)
    }

    /// Keeps the request in flight until `body` is dropped.
    pub(crate) fn track_body<B>(self, body: B, is_head: bool) -> TrackedBody<B> {
        TrackedBody {
            body,
            is_head,
            _in_flight: self,
        }
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        let state = self.0.state();
        state.mark_active();
        state.in_flight.fetch_sub(1, Ordering::Relaxed);
    }
}

impl<B: Body<Data = Bytes> + Unpin> Body for TrackedBody<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        if self.is_head {
            Poll::Ready(None)
        } else {
            Pin::new(&mut self.body).poll_frame(context)
        }
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }

    fn is_end_stream(&self) -> bool {
        self.is_head || self.body.is_end_stream()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TERMS: ListenerLimits = ListenerLimits {
        connections_max: 2,
        descriptors_max: 100,
        idle: Duration::from_secs(300),
        busy: Some(Duration::from_secs(60)),
        ..ListenerLimits::LOOSE
    };

    fn connections() -> (Arc<Connections>, Clock) {
        let clock = Clock::system();
        (Connections::new("test", TERMS, clock.clone()), clock)
    }

    fn admit(connections: &Arc<Connections>) -> Option<Caller> {
        connections.admit(7, &CancellationToken::new())
    }

    fn remote(is_encrypted: bool) -> RemoteEndpoint {
        RemoteEndpoint {
            address: SocketAddr::from(([127, 0, 0, 1], 1)),
            certificate: None,
            chain: Vec::new(),
            is_encrypted,
        }
    }

    fn connected(connections: &Arc<Connections>) -> Caller {
        admit(connections).unwrap().with_remote(remote(false))
    }

    fn sweep_action(caller: &Caller) -> SweepAction {
        caller.state().sweep_action(&TERMS)
    }

    #[test]
    fn silent_connection_is_drained_then_closed() {
        let (connections, clock) = connections();
        let caller = connected(&connections);
        assert_eq!(sweep_action(&caller), SweepAction::Keep);
        clock.advance(TERMS.handshake);
        assert_eq!(sweep_action(&caller), SweepAction::Drain);
        connections.sweep();
        assert!(caller.state().leave.is_cancelled() && !caller.state().end.is_cancelled());
        clock.advance(DRAIN_GRACE);
        connections.sweep();
        assert!(caller.state().end.is_cancelled());
    }

    #[test]
    fn unused_connection_is_kept_until_it_is_idle_or_the_listener_is_half_full() {
        for (wait, others) in [(TERMS.idle, 0), (Duration::ZERO, 1)] {
            let (connections, clock) = connections();
            connections.allow(ListenerLimits {
                keeps_unused: true,
                ..TERMS
            });
            let caller = connected(&connections);
            clock.advance(TERMS.handshake);
            connections.sweep();
            assert!(!caller.is_asked_to_leave());
            let _others: Vec<Caller> = (0..others).map(|_| connected(&connections)).collect();
            clock.advance(wait);
            connections.sweep();
            assert!(caller.is_asked_to_leave());
        }
    }

    #[test]
    fn stalled_handshake_is_closed_without_draining() {
        let (connections, clock) = connections();
        let caller = admit(&connections).unwrap();
        clock.advance(TERMS.handshake);
        assert_eq!(sweep_action(&caller), SweepAction::Close);
    }

    #[test]
    fn old_connection_drains_with_a_grace_period() {
        let (connections, clock) = connections();
        let minute = Duration::from_secs(60);
        let caller = connected(&connections);
        let _request = InFlight::of(caller.clone());
        clock.advance(minute * 8 / 10);
        let aging = ListenerLimits {
            busy: None,
            age: Some((minute, minute)),
            ..TERMS
        };
        assert_eq!(caller.state().sweep_action(&aging), SweepAction::Keep);
        // It was allowed to grow older than that until now.
        clock.advance(10 * minute);
        connections.allow(aging);
        connections.sweep();
        assert!(caller.state().leave.is_cancelled());
        clock.advance(minute - Duration::from_secs(1));
        connections.sweep();
        assert!(!caller.is_ended());
        clock.advance(Duration::from_secs(1));
        connections.sweep();
        assert!(caller.is_ended());
    }

    #[test]
    fn busy_and_idle_connections_have_separate_timeouts() {
        let (connections, clock) = connections();
        let caller = admit(&connections).unwrap();
        let request = InFlight::of(caller.clone());
        clock.advance(Duration::from_secs(59));
        assert_eq!(sweep_action(&caller), SweepAction::Keep);
        clock.advance(Duration::from_secs(1));
        assert_eq!(
            sweep_action(&caller),
            SweepAction::Close,
            "nobody asks for so long"
        );
        let endless = ListenerLimits {
            busy: None,
            ..TERMS
        };
        assert_eq!(caller.state().sweep_action(&endless), SweepAction::Keep);
        drop(request);
        clock.advance(Duration::from_secs(299));
        assert_eq!(sweep_action(&caller), SweepAction::Keep);
        clock.advance(Duration::from_secs(1));
        assert_eq!(sweep_action(&caller), SweepAction::Drain);
    }

    #[test]
    fn full_listener_evicts_only_an_idle_connection() {
        let (connections, clock) = connections();
        let first = admit(&connections).unwrap();
        clock.advance(Duration::from_secs(1));
        let second = admit(&connections).unwrap();
        let _waits = InFlight::of(first.clone());
        assert!(admit(&connections).is_none());
        assert_eq!((connections.count(), connections.refused()), (2, 1));
        assert!(second.state().end.is_cancelled() && !first.state().end.is_cancelled());
        drop(second);
        assert!(admit(&connections).is_some());
    }

    #[test]
    fn tls_handshake_survives_the_plaintext_ban() {
        let (connections, clock) = connections();
        let caller = admit(&connections).unwrap();
        caller
            .state()
            .plaintext_banned_ms
            .store(1, Ordering::Relaxed);
        clock.advance(DRAIN_GRACE + Duration::from_secs(1));
        assert!(caller.state().is_banned_plaintext());
        assert!(
            !caller
                .with_remote(remote(true))
                .state()
                .is_banned_plaintext()
        );
    }

    #[test]
    fn last_file_descriptors_are_reserved() {
        let (connections, _) = connections();
        let close = CancellationToken::new();
        assert!(connections.admit(99, &close).is_some());
        assert!(connections.admit(100, &close).is_none());
        assert_eq!(connections.count(), 0, "the first one is gone");
    }
}
