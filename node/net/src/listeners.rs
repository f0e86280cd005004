//! Divides the process's file descriptors among the listeners and sets their limits.

use std::{sync::Arc, time::Duration};

use holdfast_raft::Clock;

use crate::{
    connections::{Connections, ListenerLimits},
    limits::Limits,
    resources,
};

/// Each member opens a handful of connections.
const PEERS_MAX: usize = 1024;
/// All RPCs from one node to another share a few connections.
const PEER_STREAMS_MAX: u32 = 2048;
/// The idle timeout for peers, probes and scrapers.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);
/// The maximum number of admin connections, which are mostly probes and scrapers.
const ADMINS_MAX: usize = 256;
/// Longer than any probe or scrape.
const ADMIN_TIMEOUT: Duration = Duration::from_secs(60);

/// The connections of each of a node's listeners.
#[derive(Debug)]
pub struct Listeners {
    pub client: Arc<Connections>,
    pub peer: Arc<Connections>,
    pub admin: Arc<Connections>,
    /// Has the same limits as `client`, but keeps unused connections.
    pub resp: Arc<Connections>,
    /// All HTTP proxies together. Has the same limits as `client`.
    pub proxy: Arc<Connections>,
}

impl Listeners {
    pub fn new(limits: &Limits, clock: &Clock) -> Arc<Self> {
        let [client, proxy, resp, peer, admin] = terms(limits);
        Arc::new(Self {
            client: Connections::new("client", client, clock.clone()),
            peer: Connections::new("peer", peer, clock.clone()),
            admin: Connections::new("admin", admin, clock.clone()),
            proxy: Connections::new("proxy", proxy, clock.clone()),
            resp: Connections::new("resp", resp, clock.clone()),
        })
    }

    pub fn allow(&self, limits: &Limits) {
        let [client, proxy, resp, peer, admin] = terms(limits);
        self.client.allow(client);
        self.peer.allow(peer);
        self.admin.allow(admin);
        self.resp.allow(resp);
        self.proxy.allow(proxy);
    }

    /// Ends each HTTP/1 connection with its next response. A load balancer redirects only new
    /// connections, so pooled ones would stay until the listeners close under their requests.
    pub fn close_after_responses(&self) {
        for listener in [&self.client, &self.proxy, &self.admin] {
            listener.close_after_responses();
        }
    }
}

/// Returns the limits of the client, proxy, Redis, peer and admin listeners. A fifth of the descriptors is
/// reserved for storage, peers, probes and upstreams, so that clients cannot lock those out.
fn terms(limits: &Limits) -> [ListenerLimits; 5] {
    let descriptors = resources::descriptors_max();
    let share =
        |most: usize, part| most.min(usize::try_from(descriptors / part).unwrap_or(usize::MAX));
    let client = ListenerLimits {
        connections_max: share(limits.max_connections, 2),
        descriptors_max: descriptors / 5 * 4,
        streams_max: limits.max_concurrent_streams,
        header_bytes_max: limits.max_header_bytes,
        handshake: limits.handshake_timeout,
        keeps_unused: false,
        idle: limits.idle_timeout,
        busy: None,
        needs_pings: true,
        age: limits
            .max_connection_age
            .map(|age| (age, limits.max_connection_age_grace)),
    };
    // A ping would wait behind a slow download, and a proxy's calls have timeouts of their own.
    let proxy = ListenerLimits {
        needs_pings: false,
        ..client
    };
    let resp = ListenerLimits {
        keeps_unused: true,
        ..client
    };
    let peer = ListenerLimits {
        connections_max: share(PEERS_MAX, 8),
        descriptors_max: descriptors / 10 * 9,
        streams_max: PEER_STREAMS_MAX,
        idle: IDLE_TIMEOUT,
        age: None,
        ..client
    };
    let admin = ListenerLimits {
        connections_max: share(ADMINS_MAX, 16),
        busy: Some(ADMIN_TIMEOUT),
        ..peer
    };
    [client, proxy, resp, peer, admin]
}
