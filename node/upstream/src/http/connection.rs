//! A connection to an origin: HTTP/1.1 with one request at a time, or multiplexed HTTP/2.
//!
//! The socket closes when its last handle is dropped, so a cancelled fetch releases its connection.

use std::{
    future::poll_fn,
    net::SocketAddr,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use holdfast_runtime::clock::Clock;
use http::{Request, Response, header::CONTENT_LENGTH};
use http_body_util::{Either, Full};
use hyper::{
    client::conn::{http1, http2},
    rt::Executor,
};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{
    CompleteBody,
    origin::Origin,
    stream::OriginStream,
    upload::{Upload, UploadBody},
};

/// A request with a buffered body, ready to send.
pub(super) type WireRequest = Request<Full<Bytes>>;

type SentBody = Either<Full<Bytes>, UploadBody>;

/// An HTTP/2 connection that is silent for this long is pinged.
const PING_INTERVAL: Duration = Duration::from_secs(5);
/// One that stays silent for this long takes no new requests, because it may be dead.
const SILENCE_MAX: Duration = Duration::from_secs(7);
/// hyper's timeout fails the running calls, but the origin may only be busy, or the ping may wait behind an
/// upload. This is longer than any call's own timeouts.
const PING_TIMEOUT: Duration = Duration::from_secs(7 * 24 * 3600);
/// HTTP/2 flow control windows.
const STREAM_WINDOW_BYTES: u32 = 2 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 8 << 20;
/// A proxy's caller that stops reading keeps its stream's window full, and must not block the others.
const HTTP_CONNECTION_WINDOW_BYTES: u32 = 1 << 30;
/// Maximum size of response headers, as HTTP/2 counts it.
const HEADER_LIST_BYTES_MAX: u32 = 64 << 10;
/// Maximum number of an HTTP/1 response's headers.
const HEADERS_MAX: usize = 1000;
/// After a body ends, an HTTP/1.1 connection becomes ready only once its task has run.
const READY_TIMEOUT: Duration = Duration::from_millis(20);

#[derive(Debug)]
pub(super) struct Connection {
    pub(super) origin: Origin,
    /// The dialled address; DNS may have changed since. `None` for a Unix socket, or a name that a
    /// proxy resolved.
    pub(super) address: Option<SocketAddr>,
    /// On the monotonic clock.
    pub(super) dialled_at: Duration,
    /// When it last entered the pool, on the same clock.
    pub(super) idle_since: Duration,
    /// Its last request was a write, and not its first.
    pub(super) has_repeated_write: bool,
    /// Its last response was a 5xx.
    pub(super) has_server_error: bool,
    /// It leads through another node.
    pub(super) is_tunnelled: bool,
    /// When the origin has last sent something, on the monotonic clock.
    heard_ms: Arc<AtomicU64>,
    has_small_reads: Arc<AtomicBool>,
    sender: Sender,
    driver: Arc<DropGuard>,
}

/// Why a request has no response head.
pub(super) struct SendError {
    pub(super) error: hyper::Error,
    /// No byte of the request has been written.
    pub(super) is_unsent: bool,
}

#[derive(Debug)]
enum Sender {
    Http1(http1::SendRequest<SentBody>),
    /// With the number of streams that the origin allows at once.
    Http2(http2::SendRequest<SentBody>, Arc<AtomicUsize>),
}

/// Runs the tasks of one connection, until its last handle is dropped.
#[derive(Debug, Clone, Default)]
struct ConnectionTasks(CancellationToken);

impl Connection {
    pub(super) async fn open(
        io: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        is_http2: bool,
        origin: Origin,
        address: Option<SocketAddr>,
        dialled_at: Duration,
        clock: &Clock,
    ) -> hyper::Result<Self> {
        let heard_ms = Arc::new(AtomicU64::new(clock.monotonic_ms()));
        let has_small_reads = Arc::<AtomicBool>::default();
        let io = OriginStream::new(io, heard_ms.clone(), has_small_reads.clone(), clock.clone());
        let io = TokioIo::new(io);
        let tasks = ConnectionTasks::default();
        let driver = Arc::new(tasks.0.clone().drop_guard());
        let sender = if is_http2 {
            let (sender, connection) = http2_builder(tasks.clone())
                .initial_connection_window_size(HTTP_CONNECTION_WINDOW_BYTES)
                .keep_alive_interval(PING_INTERVAL)
                .keep_alive_timeout(PING_TIMEOUT)
                .keep_alive_while_idle(true)
                .handshake(io)
                .await?;
            let streams_max = Arc::new(AtomicUsize::new(connection.current_max_send_streams()));
            let published = streams_max.clone();
            tasks.execute(async move {
                let mut connection = pin!(connection);
                _ = poll_fn(|context| {
                    published.store(connection.current_max_send_streams(), Ordering::Relaxed);
                    connection.as_mut().poll(context)
                })
                .await;
            });
            Sender::Http2(sender, streams_max)
        } else {
            // As lenient as curl and browsers. The caller gets the fields in their regular form.
            let (sender, connection) = http1::Builder::new()
                .allow_spaces_after_header_name_in_responses(true)
                .allow_obsolete_multiline_headers_in_responses(true)
                .max_headers(HEADERS_MAX)
                .handshake(io)
                .await?;
            tasks.execute(async move { _ = connection.await });
            Sender::Http1(sender)
        };
        Ok(Self {
            origin,
            address,
            dialled_at,
            idle_since: dialled_at,
            has_repeated_write: false,
            has_server_error: false,
            is_tunnelled: false,
            heard_ms,
            has_small_reads,
            sender,
            driver,
        })
    }

    /// Returns another handle to an HTTP/2 connection, or `None` for HTTP/1.1.
    pub(super) fn share(&self) -> Option<Self> {
        let Sender::Http2(sender, streams_max) = &self.sender else {
            return None;
        };
        Some(Self {
            origin: self.origin.clone(),
            sender: Sender::Http2(sender.clone(), streams_max.clone()),
            heard_ms: self.heard_ms.clone(),
            has_small_reads: self.has_small_reads.clone(),
            driver: self.driver.clone(),
            ..*self
        })
    }

    /// Keeps the read buffer small, unless other responses share it.
    pub(super) fn set_small_reads(&self, are_small: bool) {
        self.has_small_reads
            .store(are_small && !self.is_http2(), Ordering::Relaxed);
    }

    pub(super) fn is_http2(&self) -> bool {
        matches!(self.sender, Sender::Http2(..))
    }

    /// Returns whether the pool's handle can start a request at once. Every other handle holds a stream.
    pub(super) fn has_free_stream(&self) -> bool {
        match &self.sender {
            Sender::Http1(_) => true,
            Sender::Http2(_, streams_max) => {
                Arc::strong_count(&self.driver) <= streams_max.load(Ordering::Relaxed)
            }
        }
    }

    pub(super) fn shares_socket_with(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.driver, &other.driver)
    }

    /// Returns false if the connection has closed, or its ping is overdue.
    pub(super) fn is_alive(&self, now: Duration) -> bool {
        match &self.sender {
            Sender::Http1(sender) => !sender.is_closed(),
            Sender::Http2(sender, _) => {
                let heard = Duration::from_millis(self.heard_ms.load(Ordering::Relaxed));
                !sender.is_closed() && now.saturating_sub(heard) < SILENCE_MAX
            }
        }
    }

    /// Returns whether the connection can take another request.
    pub(super) async fn is_ready(&mut self) -> bool {
        let ready = async {
            match &mut self.sender {
                Sender::Http1(sender) => sender.ready().await,
                Sender::Http2(sender, _) => sender.ready().await,
            }
        };
        matches!(tokio::time::timeout(READY_TIMEOUT, ready).await, Ok(Ok(())))
    }

    /// Returns the response head. `self` must stay alive until the body has been read.
    pub(super) async fn send(
        &mut self,
        request: WireRequest,
        upload: Option<&Upload>,
    ) -> Result<Response<CompleteBody>, SendError> {
        let mut request = request.map(Either::Left);
        if let Some(upload) = upload
            && let Some(body) = upload.body.lock().take()
        {
            *request.body_mut() = Either::Right(body);
            match upload.length {
                Some(length) => request.headers_mut().insert(CONTENT_LENGTH, length.into()),
                None => request.headers_mut().remove(CONTENT_LENGTH),
            };
        }
        let sent = match &mut self.sender {
            Sender::Http1(sender) => sender.try_send_request(request).await,
            Sender::Http2(sender, _) => sender.try_send_request(request).await,
        };
        let response = sent.map_err(|mut failed| {
            let unsent = failed.take_message().map(Request::into_body);
            let is_unsent = unsent.is_some();
            if let Some((upload, Either::Right(body))) = upload.zip(unsent) {
                *upload.body.lock() = Some(body);
            }
            SendError {
                error: failed.into_error(),
                is_unsent,
            }
        })?;
        self.has_server_error = response.status().is_server_error();
        Ok(CompleteBody::of_response(response))
    }
}

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for ConnectionTasks {
    fn execute(&self, task: F) {
        // Not in the span of the fetch that happened to dial: the connection outlives it.
        tokio::spawn(self.0.clone().run_until_cancelled_owned(task));
    }
}

/// Returns the HTTP/2 settings that HTTP and gRPC upstreams share.
pub(crate) fn http2_builder<E: Clone>(executor: E) -> http2::Builder<E> {
    let mut builder = http2::Builder::new(executor);
    builder
        .timer(TokioTimer::new())
        // A response that crosses the cancellation of its call counts as an error, for the life of the connection.
        .max_local_error_reset_streams(None)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_header_list_size(HEADER_LIST_BYTES_MAX);
    builder
}
