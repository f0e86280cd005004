//! Rewrites what common clients send and hyper would refuse, before hyper reads it.
//!
//! It also holds back the HTTP/2 preface until that is whole, because hyper answers a part of it with 400.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::{authority, raw_query};

/// An HTTP connection whose requests are rewritten as they are read.
pub(crate) struct LenientStream<S> {
    stream: S,
    authority: authority::Scanner,
    query: raw_query::Scanner,
    /// Rewritten bytes that the reader has yet to take.
    pending: Bytes,
}

impl<S> LenientStream<S> {
    pub(crate) fn new(stream: S) -> Self {
        Self {
            stream,
            authority: authority::Scanner::new(),
            query: raw_query::Scanner::default(),
            pending: Bytes::new(),
        }
    }

    pub(crate) fn into_inner(self) -> S {
        self.stream
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for LenientStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        while self.pending.is_empty() {
            let before = buffer.filled().len();
            ready!(Pin::new(&mut self.stream).poll_read(context, buffer))?;
            let read = &mut buffer.filled_mut()[before..];
            if read.is_empty() {
                return Poll::Ready(Ok(()));
            }
            let held = self.authority.partial_preface();
            self.authority.scan(read);
            if held.is_empty() && self.authority.partial_preface().is_empty() {
                let Some(encoded) = self.query.encode(read) else {
                    return Poll::Ready(Ok(()));
                };
                self.pending = encoded.into();
            } else if self.authority.partial_preface().is_empty() {
                let joined = [held, read].concat();
                self.pending = self.query.encode(&joined).unwrap_or(joined).into();
            }
            buffer.set_filled(before);
        }
        let taken = self.pending.len().min(buffer.remaining());
        buffer.put_slice(&self.pending.split_to(taken));
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for LenientStream<S> {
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
    use tokio::io::AsyncReadExt as _;

    use super::*;

    #[tokio::test]
    async fn preface_is_read_whole_wherever_it_is_cut() {
        let preface = "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
        let similar = ("PRINT /?a>b HTTP/1.1\r\n", "PRINT /?a%3Eb HTTP/1.1\r\n");
        for (sent, expected, cuts) in [(preface, preface, 1..24), (similar.0, similar.1, 1..4)] {
            for cut in cuts {
                let (first, second) = sent.as_bytes().split_at(cut);
                let mut stream = LenientStream::new(first.chain(second));
                let mut read = [0; 64];
                let length = stream.read(&mut read).await.unwrap();
                assert_eq!(&read[..length], expected.as_bytes(), "{cut}");
                assert_eq!(stream.read(&mut read).await.unwrap(), 0);
            }
        }
    }
}
