//! Simulates latency between regions. A proxy in front of each node delays traffic from other
//! regions in both directions, preserving order and without limiting bandwidth.

use std::{future, io, net::SocketAddr, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{StreamExt as _, stream::FuturesUnordered};
use holdfast_net::ServerHandle;
use holdfast_raft::Clock;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::mpsc,
};

/// The maximum number of delayed chunks per direction.
const CHUNKS_IN_FLIGHT: usize = 4096;
const CHUNK_BYTES: usize = 64 << 10;
/// The backoff after a failed accept.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// A TCP proxy that adds latency to connections to one node.
pub(super) struct LatencyProxy {
    address: SocketAddr,
    serving: ServerHandle,
}

impl LatencyProxy {
    pub(super) async fn start(
        target: SocketAddr,
        round_trip: Duration,
        clock: Clock,
    ) -> io::Result<Self> {
        let listener = TcpListener::bind((target.ip(), 0)).await?;
        let address = listener.local_addr()?;
        let serving = ServerHandle::start(Arc::new(()), |drain, _| async move {
            let mut connections = FuturesUnordered::new();
            loop {
                tokio::select! {
                    accepted = listener.accept() => match accepted {
                        Ok((from, _)) => connections.push(async {
                            if let Ok(to) = TcpStream::connect(target).await {
                                carry(from, to, round_trip / 2, &clock, || future::ready(())).await;
                            }
                        }),
                        // For example, out of descriptors; some may be released.
                        Err(_) => tokio::time::sleep(ACCEPT_PAUSE).await,
                    },
                    Some(()) = connections.next() => {}
                    () = drain.cancelled() => return,
                }
            }
        });
        Ok(Self { address, serving })
    }

    pub(super) fn address(&self) -> SocketAddr {
        self.address
    }

    pub(super) async fn stop(self) {
        self.serving.stop(Duration::ZERO).await;
    }
}

/// Forwards bytes both ways, delayed by `one_way`, until either side closes. Forwarding pauses
/// while the future returned by `open` is pending.
pub async fn carry<F: Future<Output = ()>>(
    from: TcpStream,
    to: TcpStream,
    one_way: Duration,
    clock: &Clock,
    open: impl Fn() -> F,
) {
    let _ = (from.set_nodelay(true), to.set_nodelay(true));
    let ((from_read, from_write), (to_read, to_write)) = (from.into_split(), to.into_split());
    tokio::select! {
        () = delayed(from_read, to_write, one_way, clock, &open) => {}
        () = delayed(to_read, from_write, one_way, clock, &open) => {}
    }
}

async fn delayed<F: Future<Output = ()>>(
    mut from: impl AsyncReadExt + Unpin,
    mut to: impl AsyncWriteExt + Unpin,
    one_way: Duration,
    clock: &Clock,
    open: &impl Fn() -> F,
) {
    let (sent, mut arriving) = mpsc::channel::<(Duration, Bytes)>(CHUNKS_IN_FLIGHT);
    let read = async {
        let mut chunk = vec![0; CHUNK_BYTES];
        while let Ok(size) = from.read(&mut chunk).await
            && size > 0
        {
            let due = clock.monotonic() + one_way;
            let bytes = Bytes::copy_from_slice(&chunk[..size]);
            if sent.send((due, bytes)).await.is_err() {
                return;
            }
        }
        open().await;
    };
    let write = async {
        while let Some((due, bytes)) = arriving.recv().await {
            tokio::time::sleep(due.saturating_sub(clock.monotonic())).await;
            open().await;
            if to.write_all(&bytes).await.is_err() {
                return;
            }
        }
    };
    tokio::select! {
        () = read => {}
        () = write => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn proxy_delays_echo_by_the_round_trip() {
        const ROUND_TRIP: Duration = Duration::from_millis(100);
        let (clock, node) = (
            Clock::system(),
            TcpListener::bind("127.0.0.1:0").await.unwrap(),
        );
        let target = node.local_addr().unwrap();
        let proxy = LatencyProxy::start(target, ROUND_TRIP, clock.clone())
            .await
            .unwrap();
        let echo = async {
            let (mut stream, _) = node.accept().await.unwrap();
            let (mut read, mut write) = stream.split();
            tokio::io::copy(&mut read, &mut write).await.unwrap();
        };
        let ask = async {
            let mut stream = TcpStream::connect(proxy.address()).await.unwrap();
            let sent = clock.monotonic();
            stream.write_all(b"there and back").await.unwrap();
            let mut answer = [0; 14];
            stream.read_exact(&mut answer).await.unwrap();
            assert_eq!(&answer, b"there and back");
            clock.monotonic() - sent
        };
        let took = tokio::select! {
            took = ask => took,
            () = echo => unreachable!("it goes on"),
        };
        assert!(took >= ROUND_TRIP, "{took:?}");
        proxy.stop().await;
    }
}
