//! The harness of this crate's tests: in-process nodes on real listeners, without the server.

use std::{
    net::{Shutdown, SocketAddr, TcpStream},
    os::fd::AsFd as _,
    path::Path,
    sync::{Arc, Weak},
};

use bytes::Bytes;
use futures::TryStreamExt as _;
use holdfast_proto::{
    Key,
    peer::{Lifetime, Outcome, Set, command::Op},
    timeline::FOREVER,
    v1::{Origin, RequestId},
};
use parking_lot::Mutex;
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tower::util::MapRequestLayer;

pub(super) use crate::harness::PATIENCE;
use crate::{
    Clock, Deadline, LogKept, Membership, Options, Replica, Replicas, harness,
    storage::{Budget, Engine, Stores},
};

pub(super) struct Node {
    pub(super) dir: TempDir,
    pub(super) options: Options,
    pub(super) stores: Stores,
    pub(super) address: SocketAddr,
    pub(super) calls: Arc<Mutex<Calls>>,
    /// Set for a node whose links fail. Its cluster keeps the production lease.
    pub(super) has_faulty_links: bool,
    /// The members of this node's cluster that have the long lease.
    long_leases: Arc<Mutex<Vec<Weak<Replicas>>>>,
    running: Option<Running>,
}

/// What peers ask of a node, by the names of the methods.
#[derive(Default)]
pub(super) struct Calls {
    /// The node does not know this one, as an older version.
    pub(super) unknown: Option<&'static str>,
    received: Vec<String>,
}

impl Calls {
    pub(super) fn of(&self, method: &str) -> usize {
        self.received
            .iter()
            .filter(|received| *received == method)
            .count()
    }

    fn note(&mut self, mut request: http::Request<Body>) -> http::Request<Body> {
        let method = request.uri().path().rsplit('/').next();
        self.received.extend(method.map(str::to_owned));
        if method == self.unknown {
            *request.uri_mut() = http::Uri::from_static("/unknown");
        }
        request
    }
}

/// Replicas that run and serve their peers.
pub(super) struct Running {
    pub(super) replicas: Arc<Replicas>,
    stop: CancellationToken,
    server: tokio::task::JoinHandle<()>,
    accepted: Arc<Mutex<Vec<TcpStream>>>,
}

pub(super) fn patience() -> Deadline {
    Clock::system().deadline(PATIENCE)
}

/// Waits for a condition, and panics with `what` on timeout.
pub(super) async fn until(what: &str, mut holds: impl FnMut() -> bool) {
    until_async(what, async || holds()).await;
}

pub(super) async fn until_async(what: &str, holds: impl AsyncFnMut() -> bool) {
    harness::until(what, holds).await.unwrap();
}

impl Running {
    pub(super) fn start(
        replicas: Arc<Replicas>,
        listener: TcpListener,
        calls: Arc<Mutex<Calls>>,
    ) -> Self {
        let stop = CancellationToken::new();
        let accepted = Arc::<Mutex<Vec<TcpStream>>>::default();
        let sockets = accepted.clone();
        let incoming = TcpListenerStream::new(listener).inspect_ok(move |connection| {
            // It fails only if the peer has already left.
            let _ = connection.set_nodelay(true);
            let socket = connection.as_fd().try_clone_to_owned().expect("a file");
            sockets.lock().push(socket.into());
        });
        let served = tonic::transport::Server::builder()
            .layer(MapRequestLayer::new(move |request| {
                calls.lock().note(request)
            }))
            .add_service(replicas.replica_service())
            .add_service(replicas.membership_service())
            .add_service(replicas.backup_service())
            .serve_with_incoming_shutdown(incoming, stop.clone().cancelled_owned());
        let server = tokio::spawn(async move { served.await.expect("serves") });
        replicas.start();
        Self {
            replicas,
            stop,
            server,
            accepted,
        }
    }

    /// Closes the node without a leadership transfer, and waits until it is dropped.
    pub(super) async fn stop(self) {
        self.replicas.close().await;
        self.stop.cancel();
        self.server.abort();
        let _ = self.server.await;
        // As when a process exits. A peer's idle stream would keep the node in memory.
        for socket in self.accepted.lock().drain(..) {
            let _ = socket.shutdown(Shutdown::Both);
        }
        let dropped = self.replicas.until_dropped();
        drop(self.replicas);
        dropped.await.unwrap();
    }
}

impl Node {
    pub(super) async fn start(&mut self) {
        let listener = bind(self.address).await;
        let (options, stores) = (self.options.clone(), self.stores.clone());
        let replicas = Replicas::open(options, stores, Clock::system(), Arc::new(())).await;
        let replicas = replicas.expect("opens");
        self.running = Some(Running::start(replicas, listener, self.calls.clone()));
    }

    pub(super) async fn stop(&mut self) {
        self.use_production_lease();
        if let Some(running) = self.running.take() {
            running.stop().await;
        }
    }

    /// Takes the long lease from this node's whole cluster.
    pub(super) fn use_production_lease(&self) {
        for node in self.long_leases.lock().drain(..) {
            if let Some(node) = node.upgrade() {
                node.use_long_lease(false);
            }
        }
    }

    pub(super) fn replicas(&self) -> &Arc<Replicas> {
        &self.running.as_ref().expect("running").replicas
    }

    pub(super) async fn member(&self) {
        let membership = self.replicas().membership();
        until("the node is a member", || {
            *membership.borrow() == Membership::Member
        })
        .await;
    }

    pub(super) fn replica(&self) -> Arc<Replica> {
        self.replicas().replica(0).expect("shard 0")
    }
}

pub(super) fn free_address() -> SocketAddr {
    harness::free_port_and(&[]).expect("a port")
}

/// A program that another test is starting holds this process's sockets until it runs.
async fn bind(address: SocketAddr) -> TcpListener {
    let mut listener = None;
    until_async("the port is free", async || {
        listener = TcpListener::bind(address).await.ok();
        listener.is_some()
    })
    .await;
    listener.expect("it is bound")
}

/// Returns the options of the node at `discover[number]`, in a cluster of one shard that all form.
pub(super) fn options(number: usize, discover: &[String], data_dir: &Path) -> Options {
    Options {
        name: format!("n{}", number + 1),
        region: String::new(),
        zone: String::new(),
        learner_only: false,
        data_dir: data_dir.into(),
        peer_address: discover[number].clone(),
        client_address: String::new(),
        expect: discover.len() as u32,
        leader_regions: Vec::new(),
        autopilot: Default::default(),
        discover: discover.to_vec(),
        shards: 1,
        memory_bytes_max: 64 << 20,
        disk_bytes_max: 1 << 40,
        log_kept: LogKept {
            entries: 1000,
            bytes: 64 << 20,
        },
        peer_links: Default::default(),
    }
}

/// `n` nodes that know of each other; `expect` of them form.
pub(super) fn nodes(n: usize, expect: u32, shards: u32) -> Vec<Node> {
    let addresses: Vec<SocketAddr> = (0..n).map(|_| free_address()).collect();
    let discover: Vec<String> = addresses.iter().map(ToString::to_string).collect();
    let long_leases = Arc::<Mutex<_>>::default();
    let node = |(number, &address): (usize, &SocketAddr)| {
        let dir = tempfile::tempdir().expect("a directory");
        let stores = Stores::open(Engine::DEFAULT, dir.path(), Budget::default()).expect("stores");
        let options = Options {
            expect,
            shards,
            ..options(number, &discover, dir.path())
        };
        Node {
            dir,
            options,
            stores,
            address,
            calls: Arc::default(),
            has_faulty_links: false,
            long_leases: long_leases.clone(),
            running: None,
        }
    };
    addresses.iter().enumerate().map(node).collect()
}

pub(super) fn set(key: &str, value: &str) -> Op {
    Op::Set(Set {
        key: Bytes::copy_from_slice(key.as_bytes()),
        value: Bytes::copy_from_slice(value.as_bytes()),
        lifetime: Some(Lifetime {
            fresh_ms: FOREVER,
            refresh_after_ms: FOREVER,
            ..Lifetime::default()
        }),
        origin: Origin::Plain.into(),
        ..Set::default()
    })
}

pub(super) fn value(replica: &Replica, key: &str) -> Option<Bytes> {
    replica
        .state()
        .get(&Key::new(key.to_owned()).expect("a key"))
        .expect("reads")
        .and_then(|view| view.value())
}

/// Retries a write until its outcome is known, as a client does. The request ID makes it apply once.
pub(super) async fn write_on(replica: &Replica, op: Op) -> Outcome {
    let request_id = RequestId {
        client: Bytes::from_static(&[7; 16]),
        seq: 1,
        done_below: 0,
    };
    let mut outcome = None;
    until_async("the write has an outcome", async || {
        let (id, deadline) = (Some(request_id.clone()), patience());
        outcome = replica.write(op.clone(), id, &deadline).await.ok();
        outcome.is_some()
    })
    .await;
    outcome.expect("it has one")
}

pub(super) async fn leader_of(nodes: &[Node]) -> usize {
    let leads = |node: &Node| node.running.as_ref()?.replicas.first()?.leads();
    let mut leader = None;
    until("a node leads", || {
        leader = nodes.iter().position(|node| leads(node).is_some());
        leader.is_some()
    })
    .await;
    leader.expect("one leads")
}

/// Starts a settled cluster of `n` voters and one shard. Also returns its leader.
pub(super) async fn formed(n: u32) -> (Vec<Node>, usize) {
    formed_of(nodes(n as usize, n, 1)).await
}

/// Starts and settles the nodes. They have the long lease until one of them stops.
pub(super) async fn formed_of(mut nodes: Vec<Node>) -> (Vec<Node>, usize) {
    for node in &mut nodes {
        node.start().await;
        node.long_leases
            .lock()
            .push(Arc::downgrade(node.replicas()));
    }
    let members: Vec<&Replicas> = nodes.iter().map(|node| &**node.replicas()).collect();
    harness::settle(&members).await.unwrap();
    if let Some(node) = nodes.iter().find(|node| node.has_faulty_links) {
        node.use_production_lease();
    }
    let leader = leader_of(&nodes).await;
    (nodes, leader)
}

pub(super) async fn stop_all(nodes: &mut [Node]) {
    for node in nodes {
        node.stop().await;
    }
}

pub(super) async fn stop(mut nodes: Vec<Node>) {
    stop_all(&mut nodes).await;
}
