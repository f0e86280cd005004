//! A replica's estimate of log time, which decides what has expired.
//!
//! After a restart the time is unknown until a leader or the clocks of a quorum supply it: the last
//! stamp says nothing about the downtime. Once it is known, a delayed message does not move it back.

use std::time::Duration;

use holdfast_proto::timeline::Millis;

use super::{
    log_time::LogTime,
    voter_clocks::{MISSED_MS_MIN, TimeBounds},
};
use crate::runtime::seq_cell::{Words, instant_from_word, instant_to_word, nanos};

/// Sent by a leader that does not know the time yet.
const UNKNOWN: Millis = 0;
/// How long reads wait for a leader's earlier time to catch up. After that the leader is believed.
const HOLD_MAX: Duration = Duration::from_secs(10);
/// A leader that has been silent for this long is not catching up.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Clone)]
pub(super) struct ReplicaTime {
    log: LogTime,
    is_known: bool,
    hold: Option<Hold>,
}

/// A time that reads have reached and the leader's messages have not. Instants are monotonic.
#[derive(Debug, Clone, Copy)]
struct Hold {
    reached: Millis,
    since: Duration,
    last_contact: Duration,
}

impl Hold {
    /// Stands still while a leader can catch up. If the messages stop, the last ones may have been
    /// delayed, so time runs on from where reads were.
    fn at(self, now: Duration) -> Millis {
        if now > self.last_contact + CONTACT_TIMEOUT {
            self.run_on(now)
        } else {
            self.reached
        }
    }

    /// Returns the time that reads would have reached without the hold.
    fn run_on(self, now: Duration) -> Millis {
        LogTime::new(self.reached, self.since).at(now)
    }
}

impl ReplicaTime {
    pub(super) fn new(last_stamp: Millis, now: Duration) -> Self {
        Self {
            log: LogTime::new(last_stamp, now),
            is_known: false,
            hold: None,
        }
    }

    pub(super) fn is_known(&self) -> bool {
        self.is_known
    }

    pub(super) fn for_reads(&self, now: Duration) -> Option<Millis> {
        let held = self.hold.map_or(0, |hold| hold.at(now));
        self.is_known.then(|| self.log.at(now).max(held))
    }

    /// Returns the time for reads, unless it is held for a leader that is well behind.
    pub(super) fn running(&self, now: Duration) -> Option<Millis> {
        let most = self.log.at(now).saturating_add(MISSED_MS_MIN);
        self.for_reads(now).filter(|&time| time <= most)
    }

    /// Returns the time to send as leader. A new leader sends messages before its first step, when its
    /// log time may still be that of a delayed message.
    pub(super) fn for_followers(&self, now: Duration) -> Millis {
        self.running(now).unwrap_or(UNKNOWN)
    }

    /// Adopts the time in a leader's message.
    pub(super) fn follow(&mut self, leader_time: Millis, now: Duration) {
        if leader_time == UNKNOWN {
            return;
        }
        let reached = self.for_reads(now).unwrap_or(0);
        self.log = LogTime::new(leader_time, now);
        self.update_hold(reached, now);
        self.is_known = true;
    }

    /// Takes a leader's step, as [`LogTime::advance`], and returns its stamp. A leader resumes from the
    /// time that its reads have reached, because its predecessor's messages may have been delayed.
    /// No message will end the hold, so the time that it stood still counts, as far as the clocks allow.
    pub(super) fn advance(
        &mut self,
        now: Duration,
        voters: Option<TimeBounds>,
        applied: Millis,
    ) -> Millis {
        let latest = voters.map_or(Millis::MAX, |voters| voters.latest);
        let resumed = |hold: Hold| hold.run_on(now).min(latest).max(hold.at(now));
        let reached = self.hold.take().map_or(0, resumed);
        self.log.advance(now, voters, applied.max(reached));
        self.is_known |= voters.is_some();
        self.log.at(now)
    }

    /// Holds reads at `reached` until log time catches up, or has failed to for [`HOLD_MAX`].
    fn update_hold(&mut self, reached: Millis, now: Duration) {
        let continued = self.hold.filter(|hold| hold.reached == reached);
        let since = continued.map_or(now, |hold| hold.since);
        let is_needed = reached > self.log.at(now) && now < since + HOLD_MAX;
        self.hold = is_needed.then_some(Hold {
            reached,
            since,
            last_contact: now,
        });
    }
}

impl Words<8> for ReplicaTime {
    fn to_words(&self) -> [u64; 8] {
        let [a, b, c, d] = self.log.to_words();
        let is_known = u64::from(self.is_known);
        let reached = self.hold.map_or(0, |hold| hold.reached);
        let since = instant_to_word(self.hold.map(|hold| hold.since));
        let last_contact = self.hold.map_or(0, |hold| nanos(hold.last_contact));
        [a, b, c, d, is_known, reached, since, last_contact]
    }

    #[inline]
    fn from_words([a, b, c, d, is_known, reached, since, last_contact]: [u64; 8]) -> Self {
        Self {
            log: LogTime::from_words([a, b, c, d]),
            is_known: is_known != 0,
            hold: instant_from_word(since).map(|since| Hold {
                reached,
                since,
                last_contact: Duration::from_nanos(last_contact),
            }),
        }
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

        leader.advance(at(5), TimeBounds::exactly(NOW), NOW - HOUR);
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
            assert_eq!(time.running(at(HOUR)), None);
        }
        time.follow(NOW + HOUR + 5, at(HOUR + 5));
        assert_eq!(time.running(at(HOUR + 9)), Some(NOW + HOUR + 9));
        assert_eq!(time.for_reads(at(HOUR + 9)), Some(NOW + HOUR + 9));
    }

    #[test]
    fn time_runs_on_when_a_delayed_message_is_the_last() {
        let mut time = ReplicaTime::new(0, at(0));
        time.follow(NOW, at(0));
        time.follow(NOW + 50, at(HOUR));
        for later in [0, 3_000, 60_000] {
            assert_eq!(time.for_reads(at(HOUR + later)), Some(NOW + HOUR + later));
        }
    }

    #[test]
    fn delayed_message_does_not_move_a_leaders_stamps_back() {
        let mut time = ReplicaTime::new(0, at(0));
        time.follow(NOW, at(0));
        // The voters' clocks are behind, so they cannot restore the time.
        let before = time.advance(at(1_000), TimeBounds::exactly(NOW - HOUR), 0);
        time.follow(NOW + 50, at(1_000));
        assert_eq!(
            time.advance(at(1_000), TimeBounds::exactly(NOW - HOUR), 0),
            before
        );
        assert_eq!(time.for_followers(at(1_000)), before);
    }

    #[test]
    fn new_leader_does_not_spread_the_time_of_a_delayed_message() {
        let mut leader = ReplicaTime::new(0, at(0));
        leader.follow(NOW, at(0));
        leader.follow(NOW + 50, at(HOUR));
        let mut restarted = ReplicaTime::new(NOW, at(HOUR));
        for ms in [HOUR + 400, HOUR + 3_000] {
            restarted.follow(leader.for_followers(at(ms)), at(ms));
            assert_eq!(restarted.for_reads(at(ms)), None);
        }

        let ms = HOUR + 3_005;
        leader.advance(at(ms), TimeBounds::exactly(NOW + ms), NOW);
        restarted.follow(leader.for_followers(at(ms)), at(ms));
        assert_eq!(restarted.for_reads(at(ms)), Some(NOW + ms));
    }

    #[test]
    fn new_leader_counts_the_time_of_a_hold_unless_the_clocks_contradict_it() {
        let late_clock = Some(TimeBounds {
            earliest: NOW,
            latest: NOW + HOUR + 1_900,
        });
        let cases = [
            (None, 1_900),
            (late_clock, 1_900),
            (TimeBounds::exactly(NOW + HOUR + 500), 500),
            (TimeBounds::exactly(NOW), 0),
        ];
        for (voters, counted) in cases {
            let mut time = ReplicaTime::new(0, at(0));
            time.follow(NOW, at(0));
            time.follow(NOW + 50, at(HOUR));
            let stamp = time.advance(at(HOUR + 1_900), voters, NOW);
            assert_eq!(stamp, NOW + HOUR + counted, "{voters:?}");
        }
    }

    #[test]
    fn conversion_to_words_keeps_the_time_and_the_hold() {
        let mut time = ReplicaTime::new(0, at(0));
        time.follow(NOW, at(0));
        time.advance(Duration::from_nanos(7), TimeBounds::exactly(NOW - 5), 0);
        time.follow(NOW + 50, at(HOUR) + Duration::from_nanos(7));
        assert!(time.hold.is_some());
        let copy = ReplicaTime::from_words(time.to_words());
        assert_eq!(format!("{copy:?}"), format!("{time:?}"));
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
