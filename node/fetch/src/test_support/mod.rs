//! Test fixtures: a scriptable upstream, and nodes with real in-memory replicas.

mod stand_ins;

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use axum::{
    Router,
    extract::State,
    http::{StatusCode, Uri},
};
use futures::future::join_all;
use holdfast_policy::{Policies, Policy, Window, glob::Glob, rules::Rules};
use holdfast_proto::{
    Key, Revision,
    peer::{Outcome, command::Op, outcome, refresh_service_server::RefreshServiceServer},
};
use holdfast_raft::{Clock, InMemory, LogKept, Options, Replica, Replicas, Stores, View, harness};
use holdfast_request::{Limits, Operations, raft_events};
use holdfast_telemetry::metrics::Metrics;
use holdfast_upstream::{
    Bounds, Shared, Spec, Upstream, Upstreams, http::HttpSpec, template::UrlTemplate,
};
use tokio::{net::TcpListener, sync::watch, task::JoinHandle};
use tokio_stream::wrappers::TcpListenerStream;

use self::stand_ins::{NoProxies, PeerServer};
use crate::{
    outcome::{FetchOutcome, Need},
    refresher::Refresher,
};

/// Longer than anything here takes: a test that waits so long fails.
pub(crate) const PATIENCE: Duration = Duration::from_secs(20);

/// Fails the test with `what` unless `work` ends within [`PATIENCE`].
pub(crate) async fn in_time<T>(what: &str, work: impl Future<Output = T>) -> T {
    tokio::time::timeout(PATIENCE, work).await.expect(what)
}

/// For every key, from upstream `u`: delays from 3 s to a minute without chance, values for a
/// minute.
pub(crate) fn policy() -> Policy {
    Policy {
        ttl_jitter: 0.0,
        stale_if_error: Window::Forever,
        // Otherwise a reader gets its value unstored whenever a busy machine delays the commit.
        soft_timeout: PATIENCE,
        ..Policy::new(Glob::parse("*").unwrap(), "u")
    }
}

pub(crate) fn key(text: &str) -> Key {
    Key::new(text.to_owned()).unwrap()
}

/// Answers `{path}#{call}`, where calls are counted by path, with the status it was told, once it
/// is let.
#[derive(Clone)]
pub(crate) struct Origin {
    pub(crate) url: String,
    /// All calls so far.
    calls: watch::Sender<usize>,
    by_path: Arc<Mutex<HashMap<String, usize>>>,
    status: Arc<Mutex<StatusCode>>,
    /// Calls up to this one are answered.
    let_through: watch::Sender<usize>,
}

impl Origin {
    pub(crate) async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let origin = Self {
            url: format!("http://{}/{{key}}", listener.local_addr().unwrap()),
            calls: watch::Sender::new(0),
            by_path: Arc::default(),
            status: Arc::new(Mutex::new(StatusCode::OK)),
            let_through: watch::Sender::new(usize::MAX),
        };
        let router = Router::new()
            .fallback(Self::answer)
            .with_state(origin.clone());
        drop(tokio::spawn(
            async move { axum::serve(listener, router).await },
        ));
        origin
    }

    async fn answer(State(origin): State<Self>, uri: Uri) -> (StatusCode, String) {
        let path = uri.path().trim_start_matches('/').to_owned();
        let call = {
            let mut by_path = origin.by_path.lock().unwrap();
            let call = by_path.entry(path.clone()).or_default();
            *call += 1;
            *call
        };
        let mut number = 0;
        origin.calls.send_modify(|calls| {
            *calls += 1;
            number = *calls;
        });
        let _ = origin
            .let_through
            .subscribe()
            .wait_for(|let_through| number <= *let_through)
            .await;
        let status = *origin.status.lock().unwrap();
        (status, format!("{path}#{call}"))
    }

    pub(crate) fn answers(&self, status: u16) {
        *self.status.lock().unwrap() = StatusCode::from_u16(status).unwrap();
    }

    /// Calls up to this number are answered, later ones hang.
    pub(crate) fn lets_through(&self, calls: usize) {
        self.let_through.send_replace(calls);
    }

    pub(crate) fn calls(&self) -> usize {
        *self.calls.borrow()
    }

    pub(crate) fn calls_of(&self, path: &str) -> usize {
        self.by_path.lock().unwrap().get(path).copied().unwrap_or(0)
    }

    pub(crate) async fn called(&self, calls: usize) {
        let mut watched = self.calls.subscribe();
        let reached = watched.wait_for(|now| *now >= calls);
        in_time("the origin is called", reached).await.unwrap();
    }
}

/// A node as far as the refresh needs one.
pub(crate) struct Node {
    pub(crate) replicas: Arc<Replicas>,
    pub(crate) refresher: Arc<Refresher>,
    pub(crate) policy: Policy,
    listener: JoinHandle<()>,
    members: Vec<Weak<Replicas>>,
}

impl Node {
    /// Starts an origin, and a node that forms a cluster of its own.
    pub(crate) async fn alone(policy: Policy) -> (Origin, Self) {
        let (origin, mut nodes) = Self::cluster(1, policy).await;
        (origin, nodes.pop().unwrap())
    }

    /// Starts an origin, and a settled cluster, which has the long lease until a node stops.
    pub(crate) async fn cluster(count: usize, policy: Policy) -> (Origin, Vec<Self>) {
        let (origin, clock) = (Origin::start().await, Clock::system());
        let listeners = join_all((0..count).map(|_| TcpListener::bind("127.0.0.1:0"))).await;
        let listeners: Vec<_> = listeners.into_iter().map(Result::unwrap).collect();
        let addresses: Vec<String> = listeners
            .iter()
            .map(|listener| listener.local_addr().unwrap().to_string())
            .collect();
        let started = listeners.into_iter().enumerate().map(|(n, listener)| {
            let options = Options {
                name: format!("node-{n}"),
                region: String::new(),
                zone: String::new(),
                learner_only: false,
                data_dir: std::env::temp_dir(),
                peer_address: addresses[n].clone(),
                client_address: addresses[n].clone(),
                expect: u32::try_from(count).unwrap(),
                leader_regions: Vec::new(),
                autopilot: Default::default(),
                discover: addresses.clone(),
                shards: 1,
                memory_bytes_max: 64 << 20,
                disk_bytes_max: 1 << 40,
                log_kept: LogKept {
                    entries: 10_000,
                    bytes: 64 << 20,
                },
                peer_links: Default::default(),
            };
            Self::start(options, listener, &origin, policy.clone(), clock.clone())
        });
        let mut nodes = join_all(started).await;
        let members: Vec<&Replicas> = nodes.iter().map(|node| &*node.replicas).collect();
        harness::settle(&members).await.unwrap();
        let members = nodes.iter().map(|node| Arc::downgrade(&node.replicas));
        let members: Vec<_> = members.collect();
        for node in &mut nodes {
            node.members.clone_from(&members);
        }
        (origin, nodes)
    }

    async fn start(
        options: Options,
        listener: TcpListener,
        origin: &Origin,
        policy: Policy,
        clock: Clock,
    ) -> Self {
        let metrics = Arc::new(Metrics::default());
        let replicas = Replicas::open(
            options,
            Stores::memory(),
            clock.clone(),
            raft_events::observer(&metrics),
        )
        .await
        .unwrap();
        let policies = Policies::from_iter([policy.clone()]);
        let upstreams = Upstreams::from_iter([upstream("u", origin)]);
        let rules = Rules::new(policies, upstreams).current();
        let operations = Operations::new(Limits::default(), metrics.clone(), clock.clone());
        let refresher = Refresher::new(
            replicas.clone(),
            rules,
            metrics.clone(),
            operations,
            clock,
            Arc::new(NoProxies),
        );
        let peer = PeerServer {
            replicas: replicas.clone(),
            refresher: refresher.clone(),
        };
        let server = tonic::transport::Server::builder()
            .add_service(replicas.replica_service())
            .add_service(replicas.membership_service())
            .add_service(RefreshServiceServer::new(peer));
        let listener = tokio::spawn(async move {
            server
                .serve_with_incoming(TcpListenerStream::new(listener))
                .await
                .unwrap()
        });
        replicas.start();
        refresher.start();
        Self {
            replicas,
            refresher,
            policy,
            listener,
            members: Vec::new(),
        }
    }

    pub(crate) fn replica(&self) -> &Arc<Replica> {
        self.replicas.first().unwrap()
    }

    /// Other rules from here on, as another configuration would have.
    pub(crate) fn obeys(&self, rules: Rules) {
        self.refresher.context().rules.store(Arc::new(rules));
        self.refresher.rules_changed();
    }

    pub(crate) async fn fetch(&self, key: &Key, timeout: Duration) -> FetchOutcome {
        self.refresher
            .fetch(key, &self.policy, timeout, Need::IfDue)
            .await
    }

    pub(crate) fn is_refreshing(&self, key: &Key) -> bool {
        self.refresher.is_refreshing(key, &self.policy)
    }

    pub(crate) fn should_not_wait(&self, key: &Key, view: &View) -> bool {
        !self
            .refresher
            .is_worth_waiting(key, view, &self.policy, PATIENCE)
    }

    pub(crate) fn view(&self, key: &Key) -> Option<View> {
        match self.replica().in_memory(key) {
            InMemory::Found(view) => Some(view),
            InMemory::Absent | InMemory::Unknown => None,
        }
    }

    pub(crate) fn value(&self, key: &Key) -> Option<String> {
        self.view(key)
            .map(|view| String::from_utf8(view.value().unwrap().to_vec()).unwrap())
    }

    pub(crate) async fn write(&self, op: Op) -> Revision {
        let Outcome { result } = {
            let replica = self.replica();
            replica.write(op, None, &replica.deadline(PATIENCE)).await
        }
        .unwrap();
        match result {
            Some(outcome::Result::Done(done)) => done.revision,
            other => panic!("{other:?}"),
        }
    }

    /// Moves time, and waits until this node judges by it: a leader notes its wall clock and its
    /// monotonic clock one after the other, and may do so across the move; the next note, 20 ms
    /// later, is right.
    pub(crate) async fn advance(&self, by: Duration) {
        let moved = self.replica().now() + u64::try_from(by.as_millis()).unwrap();
        self.replicas.clock().advance(by);
        let mut in_a_row = 0;
        while in_a_row < 3 {
            tokio::time::sleep(Duration::from_millis(15)).await;
            in_a_row = if self.replica().now() >= moved {
                in_a_row + 1
            } else {
                0
            };
        }
    }

    /// Waits until what is applied here makes it so.
    pub(crate) async fn applied(&self, so: impl Fn(&Self) -> bool) {
        let mut applied = self.replica().watch_applied();
        let reached = applied.wait_for(|_| so(self));
        in_time("applied", reached).await.unwrap();
    }

    /// Gone from the network, and its flights with it.
    pub(crate) async fn stop(self) {
        for member in self.members.iter().filter_map(Weak::upgrade) {
            member.use_long_lease(false);
        }
        self.listener.abort();
        self.refresher.stop().await;
        self.replicas.close().await;
    }
}

/// The node that leads, once it may fetch.
pub(crate) async fn leading(nodes: &[Node]) -> usize {
    let leads = nodes.iter().map(|node| {
        Box::pin(async move {
            let mut leads = node.replica().watch_leads();
            leads.wait_for(Option::is_some).await.map(|_| ()).unwrap();
        })
    });
    in_time("a node leads", futures::future::select_all(leads))
        .await
        .1
}

pub(crate) fn upstream(name: &str, origin: &Origin) -> Upstream {
    limited(name, origin, holdfast_upstream::Limits::default())
}

pub(crate) fn limited(name: &str, origin: &Origin, limits: holdfast_upstream::Limits) -> Upstream {
    let spec = HttpSpec {
        bounds: Bounds {
            fetch_timeout: Duration::from_secs(60),
            late_timeout: None,
            ..Bounds::default()
        },
        ..HttpSpec::new(UrlTemplate::parse(&origin.url).unwrap())
    };
    let shared = Shared::new(Clock::system());
    Upstream::new(
        name.to_owned(),
        &Spec::Http(Box::new(spec)),
        limits,
        &Arc::default(),
        &shared,
    )
    .unwrap()
}
