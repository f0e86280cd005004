//! Paces request bodies to the speed of the link.
//!
//! TCP alone fills the socket buffer and the bottleneck's queue, which on a slow link takes many seconds
//! to drain: keepalives time out behind the data, heartbeats arrive too late to renew the lease, and the
//! sender cannot tell a slow transfer from a dead one. A paced channel therefore sends bodies in pieces
//! and keeps no more than a [`SendWindow`] of them unconfirmed.
//!
//! Delivery is confirmed by a ping: an empty request that follows the data on the same connection. Any
//! response will do, so peers of every version take part by answering UNIMPLEMENTED. Pings only steer the
//! sending rate. They never count as a Raft acknowledgement.

mod window;

use std::{
    pin::Pin,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use futures::{FutureExt as _, future::BoxFuture};
use http_body::{Body as HttpBody, Frame};
use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedMutexGuard};
use tonic::{Status, body::Body, metadata::GRPC_CONTENT_TYPE, transport::Channel};
use tower::{Service, ServiceExt as _};

use self::window::{Ping, QUEUE_DELAY, SendWindow};
use crate::runtime::{clock::Clock, task};

const PING_PATH: &str = "/holdfast.peer.v1.Pacing/Ping";
const PING_TIMEOUT: Duration = Duration::from_secs(10);

/// A channel to a peer. If it is paced, all its requests share one window and take turns.
#[derive(Clone)]
pub(crate) struct PeerChannel {
    channel: Channel,
    pacer: Option<Arc<Pacer>>,
}

/// Observes the upload of one request body. Dropping it aborts a message that is being throttled.
#[derive(Default)]
pub(crate) struct Upload(Arc<AtomicBool>);

/// The request extension that connects a body to its [`Upload`].
#[derive(Clone)]
struct UploadHandle(Weak<AtomicBool>);

struct Pacer {
    channel: Channel,
    clock: Clock,
    window: Mutex<SendWindow>,
    /// The right to send next, granted in order of arrival.
    turn: Arc<tokio::sync::Mutex<()>>,
    window_opened: Notify,
}

type Turn = OwnedMutexGuard<()>;

struct PacedBody {
    inner: Body,
    pacer: Arc<Pacer>,
    upload: Option<UploadHandle>,
    /// The rest of the current frame.
    unsent: Bytes,
    waiting: Option<BoxFuture<'static, Turn>>,
}

impl PeerChannel {
    pub(super) fn unpaced(channel: Channel) -> Self {
        Self {
            channel,
            pacer: None,
        }
    }

    pub(super) fn paced(channel: Channel, clock: Clock) -> Self {
        let pacer = Some(Arc::new(Pacer {
            channel: channel.clone(),
            clock,
            window: Mutex::default(),
            turn: Arc::default(),
            window_opened: Notify::new(),
        }));
        Self { channel, pacer }
    }
}

impl Service<http::Request<Body>> for PeerChannel {
    type Response = http::Response<Body>;
    type Error = tonic::transport::Error;
    type Future = <Channel as Service<http::Request<Body>>>::Future;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.channel.poll_ready(context)
    }

    fn call(&mut self, mut request: http::Request<Body>) -> Self::Future {
        if let Some(pacer) = self.pacer.clone() {
            let upload = request.extensions_mut().remove();
            request = request.map(|inner| {
                Body::new(PacedBody {
                    inner,
                    pacer,
                    upload,
                    unsent: Bytes::new(),
                    waiting: None,
                })
            });
        }
        self.channel.call(request)
    }
}

impl Upload {
    /// Wraps `message` in a request whose body reports here.
    pub(crate) fn request<T>(&self, message: T) -> tonic::Request<T> {
        let mut request = tonic::Request::new(message);
        let handle = UploadHandle(Arc::downgrade(&self.0));
        request.extensions_mut().insert(handle);
        request
    }

    /// Returns whether the link has taken more of a throttled message since the last call.
    pub(crate) fn has_advanced(&self) -> bool {
        self.0.swap(false, Ordering::Relaxed)
    }
}

impl Pacer {
    fn try_turn(&self) -> Option<Turn> {
        let turn = self.turn.clone().try_lock_owned().ok()?;
        self.window.lock().is_open().then_some(turn)
    }

    async fn wait_for_turn(self: Arc<Self>) -> Turn {
        let turn = self.turn.clone().lock_owned().await;
        while !self.window.lock().is_open() {
            self.window_opened.notified().await;
        }
        turn
    }

    /// Returns how many of the `available` bytes are sent in this turn.
    fn send(self: &Arc<Self>, turn: Turn, available: usize) -> usize {
        let (bytes, ping) = self.window.lock().send(available, self.clock.monotonic());
        if let Some(ping) = ping {
            // Detached: the window outlives this request, and the task ends with its timeouts.
            drop(task::spawn(self.clone().confirm(ping, turn)));
        }
        bytes
    }

    async fn confirm(self: Arc<Self>, ping: Ping, turn: Turn) {
        let must_calibrate = if self.ping(Some(turn)).await.is_some() {
            self.window.lock().confirm(ping, self.clock.monotonic())
        } else {
            self.window.lock().restart();
            false
        };
        self.window_opened.notify_one();
        if must_calibrate {
            self.calibrate().await;
        }
    }

    /// Pauses sending to measure the round trip of the idle link, which grows when the route changes.
    /// Other channels on the same link pause at about the same time, so one of the pings finds no queue.
    async fn calibrate(&self) {
        let _paused = self.turn.lock().await;
        let mut shortest = self.ping(None).await;
        for _ in 0..2 {
            tokio::time::sleep(QUEUE_DELAY).await;
            shortest = shortest.min(self.ping(None).await);
        }
        self.window.lock().set_idle_round_trip(shortest);
    }

    /// Returns the round trip, or `None` if the connection failed.
    async fn ping(&self, turn: Option<Turn>) -> Option<Duration> {
        // The transport drops extensions when it queues the request. Holding the turn until then keeps
        // later data behind the ping.
        let request = http::Request::post(PING_PATH)
            .header(http::header::CONTENT_TYPE, GRPC_CONTENT_TYPE)
            .extension(Arc::new(turn))
            .body(Body::empty())
            .ok()?;
        let sent_at = self.clock.monotonic();
        let response = self.channel.clone().oneshot(request);
        tokio::time::timeout(PING_TIMEOUT, response)
            .await
            .ok()?
            .ok()?;
        Some(self.clock.monotonic().saturating_sub(sent_at))
    }
}

impl PacedBody {
    fn poll_piece(&mut self, context: &mut Context<'_>) -> Poll<Result<Bytes, Status>> {
        let turn = match self.pacer.try_turn() {
            Some(turn) => turn,
            None => {
                let wait = || self.pacer.clone().wait_for_turn().boxed();
                ready!(self.waiting.get_or_insert_with(wait).poll_unpin(context))
            }
        };
        let has_waited = self.waiting.take().is_some();
        let bytes = self.pacer.send(turn, self.unsent.len());
        let is_throttled = has_waited || bytes < self.unsent.len();
        if is_throttled && let Some(UploadHandle(upload)) = &self.upload {
            let Some(advanced) = upload.upgrade() else {
                return Poll::Ready(Err(Status::cancelled("the upload was abandoned")));
            };
            advanced.store(true, Ordering::Relaxed);
        }
        Poll::Ready(Ok(self.unsent.split_to(bytes)))
    }
}

impl HttpBody for PacedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        while self.unsent.is_empty() {
            match ready!(Pin::new(&mut self.inner).poll_frame(context)) {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) => self.unsent = data,
                    Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
                },
                end => return Poll::Ready(end),
            }
        }
        self.poll_piece(context).map_ok(Frame::data).map(Some)
    }

    fn is_end_stream(&self) -> bool {
        self.unsent.is_empty() && self.inner.is_end_stream()
    }
}
