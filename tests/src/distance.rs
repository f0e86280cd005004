//! Simulates latency and partitions with a proxy in front of each peer port. It delays both
//! directions without reordering or limiting bandwidth. Nothing crosses a partition until it heals,
//! not even the close of a connection.

use std::{
    collections::{BTreeSet, HashMap},
    fs, io,
    net::SocketAddr,
    path::Path,
    sync::{Arc, OnceLock},
    time::Duration,
};

use holdfast_node::dev::distance::carry;
use holdfast_raft::{Clock, task};
use parking_lot::Mutex;
use tokio::{
    net::{TcpListener, TcpStream},
    sync::{OnceCell, watch},
    task::JoinSet,
};

pub struct Distance {
    addresses: Vec<SocketAddr>,
    targets: Vec<Arc<OnceLock<SocketAddr>>>,
    cuts: Arc<Cuts>,
    _accepting: JoinSet<()>,
}

/// Who is cut off from whom.
struct Cuts {
    /// The process of each node: a connection does not say who made it.
    processes: Mutex<Vec<Option<u32>>>,
    /// Nodes that reach each other and nobody else.
    island: watch::Sender<BTreeSet<usize>>,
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
        let cuts = Arc::new(Cuts {
            processes: Mutex::new(vec![None; nodes]),
            island: watch::Sender::new(BTreeSet::new()),
            sockets: Default::default(),
        });
        let (mut addresses, mut targets, mut accepting) = (Vec::new(), Vec::new(), JoinSet::new());
        for node in 0..nodes {
            let listener = TcpListener::bind("127.0.0.1:0").await?;
            let target = Arc::new(OnceLock::new());
            let address = listener.local_addr()?;
            addresses.push(address);
            let (clock, cuts) = (clock.clone(), cuts.clone());
            let way = move |from: SocketAddr| Connection {
                to: node,
                ports: (from.port(), address.port()),
                accepted_at: clock.monotonic(),
                from: OnceCell::new(),
                one_way: round_trip / 2,
                clock: clock.clone(),
                cuts: cuts.clone(),
            };
            accepting.spawn(accept(listener, target.clone(), way));
            targets.push(target);
        }
        Ok(Self {
            addresses,
            targets,
            cuts,
            _accepting: accepting,
        })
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

    /// Heals the partition and delivers the data that was held back.
    pub fn join(&self) {
        self.cut_off(&[]);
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
    way.is_open().await;
    let Ok(to) = TcpStream::connect(target).await else {
        return;
    };
    carry(from, to, way.one_way, &way.clock, || way.is_open()).await;
}

impl Connection {
    /// Waits while its ends are cut off from each other.
    async fn is_open(&self) {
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

    /// The node that made the connection; `None` for who is none.
    async fn owner(&self) -> Option<usize> {
        let mut sockets = self.cuts.sockets.lock().await;
        // A list that changes while it is read may leave one out: who is not in it is looked for again.
        if sockets.read_at <= self.accepted_at || !sockets.owners.contains_key(&self.ports) {
            let (read_at, processes) = (self.clock.monotonic(), self.cuts.processes.lock().clone());
            // It takes long where there are many sockets, and a test times its reads on these threads.
            let owners = task::blocking(move || owners(&processes)).await.ok()?;
            *sockets = Sockets { read_at, owners };
        }
        sockets.owners.get(&self.ports).copied()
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
