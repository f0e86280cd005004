//! A node's replicas, with their shared log and the node's cluster membership. This
//! is the crate's composition root: the server opens one [`Replicas`], serves its services on the
//! peer listener and starts it.

pub mod harness;
#[cfg(holdfast_sim)]
mod inspection;
mod recovery;
mod shards;

use std::{
    io,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use futures::Stream;
use holdfast_proto::{
    ShardId, Slot, SlotRule, SlotTable,
    limits::PEER_MESSAGE_BYTES_MAX,
    peer::{
        ClusterRecord, IdentityRecord, membership_service_server::MembershipServiceServer,
        replica_service_server::ReplicaServiceServer,
    },
    v1,
};
use tokio::sync::watch;

use crate::{
    backup::{self, BackupServer, ImagePart, SaveError, SnapshotExport, rejoin},
    cluster::{
        bootstrap::Bootstrap,
        concurrent::concurrently,
        foreign, heartbeats, host,
        identity::{IdentityError, IdentityFile},
        leaders::LeaderBalancer,
        local::{LocalNode, Membership, Options},
        membership::{self, ChangeCoordinator, HelloExchange, MemberChange},
        membership_server::MembershipServer,
        placement::{self, MoveController, ReplicaKeeper},
        replica_server::ReplicaServer,
        reports::health,
        succession::rivals,
        tasks::NodeMaintenance,
    },
    consensus::{log::SharedLog, snapshot},
    error::{ChangeError, invalid_data},
    replica::ReplicaParts,
    runtime::{
        clock::{Clock, Deadline},
        events::Events,
        task::{DUTY, Tasks, every},
    },
    state::SharedBudgets,
    storage::{DAMAGE_REMEDY, MemoryBudget, Stores, copies::SNAPSHOTS_DIR, space::DiskSpace},
    transport::{Identity, Peers, feature_limit::MaxFeatureLevel},
};

/// How often a node that is out of service checks whether it may rejoin.
const REJOIN_POLL_EVERY: Duration = Duration::from_millis(250);

#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error("cannot open the node's storage: {0}")]
    Storage(#[from] io::Error),
}

pub struct Replicas {
    local: Arc<LocalNode>,
    bootstrap: Arc<Bootstrap>,
    changes: Arc<ChangeCoordinator>,
    contact: Arc<HelloExchange>,
    balancer: Arc<LeaderBalancer>,
    maintenance: Arc<NodeMaintenance>,
    events: Arc<dyn Events>,
    stores: Stores,
    budgets: Arc<SharedBudgets>,
    log: SharedLog,
    snapshots: Arc<snapshot::Sender>,
    backups: Arc<BackupServer>,
    tasks: Tasks,
}

impl Replicas {
    /// Opens the data on disk. Does not contact any peer yet.
    pub async fn open(
        options: Options,
        stores: Stores,
        clock: Clock,
        events: Arc<dyn Events>,
    ) -> Result<Arc<Self>, OpenError> {
        let durable = stores.is_durable().then_some(options.data_dir.as_path());
        if let Some(dir) = durable {
            rejoin::set_aside_if_due(dir, &options.name)?;
        }
        let identity = IdentityFile::open(durable, &options.name)?;
        if let Some(dir) = durable {
            backup::finish(dir)?;
        }
        let space = Arc::new(DiskSpace::open(durable, options.disk_bytes_max)?);
        let log = SharedLog::open(
            stores.open_log()?,
            clock.clone(),
            events.clone(),
            stores.memory_budget().log_tail,
        );
        let scratch = match durable {
            Some(dir) => dir.join(SNAPSHOTS_DIR),
            None => std::env::temp_dir().join(format!(
                "holdfast-{}-{:x}",
                options.name,
                identity.incarnation()
            )),
        };
        let snapshots = Arc::new(snapshot::Sender::new(
            stores.clone(),
            scratch,
            events.clone(),
            space.clone(),
        )?);
        let tasks = Tasks::new(events.clone());
        let local = Arc::new(LocalNode::new(options, clock, identity));
        let balancer = Arc::new(LeaderBalancer::new(local.clone()));
        let replicas = Arc::new(Self {
            bootstrap: Arc::new(Bootstrap::new(local.clone())),
            changes: Arc::new(ChangeCoordinator::new(local.clone(), balancer.clone())),
            contact: Arc::new(HelloExchange::new(local.clone())),
            balancer,
            maintenance: Arc::new(NodeMaintenance::new(
                local.clone(),
                log.clone(),
                space.clone(),
            )),
            budgets: Arc::new(SharedBudgets::new(&stores.memory_budget())),
            backups: Arc::new(BackupServer::new(local.clone(), space, tasks.clone())),
            local,
            events,
            stores,
            log,
            snapshots,
            tasks,
        });
        let record = replicas.local.identity().record();
        match (record.retired, record.cluster) {
            (Some(retired), _) => replicas.local.show_retired(retired),
            (None, Some(cluster)) => replicas.enter(cluster).await?,
            (None, None) => {}
        }
        Ok(replicas)
    }

    /// Returns the Raft service for the peer listener.
    pub fn replica_service(&self) -> ReplicaServiceServer<ReplicaServer> {
        ReplicaServiceServer::new(ReplicaServer::new(self.local.clone()))
            .max_decoding_message_size(PEER_MESSAGE_BYTES_MAX)
            .max_encoding_message_size(PEER_MESSAGE_BYTES_MAX)
    }

    pub fn membership_service(&self) -> MembershipServiceServer<MembershipServer> {
        MembershipServiceServer::new(MembershipServer {
            local: self.local.clone(),
            bootstrap: self.bootstrap.clone(),
            changes: self.changes.clone(),
            contact: self.contact.clone(),
        })
    }

    /// Starts the background tasks, and bootstraps or joins a cluster if necessary. Call it once
    /// the peer listener is open.
    pub fn start(self: &Arc<Self>) {
        self.duty("form or join", self, |this| async move {
            if let Err(error) = this.form_or_join().await {
                this.local
                    .fail(format!("cannot form or join a cluster: {error}"));
            }
        });
        self.duty("watch failures", self, Self::watch_failures);
        self.duty("heartbeats", &self.local, heartbeats::run);
        let node = &self.maintenance;
        self.duty(
            "guard against stalls",
            node,
            NodeMaintenance::guard_against_stalls,
        );
        self.duty("measure the disk", node, NodeMaintenance::measure_disk);
        self.duty("count holders", node, NodeMaintenance::count_holders);
        self.duty("keep space", node, NodeMaintenance::keep_space);
        self.duty("maintain membership", node, NodeMaintenance::maintain);
        self.duty("compare the clock", node, NodeMaintenance::compare_clock);
        self.duty("watch groups", node, NodeMaintenance::watch_groups);
        self.duty("await the leader", node, NodeMaintenance::await_leader);
        self.duty("withdraw", node, NodeMaintenance::withdraw_while_stuck);
        self.duty(
            "notify former members",
            node,
            NodeMaintenance::notify_former_members,
        );
        self.duty("place leaders", &self.balancer, LeaderBalancer::keep);
        self.duty("keep routes", self, |this| async move {
            let opened = this.local.until_opened().await;
            opened.routes.maintain(&this.tasks).await;
        });
        self.duty("plan moves", self, |this| {
            let changes = this.changes.clone();
            MoveController::run(this.local.clone(), move |member| {
                changes.clone().remove_emptied(member)
            })
        });
        self.duty("finish the restore", &self.local, backup::finish_restore);
        self.duty("expire transfers", &self.backups, BackupServer::expire);
        self.duty("drive groups", &self.local, membership::drive_all);
        let keeper = ReplicaKeeper::run(self.local.clone(), self.tasks.stopping().clone());
        self.tasks.spawn_apart("keep replicas", keeper);
        let contact = &self.contact;
        self.duty("greet members", contact, HelloExchange::greet);
        self.duty("search members", contact, HelloExchange::search);
        self.duty("probe discovery", &self.local, foreign::probe_discovery);
        self.duty(
            "look up newcomers",
            contact,
            HelloExchange::look_up_newcomers,
        );
        self.duty(
            "note acknowledged",
            contact,
            HelloExchange::note_acknowledged,
        );
        self.duty(
            "write acknowledged",
            contact,
            HelloExchange::write_acknowledged,
        );
    }

    /// Spawns a task that runs until the node closes.
    fn duty<T, F>(
        &self,
        name: &'static str,
        owner: &Arc<T>,
        run: impl Fn(Arc<T>) -> F + Send + 'static,
    ) where
        T: Send + Sync + 'static,
        F: Future<Output = ()> + Send + 'static,
    {
        let owner = owner.clone();
        let span = tracing::info_span!(target: DUTY, parent: None, "node.duty", duty = name);
        self.tasks.duty(name, span, move || run(owner.clone()));
    }

    // ---- accessors ----

    pub fn membership(&self) -> watch::Receiver<Membership> {
        self.local.membership()
    }

    pub fn options(&self) -> &Options {
        self.local.options()
    }

    /// Returns the target number of voters in effect. It starts as [`Options::expect`].
    pub fn expected_voters(&self) -> u32 {
        self.local.expected_voters()
    }

    /// Replaces [`Options::expect`] and [`Options::discover`]. A lower `expect` demotes no voter.
    pub fn set_discovery(&self, expect: u32, discover: Vec<String>) {
        self.bootstrap.reload(expect, discover);
    }

    /// Limits the cluster's feature level, which never falls. Call it before the peer listener is served and
    /// the tasks run, and again when the limit changes.
    pub fn set_max_feature_level(&self, limit: MaxFeatureLevel) {
        self.local.feature_limit().set(limit);
        self.maintenance.note_groups_changed();
    }

    /// Returns whether the storage engine keeps data across a restart.
    pub fn is_durable(&self) -> bool {
        self.stores.is_durable()
    }

    /// Returns the disk quota in effect. It starts as [`Options::disk_bytes_max`].
    pub fn disk_quota(&self) -> u64 {
        self.maintenance.space().max_bytes()
    }

    /// Changes the disk quota. Admission, eviction and the log's share follow within a second. The
    /// engine keeps the buffer and file sizes that it was opened with.
    pub fn set_disk_quota(&self, bytes: u64) {
        self.maintenance.space().set_max_bytes(bytes);
    }

    /// Returns the node's memory budgets.
    pub fn memory_budget(&self) -> MemoryBudget {
        self.stores.memory_budget()
    }

    /// Returns the bytes in use of the budgets that this crate enforces, under the names of
    /// [`MemoryBudget::by_name`].
    pub fn memory_used(&self) -> [(&'static str, usize); 6] {
        let held = self.held();
        let values = held.iter().map(|replica| replica.memory_use().bytes);
        [
            ("values", values.sum::<u64>() as usize),
            ("block_cache", self.stores.block_cache_bytes()),
            ("write_buffers", self.stores.write_buffer_bytes()),
            ("write_behind", self.stores.write_behind_bytes()),
            ("log_tail", self.log.tail_bytes()),
            ("watch_history", self.budgets.history_bytes()),
        ]
    }

    pub fn clock(&self) -> &Clock {
        self.local.clock()
    }

    pub fn peers(&self) -> Option<Arc<Peers>> {
        self.local.peers()
    }

    pub fn borrowed_peers(&self) -> Option<&Arc<Peers>> {
        self.local.opened().map(|opened| &opened.peers)
    }

    /// Returns the reason this node is out of service, even if its replicas are open: it was
    /// removed, is a copy, lost acknowledged log entries, or was superseded by a recovery. In the
    /// last case, the text starts with `superseded by epoch `.
    pub fn why_retired(&self) -> Option<String> {
        self.local.why_retired()
    }

    /// Like [`Self::why_retired`], as a problem for a status.
    pub fn retirement(&self) -> Option<v1::NodeProblem> {
        self.local.retirement()
    }

    /// Returns the reason this starting node should get no traffic yet: its data is below the lowest
    /// feature level, or the cluster may have a leader that has not reached it. Once `None` for a member, it stays `None`.
    pub fn why_awaiting_leader(&self) -> Option<String> {
        self.maintenance.why_awaiting_leader()
    }

    /// Returns why this node's replica of `shard` cannot catch up with the leader that it hears.
    pub fn why_stuck(&self, shard: ShardId) -> Option<String> {
        self.local.catch_up().cause(shard)
    }

    /// Returns true if this node is a new member whose first copy of the data advances.
    pub fn is_joining(&self) -> bool {
        health::is_joining(&self.local)
    }

    /// Returns true if a snapshot has been replacing the state of `shard` for more than a moment.
    pub fn is_installing_slowly(&self, shard: ShardId) -> bool {
        self.local.catch_up().is_installing_slowly(shard)
    }

    /// Returns the reason this node should get no traffic while another has newer data: one of its
    /// replicas cannot catch up, and a member that can take its clients is not in that situation.
    pub fn why_withdrawn(&self) -> Option<String> {
        self.maintenance.why_withdrawn()
    }

    /// Sets the policy hash that this node reports in the cluster status.
    pub fn set_policy_hash(&self, hash: u64) {
        self.local.policy_hash().store(hash, Ordering::Relaxed);
    }

    /// Returns true while this node is in contact with another cluster that was recovered from the
    /// same cluster as its own.
    pub fn has_rival_successor(&self) -> bool {
        !rivals::current(&self.local).is_empty()
    }

    /// Returns the number of unrelated clusters with which this node is in contact.
    pub fn foreign_clusters(&self) -> usize {
        let now = self.local.clock().monotonic();
        self.local.foreign_nodes().clusters(now).len()
    }

    /// Sets the time without a leader after which the status reports this node in failover mode.
    pub fn set_failover_after(&self, after: Option<Duration>) {
        *self.local.failover_after().lock() = after;
    }

    /// Adds the problems that `list` returns to this node's status, without making it unhealthy.
    /// `list` runs for each status and must not block. Only the first call has an effect.
    pub fn report_problems(&self, list: impl Fn() -> Vec<v1::NodeProblem> + Send + Sync + 'static) {
        self.local.conditions().get_or_init(|| Box::new(list));
    }

    /// Sets the slot rule with which this node forms a cluster. Call it before the peer listener is
    /// served. A cluster that exists keeps its own rule.
    pub fn configure_slot_rule(&self, rule: SlotRule) {
        self.local.configure_slot_rule(rule);
        self.report_ignored_slot_rule();
    }

    /// Returns the shard that owns the keys with this `xxh3_64` hash. Returns `None` if the node is
    /// not a member, or if hash tags make the hash insufficient.
    pub fn shard_of_hash(&self, hash: u64) -> Option<ShardId> {
        let table = &self.local.opened()?.table;
        let is_known = table.shards() == 1 || !table.rule().uses_hash_tags();
        is_known.then(|| table.shard_of_hash(hash))
    }

    /// Returns the cluster's slot rule, or `None` until this node belongs to a cluster.
    pub fn slot_rule(&self) -> Option<SlotRule> {
        self.local.slot_rule()
    }

    /// Returns the cluster's slot table, or `None` until this node belongs to a cluster.
    pub fn slot_table(&self) -> Option<&SlotTable> {
        Some(&self.local.opened()?.table)
    }

    /// Returns the shards that store keys, which are none until this node belongs to a cluster.
    pub fn data_shards(&self) -> std::ops::Range<ShardId> {
        self.slot_table().map_or(0..0, SlotTable::data_shards)
    }

    /// Returns a key's slot, or `None` until this node belongs to a cluster.
    pub fn slot_of(&self, key: &[u8]) -> Option<Slot> {
        Some(self.local.slot_rule()?.slot_of(key))
    }

    /// Returns whether one transaction may use all of `keys`. A node without a cluster refuses no
    /// keys here, because it refuses the whole request as not ready.
    pub fn can_combine<'a>(&self, keys: impl IntoIterator<Item = &'a [u8]>) -> bool {
        let opened = self.local.opened();
        opened.is_none_or(|opened| opened.table.can_combine(keys))
    }

    #[cfg(all(test, feature = "rocksdb"))]
    pub(crate) fn local(&self) -> Arc<LocalNode> {
        self.local.clone()
    }

    // ---- operator commands, on any node ----

    /// Streams a backup image of every shard. With placement, other nodes supply those that this one lacks.
    pub fn save_snapshot(
        &self,
    ) -> Result<impl Stream<Item = Result<ImagePart, SaveError>> + Send + use<>, SaveError> {
        Ok(SnapshotExport::new(self.local.clone())?.start(&self.tasks))
    }

    /// Admits the node `name` at `peer_address` as a learner, and returns its ID.
    pub async fn add_member(&self, name: &str, peer_address: &str) -> Result<u64, ChangeError> {
        self.changes.add(name, peer_address).await
    }

    pub async fn promote(&self, name: &str) -> Result<(), ChangeError> {
        let change = MemberChange::Promote(name.into());
        self.changes.run(0, change).await.map(|_| ())
    }

    /// Removes the member `name`. If `id` is given, the member must have that ID. With placement, a
    /// member that responds first gives up its replicas: repeat the call while it is unfinished.
    pub async fn remove(&self, name: &str, id: Option<u64>) -> Result<(), ChangeError> {
        self.remove_member(name.into(), id, false).await
    }

    /// Like [`remove`](Self::remove), but at once, even if a shard other than shard 0 loses its quorum.
    pub async fn remove_forcibly(&self, name: &str, id: Option<u64>) -> Result<(), ChangeError> {
        self.remove_member(name.into(), id, true).await
    }

    async fn remove_member(
        &self,
        name: String,
        id: Option<u64>,
        is_forced: bool,
    ) -> Result<(), ChangeError> {
        let change = MemberChange::Remove {
            name,
            id,
            is_forced,
        };
        self.changes.run(0, change).await.map(|_| ())
    }

    /// Enables or changes placement, and returns the plan. The moves follow in the background.
    pub async fn set_placement(
        &self,
        request: v1::SetPlacementRequest,
    ) -> Result<v1::SetPlacementResponse, ChangeError> {
        placement::request::check_supported(&self.local, &request)?;
        let changed = self
            .changes
            .run(0, MemberChange::SetPlacement(request))
            .await?;
        Ok(changed.placement.unwrap_or_default())
    }

    /// Transfers the leadership of every shard to the voter `to` or, if that is empty, to the most
    /// up-to-date voter, and suspends leader balancing. Returns the name of shard 0's new leader.
    pub async fn transfer_leader(&self, to: &str) -> Result<String, ChangeError> {
        self.changes.transfer_leader(to).await
    }

    /// Asks the node `name` to stop, or this node if `name` is empty. The node's owner waits for
    /// [`asked_to_drain`](Self::asked_to_drain).
    pub async fn drain(&self, name: &str, deadline: &Deadline) -> Result<(), ChangeError> {
        self.changes.drain(name, deadline).await
    }

    /// Resolves when an operator asks this node to stop.
    pub async fn asked_to_drain(&self) {
        self.local.asked_to_drain().await;
    }

    pub async fn status(&self) -> v1::StatusResponse {
        membership::status(&self.local).await
    }

    /// Returns the members for client discovery. Empty unless this node is an active member.
    pub fn members(&self) -> Vec<v1::Member> {
        membership::members(&self.local)
    }

    // ---- joining a cluster ----

    /// Resolves when this node is superseded and may join the successor. The node's owner then
    /// closes it and opens it again, which sets its data aside.
    pub async fn ready_to_rejoin(&self) {
        let mut membership = self.membership();
        let _ = membership
            .wait_for(|membership| matches!(membership, Membership::Retired(_)))
            .await;
        let mut every = every(REJOIN_POLL_EVERY);
        while !rejoin::is_due(self.local.durable_dir(), &self.local.identity().record()) {
            every.tick().await;
        }
    }

    async fn form_or_join(&self) -> io::Result<()> {
        match self.local.opened() {
            Some(_) => Ok(()),
            None if self.local.is_retired() => Ok(()),
            None => self.enter(self.bootstrap.run().await?).await,
        }
    }

    /// Opens this node's replicas and becomes a member.
    async fn enter(&self, cluster: ClusterRecord) -> io::Result<()> {
        let record = self.local.identity().record();
        // Checked before the log is claimed, or the next start would accept the empty log.
        if self.log.is_unused()? && self.stores.has_state(0)? {
            return Err(invalid_data(format!(
                "the data directory has a state but an empty log, so acknowledged entries are lost. {DAMAGE_REMEDY}"
            )));
        }
        self.log.claim(&cluster.cluster_id, cluster.node_id).await?;
        self.log.measure().await?;
        let formation = record.accepted.as_ref().filter(|_| cluster.founder);
        let parts = ReplicaParts {
            shard: 0,
            clock: self.local.clock().clone(),
            stores: self.stores.clone(),
            log: self.log.clone(),
            peers: self.open_peers(&record, &cluster)?,
            pace: Arc::default(),
            throttles: Arc::default(),
            scheduler: Arc::default(),
            snapshots: self.snapshots.clone(),
            events: self.events.clone(),
            memory_bytes_max: self.local.options().memory_bytes_max,
            budgets: self.budgets.clone(),
            log_kept: self.local.options().log_kept,
            must_catch_up: !cluster.founder && !cluster.caught_up,
            is_arriving: false,
        };
        let slot_rule = cluster.slot_rule();
        let table = SlotTable::new(cluster.shards, slot_rule);
        let joined_with = cluster.roster.as_ref().and_then(|it| it.placement.as_ref());
        let opened = host::open_all(parts, table, formation, joined_with).await?;
        tracing::info!(
            cluster = cluster.cluster_id,
            node_id = cluster.node_id,
            shards = cluster.shards,
            slot_rule = slot_rule.name(),
            "this node is a cluster member"
        );
        if !self.local.open(opened) {
            return Err(io::Error::other("this node already belongs to a cluster"));
        }
        if let Some(formation) = formation {
            self.balancer.stagger_first_elections(&formation.members);
        }
        self.local.set_membership(Membership::Member);
        self.report_ignored_slot_rule();
        Ok(())
    }

    /// Creates the links to the other members, with all that the node has stored about them.
    fn open_peers(
        &self,
        record: &IdentityRecord,
        cluster: &ClusterRecord,
    ) -> io::Result<Arc<Peers>> {
        let identity = Identity {
            cluster_id: cluster.cluster_id.clone(),
            epoch: cluster.epoch,
            node_id: cluster.node_id,
            incarnation: record.incarnation,
            session: self.local.session(),
        };
        let peers = Arc::new(Peers::new(
            self.local.clock().clone(),
            identity,
            self.events.clone(),
            self.local.options().peer_links.clone(),
            self.local.feature_limit().clone(),
        ));
        let founders = record.accepted.iter();
        peers
            .roster()
            .begin_with(founders.flat_map(|formation| formation.members.clone()));
        if let Some(roster) = &cluster.roster {
            peers.roster().learn(roster);
        }
        if let Some(dir) = self.local.durable_dir() {
            peers.acknowledged().read(dir)?;
            peers.time_estimate().load(dir);
        }
        Ok(peers)
    }

    fn report_ignored_slot_rule(&self) {
        let configured = self.local.configured_slot_rule();
        if let Some(actual) = self.local.slot_rule()
            && ![actual, SlotRule::default()].contains(&configured)
        {
            tracing::warn!(
                "`cluster.slot_rule: {}` has no effect, because the cluster was formed with `{}`; to change the rule, convert a snapshot with `holdfastd reshard` and restore it",
                configured.name(),
                actual.name()
            );
        }
    }

    /// Fails the node when the log or a replica fails, since its responses can no longer be trusted.
    async fn watch_failures(self: Arc<Self>) {
        let mut log_failed = self.log.failed();
        let mut membership = self.membership();
        let log = async {
            match log_failed.wait_for(Option::is_some).await {
                Ok(why) => format!(
                    "the log cannot be written: {}",
                    why.clone().unwrap_or_default()
                ),
                Err(_) => "the log is closed".into(),
            }
        };
        let replicas = self.for_each_replica(|replica| {
            let local = &self.local;
            async move {
                let why = replica.failed().await;
                if !replica.service().is_closed() {
                    local.fail(format!(
                        "the replica of shard {} stopped: {why}",
                        replica.shard()
                    ));
                }
            }
        });
        tokio::select! {
            why = log => self.local.fail(why),
            () = replicas => {}
            // Only the first cause is reported.
            _ = membership.wait_for(|it| matches!(it, Membership::Failed(_))) => {}
        }
    }

    // ---- stopping ----

    /// Makes this node decline leadership transfers from now on. Call it when shutdown begins.
    pub fn decline_leadership(&self) {
        self.local.begin_to_stop();
    }

    /// Transfers leadership to other voters, and declines it from now on. Call it before the
    /// listeners close.
    pub async fn hand_over(&self) {
        self.decline_leadership();
        self.balancer.hand_over_all().await;
    }

    /// Stops and flushes the replicas. The node sends nothing to peers afterwards.
    pub async fn close(&self) {
        self.local.begin_to_close();
        self.stores.stop_waiting();
        self.tasks.stop().await;
        self.maintenance.released_stores().await;
        // Otherwise each message that reaches a closed replica would be logged as an error.
        if let Some(peers) = self.local.peers() {
            peers.retire();
        }
        let held = self.held();
        let closing = held.iter().map(|replica| async move {
            if let Err(error) = replica.close().await {
                tracing::error!(%error, shard = replica.shard(), "closing a replica failed");
            }
        });
        concurrently(closing).await;
        self.log.close().await;
        self.local.identity().release();
    }
}
