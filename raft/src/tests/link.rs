//! A proxy for all connections that one node makes to its peers, with a rate limit and injected faults.

use std::{collections::HashMap, io, net::SocketAddr, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    sync::Notify,
    task::JoinSet,
};

use super::group::Node;
use crate::{Clock, PeerLinks};

pub(super) struct Uplink {
    pub(super) state: Arc<Mutex<LinkState>>,
    _listeners: JoinSet<()>,
}

#[derive(Default)]
pub(super) struct LinkState {
    /// Shared by all connections.
    pub(super) bytes_per_second: Option<u32>,
    pub(super) delay: Duration,
    pub(super) drops: Option<DropRule>,
    pub(super) dropped: usize,
    pub(super) carried_bytes: usize,
    /// Closes the connections that are open when it is notified.
    pub(super) reset: Arc<Notify>,
    /// The peers that the node cannot reach.
    pub(super) cuts: HashMap<SocketAddr, Cut>,
    free_at: Duration,
}

/// What happens to a connection that carries data over a cut link.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Cut {
    Hangs,
    Closes,
}

/// Selects the data to lose. As in TCP, nothing behind it on the same connection is delivered either.
type DropRule = Box<dyn Fn(&[u8]) -> bool + Send>;

impl Uplink {
    /// Gives each node an uplink. Call before the nodes start.
    pub(super) async fn install(nodes: &mut [Node]) -> Vec<Self> {
        let peers: Vec<_> = nodes.iter().map(|node| node.address).collect();
        let (clock, mut uplinks) = (Clock::system(), Vec::new());
        for node in nodes {
            let state = Arc::<Mutex<LinkState>>::default();
            let (mut detours, mut listeners) = (HashMap::new(), JoinSet::new());
            for &peer in &peers {
                let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
                detours.insert(peer.to_string(), listener.local_addr().expect("bound"));
                listeners.spawn(accept(listener, peer, state.clone(), clock.clone()));
            }
            node.options.peer_links = Arc::new(PeerLinks::with_detours(detours));
            node.has_faulty_links = true;
            uplinks.push(Self {
                state,
                _listeners: listeners,
            });
        }
        uplinks
    }
}

impl LinkState {
    fn transit_time(&mut self, bytes: usize, now: Duration) -> Duration {
        self.carried_bytes += bytes;
        let Some(rate) = self.bytes_per_second else {
            return self.delay;
        };
        self.free_at = self.free_at.max(now) + Duration::from_secs(bytes as u64) / rate;
        self.free_at - now + self.delay
    }

    fn loses(&mut self, data: &[u8]) -> bool {
        let is_lost = self.drops.as_ref().is_some_and(|drops| drops(data));
        self.dropped += usize::from(is_lost);
        is_lost
    }
}

async fn accept(
    listener: TcpListener,
    peer: SocketAddr,
    state: Arc<Mutex<LinkState>>,
    clock: Clock,
) {
    let mut connections = JoinSet::new();
    while let Ok((near, _)) = listener.accept().await {
        connections.spawn(relay(near, peer, state.clone(), clock.clone()));
    }
}

async fn relay(
    mut near: TcpStream,
    peer: SocketAddr,
    state: Arc<Mutex<LinkState>>,
    clock: Clock,
) -> io::Result<()> {
    let mut far = TcpStream::connect(peer).await?;
    near.set_nodelay(true)?;
    far.set_nodelay(true)?;
    let (mut from_near, mut to_near) = near.split();
    let (mut from_far, mut to_far) = far.split();
    let outbound = async {
        let (mut buffer, mut is_stuck) = (vec![0; 4096], false);
        while let bytes @ 1.. = from_near.read(&mut buffer).await? {
            let transit = state.lock().transit_time(bytes, clock.monotonic());
            if !transit.is_zero() {
                tokio::time::sleep(transit).await;
            }
            let cut = state.lock().cuts.get(&peer).copied();
            if cut == Some(Cut::Closes) {
                break;
            }
            is_stuck = is_stuck || cut.is_some() || state.lock().loses(&buffer[..bytes]);
            if !is_stuck {
                to_far.write_all(&buffer[..bytes]).await?;
            }
        }
        io::Result::Ok(())
    };
    let reset = state.lock().reset.clone();
    tokio::select! {
        () = reset.notified() => Ok(()),
        ended = outbound => ended,
        ended = tokio::io::copy(&mut from_far, &mut to_near) => ended.map(drop),
    }
}
