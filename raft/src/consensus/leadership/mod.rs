//! A replica's view of its leader, its lag and log time.
//!
//! openraft's `current_leader` comes from the stored vote, so it survives restarts and partitions.
//! This view does not: a node has a leader only if it leads and a quorum acknowledged it within one
//! lease, or if it received an append or heartbeat of that term within two.

mod alarms;
mod lag;
mod lease;
mod log_time;
mod replica_time;
pub(crate) mod replication_monitor;
mod voter_clocks;

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use holdfast_proto::{ShardId, peer, timeline::Millis};
use parking_lot::Mutex;

use self::{
    alarms::ClockAlarms,
    lag::{LagConfirmations, LagTracker},
    lease::Lease,
    replica_time::ReplicaTime,
    voter_clocks::VoterClocks,
};
use super::{
    quorum::Quorum,
    timeouts::{RaftTimeouts, SharedTimeouts},
};
use crate::{
    runtime::{
        clock::{Clock, Deadline, difference_ms, millis},
        seq_cell::SeqCell,
    },
    state::State,
    transport::Peers,
};

/// How often a leader that may have been paused checks for new responses.
const FRESH_CLOCKS_POLL: Duration = Duration::from_millis(5);
/// How long the other voters leave the election to the target of a leadership transfer. The target
/// syncs its vote twice, and the election timeout allows only for the sync latency measured so far.
pub(crate) const TRANSFER_HEAD_START: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Leader {
    pub id: u64,
    pub term: u64,
    /// Whether this node is the leader.
    pub is_self: bool,
}

/// The last append or heartbeat received from a leader. Instants are monotonic.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LeaderContact {
    pub(crate) leader: u64,
    pub(crate) term: u64,
    at: Duration,
    /// The first contact with this leader in this term.
    first_at: Duration,
    /// When the leader last sent a message that a quorum acknowledged, as it reported. The error is
    /// at most the report's transit time.
    quorum_at: Option<Duration>,
}

impl LeaderContact {
    /// Returns until when this replica refuses other candidates. A leader that has long been
    /// without a quorum stops blocking them, even if its messages arrive here.
    fn until(&self, pace: RaftTimeouts) -> Duration {
        let kept_by = self.quorum_at.unwrap_or(self.first_at).max(self.first_at);
        (self.at + pace.lease()).min(kept_by + pace.abandoned_after())
    }
}

/// Tracks a replica's leader, lease, lag and log time.
pub(crate) struct LeaderClock {
    shard: ShardId,
    clock: Clock,
    state: Arc<State>,
    peers: Arc<Peers>,
    pace: Arc<SharedTimeouts>,
    /// This node's round trip to the shard's quorum while `pace` cannot change, and else zero.
    local_round_trip_ms: AtomicU64,
    lease: Lease,
    /// The latest term whose leadership this replica has offered to another voter, or 0.
    transferred_term: AtomicU64,
    /// The latest term with a transfer to another voter, and when that voter's head start ends.
    head_start: Mutex<(u64, Duration)>,
    heard: Mutex<Option<LeaderContact>>,
    time: SeqCell<ReplicaTime, 8>,
    /// The leader's latest time in a ReadIndex round.
    read_index_time: AtomicU64,
    quorum: Mutex<Quorum>,
    lag: LagTracker,
    confirmations: LagConfirmations,
    alarms: ClockAlarms,
}

impl LeaderClock {
    pub(crate) fn new(
        shard: ShardId,
        clock: Clock,
        state: Arc<State>,
        peers: Arc<Peers>,
        pace: Arc<SharedTimeouts>,
    ) -> Self {
        let time = ReplicaTime::new(state.applied().log_time, clock.monotonic());
        Self {
            shard,
            clock,
            state,
            peers,
            pace,
            local_round_trip_ms: AtomicU64::new(0),
            lease: Lease::default(),
            transferred_term: AtomicU64::new(0),
            head_start: Mutex::default(),
            heard: Mutex::default(),
            time: SeqCell::new(time),
            read_index_time: AtomicU64::new(0),
            quorum: Mutex::default(),
            lag: LagTracker::new(),
            confirmations: LagConfirmations::default(),
            alarms: ClockAlarms::default(),
        }
    }

    /// Records an append or heartbeat from a leader.
    pub(crate) fn record_append(&self, vote: Option<&peer::Vote>, header: Option<&peer::Header>) {
        if let (Some(vote), Some(header)) = (vote, header) {
            self.record_contact(header.from, vote.term, header.now_ms, header.proof);
        }
    }

    /// Records any message from the leader of `term`.
    pub(crate) fn record_contact(
        &self,
        leader: u64,
        term: u64,
        log_time: Millis,
        proof: Option<peer::LeaderProof>,
    ) {
        let at = self.clock.monotonic();
        {
            let mut heard = self.heard.lock();
            // Ignore a deposed leader that does not know it yet.
            if heard.is_some_and(|heard| heard.term > term) {
                return;
            }
            let before = heard.filter(|heard| heard.term == term && heard.leader == leader);
            // Not every message carries a proof; the previous one still holds.
            let quorum_at = proof
                .map(|proof| at.saturating_sub(Duration::from_millis(proof.ms_ago)))
                .or(before.and_then(|before| before.quorum_at));
            *heard = Some(LeaderContact {
                leader,
                term,
                at,
                first_at: before.map_or(at, |before| before.first_at),
                quorum_at,
            });
        }
        self.lease.superseded(term);
        self.time.update(|time| time.follow(log_time, at));
        if let Some(confirmed) = proof.and_then(|proof| proof.confirmed) {
            self.lag.remember(self.state.applied().index, None);
            self.lag.confirmed(at, &confirmed);
        }
    }

    // ---- timeouts ----

    pub(crate) fn pace(&self) -> RaftTimeouts {
        let local = Duration::from_millis(self.local_round_trip_ms.load(Ordering::Relaxed));
        self.pace
            .get()
            .max(RaftTimeouts::new(Duration::ZERO, local))
    }

    /// Sets whether this shard's timeouts also allow for the present round trip to its nearest quorum.
    pub(crate) fn use_local_round_trip(&self, is_used: bool) {
        let round_trip = |voter| {
            if voter == self.peers.identity().node_id {
                return Some(Duration::ZERO);
            }
            (!self.peers.link_is_down(voter)).then(|| self.peers.round_trip(voter))
        };
        let quorum = self.quorum.lock().clone();
        let needed = quorum.fastest(round_trip).filter(|_| is_used);
        let ms = u64::try_from(needed.unwrap_or_default().as_millis()).unwrap_or(u64::MAX);
        self.local_round_trip_ms.store(ms, Ordering::Relaxed);
    }

    /// Publishes the timeouts in shard 0's state to all replicas of this node.
    pub(crate) fn follow_pace(&self) {
        if self.shard == 0 {
            self.pace.set(self.state.applied().pace.into());
        }
    }

    pub(crate) fn monotonic(&self) -> Duration {
        self.clock.monotonic()
    }

    pub(crate) fn deadline(&self, timeout: Duration) -> Deadline {
        self.clock.deadline(timeout)
    }

    // ---- leader ----

    /// Returns the leader that this replica hears from, as long as a quorum acknowledges it.
    pub(crate) fn heard(&self) -> Option<LeaderContact> {
        let (now, heard_for) = (self.clock.monotonic(), self.pace().heard_for());
        let counts = |at: Duration| now.saturating_sub(at) < heard_for;
        (*self.heard.lock()).filter(|heard| counts(heard.at) && heard.quorum_at.is_some_and(counts))
    }

    /// Returns until when the leader that was last heard remains known and keeps its lease here,
    /// even if it sends nothing more.
    pub(crate) fn follows_until(&self) -> Option<Duration> {
        let (pace, heard) = (self.pace(), (*self.heard.lock())?);
        Some(heard.until(pace).min(heard.quorum_at? + pace.heard_for()))
    }

    /// Returns how long the leader has been silent beyond two heartbeat intervals.
    pub(crate) fn overdue(&self) -> Duration {
        self.heard().map_or(Duration::ZERO, |heard| {
            let due = heard.at + self.pace().heartbeat() * 2;
            self.clock.monotonic().saturating_sub(due)
        })
    }

    /// Returns when the lease of a leader of `term` or later expires here, if one was heard.
    pub(crate) fn leader_until(&self, term: u64) -> Option<Duration> {
        let pace = self.pace();
        (*self.heard.lock())
            .filter(|heard| heard.term >= term)
            .map(|heard| heard.until(pace))
    }

    /// Records that `member` acknowledged a message sent at `sent_at` in `term`.
    pub(crate) fn acknowledged(&self, member: u64, term: u64, sent_at: Duration) {
        let me = self.peers.identity().node_id;
        self.lease.acknowledge(me, member, term, sent_at);
    }

    /// Returns the age of the newest message that a quorum acknowledged in `term`, if any.
    pub(crate) fn quorum_acknowledged_ago(&self, term: u64, now: Duration) -> Option<Duration> {
        let me = self.peers.identity().node_id;
        let at = self.lease.by_quorum(me, term, now)?;
        Some(now.saturating_sub(at))
    }

    /// Returns true if this replica, as leader of `term`, holds the lease.
    pub(crate) fn has_lease(&self, term: u64, now: Duration) -> bool {
        self.quorum_acknowledged_ago(term, now)
            .is_some_and(|ago| ago < self.pace().lease())
    }

    /// Records that this leader is transferring the leadership of `term`. That cannot be undone.
    pub(crate) fn begin_transfer(&self, term: u64) {
        self.transferred_term.fetch_max(term, Ordering::Relaxed);
        self.yield_to_transfer(term);
    }

    /// Records that the leadership of `term` is being transferred to another voter. Only a term's
    /// first transfer counts, so that repeated attempts cannot prevent an election.
    pub(crate) fn yield_to_transfer(&self, term: u64) {
        let mut head_start = self.head_start.lock();
        if term > head_start.0 {
            *head_start = (term, self.clock.monotonic() + TRANSFER_HEAD_START);
        }
    }

    /// Returns true while the target of a transfer has its head start and no new leader was heard.
    pub(crate) fn is_yielding(&self, now: Duration) -> bool {
        let (term, until) = *self.head_start.lock();
        now < until && self.leader_until(term.saturating_add(1)).is_none()
    }

    pub(crate) fn is_transferring(&self, term: u64) -> bool {
        self.transferred_term.load(Ordering::Relaxed) == term
    }

    /// Updates the voters, on followers too: a new leader needs them for its first stamp.
    pub(crate) fn set_voters(&self, quorum: Quorum) {
        // Update this before the lease, which allows proposals.
        self.quorum.lock().clone_from(&quorum);
        self.lease.set_quorum(self.peers.identity().node_id, quorum);
    }

    // ---- lag ----

    /// Returns when this replica last had every acknowledged write, or `None` if never. `leads` is
    /// the term that it leads, provided that it has applied all earlier terms.
    pub(crate) fn current_at(&self, leads: Option<u64>) -> Option<Duration> {
        // Notice a jump of the wall clock now, so that the result's age includes it.
        let now = *self.clock.unpaused().end();
        let ago = leads.and_then(|term| self.quorum_acknowledged_ago(term, now));
        // Read the lease before the applied index, so that the index covers writes up to `led`.
        let led = ago.map(|ago| now.saturating_sub(ago));
        self.lag.current_at(self.state.applied().index, led)
    }

    /// Records that a ReadIndex round found no write after `index` acknowledged before `at`.
    pub(crate) fn proven(&self, at: Duration, index: u64) {
        self.lag.remember(self.state.applied().index, None);
        self.lag.proven(at, index);
    }

    /// Discards the lag proofs, after the state was replaced by one that may be older.
    pub(crate) fn reset_lag(&self) {
        self.lag.forget();
    }

    /// Returns the mark to include in a response to the leader.
    pub(crate) fn mark(&self) -> u64 {
        // Notice a jump of the wall clock now, so that it does not count towards this proof's age.
        self.lag.mark(*self.clock.unpaused().end())
    }

    /// Builds the proof of leadership for a message to `to` in `term`.
    pub(crate) fn proof(&self, term: u64, to: u64) -> Option<peer::LeaderProof> {
        let ago = self.quorum_acknowledged_ago(term, self.clock.monotonic())?;
        Some(peer::LeaderProof {
            ms_ago: millis(ago),
            confirmed: self.confirmations.of(term, to),
        })
    }

    /// Confirms the followers' marks, and records that this replica is current in case it is cut
    /// off next. It must lead `term` and have applied all earlier terms.
    pub(crate) fn confirm(&self, term: u64, members: impl Iterator<Item = u64>) {
        let now = *self.clock.unpaused().end();
        let Some(ago) = self.quorum_acknowledged_ago(term, now) else {
            return;
        };
        // Read after the lease, so that it covers every write acknowledged by `quorum_at`.
        let applied_index = self.state.applied().index;
        let quorum_at = now.saturating_sub(ago);
        self.lag.remember(applied_index, Some(quorum_at));
        for member in members {
            let view = self.peers.view(self.shard, member);
            if let Some((mark, heard_at)) = view.and_then(|view| Some((view.mark?, view.heard_at)))
            {
                self.confirmations
                    .step(term, member, (mark, heard_at), quorum_at, applied_index);
            }
        }
    }

    // ---- log time ----

    /// Returns the time for reads: the leader's log time, extrapolated. Before any contact, this is
    /// the node's own estimate.
    pub(crate) fn now(&self) -> Millis {
        let applied = self.state.applied().log_time;
        let (at, time) = (self.clock.monotonic(), self.time.read());
        time.for_reads(at)
            .unwrap_or_else(|| self.peers.own_clock().alone(applied))
            .max(applied)
    }

    /// Returns the time for reads, unless it is unknown or waits for a leader that is well behind.
    pub(crate) fn running_time(&self) -> Option<Millis> {
        let at = self.clock.monotonic();
        self.time.read().running(at)
    }

    /// Returns the log time to send to followers, or 0 if unknown. It never exceeds the next stamp.
    pub(crate) fn log_time(&self) -> Millis {
        // Read the instant first: log time may be slowed down right after it is read.
        let at = self.clock.monotonic();
        self.time.read().for_followers(at)
    }

    /// Returns the time for a read that has just completed a ReadIndex round. Unlike [`Self::now`], it
    /// is not extrapolated: a replica that was cut off while its leader slewed is ahead of the leader.
    pub(crate) fn read_index_time(&self) -> Millis {
        let leader_time = self.read_index_time.load(Ordering::Acquire);
        let applied = self.state.applied().log_time;
        // The recorded time is the later one only if the cluster's time has gone back since.
        leader_time.max(applied).min(self.now())
    }

    /// Returns the log time that has passed since the latest ReadIndex round.
    pub(crate) fn since_read_index(&self) -> Duration {
        let latest = self.read_index_time.load(Ordering::Relaxed);
        Duration::from_millis(self.now().saturating_sub(latest))
    }

    /// Records this leader's time during a ReadIndex round.
    pub(crate) fn record_read_index_time(&self) {
        self.read_index_time.fetch_max(self.now(), Ordering::AcqRel);
    }

    /// Adopts the leader's time from a ReadIndex response.
    pub(crate) fn adopt_read_index_time(&self, leader_time: Millis) {
        let at = self.clock.monotonic();
        if self.time.read().for_reads(at) < Some(leader_time) {
            self.time.update(|time| time.follow(leader_time, at));
        }
        self.read_index_time
            .fetch_max(leader_time, Ordering::AcqRel);
    }

    pub(crate) fn knows_time(&self) -> bool {
        self.time.read().is_known()
    }

    /// Brings this leader's time up to the voters' clocks. Returns whether the time is known.
    pub(crate) fn synchronize(&self) -> bool {
        self.stamp();
        self.knows_time()
    }

    /// Waits until a quorum has responded since the machine may have been paused. Until then, log time
    /// and the known clocks lack the pause. Returns false if there is no lease to wait under.
    pub(crate) async fn wait_for_fresh_clocks(&self) -> bool {
        let (since, mut now) = self.clock.unpaused().into_inner();
        if since.is_zero() {
            return true;
        }
        loop {
            match self.quorum_acknowledged_ago(self.lease.term(), now) {
                Some(ago) if now.saturating_sub(ago) >= since => return true,
                Some(ago) if ago < self.pace().lease() => {}
                _ => return false,
            }
            tokio::time::sleep(FRESH_CLOCKS_POLL).await;
            now = self.clock.monotonic();
        }
    }

    /// Returns the timestamp for a new log entry. Stamps never decrease.
    pub(crate) fn stamp(&self) -> Millis {
        self.time.update(|time| {
            let now = self.clock.monotonic();
            let (clocks, applied) = (self.voter_clocks(now), self.state.applied().log_time);
            let reached = match &clocks {
                Some(clocks) if !time.is_known() => clocks.resume_at(applied).max(applied),
                Some(clocks) => {
                    // Read the instant again, so that no kept time is from a later one.
                    let log_time = time.for_followers(self.clock.monotonic());
                    clocks.kept_ahead_of(log_time).unwrap_or(0).max(applied)
                }
                None => applied,
            };
            time.advance(now, clocks.map(|clocks| clocks.bounds), reached)
        })
    }

    /// Keeps a leader's log time within the voters' clocks, and updates the clock alarms.
    pub(crate) fn keep_time(&self) {
        if !self.synchronize() {
            return;
        }
        let now = self.clock.monotonic();
        if let Some(clocks) = self.voter_clocks(now) {
            // Where the clocks disagree, log time says which of them is right.
            let log_time = self.time.read().for_followers(now);
            let voters = clocks.bounds.nearest(log_time);
            self.alarms.note(
                difference_ms(self.clock.wall_ms(), voters),
                difference_ms(log_time, voters),
            );
        }
    }

    /// Returns how far log time was ahead of the voters' clock at this leader's last check.
    pub(crate) fn log_time_ahead_ms(&self) -> i64 {
        self.alarms.log_time_ahead_ms()
    }

    /// Returns true if this leader's clock differs widely from the voters'.
    pub(crate) fn is_skewed(&self) -> bool {
        self.alarms.is_skewed()
    }

    fn voter_clocks(&self, now: Duration) -> Option<VoterClocks> {
        let clock_of = |voter| self.peers.clock_of(self.shard, voter, now);
        VoterClocks::read(&self.quorum.lock(), clock_of)
    }
}
