//! The byte stream below an HTTP connection to an origin.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    task::{Context, Poll, ready},
};

use holdfast_runtime::clock::Clock;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// hyper sizes its buffer by the reads so far, so this keeps that buffer at 32 KiB.
pub(super) const SMALL_READ_BYTES: usize = 30 << 10;

/// A stream that notes when the origin has last sent something, and that can be read after the origin has closed it.
///
/// A server may refuse an upload and close without reading it. hyper would report the failed write, and never read
/// the refusal. Such writes are therefore discarded, and the reads that follow them end the connection.
pub(super) struct OriginStream<S> {
    stream: S,
    /// On the monotonic clock.
    heard_ms: Arc<AtomicU64>,
    has_small_reads: Arc<AtomicBool>,
    clock: Clock,
}

impl<S> OriginStream<S> {
    pub(super) fn new(
        stream: S,
        heard_ms: Arc<AtomicU64>,
        has_small_reads: Arc<AtomicBool>,
        clock: Clock,
    ) -> Self {
        Self {
            stream,
            heard_ms,
            has_small_reads,
            clock,
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for OriginStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let read = if buffer.remaining() > SMALL_READ_BYTES
            && self.has_small_reads.load(Ordering::Relaxed)
        {
            let mut part = ReadBuf::new(buffer.initialize_unfilled_to(SMALL_READ_BYTES));
            let read = ready!(Pin::new(&mut self.stream).poll_read(context, &mut part));
            let bytes = part.filled().len();
            buffer.advance(bytes);
            read
        } else {
            ready!(Pin::new(&mut self.stream).poll_read(context, buffer))
        };
        self.heard_ms
            .store(self.clock.monotonic_ms(), Ordering::Relaxed);
        Poll::Ready(read)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for OriginStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(context, bytes);
        discard_if_closed(written, || bytes.len())
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(context, parts);
        discard_if_closed(written, || parts.iter().map(|part| part.len()).sum())
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        discard_if_closed(Pin::new(&mut self.stream).poll_flush(context), || ())
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

fn discard_if_closed<T>(
    written: Poll<io::Result<T>>,
    all: impl FnOnce() -> T,
) -> Poll<io::Result<T>> {
    use io::ErrorKind::{BrokenPipe, ConnectionReset};
    written.map(|written| match written {
        Err(error) if matches!(error.kind(), BrokenPipe | ConnectionReset) => Ok(all()),
        written => written,
    })
}
