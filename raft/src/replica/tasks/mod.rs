//! The background tasks that a replica runs for as long as it is open.

mod barriers;
mod disk;
mod divergence;
mod purge;
mod sweep;

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use holdfast_proto::peer::{Command, Outcome, Tick, command::Op};
use openraft::type_config::async_runtime::watch::WatchReceiver as _;

use super::Replica;
use crate::{
    consensus::{
        election::timeouts::{RaftTimeouts, TimeoutTuner},
        leadership::{Leader, replication_monitor::ReplicationSample},
        quorum::Quorum,
    },
    error::WriteError,
    runtime::task::{DUTY, every},
};

/// How often to check the leader, in addition to Raft's change notifications.
const WATCH_EVERY: Duration = Duration::from_millis(50);
/// How often the leader re-evaluates the Raft timeouts.
const PACE_EVERY: Duration = Duration::from_millis(500);
/// The measurements of a voter that has been silent for longer than this are ignored.
const MEASURE_COUNTS_FOR: Duration = Duration::from_secs(10);
/// How often the leader checks that its log reaches a quorum.
const MONITOR_EVERY: Duration = Duration::from_millis(500);
/// Log time advances at least this often while there is a leader.
const TICK_EVERY: Duration = Duration::from_millis(500);

impl Replica {
    pub(super) fn start_tasks(self: &Arc<Self>) {
        self.duty("replica.watch", Self::watch_who_leads);
        self.duty("replica.heartbeat", |replica| async move {
            replica.campaign.send_heartbeats().await;
        });
        self.duty("replica.stand", |replica| async move {
            replica.campaign.run_election_timer().await;
        });
        self.duty("replica.monitor", Self::monitor_replication);
        self.duty("replica.pace", Self::keep_pace);
        self.duty("replica.tick", Self::tick);
        self.duty("replica.sweep", Self::sweep);
        self.duty("replica.usage", Self::count_usage);
        self.duty("replica.settle", Self::settle);
        self.duty("replica.purge", Self::purge);
        self.duty("replica.judge", Self::judge_states);
    }

    /// Spawns a task that runs until the replica closes and awaits it.
    fn duty<F>(self: &Arc<Self>, name: &'static str, run: impl Fn(Arc<Self>) -> F + Send + 'static)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let shard = self.shard;
        let span =
            tracing::info_span!(target: DUTY, parent: None, "replica.duty", duty = name, shard);
        let this = self.clone();
        self.tasks.duty(name, span, move || run(this.clone()));
    }

    /// Proposes an internal command, which has no caller or request ID.
    pub(crate) async fn propose_own(
        &self,
        op: Op,
        timeout: Duration,
    ) -> Result<Outcome, WriteError> {
        let command = Command {
            op: Some(op),
            ..Command::default()
        };
        self.propose_here(command, timeout).await
    }

    async fn watch_who_leads(self: Arc<Self>) {
        let mut every = every(WATCH_EVERY);
        let (mut server, mut is_told) = (self.raft.server_metrics(), true);
        loop {
            tokio::select! {
                _ = every.tick() => {}
                // After Raft fails, this channel is closed, but the leader stays known for a while.
                told = server.changed(), if is_told => is_told = told.is_ok(),
            }
            self.leader_clock.follow_pace();
            self.note_role();
            self.leader_clock.know_voters(Quorum::of(&self.raft));
            let leader = self.leader();
            if let Some(leader) = leader.filter(|leader| leader.is_self) {
                self.leader_clock.keep_time();
                if self.leads() == Some(leader.term) {
                    let members = self.voters().into_iter().chain(self.learners());
                    self.leader_clock.confirm(leader.term, members);
                }
            }
            self.observe_outage(leader);
            let changed = self.leader.send_if_modified(|known| {
                let other = known.map(|leader| (leader.id, leader.term))
                    != leader.map(|leader| (leader.id, leader.term));
                *known = leader;
                other
            });
            if changed {
                match leader {
                    Some(leader) => {
                        tracing::info!(
                            shard = self.shard,
                            leader = leader.id,
                            term = leader.term,
                            "leader elected"
                        );
                        self.events.leader_changed(self.shard);
                    }
                    None => tracing::warn!(shard = self.shard, "no leader"),
                }
            }
            self.watch_own_leadership(leader).await;
            if self.must_catch_up.load(Ordering::Relaxed) {
                self.watch_catching_up().await;
            }
        }
    }

    fn observe_outage(&self, leader: Option<Leader>) {
        let term = leader.map_or_else(|| self.term(), |leader| leader.term);
        let (now, pace) = (self.clock.monotonic(), self.pace());
        let election = pace.vote_timeout() + pace.lease();
        self.outage.observe(now, leader.is_some(), term, election);
    }

    /// Sets `leads` once all earlier entries are applied, and clears it as soon as leadership ends.
    async fn watch_own_leadership(&self, leader: Option<Leader>) {
        let term = leader
            .filter(|leader| leader.is_self)
            .map(|leader| leader.term);
        if *self.leads.borrow() == term {
            return;
        }
        if term.is_some() {
            let Ok(index) = self.confirm_leadership().await else {
                return;
            };
            if !self.applies_within_round(index).await {
                return;
            }
        }
        self.leads.send_replace(term);
    }

    async fn applies_within_round(&self, index: u64) -> bool {
        let deadline = self.clock.deadline(self.proof.round_timeout());
        self.wait_for_index(index, &deadline).await.is_ok()
    }

    async fn watch_catching_up(&self) {
        if let Some(Ok(index)) = self.read_rounds.join().await
            && self.applies_within_round(index).await
        {
            // The replica has applied a read index that a leader confirmed after it started.
            if self.log_is_short() {
                if let Err(error) = self.log.clear_lost().await {
                    tracing::warn!(%error, shard = self.shard, "cannot record that the log is complete again");
                    return;
                }
                self.log_is_short.store(false, Ordering::Relaxed);
                self.peers.set_log_is_short(false);
            }
            tracing::info!(shard = self.shard, "this replica has caught up");
            self.must_catch_up.store(false, Ordering::Relaxed);
        }
    }

    /// Advances log time while the shard is idle, so that replicas agree on what has expired.
    async fn tick(self: Arc<Self>) {
        let mut every = every(TICK_EVERY);
        let mut last_index = 0;
        loop {
            every.tick().await;
            let index = self.applied().index;
            let idle = index == last_index;
            last_index = index;
            if idle && self.leads().is_some() {
                let _ = self.propose_own(Op::Tick(Tick {}), TICK_EVERY).await;
                last_index = self.applied().index;
            }
        }
    }

    async fn monitor_replication(self: Arc<Self>) {
        let mut every = every(MONITOR_EVERY);
        loop {
            every.tick().await;
            let (term, matched) = (self.term(), self.matched());
            // Only a leader has match indexes.
            if matched.is_empty() {
                continue;
            }
            let (shard, now, pace) = (self.shard, self.clock.monotonic(), self.pace());
            let acknowledged = self.leader_clock.quorum_acknowledged_ago(term, now);
            let sample = ReplicationSample {
                leader: self.node_id(),
                term,
                quorum: Quorum::of(&self.raft),
                last_index: self.log_last_index(),
                matched,
                is_connected: acknowledged.is_some_and(|ago| ago < pace.abandoned_after()),
            };
            let was_stalled = self.monitor.is_stalled(term);
            let is_stalled = self.monitor.observe(&sample, now, pace);
            if is_stalled && !was_stalled {
                tracing::error!(
                    shard,
                    term,
                    "stepping down: heartbeats reach a quorum but log entries do not; check the MTU and packet loss between the voters"
                );
            } else if was_stalled && !is_stalled {
                tracing::info!(shard, term, "log entries reach a quorum again");
            }
        }
    }

    /// On shard 0's leader, measures disk and network latency and proposes new Raft timeouts when
    /// they change.
    async fn keep_pace(self: Arc<Self>) {
        let mut every = every(PACE_EVERY);
        let mut governor = TimeoutTuner::default();
        loop {
            every.tick().await;
            if self.shard != 0 || !self.raft.is_leader() {
                governor = TimeoutTuner::default();
                continue;
            }
            let (now, pace) = (self.clock.monotonic(), self.leader_clock.pace());
            if let Some(next) = governor.adjust(now, pace, self.measured_pace(now)) {
                tracing::info!(%pace, %next, "adjusting Raft timeouts to the measured disk and network latency");
                let timeout = pace.max(next).response_timeout(PACE_EVERY);
                let _ = self.propose_own(Op::SetPace(next.into()), timeout).await;
            }
        }
    }

    /// Returns the timeouts for the slowest disk and longest round trip among the live voters.
    fn measured_pace(&self, now: Duration) -> RaftTimeouts {
        let own = RaftTimeouts::new(self.peers.sync_time(), Duration::ZERO);
        let me = self.peers.identity().node_id;
        self.voters()
            .into_iter()
            .filter(|&voter| voter != me)
            .filter_map(|voter| {
                let view = self.peers.view(self.shard, voter)?;
                let is_there = now.saturating_sub(view.heard_at) < MEASURE_COUNTS_FOR;
                is_there.then(|| RaftTimeouts::new(view.sync_time, self.peers.round_trip(voter)))
            })
            .fold(own, RaftTimeouts::max)
    }
}
