//! In-process clusters on real listeners: bootstrap, writes, reads, failover, restarts and joins.

use std::{
    collections::BTreeSet,
    net::{Shutdown, SocketAddr, TcpStream},
    os::fd::AsFd as _,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures::TryStreamExt as _;
use holdfast_proto::{
    Key, Token,
    peer::{self, Delete, Lifetime, Outcome, Set, command::Op, outcome},
    timeline::FOREVER,
    v1::{Origin, RequestId},
};
use openraft::type_config::async_runtime::watch::WatchReceiver as _;
use parking_lot::Mutex;
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tower::util::MapRequestLayer;

use crate::{
    Clock, Deadline, LogKept, Membership, Options, ReadRequirement, Replica, Replicas,
    consensus::types::{Types, log_id_from, vote_from},
    storage::{Budget, Engine, Stores},
};

pub(super) struct Node {
    pub(super) dir: TempDir,
    pub(super) options: Options,
    pub(super) stores: Stores,
    pub(super) address: SocketAddr,
    pub(super) calls: Arc<Mutex<Calls>>,
    running: Option<Running>,
}

/// What peers ask of a node, by the names of the methods.
#[derive(Default)]
pub(super) struct Calls {
    /// The node does not know this one, as an older version.
    pub(super) unknown: Option<&'static str>,
    came: Vec<String>,
}

impl Calls {
    pub(super) fn of(&self, method: &str) -> usize {
        self.came.iter().filter(|came| *came == method).count()
    }

    fn note(&mut self, mut request: http::Request<Body>) -> http::Request<Body> {
        let method = request.uri().path().rsplit('/').next();
        self.came.extend(method.map(str::to_owned));
        if method == self.unknown {
            *request.uri_mut() = http::Uri::from_static("/unknown");
        }
        request
    }
}

struct Running {
    replicas: Arc<Replicas>,
    stop: CancellationToken,
    server: tokio::task::JoinHandle<()>,
    accepted: Arc<Mutex<Vec<TcpStream>>>,
}

pub(super) const PATIENCE: Duration = Duration::from_secs(20);

pub(super) fn patience() -> Deadline {
    Clock::system().deadline(PATIENCE)
}

impl Node {
    pub(super) async fn start(&mut self) {
        self.start_with(Clock::system()).await;
    }

    pub(super) async fn start_with(&mut self, clock: Clock) {
        let listener = bind(self.address).await;
        let replicas = Replicas::open(
            self.options.clone(),
            self.stores.clone(),
            clock,
            Arc::new(()),
        )
        .await
        .expect("opens");
        let stop = CancellationToken::new();
        let calls = self.calls.clone();
        let accepted = Arc::<Mutex<Vec<TcpStream>>>::default();
        let sockets = accepted.clone();
        let incoming = TcpListenerStream::new(listener).inspect_ok(move |connection| {
            let socket = connection.as_fd().try_clone_to_owned().expect("a file");
            sockets.lock().push(socket.into());
        });
        let served = tonic::transport::Server::builder()
            .layer(MapRequestLayer::new(move |request| {
                calls.lock().note(request)
            }))
            .add_service(replicas.replica_service())
            .add_service(replicas.membership_service())
            .serve_with_incoming_shutdown(incoming, stop.clone().cancelled_owned());
        let server = tokio::spawn(async move { served.await.expect("serves") });
        replicas.start();
        self.running = Some(Running {
            replicas,
            stop,
            server,
            accepted,
        });
    }

    pub(super) async fn stop(&mut self) {
        let Some(running) = self.running.take() else {
            return;
        };
        running.replicas.close().await;
        running.stop.cancel();
        running.server.abort();
        let _ = running.server.await;
        // As when a process exits. A peer's idle stream would keep the node in memory.
        for socket in running.accepted.lock().drain(..) {
            let _ = socket.shutdown(Shutdown::Both);
        }
        drop(running.replicas);
    }

    pub(super) fn replicas(&self) -> &Arc<Replicas> {
        &self.running.as_ref().expect("running").replicas
    }

    pub(super) async fn member(&self) {
        let mut membership = self.replicas().membership();
        tokio::time::timeout(
            PATIENCE,
            membership.wait_for(|membership| *membership == Membership::Member),
        )
        .await
        .expect("in time")
        .expect("open");
    }

    pub(super) fn replica(&self) -> Arc<Replica> {
        self.replicas().replica(0).expect("shard 0")
    }
}

/// Not given out before, and below the ports that the system hands out: no other test, and no connection,
/// takes it while its node is stopped.
pub(super) fn free_address() -> SocketAddr {
    static GIVEN: Mutex<BTreeSet<u16>> = Mutex::new(BTreeSet::new());
    loop {
        let address = SocketAddr::from(([127, 0, 0, 1], rand::random_range(10_000..32_000)));
        if GIVEN.lock().insert(address.port()) && std::net::TcpListener::bind(address).is_ok() {
            return address;
        }
    }
}

async fn bind(address: SocketAddr) -> TcpListener {
    for _ in 0..200 {
        if let Ok(listener) = TcpListener::bind(address).await {
            return listener;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    TcpListener::bind(address)
        .await
        .expect("the port is free again")
}

/// `n` nodes that know of each other; `expect` of them form.
pub(super) fn nodes(n: usize, expect: u32, shards: u32) -> Vec<Node> {
    let addresses: Vec<SocketAddr> = (0..n).map(|_| free_address()).collect();
    let discover: Vec<String> = addresses.iter().map(ToString::to_string).collect();
    let node = |(number, &address): (usize, &SocketAddr)| {
        let dir = tempfile::tempdir().expect("a directory");
        let stores = Stores::open(Engine::DEFAULT, dir.path(), Budget::default()).expect("stores");
        let options = Options {
            name: format!("n{}", number + 1),
            region: String::new(),
            zone: String::new(),
            learner_only: false,
            data_dir: dir.path().into(),
            peer_address: address.to_string(),
            client_address: String::new(),
            expect,
            leader_regions: Vec::new(),
            autopilot: Default::default(),
            discover: discover.clone(),
            shards,
            memory_bytes_max: 64 << 20,
            disk_bytes_max: 1 << 40,
            log_kept: LogKept {
                entries: 1000,
                bytes: 64 << 20,
            },
            peer_links: Default::default(),
        };
        Node {
            dir,
            options,
            stores,
            address,
            calls: Arc::default(),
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

fn revision(outcome: Outcome) -> u64 {
    match outcome.result {
        Some(outcome::Result::Done(done)) => done.revision,
        other => panic!("not done: {other:?}"),
    }
}

pub(super) fn value(replica: &Replica, key: &str) -> Option<Bytes> {
    replica
        .state()
        .get(&Key::new(key.to_owned()).expect("a key"))
        .expect("reads")
        .and_then(|view| view.value())
}

/// Writes again until somebody says what it came to, as a client does: the request id makes it
/// happen once.
pub(super) async fn write_on(replica: &Replica, op: Op) -> Outcome {
    let request_id = RequestId {
        client: Bytes::from_static(&[7; 16]),
        seq: 1,
        done_below: 0,
    };
    let written = async {
        loop {
            match replica
                .write(op.clone(), Some(request_id.clone()), &patience())
                .await
            {
                Ok(outcome) => return outcome,
                Err(_) => tokio::time::sleep(Duration::from_millis(20)).await,
            }
        }
    };
    tokio::time::timeout(PATIENCE, written)
        .await
        .expect("written in time")
}

pub(super) async fn leader_of(nodes: &[Node]) -> usize {
    let found = async {
        loop {
            for (number, node) in nodes.iter().enumerate() {
                if node.running.is_some()
                    && node
                        .replicas()
                        .replica(0)
                        .is_some_and(|replica| replica.leads().is_some())
                {
                    return number;
                }
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(PATIENCE, found)
        .await
        .expect("a leader in time")
}

/// `n` voters of one shard and which of them leads.
pub(super) async fn formed(n: u32) -> (Vec<Node>, usize) {
    formed_of(nodes(n as usize, n, 1)).await
}

pub(super) async fn formed_of(mut nodes: Vec<Node>) -> (Vec<Node>, usize) {
    for node in &mut nodes {
        node.start().await;
    }
    for node in &nodes {
        node.member().await;
    }
    let leader = leader_of(&nodes).await;
    (nodes, leader)
}

pub(super) async fn stop(nodes: Vec<Node>) {
    for mut node in nodes {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_nodes_form_replicate_fail_over_and_restart() {
    let (mut nodes, leader) = formed(3).await;
    let follower = (leader + 1) % 3;

    // A write through a follower is forwarded, and every node has it.
    let outcome = nodes[follower]
        .replica()
        .write(set("greeting", "hello"), None, &patience())
        .await
        .expect("written");
    let revision_1 = revision(outcome);
    let epoch = nodes[leader].replica().peers_identity().epoch;
    let mut token = Token::new(epoch);
    token.see(0, revision_1);
    for node in &nodes {
        node.replica()
            .wait_until_seen(
                &ReadRequirement::Token(token.clone()),
                PATIENCE,
                &patience(),
            )
            .await
            .expect("seen");
        assert_eq!(
            value(&node.replica(), "greeting").as_deref(),
            Some(b"hello".as_slice())
        );
    }

    // The leader goes: the others elect, write, and read linearizably.
    nodes[leader].stop().await;
    let outcome = write_on(&nodes[follower].replica(), set("greeting", "again")).await;
    assert!(revision(outcome) > revision_1);
    let other = (leader + 2) % 3;
    nodes[other]
        .replica()
        .wait_until_seen(&ReadRequirement::Everything, PATIENCE, &patience())
        .await
        .expect("linearizable on a follower");
    assert_eq!(
        value(&nodes[other].replica(), "greeting").as_deref(),
        Some(b"again".as_slice())
    );

    if Engine::DEFAULT == Engine::Memory {
        return;
    }
    // It comes back and catches up.
    nodes[leader].start().await;
    nodes[leader]
        .replica()
        .wait_until_seen(&ReadRequirement::Everything, PATIENCE, &patience())
        .await
        .expect("caught up");
    assert_eq!(
        value(&nodes[leader].replica(), "greeting").as_deref(),
        Some(b"again".as_slice())
    );

    // All of them go and come back: nothing acknowledged is lost.
    let deleted = nodes[other]
        .replica()
        .write(
            Op::Delete(Delete {
                key: Bytes::from_static(b"greeting"),
            }),
            None,
            &patience(),
        )
        .await;
    revision(deleted.expect("deleted"));
    for node in &mut nodes {
        node.stop().await;
    }
    for node in &mut nodes {
        node.start().await;
    }
    nodes[0]
        .replica()
        .wait_until_seen(&ReadRequirement::Everything, PATIENCE, &patience())
        .await
        .expect("a quorum again");
    assert_eq!(value(&nodes[0].replica(), "greeting"), None);
    for node in &mut nodes {
        node.stop().await;
        assert!(node.dir.path().exists());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lone_node_is_a_cluster_of_three_shards() {
    let mut nodes = nodes(1, 1, 3);
    nodes[0].options.discover.clear();
    nodes[0].start().await;
    nodes[0].member().await;
    for n in 0..50 {
        let key = format!("key-{n}");
        let replica = nodes[0]
            .replicas()
            .route(key.as_bytes())
            .and_then(crate::Route::local)
            .expect("open")
            .into_owned();
        revision(
            replica
                .write(set(&key, "v"), None, &patience())
                .await
                .expect("written"),
        );
        assert_eq!(value(&replica, &key).as_deref(), Some(b"v".as_slice()));
    }
    nodes[0].stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fourth_node_joins_a_formed_cluster() {
    let mut nodes = nodes(4, 3, 1);
    for node in &mut nodes[..3] {
        node.start().await;
    }
    for node in &nodes[..3] {
        node.member().await;
    }
    leader_of(&nodes[..3]).await;
    nodes[3].start().await;
    nodes[3].member().await;
    let joined = nodes[3].replica();
    joined
        .wait_until_seen(&ReadRequirement::Everything, PATIENCE, &patience())
        .await
        .expect("the new node is level");
    assert_eq!(joined.peers_identity().node_id, 4);
    for node in &mut nodes {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn abandoned_joint_configuration_is_completed() {
    let (mut nodes, _) = formed(3).await;
    let changes = |replica: &Replica| {
        let metrics = replica.raft().metrics();
        let metrics = metrics.borrow_watched();
        metrics.membership_config.log_id().map(|id| id.index())
    };
    // Asked once and dropped: the first of its two steps is committed, and nobody takes the second.
    // Who has lost its leadership since refuses.
    let replica = loop {
        let replica = nodes[leader_of(&nodes).await].replica();
        let (before, me) = (changes(&replica), replica.peers_identity().node_id);
        let gone = replica.voters().into_iter().find(|&voter| voter != me);
        let gone = [gone.expect("another voter")].into();
        let change = openraft::ChangeMembers::RemoveVoters(gone);
        let mut change = Box::pin(replica.raft().change_membership(change, true));
        assert!(futures::poll!(&mut change).is_pending());
        let begun = async {
            while changes(&replica) == before {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        let begun = tokio::time::timeout(Duration::from_secs(2), begun).await;
        drop(change);
        if begun.is_ok() {
            break replica;
        }
    };

    // Whoever leads ends it, and brings back whom the roster has as a voter.
    let settled = async {
        while replica.changes_voters() || replica.voters().len() < 3 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    let settled = tokio::time::timeout(PATIENCE, settled).await;
    settled.expect("one set of voters, as the roster has it");
    for node in &mut nodes {
        node.stop().await;
    }
}

/// It votes for nobody yet, itself included: asked at once it would refuse, and nobody would lead.
#[cfg(feature = "rocksdb")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_transfers_to_a_restarted_voter() {
    let (mut nodes, _) = formed(3).await;
    for _ in 0..3 {
        let leader = leader_of(&nodes).await;
        let heir = (leader + 1) % 3;
        let id = nodes[heir].replica().peers_identity().node_id;
        nodes[heir].stop().await;
        nodes[heir].start().await;
        nodes[heir].member().await;
        let successor = nodes[leader].replica().hand_over(Some(id)).await;
        assert_eq!(successor, Some(id));
        write_on(&nodes[heir].replica(), set("k", "by the new leader")).await;
    }
    stop(nodes).await;
}

/// Both others have voted for somebody newer, and nobody told the leader: within its lease only
/// their own word says so.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deposed_leader_cannot_confirm_leadership() {
    let (mut nodes, _) = formed(3).await;
    let mut forged = 0;
    for round in 0..5 {
        // Elected after the last one was left, and by now it knows that.
        let (leader, replica) = loop {
            let leader = leader_of(&nodes).await;
            let replica = nodes[leader].replica();
            let seen = replica
                .wait_until_seen(&ReadRequirement::Everything, PATIENCE, &patience())
                .await;
            seen.expect("somebody leads");
            if replica
                .leader()
                .is_some_and(|leader| leader.is_self && leader.term > forged)
            {
                break (leader, replica);
            }
        };
        let others: Vec<_> = (0..3)
            .filter(|&node| node != leader)
            .map(|node| nodes[node].replica())
            .collect();
        let term = replica.term();
        forged = term + 1;
        let vote = peer::Vote {
            term: term + 1,
            voted_for: Some(others[0].peers_identity().node_id),
            committed: false,
        };
        let vote = vote_from(Some(vote)).unwrap_or_else(|_| panic!("a vote"));
        let last = log_id_from(peer::LogId {
            term,
            index: 1 << 40,
        });
        let mut request = openraft::raft::VoteRequest::<Types>::new(vote, Some(last));
        request.leadership_transfer = true;
        for other in &others {
            assert!(
                other
                    .raft()
                    .vote(request.clone())
                    .await
                    .expect("votes")
                    .vote_granted,
                "round {round}"
            );
        }
        assert!(
            replica.confirm_leadership().await.is_err(),
            "round {round}: it took itself for the leader"
        );
    }
    for node in &mut nodes {
        node.stop().await;
    }
}
