//! [`Replica`]. Only the files of this folder see its fields. Writes are proposed locally or forwarded
//! once to the leader (`write`). Reads wait as their consistency level requires (`read`) and then use
//! the local state (`lookup`).

pub(crate) mod evict;
pub(super) mod lookup;
pub(super) mod open;
pub(super) mod read;
pub(crate) mod write;

use std::{collections::BTreeSet, io, sync::Arc, time::Duration};

use holdfast_proto::{
    Key, Revision, ShardId,
    feature_level::FLOOR,
    peer::{self, Header, ReplyHeader, UpstreamRecord},
    timeline::Millis,
    v1::Role,
};
use tokio::sync::watch;

use super::{
    LEADER_WAIT_MAX, RETRY_PAUSE, TaskScheduler, Throttles,
    admission::{LocalProposer, quota::QuotaGate},
    beat::ShardBeats,
    divergence::DivergenceCheck,
    forward::Forwarder,
    group::RaftGroup,
    install::IncomingSnapshots,
    leader::Leadership,
    service::ServiceState,
    tasks::{purge::LogPurger, scheduler::ReplicaTasks},
};
use crate::{
    consensus::{
        RaftHandle,
        election::campaign::Campaign,
        leadership::{Leader, LeaderClock},
        log::ShardLog,
        read_index::{ReadRounds, leader_proof::LeaderProof},
        timeouts::RaftTimeouts,
        types::log_id_to,
    },
    runtime::{
        clock::{Clock, Deadline},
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

/// One replica of one shard.
pub struct Replica {
    shard: ShardId,
    clock: Clock,
    peers: Arc<Peers>,
    state: Arc<State>,
    log: ShardLog,
    group: Arc<RaftGroup>,
    leader_clock: Arc<LeaderClock>,
    leadership: Arc<Leadership>,
    campaign: Arc<Campaign>,
    service: Arc<ServiceState>,
    quotas: Arc<QuotaGate>,
    proposer: Arc<LocalProposer>,
    forwarder: Forwarder,
    throttles: Arc<Throttles>,
    scheduler: Arc<TaskScheduler>,
    proof: Arc<LeaderProof>,
    read_rounds: ReadRounds,
    snapshots: IncomingSnapshots,
    background: Arc<ReplicaTasks>,
    tasks: Tasks,
}

impl Replica {
    pub fn shard(&self) -> ShardId {
        self.shard
    }

    /// Returns this node's member ID.
    pub fn node_id(&self) -> u64 {
        self.peers.identity().node_id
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
        self.state.feature_level()
    }

    /// Returns true while the data is below the lowest feature level, and so takes no writes. The level
    /// of a replica that is catching up says nothing about its shard.
    pub(crate) fn awaits_floor(&self) -> bool {
        self.feature_level() < FLOOR && !self.must_catch_up()
    }

    pub(crate) fn why_awaiting_floor(&self) -> Option<String> {
        if !self.awaits_floor() {
            return None;
        }
        let remedy = if self.peers.feature_limit().allows_floor(&self.state) {
            "it rises once a quorum runs this release, or once all members run 0.1.4 without a lower `cluster.max_feature_level`"
        } else {
            "the file of `cluster.max_feature_level` is missing or empty, so write `none` to it, which rules out a rollback to before 0.1.3"
        };
        let (shard, level) = (self.shard, self.feature_level());
        Some(format!(
            "shard {shard} is at feature level {level}, and takes no writes below {FLOOR}; {remedy}"
        ))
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
        self.service.must_catch_up() || !self.state.is_usable()
    }

    /// Returns true if the log lost acknowledged entries. Until it has caught up, the replica does
    /// not vote, campaign or serve local reads.
    pub fn log_is_short(&self) -> bool {
        self.service.has_lost_entries()
    }

    /// Returns true if this node's requests for the shard go to this replica.
    #[inline]
    pub fn is_in_service(&self) -> bool {
        self.service.is_in_service()
    }

    /// Returns true if a move created this replica, and it has not caught up yet. It does not vote,
    /// campaign or serve.
    pub fn is_arriving(&self) -> bool {
        self.service.is_arriving()
    }

    /// Resolves once this node's requests go to other holders. The replica soon stops receiving
    /// entries, so whatever waits on it must start again through its route.
    pub async fn withdrawn(&self) {
        self.service.withdrawn().await;
    }

    /// Returns true while this replica hears a leader, but cannot catch up with it.
    pub fn is_stuck(&self) -> bool {
        self.service.is_stuck()
    }

    /// Resolves once [`Self::is_stuck`] holds.
    pub async fn stuck(&self) {
        self.service.stuck().await;
    }

    /// Resolves once this replica is being closed for deletion.
    pub async fn closed(&self) {
        self.service.closed().cancelled().await;
    }

    /// Returns true if the state differs from the majority's. The replica then serves no reads.
    pub fn is_diverged(&self) -> bool {
        !self.state.is_usable() && !self.is_discarded()
    }

    /// Returns true if no majority of the voters has the same state. An operator must choose one.
    pub fn states_are_split(&self) -> bool {
        self.background.divergence.is_split()
    }

    /// Returns true if the replica gave up its state to make room for a snapshot, and has not installed
    /// one since. It then serves no reads.
    pub fn is_discarded(&self) -> bool {
        self.state.is_discarded()
    }

    /// Returns true while a received snapshot is replacing the state.
    pub fn is_installing(&self) -> bool {
        self.snapshots.is_installing()
    }

    /// Returns the position that every lookup starting now is guaranteed to reflect.
    pub fn read_position(&self) -> ReadPosition {
        ReadPosition {
            revision: self.state.applied().revision,
            current_at: self.current_at(),
        }
    }

    /// Returns the monotonic time at which this replica last had every acknowledged write, if that
    /// was ever confirmed.
    fn current_at(&self) -> Option<Duration> {
        let leads = self.leads().filter(|_| self.cached_role() == Role::Leader);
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

    // ---- leader and members ----

    pub fn leader(&self) -> Option<Leader> {
        self.leadership.leader()
    }

    pub fn role(&self) -> Role {
        self.group.role()
    }

    pub fn watch_leader(&self) -> watch::Receiver<Option<Leader>> {
        self.leadership.watch_leader()
    }

    /// Watches the term that this node leads, which is set once all earlier entries are applied.
    /// Refreshes, sweeps and ticks run only while it is set.
    pub fn watch_leads(&self) -> watch::Receiver<Option<u64>> {
        self.leadership.watch_leads()
    }

    pub fn leads(&self) -> Option<u64> {
        self.leadership.leads()
    }

    pub fn term(&self) -> u64 {
        self.group.term()
    }

    /// Returns a cached `role`, for responses. `role` takes a lock that Raft holds on every write.
    pub fn cached_role(&self) -> Role {
        self.leadership.cached_role()
    }

    /// Returns the leader, waiting up to `within` for one to be elected.
    pub async fn some_leader(&self, within: Duration) -> Option<Leader> {
        let mut leader = self.watch_leader();
        let elected = leader.wait_for(Option::is_some);
        let elected = tokio::time::timeout(within, elected).await.ok()?.ok()?;
        *elected
    }

    /// Resolves when a different leader, or a different term, is known.
    pub async fn another_leader(&self, than: Leader) {
        let mut leader = self.watch_leader();
        let another = |leader: &Option<Leader>| leader.is_some_and(|leader| leader != than);
        if leader.wait_for(another).await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Resolves when this replica no longer considers `leader` the leader.
    pub async fn leader_is_gone(&self, leader: Leader) {
        let mut watched = self.watch_leader();
        let leads = |now: Leader| (now.id, now.term) == (leader.id, leader.term);
        while self.leader().is_some_and(leads) {
            if watched.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    /// Pauses briefly before a retry. Ends early if a leader appears.
    pub async fn next_leader(&self, deadline: &Deadline) {
        let mut leader = self.watch_leader();
        // The known leader was already tried, so only a change ends the pause.
        let new_leader = async {
            while leader.changed().await.is_ok() {
                if leader.borrow_and_update().is_some() {
                    return;
                }
            }
            std::future::pending::<()>().await;
        };
        let _ = deadline.at_most(RETRY_PAUSE).limit(new_leader).await;
    }

    /// Transfers leadership to `to`, or else to the best placed voter, and waits briefly for it
    /// to take over. Returns the new leader.
    pub async fn hand_over(&self, to: Option<u64>) -> Option<u64> {
        self.leadership.transfer(to, true).await
    }

    /// Like [`hand_over`](Self::hand_over), for a leader that can stay.
    pub(crate) async fn offer_leadership(&self, to: u64) -> Option<u64> {
        self.leadership.transfer(Some(to), false).await
    }

    /// Returns true if this replica is a follower whose leader needs no check at `now`.
    pub(crate) fn is_resting(&self, now: Duration) -> bool {
        self.background.watcher.is_resting(now)
    }

    /// Returns the time since this replica last had a leader or was opened, or `None` if it has a
    /// leader. A leader without a quorum does not count. Takes no lock while there is a leader.
    #[inline]
    pub fn leaderless_for(&self) -> Option<Duration> {
        let leaderless = self.leadership.outage.leaderless_for()?;
        self.leader().is_none().then_some(leaderless)
    }

    /// Like [`leaderless_for`](Self::leaderless_for), but only once requests have stopped waiting
    /// for a leader: the wait has run out, and no election is under way.
    pub fn leader_lost_for(&self) -> Option<Duration> {
        self.leaderless_for()
            .filter(|_| self.leadership.outage.is_lost())
    }

    /// Like [`leader_lost_for`](Self::leader_lost_for), but sooner if this replica reaches no quorum.
    /// Other nodes may then have a leader, so writes and linearizable reads stop waiting here.
    pub fn cut_off_for(&self) -> Option<Duration> {
        self.leaderless_for()
            .filter(|_| self.leadership.outage.is_cut_off())
    }

    /// Resolves once requests stop waiting for a leader.
    pub async fn leader_lost(&self) {
        loop {
            self.leadership.outage.until_lost().await;
            if self.leader_lost_for().is_some() {
                return;
            }
            // A leader has returned, and the tracker is about to observe it.
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// Sets how long after the loss of a leader requests still wait for the next. The default and
    /// the maximum are 10 seconds.
    pub fn set_leader_wait(&self, wait: Option<Duration>) {
        let wait = wait.map_or(LEADER_WAIT_MAX, |wait| wait.min(LEADER_WAIT_MAX));
        self.leadership.outage.set_leader_wait(wait);
    }

    pub fn voters(&self) -> Vec<u64> {
        self.group.voters()
    }

    /// Returns the voters without those that an uncommitted change adds. Until it commits, the old
    /// quorum is needed too, so relying on the new voters could lose one node too many.
    pub fn settled_voters(&self) -> BTreeSet<u64> {
        self.group.metrics(|metrics| {
            let committed = metrics.committed_membership_config.get_joint_config();
            committed.first().cloned().unwrap_or_default()
        })
    }

    pub fn learners(&self) -> Vec<u64> {
        self.group.raft.learner_ids().collect()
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

    pub(crate) fn log(&self) -> &ShardLog {
        &self.log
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

    /// Returns the deadline `timeout` from now on this replica's clock.
    pub fn deadline(&self, timeout: Duration) -> Deadline {
        self.clock.deadline(timeout)
    }

    pub(crate) fn monotonic(&self) -> Duration {
        self.clock.monotonic()
    }

    /// Returns the header for a request to a peer about this shard.
    pub fn header(&self, to: u64) -> Header {
        self.peers.header(to, self.shard)
    }

    /// Returns the header for a response to a peer about this shard.
    pub fn reply(&self) -> ReplyHeader {
        // A discarded state reports as diverged at index 0, by which the leader recognizes it.
        let state = (!self.is_discarded()).then_some(&*self.state);
        ReplyHeader {
            mark: Some(self.leader_clock.mark()),
            diverged: !self.state.is_usable(),
            ..self.peers.reply(state)
        }
    }

    /// Resolves with the reason when this replica fails.
    pub(crate) async fn failed(&self) -> String {
        let raft_stopped = async {
            let mut changes = self.group.watch();
            while changes.changed().await.is_ok() {}
            match self.group.metrics(|metrics| metrics.running_state.clone()) {
                Err(fatal) => fatal.to_string(),
                Ok(()) => "the Raft core panicked".to_owned(),
            }
        };
        tokio::select! {
            why = raft_stopped => why,
            why = self.tasks.failed() => why,
        }
    }

    /// Runs each periodic task once and waits for it, so that a test need not wait for the timers. These
    /// keep running. Only the leader ticks, settles barriers, sweeps and retires tombstones.
    pub async fn run_background_tasks(&self) {
        if let Err(error) = Box::pin(self.background.run_once()).await {
            tracing::warn!(%error, shard = self.shard, "a background task failed");
        }
    }

    /// Returns the ID of the newest log entry, even if it was purged.
    pub(crate) fn last_log_id(&self) -> Option<peer::LogId> {
        self.log.last_id().as_ref().map(log_id_to)
    }

    /// Returns the committed and the latest configuration, each only if its entry ranks after `position`.
    #[cfg(holdfast_sim)]
    pub fn configurations_after(
        &self,
        position: Option<(u64, u64)>,
    ) -> [Option<crate::runtime::sim::Configuration>; 2] {
        let memberships = self
            .group
            .metrics(|it| [&it.committed_membership_config, &it.membership_config].map(Arc::clone));
        memberships.map(|stored| {
            let id = log_id_to(stored.log_id().as_ref()?);
            (Some((id.term, id.index)) > position).then(|| crate::runtime::sim::Configuration {
                position: Some((id.term, id.index)),
                voters: stored.voter_ids().collect(),
                members: stored.nodes().map(|(&id, _)| id).collect(),
            })
        })
    }

    /// Stops the replica while its node keeps running. Peers must no longer be able to reach it.
    /// Returns the ID of its latest membership entry.
    pub(crate) async fn stop_for_deletion(&self) -> io::Result<Option<peer::LogId>> {
        self.service.closed().cancel();
        self.scheduler.remove(&self.background);
        self.service.forget_loss();
        // Without a flush, which a full disk would block. The log has all that it would save.
        self.stop().await;
        let state = self.state.clone();
        task::blocking(move || state.close_for_deletion())
            .await
            .map_err(io::Error::other)?;
        let applied = self.state.applied_record();
        let index = applied.last_applied.map_or(0, |id| id.index);
        let logged = self.log.latest_membership_id(index).await?;
        Ok(logged.or(applied.membership_log_id))
    }

    /// Frees what a stopped replica holds of its log.
    pub(crate) fn release_log(&self) {
        self.log.release();
    }

    async fn stop(&self) {
        // Unblock a paused apply, so that it can exit.
        self.state.hold(false);
        self.tasks.stop().await;
        if let Err(error) = self.group.raft.shutdown().await {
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

    // ---- the parts that the rest of the crate uses ----

    pub(crate) fn state(&self) -> &Arc<State> {
        &self.state
    }

    pub(crate) fn raft(&self) -> &RaftHandle {
        &self.group.raft
    }

    pub(crate) fn group(&self) -> &RaftGroup {
        &self.group
    }

    pub(crate) fn leadership(&self) -> &Leadership {
        &self.leadership
    }

    pub(crate) fn campaign(&self) -> &Campaign {
        &self.campaign
    }

    pub(crate) fn service(&self) -> &ServiceState {
        &self.service
    }

    pub(crate) fn quotas(&self) -> &QuotaGate {
        &self.quotas
    }

    pub(crate) fn proposer(&self) -> &LocalProposer {
        &self.proposer
    }

    pub(crate) fn snapshots(&self) -> &IncomingSnapshots {
        &self.snapshots
    }

    pub(crate) fn beats(&self) -> &ShardBeats {
        &self.background.beats
    }

    pub(crate) fn divergence(&self) -> &DivergenceCheck {
        &self.background.divergence
    }

    pub(crate) fn purger(&self) -> &LogPurger {
        &self.background.purger
    }

    #[cfg(test)]
    pub(crate) fn barriers(&self) -> &super::tasks::barriers::BarrierSettler {
        &self.background.barriers
    }

    /// Returns the task set that stops with this replica.
    pub(crate) fn tasks(&self) -> &Tasks {
        &self.tasks
    }

    /// Returns what a writer for a shard without a local replica shares with this one.
    pub(crate) fn forwarding(&self) -> (&Forwarder, &Arc<Throttles>) {
        (&self.forwarder, &self.throttles)
    }
}
