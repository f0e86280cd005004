//! Replacements for Tokio's sockets that listen on the simulated network.

use std::{io, net::SocketAddr, sync::OnceLock};

pub(crate) use holdfast_raft::sim::TcpStream;
use tokio::sync::{Mutex, mpsc};

pub(crate) struct TcpSocket(OnceLock<SocketAddr>);

pub struct TcpListener(Mutex<mpsc::Receiver<(TcpStream, SocketAddr)>>);

impl TcpSocket {
    pub(crate) fn new_v4() -> io::Result<Self> {
        Ok(Self(OnceLock::new()))
    }

    pub(crate) fn new_v6() -> io::Result<Self> {
        Self::new_v4()
    }

    pub(crate) fn set_reuseaddr(&self, _reuse: bool) -> io::Result<()> {
        Ok(())
    }

    pub(crate) fn bind(&self, address: SocketAddr) -> io::Result<()> {
        let bound = self.0.set(address);
        bound.map_err(|_| io::ErrorKind::InvalidInput.into())
    }

    pub(crate) fn local_addr(&self) -> io::Result<SocketAddr> {
        let address = self.0.get().copied();
        address.ok_or_else(|| io::ErrorKind::AddrNotAvailable.into())
    }

    pub(crate) fn listen(self, _backlog: u32) -> io::Result<TcpListener> {
        let incoming = holdfast_raft::sim::host().listen(self.local_addr()?);
        Ok(TcpListener(Mutex::new(incoming)))
    }
}

impl TcpListener {
    pub(crate) async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        let accepted = self.0.lock().await.recv().await;
        accepted.ok_or_else(|| io::ErrorKind::NotConnected.into())
    }
}
