//! A replacement for `tokio::fs::File` that does its I/O on the calling thread.

use std::{
    fs,
    io::{self, Read as _, Write as _},
    path::PathBuf,
    pin::Pin,
    task::{Context, Poll},
};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::spawn_blocking;

pub struct File(fs::File);

impl File {
    pub async fn open(path: PathBuf) -> io::Result<Self> {
        spawn_blocking(move || fs::File::open(path).map(Self)).await?
    }

    pub async fn create_new(path: PathBuf) -> io::Result<Self> {
        spawn_blocking(move || fs::File::create_new(path).map(Self)).await?
    }

    pub async fn sync_all(&self) -> io::Result<()> {
        let file = self.0.try_clone()?;
        spawn_blocking(move || file.sync_all()).await?
    }
}

impl AsyncRead for File {
    fn poll_read(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let read = self.0.read(buffer.initialize_unfilled());
        Poll::Ready(read.map(|bytes| buffer.advance(bytes)))
    }
}

impl AsyncWrite for File {
    fn poll_write(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        Poll::Ready(self.0.write(data))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
