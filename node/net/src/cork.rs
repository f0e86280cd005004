//! Sends what one poll of a connection writes with one system call, and one TLS record.
//!
//! `h2` flushes after every DATA frame of 256 bytes or more. A gRPC response and its trailers would
//! therefore take two writes, and concurrent responses would share none.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The size of a TLS record. A larger write is not copied.
const HELD_BYTES_MAX: usize = 16 << 10;
/// Room for trailers, so that they do not move the response before them.
const SPARE_BYTES: usize = 64;

/// A stream that holds small writes and ignores flushes. Its owner keeps a clone, and calls
/// [`Self::poll_send`] after each poll of the connection.
pub(crate) struct CorkedStream<S>(Arc<Mutex<Output<S>>>);

struct Output<S> {
    stream: S,
    /// Has no capacity while it is empty, so that an idle connection costs nothing.
    held: Vec<u8>,
    is_shutting_down: bool,
}

impl<S: AsyncWrite + Unpin> CorkedStream<S> {
    pub(crate) fn new(stream: S) -> Self {
        Self(Arc::new(Mutex::new(Output {
            stream,
            held: Vec::new(),
            is_shutting_down: false,
        })))
    }

    /// Returns the stream, unless a clone still exists.
    pub(crate) fn into_inner(self) -> Option<S> {
        Arc::into_inner(self.0).map(|output| output.into_inner().stream)
    }

    /// Writes the held bytes, and flushes the stream.
    pub(crate) fn poll_send(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut output = self.0.lock();
        // A shutdown flushes by itself.
        if output.is_shutting_down {
            return Poll::Ready(Ok(()));
        }
        ready!(output.poll_write_held(context))?;
        Pin::new(&mut output.stream).poll_flush(context)
    }
}

impl<S: AsyncWrite + Unpin> Output<S> {
    fn poll_write_held(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.held.is_empty() {
            match ready!(Pin::new(&mut self.stream).poll_write(context, &self.held))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written if written == self.held.len() => self.held = Vec::new(),
                written => drop(self.held.drain(..written)),
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl<S> Clone for CorkedStream<S> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for CorkedStream<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0.lock().stream).poll_read(context, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for CorkedStream<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut output = self.0.lock();
        let bytes: usize = parts.iter().map(|part| part.len()).sum();
        if output.held.len() + bytes > HELD_BYTES_MAX {
            ready!(output.poll_write_held(context))?;
        }
        if bytes > HELD_BYTES_MAX {
            return Pin::new(&mut output.stream).poll_write_vectored(context, parts);
        }
        if output.held.is_empty() {
            output.held.reserve(bytes + SPARE_BYTES);
        }
        for part in parts {
            output.held.extend_from_slice(part);
        }
        Poll::Ready(Ok(bytes))
    }

    fn is_write_vectored(&self) -> bool {
        self.0.lock().stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut output = self.0.lock();
        if !output.is_shutting_down {
            ready!(output.poll_write_held(context))?;
            ready!(Pin::new(&mut output.stream).poll_flush(context))?;
            output.is_shutting_down = true;
        }
        Pin::new(&mut output.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use futures::FutureExt as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

    use super::*;

    #[tokio::test]
    async fn small_writes_wait_for_the_send() {
        let (near, mut far) = duplex(1 << 20);
        let (mut stream, mut read) = (CorkedStream::new(near), [0; 64]);
        for part in ["head", "data", "trailers"] {
            stream.write_all(part.as_bytes()).await.unwrap();
            stream.flush().await.unwrap();
        }
        assert!(far.read(&mut read).now_or_never().is_none());
        poll_fn(|context| stream.poll_send(context)).await.unwrap();
        let count = far.read(&mut read).await.unwrap();
        assert_eq!(&read[..count], b"headdatatrailers");
        assert_eq!(stream.0.lock().held.capacity(), 0);
    }

    #[tokio::test]
    async fn slow_reader_gets_every_byte_in_order() {
        let (near, mut far) = duplex(1000);
        let sizes = [
            1,
            HELD_BYTES_MAX,
            9000,
            9000,
            HELD_BYTES_MAX + 1,
            0,
            50_000,
            7,
        ];
        let total: usize = sizes.iter().sum();
        let sent: Vec<u8> = (0..=250).cycle().take(total).collect();
        let write = async {
            let (mut stream, mut rest) = (CorkedStream::new(near), &sent[..]);
            for size in sizes {
                stream.write_all(&rest[..size]).await.unwrap();
                assert!(stream.0.lock().held.len() <= HELD_BYTES_MAX);
                rest = &rest[size..];
            }
            stream.shutdown().await.unwrap();
        };
        let mut received = Vec::new();
        let ((), read) = tokio::join!(write, far.read_to_end(&mut received));
        assert_eq!(read.unwrap(), total);
        assert_eq!(received, sent);
    }
}
