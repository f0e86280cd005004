//! Publishes a replica's leader and role, and notices when the replica has caught up.
//!
//! A follower *rests* while its leader's lease is certain to last. Only the scheduler's full visits
//! examine it then. The rest ends with that lease, or as soon as openraft reports a new vote, role or
//! membership.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use holdfast_proto::{
    feature_level::FLOOR,
    peer::{RaiseFeatureLevel, command::Op},
};
use openraft::type_config::async_runtime::watch::WatchReceiver as _;
use tokio::sync::Notify;

use super::{
    Wiring,
    admission::LocalProposer,
    leader::{Leadership, outage::Contact},
    service::ServiceState,
};
use crate::{
    consensus::{
        leadership::Leader,
        quorum::Quorum,
        read_index::{ReadRounds, leader_proof::LeaderProof},
    },
    runtime::{clock::millis, events::Events},
    state::State,
};

/// The only writer of [`Leadership`].
pub(crate) struct LeaderWatcher {
    leadership: Arc<Leadership>,
    state: Arc<State>,
    service: Arc<ServiceState>,
    proof: Arc<LeaderProof>,
    read_rounds: ReadRounds,
    proposer: Arc<LocalProposer>,
    events: Arc<dyn Events>,
    wakeup: Notify,
    /// The monotonic time at which the replica's rest ends.
    rests_until_ms: AtomicU64,
}

impl LeaderWatcher {
    pub(crate) fn new(
        wiring: &Wiring,
        read_rounds: &ReadRounds,
        proposer: &Arc<LocalProposer>,
    ) -> Self {
        Self {
            leadership: wiring.leadership.clone(),
            state: wiring.state.clone(),
            service: wiring.service.clone(),
            proof: wiring.proof.clone(),
            read_rounds: read_rounds.clone(),
            proposer: proposer.clone(),
            events: wiring.parts.events.clone(),
            wakeup: Notify::new(),
            rests_until_ms: AtomicU64::new(0),
        }
    }

    /// Keeps a leader's log time and lag proofs current, and wakes `run` unless what it last
    /// published still holds. Returns true if this node is the leader and has its lease.
    pub(crate) fn check(&self, now: Duration, is_full: bool) -> bool {
        let leadership = &*self.leadership;
        let (group, leader_clock) = (&leadership.group, &leadership.leader_clock);
        leader_clock.follow_pace();
        let (leader, leads) = (leadership.leader(), leadership.leads());
        let own_term = own_term(leader);
        if let Some(term) = own_term {
            // Known time runs on by itself, and every stamp consults the voters' clocks.
            if is_full || !leader_clock.knows_time() {
                leader_clock.keep_time();
            }
            if leads == own_term
                && let Some((_, followers)) = group.followers()
            {
                leader_clock.confirm(term, followers.into_iter());
            }
        }
        // Without a leader, each visit adds to the measured outage.
        let is_settled = leader.is_some()
            && leader == *leadership.leader.borrow()
            && leads == own_term
            && !self.service.must_catch_up();
        if !is_settled {
            self.wakeup.notify_one();
        }
        // Shard 0 does not rest, because it passes on the timeouts.
        let rests = is_settled && own_term.is_none() && group.shard != 0;
        let until = rests.then(|| leader_clock.follows_until()).flatten();
        if until > Some(now) {
            // This resets the election timer, which is not checked during the rest.
            leadership.campaign.check_timer(now, false);
        }
        self.rests_until_ms
            .store(until.map_or(0, millis), Ordering::Relaxed);
        own_term.is_some()
    }

    /// Returns true if this replica is a follower whose leader needs no check at `now`.
    pub(crate) fn is_resting(&self, now: Duration) -> bool {
        millis(now) < self.rests_until_ms.load(Ordering::Relaxed)
    }

    pub(crate) async fn run(self: Arc<Self>) {
        let leadership = &*self.leadership;
        let server = leadership.group.raft.server_metrics();
        let mut changes = leadership.group.watch();
        let mut is_running = true;
        loop {
            self.rests_until_ms.store(0, Ordering::Relaxed);
            let role = leadership.group.role();
            leadership.role.store(role.into(), Ordering::Release);
            // The server metrics change before this task wakes, and openraft's other metrics perhaps later.
            let membership = Arc::clone(&server.borrow_watched().membership_config);
            let voters = Quorum::new(membership.get_joint_config().clone());
            leadership.leader_clock.set_voters(voters);
            let leader = leadership.leader();
            if own_term(leader).is_some() {
                leadership.leader_clock.keep_time();
            }
            self.observe_outage(leader);
            self.publish_leader(leader);
            self.publish_leads(own_term(leader)).await;
            if self.service.must_catch_up()
                && let Some(Ok(index)) = self.read_rounds.join().await
                && self.applies_within_round(index).await
            {
                self.service.finish_catching_up().await;
            }
            tokio::select! {
                () = self.wakeup.notified() => {}
                // After Raft fails, this channel is closed, but the leader stays known for a while.
                changed = changes.changed(), if is_running => is_running = changed.is_ok(),
            }
        }
    }

    fn observe_outage(&self, leader: Option<Leader>) {
        let group = &self.leadership.group;
        let term = leader.map_or_else(|| group.term(), |leader| leader.term);
        let (now, pace) = (group.clock.monotonic(), self.leadership.leader_clock.pace());
        let reaches_quorum = || {
            let quorum = Quorum::of(&group.raft);
            let mut reached = quorum.voters();
            reached.retain(|&voter| !group.peers.link_is_broken(voter));
            quorum.is_reached(&reached)
        };
        let contact = match leader {
            Some(_) => Contact::Leader,
            None if reaches_quorum() => Contact::Quorum,
            None => Contact::Minority,
        };
        let election = pace.vote_timeout() + pace.lease();
        self.leadership.outage.observe(now, contact, term, election);
    }

    fn publish_leader(&self, leader: Option<Leader>) {
        let replace = |known: &mut Option<Leader>| std::mem::replace(known, leader) != leader;
        if !self.leadership.leader.send_if_modified(replace) {
            return;
        }
        let shard = self.state.shard();
        match leader {
            Some(Leader { id, term, .. }) => {
                tracing::info!(shard, leader = id, term, "leader elected");
                self.events.leader_changed(shard);
            }
            None if self.service.is_in_service() => tracing::warn!(shard, "no leader"),
            None => {}
        }
    }

    /// Sets `leads` once all earlier entries are applied, and clears it as soon as leadership ends.
    async fn publish_leads(&self, term: Option<u64>) {
        if self.leadership.leads() == term {
            return;
        }
        if term.is_some() {
            let Ok(index) = self.proof.prove(|acks| acks.is_quorum(None)).await else {
                return;
            };
            if !self.applies_within_round(index).await || !self.reach_floor().await {
                return;
            }
        }
        self.leadership.set_leads(term);
    }

    /// Raises the shard to the lowest feature level that takes writes, and returns false if that fails. This
    /// precedes `leads`, so no fetch or background task runs below it. It does not wait for the members
    /// that are down, or old data would not open without them.
    async fn reach_floor(&self) -> bool {
        if self.state.feature_level() >= FLOOR {
            return true;
        }
        if !self
            .leadership
            .group
            .peers
            .feature_limit()
            .allows_floor(&self.state)
        {
            return false;
        }
        let raise = Op::RaiseFeatureLevel(RaiseFeatureLevel { level: FLOOR });
        let raised = self.proposer.propose_own(raise, self.proof.round_timeout());
        raised.await.is_ok()
    }

    async fn applies_within_round(&self, index: u64) -> bool {
        let mut applied = self.state.watch_applied();
        let reached = applied.wait_for(|applied| applied.index >= index);
        let (clock, timeout) = (&self.leadership.group.clock, self.proof.round_timeout());
        matches!(clock.deadline(timeout).limit(reached).await, Ok(Ok(_)))
    }
}

fn own_term(leader: Option<Leader>) -> Option<u64> {
    leader.and_then(|leader| leader.is_self.then_some(leader.term))
}
