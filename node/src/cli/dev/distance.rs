//! Regions far from each other, in one process: a proxy in front of each node delays what comes from
//! other regions, in both directions and in order, without narrowing it.

use std::{future, io, net::SocketAddr, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{StreamExt as _, stream::FuturesUnordered};
use holdfast_raft::Clock;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::mpsc,
};

use crate::net::Serving;

/// Chunks on their way.
const ON_THE_WAY: usize = 4096;
const CHUNK_BYTES: usize = 64 << 10;
/// After one that failed.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// The long way to one node.
pub(super) struct Road {
    address: SocketAddr,
    serving: Serving,
}

impl Road {
    pub(super) async fn to(
        target: SocketAddr,
        round_trip: Duration,
        clock: Clock,
    ) -> io::Result<Self> {
        let listener = TcpListener::bind((target.ip(), 0)).await?;
        let address = listener.local_addr()?;
        let serving = Serving::start(Arc::new(()), |drain, _| async move {
            let mut connections = FuturesUnordered::new();
            loop {
                tokio::select! {
                    accepted = listener.accept() => match accepted {
                        Ok((from, _)) => connections.push(async {
                            if let Ok(to) = TcpStream::connect(target).await {
                                carry(from, to, round_trip / 2, &clock, || future::ready(())).await;
                            }
                        }),
                        // As without descriptors: some may be given back.
                        Err(_) => tokio::time::sleep(ACCEPT_PAUSE).await,
                    },
                    Some(()) = connections.next() => {}
                    () = drain.cancelled() => return,
                }
            }
        });
        Ok(Self { address, serving })
    }

    /// Where it begins.
    pub(super) fn address(&self) -> SocketAddr {
        self.address
    }

    pub(super) async fn stop(self) {
        self.serving.stop(Duration::ZERO).await;
    }
}

/// Carries what both sides send until either ends, each byte so much later than it came; no further
/// while `open` does not resolve.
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
    let (sent, mut arriving) = mpsc::channel::<(Duration, Bytes)>(ON_THE_WAY);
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
    async fn what_is_sent_comes_back_after_the_round_trip() {
        const ROUND_TRIP: Duration = Duration::from_millis(100);
        let (clock, node) = (
            Clock::system(),
            TcpListener::bind("127.0.0.1:0").await.unwrap(),
        );
        let target = node.local_addr().unwrap();
        let road = Road::to(target, ROUND_TRIP, clock.clone()).await.unwrap();
        let echo = async {
            let (mut stream, _) = node.accept().await.unwrap();
            let (mut read, mut write) = stream.split();
            tokio::io::copy(&mut read, &mut write).await.unwrap();
        };
        let ask = async {
            let mut stream = TcpStream::connect(road.address()).await.unwrap();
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
        road.stop().await;
    }
}
