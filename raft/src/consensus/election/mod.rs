//! The election timer. It replaces openraft's, whose timeouts are fixed, and adds a pre-vote.
//!
//! ```text
//! leader heard ─► lease expires ─► random wait ─► pre-vote ─► granted ─► election
//!                                      ▲             │ refused              │ lost: double the wait
//!                                      └─────────────┴──────────────────────┘
//! ```
//! A voter that grants a pre-vote refuses other candidates, and does not campaign, until that
//! candidate has had time to win. This prevents split votes on slow disks. If two candidates send
//! each other pre-votes at once, the one with the shorter log yields, or with equal logs the one
//! with the lower ID. This prevents split votes between distant voters.
//!
//! Pre-votes that fail must not keep out a candidate that could win. So until a candidate asks for
//! the vote itself, a promise yields to a greater candidate, and no pre-vote extends it.

pub(crate) mod campaign;
mod tally;

use std::time::Duration;

use super::{timeouts::RaftTimeouts, types::LogId};

/// The maximum number of times that the wait for an election doubles.
const DOUBLINGS_MAX: u32 = 4;
/// Caps the doubling, unless the base timeout is longer. Disk latency is already in the base, and a
/// cluster that lost elections by chance must not wait for minutes.
const BACKOFF_MAX: Duration = Duration::from_secs(5);

/// A replica's role, as the election timer sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ElectionRole {
    /// May not campaign, for example because it is not a voter or has just started.
    Bystander,
    Leads,
    /// The leader's lease lasts until this monotonic time, which may have passed.
    Follows {
        until: Duration,
    },
    Leaderless,
    /// The only voter, which has no other leader or candidate to wait for.
    Alone,
}

impl ElectionRole {
    /// Returns true if this replica leads, or its leader's lease is still running.
    pub(crate) fn has_leader(self, now: Duration) -> bool {
        match self {
            Self::Leads => true,
            Self::Follows { until } => until > now,
            Self::Bystander | Self::Leaderless | Self::Alone => false,
        }
    }
}

/// Ordered by preference: a greater candidate can win a lesser one's vote, but not the reverse.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Candidate {
    pub(crate) last_log_id: Option<LogId>,
    pub(crate) id: u64,
}

#[derive(Debug, Clone, Copy)]
struct VotePromise {
    candidate: Candidate,
    until: Duration,
    stage: CampaignStage,
}

/// How far the candidate of a promise is known to have come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CampaignStage {
    /// The candidate is this replica, which awaits the result of its pre-vote. A rival's pre-vote
    /// counts as simultaneous until `contested_until`. After that, this one is unlikely to succeed.
    OwnPreVote {
        contested_until: Duration,
    },
    PreVote,
    Election,
}

#[derive(Debug, Default)]
pub(crate) struct ElectionTimer {
    /// When the next pre-vote is due. `None` while a leader holds a lease.
    next: Option<Duration>,
    /// Postpones `next` while this voter's disk is slower than the quorum's.
    handicap: Duration,
    /// Elections started since there was last a leader.
    lost: u32,
    promised: Option<VotePromise>,
    /// This voter has given up a granted pre-vote since there was last a leader.
    has_deferred: bool,
    /// The role in which a pause last extended the timer. It differs once the leader was heard again.
    extended_in: Option<ElectionRole>,
}

impl ElectionTimer {
    /// Returns true if a pre-vote is due. `jitter` is in [0, 1).
    pub(crate) fn is_due(
        &mut self,
        now: Duration,
        situation: ElectionRole,
        pace: RaftTimeouts,
        jitter: f64,
    ) -> bool {
        let from = match situation {
            ElectionRole::Bystander => {
                self.next = None;
                return false;
            }
            ElectionRole::Leads => {
                *self = Self::default();
                return false;
            }
            ElectionRole::Follows { until } if until > now => {
                *self = Self::default();
                return false;
            }
            ElectionRole::Follows { until } => until,
            ElectionRole::Leaderless => now,
            ElectionRole::Alone => {
                self.next.get_or_insert(now);
                now
            }
        };
        let next = *self.next.get_or_insert(from + pace.election(jitter));
        now >= next + self.handicap && self.promised(now).is_none()
    }

    pub(crate) fn set_handicap(&mut self, handicap: Duration) {
        self.handicap = handicap;
    }

    /// Returns when the next pre-vote is due, as of the last [`is_due`](Self::is_due).
    pub(crate) fn due_at(&self) -> Option<Duration> {
        let promised_until = self
            .promised
            .map_or(Duration::ZERO, |promise| promise.until);
        Some((self.next? + self.handicap).max(promised_until))
    }

    /// Extends the timer once after a process pause. The leader may not have been silent: its
    /// messages may be waiting, or it may have been paused too.
    pub(crate) fn on_pause(
        &mut self,
        now: Duration,
        role: ElectionRole,
        pace: RaftTimeouts,
        jitter: f64,
    ) {
        if self.extended_in.replace(role) != Some(role) {
            self.next = Some(now + pace.heartbeat().max(pace.min_lease) + pace.election(jitter));
        }
    }

    /// Promises this voter to `candidate` for one election. Returns false if it is already promised
    /// to another.
    pub(crate) fn promise(
        &mut self,
        now: Duration,
        candidate: Candidate,
        pace: RaftTimeouts,
    ) -> bool {
        let kept = self.promised(now);
        let is_taken = |kept: VotePromise| {
            kept.candidate.id != candidate.id && !kept.gives_way_to(candidate, now)
        };
        if kept.is_some_and(is_taken) {
            return false;
        }
        let until = kept
            .filter(|kept| kept.stage == CampaignStage::PreVote)
            .map_or(now + pace.vote_timeout(), |kept| kept.until);
        self.keep(candidate, until, CampaignStage::PreVote);
        true
    }

    /// Records that `candidate` has asked for the vote itself, and gives it time to win.
    pub(crate) fn on_vote_request(
        &mut self,
        now: Duration,
        candidate: Candidate,
        pace: RaftTimeouts,
    ) {
        if self.promise(now, candidate, pace) {
            self.keep(
                candidate,
                now + pace.vote_timeout(),
                CampaignStage::Election,
            );
        }
    }

    /// Starts a pre-vote, during which this replica is promised to itself.
    pub(crate) fn start_pre_vote(&mut self, now: Duration, me: Candidate, pace: RaftTimeouts) {
        let until = now + pace.pre_vote_timeout() * 2;
        let contested_until = now + pace.election(0.0) + pace.round_trip;
        self.keep(me, until, CampaignStage::OwnPreVote { contested_until });
    }

    /// Returns true if this replica has not yielded to another candidate since its pre-vote began.
    pub(crate) fn may_campaign(&self) -> bool {
        self.promised
            .is_some_and(|promise| matches!(promise.stage, CampaignStage::OwnPreVote { .. }))
    }

    /// Returns true if this replica may leave the election to a rival. It does so only once, because the
    /// rival may be unable to win.
    pub(crate) fn defer_once(&mut self) -> bool {
        !std::mem::replace(&mut self.has_deferred, true)
    }

    /// Records a failed pre-vote.
    pub(crate) fn on_refused(&mut self, now: Duration, pace: RaftTimeouts, jitter: f64) {
        if self.may_campaign() {
            self.promised = None;
        }
        self.next = Some(now + pace.election(jitter));
    }

    /// Records the start of an election, and delays the next until this one has timed out.
    pub(crate) fn start_election(
        &mut self,
        now: Duration,
        me: Candidate,
        pace: RaftTimeouts,
        jitter: f64,
    ) {
        let least = pace.vote_timeout();
        let timeout = (least * 2u32.pow(self.lost.min(DOUBLINGS_MAX))).min(least.max(BACKOFF_MAX));
        self.lost = self.lost.saturating_add(1);
        self.keep(me, now + timeout, CampaignStage::Election);
        self.next = Some(now + timeout + pace.election(jitter));
    }

    fn keep(&mut self, candidate: Candidate, until: Duration, stage: CampaignStage) {
        self.promised = Some(VotePromise {
            candidate,
            until,
            stage,
        });
    }

    fn promised(&self, now: Duration) -> Option<VotePromise> {
        self.promised.filter(|promise| promise.until > now)
    }
}

impl VotePromise {
    fn gives_way_to(&self, candidate: Candidate, now: Duration) -> bool {
        match self.stage {
            CampaignStage::OwnPreVote { contested_until } => {
                candidate > self.candidate || now >= contested_until
            }
            CampaignStage::PreVote => candidate > self.candidate,
            CampaignStage::Election => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::consensus::types::CommittedLeaderId;

    const ME: Candidate = candidate(1);

    const fn candidate(id: u64) -> Candidate {
        Candidate {
            last_log_id: None,
            id,
        }
    }

    fn with_log(id: u64, index: u64) -> Candidate {
        Candidate {
            last_log_id: Some(LogId::new(CommittedLeaderId::new(1), index)),
            id,
        }
    }

    fn at(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn slow() -> RaftTimeouts {
        RaftTimeouts::new(at(400), Duration::ZERO)
    }

    #[test]
    fn campaign_waits_for_lease_and_election_timeout() {
        let (mut election, pace) = (ElectionTimer::default(), RaftTimeouts::default());
        let follows = |until| ElectionRole::Follows { until: at(until) };
        let mut due = |now, situation| election.is_due(at(now), situation, pace, 0.5);
        assert!(!due(0, follows(300)));
        assert!(!due(299, follows(300)));
        assert!(!due(301, follows(300)));
        assert!(!due(549, follows(300)));
        assert!(due(550, follows(300)), "300 and 250");
        assert!(!due(560, follows(860)), "it was heard again");
        assert!(!due(1000, follows(860)));
        assert!(due(1110, follows(860)));
    }

    #[test]
    fn candidate_defers_once_per_lost_leader() {
        let mut election = ElectionTimer::default();
        assert!(election.defer_once());
        assert!(!election.defer_once());
        let follows = ElectionRole::Follows { until: at(300) };
        election.is_due(at(0), follows, RaftTimeouts::default(), 0.0);
        assert!(election.defer_once());
    }

    #[test]
    fn leaders_and_bystanders_never_campaign() {
        let (mut election, pace) = (ElectionTimer::default(), RaftTimeouts::default());
        for situation in [ElectionRole::Bystander, ElectionRole::Leads] {
            assert!(!election.is_due(at(0), situation, pace, 0.0));
            assert!(!election.is_due(at(100_000), situation, pace, 0.0));
        }
        assert!(!election.is_due(at(100_000), ElectionRole::Leaderless, pace, 0.0));
        assert!(election.is_due(at(100_200), ElectionRole::Leaderless, pace, 0.0));
    }

    #[test]
    fn slow_voter_campaigns_after_the_fast_ones() {
        let (mut election, fast) = (ElectionTimer::default(), RaftTimeouts::default());
        assert_eq!(slow().handicap(slow()), Duration::ZERO);
        election.set_handicap(slow().handicap(fast));
        assert!(!election.is_due(at(0), ElectionRole::Leaderless, slow(), 0.0));
        assert!(!election.is_due(fast.election(1.0), ElectionRole::Leaderless, slow(), 0.0));
        assert_eq!(election.due_at(), Some(at(580)));
        assert!(election.is_due(at(580), ElectionRole::Leaderless, slow(), 0.0));
    }

    #[test]
    fn sole_voter_campaigns_at_once_and_awaits_the_result() {
        let mut election = ElectionTimer::default();
        assert!(election.is_due(at(7), ElectionRole::Alone, slow(), 0.5));
        election.start_election(at(7), ME, slow(), 0.5);
        assert!(!election.is_due(at(8), ElectionRole::Alone, slow(), 0.5));
    }

    #[test]
    fn paused_follower_waits_again_for_its_leader() {
        let (mut election, pace) = (ElectionTimer::default(), RaftTimeouts::default());
        let until = at(300);
        let follows = ElectionRole::Follows { until };
        assert!(!election.is_due(at(100), follows, pace, 0.0));
        election.on_pause(at(60_000), follows, pace, 0.0);
        assert!(!election.is_due(at(60_000), follows, pace, 0.0));
        assert!(!election.is_due(at(60_249), follows, pace, 0.0));
        // One that never runs for long enough stands all the same.
        election.on_pause(at(60_250), follows, pace, 0.0);
        assert!(election.is_due(at(60_250), follows, pace, 0.0));

        let until = at(61_000);
        assert!(!election.is_due(at(60_500), ElectionRole::Follows { until }, pace, 0.0));
        election.on_pause(at(90_000), ElectionRole::Follows { until }, pace, 0.0);
        assert!(!election.is_due(at(90_249), ElectionRole::Follows { until }, pace, 0.0));

        // The leader is heard, and the next pause begins before the timer is checked again.
        let follows = ElectionRole::Follows { until: at(90_500) };
        election.on_pause(at(120_000), follows, pace, 0.0);
        assert!(!election.is_due(at(120_249), follows, pace, 0.0));
    }

    #[test]
    fn voter_promises_one_candidate_and_defers_campaign() {
        let (mut election, pace) = (ElectionTimer::default(), slow());
        election.is_due(at(0), ElectionRole::Leaderless, pace, 0.0);
        assert!(election.promise(at(100), candidate(3), pace));
        assert!(
            election.promise(at(110), candidate(3), pace),
            "again to the same"
        );
        assert!(!election.promise(at(120), candidate(2), pace));
        assert!(!election.is_due(at(1000), ElectionRole::Leaderless, pace, 0.0));
        let over = at(100) + pace.vote_timeout();
        assert_eq!(election.due_at(), Some(over));
        assert!(election.is_due(over, ElectionRole::Leaderless, pace, 0.0));
        assert!(
            election.promise(over, candidate(2), pace),
            "the other had its time"
        );
    }

    #[test]
    fn a_candidate_waits_twice_as_long_after_each_lost_election() {
        let (mut election, pace) = (ElectionTimer::default(), RaftTimeouts::default());
        let mut now = at(0);
        let mut waits = Vec::new();
        for _ in 0..6 {
            election.start_pre_vote(now, ME, pace);
            election.start_election(now, ME, pace, 0.0);
            assert!(
                !election.promise(now, candidate(2), pace),
                "it stands itself"
            );
            let stood = now;
            while !election.is_due(now, ElectionRole::Leaderless, pace, 0.0) {
                now += at(20);
            }
            waits.push((now - stood - at(200)).as_millis() / pace.vote_timeout().as_millis());
        }
        assert_eq!(waits, [1, 2, 4, 8, 16, 16]);
        // On slow disks too it waits for seconds and not for minutes.
        let (mut election, now) = (ElectionTimer::default(), at(0));
        for _ in 0..6 {
            election.start_election(now, ME, slow(), 0.0);
        }
        let longest = now + BACKOFF_MAX + at(400);
        assert!(election.is_due(longest, ElectionRole::Leaderless, slow(), 0.0));
        let mut election = ElectionTimer::default();
        election.is_due(now, ElectionRole::Leads, pace, 0.0);
        election.start_election(now, ME, pace, 0.0);
        assert!(election.is_due(
            now + pace.vote_timeout() + at(200),
            ElectionRole::Leaderless,
            pace,
            0.0
        ));
    }

    #[test]
    fn simultaneous_pre_votes_leave_one_candidate() {
        let pace = slow();
        let (mut lesser, mut greater) = (ElectionTimer::default(), ElectionTimer::default());
        lesser.start_pre_vote(at(0), candidate(1), pace);
        greater.start_pre_vote(at(0), candidate(2), pace);
        assert!(!greater.promise(at(1), candidate(1), pace));
        assert!(lesser.promise(at(1), candidate(2), pace));
        assert!(greater.may_campaign());
        assert!(!lesser.may_campaign(), "though a third may have said yes");
        lesser.on_refused(at(2), pace, 0.0);
        assert!(!lesser.promise(at(3), candidate(0), pace), "it keeps to it");
    }

    #[test]
    fn candidate_with_shorter_log_yields() {
        let pace = slow();
        let (longer, shorter) = (with_log(1, 8), with_log(2, 7));
        let (mut of_longer, mut of_shorter) = (ElectionTimer::default(), ElectionTimer::default());
        of_longer.start_pre_vote(at(0), longer, pace);
        of_shorter.start_pre_vote(at(0), shorter, pace);
        assert!(!of_longer.promise(at(1), shorter, pace));
        assert!(of_shorter.promise(at(1), longer, pace));
        assert!(of_longer.may_campaign() && !of_shorter.may_campaign());
    }

    #[test]
    fn greatest_of_three_simultaneous_candidates_gets_every_promise() {
        let pace = RaftTimeouts::default();
        let [mut first, mut second, mut third] = [1, 2, 3].map(|id| {
            let mut election = ElectionTimer::default();
            election.start_pre_vote(at(0), candidate(id), pace);
            election
        });
        assert!(first.promise(at(5), candidate(2), pace));
        assert!(!third.promise(at(5), candidate(2), pace));
        assert!(first.promise(at(6), candidate(3), pace));
        assert!(second.promise(at(6), candidate(3), pace));
        assert!(third.may_campaign() && !second.may_campaign() && !first.may_campaign());
    }

    #[test]
    fn unanswered_pre_vote_yields_to_a_lesser_candidate() {
        let (mut election, pace) = (ElectionTimer::default(), RaftTimeouts::default());
        election.start_pre_vote(at(0), candidate(2), pace);
        assert!(!election.promise(at(199), candidate(1), pace));
        assert!(election.promise(at(200), candidate(1), pace));
        assert!(!election.may_campaign());
    }

    #[test]
    fn repeated_pre_votes_do_not_keep_out_a_longer_log() {
        let (mut election, pace) = (ElectionTimer::default(), slow());
        let (longer, shorter) = (with_log(2, 8), with_log(3, 7));
        assert!(election.promise(at(0), shorter, pace));
        assert!(election.promise(at(300), shorter, pace));
        assert!(election.promise(at(310), longer, pace));
        assert!(!election.promise(at(600), shorter, pace));
    }

    #[test]
    fn running_election_is_not_disturbed_by_a_longer_log() {
        let (mut election, pace) = (ElectionTimer::default(), slow());
        let (longer, shorter) = (with_log(2, 8), with_log(3, 7));
        election.on_vote_request(at(0), shorter, pace);
        assert!(!election.promise(at(10), longer, pace));
        assert!(election.promise(pace.vote_timeout(), longer, pace));
    }

    #[test]
    fn rejected_candidate_retries_and_may_promise_another() {
        let (mut election, pace) = (ElectionTimer::default(), slow());
        election.is_due(at(0), ElectionRole::Leaderless, pace, 0.0);
        election.start_pre_vote(at(200), ME, pace);
        election.on_refused(at(210), pace, 0.0);
        assert!(!election.is_due(at(400), ElectionRole::Leaderless, pace, 0.0));
        assert!(election.is_due(at(410), ElectionRole::Leaderless, pace, 0.0));
        assert!(election.promise(at(411), candidate(2), pace));
    }
}
