//! Asks every other member for its replicas once a second, and sooner after a request has failed.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures::{StreamExt as _, stream::FuturesUnordered};
use holdfast_proto::peer::{Member, ReportRequest, ReportResponse, ShardMap};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use super::{Route, freshness::Freshness, remote::HolderRank};
use crate::{
    replica::Replica,
    runtime::task::every,
    storage::space::DiskCapacity,
    transport::{CallError, Peers, needs_handshake},
};

const POLL_EVERY: Duration = Duration::from_secs(1);
/// The least time between two requests to one member.
const GAP: Duration = Duration::from_millis(50);
/// It grows by two round trips.
const TIMEOUT: Duration = Duration::from_millis(750);
/// How long a starting node waits for the members to verify it before it routes without them.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a member takes to measure a shard that it has received, and to report its capacity.
const MEASURED_AFTER: Duration = Duration::from_secs(10);

/// What the other members last reported about themselves.
pub(crate) struct PeerReports {
    peers: Arc<Peers>,
    nodes: Mutex<BTreeMap<u64, NodeReport>>,
    /// The monotonic time at which the map last showed that a member gains a shard, or has gained one.
    gained_at: Mutex<BTreeMap<u64, Duration>>,
    /// The members to ask ahead of time.
    urgent: Mutex<BTreeSet<u64>>,
    hurried: Notify,
    has_first_round: AtomicBool,
    has_lagging_holder: AtomicBool,
}

/// The parts of the route table that a report updates, or is judged by.
#[derive(Clone, Copy)]
pub(super) struct PolledRoutes<'a> {
    pub(super) all: &'a [Route],
    pub(super) first: &'a Replica,
    pub(super) map: &'a watch::Sender<Option<Arc<ShardMap>>>,
}

#[derive(Debug, Clone, Copy, Default)]
struct NodeReport {
    /// The monotonic time since which the member has not responded.
    silent_since: Option<Duration>,
    policy_hash: Option<u64>,
    capacity: DiskCapacity,
    disk_limit_bytes: u64,
}

impl PeerReports {
    pub(super) fn new(peers: Arc<Peers>) -> Self {
        Self {
            peers,
            nodes: Mutex::default(),
            gained_at: Mutex::default(),
            urgent: Mutex::default(),
            hurried: Notify::new(),
            has_first_round: AtomicBool::new(false),
            has_lagging_holder: AtomicBool::new(false),
        }
    }

    /// Returns true once each member has responded, or failed to.
    pub(crate) fn has_first_round(&self) -> bool {
        self.has_first_round.load(Ordering::Acquire)
    }

    /// Returns true for this node, and for a member that responded to the last request.
    pub(crate) fn is_reachable(&self, id: u64) -> bool {
        let responds = |node: &NodeReport| node.silent_since.is_none();
        id == self.peers.identity().node_id || self.nodes.lock().get(&id).is_some_and(responds)
    }

    /// Returns how long a member has failed to respond.
    pub(crate) fn silent_for(&self, id: u64) -> Duration {
        let since = self.nodes.lock().get(&id).and_then(|it| it.silent_since);
        since.map_or(Duration::ZERO, |since| {
            self.peers.clock().monotonic().saturating_sub(since)
        })
    }

    /// Returns the logical bytes that a member can hold, and its disk's limit, as it last reported them.
    pub(crate) fn capacity(&self, id: u64) -> (DiskCapacity, u64) {
        if id == self.peers.identity().node_id {
            return (self.peers.disk_capacity(), self.peers.disk_limit_bytes());
        }
        let node = self.nodes.lock().get(&id).copied().unwrap_or_default();
        (node.capacity, node.disk_limit_bytes)
    }

    /// Returns true if a member's report may predate a shard that it has gained.
    pub(crate) fn has_just_gained(&self, id: u64) -> bool {
        let at = self.gained_at.lock().get(&id).copied();
        at.is_some_and(|at| self.peers.clock().monotonic() < at + MEASURED_AFTER)
    }

    /// Records the members that have a shard in the `new` map which the `old` one had not placed on them.
    pub(super) fn record_gains(&self, old: &ShardMap, new: &ShardMap) {
        let (mut gained_at, now) = (self.gained_at.lock(), self.peers.clock().monotonic());
        gained_at.retain(|_, at| now < *at + MEASURED_AFTER);
        for (before, after) in old.shards.iter().zip(&new.shards) {
            let gaining = after.target().filter(|&id| !before.is_placed_on(id));
            gained_at.extend(gaining.map(|id| (id, now)));
        }
    }

    /// Returns true if one of this node's replicas is far behind, or another node's has lately recovered.
    pub(crate) fn has_lagging_holder(&self) -> bool {
        self.has_lagging_holder.load(Ordering::Relaxed)
    }

    pub(super) fn policy_hash(&self, id: u64) -> Option<u64> {
        self.nodes.lock().get(&id)?.policy_hash
    }

    /// Asks these members ahead of time.
    pub(crate) fn hurry(&self, ids: impl IntoIterator<Item = u64>) {
        let mut urgent = self.urgent.lock();
        let before = urgent.len();
        urgent.extend(ids);
        urgent.remove(&self.peers.identity().node_id);
        if urgent.len() > before {
            self.hurried.notify_one();
        }
    }

    pub(crate) fn hurry_all(&self) {
        let known: Vec<u64> = self.nodes.lock().keys().copied().collect();
        self.hurry(known);
    }

    /// Polls the members independently, so that a frozen one delays no other. Never returns.
    pub(super) async fn poll(&self, table: PolledRoutes<'_>) {
        let me = self.peers.identity().node_id;
        let handshake = self.peers.clock().deadline(HANDSHAKE_TIMEOUT);
        let mut every = every(POLL_EVERY);
        let (mut requests, mut busy) = (FuturesUnordered::new(), BTreeSet::new());
        let others = || {
            let listed = self.peers.members().into_iter().map(|member| member.id);
            listed.filter(|&id| id != me).collect::<BTreeSet<u64>>()
        };
        let mut members = others();
        loop {
            tokio::select! {
                _ = every.tick() => {
                    members = others();
                    self.forget_others(table, &members);
                    let is_lagging = table.all.iter().any(Route::has_lagging_holder);
                    self.has_lagging_holder.store(is_lagging, Ordering::Relaxed);
                    self.urgent.lock().extend(members.difference(&busy));
                }
                () = self.hurried.notified() => {}
                Some((id, is_unverified)) = requests.next() => {
                    busy.remove(&id);
                    if is_unverified {
                        self.urgent.lock().insert(id);
                    }
                }
            }
            let due: Vec<u64> = self.urgent.lock().difference(&busy).copied().collect();
            for id in due {
                self.urgent.lock().remove(&id);
                busy.insert(id);
                requests.push(self.ask(table, id, !handshake.has_passed()));
            }
            let nodes = self.nodes.lock();
            if members.iter().all(|id| nodes.contains_key(id)) {
                self.has_first_round.store(true, Ordering::Release);
            }
        }
    }

    /// Asks every other member now, and waits for the responses.
    pub(super) async fn poll_once(&self, table: PolledRoutes<'_>) {
        let ids = self.peers.members().into_iter().map(|member| member.id);
        let others = ids.filter(|&id| id != self.peers.identity().node_id);
        let asked: Vec<_> = others.map(|id| self.ask(table, id, false)).collect();
        futures::future::join_all(asked).await;
    }

    /// Returns `id`, and whether to ask again because the member has yet to verify this process.
    async fn ask(&self, table: PolledRoutes<'_>, id: u64, is_starting: bool) -> (u64, bool) {
        let peers = &self.peers;
        let deadline = peers.clock().deadline(TIMEOUT + peers.round_trip(id) * 2);
        let request = ReportRequest {
            routes_only: true,
            ..ReportRequest::default()
        };
        let response = peers.call(peers.header(id, 0), &deadline, request).await;
        let is_unverified = is_starting
            && matches!(&response, Err(CallError::Refused(status)) if needs_handshake(status));
        match response.ok().zip(peers.member(id)) {
            Some((response, member)) => self.record(table, &member, response),
            None if is_unverified => {}
            None => self.silence(table, id),
        }
        tokio::time::sleep(GAP).await;
        (id, is_unverified)
    }

    fn record(&self, table: PolledRoutes<'_>, member: &Member, response: ReportResponse) {
        let node = NodeReport {
            silent_since: None,
            policy_hash: Some(response.policy_hash),
            capacity: DiskCapacity {
                quota_bytes: response.quota_capacity_bytes,
                file_system_bytes: response.file_system_capacity_bytes,
            },
            disk_limit_bytes: response.disk_limit_bytes,
        };
        let me = self.peers.identity().node_id;
        let own = self.peers.member(me).unwrap_or_default();
        let (map, now) = (table.map.borrow().clone(), self.peers.clock().monotonic());
        let lease = table.first.pace().lease();
        let mut reports = response.shards.into_iter().peekable();
        for route in table.all {
            let shard = route.shard;
            let holder = reports
                .next_if(|report| report.shard == shard)
                .map(|report| {
                    let placement = map.as_ref().and_then(|map| map.shard(shard));
                    let seed = [me, member.id, shard.into()].map(u64::to_le_bytes);
                    let rank = HolderRank {
                        is_silent: false,
                        has_failed: false,
                        freshness: Freshness::Current,
                        is_outside_target: placement.is_some_and(|it| !it.targets(member.id)),
                        is_in_other_region: member.region != own.region,
                        lacks_leader: report.leader == 0,
                        is_in_other_zone: member.zone != own.zone,
                        spread: xxhash_rust::xxh3::xxh3_64(seed.as_flattened()),
                    };
                    (report, rank)
                });
            route.remote.record(member.id, holder, lease, now);
        }
        self.nodes.lock().insert(member.id, node);
    }

    fn silence(&self, table: PolledRoutes<'_>, id: u64) {
        let now = self.peers.clock().monotonic();
        for route in table.all {
            route.remote.silence(id, now);
        }
        let mut nodes = self.nodes.lock();
        nodes.entry(id).or_default().silent_since.get_or_insert(now);
    }

    /// Drops the reports of former members.
    fn forget_others(&self, table: PolledRoutes<'_>, members: &BTreeSet<u64>) {
        let known: BTreeSet<u64> = self.nodes.lock().keys().copied().collect();
        let now = self.peers.clock().monotonic();
        for id in known.difference(members) {
            self.nodes.lock().remove(id);
            for route in table.all {
                route.remote.record(*id, None, Duration::ZERO, now);
            }
        }
    }
}
