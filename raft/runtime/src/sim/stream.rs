//! A replacement for `tokio::net::TcpStream` on the simulated network.

use std::{
    fmt::Debug,
    io,
    os::fd::{AsRawFd, RawFd},
    pin::Pin,
    task::{Context, Poll},
};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// One end of a simulated connection.
pub trait Connection: AsyncRead + AsyncWrite + Debug + Send + Sync {}

#[derive(Debug)]
pub struct TcpStream(Pin<Box<dyn Connection>>);

impl TcpStream {
    pub fn new(connection: impl Connection + 'static) -> Self {
        Self(Box::pin(connection))
    }

    pub fn set_nodelay(&self, _nodelay: bool) -> io::Result<()> {
        Ok(())
    }

    /// Fails. Only TLS detection peeks, and the simulation has no TLS.
    pub async fn peek(&self, _buffer: &mut [u8]) -> io::Result<usize> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

/// Listeners use the number only to estimate how many descriptors are open.
impl AsRawFd for TcpStream {
    fn as_raw_fd(&self) -> RawFd {
        0
    }
}

impl AsyncRead for TcpStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.0.as_mut().poll_read(context, buffer)
    }
}

impl AsyncWrite for TcpStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.0.as_mut().poll_write(context, data)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0.as_mut().poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0.as_mut().poll_shutdown(context)
    }
}
