//! The composition root: builds one node in dependency order and stops it in reverse.
//!
//! ```text
//! start   bind ports ─► open storage, replicas ─► build refresh, cache ─► listen ─► run replicas, refresh
//! stop    not ready ─► wait `drain.endpoints_lag` ─► transfer leadership ─► drain clients, stop refresh ─► flush state ─► close peers
//! ```
//! Configuration errors are reported before any port opens, and shutdown takes bounded time. There
//! is no process-global state, so many nodes can share a process.

mod disk;
mod memory;
pub(crate) mod peer;
mod proxies;
mod raft_threads;
mod reload;
#[cfg(holdfast_sim)]
mod sim;
#[cfg(test)]
mod tests;

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use arc_swap::ArcSwap;
use futures::{
    FutureExt as _,
    future::{BoxFuture, join_all},
};
use holdfast_api::{
    admin::{self, AdminService, AdminState, ConditionMonitor, DataPolicy, GuardedFrontEnd},
    diagnosis::Diagnosis,
    grpc,
    http::{Http, HttpHandler, cachish::CachishPaths},
    peer::{keys, shards::fanout_service},
    router::ProtocolRouter,
    usage::UsageSources,
};
use holdfast_cache::{Cache, ready::Readiness};
use holdfast_config::{Address, Config, ConfigError, Engine, Place, Role};
use holdfast_fetch::{Refresher, tokens::PeerTokens};
use holdfast_http::{
    hosts::{AllowedHosts, HostGuard},
    layer::OperationService,
    reconnect::{ClosePolicy, Reconnect},
};
use holdfast_net::{
    BoundSocket, Caller, Http2Windows, ListenError, Listeners, Protocol, ServerHandle, TcpListener,
    resources,
};
use holdfast_policy::{
    rules::{CurrentRules, Rules},
    source::SourceHistory,
};
use holdfast_proxy::calls::{OriginCalls, ProxyState};
use holdfast_raft::{
    Clock, IdentityError, LogKept, Membership, MemoryBudget, OpenError, Options, PeerLinks,
    Replicas, Stores, harness,
    task::{self, Tasks},
};
use holdfast_redis::{Discovery, Resp};
use holdfast_request::{HttpSession, Operations, raft_events};
use holdfast_telemetry::{metrics::Metrics, stderr};
use holdfast_upstream::{Shared, Upstream, Upstreams};
use parking_lot::Mutex;
use prost::Message as _;
use prost_types::FileDescriptorSet;
use tonic::service::Routes;
use tower::Layer as _;
use tracing::Span;

pub(crate) use self::memory::{memory_budget, resident_target};
use self::raft_threads::{OnRuntime, RaftThreads};
pub use self::reload::ReloadError;

/// Sized for the bandwidth-delay product of a fast link to a distant region.
const PEER_WINDOWS: Http2Windows = Http2Windows {
    stream: 16 << 20,
    connection: 32 << 20,
    frame: holdfast_proto::limits::FRAME_BYTES_MAX,
};

/// The Protobuf package of the peer RPCs.
const PEER_PACKAGE: &str = "holdfast.peer.v1";
/// The API that gRPC upstreams implement. The node only calls it.
const LOADER_CONTRACT: &str = "holdfast/v1/loader.proto";

/// Timeouts of the shutdown steps. They must total less than the documented 10 s: here 1.5 + 2 +
/// 0.5 (closing connections) + 3 + 1 s (the admin port), plus 1.9 s until the process exits. Closing watches takes
/// negligible time.
const LEADER_TRANSFER_TIMEOUT: Duration = Duration::from_millis(1500);
const CLIENTS_TIMEOUT: Duration = Duration::from_millis(2000);
/// How long fetches continue while clients drain. Requests that still wait for one then fail while
/// their connections are open.
const FETCH_GRACE: Duration = Duration::from_millis(1000);
const WATCHES_TIMEOUT: Duration = Duration::from_millis(100);
const REFRESH_TIMEOUT: Duration = Duration::from_millis(500);
/// Applies within the leader transfer, and within the wait for clients.
const FILLS_TIMEOUT: Duration = Duration::from_millis(500);
const CLOSE_TIMEOUT: Duration = Duration::from_millis(3000);
/// Bounds the whole shutdown, even if a step hangs.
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
    health: grpc::HealthService,
    /// The configuration in effect.
    config: Mutex<Config>,
    /// The node's own background tasks.
    tasks: Tasks,
    admin_policy: Arc<ArcSwap<DataPolicy>>,
    client: ServerHandle,
    peer: ServerHandle,
    admin: ServerHandle,
    resp: Option<ServerHandle>,
    discovery: Option<Arc<Discovery>>,
    proxies: Option<ServerHandle>,
    addresses: ListenAddresses,
    /// Declared last, so that the Raft threads are dropped after everything else.
    parts: NodeComponents,
}

#[derive(Debug, Clone, Copy)]
struct ListenAddresses {
    client: SocketAddr,
    peer: SocketAddr,
    admin: SocketAddr,
    resp: Option<SocketAddr>,
}

/// A node's ports, bound but not yet listening.
struct BoundPorts {
    client: BoundSocket,
    peer: BoundSocket,
    admin: BoundSocket,
    resp: Option<BoundSocket>,
    proxies: Vec<BoundSocket>,
}

struct OpenListeners {
    client: TcpListener,
    peer: TcpListener,
    admin: TcpListener,
    resp: Option<TcpListener>,
    proxies: Vec<TcpListener>,
}

/// The components that a node's listeners serve.
struct NodeComponents {
    replicas: Arc<Replicas>,
    refresher: Arc<Refresher>,
    calls: OriginCalls,
    cache: Arc<Cache>,
    readiness: Arc<Readiness>,
    metrics: Arc<Metrics>,
    listeners: Arc<Listeners>,
    operations: Arc<Operations>,
    shown: Arc<AdminState>,
    diagnosis: Arc<Diagnosis>,
    cachish: Arc<CachishPaths>,
    allowed_hosts: Arc<ArcSwap<AllowedHosts>>,
    rules: CurrentRules,
    /// Resources shared by the upstreams.
    shared: Shared,
    peer_links: Arc<PeerLinks>,
    /// Declared last, so that it is dropped after everything else.
    raft_threads: RaftThreads,
}

impl Node {
    /// Starts a node and returns once it is listening. Cluster discovery continues afterwards.
    // Boxed, like `stop`, so that programs that start a node do not recompile the server.
    pub fn start(config: Config, clock: Clock) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(Self::open(config, clock, None))
    }

    /// Opens the configured stores, unless the simulation passes its own.
    async fn open(
        config: Config,
        clock: Clock,
        stores: Option<Stores>,
    ) -> Result<Self, StartError> {
        let engine = engine(&config)?;
        let budget = memory_budget(&config);
        let unusable = |error| storage_error(&config, engine, error);
        let budget = disk::fit_memory_tier(&config, engine, budget).map_err(unusable)?;
        let shared = Shared::new(clock.clone()).with_body_bytes(budget.requests);
        let upstreams = upstreams(&config, &shared)?;
        if engine == holdfast_raft::Engine::Rocksdb
            || !matches!(config.places.data_dir, Place::Default(_))
        {
            config.check_data_dir()?;
        }
        let ports = BoundPorts::bind(&config)?;
        let addresses = ports.addresses();
        let own = [addresses.client, addresses.peer, addresses.admin];
        let proxies = ports.proxies.iter().map(BoundSocket::address);
        shared
            .own_listeners()
            .set(own.into_iter().chain(addresses.resp).chain(proxies));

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
            options(&config, engine, &budget, addresses, &peer_links).map_err(unusable)?;
        memory::report(&budget);
        let stores = match stores {
            Some(stores) => stores,
            None => Stores::open_within(
                engine,
                &config.node.data_dir,
                budget,
                options.disk_bytes_max,
            )
            .map_err(unusable)?,
        };
        let shards = usize::from(config.cluster.shards);
        let raft_threads = RaftThreads::start(shards).map_err(StartError::Threads)?;
        let opening = Replicas::open(
            options,
            stores,
            clock.clone(),
            raft_events::observer(&metrics),
        );
        let opened = raft_threads.run(opening).await;
        let replicas = opened.map_err(|error| open_error(&config, engine, error))?;
        replicas.configure_slot_rule(config.cluster.slot_rule);
        let placement = config.placement;
        replicas.configure_placement(placement.replicas, placement.region_copies);
        replicas.set_move_rate(placement.move_rate);
        replicas.set_max_feature_level(config.max_feature_level);
        shared.tokens.connect(PeerTokens(Arc::downgrade(&replicas)));

        let rules = Rules::new(config.policies.clone(), upstreams)
            .with_history(SourceHistory::new(&replicas))
            .with_counters(&metrics)
            .current();
        let operations = Operations::with_budget(budget, metrics.clone(), clock.clone());
        let proxies = Arc::new(ProxyState::new(&clock, replicas.memory_budget().limit));
        let refresher = Refresher::new(
            replicas.clone(),
            rules.clone(),
            metrics.clone(),
            operations.clone(),
            clock.clone(),
            proxies.clone(),
        );
        let settings = holdfast_cache::Settings {
            session_wait: config.reads.session_wait,
        };
        let cache = Cache::new(
            replicas.clone(),
            rules.clone(),
            refresher.clone(),
            settings,
            metrics.clone(),
        );

        let readiness = Readiness::new(replicas.clone());
        let listeners = Listeners::new(&config.limits, &clock);
        let shown = Arc::new(AdminState {
            refresher: refresher.clone(),
            tracker: cache.tracker().clone(),
            metrics: metrics.clone(),
            replicas: replicas.clone(),
            readiness: readiness.clone(),
            listeners: listeners.clone(),
            operations: operations.clone(),
        });
        let parts = NodeComponents {
            calls: OriginCalls::new(&refresher, proxies),
            replicas,
            refresher,
            cache,
            readiness,
            metrics,
            listeners,
            operations,
            diagnosis: Diagnosis::new(&config, shown.clone()),
            cachish: Arc::default(),
            allowed_hosts: Arc::default(),
            shown,
            rules,
            shared,
            peer_links,
            raft_threads,
        };
        parts.apply_security(&config);
        warn_of_risks(&config, engine);
        match ports.open(&parts.raft_threads) {
            Ok(listeners) => parts.serve(config, listeners, addresses),
            Err(error) => {
                parts.replicas.close().await;
                Err(error.into())
            }
        }
    }

    /// Shuts down gracefully, within a bounded time even if a step hangs.
    pub fn stop(self) -> BoxFuture<'static, ()> {
        Box::pin(self.drain_and_end())
    }

    async fn drain_and_end(self) {
        self.mark_not_ready().await;
        let lag = self.config.lock().drain.endpoints_lag;
        tokio::time::sleep(lag).await;
        let stop = async {
            let transfer = async {
                flush_fills(&self.parts.refresher).await;
                self.parts.replicas.hand_over().await;
            };
            within(LEADER_TRANSFER_TIMEOUT, "transferring leadership", transfer).await;
            self.end().await;
        };
        within(STOP_TIMEOUT, "shutdown", Box::pin(stop)).await;
    }

    /// Shuts down without transferring leadership, for when no other node will remain.
    pub fn stop_without_transfer(self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            self.mark_not_ready().await;
            self.end().await;
        })
    }

    /// Runs the replicas' background tasks once, and then writes out the queued log lines. For tests.
    pub async fn run_background_tasks(&self) -> io::Result<()> {
        self.parts.replicas.run_background_tasks().await?;
        if let Some(discovery) = &self.discovery {
            let is_shared = async || discovery.has_shared_renewals();
            harness::until("Redis discovery has told the peers", is_shared).await?;
        }
        Ok(task::blocking(|| stderr::flush_within(harness::PATIENCE)).await?)
    }

    async fn mark_not_ready(&self) {
        tracing::info!("stopping");
        self.parts.listeners.close_after_responses();
        self.parts.readiness.stop();
        self.parts.replicas.decline_leadership();
        self.tasks.stop().await;
        self.health.refresh();
    }

    async fn end(self) {
        // Watches never end by themselves; their clients resume on another node.
        within(WATCHES_TIMEOUT, "closing watches", self.parts.cache.stop()).await;
        let stop = |servers: [Option<ServerHandle>; 2]| {
            let servers = servers.into_iter().flatten();
            let stopped =
                join_all(servers.map(|server: ServerHandle| server.stop(CLIENTS_TIMEOUT)));
            Box::pin(stopped.map(drop)).shared()
        };
        let clients = stop([Some(self.client), self.resp]);
        let proxies = stop([self.proxies, None]);
        let refresher = &self.parts.refresher;
        let drained = async {
            _ = tokio::time::timeout(FETCH_GRACE, clients.clone()).await;
            flush_fills(refresher).await;
            // A proxy would send the request of a cancelled call again.
            proxies.clone().await;
            flush_fills(refresher).await;
        };
        let refresh = async {
            _ = tokio::time::timeout(CLIENTS_TIMEOUT, drained).await;
            within(
                REFRESH_TIMEOUT,
                "stopping background refresh",
                refresher.stop(),
            )
            .await;
        };
        tokio::join!(clients.clone(), proxies.clone(), refresh);
        // Only the wait is bounded. A cancelled close would keep the log locked until the process ends.
        let replicas = self.parts.replicas.clone();
        let closing = task::spawn(async move { replicas.close().await });
        let closed = async { _ = closing.await };
        within(CLOSE_TIMEOUT, "flushing the state", closed).await;
        // Peer streams never end by themselves.
        tokio::join!(
            self.peer.stop(Duration::ZERO),
            self.admin.stop(holdfast_net::LINGER)
        );
        tracing::info!("stopped");
    }

    /// Waits until an operator asks this node to drain.
    pub async fn asked_to_drain(&self) {
        self.parts.replicas.asked_to_drain().await;
    }

    /// Waits until this node is superseded and may join the recovered cluster. Stop it and start it
    /// again to do so.
    pub async fn ready_to_rejoin(&self) {
        self.parts.replicas.ready_to_rejoin().await;
    }

    /// Returns the configuration in effect.
    pub(crate) fn current_config(&self) -> Config {
        self.config.lock().clone()
    }

    /// Waits for a fatal failure and returns its reason.
    pub async fn failed(&self) -> String {
        let mut membership = self.parts.replicas.membership();
        let failed = membership.wait_for(|now| matches!(now, Membership::Failed(_)));
        tokio::select! {
            why = self.client.failed() => why,
            why = self.peer.failed() => why,
            why = self.admin.failed() => why,
            Some(why) = async { Some(self.resp.as_ref()?.failed().await) } => why,
            Some(why) = async { Some(self.proxies.as_ref()?.failed().await) } => why,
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
        &self.parts.replicas
    }

    pub fn readiness(&self) -> &Arc<Readiness> {
        &self.parts.readiness
    }

    pub fn metrics(&self) -> &Arc<Metrics> {
        &self.parts.metrics
    }
}

impl NodeComponents {
    fn serve(
        self,
        config: Config,
        opened: OpenListeners,
        addresses: ListenAddresses,
    ) -> Result<Node, StartError> {
        let health = grpc::HealthService::new(self.readiness.clone());
        let client = self.serve_clients(&config, opened.client, health.clone())?;
        let redis = addresses.resp.map(|bound| self.build_resp(&config, bound));
        let discovery = redis.as_ref().map(|redis| redis.discovery());
        let peer = self.serve_peers(opened.peer, redis.clone());
        let admin_policy = Arc::new(ArcSwap::from_pointee(DataPolicy::new(&config)));
        let admin = self.serve_admin(opened.admin, admin_policy.clone());
        let resp = opened
            .resp
            .zip(redis)
            .map(|(listener, redis)| self.serve_resp(listener, redis));
        let proxies = self.serve_proxies(&config, opened.proxies);
        self.raft_threads.enter(|| self.replicas.start());
        self.refresher.start();
        tracing::info!(client = %addresses.client, peer = %addresses.peer, admin = %addresses.admin, "listening");
        let tasks = Tasks::new(raft_events::observer(&self.metrics));
        let polled = health.clone();
        let replicas = self.replicas.clone();
        tasks.duty("health", Span::current(), move || {
            polled.clone().poll(replicas.clone())
        });
        let monitor = ConditionMonitor::attach(self.shown.clone());
        let watcher = monitor.clone();
        tasks.duty("voter outages", Span::current(), move || {
            watcher.clone().watch_voters()
        });
        tasks.duty("conditions", Span::current(), move || monitor.clone().run());
        let operations = self.operations.clone();
        tasks.duty("untaken answers", Span::current(), move || {
            operations.clone().disconnect_slow_clients()
        });
        Ok(Node {
            health,
            config: Mutex::new(config),
            tasks,
            admin_policy,
            client,
            peer,
            admin,
            resp,
            discovery,
            proxies,
            addresses,
            parts: self,
        })
    }

    fn serve_clients(
        &self,
        config: &Config,
        listener: TcpListener,
        health: grpc::HealthService,
    ) -> Result<ServerHandle, StartError> {
        let bytes_max = grpc::CONTROL_MESSAGE_BYTES_MAX;
        let described = || {
            tonic_reflection::server::Builder::configure()
                .register_file_descriptor_set(public_descriptors())
                .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
                // Tools such as grpcurl look up the types of error details.
                .register_encoded_file_descriptor_set(tonic_types::pb::FILE_DESCRIPTOR_SET)
        };
        let routes = Routes::new(grpc::cache_service(
            self.cache.clone(),
            self.operations.clone(),
        ))
        .add_service(grpc::txn_service(self.cache.clone()))
        .add_service(grpc::cluster_service(
            self.replicas.clone(),
            self.diagnosis.clone(),
            self.cache.stopping().clone(),
        ))
        .add_service(grpc::placement_service(
            self.replicas.clone(),
            config.placement.allows_memory_engine,
        ))
        .add_service(grpc::upstream_service(self.cache.clone()))
        .add_service(grpc::advice_service(self.cache.clone()))
        .add_service(health.into_server())
        .add_service(described().build_v1()?.max_decoding_message_size(bytes_max))
        .add_service(
            described()
                .build_v1alpha()?
                .max_decoding_message_size(bytes_max),
        );
        let routes = grpc::GzipLayer.layer(routes.prepare());
        let (cache, operations) = (self.cache.clone(), self.operations.clone());
        let (handler, front_end) = (self.http_handler(), Http::new(self.cachish.clone()));
        let closing = ClosePolicy::new(self.replicas.clone());
        let allowed_hosts = self.allowed_hosts.clone();
        let service = move |caller: &Caller| {
            let session = Arc::new(HttpSession::new(&operations, caller));
            let calls = OperationService::new(routes.clone(), grpc::Grpc, session.clone());
            let streams = OperationService::new(routes.clone(), grpc::Grpc, session.clone());
            let router = ProtocolRouter {
                upgrades: grpc::UpgradeService::new(streams, caller.clone()),
                grpc: grpc::GetService::new(calls, cache.clone(), session.clone()),
                http: OperationService::new(handler.clone(), front_end.clone(), session),
                hosts: HostGuard::new(&allowed_hosts, caller),
            };
            Reconnect::new(router, &closing, caller)
        };
        let known = self.listeners.client.clone();
        let protocol = Protocol::Either(client_windows(&self.replicas.memory_budget()));
        Ok(ServerHandle::start(
            raft_events::observer(&self.metrics),
            |drain, close| holdfast_net::serve(listener, protocol, known, service, (drain, close)),
        ))
    }

    fn usage_sources(&self) -> UsageSources {
        UsageSources {
            replicas: self.replicas.clone(),
            refresher: self.refresher.clone(),
            operations: self.operations.clone(),
        }
    }

    fn http_handler(&self) -> HttpHandler {
        HttpHandler::new(self.cache.clone(), self.usage_sources())
    }

    fn serve_peers(&self, listener: TcpListener, resp: Option<Arc<Resp>>) -> ServerHandle {
        let for_clients = peer::peer_service(
            self.replicas.clone(),
            self.cache.clone(),
            self.refresher.clone(),
            self.calls.clone(),
            self.operations.clone(),
        );
        let keys = keys::key_service(
            self.replicas.clone(),
            self.cache.clone(),
            self.operations.clone(),
        );
        let mut routes = Routes::new(self.replicas.replica_service())
            .add_service(OnRuntime::current(keys))
            .add_service(self.replicas.membership_service())
            .add_service(self.replicas.backup_service())
            .add_service(OnRuntime::current(for_clients));
        let fanout = fanout_service(self.replicas.clone(), self.cache.clone());
        routes = routes.add_service(OnRuntime::current(fanout));
        if let Some(resp) = resp {
            routes = routes.add_service(OnRuntime::current(resp.discovery().peer_service()));
            routes = routes.add_service(OnRuntime::current(resp.peer_service()));
        }
        let routes = grpc::TraceLayer.layer(routes.prepare());
        let service =
            move |caller: &Caller| holdfast_net::with_caller(routes.clone(), caller.clone());
        let known = self.listeners.peer.clone();
        let protocol = Protocol::Http2(PEER_WINDOWS);
        let serve =
            |drain, close| holdfast_net::serve(listener, protocol, known, service, (drain, close));
        self.raft_threads
            .enter(|| ServerHandle::start(raft_events::observer(&self.metrics), serve))
    }

    fn discovery(&self, config: &Config, bound: SocketAddr) -> Arc<Discovery> {
        let settings = &config.policies.node;
        Discovery::new(
            self.replicas.clone(),
            self.readiness.clone(),
            config.advertised_resp(bound),
            config.redis_identity.master_names.clone(),
            settings.redis.mode,
            settings.redis.max_staleness,
        )
    }

    fn build_resp(&self, config: &Config, bound: SocketAddr) -> Arc<Resp> {
        let (operations, cache) = (self.operations.clone(), self.cache.clone());
        let clock = self.shared.clock().clone();
        let settings = config.policies.node.redis;
        Resp::new(
            operations,
            cache,
            clock,
            self.replicas.clone(),
            settings,
            self.discovery(config, bound),
        )
    }

    fn serve_resp(&self, listener: TcpListener, resp: Arc<Resp>) -> ServerHandle {
        let known = self.listeners.resp.clone();
        ServerHandle::start(raft_events::observer(&self.metrics), |drain, close| {
            let background = resp.clone();
            let handle_connection =
                move |stream, caller, drain| resp.clone().handle_connection(stream, caller, drain);
            let accept = Box::pin(holdfast_net::accept(
                listener,
                known,
                handle_connection,
                (drain, close),
            ));
            async move {
                tokio::select! {
                    () = accept => {}
                    () = Box::pin(background.run()) => {}
                }
            }
        })
    }

    fn serve_admin(&self, listener: TcpListener, policy: Arc<ArcSwap<DataPolicy>>) -> ServerHandle {
        let guarded = GuardedFrontEnd {
            inner: Http::new(self.cachish.clone()),
            policy,
            operations: self.operations.clone(),
        };
        let (routes, handler) = (admin::router(self.shown.clone()), self.http_handler());
        let allowed_hosts = self.allowed_hosts.clone();
        let service = move |caller: &Caller| {
            let session = Arc::new(HttpSession::new(&guarded.operations, caller));
            let data = OperationService::new(handler.clone(), guarded.clone(), session);
            let hosts = HostGuard::new(&allowed_hosts, caller);
            let service = AdminService::new(routes.clone(), data, hosts);
            holdfast_net::with_caller(service, caller.clone())
        };
        let known = self.listeners.admin.clone();
        ServerHandle::start(raft_events::observer(&self.metrics), |drain, close| {
            holdfast_net::serve(listener, Protocol::Http1, known, service, (drain, close))
        })
    }
}

impl BoundPorts {
    fn bind(config: &Config) -> Result<Self, ListenError> {
        Ok(Self {
            client: BoundSocket::bind("clients", config.listen.client)?,
            peer: BoundSocket::bind("peers", config.listen.peer)?,
            admin: BoundSocket::bind("probes and metrics", config.listen.admin)?,
            proxies: config
                .proxy_listeners()
                .map(|(_, listen)| BoundSocket::bind("proxy clients", listen))
                .collect::<Result<_, _>>()?,
            resp: (config.listen.resp)
                .map(|resp| BoundSocket::bind("Redis clients", resp))
                .transpose()?,
        })
    }

    fn addresses(&self) -> ListenAddresses {
        ListenAddresses {
            client: self.client.address(),
            peer: self.peer.address(),
            admin: self.admin.address(),
            resp: self.resp.as_ref().map(BoundSocket::address),
        }
    }

    /// Starts listening, on the client ports last so that the others are already open.
    fn open(self, raft_threads: &RaftThreads) -> Result<OpenListeners, ListenError> {
        let admin = self.admin.open()?;
        let peer = raft_threads.enter(|| self.peer.open())?;
        Ok(OpenListeners {
            client: self.client.open()?,
            peer,
            admin,
            proxies: self
                .proxies
                .into_iter()
                .map(BoundSocket::open)
                .collect::<Result<_, _>>()?,
            resp: self.resp.map(BoundSocket::open).transpose()?,
        })
    }
}

/// Returns the descriptors for gRPC reflection, without the internal peer RPCs and the loader API.
/// The client port serves neither.
fn public_descriptors() -> FileDescriptorSet {
    let mut described = FileDescriptorSet::decode(holdfast_proto::DESCRIPTORS)
        .expect("the build wrote the descriptors");
    described
        .file
        .retain(|file| file.package() != PEER_PACKAGE && file.name() != LOADER_CONTRACT);
    described
}

/// Builds every upstream, which is the last step of validating a configuration.
pub(crate) fn upstreams(config: &Config, shared: &Shared) -> Result<Upstreams, ConfigError> {
    let one = |upstream: &holdfast_config::Upstream| {
        let holdfast_config::Upstream {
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

/// Returns the configured engine if this build has it, or by default the best available one.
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
    budget: &MemoryBudget,
    addresses: ListenAddresses,
    peer_links: &Arc<PeerLinks>,
) -> io::Result<Options> {
    let (expect, discover) = discovery_settings(config);
    Ok(Options {
        name: config.node.name.clone(),
        region: config.node.region.clone(),
        zone: config.node.zone.clone(),
        learner_only: config.node.role == Role::Learner,
        data_dir: config.node.data_dir.clone(),
        peer_address: advertised(&config.advertise.peer, addresses.peer),
        client_address: advertised(&config.advertise.client, addresses.client),
        expect,
        leader_regions: config.cluster.leader_regions.clone(),
        autopilot: config.cluster.autopilot,
        discover,
        shards: u32::from(config.cluster.shards),
        memory_bytes_max: budget.values as u64,
        disk_bytes_max: disk::quota(config, engine)?,
        log_kept: LogKept {
            entries: config.storage.log_keep_entries,
            bytes: config.storage.log_keep_bytes,
        },
        peer_links: peer_links.clone(),
    })
}

/// Returns `cluster.expect` and `cluster.discover`, as the replicas take them.
fn discovery_settings(config: &Config) -> (u32, Vec<String>) {
    let expect = u32::try_from(config.cluster.expect).unwrap_or(u32::MAX);
    let discover = config.cluster.discover.iter().map(Address::to_string);
    (expect, discover.collect())
}

/// Returns the flow control windows of a client connection. Bytes within them are buffered before
/// a request reserves them, so they shrink with the budget for requests.
fn client_windows(budget: &MemoryBudget) -> Http2Windows {
    let connection = (budget.requests / 4).min(16 << 20) as u32;
    Http2Windows {
        // A client's request is small or carries one value.
        stream: connection / 8,
        connection,
        // The HTTP/2 minimum, since anyone can start a frame on each of thousands of connections.
        frame: 16 << 10,
    }
}

/// Formats an advertised address, replacing port 0 with the bound port.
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

/// Converts the error. Another node's data directory counts as a configuration error.
fn open_error(config: &Config, engine: holdfast_raft::Engine, error: OpenError) -> StartError {
    match error {
        OpenError::Identity(error @ IdentityError::OtherName { .. }) => {
            ConfigError::at(config.places.name.clone(), error.to_string()).into()
        }
        OpenError::Identity(error) => {
            ConfigError::at(config.places.data_dir.clone(), error.to_string()).into()
        }
        OpenError::Storage(error) => storage_error(config, engine, error),
    }
}

/// Names the engine's directory, because some errors, such as a damaged record, have no path.
fn storage_error(config: &Config, engine: holdfast_raft::Engine, error: io::Error) -> StartError {
    let message = match engine {
        holdfast_raft::Engine::Rocksdb => {
            format!("data directory {}: {error}", config.node.data_dir.display())
        }
        holdfast_raft::Engine::Memory => format!(
            "{error}. The memory engine needs a writable temporary directory for snapshots in transit; set TMPDIR to one, or check `storage.engine`"
        ),
    };
    StartError::Storage(io::Error::new(error.kind(), message))
}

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

/// Commits the responses that this node's proxies have served ahead of their commit.
async fn flush_fills(refresher: &Refresher) {
    let flush = async { _ = refresher.fills().flush_own(&[]).await };
    within(FILLS_TIMEOUT, "committing pending fills", flush).await;
}

async fn within(timeout: Duration, what: &str, step: impl Future<Output = ()>) {
    if tokio::time::timeout(timeout, step).await.is_err() {
        tracing::warn!("{what} timed out after {} ms", timeout.as_millis());
    }
}
