//! A replica's estimate of log time, which decides what has expired.
//!
//! After a restart the time is unknown until a leader or the clocks of a quorum supply it: the last
//! stamp says nothing about the downtime. Once it is known, a delayed message does not move it back.

use std::time::Duration;

use holdfast_proto::timeline::Millis;

use crate::agreement::log_time::LogTime;

/// Sent by a leader that does not know the time yet.
const UNKNOWN: Millis = 0;
/// How long reads wait for a leader's earlier time to catch up. After that the leader is believed.
const HOLD_MAX: Duration = Duration::from_secs(10);

#[derive(Debug, Clone)]
pub(super) struct ReplicaTime {
    log: LogTime,
    is_known: bool,
    /// The time that reads had reached before the leader's last message.
    held: Millis,
    /// Monotonic.
    held_until: Duration,
}

impl ReplicaTime {
    pub(super) fn new(last_stamp: Millis, now: Duration) -> Self {
        Self {
            log: LogTime::new(last_stamp, now),
            is_known: false,
            held: 0,
            held_until: Duration::ZERO,
        }
    }

    pub(super) fn is_known(&self) -> bool {
        self.is_known
    }

    pub(super) fn for_reads(&self, now: Duration) -> Option<Millis> {
        let held = if now < self.held_until { self.held } else { 0 };
        self.is_known.then(|| self.log.at(now).max(held))
    }

    pub(super) fn for_followers(&self, now: Duration) -> Millis {
        if self.is_known {
            self.log.at(now)
        } else {
            UNKNOWN
        }
    }

    /// Adopts the time in a leader's message.
    pub(super) fn follow(&mut self, leader_time: Millis, now: Duration) {
        if leader_time == UNKNOWN {
            return;
        }
        let reached = self.for_reads(now).unwrap_or(0);
        if reached != self.held {
            (self.held, self.held_until) = (reached, now + HOLD_MAX);
        }
        self.log = LogTime::new(leader_time, now);
        self.is_known = true;
    }

    /// Takes a leader's step, as [`LogTime::advance`], and returns its stamp.
    pub(super) fn advance(
        &mut self,
        now: Duration,
        voters: Option<Millis>,
        applied: Millis,
    ) -> Millis {
        self.log.advance(now, voters, applied);
        self.is_known |= voters.is_some();
        self.log.at(now)
    }

    pub(super) fn ahead_ms(&self, now: Duration, voters: Millis) -> i64 {
        self.log.ahead_ms(now, voters)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Millis = 1_800_000_000_000;
    const HOUR: Millis = 3_600_000;

    fn at(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn restarted_leader_does_not_spread_its_last_stamp() {
        let mut leader = ReplicaTime::new(NOW - HOUR, at(0));
        let mut follower = leader.clone();
        leader.advance(at(0), None, NOW - HOUR);
        follower.follow(leader.for_followers(at(0)), at(0));
        assert_eq!(leader.for_reads(at(0)), None);
        assert_eq!(follower.for_reads(at(0)), None);

        leader.advance(at(5), Some(NOW), NOW - HOUR);
        follower.follow(leader.for_followers(at(5)), at(5));
        assert_eq!(follower.for_reads(at(5)), Some(NOW));
    }

    #[test]
    fn delayed_messages_do_not_move_time_back() {
        let mut time = ReplicaTime::new(0, at(0));
        time.follow(NOW, at(0));
        for sent in [50, 100] {
            time.follow(NOW + sent, at(HOUR));
            assert_eq!(time.for_reads(at(HOUR)), Some(NOW + HOUR));
        }
        time.follow(NOW + HOUR + 5, at(HOUR + 5));
        assert_eq!(time.for_reads(at(HOUR + 9)), Some(NOW + HOUR + 9));
    }

    #[test]
    fn replica_far_ahead_rejoins_its_leader() {
        let mut time = ReplicaTime::new(0, at(0));
        time.follow(NOW + HOUR, at(0));
        for ms in (0..11_000).step_by(50) {
            time.follow(NOW + ms, at(ms));
        }
        assert_eq!(time.for_reads(at(11_000)), Some(NOW + 11_000));
    }
}
