//! A replica's part in elections: campaigning, voting and sending heartbeats.
//!
//! openraft handles terms, votes and everything that safety depends on. This module replaces its
//! fixed timers with the cluster's adaptive timeouts. A candidate runs a pre-vote first, so one
//! that cannot reach a quorum does not raise the term.
//!
//! A replica has no periodic timer. Its tasks sleep until the node's heartbeat loop wakes them.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures::{StreamExt, stream::FuturesUnordered};
use holdfast_proto::{
    ShardId,
    peer::{PreVoteRequest, PreVoteResponse},
};
use openraft::{
    ServerState,
    errors::RaftError,
    raft::{VoteRequest, VoteResponse},
    type_config::async_runtime::watch::WatchReceiver,
};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::{Candidate, ElectionRole, ElectionTimer, tally::PreVoteTally};
use crate::{
    consensus::{
        RaftHandle,
        group_changes::watch_group,
        leadership::LeaderClock,
        log::ShardLog,
        quorum::Voters,
        timeouts::RaftTimeouts,
        types::{LeaderId, LogId, Types, Vote, log_id_to, vote_from, vote_to, vote_to_adopt},
    },
    transport::Peers,
};

/// How often the node calls [`Campaign::check_timer`].
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_millis(50);

pub(crate) struct Campaign {
    shard: ShardId,
    raft: RaftHandle,
    log: ShardLog,
    peers: Arc<Peers>,
    leader_clock: Arc<LeaderClock>,
    /// Until this time, a replica that restarted with a stored vote neither votes nor campaigns: it
    /// may have acknowledged a lease that it has forgotten. A sole voter campaigns all the same.
    quiet_until: Duration,
    /// The log lost acknowledged entries, so the replica must not vote until it has caught up.
    log_is_short: Arc<AtomicBool>,
    /// The state differs from the majority's. The log is sound, so it votes but does not campaign.
    diverged: Arc<AtomicBool>,
    /// Until this time, the replica votes but campaigns only to replace a leader that it has heard.
    held_until: Mutex<Duration>,
    election: Mutex<ElectionTimer>,
    election_due: Notify,
    heartbeat_due: Notify,
}

impl Campaign {
    pub(crate) fn new(
        shard: ShardId,
        raft: RaftHandle,
        log: ShardLog,
        peers: Arc<Peers>,
        leader_clock: Arc<LeaderClock>,
        log_is_short: Arc<AtomicBool>,
        diverged: Arc<AtomicBool>,
    ) -> Self {
        let quiet_until = if log.has_vote() {
            // A test's long lease must not keep a returning replica from taking a transfer.
            let mut pace = leader_clock.pace();
            pace.min_lease = Duration::ZERO;
            // Two leases, to allow for clock drift.
            leader_clock.monotonic() + pace.lease() * 2
        } else {
            Duration::ZERO
        };
        Self {
            shard,
            raft,
            log,
            peers,
            leader_clock,
            quiet_until,
            log_is_short,
            diverged,
            held_until: Mutex::default(),
            election: Mutex::default(),
            election_due: Notify::new(),
            heartbeat_due: Notify::new(),
        }
    }

    /// Returns true while this replica may neither vote nor campaign.
    pub(crate) fn is_quiet(&self) -> bool {
        self.log_is_short.load(Ordering::Relaxed)
            || self.leader_clock.monotonic() < self.quiet_until
    }

    // ---- heartbeats ----

    /// Makes this replica send a heartbeat to each follower, if it leads.
    pub(crate) fn request_heartbeat(&self) {
        self.heartbeat_due.notify_one();
    }

    /// Sends heartbeats on request, and as soon as this replica is elected or its members change.
    pub(crate) async fn send_heartbeats(self: Arc<Self>) {
        let mut group_changes = watch_group(&self.raft);
        loop {
            if self.raft.is_leader() && self.raft.trigger().heartbeat().await.is_err() {
                return;
            }
            tokio::select! {
                () = self.heartbeat_due.notified() => {}
                changed = group_changes.changed() => if changed.is_err() { return },
            }
        }
    }

    // ---- campaigning ----

    /// Keeps this replica from starting the first election before the monotonic time `until`.
    pub(crate) fn hold_back(&self, until: Duration) {
        *self.held_until.lock() = until;
    }

    /// Gives the target of the leadership transfer in `term` time to win its election.
    pub(crate) fn yield_to_transfer(&self, term: u64) {
        self.leader_clock.yield_to_transfer(term);
    }

    /// Advances the election timer, and wakes its task if it expires before the next check.
    /// `was_paused` says that the process has not run for a while.
    pub(crate) fn check_timer(&self, now: Duration, was_paused: bool) {
        if self.expires_in(now, was_paused).is_some() {
            self.election_due.notify_one();
        }
    }

    /// Campaigns whenever the election timeout expires.
    pub(crate) async fn run_election_timer(self: Arc<Self>) {
        loop {
            self.election_due.notified().await;
            while let Some(left) = self.expires_in(self.leader_clock.monotonic(), false) {
                if !left.is_zero() {
                    // Waiting for the next check instead would round away the random part of the wait.
                    tokio::time::sleep(left).await;
                } else if self.campaign(self.own_pace()).await.is_err() {
                    return;
                }
            }
        }
    }

    /// Advances the election timer. Returns the time left, if it expires before the next check.
    fn expires_in(&self, now: Duration, was_paused: bool) -> Option<Duration> {
        let situation = self.situation(now);
        // A stalled node sends no vote requests, so its election would only depose the leader. It also
        // gives up one that it has begun, or it would refuse other candidates after it recovers.
        let is_cut_off = self.peers.is_stalled() && situation != ElectionRole::Alone;
        if situation.has_leader(now) || is_cut_off {
            *self.election.lock() = ElectionTimer::default();
            return None;
        }
        let pace = self.own_pace();
        let mut election = self.election.lock();
        if situation != ElectionRole::Alone {
            let stalled = pace.allowing_for(self.peers.sync_time());
            election.set_handicap(stalled.handicap(self.leader_clock.pace()));
        }
        if was_paused {
            election.on_pause(now, situation, pace, rand::random());
        }
        if election.is_due(now, situation, pace, rand::random()) {
            return Some(Duration::ZERO);
        }
        let left = election.due_at()?.saturating_sub(now);
        (left <= CHECK_INTERVAL).then_some(left)
    }

    /// Returns the cluster's timeouts, or longer ones if local measurements call for them: a
    /// cluster without a leader cannot update its timeouts. A sync in flight does not count, because a
    /// promise that is sized by a stall would keep out other candidates long after it.
    pub(crate) fn own_pace(&self) -> RaftTimeouts {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let voters = metrics.membership_config.voter_ids();
        let farthest = voters.map(|id| self.peers.round_trip(id)).max();
        let own = RaftTimeouts::new(
            self.peers.completed_sync_time(),
            farthest.unwrap_or_default(),
        );
        self.leader_clock.pace().max(own)
    }

    fn situation(&self, now: Duration) -> ElectionRole {
        let me = self.peers.identity().node_id;
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        if metrics.state == ServerState::Leader {
            return ElectionRole::Leads;
        }
        let role = match self.leader_clock.leader_until(metrics.current_term) {
            Some(until) => ElectionRole::Follows { until },
            None => ElectionRole::Leaderless,
        };
        if role.has_leader(now) {
            return role;
        }
        let memberships = [
            &metrics.membership_config,
            &metrics.committed_membership_config,
        ];
        let voters = || memberships.iter().flat_map(|group| group.voter_ids());
        let votes = voters().any(|voter| voter == me);
        let is_alone = voters().all(|voter| voter == me);
        let is_quiet = self.log_is_short.load(Ordering::Relaxed) || !is_alone && self.is_quiet();
        let is_held = matches!(role, ElectionRole::Leaderless) && now < *self.held_until.lock()
            || self.leader_clock.is_yielding(now);
        if !votes || is_held || is_quiet || self.diverged.load(Ordering::Relaxed) {
            return ElectionRole::Bystander;
        }
        // A candidate's election may be under way without this timer, as the first of a new group is.
        if is_alone && metrics.state != ServerState::Candidate {
            return ElectionRole::Alone;
        }
        role
    }

    /// Runs a pre-vote, and starts an election if it succeeds. Fails if the replica has stopped.
    async fn campaign(&self, pace: RaftTimeouts) -> Result<(), ()> {
        let me = Candidate {
            last_log_id: self.log.last_id(),
            id: self.peers.identity().node_id,
        };
        let voters = Voters::of(&self.raft, &self.peers);
        self.election
            .lock()
            .start_pre_vote(self.leader_clock.monotonic(), me, pace);
        let (tally, newer) = self.pre_vote(me, &voters, pace).await;
        let (now, jitter) = (self.leader_clock.monotonic(), rand::random());
        let stands = {
            let mut election = self.election.lock();
            let stands = tally.is_granted()
                && election.may_campaign()
                && !(tally.has_faster_rival() && election.defer_once());
            if stands {
                election.start_election(now, me, pace.allowing_for(tally.slowest_sync()), jitter);
            } else {
                election.on_refused(now, pace, jitter);
            }
            stands
        };
        if stands {
            return self.raft.trigger().elect(false).await.map_err(|_| ());
        }
        match newer {
            Some(vote) => self.adopt(vote).await,
            None => Ok(()),
        }
    }

    /// Asks the other voters until a quorum grants the pre-vote. A sole voter asks nobody. Also returns
    /// the newest vote that a refusing voter has cast in the requested term or later.
    async fn pre_vote<'v>(
        &self,
        me: Candidate,
        voters: &'v Voters,
        pace: RaftTimeouts,
    ) -> (PreVoteTally<'v>, Option<Vote>) {
        let sender = LeaderId {
            term: self.raft.metrics().borrow_watched().current_term,
            voted_for: me.id,
        };
        let term = sender.term + 1;
        let vote = Vote {
            leader_id: LeaderId {
                term,
                voted_for: me.id,
            },
            committed: false,
        };
        let request = PreVoteRequest {
            header: None,
            vote: Some(vote_to(&vote)),
            last_log_id: me.last_log_id.as_ref().map(log_id_to),
        };
        let others = voters.quorum.voters().into_iter().filter(|&id| id != me.id);
        let mut answers: FuturesUnordered<_> = others
            .filter_map(|id| {
                Some(self.request_pre_vote(id, voters.addresses.get(&id)?, request.clone(), pace))
            })
            .collect();
        let (mut tally, mut newer) = (PreVoteTally::new(&voters.quorum, me.id, pace), None);
        while let Some(timeout) = tally.next_timeout()
            && let Ok(Some(answer)) = tokio::time::timeout(timeout, answers.next()).await
        {
            let Some((id, answer)) = answer else { continue };
            let sync_ms = answer.header.map_or(0, |header| header.sync_ms);
            tally.record(id, answer.granted, Duration::from_millis(sync_ms.into()));
            if !answer.granted
                && let Ok(theirs) = vote_from(answer.vote)
                && theirs.leader_id.term >= term
            {
                let theirs = vote_to_adopt(theirs, id, sender).leader_id;
                newer = newer.max(Some((theirs.term, theirs.voted_for)));
            }
        }
        let newer = newer.map(|(term, voted_for)| Vote {
            leader_id: LeaderId { term, voted_for },
            committed: false,
        });
        (tally, newer)
    }

    async fn request_pre_vote(
        &self,
        voter: u64,
        address: &str,
        request: PreVoteRequest,
        pace: RaftTimeouts,
    ) -> Option<(u64, PreVoteResponse)> {
        let header = self.peers.header(voter, self.shard);
        let deadline = self.leader_clock.deadline(pace.pre_vote_timeout());
        let asked_at = self.leader_clock.monotonic();
        let answer = self
            .peers
            .call_at(address, header, &deadline, request)
            .await
            .ok()?;
        let took = self.leader_clock.monotonic().saturating_sub(asked_at);
        self.peers.measured(voter, took, answer.header.as_ref());
        Some((voter, answer))
    }

    /// Returns true if `voter` knows this leader and would campaign on a leadership transfer.
    pub(crate) async fn could_lead(&self, voter: u64) -> bool {
        self.probe_successor(voter, false).await
    }

    /// Like [`could_lead`](Self::could_lead). If this leader `insists`, a voter may overlook that it
    /// recently failed to replicate.
    pub(crate) async fn probe_successor(&self, voter: u64, insists: bool) -> bool {
        let voters = Voters::of(&self.raft, &self.peers);
        let Some(address) = voters.addresses.get(&voter) else {
            return false;
        };
        let vote = vote_to(&self.vote());
        // Only a probe: the vote is the current one. A voter that may not vote yet refuses.
        // A leader's log is never empty, so omitting it signals insistence. Older voters ignore that.
        let last = self.log.last_id().filter(|_| !insists);
        let request = PreVoteRequest {
            header: None,
            vote: Some(vote),
            last_log_id: last.as_ref().map(log_id_to),
        };
        let answer = self
            .request_pre_vote(voter, address, request, self.own_pace())
            .await;
        answer.is_some_and(|(_, answer)| answer.vote == Some(vote))
    }

    /// Adopts a newer vote, as openraft does when it loses an election, so that the next pre-vote
    /// is for an unused term.
    async fn adopt(&self, vote: Vote) -> Result<(), ()> {
        let asked = self.ask_for_vote(vote, self.log.last_id());
        asked.await.map(|_| ()).map_err(|_| ())
    }

    // ---- voting ----

    /// Passes a vote request to openraft, past its lease, which is far longer than ours. The caller has
    /// already checked ours.
    pub(crate) async fn ask_for_vote(
        &self,
        candidate: Vote,
        last: Option<LogId>,
    ) -> Result<VoteResponse<Types>, RaftError<Types>> {
        let mut request = VoteRequest::new(candidate, last);
        // openraft waives only the lease of the leader that is named here. If this replica has since
        // accepted another leader, it rightly refuses.
        request.leadership_transfer_from = Some(self.vote());
        self.raft.vote(request).await
    }

    pub(crate) fn vote(&self) -> Vote {
        self.raft.metrics().borrow_watched().vote
    }

    pub(crate) fn last_log_id(&self) -> Option<LogId> {
        self.log.last_id()
    }

    /// Decides a pre-vote. Granting it promises this voter to the candidate for one election.
    pub(crate) fn would_vote(&self, candidate: &Vote, last: Option<LogId>) -> bool {
        let (now, pace) = (self.leader_clock.monotonic(), self.own_pace());
        candidate.leader_id > self.vote().leader_id
            && last >= self.log.last_id()
            && self.is_free()
            && self
                .election
                .lock()
                .promise(now, candidate_of(candidate, last), pace)
    }

    /// Returns true if no leader holds a lease here, or the leader is transferring leadership.
    /// openraft checks the candidate's log and term.
    pub(crate) fn may_vote(&self, handed_over: bool) -> bool {
        handed_over || self.is_free()
    }

    /// Gives a candidate time to win before this voter campaigns itself.
    pub(crate) fn on_vote_request(&self, candidate: &Vote, last: Option<LogId>) {
        let (now, pace) = (self.leader_clock.monotonic(), self.own_pace());
        self.election
            .lock()
            .on_vote_request(now, candidate_of(candidate, last), pace);
    }

    /// Returns true if no leader holds a lease here.
    fn is_free(&self) -> bool {
        let now = self.leader_clock.monotonic();
        let (leads, term) = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            (metrics.state == ServerState::Leader, metrics.current_term)
        };
        if leads {
            !self.leader_clock.has_lease(term, now)
        } else {
            self.leader_clock
                .leader_until(term)
                .is_none_or(|until| until <= now)
        }
    }
}

fn candidate_of(vote: &Vote, last_log_id: Option<LogId>) -> Candidate {
    Candidate {
        last_log_id,
        id: vote.leader_id.voted_for,
    }
}
