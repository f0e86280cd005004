//! Chooses a new cluster's epoch and its first revision.
//!
//! After a restore or recovery, both follow the wall clock in microseconds. Data does not show what happened after it was copied:
//! the cluster may have gone on, or been restored from the same backup. But a shard makes fewer than
//! a million changes per second, so none of those clusters has a revision ahead of the clock.

use std::time::Duration;

use holdfast_proto::{Revision, timeline::Millis};

/// JSON parsers and Lua represent only integers below this exactly.
const EXACT_LIMIT: u64 = 1 << 53;
/// Leaves 17 years of changes at the highest rate.
const FIRST_REVISION_MAX: Revision = EXACT_LIMIT - (1 << 49);
/// A clock beyond this, in the year 2219, is wrong.
const CLOCK_MAX: u64 = EXACT_LIMIT - (1 << 50);
/// The revisions that are skipped if the clock is wrong: 12 days of changes at the highest rate.
const BLIND_GAP: u64 = 1 << 40;
/// Revisions that are further than this ahead of their log time did not start at the true time.
const LEAD_MAX: u64 = 60_000_000;
/// Earlier releases count epochs in seconds, which stay below this.
const SECONDS_MAX: u64 = 1 << 40;

/// Returns the epoch of a cluster that forms now. Its last three digits are random, to tell apart
/// clusters that form in the same millisecond.
pub(crate) fn at(wall_ms: Millis) -> u64 {
    micros(wall_ms).min(CLOCK_MAX) + rand::random_range(0..1_000_u64)
}

/// Returns the first revision of a cluster that forms from empty nodes. It counts in steps of 10 µs, which is
/// faster than a shard keeps changing, and starts over every 2.8 years. From 2^44 on, a session token would
/// require more than its reads have seen; see [`Token::note_lag`](holdfast_proto::Token::note_lag).
pub(crate) fn founding_revision(epoch: u64) -> Revision {
    epoch / 10 % (1 << 43)
}

/// Returns the epoch of a cluster that is created now from the data of `epoch`.
pub(crate) fn after(epoch: u64, wall_ms: Millis) -> u64 {
    let now = at(wall_ms);
    if now > epoch {
        now
    } else {
        // Two restores of one backup must still differ.
        epoch.saturating_add(rand::random_range(1..1_000_000_u64))
    }
}

/// Returns the time since an epoch began.
pub(crate) fn age(epoch: u64, wall_ms: Millis) -> Duration {
    let began = if epoch < SECONDS_MAX {
        Duration::from_secs(epoch)
    } else {
        Duration::from_micros(epoch)
    };
    Duration::from_millis(wall_ms).saturating_sub(began)
}

/// Returns the revision at which a new cluster continues data that had reached revision `highest` at
/// `log_time` in `epoch`. Returns `None` if too few revisions are left.
pub(crate) fn first_revision(
    highest: Revision,
    log_time: Millis,
    epoch: u64,
    wall_ms: Millis,
) -> Option<Revision> {
    let plausible = |ms: Millis| Some(micros(ms)).filter(|&time| time <= CLOCK_MAX);
    let written = plausible(log_time).unwrap_or(0);
    let known = highest.max(written);
    // The clock does not bound a cluster that was ahead of it, until it has passed the gap too. One that
    // has not run yet still has its predecessor's log time, but its epoch shows the clock.
    let is_ahead = highest > written + LEAD_MAX && highest.abs_diff(epoch) > LEAD_MAX;
    let bound = known.saturating_add(if is_ahead { BLIND_GAP } else { 0 });
    let first = match plausible(wall_ms) {
        Some(now) if now > bound => now,
        // This clock is wrong, or an earlier one was. It still orders the restores of one backup.
        _ => known.saturating_add(BLIND_GAP + micros(wall_ms) % BLIND_GAP),
    };
    (first <= FIRST_REVISION_MAX).then_some(first)
}

fn micros(ms: Millis) -> u64 {
    ms.saturating_mul(1_000)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    const NOW: Millis = 1_800_000_000_000;
    const DAY: Millis = 86_400_000;
    /// The most changes that a shard makes in a millisecond.
    const RATE: u64 = 999;
    const WRONG_CLOCKS: [Millis; 4] = [0, NOW - 400 * DAY, NOW - 1_000, NOW + 200_000 * DAY];

    fn first(highest: Revision, log_time: Millis, wall_ms: Millis) -> Revision {
        first_revision(highest, log_time, 1, wall_ms).unwrap()
    }

    #[test]
    fn epochs_of_one_second_differ() {
        assert!(at(NOW + 1) > at(NOW));
        let same_instant: BTreeSet<u64> = (0..20).map(|_| at(NOW)).collect();
        assert!(same_instant.len() > 10);
    }

    #[test]
    fn epoch_rises_with_any_clock() {
        for old in [1, NOW / 1_000, at(NOW)] {
            for clock in WRONG_CLOCKS {
                let new: BTreeSet<u64> = (0..20).map(|_| after(old, clock)).collect();
                assert!(new.len() > 10, "{old} at {clock}");
                assert!(new.iter().all(|&new| old < new && new < EXACT_LIMIT));
            }
        }
    }

    #[test]
    fn age_reads_both_units() {
        for epoch in [NOW / 1_000, NOW * 1_000] {
            assert_eq!(age(epoch, NOW + DAY), Duration::from_millis(DAY));
        }
    }

    #[test]
    fn revisions_pass_every_earlier_cluster() {
        // Each cluster writes at the highest rate, and is replaced from any earlier backup.
        let mut backups = vec![(7, NOW)];
        let (mut now, mut issued) = (NOW + 1, 7 + RATE);
        for (round, lifetime) in [1, 1_000, 400 * DAY, 2, DAY, 1].into_iter().enumerate() {
            for &(highest, log_time) in &backups {
                assert!(first(highest, log_time, now) >= issued, "round {round}");
            }
            let (highest, log_time) = backups[round / 2];
            let start = first(highest, log_time, now);
            backups.push((start + 1, now));
            (now, issued) = (now + lifetime, start + lifetime * RATE);
        }
    }

    #[test]
    fn revisions_pass_the_predecessor_with_a_wrong_clock() {
        let ahead = first(7, NOW, NOW + 400 * DAY);
        for highest in [7, first(7, NOW - DAY, NOW - DAY + 1), ahead] {
            for clock in WRONG_CLOCKS {
                let start = first(highest, NOW, clock);
                assert!(start > highest.max(micros(NOW)) + 10 * DAY * RATE);
                assert!(start < EXACT_LIMIT / 2);
                assert!(first(highest, NOW, clock + 500) > start + 500 * RATE);
            }
        }
    }

    #[test]
    fn revisions_stay_exact_or_run_out() {
        let mut highest = first(7, NOW, NOW + 1);
        let mut recoveries = 0;
        while let Some(next) = first_revision(highest, NOW, 1, NOW - DAY) {
            assert!(highest < next && next < EXACT_LIMIT);
            (highest, recoveries) = (next, recoveries + 1);
        }
        assert!(recoveries > 3_000, "{recoveries}");
        assert_eq!(first_revision(u64::MAX, u64::MAX, 1, u64::MAX), None);
    }

    #[test]
    fn revisions_pass_a_cluster_that_was_ahead_of_the_clock() {
        let ahead = first(7, NOW, NOW - 1_000);
        let issued = ahead + 10 * DAY * RATE;
        for days in [0, 5, 13] {
            let clock = ahead / 1_000 + 1_000 + days * DAY;
            assert!(first(ahead + 1, NOW, clock) > issued, "{days}");
        }
        let later = NOW + 40 * DAY;
        assert_eq!(first(ahead + 1, NOW, later), micros(later));
    }

    #[test]
    fn recovery_repeated_before_the_first_start_follows_the_clock() {
        let (written, again) = (NOW - DAY, NOW + 1_000);
        let (highest, epoch) = (first(7, written, NOW), after(1, NOW));
        let start = first_revision(highest, written, epoch, again);
        assert_eq!(start, Some(micros(again)));
    }
}
