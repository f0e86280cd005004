//! One replica of one shard, and the main API of this crate. Writes are proposed locally or
//! forwarded once to the leader (`write`). Reads wait as their consistency level requires (`read`)
//! and then use the local state (`lookup`). Background work is in `tasks`.

mod admission;
mod api;
mod beat;
mod divergence;
mod forward;
mod install;
mod leader;
mod service;
mod tasks;
mod throttles;

use std::{
    collections::BTreeSet,
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicI32, AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use holdfast_proto::{
    Key, Revision, ShardId,
    peer::{self, Header, ReplyHeader, UpstreamRecord},
    timeline::Millis,
    v1::Role,
};
use openraft::type_config::async_runtime::watch::WatchReceiver;
use tokio::sync::watch;

pub use self::api::{lookup::Inspected, read::ReadRequirement};
use self::{
    admission::quota::QuotaState, forward::Forwarder, leader::outage::OutageTracker,
    service::ServiceState, tasks::Wakeups,
};
pub(crate) use self::{
    api::{evict, open::ReplicaParts, write},
    forward::RemoteWriter,
    leader::RETRY_PAUSE,
    leader::outage::{CUT_OFF_AFTER, LEADER_WAIT_MAX},
    throttles::Throttles,
};
use crate::{
    consensus::{
        RaftHandle,
        election::{campaign::Campaign, timeouts::RaftTimeouts},
        leadership::{Leader, LeaderClock, replication_monitor::ReplicationMonitor},
        log::{LogKept, ShardLog, pins::LogPins},
        majority_hash::MajorityHash,
        proposer::Proposer,
        read_index::{ReadRounds, leader_proof::LeaderProof},
        snapshot,
        types::LogId,
    },
    runtime::{
        clock::{Clock, Deadline},
        events::Events,
        task::{self, Tasks},
    },
    state::{Applied, BarrierCount, Compacted, FeedPosition, InMemory, MemoryUse, Part, State},
    transport::Peers,
};

/// A lower bound on a replica's position. Take it before the lookup, because the response may not
/// reflect entries that are applied later.
#[derive(Debug, Clone, Copy)]
pub struct ReadPosition {
    pub revision: Revision,
    /// The monotonic time at which the replica last had every acknowledged write, or `None` if that
    /// was never confirmed.
    pub current_at: Option<Duration>,
}

impl ReadPosition {
    /// Raises the revision to `version`, for a response that waited for that version.
    pub fn showing(self, version: Revision) -> Self {
        Self {
            revision: self.revision.max(version),
            ..self
        }
    }
}

pub struct Replica {
    shard: ShardId,
    clock: Clock,
    peers: Arc<Peers>,
    state: Arc<State>,
    raft: RaftHandle,
    log: ShardLog,
    leader_clock: Arc<LeaderClock>,
    proposer: Proposer,
    forwarder: Forwarder,
    throttles: Arc<Throttles>,
    proof: Arc<LeaderProof>,
    read_rounds: ReadRounds,
    snapshots: Arc<snapshot::Sender>,
    keep_from: Arc<AtomicU64>,
    pins: LogPins,
    monitor: Arc<ReplicationMonitor>,
    log_kept: LogKept,
    events: Arc<dyn Events>,
    campaign: Arc<Campaign>,
    /// The replica joined and has not caught up with the leader yet.
    must_catch_up: AtomicBool,
    /// The log may lack entries that this node acknowledged, and has not caught up with the leader since.
    log_is_short: Arc<AtomicBool>,
    /// The disk, and not a move, is why the log is short.
    has_lost_entries: AtomicBool,
    service: ServiceState,
    /// The number of snapshot installations in progress.
    installing: AtomicUsize,
    leader: watch::Sender<Option<Leader>>,
    outage: OutageTracker,
    /// The term that this node leads, once it has applied all earlier entries.
    leads: watch::Sender<Option<u64>>,
    /// The cached `Role`, updated whenever Raft reports a change.
    noted_role: AtomicI32,
    /// The last snapshot that was offered is older than the unusable state.
    leader_is_behind: AtomicBool,
    /// On the leader: no majority of the voters has the same state.
    split: AtomicBool,
    agreed: Arc<MajorityHash>,
    /// The leader's latest decision on full disks, made here or received in a heartbeat.
    refuses_values: Arc<AtomicBool>,
    quota: QuotaState,
    wakeups: Wakeups,
    tasks: Tasks,
}

/// Counts a snapshot installation as in progress until dropped.
pub(crate) struct InstallGuard<'r>(&'r AtomicUsize);

impl Drop for InstallGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Replica {
    pub fn shard(&self) -> ShardId {
        self.shard
    }

    /// Returns this node's member ID.
    pub fn node_id(&self) -> u64 {
        self.peers.identity().node_id
    }

    pub(crate) fn state(&self) -> &Arc<State> {
        &self.state
    }

    pub fn applied(&self) -> Applied {
        self.state.applied()
    }

    /// Returns the state hash that the replica maintains, and the one computed from its records.
    #[cfg(holdfast_sim)]
    pub fn state_hashes(&self) -> io::Result<(u64, u64)> {
        self.state.maintained_and_stored_hash()
    }

    /// Returns the feature level that all members support. Nothing newer is proposed.
    pub fn feature_level(&self) -> u32 {
        self.state.applied_record().feature_level
    }

    /// Returns true if all members support `Revalidated` and the rest of its feature level.
    pub fn can_revalidate(&self) -> bool {
        self.feature_level() >= 2
    }

    /// Returns true if all members support barriers.
    pub fn has_barriers(&self) -> bool {
        self.feature_level() >= 3
    }

    /// Returns true if all members support leases.
    pub fn has_leases(&self) -> bool {
        self.feature_level() >= 5
    }

    /// Returns true if all members accept batches of forwarded commands.
    pub(crate) fn takes_many(&self) -> bool {
        self.feature_level() >= 7
    }

    /// Returns true if all members support `Touch`.
    pub fn can_touch(&self) -> bool {
        self.feature_level() >= 7
    }

    /// Returns true if all members support `Txn`, databases and hash tags.
    pub fn can_txn(&self) -> bool {
        self.feature_level() >= 10
    }

    /// Returns a counter that is odd while a transaction on several keys, or a snapshot, becomes
    /// visible. Reads between two calls that return the same even number saw no part of a transaction
    /// without the rest.
    pub fn txn_sequence(&self) -> u64 {
        self.state.txn_sequence.get()
    }

    /// Returns a revision after which every write that the caller has read changed only one key.
    pub fn last_multi_key_write(&self) -> Revision {
        self.state.txn_sequence.revision()
    }

    /// Returns the calls that count against an upstream's rate limit: a node's, or with 0 the cluster's.
    pub fn call_ledger(&self, upstream: &str, node_id: u64) -> peer::CallLedger {
        let applied = self.state.applied_record();
        let mut known = applied.rate_limits.iter();
        let own = known.find(|record| record.upstream == upstream && record.node_id == node_id);
        own.and_then(|record| record.ledger.clone())
            .unwrap_or_default()
    }

    /// Returns an upstream's replicated state, or `None` if nothing restricts calls to it.
    pub fn upstream(&self, name: &str) -> Option<UpstreamRecord> {
        let applied = self.state.applied_record();
        let known = &applied.upstreams;
        known.iter().find(|record| record.name == name).cloned()
    }

    /// Returns the number of retained bulk invalidations and deletes.
    pub fn barrier_count(&self) -> BarrierCount {
        self.state.barrier_count()
    }

    /// Returns and clears the earliest time at which rows may have been added to the due index
    /// behind a reader that scans it in time order.
    pub fn take_due_behind(&self) -> Option<Millis> {
        self.state.take_due_behind()
    }

    pub fn watch_applied(&self) -> watch::Receiver<Applied> {
        self.state.watch_applied()
    }

    /// Returns the revision for session tokens. Taken after a lookup, it covers all that was read.
    pub fn visible(&self) -> Revision {
        self.state.visible()
    }

    /// Returns the part of the change feed that holds the first change after `revision`, or `None`
    /// if there is none yet. Changes in the feed are already visible to reads.
    pub fn changes_after(&self, revision: Revision) -> Result<Option<Arc<Part>>, Compacted> {
        self.state.changes_after(revision)
    }

    /// Watches the position of the change feed.
    pub fn watch_changes(&self) -> watch::Receiver<FeedPosition> {
        self.state.watch_changes()
    }

    /// Returns true if an invalidation or delete by tag at `revision` may have affected the key. An
    /// older entry that is still unchanged rules that out.
    pub fn may_have_changed_by(&self, key: &Key, revision: Revision) -> bool {
        match self.in_memory(key) {
            InMemory::Found(view) => view.changed() >= revision,
            InMemory::Absent | InMemory::Unknown => true,
        }
    }

    /// Returns the number of writes queued for the log.
    pub fn proposals_waiting(&self) -> usize {
        self.proposer.waiting()
    }

    pub fn memory_use(&self) -> MemoryUse {
        self.state.memory_use()
    }

    /// Returns the size of the state on disk, without the log.
    pub fn disk_bytes(&self) -> io::Result<u64> {
        self.state.disk_bytes()
    }

    /// Returns the time against which reads on this replica evaluate expiry.
    pub fn now(&self) -> Millis {
        self.leader_clock.now()
    }

    /// Returns the time for reads, unless it is unknown or waits for a leader that is well behind.
    pub(crate) fn running_time(&self) -> Option<Millis> {
        self.leader_clock.running_time()
    }

    /// Returns the time against which a linearizable read evaluates expiry: the leader's time during
    /// the read's ReadIndex round, or a later one.
    pub fn read_index_time(&self) -> Millis {
        self.leader_clock.read_index_time()
    }

    /// Returns true if the replica is catching up, or has no usable state. It must not serve local reads.
    pub fn must_catch_up(&self) -> bool {
        self.must_catch_up.load(Ordering::Relaxed) || !self.state.is_usable()
    }

    /// Returns true if the log lost acknowledged entries. Until it has caught up, the replica does
    /// not vote, campaign or serve local reads.
    pub fn log_is_short(&self) -> bool {
        self.has_lost_entries.load(Ordering::Relaxed)
    }

    /// Returns true while a received snapshot is replacing the state.
    pub fn is_installing(&self) -> bool {
        self.installing.load(Ordering::Relaxed) > 0
    }

    /// Marks a snapshot installation as in progress until the guard is dropped.
    pub(crate) fn begin_install(&self) -> InstallGuard<'_> {
        self.installing.fetch_add(1, Ordering::Relaxed);
        InstallGuard(&self.installing)
    }

    /// Returns the position that every lookup starting now is guaranteed to reflect.
    pub fn standing(&self) -> ReadPosition {
        ReadPosition {
            revision: self.state.applied().revision,
            current_at: self.current_at(),
        }
    }

    /// Returns the monotonic time at which this replica last had every acknowledged write, if that
    /// was ever confirmed.
    fn current_at(&self) -> Option<Duration> {
        let leads = self.leads().filter(|_| self.noted_role() == Role::Leader);
        self.leader_clock.current_at(leads)
    }

    /// Returns how long ago this replica was last confirmed current.
    pub fn lag(&self) -> Option<Duration> {
        self.current_at().map(|at| self.lag_since(at))
    }

    /// Returns the present staleness of data that was current at `current_at`. It includes later
    /// forward jumps of the wall clock, which may be pauses of the machine.
    pub fn lag_since(&self, current_at: Duration) -> Duration {
        self.clock.age_at_most(current_at)
    }

    /// Returns the current heartbeat and election timeouts.
    pub fn pace(&self) -> RaftTimeouts {
        self.leader_clock.pace()
    }

    pub fn voters(&self) -> Vec<u64> {
        self.raft.voter_ids().collect()
    }

    /// Returns the voters without those that an uncommitted change adds. Until it commits, the old
    /// quorum is needed too, so relying on the new voters could lose one node too many.
    pub fn settled_voters(&self) -> BTreeSet<u64> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let committed = metrics.committed_membership_config.get_joint_config();
        committed.first().cloned().unwrap_or_default()
    }

    /// Returns the voters that a change in progress leads to. The group already needs their quorum.
    pub(crate) fn next_voters(&self) -> Option<BTreeSet<u64>> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let settled = metrics
            .committed_membership_config
            .get_joint_config()
            .first();
        let latest = metrics.membership_config.get_joint_config().last();
        latest.filter(|_| latest != settled).cloned()
    }

    pub fn learners(&self) -> Vec<u64> {
        self.raft.learner_ids().collect()
    }

    /// Finds a member of the Raft group by name, even if it is no longer in the roster.
    pub(crate) fn node_named(&self, name: &str) -> Option<u64> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics
            .membership_config
            .nodes()
            .find(|(_, member)| member.name == name)
            .map(|(&id, _)| id)
    }

    /// Returns how far log time is ahead of the voters' clocks, or on a follower, of its own.
    pub fn log_time_ahead_ms(&self) -> i64 {
        if self.leads().is_some() {
            return self.leader_clock.log_time_ahead_ms();
        }
        let ahead = i128::from(self.now()) - i128::from(self.clock.wall_ms());
        i64::try_from(ahead).unwrap_or(i64::MAX)
    }

    /// Returns true if this leader's own wall clock is skewed.
    pub fn clock_is_skewed(&self) -> bool {
        self.leader_clock.is_skewed()
    }

    /// Returns the index of the last entry in the log, whether or not it is applied.
    pub fn log_last_index(&self) -> u64 {
        self.log.last_index()
    }

    /// Returns the highest index that the log ever reached, counting applied and lost entries.
    pub(crate) fn highest_log_index(&self) -> u64 {
        let lost = if self.log_is_short() {
            self.log.lost_acknowledged().ok().flatten()
        } else {
            None
        };
        let last = self.log_last_index().max(self.applied().index);
        lost.map_or(last, |lost| lost.acknowledged.max(last))
    }

    /// On the leader, allows a follower to return with a shorter log. Otherwise openraft would keep
    /// its old match index for ever.
    pub(crate) async fn allow_log_revert(&self, follower: u64) {
        if self.raft.is_leader() {
            let allowed = self.raft.trigger().allow_next_revert(&follower, true).await;
            if let Ok(Err(error)) = allowed {
                tracing::debug!(%error, follower, "replication to the member has not started yet");
            }
        }
    }

    pub(crate) fn changes_voters(&self) -> bool {
        self.raft
            .metrics()
            .borrow_watched()
            .membership_config
            .get_joint_config()
            .len()
            > 1
    }

    #[cfg(test)]
    pub(crate) fn peers_identity(&self) -> &crate::transport::Identity {
        self.peers.identity()
    }

    /// Returns the deadline `timeout` from now on this replica's clock.
    pub fn deadline(&self, timeout: Duration) -> Deadline {
        self.clock.deadline(timeout)
    }

    pub(crate) fn monotonic(&self) -> Duration {
        self.clock.monotonic()
    }

    // ---- peer RPCs ----

    pub(crate) fn raft(&self) -> &RaftHandle {
        &self.raft
    }

    /// Returns the header for a request to a peer about this shard.
    pub fn header(&self, to: u64) -> Header {
        self.peers.header(to, self.shard)
    }

    /// Returns the header for a response to a peer about this shard.
    pub fn reply(&self) -> ReplyHeader {
        ReplyHeader {
            mark: Some(self.leader_clock.mark()),
            diverged: !self.state.is_usable(),
            ..self.peers.reply(self.reported_state())
        }
    }

    /// Returns the state whose position peers are told. A discarded one reports as diverged at index 0,
    /// by which the leader recognizes it.
    fn reported_state(&self) -> Option<&State> {
        (!self.is_discarded()).then_some(&*self.state)
    }

    pub(crate) fn campaign(&self) -> &Campaign {
        &self.campaign
    }

    /// On the leader, returns each member's match index, or 0 if it has none.
    pub(crate) fn matched(&self) -> Vec<(u64, u64)> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let replication = metrics.replication.as_ref();
        let index = |matched: &Option<LogId>| matched.as_ref().map_or(0, |id| id.index());
        replication.map_or_else(Vec::new, |all| {
            all.iter()
                .map(|(&id, matched)| (id, index(matched)))
                .collect()
        })
    }

    /// On the leader, returns the highest committed index that each member has acknowledged.
    pub(crate) fn acknowledged(&self) -> Vec<(u64, u64)> {
        let committed = self.applied().index;
        let mut acknowledged = self.matched();
        for (_, index) in &mut acknowledged {
            *index = committed.min(*index);
        }
        acknowledged.retain(|&(_, index)| index > 0);
        acknowledged
    }

    /// Records the acknowledged positions that the leader sent.
    pub(crate) fn note_acknowledged(&self, header: Option<&Header>) {
        if let Some(header) = header {
            self.peers.acknowledged().note(&header.acknowledged);
        }
    }

    /// Returns the members of the latest membership in the log, committed or not.
    #[cfg(test)]
    pub(crate) fn members(&self) -> Vec<peer::Member> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let nodes = metrics.membership_config.nodes();
        nodes.map(|(_, member)| member.clone()).collect()
    }

    /// Returns the members of the committed membership, then those of the latest one. A member whose
    /// removal is not committed may still be needed to replicate that change or to elect a leader.
    pub(crate) fn participants(&self) -> Vec<peer::Member> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let committed = metrics.committed_membership_config.nodes();
        let nodes = committed.chain(metrics.membership_config.nodes());
        nodes.map(|(_, member)| member.clone()).collect()
    }

    /// Returns true if the group is known to no longer need this member.
    pub(crate) fn has_released(&self, id: u64) -> bool {
        let participants = self.participants();
        !participants.is_empty() && participants.iter().all(|member| member.id != id)
    }

    /// Returns whether this replica recently lost leadership because it could not replicate.
    pub(crate) fn stalled_recently(&self) -> bool {
        self.monitor.stalled_recently(self.clock.monotonic())
    }

    pub(crate) fn record_append(&self, vote: Option<&peer::Vote>, header: Option<&Header>) {
        self.leader_clock.hear(vote, header);
    }

    /// Resolves with the reason when this replica fails.
    pub(crate) async fn died(&self) -> String {
        let raft_stopped = async {
            // This channel closes with openraft's core, and unlike the others is quiet during writes.
            let mut server = self.raft.server_metrics();
            while server.changed().await.is_ok() {}
            let state = self.raft.metrics().borrow_watched().running_state.clone();
            match state {
                Err(fatal) => fatal.to_string(),
                Ok(()) => "the Raft core panicked".to_owned(),
            }
        };
        tokio::select! {
            why = raft_stopped => why,
            why = self.tasks.failed() => why,
        }
    }

    /// Returns the task set that stops with this replica.
    pub(crate) fn tasks(&self) -> &Tasks {
        &self.tasks
    }

    // ---- stopping ----

    async fn stop(&self) {
        // Unblock a paused apply, so that it can exit.
        self.state.hold(false);
        self.tasks.stop().await;
        if let Err(error) = self.raft.shutdown().await {
            tracing::warn!(%error, "the replica did not stop cleanly");
        }
    }

    pub(crate) async fn close(&self) -> io::Result<()> {
        self.stop().await;
        let state = self.state.clone();
        let flushed = task::blocking_io(move || {
            let flushed = state.flush();
            state.close();
            flushed
        });
        flushed.await.map(|_| ())
    }
}
