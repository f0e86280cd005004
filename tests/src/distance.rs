//! Simulates latency and partitions with a proxy in front of each peer port. It delays both
//! directions without reordering or limiting bandwidth. Nothing crosses a partition until it heals,
//! not even the close of a connection. Client ports can have proxies too.

use std::{
    collections::{BTreeSet, HashMap},
    fs, io,
    net::SocketAddr,
    path::Path,
    sync::{Arc, OnceLock},
    time::Duration,
};

use holdfast_node::distance::carry;
use holdfast_raft::{Clock, task};
use parking_lot::Mutex;
use tokio::{
    net::{TcpListener, TcpStream},
    sync::{OnceCell, watch},
    task::JoinSet,
};

/// How many scans may miss a connection. A scan can skip a socket if the table changes meanwhile.
const SCANS_MAX: usize = 2;

pub struct Distance {
    addresses: Vec<SocketAddr>,
    targets: Vec<Arc<OnceLock<SocketAddr>>>,
    cuts: Arc<Cuts>,
    round_trip: Duration,
    clock: Clock,
    accepting: JoinSet<()>,
}

/// A proxy that closes connections until its target is set.
pub struct Proxy {
    pub address: SocketAddr,
    target: Arc<OnceLock<SocketAddr>>,
}

/// Who is cut off from whom.
struct Cuts {
    /// The process of each node: a connection does not say who made it.
    processes: Mutex<Vec<Option<u32>>>,
    /// The region of each node. If empty, every node is far from all others.
    regions: &'static [&'static str],
    /// Nodes that reach each other and nobody else.
    island: watch::Sender<BTreeSet<usize>>,
    /// A node that accepts no connection, but can make them.
    unreachable: watch::Sender<Option<usize>>,
    /// Read by one connection at a time, for all.
    sockets: tokio::sync::Mutex<Sockets>,
}

/// Of a connection: its own, and the one that it leads to.
type Ports = (u16, u16);

/// Which node had which connection.
#[derive(Default)]
struct Sockets {
    read_at: Duration,
    owners: HashMap<Ports, usize>,
}

/// A connection to a node.
struct Connection {
    to: usize,
    ports: Ports,
    accepted_at: Duration,
    from: OnceCell<Option<usize>>,
    one_way: Duration,
    clock: Clock,
    cuts: Arc<Cuts>,
}

impl Distance {
    /// Starts the proxies. Each direction is delayed by half of `round_trip`.
    pub async fn between(nodes: usize, round_trip: Duration, clock: &Clock) -> io::Result<Self> {
        Self::start(nodes, &[], round_trip, clock).await
    }

    /// Like `between`, for one node per element of `regions`, with no delay within a region.
    /// Requires [`Self::runs_as`].
    pub async fn between_regions(
        regions: &'static [&'static str],
        round_trip: Duration,
        clock: &Clock,
    ) -> io::Result<Self> {
        Self::start(regions.len(), regions, round_trip, clock).await
    }

    async fn start(
        nodes: usize,
        regions: &'static [&'static str],
        round_trip: Duration,
        clock: &Clock,
    ) -> io::Result<Self> {
        let mut distance = Self {
            addresses: Vec::new(),
            targets: Vec::new(),
            cuts: Arc::new(Cuts {
                processes: Mutex::new(vec![None; nodes]),
                regions,
                island: watch::Sender::new(BTreeSet::new()),
                unreachable: watch::Sender::new(None),
                sockets: Default::default(),
            }),
            round_trip,
            clock: clock.clone(),
            accepting: JoinSet::new(),
        };
        for node in 0..nodes {
            let proxy = distance.proxy(None, node).await?;
            distance.addresses.push(proxy.address);
            distance.targets.push(proxy.target);
        }
        Ok(distance)
    }

    /// Starts a proxy to node `to`, for clients that share the location of node `beside`.
    pub async fn client_proxy(&mut self, beside: usize, to: usize) -> io::Result<Proxy> {
        self.proxy(Some(beside), to).await
    }

    async fn proxy(&mut self, from: Option<usize>, to: usize) -> io::Result<Proxy> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let target = Arc::new(OnceLock::new());
        let address = listener.local_addr()?;
        let (clock, cuts, one_way) = (self.clock.clone(), self.cuts.clone(), self.round_trip / 2);
        let way = move |caller: SocketAddr| Connection {
            to,
            ports: (caller.port(), address.port()),
            accepted_at: clock.monotonic(),
            from: OnceCell::new_with(from.map(Some)),
            one_way,
            clock: clock.clone(),
            cuts: cuts.clone(),
        };
        self.accepting.spawn(accept(listener, target.clone(), way));
        Ok(Proxy { address, target })
    }

    /// The proxy address of each node.
    pub fn addresses(&self) -> &[SocketAddr] {
        &self.addresses
    }

    /// Sets the target of a node's proxy.
    pub fn lead_to(&self, node: usize, peer: SocketAddr) {
        let _ = self.targets[node].set(peer);
    }

    /// Records a node's process ID after each start. Unknown processes are never partitioned.
    pub fn runs_as(&self, node: usize, process: Option<u32>) {
        self.cuts.processes.lock()[node] = process;
    }

    /// Partitions these nodes from the rest.
    pub fn cut_off(&self, nodes: &[usize]) {
        let island = nodes.iter().copied().collect();
        self.cuts.island.send_replace(island);
    }

    /// Holds back every connection to `node`, whichever process made it. Its own connections work.
    pub fn make_unreachable(&self, node: usize) {
        self.cuts.unreachable.send_replace(Some(node));
    }

    /// Heals the partition and delivers the data that was held back.
    pub fn join(&self) {
        self.cut_off(&[]);
        self.cuts.unreachable.send_replace(None);
    }
}

impl Proxy {
    pub fn lead_to(&self, target: SocketAddr) {
        let _ = self.target.set(target);
    }
}

async fn accept(
    listener: TcpListener,
    target: Arc<OnceLock<SocketAddr>>,
    way: impl Fn(SocketAddr) -> Connection,
) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            Ok((from, address)) = listener.accept() => {
                if let Some(&target) = target.get() {
                    connections.spawn(connect(from, target, way(address)));
                }
            }
            Some(_) = connections.join_next() => {}
        }
    }
}

/// Ends with either side.
async fn connect(from: TcpStream, target: SocketAddr, way: Connection) {
    let Some(delay) = way.delay().await else {
        return;
    };
    way.is_open().await;
    let Ok(to) = TcpStream::connect(target).await else {
        return;
    };
    carry(from, to, delay, &way.clock, || way.is_open()).await;
}

impl Connection {
    /// Returns the delay in each direction, or `None` if it depends on a caller that was not found.
    /// Such a connection must be closed, because it would cross partitions; the node dials again.
    async fn delay(&self) -> Option<Duration> {
        let regions = self.cuts.regions;
        if regions.is_empty() {
            return Some(self.one_way);
        }
        let from = (*self.from.get_or_init(|| self.owner()).await)?;
        Some(if regions[from] == regions[self.to] {
            Duration::ZERO
        } else {
            self.one_way
        })
    }

    /// Waits while its ends are cut off from each other.
    async fn is_open(&self) {
        let mut unreachable = self.cuts.unreachable.subscribe();
        let _ = unreachable.wait_for(|node| *node != Some(self.to)).await;
        let mut island = self.cuts.island.subscribe();
        // Who made the connection is looked for only once somebody is cut off.
        if island.borrow().is_empty() {
            return;
        }
        if let Some(from) = self.from.get_or_init(|| self.owner()).await {
            let open =
                |island: &BTreeSet<usize>| island.contains(from) == island.contains(&self.to);
            let _ = island.wait_for(open).await;
        }
    }

    /// Returns the node that made the connection, or `None` if no node has it open.
    ///
    /// Waiting connections share each scan. If every abandoned connection had a scan of its own,
    /// the queue would make more dials time out, and would never drain on a busy machine.
    async fn owner(&self) -> Option<usize> {
        let mut outdated = self.accepted_at;
        for _ in 0..SCANS_MAX {
            let mut sockets = self.cuts.sockets.lock().await;
            if sockets.read_at <= outdated {
                let read_at = self.clock.monotonic();
                let processes = self.cuts.processes.lock().clone();
                // A scan is slow with many sockets, and a test times its reads on these threads.
                let owners = task::blocking(move || owners(&processes)).await.ok()?;
                *sockets = Sockets { read_at, owners };
            }
            if let Some(&owner) = sockets.owners.get(&self.ports) {
                return Some(owner);
            }
            outdated = sockets.read_at;
        }
        None
    }
}

/// Which of these processes has which connection.
fn owners(processes: &[Option<u32>]) -> HashMap<Ports, usize> {
    let mut by_file = HashMap::new();
    for (node, process) in processes.iter().enumerate() {
        let files = process.and_then(|id| fs::read_dir(format!("/proc/{id}/fd")).ok());
        let files = files.into_iter().flatten().flatten();
        by_file.extend(files.filter_map(|file| Some((fs::read_link(file.path()).ok()?, node))));
    }
    let port = |address: &str| u16::from_str_radix(address.split_once(':')?.1, 16).ok();
    let owner = |line: &str| {
        let fields: Vec<&str> = line.split_ascii_whitespace().collect();
        let node = by_file.get(Path::new(&format!("socket:[{}]", fields.get(9)?)))?;
        Some(((port(fields[1])?, port(fields[2])?), *node))
    };
    let sockets = fs::read_to_string("/proc/net/tcp").unwrap_or_default();
    sockets.lines().filter_map(owner).collect()
}
