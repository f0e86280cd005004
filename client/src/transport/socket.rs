//! The TCP connections under a node's channels. They tell a slow link from a silent node: they show
//! that a large response is arriving, and keep pings from queueing behind a large request.

use std::{
    io,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    task::{Context, Poll},
    time::Duration,
};

use futures::future::BoxFuture;
use hyper_util::{client::legacy::connect::HttpConnector, rt::TokioIo};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
    time::Instant,
};
use tonic::codegen::{Service, http::Uri};

use crate::transport::{deadline::now, hedge::micros};

/// A transfer that pauses for longer than this has stalled.
pub(crate) const TRANSFER_GAP_MAX: Duration = Duration::from_millis(500);
/// A smaller read is a control frame or the end of a message, because any TCP segment holds more.
const TRANSFER_BYTES_MIN: usize = 512;

/// Opens the connections to one node.
#[derive(Clone)]
pub(crate) struct Connector {
    pub(super) connect_timeout: Duration,
    transfer: Arc<Transfer>,
}

/// Tracks whether a node is in the middle of sending a response.
pub(crate) struct Transfer {
    created: Instant,
    /// When the transfer stalls without more data, in µs since `created`.
    stalls_at_us: AtomicU64,
}

/// A TCP stream that reports its reads to a [`Transfer`].
pub(crate) struct Socket {
    stream: TcpStream,
    transfer: Arc<Transfer>,
}

impl Connector {
    pub(crate) fn new(connect_timeout: Duration) -> Self {
        let transfer = Arc::new(Transfer {
            created: now(),
            stalls_at_us: AtomicU64::new(0),
        });
        Self {
            connect_timeout,
            transfer,
        }
    }

    pub(crate) fn transfer(&self) -> &Transfer {
        &self.transfer
    }
}

impl Service<Uri> for Connector {
    type Response = TokioIo<Socket>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<TokioIo<Socket>>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        // Applies when tonic reconnects by itself after losing an idle connection. Our own attempts
        // are also bounded by the call's deadline.
        tcp.set_connect_timeout(Some(self.connect_timeout));
        let connecting = tcp.call(uri);
        let transfer = self.transfer.clone();
        Box::pin(async move {
            let stream: TcpStream = match connecting.await {
                Ok(connected) => connected.into_inner(),
                Err(error) => return Err(io::Error::other(error)),
            };
            // The kernel would otherwise take megabytes, and a keepalive ping would time out behind
            // them. The connection also works without this option.
            #[cfg(any(target_os = "android", target_os = "linux"))]
            let _ = socket2::SockRef::from(&stream).set_tcp_notsent_lowat(32 << 10);
            Ok(TokioIo::new(Socket { stream, transfer }))
        })
    }
}

impl Transfer {
    /// Returns true if data has arrived recently, and has not yet completed a response.
    pub(crate) fn is_active(&self) -> bool {
        micros(self.created.elapsed()) < self.stalls_at_us.load(Ordering::Relaxed)
    }

    /// Records a complete response.
    pub(crate) fn end(&self) {
        self.stalls_at_us.store(0, Ordering::Relaxed);
    }

    fn extend(&self) {
        let stalls_at = micros(self.created.elapsed() + TRANSFER_GAP_MAX);
        self.stalls_at_us.store(stalls_at, Ordering::Relaxed);
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let polled = Pin::new(&mut self.stream).poll_read(context, buffer);
        if buffer.filled().len() >= before + TRANSFER_BYTES_MIN {
            self.transfer.extend();
        }
        polled
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
