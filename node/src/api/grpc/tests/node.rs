//! Minimal nodes on real listeners, and an upstream that the test controls.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicU16, AtomicUsize, Ordering},
    },
    time::Duration,
};

use axum::{
    Router,
    extract::State,
    http::{StatusCode, Uri},
};
use futures::future::{join_all, select_all};
use holdfast_proto::v1::{self, Consistency, cache_service_client::CacheServiceClient};
use holdfast_raft::{Clock, LogKept, Membership, Options, Replicas, Stores};
use hyper_util::{
    client::legacy::{Client, connect::HttpConnector},
    rt::TokioExecutor,
};
use parking_lot::Mutex;
use tokio::{net::TcpListener, task::JoinHandle};
use tokio_stream::wrappers::TcpListenerStream;
use tonic::{
    Status,
    body::Body,
    transport::{Channel, Endpoint, Server},
};

use crate::{
    api::{
        OperationLayer,
        admin::AdminState,
        diagnosis::Diagnosis,
        grpc::{GetLayer, Grpc, GzipLayer, cache_service, cluster_service},
        peer::peer_service,
        ready::Readiness,
    },
    cache::{Cache, Settings},
    config::{Config, Overrides},
    net::Listeners,
    policy::{Policies, Policy, Window, glob::Glob, rules::Rules},
    refresh::Refresher,
    request::{Limits, Operations},
    telemetry::metrics::Metrics,
    upstream,
    upstream::{Bounds, Shared, Spec, Upstream, Upstreams, http::HttpSpec, template::UrlTemplate},
};

/// Longer than anything here takes: a test that waits so long fails.
pub(super) const PATIENCE: Duration = Duration::from_secs(20);

/// What a cluster is made of.
pub(super) struct Cluster<'a> {
    pub(super) count: usize,
    pub(super) shards: u32,
    /// Behind the keys `u/*`.
    pub(super) origin: Option<&'a Origin>,
    /// Of these keys.
    pub(super) policy: Policy,
}

/// A cluster with a leader.
pub(super) struct Running {
    pub(super) nodes: Vec<Node>,
    pub(super) clock: Clock,
}

pub(super) struct Node {
    pub(super) replicas: Arc<Replicas>,
    /// For clients and for peers.
    pub(super) address: String,
    pub(super) cache: Arc<Cache>,
    pub(super) metrics: Arc<Metrics>,
    refresher: Arc<Refresher>,
    channel: Channel,
    listener: JoinHandle<()>,
}

impl Cluster<'_> {
    pub(super) fn of(count: usize) -> Self {
        Self {
            count,
            shards: 1,
            origin: None,
            policy: policy(),
        }
    }

    pub(super) async fn start(self) -> Running {
        let clock = Clock::system();
        let listeners = join_all((0..self.count).map(|_| TcpListener::bind("127.0.0.1:0"))).await;
        let listeners: Vec<_> = listeners.into_iter().map(Result::unwrap).collect();
        let addresses: Vec<String> = listeners
            .iter()
            .map(|listener| listener.local_addr().unwrap().to_string())
            .collect();
        let started = listeners.into_iter().enumerate().map(|(n, listener)| {
            let options = Options {
                name: format!("node-{n}"),
                region: "here".into(),
                zone: "a".into(),
                learner_only: false,
                data_dir: std::env::temp_dir(),
                peer_address: addresses[n].clone(),
                client_address: addresses[n].clone(),
                expect: u32::try_from(self.count).unwrap(),
                leader_regions: Vec::new(),
                autopilot: Default::default(),
                discover: addresses.clone(),
                shards: self.shards,
                memory_bytes_max: 64 << 20,
                disk_bytes_max: 1 << 40,
                log_kept: LogKept {
                    entries: 10_000,
                    bytes: 64 << 20,
                },
                peer_links: Default::default(),
            };
            Node::start(
                options,
                listener,
                self.origin,
                self.policy.clone(),
                clock.clone(),
            )
        });
        let running = Running {
            nodes: join_all(started).await,
            clock,
        };
        for node in &running.nodes {
            let mut membership = node.replicas.membership();
            let member = membership.wait_for(|membership| *membership == Membership::Member);
            tokio::time::timeout(PATIENCE, member)
                .await
                .expect("the cluster forms in time")
                .unwrap();
            for replica in node.replicas.held().iter() {
                let mut leader = replica.watch_leader();
                tokio::time::timeout(PATIENCE, leader.wait_for(Option::is_some))
                    .await
                    .expect("a leader in time")
                    .unwrap();
            }
        }
        running.leader().await;
        running
    }
}

impl Running {
    /// Who leads shard 0, and knows it.
    pub(super) async fn leader(&self) -> usize {
        let leads = self.nodes.iter().map(|node| {
            Box::pin(async move {
                let mut leads = node.replicas.replica(0).unwrap().watch_leads();
                leads.wait_for(Option::is_some).await.map(|_| ()).unwrap();
            })
        });
        tokio::time::timeout(PATIENCE, select_all(leads))
            .await
            .expect("a node leads in time")
            .1
    }

    pub(super) async fn stop(self) {
        join_all(self.nodes.into_iter().map(Node::stop)).await;
    }
}

impl Node {
    async fn start(
        options: Options,
        listener: TcpListener,
        origin: Option<&Origin>,
        policy: Policy,
        clock: Clock,
    ) -> Self {
        let metrics = Arc::new(Metrics::default());
        let address = options.client_address.clone();
        let replicas = Replicas::open(options, Stores::memory(), clock.clone(), metrics.clone())
            .await
            .unwrap();
        let policies = Policies::from_iter(origin.map(|_| policy));
        let upstreams = Upstreams::from_iter(origin.map(Origin::upstream));
        let rules = Rules::new(policies, upstreams).current();
        let refresher = Refresher::new(
            replicas.clone(),
            rules.clone(),
            metrics.clone(),
            clock.clone(),
        );
        // No patience at all: whatever a follower lacks, it asks the leader for.
        let settings = Settings {
            session_wait: Duration::ZERO,
        };
        let cache = Cache::new(
            replicas.clone(),
            rules,
            refresher.clone(),
            settings,
            metrics.clone(),
        );
        let operations = Operations::new(Limits::default(), metrics.clone(), clock.clone());
        let shown = AdminState {
            metrics: metrics.clone(),
            replicas: replicas.clone(),
            readiness: Readiness::new(replicas.clone()),
            listeners: Listeners::new(&Default::default(), &clock),
            operations: operations.clone(),
            refresher: refresher.clone(),
        };
        let config = Config::load(None, [], &Overrides::default()).unwrap();
        let diagnosis = Diagnosis::new(&config, Arc::new(shown));
        let server = Server::builder()
            .layer(GetLayer::new(cache.clone(), operations.clone()))
            .layer(OperationLayer::new(Grpc, operations.clone()))
            .layer(GzipLayer)
            .add_service(replicas.replica_service())
            .add_service(replicas.membership_service())
            .add_service(peer_service(
                replicas.clone(),
                cache.clone(),
                refresher.clone(),
                operations.clone(),
            ))
            .add_service(cluster_service(
                replicas.clone(),
                diagnosis,
                cache.stopping().clone(),
            ))
            .add_service(cache_service(cache.clone(), operations));
        let listener = tokio::spawn(async move {
            server
                .serve_with_incoming(TcpListenerStream::new(listener))
                .await
                .unwrap()
        });
        replicas.start();
        refresher.start();
        let channel = Endpoint::from_shared(format!("http://{address}"))
            .unwrap()
            .connect_lazy();
        Self {
            replicas,
            address,
            cache,
            metrics,
            refresher,
            channel,
            listener,
        }
    }

    pub(super) fn client(&self) -> CacheServiceClient<Channel> {
        CacheServiceClient::new(self.channel.clone())
    }

    /// Returns a client that sends a request's timeout but leaves it to the node. A [`Channel`] also
    /// enforces it, and cancels the call if the node's error takes more than 50 ms to arrive.
    pub(super) fn client_without_timer(&self) -> CacheServiceClient<Client<HttpConnector, Body>> {
        let http = Client::builder(TokioExecutor::new())
            .http2_only(true)
            .build_http::<Body>();
        let origin: Uri = format!("http://{}", self.address).parse().unwrap();
        CacheServiceClient::with_origin(http, origin)
    }

    pub(super) fn channel(&self) -> Channel {
        self.channel.clone()
    }

    pub(super) async fn get(
        &self,
        key: &str,
        consistency: Consistency,
        token: &[u8],
    ) -> Result<v1::GetResponse, Status> {
        let request = v1::GetRequest {
            key: key.to_owned().into(),
            consistency: consistency.into(),
            token: token.to_vec().into(),
            ..Default::default()
        };
        Ok(self.client().get(request).await?.into_inner())
    }

    /// Checks again after each applied entry, and regularly for conditions outside the state.
    pub(super) async fn until<'n, F: Future<Output = bool>>(&'n self, so: impl Fn(&'n Self) -> F) {
        let mut applied = self.replicas.replica(0).unwrap().watch_applied();
        let reached = async {
            while !so(self).await {
                let _ = tokio::time::timeout(Duration::from_millis(50), applied.changed()).await;
            }
        };
        tokio::time::timeout(PATIENCE, reached)
            .await
            .expect("so in time");
    }

    /// Gone from the network, and its flights with it.
    pub(super) async fn stop(self) {
        self.listener.abort();
        self.refresher.stop().await;
        self.replicas.close().await;
    }
}

/// Values for a minute without chance, stale for ten more.
///
/// `hard_timeout` keeps its default. It also bounds a miss's wait for a leader and for the fetch stream
/// to it, so it must outlast an election on a busy machine.
pub(super) fn policy() -> Policy {
    Policy {
        ttl_jitter: 0.0,
        stale_if_error: Window::Forever,
        ..Policy::new(Glob::parse("u/*").unwrap(), "u")
    }
}

/// Answers `{path}#{call}`, where calls are counted by path, with the status it was told.
#[derive(Clone)]
pub(super) struct Origin {
    address: String,
    /// 0 hangs.
    status: Arc<AtomicU16>,
    calls: Arc<AtomicUsize>,
    by_path: Arc<Mutex<HashMap<String, usize>>>,
}

impl Origin {
    pub(super) async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let origin = Self {
            address,
            status: Arc::new(AtomicU16::new(200)),
            calls: Arc::default(),
            by_path: Arc::default(),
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
        origin.calls.fetch_add(1, Ordering::SeqCst);
        let call = {
            let mut by_path = origin.by_path.lock();
            let call = by_path.entry(path.clone()).or_default();
            *call += 1;
            *call
        };
        match StatusCode::from_u16(origin.status.load(Ordering::SeqCst)) {
            Ok(status) => (status, format!("{path}#{call}")),
            Err(_) => std::future::pending().await,
        }
    }

    pub(super) fn answers(&self, status: u16) {
        self.status.store(status, Ordering::SeqCst);
    }

    pub(super) fn hangs(&self) {
        self.answers(0);
    }

    pub(super) fn calls(&self) -> usize {
        self.calls.load(Ordering::SeqCst)
    }

    fn upstream(&self) -> Upstream {
        let spec = HttpSpec {
            bounds: Bounds {
                fetch_timeout: Duration::from_secs(60),
                ..Bounds::default()
            },
            ..HttpSpec::new(
                UrlTemplate::parse(&format!("http://{}/u/{{1}}", self.address)).unwrap(),
            )
        };
        let shared = Shared::new(Clock::system());
        Upstream::new(
            "u".to_owned(),
            &Spec::Http(Box::new(spec)),
            upstream::Limits::default(),
            &Arc::default(),
            &shared,
        )
        .unwrap()
    }
}
