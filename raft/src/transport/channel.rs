//! gRPC channels to peers, cached by address and purpose.

use std::{collections::HashMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tonic::transport::{Channel, Endpoint};

use super::{
    dial::{PeerLinks, connect},
    pacing::PeerChannel,
};
use crate::runtime::clock::Clock;

const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(2);
/// The HTTP/2 window: the bandwidth-delay product of a fast link to a distant region.
const WINDOW_BYTES: u32 = 16 << 20;
/// What a tunnel buffers for a caller who does not read.
const TUNNEL_WINDOW_BYTES: u32 = 2 << 20;
/// Streams that are not being read must not block the others.
///
/// `h2` also ends a connection whose small frames for cancelled calls add up to half of its window.
const READS_WINDOW_BYTES: u32 = 1 << 30;

/// Selects a channel, so that heartbeats and votes never queue behind appends, and neither queues
/// behind a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum ChannelPurpose {
    Append,
    /// Writes that a follower forwards to its leader.
    Forward,
    Control,
    /// Reads and fetches that clients wait for. They may be numerous, slow and large.
    Fetch,
    Bulk,
    /// Relayed watches, which may be more than one connection can carry. Each number has its own.
    Watch(usize),
    /// A proxy's claims, one stream for each that is held. Each number has a connection of its own.
    Proxy(usize),
    /// Connections to upstreams, one stream for each.
    Tunnel,
}

pub(super) struct Channels {
    /// The Raft runtime. It drives the I/O of Raft's channels, whichever thread opens them.
    runtime: Handle,
    links: Arc<PeerLinks>,
    clock: Clock,
    open: Mutex<HashMap<(String, ChannelPurpose), PeerChannel>>,
}

impl Channels {
    /// Must be called on the Raft runtime.
    pub(super) fn new(links: Arc<PeerLinks>, clock: Clock) -> Self {
        Self {
            runtime: Handle::current(),
            links,
            clock,
            open: Mutex::default(),
        }
    }

    pub(super) fn to(&self, address: &str, purpose: ChannelPurpose) -> PeerChannel {
        let mut open = self.open.lock();
        if let Some(channel) = open.get(&(address.to_owned(), purpose)) {
            return channel.clone();
        }
        let channel = match purpose {
            ChannelPurpose::Watch(_) => dial(address, &self.links),
            ChannelPurpose::Fetch | ChannelPurpose::Proxy(_) => {
                dial_with(address, &self.links, WINDOW_BYTES, READS_WINDOW_BYTES)
            }
            ChannelPurpose::Tunnel => dial_with(
                address,
                &self.links,
                TUNNEL_WINDOW_BYTES,
                READS_WINDOW_BYTES,
            ),
            ChannelPurpose::Append
            | ChannelPurpose::Forward
            | ChannelPurpose::Control
            | ChannelPurpose::Bulk => {
                let _entered = self.runtime.enter();
                dial(address, &self.links)
            }
        };
        let channel = match purpose {
            ChannelPurpose::Append | ChannelPurpose::Forward | ChannelPurpose::Bulk => {
                PeerChannel::paced(channel, self.clock.clone())
            }
            ChannelPurpose::Control
            | ChannelPurpose::Fetch
            | ChannelPurpose::Watch(_)
            | ChannelPurpose::Proxy(_)
            | ChannelPurpose::Tunnel => PeerChannel::unpaced(channel),
        };
        open.insert((address.to_owned(), purpose), channel.clone());
        channel
    }

    #[cfg(test)]
    pub(super) fn used_for(&self) -> Vec<ChannelPurpose> {
        self.open
            .lock()
            .keys()
            .map(|&(_, purpose)| purpose)
            .collect()
    }
}

/// Creates a lazy channel that resolves its host name at each dial. A failed dial fails the waiting
/// requests, and the next request dials again.
pub(super) fn dial(address: &str, links: &Arc<PeerLinks>) -> Channel {
    dial_with(address, links, WINDOW_BYTES, WINDOW_BYTES)
}

fn dial_with(
    address: &str,
    links: &Arc<PeerLinks>,
    stream_window: u32,
    connection_window: u32,
) -> Channel {
    let endpoint = Endpoint::from_shared(format!("http://{address}"))
        .unwrap_or_else(|_| Endpoint::from_static("http://address.invalid"));
    let links = links.clone();
    endpoint
        .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .keep_alive_while_idle(true)
        // A response that crosses the cancellation of its call counts as an error, for the life of the connection.
        .http2_max_local_error_reset_streams(None)
        .initial_stream_window_size(stream_window)
        .initial_connection_window_size(connection_window)
        .connect_with_connector_lazy(tower::service_fn(move |to| connect(to, links.clone())))
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        net::TcpListener,
    };
    use tower::Service as _;

    use super::*;

    #[tokio::test]
    async fn late_responses_to_cancelled_calls_keep_the_connection() {
        const HEADERS: u8 = 1;
        const RESET: u8 = 3;
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut channel = dial(&listener.local_addr().unwrap().to_string(), &Arc::default());
        let mut call = async || {
            std::future::poll_fn(|context| channel.poll_ready(context))
                .await
                .unwrap();
            // Wrapped, because it must not be awaited here.
            Some(channel.call(http::Request::new(tonic::body::Body::empty())))
        };
        let running = call().await.unwrap();
        let (mut peer, _) = listener.accept().await.unwrap();
        peer.set_nodelay(true).unwrap();
        peer.read_exact(&mut [0; 24]).await.unwrap();
        peer.write_all(&[0, 0, 0, 4, 0, 0, 0, 0, 0]).await.unwrap();
        let (mut reader, mut writer) = peer.split();
        let mut stream_of_next = async |kind: u8| loop {
            let mut head = [0; 9];
            reader
                .read_exact(&mut head)
                .await
                .expect("the connection is open");
            let mut payload = vec![0; usize::from(u16::from_be_bytes([head[1], head[2]]))];
            reader.read_exact(&mut payload).await.unwrap();
            if head[3] == kind {
                break head[5..].to_vec();
            }
        };
        let response = |stream: Vec<u8>| [&[0, 0, 1, HEADERS, 5][..], &stream, &[0x88]].concat();
        let first = stream_of_next(HEADERS).await;
        let mut late = Vec::new();
        for _ in 0..3000 {
            let cancelled = call().await;
            late.extend(response(stream_of_next(HEADERS).await));
            drop(cancelled);
            stream_of_next(RESET).await;
        }
        late.extend(response(first));
        writer.write_all(&late).await.unwrap();
        assert_eq!(running.await.unwrap().status(), 200);
    }
}
