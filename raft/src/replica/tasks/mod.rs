//! The background tasks that a replica runs for as long as it is open. Each waits for an event, or
//! for the node's `scheduler` to find that it has work.

mod barriers;
mod pace;
mod purge;
mod scheduler;
mod sweep;
mod tick;
mod tombstones;

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use holdfast_proto::peer::{Command, Outcome, command::Op};
use openraft::type_config::async_runtime::watch::WatchReceiver as _;

pub(super) use self::scheduler::{TaskScheduler, Wakeups};
use super::{Replica, leader::outage::Contact};
use crate::{
    consensus::{
        leadership::{Leader, replication_monitor::ReplicationSample},
        quorum::Quorum,
    },
    error::WriteError,
    runtime::task::DUTY,
};

impl Replica {
    pub(super) fn start_tasks(self: &Arc<Self>) {
        self.throttles.scheduler.add(self);
        // Every node has shard 0, so it runs what a node needs once.
        if self.shard == 0 {
            self.duty("replica.schedule", |replica| async move {
                replica.throttles.scheduler.run().await;
            });
            self.duty("replica.pace", Self::keep_pace);
        }
        self.duty("replica.watch", Self::watch_who_leads);
        self.duty("replica.heartbeat", |replica| async move {
            replica.campaign.send_heartbeats().await;
        });
        self.duty("replica.stand", |replica| async move {
            replica.campaign.run_election_timer().await;
        });
        self.duty("replica.tick", Self::tick);
        self.duty("replica.sweep", Self::sweep);
        self.duty("replica.tombstones", Self::retire_tombstones);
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

    /// Waits until this node leads and has applied all earlier entries.
    async fn until_leading(&self) {
        // The sender lives as long as `self`.
        let _ = self.watch_leads().wait_for(Option::is_some).await;
    }

    /// Keeps a leader's log time and lag proofs current, and wakes `watch_who_leads` unless what it
    /// last published still holds. Returns true if this node is the leader and has its lease.
    fn check_leader(&self, now: Duration, is_full: bool) -> bool {
        self.leader_clock.follow_pace();
        let (leader, leads) = (self.leader(), self.leads());
        let own_term = leader
            .filter(|leader| leader.is_self)
            .map(|leader| leader.term);
        if let Some(term) = own_term {
            // Known time runs on by itself, and every stamp consults the voters' clocks.
            if is_full || !self.leader_clock.knows_time() {
                self.leader_clock.keep_time();
            }
            if leads == own_term
                && let Some((_, members)) = self.replication_targets()
            {
                let followers = members.into_iter().filter(|&id| id != self.node_id());
                self.leader_clock.confirm(term, followers);
            }
        }
        // Without a leader, each visit adds to the measured outage.
        let is_settled = leader.is_some()
            && leader == *self.leader.borrow()
            && leads == own_term
            && !self.must_catch_up.load(Ordering::Relaxed);
        if !is_settled {
            self.wakeups.leader.notify_one();
        }
        // Shard 0 does not rest, because it passes on the timeouts.
        if is_settled && own_term.is_none() && self.shard != 0 {
            self.rest(now);
        } else {
            self.end_rest();
        }
        own_term.is_some()
    }

    async fn watch_who_leads(self: Arc<Self>) {
        let (mut server, mut is_told) = (self.raft.server_metrics(), true);
        loop {
            self.end_rest();
            self.note_role();
            // Read from the channel that wakes this task: openraft updates its other metrics later.
            let group = Arc::clone(&server.borrow_watched().membership_config);
            let voters = Quorum::new(group.get_joint_config().clone());
            self.leader_clock.know_voters(voters);
            let leader = self.leader();
            if leader.is_some_and(|leader| leader.is_self) {
                self.leader_clock.keep_time();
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
                    None if self.is_in_service() => tracing::warn!(shard = self.shard, "no leader"),
                    None => {}
                }
            }
            self.watch_own_leadership(leader).await;
            if self.must_catch_up.load(Ordering::Relaxed) {
                self.watch_catching_up().await;
            }
            tokio::select! {
                () = self.wakeups.leader.notified() => {}
                // After Raft fails, this channel is closed, but the leader stays known for a while.
                told = server.changed(), if is_told => is_told = told.is_ok(),
            }
        }
    }

    fn observe_outage(&self, leader: Option<Leader>) {
        let term = leader.map_or_else(|| self.term(), |leader| leader.term);
        let (now, pace) = (self.clock.monotonic(), self.pace());
        let election = pace.vote_timeout() + pace.lease();
        let contact = match leader {
            Some(_) => Contact::Leader,
            None if self.reaches_quorum() => Contact::Quorum,
            None => Contact::Minority,
        };
        self.outage.observe(now, contact, term, election);
    }

    fn reaches_quorum(&self) -> bool {
        let quorum = Quorum::of(&self.raft);
        let mut reached = quorum.voters();
        reached.retain(|&voter| !self.peers.link_is_broken(voter));
        quorum.is_reached(&reached)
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
            if let Err(error) = self.note_complete().await {
                tracing::warn!(%error, shard = self.shard, "cannot record that the log is complete");
                return;
            }
            tracing::info!(shard = self.shard, "this replica has caught up");
            self.must_catch_up.store(false, Ordering::Relaxed);
            self.note_arrived();
        }
    }

    /// Checks that a leader's log reaches a quorum.
    fn monitor_replication(&self) {
        let (term, matched) = (self.term(), self.matched());
        // Only a leader has match indexes.
        if matched.is_empty() {
            return;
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
