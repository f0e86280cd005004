//! Orders entries for eviction, and finds the cutoff that frees a number of bytes in bounded memory.
//!
//! Entries go by idle time, longest first. Pure LRU would let keys that are read once displace those
//! that are read regularly, so a short interval between a key's reads lowers its score. An entry that
//! is read neither less recently nor less often than another never goes before it. A burst of reads
//! counts as one read once it is over.
//! Negative entries go before all values, because anyone can create them by reading.

use holdfast_policy::{Eviction, Refresh};
use holdfast_proto::{timeline::Millis, v1::Origin};
use holdfast_raft::EntryInfo;

use crate::access_times::{Access, BURST_MS};

/// The weight of the idle time of a key that was not read repeatedly.
const ONE_READ_WEIGHT: u64 = 16;
/// The read that caused a fetch may take this long to be reported by a follower.
const REPORT_LAG_MS: Millis = 2_000;
/// Scores are told apart to this many bits after their leading one, which is about 3 %.
const PRECISION_BITS: u32 = 5;
/// The ranks of one tier.
const TIER_RANKS: usize = 64 << PRECISION_BITS;
/// The tier above those of the protected and the ordinary entries.
const NEGATIVE_TIER: usize = 2;

/// An entry's place in the eviction order. Higher ranks go first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rank(usize);

/// The bytes of the evictable entries, by rank.
pub(super) struct RankHistogram(Vec<u64>);

/// Selects all entries above a rank, and some at that rank.
#[derive(Debug)]
pub(super) struct Cutoff {
    rank: Rank,
    bytes_at_rank: u64,
    bytes_left: u64,
}

impl Rank {
    /// Returns `None` if the entry may not be evicted. `is_protected` entries go after all others.
    /// Other negative entries go first, whatever `eviction` says.
    pub(super) fn of(
        entry: &EntryInfo,
        eviction: Eviction,
        refresh: Refresh,
        is_protected: bool,
        access: impl FnOnce() -> Option<Access>,
        now: Millis,
    ) -> Option<Self> {
        let is_fetched = entry.origin == Origin::Fetched;
        let goes_first = entry.is_negative && !is_protected;
        if !is_evictable(entry, eviction, is_protected) {
            return None;
        }
        let (used_at, interval, is_burst) = match access() {
            None => (entry.changed_at, None, false),
            // A refresh is not a use.
            Some(read) if is_fetched => {
                let is_new = now.saturating_sub(entry.changed_at) < REPORT_LAG_MS
                    && refresh != Refresh::Always;
                let missed_at = if is_new { entry.changed_at } else { 0 };
                (read.at.max(missed_at), read.interval, read.is_burst())
            }
            // A client's write is one.
            Some(read) => {
                let between = read.at.abs_diff(entry.changed_at);
                let interval = read.interval.unwrap_or(between);
                let is_burst = read.is_burst() && between < BURST_MS;
                (read.at.max(entry.changed_at), Some(interval), is_burst)
            }
        };
        let idle = now.saturating_sub(used_at);
        // A burst that has just had a read may be the start of regular reads.
        let score = score(idle, interval.filter(|_| !is_burst || idle < BURST_MS));
        let tier = usize::from(!is_protected) + usize::from(goes_first);
        Some(Self(tier * TIER_RANKS + logarithm(score)))
    }
}

pub(super) fn is_evictable(entry: &EntryInfo, eviction: Eviction, is_protected: bool) -> bool {
    let is_allowed = match eviction {
        Eviction::All => true,
        Eviction::Refetchable => entry.origin == Origin::Fetched,
        Eviction::Never => false,
    };
    is_allowed || entry.is_negative && !is_protected
}

/// Estimates the time until a key's next read, in arbitrary units.
fn score(idle: Millis, interval: Option<Millis>) -> u64 {
    let unrepeated = idle.saturating_mul(ONE_READ_WEIGHT);
    interval.map_or(unrepeated, |interval| {
        unrepeated.min(interval.saturating_add(idle / 2))
    })
}

/// Maps a score to `0..TIER_RANKS`, keeping the order.
fn logarithm(score: u64) -> usize {
    let shift = (score | 1).ilog2().saturating_sub(PRECISION_BITS);
    ((u64::from(shift) << PRECISION_BITS) + (score >> shift)) as usize
}

impl Default for RankHistogram {
    fn default() -> Self {
        Self(vec![0; (NEGATIVE_TIER + 1) * TIER_RANKS])
    }
}

impl RankHistogram {
    pub(super) fn add(&mut self, rank: Rank, bytes: u64) {
        self.0[rank.0] += bytes;
    }

    pub(super) fn total_bytes(&self) -> u64 {
        self.0.iter().sum()
    }

    pub(super) fn negative_bytes(&self) -> u64 {
        self.0[NEGATIVE_TIER * TIER_RANKS..].iter().sum()
    }

    /// Returns the cutoff that selects `bytes`, or everything if there is less.
    pub(super) fn cutoff(&self, bytes: u64) -> Cutoff {
        let (mut rank, mut bytes_at_rank) = (self.0.len() - 1, bytes);
        while rank > 0 && self.0[rank] < bytes_at_rank {
            bytes_at_rank -= self.0[rank];
            rank -= 1;
        }
        Cutoff {
            rank: Rank(rank),
            bytes_at_rank,
            bytes_left: bytes,
        }
    }
}

impl Cutoff {
    /// Returns whether an entry is selected, and counts it if so.
    pub(super) fn takes(&mut self, rank: Rank, bytes: u64) -> bool {
        if self.is_reached() || rank < self.rank || rank == self.rank && self.bytes_at_rank == 0 {
            return false;
        }
        if rank == self.rank {
            self.bytes_at_rank = self.bytes_at_rank.saturating_sub(bytes);
        }
        self.bytes_left = self.bytes_left.saturating_sub(bytes);
        true
    }

    pub(super) fn is_reached(&self) -> bool {
        self.bytes_left == 0
    }
}

#[cfg(test)]
mod tests {
    use holdfast_proto::Key;

    use super::*;
    use crate::access_times::{AccessTimes, KeyHash, ReadScale};

    const NOW: Millis = 1_000_000;

    fn rank(
        origin: Origin,
        eviction: Eviction,
        is_protected: bool,
        read: Option<(Millis, Option<Millis>)>,
    ) -> Option<Rank> {
        let access = read.and_then(|(idle, interval)| match interval {
            None => access_after(&[idle]),
            Some(interval) => access_after(&[3, 2, 1, 0].map(|n| idle + n * interval)),
        });
        let (entry, refresh) = (entry(origin, 500_000), Refresh::OnAccess);
        Rank::of(&entry, eviction, refresh, is_protected, || access, NOW)
    }

    /// Ranks an entry that was stored `age` ago, and read at each of `ages`.
    fn rank_after(origin: Origin, age: Millis, ages: &[Millis]) -> Option<Rank> {
        let (entry, refresh) = (entry(origin, age), Refresh::OnAccess);
        let access = || access_after(ages);
        Rank::of(&entry, Eviction::All, refresh, false, access, NOW)
    }

    fn entry(origin: Origin, age: Millis) -> EntryInfo {
        EntryInfo {
            key: Key::new("k").unwrap(),
            bytes: 100,
            quota_bytes: 100,
            origin,
            changed: 1,
            changed_at: NOW - age,
            has_failure: false,
            is_negative: false,
        }
    }

    fn access_after(ages: &[Millis]) -> Option<Access> {
        let (times, key) = (AccessTimes::new(1 << 20), KeyHash::of(b"k"));
        for age in ages {
            times.record(key, NOW - age, ReadScale::Unscored);
        }
        times.access(key)
    }

    #[test]
    fn client_values_are_evictable_only_by_choice() {
        let is_evictable = |origin, eviction| rank(origin, eviction, false, None).is_some();
        for origin in [Origin::Plain, Origin::Set] {
            assert!(!is_evictable(origin, Eviction::Refetchable));
            assert!(is_evictable(origin, Eviction::All));
        }
        assert!(is_evictable(Origin::Fetched, Eviction::Refetchable));
        assert!(!is_evictable(Origin::Fetched, Eviction::Never));
    }

    #[test]
    fn idle_and_rarely_read_entries_go_first() {
        let fetched = |protected, read| rank(Origin::Fetched, Eviction::All, protected, read);
        let order = [
            fetched(false, None),
            fetched(false, Some((20_000, None))),
            fetched(false, Some((10_000, None))),
            fetched(false, Some((20_000, Some(30_000)))),
            fetched(false, Some((20_000, Some(1_000)))),
            fetched(false, Some((10, None))),
            fetched(true, None),
            fetched(true, Some((10, None))),
        ];
        assert!(order.is_sorted_by(|first, next| first > next), "{order:?}");
    }

    #[test]
    fn finished_burst_ranks_like_one_read() {
        let bursts: [&[Millis]; 4] = [
            &[6_100, 6_000],
            &[7_000, 6_000],
            &[6_200, 6_100, 6_000],
            &[7_500, 7_000, 6_500, 6_000],
        ];
        for origin in [Origin::Fetched, Origin::Set] {
            let regular = rank_after(origin, 15_000, &[15_000, 10_000, 5_000]);
            let once = rank_after(origin, 6_000, &[]);
            assert!(once > regular);
            for ages in bursts {
                assert_eq!(rank_after(origin, ages[0], ages), once, "{ages:?}");
            }
        }
    }

    #[test]
    fn continuing_reads_outlast_a_later_single_read() {
        let fetched = |ages: &[Millis]| rank_after(Origin::Fetched, 100_000, ages);
        assert!(fetched(&[1_400, 1_000]) < fetched(&[500]));
        let steady: Vec<Millis> = (200..300).rev().map(|tenths| tenths * 100).collect();
        assert!(fetched(&steady) < fetched(&[5_000]));
    }

    #[test]
    fn logarithm_keeps_the_order_within_a_tier() {
        let scores = (0..200).chain((8..64).flat_map(|bits| [(1 << bits) - 1, 1 << bits]));
        let ranks: Vec<_> = scores.chain([u64::MAX]).map(logarithm).collect();
        assert!(ranks.is_sorted());
        assert!(logarithm(u64::MAX) < TIER_RANKS);
        assert!(logarithm(1_000_000) < logarithm(1_040_000));
    }

    #[test]
    fn cutoff_takes_the_highest_ranks_in_any_scan_order() {
        let ranks = [3, 7, 7, 9, 1, 7, 8].map(Rank);
        let mut histogram = RankHistogram::default();
        ranks.iter().for_each(|&rank| histogram.add(rank, 10));
        let taken = |bytes| {
            let mut cutoff = histogram.cutoff(bytes);
            let taken = ranks.iter().filter(|&&rank| cutoff.takes(rank, 10));
            taken.map(|rank| rank.0).collect::<Vec<_>>()
        };
        assert_eq!(taken(0), [0; 0]);
        assert_eq!(taken(20), [9, 8]);
        assert_eq!(taken(30), [7, 9, 8]);
        assert_eq!(taken(25), [7, 9, 8]);
        assert_eq!(taken(1_000), [3, 7, 7, 9, 1, 7, 8]);
    }
}
