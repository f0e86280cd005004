//! The connections of one listener: how many there may be, how they are encrypted, and which of them
//! are over.
//!
//! ```text
//! accepted ── connected ── first request ──── idle, or old ──── asked to leave ── ended
//!     │           └── 10 s without one ────────────────────────────┘    └ 5 s ┘      │
//!     └── 10 s without TLS ──────────────────────────────────────────────────────────┘
//! ```
//! Who asks nothing makes room for who comes: where there is none left, the connection that has been
//! idle for longest ends. Must never know what is asked.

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
use tokio::net::TcpStream;
use tokio_util::sync::CancellationToken;

use super::encryption::{self, Wire};
use crate::net::tls::{Accepted, Certificate};

/// Who cannot connect is told of no sooner than this again: whoever is refused tries on for ever.
const SAY_EVERY: Duration = Duration::from_secs(1);
/// For those that were asked to leave.
const LEAVING: Duration = Duration::from_secs(5);
/// The share by which connections grow older or less old than their listener says: those that came
/// together do not go together.
const AGE_JITTER: f64 = 0.1;

/// What a listener allows.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Terms {
    pub(crate) connections_max: usize,
    /// Descriptors of the process from which on it takes no connection.
    pub(crate) descriptors_max: u64,
    /// Requests of one connection at once.
    pub(crate) streams_max: u32,
    pub(crate) header_bytes_max: u32,
    /// From the start of a connection to its first request.
    pub(crate) handshake: Duration,
    /// How long a connection may stay that asks nothing.
    pub(crate) idle: Duration,
    /// How long a request may go on without another one; `None` where some have no end.
    pub(crate) busy: Option<Duration>,
    /// When a connection is asked to leave whatever it does, and how long it may take to go.
    pub(crate) age: Option<(Duration, Duration)>,
}

/// All connections of one listener.
#[derive(Debug)]
pub(crate) struct Connections {
    /// For logs and metrics: `client`.
    listener: &'static str,
    terms: ArcSwap<Terms>,
    clock: Clock,
    /// In plain text without it.
    tls: ArcSwapOption<Accepted>,
    open: Mutex<HashMap<u64, Arc<State>>>,
    accepted: AtomicU64,
    refused: AtomicU64,
    is_refusing: AtomicBool,
    /// Connections that came to nothing before their first request: no TLS, or a wrong certificate.
    strangers: AtomicU64,
    said_ms: AtomicU64,
}

/// Who connected, as far as the connection itself tells.
#[derive(Debug)]
pub(crate) struct Remote {
    pub(crate) address: SocketAddr,
    pub(crate) certificate: Option<Certificate>,
    /// The chain that `certificate` is the leaf of.
    pub(crate) chain: Vec<CertificateDer<'static>>,
    pub(crate) is_encrypted: bool,
}

/// Who is at the other end of a connection. In the extensions of every request.
#[derive(Debug, Clone)]
pub(crate) struct Caller {
    state: Arc<State>,
    remote: Option<Arc<Remote>>,
    /// Takes the connection off the list when the last that knows it is gone.
    _listed: Arc<Listed>,
}

#[derive(Debug)]
struct State {
    leave: CancellationToken,
    end: CancellationToken,
    requests: AtomicU64,
    in_flight: AtomicUsize,
    /// Operations under way, which one request may have many of.
    operations: AtomicUsize,
    /// When a request last began or ended, or the connection was made.
    active_ms: AtomicU64,
    is_encrypted: AtomicBool,
    /// Since when plain text will do no more; 0 while it does.
    unwanted_ms: AtomicU64,
    /// It has passed TLS, or needed none.
    is_connected: AtomicBool,
    began: Duration,
    /// Its own measure of the age that its listener allows.
    age_factor: f64,
    /// Since when it is too old; 0 before.
    old_ms: AtomicU64,
    clock: Clock,
}

#[derive(Debug)]
struct Listed {
    number: u64,
    connections: Arc<Connections>,
}

/// What becomes of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Verdict {
    Stays,
    Leaves,
    Ends,
}

/// A request in flight, until the last byte of its answer is taken or nobody takes it any more.
#[derive(Debug)]
pub(crate) struct InFlight(Caller);

/// An answer's body that keeps its request in flight.
#[derive(Debug)]
pub(super) struct Answer<B> {
    body: B,
    /// To a HEAD: it has the length of its body, and nothing of it.
    is_head: bool,
    _in_flight: InFlight,
}

impl Terms {
    /// Of a listener without bounds, for tests to set some.
    #[cfg(test)]
    pub(crate) const LOOSE: Self = Self {
        connections_max: usize::MAX,
        descriptors_max: u64::MAX,
        streams_max: 2048,
        header_bytes_max: 16 << 10,
        handshake: Duration::from_secs(10),
        idle: Duration::from_secs(600),
        busy: None,
        age: None,
    };
}

impl Connections {
    pub(crate) fn new(listener: &'static str, terms: Terms, clock: Clock) -> Arc<Self> {
        Arc::new(Self {
            listener,
            terms: ArcSwap::from_pointee(terms),
            clock,
            tls: ArcSwapOption::empty(),
            open: Mutex::default(),
            accepted: AtomicU64::new(0),
            refused: AtomicU64::new(0),
            is_refusing: AtomicBool::new(false),
            strangers: AtomicU64::new(0),
            said_ms: AtomicU64::new(0),
        })
    }

    /// For those that are connected too, but for what was agreed with them.
    pub(crate) fn allow(&self, terms: Terms) {
        self.terms.store(Arc::new(terms));
    }

    pub(super) fn terms(&self) -> Arc<Terms> {
        self.terms.load_full()
    }

    /// From the next connection on. Where plain text will do no more, who is connected is asked to
    /// leave, and comes again encrypted.
    pub(crate) fn encrypt(&self, tls: Option<Accepted>) {
        let takes_plain = |tls: Option<&Accepted>| tls.is_none_or(|tls| tls.or_plain);
        let takes_it_still = takes_plain(tls.as_ref());
        let before = self.tls.swap(tls.map(Arc::new));
        if takes_plain(before.as_deref()) && !takes_it_still {
            let now = self.clock.monotonic_ms().max(1);
            let open = self.open.lock();
            let plain = open.values().filter(|state| state.is_plain());
            for state in plain {
                state.leave.cancel();
                state.unwanted_ms.store(now, Ordering::Relaxed);
            }
        }
    }

    /// When the certificate ends that this listener shows: seconds since 1970.
    pub(crate) fn certificate_expires_at(&self) -> Option<i64> {
        self.tls.load().as_ref().map(|tls| tls.expires_at)
    }

    /// `None` where somebody turns out not to belong here.
    pub(super) async fn accept(
        &self,
        stream: TcpStream,
        address: SocketAddr,
    ) -> Option<(Wire, Remote)> {
        // Without it a small answer waits for the acknowledgement of the one before.
        let _ = stream.set_nodelay(true);
        let tls = self.tls.load_full();
        match encryption::accept(stream, tls.as_deref()).await {
            Ok((wire, certificate)) => {
                let remote = Remote {
                    address,
                    certificate,
                    chain: encryption::chain(&wire).to_vec(),
                    is_encrypted: matches!(wire, Wire::Right(_)),
                };
                Some((wire, remote))
            }
            Err(error) => {
                self.strangers.fetch_add(1, Ordering::Relaxed);
                let now = self.clock.monotonic_ms();
                let said = self.said_ms.load(Ordering::Relaxed);
                let since = Duration::from_millis(now.saturating_sub(said));
                if said == 0 || since >= SAY_EVERY {
                    self.said_ms.store(now.max(1), Ordering::Relaxed);
                    let (listener, why) = (self.listener, encryption::why(&error));
                    tracing::warn!(listener, from = %address, why, "a connection was refused");
                }
                None
            }
        }
    }

    /// Connections that were refused before their first request.
    pub(crate) fn strangers(&self) -> u64 {
        self.strangers.load(Ordering::Relaxed)
    }

    pub(crate) fn listener(&self) -> &'static str {
        self.listener
    }

    pub(crate) fn count(&self) -> usize {
        self.open.lock().len()
    }

    /// Connections that found room, those that ended too.
    pub(crate) fn accepted(&self) -> u64 {
        self.accepted.load(Ordering::Relaxed)
    }

    /// Connections that found no room.
    pub(crate) fn refused(&self) -> u64 {
        self.refused.load(Ordering::Relaxed)
    }

    /// Takes a new connection in, if there is room. The kernel gives the least descriptor that is
    /// free: so many are open at least.
    pub(crate) fn admit(
        self: &Arc<Self>,
        descriptor: i32,
        close: &CancellationToken,
    ) -> Option<Caller> {
        let descriptors = u64::try_from(descriptor).unwrap_or(u64::MAX);
        let terms = self.terms.load();
        let mut open = self.open.lock();
        let is_full = open.len() >= terms.connections_max;
        if is_full || descriptors >= terms.descriptors_max {
            // Its room is free in a moment, for the next one.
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
        let state = Arc::new(State {
            leave: CancellationToken::new(),
            end: close.child_token(),
            requests: AtomicU64::new(0),
            in_flight: AtomicUsize::new(0),
            operations: AtomicUsize::new(0),
            active_ms: AtomicU64::new(self.clock.monotonic_ms()),
            is_encrypted: AtomicBool::new(false),
            unwanted_ms: AtomicU64::new(0),
            is_connected: AtomicBool::new(false),
            began: self.clock.monotonic(),
            age_factor: rand::random_range(1.0 - AGE_JITTER..=1.0 + AGE_JITTER),
            old_ms: AtomicU64::new(0),
            clock: self.clock.clone(),
        });
        open.insert(number, state.clone());
        let listed = Listed {
            number,
            connections: self.clone(),
        };
        Some(Caller {
            state,
            remote: None,
            _listed: Arc::new(listed),
        })
    }

    /// Ends what is over.
    pub(super) fn sweep(&self) {
        let terms = self.terms.load();
        for state in self.open.lock().values() {
            match state.verdict(&terms) {
                _ if state.is_unwanted() => state.end.cancel(),
                Verdict::Stays => {}
                Verdict::Ends if state.leave.is_cancelled() => state.end.cancel(),
                // Asked first in any case: a machine that slept has left nobody the time to go.
                Verdict::Leaves | Verdict::Ends => state.leave.cancel(),
            }
        }
    }
}

/// The one that has asked nothing for longest; `None` if all wait for an answer.
fn idlest<'a>(open: impl Iterator<Item = &'a Arc<State>>) -> Option<&'a Arc<State>> {
    open.filter(|state| state.in_flight.load(Ordering::Relaxed) == 0 && !state.end.is_cancelled())
        .min_by_key(|state| state.active_ms.load(Ordering::Relaxed))
}

impl State {
    fn verdict(&self, terms: &Terms) -> Verdict {
        self.verdict_on_silence(terms)
            .max(self.verdict_on_age(terms))
    }

    fn verdict_on_age(&self, terms: &Terms) -> Verdict {
        let Some((most, grace)) = terms.age else {
            return Verdict::Stays;
        };
        let now = self.clock.monotonic();
        if now.saturating_sub(self.began) < most.mul_f64(self.age_factor) {
            return Verdict::Stays;
        }
        let now_ms = self.clock.monotonic_ms().max(1);
        // Counted from when it was asked: the age may have been another one until now.
        let asked = self
            .old_ms
            .compare_exchange(0, now_ms, Ordering::Relaxed, Ordering::Relaxed);
        let since = asked.err().unwrap_or(now_ms);
        match Duration::from_millis(now_ms.saturating_sub(since)) {
            waited if waited >= grace.max(LEAVING) => Verdict::Ends,
            _ => Verdict::Leaves,
        }
    }

    fn verdict_on_silence(&self, terms: &Terms) -> Verdict {
        let inactive = self.inactive();
        if self.in_flight.load(Ordering::Relaxed) > 0 {
            return match terms.busy {
                Some(busy) if inactive >= busy => Verdict::Ends,
                _ => Verdict::Stays,
            };
        }
        let patience = match self.requests.load(Ordering::Relaxed) {
            // Nobody there to be asked.
            0 if !self.is_connected.load(Ordering::Relaxed) && inactive >= terms.handshake => {
                return Verdict::Ends;
            }
            0 => terms.handshake,
            _ => terms.idle,
        };
        match inactive {
            inactive if inactive >= patience + LEAVING => Verdict::Ends,
            inactive if inactive >= patience => Verdict::Leaves,
            _ => Verdict::Stays,
        }
    }

    fn is_plain(&self) -> bool {
        !self.is_encrypted.load(Ordering::Relaxed)
    }

    /// It was asked to leave, and had the time for it: also if it has requests without an end. One that
    /// was only about to be encrypted then is not plain by now.
    fn is_unwanted(&self) -> bool {
        let since = self.unwanted_ms.load(Ordering::Relaxed);
        let left = Duration::from_millis(self.clock.monotonic_ms().saturating_sub(since));
        since != 0 && self.is_plain() && left >= LEAVING
    }

    fn inactive(&self) -> Duration {
        let since = self.active_ms.load(Ordering::Relaxed);
        Duration::from_millis(self.clock.monotonic_ms().saturating_sub(since))
    }

    fn is_active(&self) {
        self.active_ms
            .store(self.clock.monotonic_ms(), Ordering::Relaxed);
    }
}

impl Caller {
    pub(super) fn known_as(self, remote: Remote) -> Self {
        self.state
            .is_encrypted
            .store(remote.is_encrypted, Ordering::Relaxed);
        self.state.is_connected.store(true, Ordering::Relaxed);
        Self {
            remote: Some(Arc::new(remote)),
            ..self
        }
    }

    /// Returns the same connection as if the client had presented no certificate.
    pub(crate) fn without_certificate(&self) -> Self {
        let remote = self.remote().map(|remote| Remote {
            certificate: None,
            chain: Vec::new(),
            ..*remote
        });
        Self {
            remote: remote.map(Arc::new),
            ..self.clone()
        }
    }

    /// `None` where nobody connected, as in tests.
    pub(crate) fn remote(&self) -> Option<&Remote> {
        self.remote.as_deref()
    }

    /// Ends its connection, and with it all that it asked for.
    pub(crate) fn end(&self) {
        self.state.end.cancel();
    }

    pub(crate) fn operations(&self) -> usize {
        self.state.operations.load(Ordering::Relaxed)
    }

    pub(crate) fn operations_began(&self, count: usize) {
        self.state.operations.fetch_add(count, Ordering::Relaxed);
    }

    pub(crate) fn operations_ended(&self, count: usize) {
        self.state.operations.fetch_sub(count, Ordering::Relaxed);
    }

    pub(crate) fn is_ended(&self) -> bool {
        self.state.end.is_cancelled()
    }

    /// Until it is dropped, the connection is not idle.
    pub(crate) fn asks(&self) -> InFlight {
        InFlight::of(self.clone())
    }

    pub(crate) async fn ended(&self) {
        self.state.end.cancelled().await;
    }

    /// It has been idle for too long: it should go when it has its answers.
    pub(crate) async fn asked_to_leave(&self) {
        self.state.leave.cancelled().await;
    }
}

impl Drop for Listed {
    fn drop(&mut self) {
        self.connections.open.lock().remove(&self.number);
    }
}

impl InFlight {
    pub(super) fn of(caller: Caller) -> Self {
        caller.state.requests.fetch_add(1, Ordering::Relaxed);
        caller.state.in_flight.fetch_add(1, Ordering::Relaxed);
        caller.state.is_active();
        Self(caller)
    }

    /// It is in flight as long as this body.
    pub(super) fn holds<B>(self, body: B, is_head: bool) -> Answer<B> {
        Answer {
            body,
            is_head,
            _in_flight: self,
        }
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        let Caller { state, .. } = &self.0;
        state.is_active();
        state.in_flight.fetch_sub(1, Ordering::Relaxed);
    }
}

impl<B: Body<Data = Bytes> + Unpin> Body for Answer<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        match self.is_head {
            true => Poll::Ready(None),
            false => Pin::new(&mut self.body).poll_frame(context),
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

    const TERMS: Terms = Terms {
        connections_max: 2,
        descriptors_max: 100,
        idle: Duration::from_secs(300),
        busy: Some(Duration::from_secs(60)),
        ..Terms::LOOSE
    };

    fn connections() -> (Arc<Connections>, Clock) {
        let clock = Clock::system();
        (Connections::new("test", TERMS, clock.clone()), clock)
    }

    fn admit(connections: &Arc<Connections>) -> Option<Caller> {
        connections.admit(7, &CancellationToken::new())
    }

    fn remote(is_encrypted: bool) -> Remote {
        Remote {
            address: SocketAddr::from(([127, 0, 0, 1], 1)),
            certificate: None,
            chain: Vec::new(),
            is_encrypted,
        }
    }

    fn connected(connections: &Arc<Connections>) -> Caller {
        admit(connections).unwrap().known_as(remote(false))
    }

    fn verdict(caller: &Caller) -> Verdict {
        caller.state.verdict(&TERMS)
    }

    #[test]
    fn who_asks_nothing_in_10_s_leaves_and_ends_soon_after() {
        let (connections, clock) = connections();
        let caller = connected(&connections);
        assert_eq!(verdict(&caller), Verdict::Stays);
        clock.advance(TERMS.handshake);
        assert_eq!(verdict(&caller), Verdict::Leaves);
        connections.sweep();
        assert!(caller.state.leave.is_cancelled() && !caller.state.end.is_cancelled());
        clock.advance(LEAVING);
        connections.sweep();
        assert!(caller.state.end.is_cancelled());
    }

    #[test]
    fn a_handshake_that_never_ends_has_nobody_to_ask() {
        let (connections, clock) = connections();
        let caller = admit(&connections).unwrap();
        clock.advance(TERMS.handshake);
        assert_eq!(verdict(&caller), Verdict::Ends);
    }

    #[test]
    fn who_is_old_is_asked_to_leave_and_has_time_for_its_requests() {
        let (connections, clock) = connections();
        let minute = Duration::from_secs(60);
        let caller = connected(&connections);
        let _request = InFlight::of(caller.clone());
        clock.advance(minute * 8 / 10);
        let aging = Terms {
            busy: None,
            age: Some((minute, minute)),
            ..TERMS
        };
        assert_eq!(caller.state.verdict(&aging), Verdict::Stays);
        // It was allowed to grow older than that until now.
        clock.advance(10 * minute);
        connections.allow(aging);
        connections.sweep();
        assert!(caller.state.leave.is_cancelled());
        clock.advance(minute - Duration::from_secs(1));
        connections.sweep();
        assert!(!caller.is_ended());
        clock.advance(Duration::from_secs(1));
        connections.sweep();
        assert!(caller.is_ended());
    }

    #[test]
    fn who_asked_may_be_idle_for_longer_and_who_waits_is_not_idle() {
        let (connections, clock) = connections();
        let caller = admit(&connections).unwrap();
        let request = InFlight::of(caller.clone());
        clock.advance(Duration::from_secs(59));
        assert_eq!(verdict(&caller), Verdict::Stays);
        clock.advance(Duration::from_secs(1));
        assert_eq!(verdict(&caller), Verdict::Ends, "nobody asks for so long");
        let endless = Terms {
            busy: None,
            ..TERMS
        };
        assert_eq!(caller.state.verdict(&endless), Verdict::Stays);
        drop(request);
        clock.advance(Duration::from_secs(299));
        assert_eq!(verdict(&caller), Verdict::Stays);
        clock.advance(Duration::from_secs(1));
        assert_eq!(verdict(&caller), Verdict::Leaves);
    }

    #[test]
    fn a_full_listener_ends_its_idlest_connection_and_none_that_waits() {
        let (connections, clock) = connections();
        let first = admit(&connections).unwrap();
        clock.advance(Duration::from_secs(1));
        let second = admit(&connections).unwrap();
        let _waits = InFlight::of(first.clone());
        assert!(admit(&connections).is_none());
        assert_eq!((connections.count(), connections.refused()), (2, 1));
        assert!(second.state.end.is_cancelled() && !first.state.end.is_cancelled());
        drop(second);
        assert!(admit(&connections).is_some());
    }

    #[test]
    fn who_was_shaking_hands_when_plain_text_came_to_its_end_stays() {
        let (connections, clock) = connections();
        let caller = admit(&connections).unwrap();
        caller.state.unwanted_ms.store(1, Ordering::Relaxed);
        clock.advance(LEAVING + Duration::from_secs(1));
        assert!(caller.state.is_unwanted());
        assert!(!caller.known_as(remote(true)).state.is_unwanted());
    }

    #[test]
    fn the_last_descriptors_are_not_for_connections() {
        let (connections, _) = connections();
        let close = CancellationToken::new();
        assert!(connections.admit(99, &close).is_some());
        assert!(connections.admit(100, &close).is_none());
        assert_eq!(connections.count(), 0, "the first one is gone");
    }
}
