//! One node, put together: the composition root. Builds in order, stops in reverse.
//!
//! ```text
//! start   ports taken ─► storage, replicas ─► refresh, cache ─► ports open, served ─► replicas and refresh run
//! stop    not ready ─► (`drain.endpoints_lag`) ─► leadership handed on ─► clients drained, refresh ended meanwhile ─► state flushed ─► peers closed
//! ```
//! Promises that a wrong configuration is said before any port opens, and that a stop is bounded.
//! Knows every part; no part knows it. Nothing here is of the process: many nodes share one.

mod raft_threads;
mod reload;
#[cfg(test)]
mod tests;

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use arc_swap::ArcSwap;
use futures::future::BoxFuture;
use holdfast_raft::{
    Budget, Clock, IdentityError, LogKept, Membership, OpenError, Options, PeerLinks, Replicas,
    Stores, task::Tasks,
};
use parking_lot::Mutex;
use prost::Message as _;
use prost_types::FileDescriptorSet;
use tokio::net::TcpListener;
use tonic::service::Routes;
use tonic_health::{
    pb::health_server::{Health, HealthServer},
    server::{HealthReporter, health_reporter},
};
use tower::Layer as _;
use tracing::Span;

pub use self::reload::ReloadError;
use self::{
    raft_threads::{Elsewhere, RaftThreads},
    reload::Secured,
};
use crate::{
    api::{
        Door, Doors, Operated, OperationLayer,
        admin::{Admin, DataPolicy, Guarded, Shown},
        diagnosis::Diagnosis,
        grpc,
        http::{Answers, Http, cachish::Items},
        peer as peers, ready,
        ready::Readiness,
        resp::Resp,
    },
    cache,
    cache::Cache,
    config,
    config::{Address, Config, ConfigError, Engine, Place, Role},
    net as serve,
    net::{Bound, ListenError, Listeners, Protocol, Serving, Windows, resources},
    policy::rules::{CurrentRules, Rules},
    refresh::Refresher,
    request::{Limits, Operations},
    telemetry::metrics::Metrics,
    upstream::{Shared, Upstream, Upstreams},
};

/// A client's requests are small or one value.
const CLIENT_WINDOWS: Windows = Windows {
    stream: 2 << 20,
    connection: 16 << 20,
    // The least there is: anybody can begin one on each of thousands of connections.
    frame: 16 << 10,
};
/// The product of a fast link and a far region's round trip.
const PEER_WINDOWS: Windows = Windows {
    stream: 16 << 20,
    connection: 32 << 20,
    frame: holdfast_proto::limits::FRAME_BYTES_MAX,
};
/// Of the file system, unless `storage.max_bytes` says otherwise.
const DISK_SHARE_PERCENT: u64 = 80;

/// Of the contract, the part that is for peers.
const PEER_PACKAGE: &str = "holdfast.peer.v1";
/// And the part that this node asks, and does not answer.
const LOADER_CONTRACT: &str = "holdfast/v1/loader.proto";

/// How long each step of a stop may take; together, with what the process does afterwards, less
/// than the 10 s that a stop is promised to take: 1.5 + 2 + 0.5 (connections closed) + 3 + 0.5 s
/// here, 1.5 s there; who watches is sent away in no time.
const HAND_OVER_TIMEOUT: Duration = Duration::from_millis(1500);
const CLIENTS_TIMEOUT: Duration = Duration::from_millis(2000);
/// So long into the clients' time fetches go on; then who waits for one is told that there is none,
/// while it can be told.
const FETCHES_GO_ON: Duration = Duration::from_millis(1000);
const WATCHES_TIMEOUT: Duration = Duration::from_millis(100);
const REFRESH_TIMEOUT: Duration = Duration::from_millis(500);
const CLOSE_TIMEOUT: Duration = Duration::from_millis(3000);
/// All of it, whatever a step does.
const STOP_TIMEOUT: Duration = Duration::from_millis(8000);

#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// Nothing was opened.
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    Listen(#[from] ListenError),
    #[error("{0}")]
    Storage(io::Error),
    #[error("cannot start threads: {0}")]
    Threads(io::Error),
    #[error("gRPC reflection: {0}")]
    Reflection(#[from] tonic_reflection::server::Error),
}

/// A running node.
pub struct Node {
    replicas: Arc<Replicas>,
    refresher: Arc<Refresher>,
    cache: Arc<Cache>,
    readiness: Arc<Readiness>,
    metrics: Arc<Metrics>,
    health: HealthReporter,
    rules: CurrentRules,
    /// What its upstreams share.
    shared: Shared,
    /// As it holds now.
    config: Mutex<Config>,
    /// What the node does besides its parts.
    tasks: Tasks,
    listeners: Arc<Listeners>,
    operations: Arc<Operations>,
    diagnosis: Arc<Diagnosis>,
    cachish: Arc<Items>,
    admin_policy: Arc<ArcSwap<DataPolicy>>,
    peer_links: Arc<PeerLinks>,
    client: Serving,
    peer: Serving,
    admin: Serving,
    resp: Option<Serving>,
    addresses: Addresses,
    /// Last: everything else has ended when they do.
    _raft_threads: RaftThreads,
}

/// Where a node listens.
#[derive(Debug, Clone, Copy)]
struct Addresses {
    client: SocketAddr,
    peer: SocketAddr,
    admin: SocketAddr,
}

/// The ports of a node, taken and not yet open.
struct Ports {
    client: Bound,
    peer: Bound,
    admin: Bound,
    resp: Option<Bound>,
}

struct Opened {
    client: TcpListener,
    peer: TcpListener,
    admin: TcpListener,
    resp: Option<TcpListener>,
}

/// The parts that answer, before anybody can ask.
struct Parts {
    replicas: Arc<Replicas>,
    refresher: Arc<Refresher>,
    cache: Arc<Cache>,
    readiness: Arc<Readiness>,
    metrics: Arc<Metrics>,
    listeners: Arc<Listeners>,
    operations: Arc<Operations>,
    shown: Arc<Shown>,
    diagnosis: Arc<Diagnosis>,
    cachish: Arc<Items>,
    rules: CurrentRules,
    shared: Shared,
    peer_links: Arc<PeerLinks>,
    config: Config,
    raft_threads: RaftThreads,
}

impl Node {
    /// Returns once its ports are open; then it looks for its cluster.
    // Boxed, and `stop` as well: else every program that starts a node compiles the server once more.
    pub fn start(config: Config, clock: Clock) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(Self::open(config, clock))
    }

    async fn open(config: Config, clock: Clock) -> Result<Self, StartError> {
        let engine = engine(&config)?;
        let shared = Shared::new(clock.clone());
        let upstreams = upstreams(&config, &shared)?;
        if engine == holdfast_raft::Engine::Rocksdb
            || !matches!(config.places.data_dir, Place::Default(_))
        {
            config.check_data_dir()?;
        }
        let ports = Ports::take(&config)?;
        let addresses = ports.addresses();
        let Addresses {
            client,
            peer,
            admin,
        } = addresses;
        let resp = ports.resp.as_ref().map(Bound::address);
        shared
            .own_listeners()
            .set([client, peer, admin].into_iter().chain(resp));

        let metrics = Arc::new(Metrics::new());
        metrics.begin(
            u32::from(config.cluster.shards),
            config
                .upstreams
                .iter()
                .map(|upstream| upstream.name.as_str()),
        );
        let peer_links = Arc::new(PeerLinks::with_detours(config.detours.clone()));
        let options =
            options(&config, engine, addresses, &peer_links).map_err(StartError::Storage)?;
        let stores = Stores::open(engine, &config.node.data_dir, Budget::default())
            .map_err(StartError::Storage)?;
        let raft_threads = RaftThreads::start().map_err(StartError::Threads)?;
        let opening = Replicas::open(options, stores, clock.clone(), metrics.clone());
        let opened = raft_threads.run(opening).await;
        let replicas = opened.map_err(|error| not_opened(&config, error))?;

        let rules = Rules::new(config.policies.clone(), upstreams).current();
        let refresher = Refresher::new(
            replicas.clone(),
            rules.clone(),
            metrics.clone(),
            clock.clone(),
        );
        let settings = cache::Settings {
            session_wait: config.reads.session_wait,
        };
        let cache = Cache::new(
            replicas.clone(),
            rules.clone(),
            refresher.clone(),
            settings,
            metrics.clone(),
        );

        let operations = Operations::new(Limits::default(), metrics.clone(), clock.clone());
        let readiness = Readiness::new(replicas.clone());
        let listeners = Listeners::new(&config.limits, &clock);
        let cachish = Arc::new(Items::default());
        let everywhere = Secured {
            cachish: &cachish,
            listeners: &listeners,
            operations: &operations,
            peer_links: &peer_links,
            metrics: &metrics,
        };
        everywhere.by(&config, rules.load_full());
        warn_of_risks(&config, engine);
        let shown = Arc::new(Shown {
            refresher: refresher.clone(),
            metrics: metrics.clone(),
            replicas: replicas.clone(),
            readiness: readiness.clone(),
            listeners: listeners.clone(),
            operations: operations.clone(),
        });
        let parts = Parts {
            replicas,
            refresher,
            cache,
            readiness,
            metrics,
            listeners,
            operations,
            diagnosis: Diagnosis::new(&config, shown.clone()),
            cachish,
            shown,
            rules,
            shared,
            peer_links,
            config,
            raft_threads,
        };
        match ports.open(&parts.raft_threads) {
            Ok(listeners) => parts.serve(listeners, addresses).await,
            Err(error) => {
                parts.replicas.close().await;
                Err(error.into())
            }
        }
    }

    /// Bounded, whatever hangs.
    pub fn stop(self) -> BoxFuture<'static, ()> {
        Box::pin(self.drain_and_end())
    }

    async fn drain_and_end(self) {
        self.refuse_to_be_ready().await;
        let lag = self.config.lock().drain.endpoints_lag;
        tokio::time::sleep(lag).await;
        let stop = async {
            within(
                HAND_OVER_TIMEOUT,
                "transferring leadership",
                self.replicas.hand_over(),
            )
            .await;
            self.end().await;
        };
        within(STOP_TIMEOUT, "shutdown", Box::pin(stop)).await;
    }

    /// As the last of its cluster, or with all of it: there is nobody to hand leadership to.
    pub(crate) async fn stop_with_its_cluster(self) {
        self.refuse_to_be_ready().await;
        self.end().await;
    }

    async fn refuse_to_be_ready(&self) {
        tracing::info!("stopping");
        self.readiness.stop();
        self.tasks.stop().await;
        ready::tell(&self.health, false).await;
    }

    async fn end(self) {
        // They have no end of their own, and go on elsewhere.
        within(WATCHES_TIMEOUT, "closing watches", self.cache.stop()).await;
        let resp = async {
            if let Some(resp) = self.resp {
                resp.stop(CLIENTS_TIMEOUT).await;
            }
        };
        let client = self.client.stop(CLIENTS_TIMEOUT);
        let mut clients = Box::pin(async { _ = tokio::join!(client, resp) });
        let refresh = within(
            REFRESH_TIMEOUT,
            "stopping background refresh",
            self.refresher.stop(),
        );
        match tokio::time::timeout(FETCHES_GO_ON, &mut clients).await {
            Ok(()) => refresh.await,
            Err(_) => _ = tokio::join!(clients, refresh),
        }
        within(CLOSE_TIMEOUT, "flushing the state", self.replicas.close()).await;
        // Streams between peers have no end of their own.
        tokio::join!(
            self.peer.stop(Duration::ZERO),
            self.admin.stop(Duration::ZERO)
        );
        tracing::info!("stopped");
    }

    /// Resolves when an operator wants it to stop.
    pub async fn asked_to_drain(&self) {
        self.replicas.asked_to_drain().await;
    }

    /// Why the node can go on no more; does not return while it can.
    pub async fn failed(&self) -> String {
        let mut membership = self.replicas.membership();
        let failed = membership.wait_for(|now| matches!(now, Membership::Failed(_)));
        tokio::select! {
            why = self.client.failed() => why,
            why = self.peer.failed() => why,
            why = self.admin.failed() => why,
            Some(why) = async { Some(self.resp.as_ref()?.failed().await) } => why,
            failed = failed => match failed.as_deref() {
                Ok(Membership::Failed(why)) => why.clone(),
                Ok(_) | Err(_) => "the replicas have stopped".to_owned(),
            },
        }
    }

    pub fn client_address(&self) -> SocketAddr {
        self.addresses.client
    }

    pub fn peer_address(&self) -> SocketAddr {
        self.addresses.peer
    }

    pub fn admin_address(&self) -> SocketAddr {
        self.addresses.admin
    }

    pub fn replicas(&self) -> &Arc<Replicas> {
        &self.replicas
    }

    pub fn readiness(&self) -> &Arc<Readiness> {
        &self.readiness
    }

    pub fn metrics(&self) -> &Arc<Metrics> {
        &self.metrics
    }
}

impl Parts {
    async fn serve(self, opened: Opened, addresses: Addresses) -> Result<Node, StartError> {
        let Opened {
            client,
            peer,
            admin,
            resp,
        } = opened;
        let (health, health_service) = health_reporter();
        ready::tell(&health, false).await;
        let client = self.serve_clients(client, health_service)?;
        let peer = self.serve_peers(peer);
        let admin_policy = Arc::new(ArcSwap::from_pointee(DataPolicy::new(&self.config)));
        let admin = self.serve_admin(admin, admin_policy.clone());
        let resp = resp.map(|resp| self.serve_resp(resp));
        self.raft_threads.enter(|| self.replicas.start());
        self.refresher.start();
        tracing::info!(client = %addresses.client, peer = %addresses.peer, admin = %addresses.admin, "listening");
        let tasks = Tasks::new(self.metrics.clone());
        let (readiness, reporter) = (self.readiness.clone(), health.clone());
        tasks.duty("health", Span::current(), move || {
            readiness.clone().report(reporter.clone())
        });
        let operations = self.operations.clone();
        tasks.duty("untaken answers", Span::current(), move || {
            operations.clone().end_the_late()
        });
        let Self {
            replicas,
            refresher,
            cache,
            readiness,
            metrics,
            rules,
            shared,
            listeners,
            operations,
            diagnosis,
            cachish,
            peer_links,
            config,
            raft_threads,
            shown: _,
        } = self;
        Ok(Node {
            replicas,
            refresher,
            cache,
            readiness,
            metrics,
            health,
            rules,
            shared,
            config: Mutex::new(config),
            tasks,
            listeners,
            operations,
            diagnosis,
            cachish,
            admin_policy,
            peer_links,
            client,
            peer,
            admin,
            resp,
            addresses,
            _raft_threads: raft_threads,
        })
    }

    fn serve_clients<H: Health>(
        &self,
        listener: TcpListener,
        health: HealthServer<H>,
    ) -> Result<Serving, StartError> {
        let described = || {
            tonic_reflection::server::Builder::configure()
                .register_file_descriptor_set(public_descriptors())
                .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
        };
        let routes = Routes::new(grpc::cache_service(
            self.cache.clone(),
            self.operations.clone(),
        ))
        .add_service(grpc::cluster_service(
            self.replicas.clone(),
            self.diagnosis.clone(),
            self.cache.stopping().clone(),
        ))
        .add_service(grpc::upstream_service(self.cache.clone()))
        .add_service(health.max_decoding_message_size(grpc::CONTROL_MESSAGE_BYTES_MAX))
        .add_service(
            described()
                .build_v1()?
                .max_decoding_message_size(grpc::CONTROL_MESSAGE_BYTES_MAX),
        )
        .add_service(
            described()
                .build_v1alpha()?
                .max_decoding_message_size(grpc::CONTROL_MESSAGE_BYTES_MAX),
        );
        let grpc = OperationLayer::new(grpc::Grpc, self.operations.clone());
        let gets = grpc::GetLayer::new(self.cache.clone(), self.operations.clone());
        let service = Doors {
            grpc: gets.layer(grpc.layer(routes.prepare())),
            http: self.http_service(Http::new(self.cachish.clone())),
        };
        let known = self.listeners.client.clone();
        Ok(Serving::start(self.metrics.clone(), |drain, close| {
            serve::serve(
                listener,
                Protocol::Either(CLIENT_WINDOWS),
                known,
                service,
                (drain, close),
            )
        }))
    }

    fn http_service<D: Door>(&self, door: D) -> Operated<Answers, D> {
        let answers = Answers::new(self.cache.clone(), self.replicas.clone());
        OperationLayer::new(door, self.operations.clone()).layer(answers)
    }

    fn serve_peers(&self, listener: TcpListener) -> Serving {
        let for_clients = peers::peer_service(
            self.replicas.clone(),
            self.cache.clone(),
            self.refresher.clone(),
            self.operations.clone(),
        );
        let routes = Routes::new(self.replicas.replica_service())
            .add_service(self.replicas.membership_service())
            .add_service(Elsewhere::here(for_clients));
        let service = grpc::TraceLayer.layer(routes.prepare());
        let known = self.listeners.peer.clone();
        let serve = |drain, close| {
            serve::serve(
                listener,
                Protocol::Http2(PEER_WINDOWS),
                known,
                service,
                (drain, close),
            )
        };
        self.raft_threads
            .enter(|| Serving::start(self.metrics.clone(), serve))
    }

    fn serve_resp(&self, listener: TcpListener) -> Serving {
        let (operations, cache) = (self.operations.clone(), self.cache.clone());
        let resp = Resp::new(operations, cache, self.shared.clock().clone());
        let known = self.listeners.resp.clone();
        Serving::start(self.metrics.clone(), |drain, close| {
            let speak = move |stream, caller, drain| resp.clone().speak(stream, caller, drain);
            serve::accept(listener, known, speak, (drain, close))
        })
    }

    fn serve_admin(&self, listener: TcpListener, policy: Arc<ArcSwap<DataPolicy>>) -> Serving {
        let guarded = Guarded {
            inner: Http::new(self.cachish.clone()),
            policy,
            operations: self.operations.clone(),
        };
        let service = Admin::new(self.shown.clone(), self.http_service(guarded));
        let known = self.listeners.admin.clone();
        Serving::start(self.metrics.clone(), |drain, close| {
            serve::serve(listener, Protocol::Http1, known, service, (drain, close))
        })
    }
}

impl Ports {
    fn take(config: &Config) -> Result<Self, ListenError> {
        Ok(Self {
            client: Bound::bind("clients", config.listen.client)?,
            peer: Bound::bind("peers", config.listen.peer)?,
            admin: Bound::bind("probes and metrics", config.listen.admin)?,
            resp: (config.listen.resp)
                .map(|resp| Bound::bind("Redis clients", resp))
                .transpose()?,
        })
    }

    fn addresses(&self) -> Addresses {
        Addresses {
            client: self.client.address(),
            peer: self.peer.address(),
            admin: self.admin.address(),
        }
    }

    /// Clients last: by then everything else answers.
    fn open(self, raft_threads: &RaftThreads) -> Result<Opened, ListenError> {
        let admin = self.admin.open()?;
        let peer = raft_threads.enter(|| self.peer.open())?;
        Ok(Opened {
            client: self.client.open()?,
            peer,
            admin,
            resp: self.resp.map(Bound::open).transpose()?,
        })
    }
}

/// What clients may ask. What only nodes say to each other is nobody else's to know, and answered
/// on another port; what loaders are asked is answered by them.
fn public_descriptors() -> FileDescriptorSet {
    let mut described = FileDescriptorSet::decode(holdfast_proto::DESCRIPTORS)
        .expect("the build wrote the descriptors");
    described
        .file
        .retain(|file| file.package() != PEER_PACKAGE && file.name() != LOADER_CONTRACT);
    described
}

/// Builds every upstream: what is left of a configuration to be checked.
pub(crate) fn upstreams(config: &Config, shared: &Shared) -> Result<Upstreams, ConfigError> {
    let one = |upstream: &config::Upstream| {
        let config::Upstream {
            name,
            spec,
            limits,
            place,
        } = upstream;
        let built = Upstream::new(name.clone(), spec, *limits, &config.secrets, shared);
        built.map_err(|error| ConfigError::at(place.clone(), format!("upstream `{name}`: {error}")))
    };
    config.upstreams.iter().map(one).collect()
}

/// The engine that was asked for, if this build has it; where nobody asked, the best that it has.
fn engine(config: &Config) -> Result<holdfast_raft::Engine, ConfigError> {
    match config.storage.engine {
        Engine::Memory => Ok(holdfast_raft::Engine::Memory),
        Engine::Rocksdb if cfg!(feature = "rocksdb") => Ok(holdfast_raft::Engine::Rocksdb),
        Engine::Rocksdb if matches!(config.places.engine, Place::Default(_)) => {
            Ok(holdfast_raft::Engine::DEFAULT)
        }
        Engine::Rocksdb => {
            let reason = "`storage.engine`: this build does not include `rocksdb`; use `memory`, or rebuild with the `rocksdb` cargo feature";
            Err(ConfigError::at(config.places.engine.clone(), reason))
        }
    }
}

fn options(
    config: &Config,
    engine: holdfast_raft::Engine,
    addresses: Addresses,
    peer_links: &Arc<PeerLinks>,
) -> io::Result<Options> {
    let disk_bytes_max = match (config.storage.max_bytes, engine) {
        (Some(bytes), _) => bytes,
        (None, holdfast_raft::Engine::Rocksdb) => {
            resources::disk_bytes(&config.node.data_dir)? / 100 * DISK_SHARE_PERCENT
        }
        (None, holdfast_raft::Engine::Memory) => u64::MAX,
    };
    Ok(Options {
        name: config.node.name.clone(),
        region: config.node.region.clone(),
        zone: config.node.zone.clone(),
        learner_only: config.node.role == Role::Learner,
        data_dir: config.node.data_dir.clone(),
        peer_address: advertised(&config.advertise.peer, addresses.peer),
        client_address: advertised(&config.advertise.client, addresses.client),
        expect: u32::try_from(config.cluster.expect).unwrap_or(u32::MAX),
        leader_regions: config.cluster.leader_regions.clone(),
        autopilot: config.cluster.autopilot,
        discover: config
            .cluster
            .discover
            .iter()
            .map(Address::to_string)
            .collect(),
        shards: u32::from(config.cluster.shards),
        memory_bytes_max: config.memory.max_bytes.unwrap_or_else(memory_bytes_default),
        disk_bytes_max,
        log_kept: LogKept {
            entries: config.storage.log_keep_entries,
            bytes: config.storage.log_keep_bytes,
        },
        peer_links: peer_links.clone(),
    })
}

/// Half of what there is: the other half is for the engine, for requests in flight and for the
/// system's page cache.
pub(crate) fn memory_bytes_default() -> u64 {
    resources::memory_bytes() / 2
}

/// An address made of a listen address that takes any port has the port that it took.
fn advertised(address: &Address, bound: SocketAddr) -> String {
    let port = if address.port == 0 {
        bound.port()
    } else {
        address.port
    };
    Address {
        port,
        ..address.clone()
    }
    .to_string()
}

/// A directory that is not this node's is a mistake of the configuration.
fn not_opened(config: &Config, error: OpenError) -> StartError {
    match error {
        OpenError::Identity(error @ IdentityError::OtherName { .. }) => {
            ConfigError::at(config.places.name.clone(), error.to_string()).into()
        }
        OpenError::Identity(error) => {
            ConfigError::at(config.places.data_dir.clone(), error.to_string()).into()
        }
        OpenError::Storage(error) => StartError::Storage(error),
    }
}

/// Says what an operator should know.
fn warn_of_risks(config: &Config, engine: holdfast_raft::Engine) {
    if engine == holdfast_raft::Engine::Memory {
        let message = "storage.engine is memory: this node loses its data when it stops";
        // The memory engine is expected in a local demo, but is a risk in a deployment.
        if config.listen.client.ip().is_loopback() {
            tracing::info!("{message}");
        } else {
            tracing::warn!("{message}");
        }
        return;
    }
    let data_dir = config.node.data_dir.display();
    if config.data_dir_is_open_to_all() {
        tracing::warn!(
            %data_dir,
            "the data directory is accessible to all users; restrict it with `chmod o-rwx`"
        );
    }
    if let Some(kind) = resources::network_file_system(&config.node.data_dir) {
        tracing::warn!(
            %data_dir,
            kind,
            "the data directory is on a network file system, which can lose acknowledged writes or stall this node; use a local disk or a block device"
        );
    }
}

async fn within(timeout: Duration, what: &str, step: impl Future<Output = ()>) {
    if tokio::time::timeout(timeout, step).await.is_err() {
        tracing::warn!("{what} timed out after {} ms", timeout.as_millis());
    }
}
