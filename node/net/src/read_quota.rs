//! Bounds the bytes that a connection reads before its task yields.
//!
//! `h2` reads all that has arrived before it hands over a stream, and a stream that the client has reset does not
//! count towards the stream limit. `h2` bounds those streams by ending the connection, which would fail every
//! other call on it. This quota bounds them instead: hyper takes all waiting streams once a read is pending.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    task::{Context, Poll, ready},
};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Enough for about a thousand small requests. The last read may exceed it.
const QUOTA_BYTES: usize = 64 << 10;

/// The bytes that a connection has read since its task was last polled.
#[derive(Clone, Default)]
pub(crate) struct ReadQuota(Arc<AtomicUsize>);

/// A stream whose reads are pending while its quota is spent.
pub(crate) struct RationedStream<S> {
    stream: S,
    quota: ReadQuota,
}

impl ReadQuota {
    pub(crate) fn ration<S>(&self, stream: S) -> RationedStream<S> {
        let quota = self.clone();
        RationedStream { stream, quota }
    }

    /// Must be called at the start of each poll of the connection's task.
    pub(crate) fn renew(&self) {
        self.0.store(0, Ordering::Relaxed);
    }
}

impl<S> RationedStream<S> {
    pub(crate) fn into_inner(self) -> S {
        self.stream
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for RationedStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let spent = self.quota.0.load(Ordering::Relaxed);
        if spent >= QUOTA_BYTES {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(context, buffer))?;
        let read = buffer.filled().len() - before;
        self.quota.0.store(spent + read, Ordering::Relaxed);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for RationedStream<S> {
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
        slices: &[IoSlice<'_>],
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

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use tokio::io::AsyncReadExt as _;

    use super::*;

    #[test]
    fn reads_pause_until_the_quota_is_renewed() {
        let quota = ReadQuota::default();
        let mut stream = quota.ration(&[0_u8; 3 * QUOTA_BYTES][..]);
        let mut read = || {
            stream
                .read(&mut [0; QUOTA_BYTES / 2])
                .now_or_never()
                .is_some()
        };
        assert_eq!([read(), read(), read()], [true, true, false]);
        quota.renew();
        assert!(read());
    }
}
