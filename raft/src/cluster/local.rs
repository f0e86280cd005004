//! This node's shared state: its options, identity and membership status, and its replicas once it
//! belongs to a cluster.
//!
//! Bootstrap, membership and the peer services all use this module. It depends on none of them.

use std::{
    borrow::Cow,
    path::{Path, PathBuf},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use holdfast_proto::{
    ShardId, SlotRule, SlotTable,
    feature_level::FLOOR,
    peer::{BlockedMove, Member, OpenFailure, PlacementSettings, Retired, Standing},
    v1::{NodeProblem, ProblemKind},
};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::{
    catch_up::CatchUpTracker,
    founding::FoundingQueue,
    identity::{self, IdentityFile},
    lineage::{foreign_nodes::ForeignNodes, sightings::Sightings},
    progress::StallTracker,
};
use crate::{
    consensus::{log::LogKept, timeouts::is_slower},
    replica::{Replica, ReplicaParts, evict::EntryInfo},
    route::{HeldReplicas, RouteTable},
    runtime::clock::Clock,
    transport::{PeerLinks, Peers, feature_limit::FeatureLimit},
};

/// The options with which a node opens its replicas.
#[derive(Debug, Clone)]
pub struct Options {
    pub name: String,
    pub region: String,
    pub zone: String,
    /// Prevents this node from becoming a voter.
    pub learner_only: bool,
    pub data_dir: PathBuf,
    /// The address that peers connect to.
    pub peer_address: String,
    /// The address that clients connect to.
    pub client_address: String,
    /// The number of nodes that bootstrap the cluster, and the target number of voters, at startup.
    pub expect: u32,
    /// The preferred regions for leaders, best first. Empty means no preference.
    pub leader_regions: Vec<String>,
    pub autopilot: Autopilot,
    /// Host names and ports of possible peers, at startup. May include this node.
    pub discover: Vec<String>,
    pub shards: u32,
    pub memory_bytes_max: u64,
    pub disk_bytes_max: u64,
    pub log_kept: LogKept,
    /// The settings for connecting to peers.
    pub peer_links: Arc<PeerLinks>,
}

/// Settings for automatic changes to the voters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Autopilot {
    /// Promotes caught-up learners while there are fewer voters than expected.
    pub promotes: bool,
    /// Replaces a voter with a learner once the leader has not heard from it for this long.
    pub replaces_dead_after: Option<Duration>,
}

impl Default for Autopilot {
    fn default() -> Self {
        Self {
            promotes: true,
            replaces_dead_after: None,
        }
    }
}

/// A node's membership status.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Membership {
    /// The node is bootstrapping or joining. The text says what it is waiting for.
    Forming(String),
    /// The node belongs to a cluster and its replicas are open.
    Member,
    /// The node is out of service and serves no data: it was removed, is a copy of another node,
    /// lost acknowledged log entries, or was superseded. The text says which, and what to do.
    Retired(String),
    /// The node hit a fatal error.
    Failed(String),
}

pub(crate) struct LocalNode {
    options: Options,
    clock: Clock,
    identity: IdentityFile,
    sightings: Sightings,
    /// A random ID of this process.
    session: u64,
    /// Set when shutdown begins. The node then declines leadership.
    stopping: AtomicBool,
    /// Set during shutdown, when the node stops responding to `Hello`.
    closing: AtomicBool,
    /// Cancelled when an operator asks the node to stop.
    drain: CancellationToken,
    membership: watch::Sender<Membership>,
    /// Whether `membership` is `Retired`. Every request asks, and must not take the channel's lock.
    is_out_of_service: AtomicBool,
    /// Why `membership` is `Retired`. As in the stored record, a superseded node has no standing.
    retired_as: Mutex<Standing>,
    /// Set by the caller.
    feature_limit: Arc<FeatureLimit>,
    progress: StallTracker,
    catch_up: CatchUpTracker,
    foreign_nodes: ForeignNodes,
    opened: OnceLock<OpenReplicas>,
    /// The values of [`Options::expect`] and [`Options::discover`] that are in effect.
    discovery: Mutex<(u32, Vec<String>)>,
    /// The hash of this node's configured policies, set by the caller.
    policy_hash: AtomicU64,
    /// The time without a leader after which failover mode begins, set by the caller.
    failover_after: Mutex<Option<Duration>>,
    /// Lists the problems that only the caller can see, set by the caller.
    conditions: OnceLock<ConditionSource>,
    /// The rule with which this node would form a cluster, set by the caller.
    configured_slot_rule: Mutex<SlotRule>,
    /// The placement with which this node would form a cluster, set by the caller.
    configured_placement: Mutex<Option<PlacementSettings>>,
    /// The bytes per second at which this node receives a moved replica, set by the caller.
    move_rate: AtomicU64,
    /// Decides whether an entry may be evicted, set by the caller.
    eviction_rule: OnceLock<EvictionRule>,
}

type ConditionSource = Box<dyn Fn() -> Vec<NodeProblem> + Send + Sync>;
type EvictionRule = Box<dyn Fn(&EntryInfo) -> bool + Send + Sync>;

const DEFAULT_MOVE_RATE: u64 = 64 << 20;

/// The peers, replicas and slot table of a node that belongs to a cluster.
pub(crate) struct OpenReplicas {
    pub(crate) peers: Arc<Peers>,
    pub(crate) routes: RouteTable,
    /// Signals each change of the roster.
    pub(crate) rosters: watch::Sender<()>,
    pub(crate) table: SlotTable,
    /// What a further replica opens with. Its memory budget is that of the whole node.
    pub(crate) parts: ReplicaParts,
    pub(crate) foundings: FoundingQueue,
    pub(crate) open_failures: Mutex<Vec<OpenFailure>>,
    /// Empty unless this node leads shard 0.
    pub(crate) blocked_moves: Mutex<Vec<BlockedMove>>,
}

impl OpenReplicas {
    /// Returns this node's replica of the shard, even if it does not serve.
    pub(crate) fn replica(&self, shard: ShardId) -> Option<Cow<'_, Arc<Replica>>> {
        self.routes.get(shard)?.replica()
    }

    pub(crate) fn has_keys(&self, shard: ShardId) -> bool {
        self.table.data_shards().contains(&shard)
    }

    /// Returns true if it is known that no Raft group needs this member any more.
    pub(crate) fn has_released(&self, id: u64) -> bool {
        let first = self.routes.first();
        match &first.state().roster().placement {
            Some(map) => first.group().has_released(id) && map.held_by(id) == 0,
            None => self
                .routes
                .held()
                .iter()
                .all(|it| it.group().has_released(id)),
        }
    }
}

impl LocalNode {
    pub(crate) fn new(options: Options, clock: Clock, identity: IdentityFile) -> Self {
        Self {
            discovery: Mutex::new((options.expect, options.discover.clone())),
            options,
            clock,
            identity,
            sightings: Sightings::default(),
            session: identity::random_id(),
            stopping: AtomicBool::new(false),
            closing: AtomicBool::new(false),
            drain: CancellationToken::new(),
            membership: watch::Sender::new(Membership::Forming("starting".into())),
            is_out_of_service: AtomicBool::new(false),
            retired_as: Mutex::default(),
            feature_limit: Arc::default(),
            progress: StallTracker::default(),
            catch_up: CatchUpTracker::default(),
            foreign_nodes: ForeignNodes::default(),
            opened: OnceLock::new(),
            policy_hash: AtomicU64::new(0),
            failover_after: Mutex::default(),
            conditions: OnceLock::new(),
            configured_slot_rule: Mutex::default(),
            configured_placement: Mutex::default(),
            move_rate: AtomicU64::new(DEFAULT_MOVE_RATE),
            eviction_rule: OnceLock::new(),
        }
    }

    /// Returns the number of nodes that bootstrap the cluster, and the target number of voters.
    pub(crate) fn expected_voters(&self) -> u32 {
        self.discovery.lock().0
    }

    /// Returns the host names and ports of possible peers.
    pub(crate) fn seeds(&self) -> Vec<String> {
        self.discovery.lock().1.clone()
    }

    pub(crate) fn set_discovery(&self, expect: u32, seeds: Vec<String>) {
        *self.discovery.lock() = (expect, seeds);
    }

    pub(crate) fn policy_hash(&self) -> &AtomicU64 {
        &self.policy_hash
    }

    pub(crate) fn failover_after(&self) -> &Mutex<Option<Duration>> {
        &self.failover_after
    }

    pub(crate) fn conditions(&self) -> &OnceLock<ConditionSource> {
        &self.conditions
    }

    pub(crate) fn configured_slot_rule(&self) -> SlotRule {
        *self.configured_slot_rule.lock()
    }

    pub(crate) fn configure_slot_rule(&self, rule: SlotRule) {
        *self.configured_slot_rule.lock() = rule;
    }

    pub(crate) fn configured_placement(&self) -> &Mutex<Option<PlacementSettings>> {
        &self.configured_placement
    }

    pub(crate) fn feature_limit(&self) -> &Arc<FeatureLimit> {
        &self.feature_limit
    }

    /// Returns the highest feature level of this node's replicas, or 0 if it has none.
    pub(crate) fn feature_level(&self) -> u32 {
        let held = self.held();
        let levels = held.iter().map(|replica| replica.feature_level());
        levels.max().unwrap_or(0)
    }

    pub(crate) fn move_rate(&self) -> &AtomicU64 {
        &self.move_rate
    }

    pub(crate) fn eviction_rule(&self) -> &OnceLock<EvictionRule> {
        &self.eviction_rule
    }

    /// Returns the cluster's slot rule, or `None` until the replicas are open.
    pub(crate) fn slot_rule(&self) -> Option<SlotRule> {
        Some(self.opened()?.table.rule())
    }

    /// Returns the reason why a node on the memory engine cannot join this cluster, if any. A
    /// development cluster that runs wholly in memory takes it.
    pub(crate) fn why_needs_disk(&self, joining: &Member) -> Option<String> {
        if !joining.volatile || self.identity.dir().is_none() {
            return None;
        }
        // A cluster that forms with placement creates its map only after it has begun to admit nodes.
        let formation = self.identity.record().accepted;
        let is_placed = self.opened().is_some_and(|it| it.routes.is_placed())
            || formation.is_some_and(|it| it.placement.is_some());
        is_placed.then(|| {
            format!(
                "the cluster uses placement, but `{}` uses the memory engine, which loses its replicas when it restarts; set `storage.engine: rocksdb` on it",
                joining.name
            )
        })
    }

    /// Returns the reason why a node whose release has the level `supported` cannot join this cluster, if any.
    pub(crate) fn why_too_old(&self, supported: u32) -> Option<String> {
        let level = self.feature_level().max(FLOOR);
        (supported < level).then(|| {
            format!("the joining node's release does not support the cluster's feature level {level}; upgrade the node")
        })
    }

    pub(crate) fn options(&self) -> &Options {
        &self.options
    }

    pub(crate) fn clock(&self) -> &Clock {
        &self.clock
    }

    pub(crate) fn identity(&self) -> &IdentityFile {
        &self.identity
    }

    pub(crate) fn sightings(&self) -> &Sightings {
        &self.sightings
    }

    /// Returns this node's member record, as sent to peers.
    pub(crate) fn myself(&self) -> Member {
        let identity = self.identity.record();
        Member {
            id: identity.cluster.map_or(0, |cluster| cluster.node_id),
            name: self.options.name.clone(),
            incarnation: identity.incarnation,
            peer_address: self.options.peer_address.clone(),
            client_address: self.options.client_address.clone(),
            region: self.options.region.clone(),
            zone: self.options.zone.clone(),
            learner_only: self.options.learner_only,
            volatile: self.identity.dir().is_none(),
        }
    }

    pub(crate) fn session(&self) -> u64 {
        self.session
    }

    /// Returns the data directory, or `None` if nothing is persisted.
    pub(crate) fn durable_dir(&self) -> Option<&Path> {
        self.identity.dir()
    }

    pub(crate) fn ask_to_drain(&self) {
        self.drain.cancel();
    }

    pub(crate) async fn asked_to_drain(&self) {
        self.drain.cancelled().await;
    }

    pub(crate) fn begin_to_stop(&self) {
        self.stopping.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Relaxed)
    }

    /// Returns the reason a leader should not choose `replica` as its successor. A leader `insists`
    /// if it was asked to hand over, or must, and has found no willing voter.
    pub(crate) fn why_declining_leadership(
        &self,
        replica: &Replica,
        insists: bool,
    ) -> Option<&'static str> {
        if self.is_stopping() {
            return Some("this node is stopping");
        }
        // The sync time that peers know does not show a stall that is under way.
        let peers = &self.opened()?.peers;
        if is_slower(peers.sync_time(), peers.completed_sync_time()) {
            return Some("this node's disk is not responding");
        }
        // Placement would otherwise return leadership to this node, and stop the shard's writes.
        let has_preference = self.shards() > 1 || !self.options.leader_regions.is_empty();
        (replica.beats().stalled_recently() && (has_preference || !insists))
            .then_some("this node recently failed to replicate as leader")
    }

    pub(crate) fn begin_to_close(&self) {
        self.closing.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_closing(&self) -> bool {
        self.closing.load(Ordering::Relaxed)
    }

    // ---- membership status ----

    pub(crate) fn membership(&self) -> watch::Receiver<Membership> {
        self.membership.subscribe()
    }

    pub(crate) fn set_membership(&self, new: Membership) {
        self.membership.send_if_modified(|membership| {
            let changed = *membership != new;
            let is_retired = matches!(new, Membership::Retired(_));
            self.is_out_of_service.store(is_retired, Ordering::Release);
            *membership = new;
            changed
        });
    }

    /// Marks the node as failed. Its owner watches the status and stops the process.
    pub(crate) fn fail(&self, why: String) {
        tracing::error!("{why}");
        self.set_membership(Membership::Failed(why));
    }

    /// Takes this node out of service: it stops talking to peers and serving data. This is
    /// persisted unless the node is a copy, which is detected again at each start.
    pub(crate) fn retire(&self, standing: Standing, reason: String) {
        if let Some(peers) = self.peers() {
            peers.retire();
        }
        if matches!(*self.membership.borrow(), Membership::Retired(_)) && self.is_retired() {
            return;
        }
        let retired = Retired {
            standing: standing.into(),
            reason: self.with_remedy(standing, &reason),
        };
        if standing != Standing::Copy
            && let Err(error) = self.identity.retire(retired.clone())
        {
            tracing::error!(%error, "cannot record that this node is out of service");
        }
        self.show_retired(retired);
    }

    /// Stops serving data without persisting that: the remaining voters may still need this node.
    pub(crate) fn show_retired(&self, retired: Retired) {
        *self.retired_as.lock() = retired.standing();
        let reason = retired.reason;
        if !matches!(*self.membership.borrow(), Membership::Retired(_)) {
            tracing::error!("this node has stopped serving data: {reason}");
        }
        self.set_membership(Membership::Retired(reason));
    }

    pub(crate) fn is_retired(&self) -> bool {
        self.identity.record().retired.is_some()
    }

    /// Returns the reason this node serves no data, even if its replicas are open.
    #[inline]
    pub(crate) fn why_retired(&self) -> Option<String> {
        if !self.is_out_of_service.load(Ordering::Acquire) {
            return None;
        }
        match &*self.membership.borrow() {
            Membership::Retired(why) => Some(why.clone()),
            _ => None,
        }
    }

    /// Like [`Self::why_retired`], as a problem for a status.
    pub(crate) fn retirement(&self) -> Option<NodeProblem> {
        let why = self.why_retired()?;
        let kind = match *self.retired_as.lock() {
            Standing::Unspecified => ProblemKind::Superseded,
            Standing::Copy => ProblemKind::Copy,
            Standing::LostLog => ProblemKind::LostLog,
            Standing::Removed | Standing::Member => ProblemKind::Removed,
        };
        Some(NodeProblem::new(kind, why))
    }

    pub(crate) fn with_remedy(&self, standing: Standing, reason: &str) -> String {
        let name = &self.options.name;
        match standing {
            Standing::Copy => format!(
                "{reason}. Stop this process; never run a node from a copy of another node's data directory"
            ),
            Standing::LostLog => format!(
                "{reason}. This node does not vote or count toward the quorum. Stop it, remove its data directory, start it again and run `holdfast member replace {name}`"
            ),
            _ if self.durable_dir().is_none() => {
                format!("{reason}. To rejoin as a new member, restart this node")
            }
            _ => format!(
                "{reason}. To rejoin as a new member, stop this node, remove its data directory and start it again"
            ),
        }
    }

    pub(crate) fn progress(&self) -> &StallTracker {
        &self.progress
    }

    pub(crate) fn catch_up(&self) -> &CatchUpTracker {
        &self.catch_up
    }

    pub(crate) fn foreign_nodes(&self) -> &ForeignNodes {
        &self.foreign_nodes
    }

    // ---- replicas ----

    pub(crate) fn opened(&self) -> Option<&OpenReplicas> {
        self.opened.get()
    }

    /// Waits until the node belongs to a cluster.
    pub(crate) async fn until_opened(&self) -> &OpenReplicas {
        let mut membership = self.membership();
        loop {
            if let Some(opened) = self.opened() {
                return opened;
            }
            // This cannot fail, because `self` holds the sender.
            let _ = membership.changed().await;
        }
    }

    /// Sets the replicas. Returns false if they were already set.
    pub(crate) fn open(&self, opened: OpenReplicas) -> bool {
        self.opened.set(opened).is_ok()
    }

    pub(crate) fn peers(&self) -> Option<Arc<Peers>> {
        self.opened().map(|opened| opened.peers.clone())
    }

    /// Returns the replica of shard 0, which every member has.
    pub(crate) fn first(&self) -> Option<&Arc<Replica>> {
        Some(self.opened()?.routes.first())
    }

    pub(crate) fn replica(&self, shard: ShardId) -> Option<Cow<'_, Arc<Replica>>> {
        self.opened()?.replica(shard)
    }

    /// Returns all open replicas. There are none until this node belongs to a cluster.
    pub(crate) fn held(&self) -> HeldReplicas {
        let held = self.opened().map(|opened| opened.routes.held());
        held.unwrap_or_default()
    }

    /// Like `held`, without the replicas that are arriving or withdrawn.
    pub(crate) fn serving(&self) -> HeldReplicas {
        let serving = self.opened().map(|opened| opened.routes.serving());
        serving.unwrap_or_default()
    }

    /// Returns the cluster's shard count, or 0 until this node belongs to one.
    pub(crate) fn shards(&self) -> u32 {
        self.opened().map_or(0, |opened| opened.table.shards())
    }

    /// `None` until the node belongs to a cluster.
    pub(crate) fn cluster_id(&self) -> Option<String> {
        let cluster = self.identity.record().cluster?;
        Some(cluster.cluster_id)
    }
}
