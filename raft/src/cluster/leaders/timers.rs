//! Decides when a leadership transfer is due. The target must have been fit for a while, and
//! repeated transfers back off, so that a voter that keeps failing as leader rarely disrupts writes.

use std::{collections::HashMap, time::Duration};

use holdfast_proto::ShardId;

use super::merit::Motive;
use crate::cluster::{concurrent::SHARDS_AT_ONCE, reports::caught_up::STABLE_FOR};

/// The pause after a transfer starts at `STABLE_FOR` and doubles this often, to 320 s.
const DOUBLINGS_MAX: u32 = 6;
/// The backoff resets after this long without a transfer.
const FORGET_AFTER: Duration = Duration::from_secs(600);
/// How long a voter must have better links than the leader, plus four round trips. Two nodes notice
/// within less than that of each other that a third has failed.
const LINKS_STABLE_FOR: Duration = Duration::from_millis(700);
/// The pause after a transfer for better links to voters. It does not grow, because requests fail
/// meanwhile. It outlasts a declined transfer, so that the next voter gets its turn.
const LINKS_PAUSE: Duration = Duration::from_secs(3);

/// A shard, and the voter that should take it over.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Transfer {
    pub(super) shard: ShardId,
    pub(super) voter: u64,
    /// The voter's process. A restart clears its timers.
    pub(super) session: Option<u64>,
    pub(super) motive: Motive,
}

/// Instants are monotonic.
#[derive(Default)]
pub(super) struct TransferTimers {
    fit_since: HashMap<Transfer, Duration>,
    backoffs: HashMap<Transfer, Backoff>,
}

struct Backoff {
    attempted_at: Duration,
    doublings: u32,
}

impl TransferTimers {
    /// Takes a sample of the transfers whose targets are fit, grouped by shard and best first.
    /// Returns those to attempt now: at most one per shard, and `SHARDS_AT_ONCE` in all.
    pub(super) fn take_due(
        &mut self,
        now: Duration,
        round_trip: Duration,
        fit: &[Transfer],
    ) -> Vec<Transfer> {
        let earlier = std::mem::take(&mut self.fit_since);
        self.backoffs
            .retain(|_, backoff| now < backoff.attempted_at + FORGET_AFTER);
        let mut due: Vec<Transfer> = Vec::new();
        for &transfer in fit {
            let since = earlier.get(&transfer).copied().unwrap_or(now);
            self.fit_since.insert(transfer, since);
            let has_room = due.len() < SHARDS_AT_ONCE
                && due.last().is_none_or(|last| last.shard != transfer.shard);
            let stable_for = match transfer.motive {
                Motive::VoterLinks | Motive::LearnerLinks => LINKS_STABLE_FOR + round_trip * 4,
                Motive::Preference => STABLE_FOR,
            };
            if has_room && now >= since + stable_for && self.attempt(now, transfer) {
                due.push(transfer);
            }
        }
        due
    }

    /// Records an attempt. Returns false if the previous one is too recent.
    fn attempt(&mut self, now: Duration, transfer: Transfer) -> bool {
        let pause = |doublings: u32| match transfer.motive {
            Motive::VoterLinks => LINKS_PAUSE,
            // A learner on a lossy link must not keep pausing the writes of all members.
            Motive::LearnerLinks | Motive::Preference => STABLE_FOR * 2u32.pow(doublings),
        };
        let doublings = match self.backoffs.get(&transfer) {
            Some(last) if now < last.attempted_at + pause(last.doublings) => return false,
            Some(last) => (last.doublings + 1).min(DOUBLINGS_MAX),
            None => 0,
        };
        let backoff = Backoff {
            attempted_at: now,
            doublings,
        };
        self.backoffs.insert(transfer, backoff);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn transfer(shard: ShardId, voter: u64, session: u64) -> Transfer {
        Transfer {
            shard,
            voter,
            session: Some(session),
            motive: Motive::Preference,
        }
    }

    /// Returns the seconds, up to `end`, in which a transfer is attempted.
    fn attempts(end: u64, fit_at: impl Fn(u64) -> Option<Transfer>) -> Vec<u64> {
        let mut timers = TransferTimers::default();
        let seconds = (0..end).filter(|&second| {
            let due = timers.take_due(
                Duration::from_secs(second),
                Duration::ZERO,
                fit_at(second).as_slice(),
            );
            !due.is_empty()
        });
        seconds.collect()
    }

    #[test]
    fn a_voter_must_stay_fit_for_five_seconds() {
        let fit_at = |second: u64| (second != 4 && second != 9).then_some(transfer(0, 2, 1));
        assert_eq!(attempts(17, fit_at), [15]);
    }

    #[test]
    fn repeated_transfers_back_off_until_the_voter_restarts() {
        let fit_at = |second: u64| Some(transfer(0, 2, second / 1000));
        assert_eq!(
            attempts(1008, fit_at),
            [5, 10, 20, 40, 80, 160, 320, 640, 960, 1005]
        );
    }

    #[test]
    fn transfer_for_a_voter_is_prompt_and_does_not_back_off() {
        let urgent = Transfer {
            motive: Motive::VoterLinks,
            ..transfer(0, 2, 1)
        };
        assert_eq!(attempts(12, |_| Some(urgent)), [1, 4, 7, 10]);
    }

    #[test]
    fn transfer_for_a_learner_is_prompt_and_backs_off() {
        let for_learner = Transfer {
            motive: Motive::LearnerLinks,
            ..transfer(0, 2, 1)
        };
        // The link fails for two seconds in every five.
        let fit_at = |second: u64| (second % 5 < 2).then_some(for_learner);
        assert_eq!(attempts(100, fit_at), [1, 6, 16, 36, 76]);
    }

    #[test]
    fn a_round_moves_a_bounded_number_of_shards_to_their_best_voters() {
        let fit = (0..20).flat_map(|shard| [transfer(shard, 3, 1), transfer(shard, 2, 1)]);
        let (fit, mut timers) = (fit.collect::<Vec<_>>(), TransferTimers::default());
        assert!(
            timers
                .take_due(Duration::ZERO, Duration::ZERO, &fit)
                .is_empty()
        );
        let best: Vec<_> = (0..16).map(|shard| transfer(shard, 3, 1)).collect();
        assert_eq!(timers.take_due(STABLE_FOR, Duration::ZERO, &fit), best);
    }
}
