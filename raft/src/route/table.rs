//! A node's routes, its open replicas and its copy of the shard map.

use std::sync::{
    Arc, OnceLock,
    atomic::{AtomicBool, AtomicU64, Ordering},
};

use arc_swap::ArcSwapOption;
use futures::{StreamExt as _, stream::FuturesUnordered};
use holdfast_proto::{ShardId, peer::ShardMap};
use tokio::sync::watch;

use super::{PeerReports, RemoteShard, Route, poll::PolledRoutes};
use crate::{replica::Replica, runtime::task::Tasks, transport::Peers};

/// The replicas that a node had open at some moment, in shard order.
pub type HeldReplicas = Arc<[Arc<Replica>]>;

pub(crate) struct RouteTable {
    first: Arc<Replica>,
    routes: Box<[Route]>,
    held: watch::Sender<HeldReplicas>,
    /// `None` until placement is enabled.
    map: watch::Sender<Option<Arc<ShardMap>>>,
    is_placed: AtomicBool,
    reports: Arc<PeerReports>,
}

impl RouteTable {
    /// Takes the replicas that are open at startup: shard 0's and any others.
    pub(crate) fn new(
        peers: &Arc<Peers>,
        shards: u32,
        first: Arc<Replica>,
        others: Vec<Arc<Replica>>,
    ) -> Self {
        let reports = Arc::new(PeerReports::new(peers.clone()));
        let route = |shard| Route {
            shard,
            peers: peers.clone(),
            initial: OnceLock::new(),
            initial_guarded: OnceLock::new(),
            initial_serves: AtomicBool::new(false),
            open: ArcSwapOption::empty(),
            former_index: AtomicU64::new(0),
            remote: RemoteShard::new(peers.clock().monotonic()),
            reports: reports.clone(),
        };
        let routes: Box<[Route]> = (0..shards).map(route).collect();
        for replica in others.into_iter().chain([first.clone()]) {
            let route = &routes[replica.shard() as usize];
            let serves = &route.initial_serves;
            serves.store(replica.is_in_service(), Ordering::Release);
            route.initial.get_or_init(|| replica.clone());
            route.initial_guarded.get_or_init(|| replica.clone().into());
            route.open.store(Some(replica));
        }
        Self {
            first,
            held: watch::Sender::new(open_replicas(&routes)),
            routes,
            map: watch::Sender::new(None),
            is_placed: AtomicBool::new(false),
            reports,
        }
    }

    /// Returns the replica of shard 0, which every node holds.
    pub(crate) fn first(&self) -> &Arc<Replica> {
        &self.first
    }

    pub(crate) fn all(&self) -> &[Route] {
        &self.routes
    }

    #[inline]
    pub(crate) fn get(&self, shard: ShardId) -> Option<&Route> {
        self.routes.get(shard as usize)
    }

    pub(crate) fn reports(&self) -> &PeerReports {
        &self.reports
    }

    // ---- replicas ----

    pub(crate) fn held(&self) -> HeldReplicas {
        self.held.borrow().clone()
    }

    /// Returns the replicas that serve this node's requests.
    pub(crate) fn serving(&self) -> HeldReplicas {
        let held = self.held();
        if held.iter().all(|replica| replica.is_in_service()) {
            return held;
        }
        let serving = held.iter().filter(|replica| replica.is_in_service());
        serving.cloned().collect()
    }

    pub(crate) fn insert(&self, replica: Arc<Replica>) {
        self.routes[replica.shard() as usize]
            .open
            .store(Some(replica));
        self.held.send_replace(open_replicas(&self.routes));
    }

    /// Sends this node's requests to other holders from now on.
    pub(crate) fn withdraw(&self, replica: &Replica) {
        let route = &self.routes[replica.shard() as usize];
        route.initial_serves.store(false, Ordering::Release);
        replica.service().set_withdrawn(true);
    }

    /// Hides a replica from clients and peers. The caller closes it.
    pub(crate) fn remove(&self, replica: &Replica) {
        self.withdraw(replica);
        let route = &self.routes[replica.shard() as usize];
        route.note_log_index(replica.highest_log_index());
        route.open.store(None);
        self.held.send_replace(open_replicas(&self.routes));
    }

    /// Runs `work` for each replica that is or becomes open, until it is closed. Never returns.
    pub(crate) async fn for_each<F: Future<Output = ()>>(&self, work: impl Fn(Arc<Replica>) -> F) {
        let mut held = self.held.subscribe();
        let mut started: HeldReplicas = Arc::new([]);
        let mut running = FuturesUnordered::new();
        loop {
            let open = held.borrow_and_update().clone();
            for replica in open.iter() {
                if !started.iter().any(|known| Arc::ptr_eq(known, replica)) {
                    running.push(until_closed(replica.clone(), work(replica.clone())));
                }
            }
            started = open;
            loop {
                tokio::select! {
                    // The sender lives as long as `self`.
                    _ = held.changed() => break,
                    Some(()) = running.next() => {}
                }
            }
        }
    }

    // ---- the map ----

    #[inline]
    pub(crate) fn is_placed(&self) -> bool {
        self.is_placed.load(Ordering::Acquire)
    }

    /// Returns the newest map that this node knows.
    pub(crate) fn map(&self) -> Option<Arc<ShardMap>> {
        self.map.borrow().clone()
    }

    pub(crate) fn watch_map(&self) -> watch::Receiver<Option<Arc<ShardMap>>> {
        self.map.subscribe()
    }

    /// Waits until placement is enabled.
    pub(crate) async fn until_placed(&self) {
        // The sender lives as long as `self`.
        let _ = self.watch_map().wait_for(Option::is_some).await;
    }

    /// Adopts a map unless the known one is as new.
    pub(crate) fn learn_map(&self, map: Option<&ShardMap>) {
        let Some(map) = map else { return };
        self.is_placed.store(true, Ordering::Release);
        self.map.send_if_modified(|known| {
            let is_newer = known.as_ref().is_none_or(|it| it.version < map.version);
            if is_newer {
                if let Some(old) = known {
                    self.reports.record_gains(old, map);
                }
                *known = Some(Arc::new(map.clone()));
            }
            is_newer
        });
    }

    #[cfg(holdfast_sim)]
    pub(crate) fn rewind_map(&self, map: Arc<ShardMap>) {
        self.map.send_replace(Some(map));
    }

    /// Keeps the routes current once placement is enabled. `tasks` owns the forwarders. Never returns.
    pub(crate) async fn maintain(&self, tasks: &Tasks) {
        self.until_placed().await;
        for route in &self.routes {
            route.remote.start(route.shard, &self.first, tasks);
        }
        self.reports.poll(self.polled()).await;
    }

    /// Asks every other member for its report now, and waits for the responses.
    pub(crate) async fn poll_once(&self) {
        self.reports.poll_once(self.polled()).await;
    }

    fn polled(&self) -> PolledRoutes<'_> {
        PolledRoutes {
            all: &self.routes,
            first: &self.first,
            map: &self.map,
        }
    }
}

fn open_replicas(routes: &[Route]) -> HeldReplicas {
    let open = routes.iter().filter_map(|route| route.open.load_full());
    open.collect()
}

async fn until_closed(replica: Arc<Replica>, work: impl Future<Output = ()>) {
    tokio::select! {
        biased;
        () = replica.closed() => {}
        () = work => {}
    }
}
