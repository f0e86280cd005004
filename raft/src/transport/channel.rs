//! Channels to other nodes, kept by address and purpose.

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
/// HTTP/2 windows: the product of a fast link and a far region's round trip.
const WINDOW_BYTES: u32 = 16 << 20;

/// What a channel is for: heartbeats and votes never queue behind appends, nor either behind a
/// snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Purpose {
    Append,
    /// Writes that a follower forwards to its leader.
    Forward,
    Control,
    /// Reads and fetches that readers wait for: they may be many, slow and large.
    Fetch,
    Bulk,
}

pub(super) struct Channels {
    /// Where Raft runs: whoever uses its channels first, their bytes move there.
    runtime: Handle,
    links: Arc<PeerLinks>,
    clock: Clock,
    open: Mutex<HashMap<(String, Purpose), PeerChannel>>,
}

impl Channels {
    /// To be called on the threads that Raft runs on.
    pub(super) fn new(links: Arc<PeerLinks>, clock: Clock) -> Self {
        Self {
            runtime: Handle::current(),
            links,
            clock,
            open: Mutex::default(),
        }
    }

    pub(super) fn to(&self, address: &str, purpose: Purpose) -> PeerChannel {
        let mut open = self.open.lock();
        if let Some(channel) = open.get(&(address.to_owned(), purpose)) {
            return channel.clone();
        }
        let channel = match purpose {
            Purpose::Fetch => dial(address, &self.links),
            Purpose::Append | Purpose::Forward | Purpose::Control | Purpose::Bulk => {
                let _entered = self.runtime.enter();
                dial(address, &self.links)
            }
        };
        let channel = match purpose {
            Purpose::Append | Purpose::Forward | Purpose::Bulk => {
                PeerChannel::paced(channel, self.clock.clone())
            }
            Purpose::Control | Purpose::Fetch => PeerChannel::unpaced(channel),
        };
        open.insert((address.to_owned(), purpose), channel.clone());
        channel
    }

    #[cfg(test)]
    pub(super) fn used_for(&self) -> Vec<Purpose> {
        self.open
            .lock()
            .keys()
            .map(|&(_, purpose)| purpose)
            .collect()
    }
}

/// A channel that dials when it is used, and resolves its host name at each dial. A dial that fails
/// fails its requests; the next one dials again.
pub(super) fn dial(address: &str, links: &Arc<PeerLinks>) -> Channel {
    let endpoint = Endpoint::from_shared(format!("http://{address}"))
        .unwrap_or_else(|_| Endpoint::from_static("http://address.invalid"));
    let links = links.clone();
    endpoint
        .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .keep_alive_while_idle(true)
        .initial_stream_window_size(WINDOW_BYTES)
        .initial_connection_window_size(WINDOW_BYTES)
        .connect_with_connector_lazy(tower::service_fn(move |to| connect(to, links.clone())))
}
