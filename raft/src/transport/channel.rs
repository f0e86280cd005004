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
/// The receiver's credit bounds each stream of a proxy. Those that are not being read must not block the others.
const PROXY_WINDOW_BYTES: u32 = 1 << 30;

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
    /// A proxy's calls, one stream for each that is in flight. Each number has a connection of its own.
    Proxy(usize),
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
            ChannelPurpose::Fetch | ChannelPurpose::Watch(_) => dial(address, &self.links),
            ChannelPurpose::Proxy(_) => dial_with(address, &self.links, PROXY_WINDOW_BYTES),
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
            | ChannelPurpose::Proxy(_) => PeerChannel::unpaced(channel),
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
    dial_with(address, links, WINDOW_BYTES)
}

fn dial_with(address: &str, links: &Arc<PeerLinks>, connection_window: u32) -> Channel {
    let endpoint = Endpoint::from_shared(format!("http://{address}"))
        .unwrap_or_else(|_| Endpoint::from_static("http://address.invalid"));
    let links = links.clone();
    endpoint
        .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .keep_alive_while_idle(true)
        .initial_stream_window_size(WINDOW_BYTES)
        .initial_connection_window_size(connection_window)
        .connect_with_connector_lazy(tower::service_fn(move |to| connect(to, links.clone())))
}
