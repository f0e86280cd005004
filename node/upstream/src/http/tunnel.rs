//! Reaches an origin through another node, which only copies bytes. TLS still ends on the node that calls.

use std::{
    io,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures::future::{BoxFuture, TryFutureExt as _};
use tokio::time::timeout;

use super::{
    Http,
    origin::Origin,
    redirect::AddressPolicy,
    socket::{DialError, Socket},
};
use crate::http::socket::ByteStream;

/// How long a node tries its own route again, before it begins to depend on a peer.
const RECHECK_TIMEOUT: Duration = Duration::from_millis(250);

/// A node that connects to an upstream's endpoints for this one.
pub trait TunnelPeer: Send + Sync {
    /// Has the peer run [`Http::connect_for_peer`].
    fn connect(&self, origin: String) -> BoxFuture<'_, io::Result<Box<dyn ByteStream>>>;
}

/// A way to the origin through another node.
#[derive(Clone)]
pub struct Tunnel {
    pub peer: Arc<dyn TunnelPeer>,
    /// It is tried first. Otherwise it is for a node that cannot connect by itself.
    pub is_preferred: bool,
}

/// Remembers whether only a tunnel led to the origin last time.
#[derive(Default)]
pub(super) struct RouteMemory(AtomicBool);

impl Tunnel {
    /// Connects in either way. The first has half of `limit` to itself, unless it failed last time.
    pub(super) async fn connect<F: Future<Output = Result<Socket, DialError>>>(
        &self,
        origin: &Origin,
        direct: impl Fn() -> F,
        RouteMemory(lacks_route): &RouteMemory,
        limit: Duration,
    ) -> Result<Socket, DialError> {
        let tunnelled = async {
            let connected = self.peer.connect(origin.to_string()).await;
            Ok(Socket {
                stream: connected.map_err(DialError::Connect)?,
                address: None,
                is_tunnelled: true,
            })
        };
        if self.is_preferred {
            return first_of(tunnelled, direct(), limit / 2).await;
        }
        if lacks_route.load(Ordering::Relaxed) {
            let socket = first_of(direct(), tunnelled, Duration::ZERO).await?;
            lacks_route.store(socket.is_tunnelled, Ordering::Relaxed);
            return Ok(socket);
        }
        let socket = first_of(direct(), tunnelled, limit / 2).await?;
        if socket.is_tunnelled {
            // The origin may only have come back between the two attempts.
            if let Ok(Ok(socket)) = timeout(RECHECK_TIMEOUT, direct()).await {
                return Ok(socket);
            }
            lacks_route.store(true, Ordering::Relaxed);
        }
        Ok(socket)
    }
}

impl Http {
    /// Connects to the `origin` of one of this upstream's endpoints, and refuses any other.
    pub async fn connect_for_peer(&self, origin: &str) -> io::Result<Box<dyn ByteStream>> {
        let urls = self.credentials.urls.iter().flatten();
        let own = urls
            .filter_map(Origin::of)
            .find(|own| own.to_string() == origin);
        let own = own.ok_or_else(|| io::Error::other("the upstream has no such endpoint"))?;
        let connect = self.client.dialer.connect(&own, &AddressPolicy::Configured);
        let connect = Box::pin(connect.map_err(io::Error::other));
        Ok(timeout(self.spec.bounds.connect_timeout, connect)
            .await??
            .stream)
    }
}

/// Starts `second` once `first` has failed or used up its head start. If both fail, returns the error of `first`.
async fn first_of<T, E>(
    first: impl Future<Output = Result<T, E>>,
    second: impl Future<Output = Result<T, E>>,
    head_start: Duration,
) -> Result<T, E> {
    let mut first = pin!(first);
    let mut second = pin!(second);
    let first_result = match timeout(head_start, &mut first).await {
        Ok(result) => result,
        Err(_) => tokio::select! {
            biased;
            result = &mut first => result,
            result = &mut second => return if result.is_ok() { result } else { first.await },
        },
    };
    match first_result {
        Ok(connected) => Ok(connected),
        Err(error) => second.await.map_err(|_| error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn after(ms: u64, result: Result<&str, &str>) -> Result<String, String> {
        tokio::time::sleep(Duration::from_millis(ms)).await;
        result.map(str::to_owned).map_err(str::to_owned)
    }

    #[tokio::test]
    async fn second_way_is_for_a_failed_or_silent_first() {
        const NEVER: u64 = 3_600_000;
        for (first, second, head_start_ms, expected) in [
            ((5, Ok("first")), (0, Ok("second")), NEVER, Ok("first")),
            ((0, Err("refused")), (0, Ok("second")), NEVER, Ok("second")),
            ((NEVER, Ok("first")), (0, Ok("second")), 1, Ok("second")),
            ((20, Ok("first")), (0, Err("lost")), 1, Ok("first")),
            ((0, Err("refused")), (0, Err("lost")), NEVER, Err("refused")),
            ((20, Err("refused")), (0, Err("lost")), 1, Err("refused")),
        ] {
            let head_start = Duration::from_millis(head_start_ms);
            let result = first_of(
                after(first.0, first.1),
                after(second.0, second.1),
                head_start,
            )
            .await;
            assert_eq!(result, after(0, expected).await, "{first:?} and {second:?}");
        }
    }
}
