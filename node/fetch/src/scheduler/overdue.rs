//! Schedules keys behind the due cursor: those that were due when this node began to lead, were
//! indexed late, or were skipped because their upstream was suspended or overloaded.
//!
//! Each key found is scheduled once, spread over time to avoid a stampede on the upstream. Keys
//! that do not fit stay in the index until there is capacity.

use std::{
    cmp::Reverse,
    collections::{BinaryHeap, HashSet},
};

use holdfast_eviction::access_times::KeyHash;
use holdfast_proto::{Key, timeline::Millis};

use super::cursor::DueCursor;

/// A new leader spreads overdue refreshes over this period.
const SPREAD_MS: Millis = 10_000;
/// A new leader first gives its followers this long to send their access times.
pub(crate) const REPORTS_MS: Millis = 600;
/// Keys that are found after their scheduled time are spread over this period.
const LATE_SPREAD_MS: Millis = 1_000;
/// Maximum number of scheduled keys.
const TURNS_MAX: usize = 100_000;
/// Keys released per poll: 10,000 a second.
pub(crate) const RELEASED_PER_POLL: usize = 500;

/// The overdue keys of one shard and term.
pub(crate) struct OverdueQueue {
    term: u64,
    began: Millis,
    /// The scan in progress; `None` if there is nothing to scan.
    scan: Option<IndexScan>,
    /// Where the next scan starts, if rows behind the current one need another pass.
    again_from: Option<Millis>,
    /// The keys found, earliest scheduled time first.
    turns: BinaryHeap<Reverse<(Millis, Key)>>,
    waiting: HashSet<Key>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct IndexScan {
    pub(crate) cursor: DueCursor,
    pub(crate) until: Millis,
}

impl OverdueQueue {
    pub(crate) fn new(term: u64, now: Millis) -> Self {
        Self {
            term,
            began: now,
            scan: Some(IndexScan {
                cursor: DueCursor::at(0),
                until: now.saturating_sub(1),
            }),
            again_from: None,
            turns: BinaryHeap::new(),
            waiting: HashSet::new(),
        }
    }

    /// Requests a scan of the index from `from` to `now`.
    pub(crate) fn rescan(&mut self, from: Millis, now: Millis) {
        match &mut self.scan {
            Some(scan) if scan.cursor.is_before(from) => scan.until = now,
            Some(_) => {
                self.again_from = Some(self.again_from.map_or(from, |other| other.min(from)))
            }
            None => {
                self.scan = Some(IndexScan {
                    cursor: DueCursor::at(from),
                    until: now,
                });
            }
        }
    }

    pub(crate) fn is_done(&self) -> bool {
        self.scan.is_none() && self.turns.is_empty()
    }

    /// Returns the scan to continue and how many rows fit, or `None` if there is nothing to read or
    /// no capacity.
    pub(crate) fn to_read(&self, rows_max: usize) -> Option<(IndexScan, usize)> {
        let room = TURNS_MAX.saturating_sub(self.turns.len()).min(rows_max);
        (room > 0).then_some((self.scan.clone()?, room))
    }

    /// Records the scan's progress. When it is complete, starts the next one, if any.
    pub(crate) fn record_progress(&mut self, scan: IndexScan, more: bool, now: Millis) {
        self.scan = more.then_some(scan);
        if self.scan.is_none()
            && let Some(from) = self.again_from.take()
        {
            self.rescan(from, now);
        }
    }

    pub(crate) fn schedule(&mut self, key: Key, now: Millis) {
        if self.waiting.insert(key.clone()) {
            let turn = self.turn_of(&key, now);
            self.turns.push(Reverse((turn, key)));
        }
    }

    /// Removes and returns the keys whose time has come, up to the limit per poll.
    pub(crate) fn next_turns(&mut self, now: Millis) -> Vec<Key> {
        let mut next = Vec::new();
        while next.len() < RELEASED_PER_POLL
            && self.turns.peek().is_some_and(|Reverse((at, _))| *at <= now)
            && let Some(Reverse((_, key))) = self.turns.pop()
        {
            self.waiting.remove(&key);
            next.push(key);
        }
        next
    }

    pub(crate) fn turns(&self) -> usize {
        self.turns.len()
    }

    /// Returns the key's scheduled time, uniform over the spread and different in each term.
    fn turn_of(&self, key: &Key, now: Millis) -> Millis {
        let turn =
            self.began + REPORTS_MS + KeyHash::spread(key, self.term, SPREAD_MS - REPORTS_MS);
        if turn > now {
            turn
        } else {
            now + KeyHash::spread(key, self.term, LATE_SPREAD_MS)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(n: u64) -> Key {
        Key::new(format!("k{n:06}")).unwrap()
    }

    #[test]
    fn overdue_keys_spread_evenly_over_ten_seconds() {
        let overdue = OverdueQueue::new(3, 1_000_000);
        let mut seconds = [0; 10];
        for n in 0..10_000 {
            let after = overdue.turn_of(&key(n), overdue.began) - overdue.began;
            assert!((REPORTS_MS..SPREAD_MS).contains(&after));
            seconds[after as usize / 1_000] += 1;
        }
        assert!(seconds[0] < 600, "{seconds:?}");
        assert!(
            seconds[1..].iter().all(|&n| (900..1_400).contains(&n)),
            "{seconds:?}"
        );
        assert_ne!(
            OverdueQueue::new(4, 1_000_000).turn_of(&key(1), 1_000_000),
            overdue.turn_of(&key(1), 1_000_000)
        );
    }

    #[test]
    fn late_keys_are_released_in_bounded_batches() {
        let mut overdue = OverdueQueue::new(3, 1_000_000);
        let late = overdue.began + 60_000;
        // Found twice, as a walk that begins anew does, it has one turn.
        for n in (0..TURNS_MAX as u64).chain(0..TURNS_MAX as u64) {
            overdue.schedule(key(n), late);
        }
        assert_eq!(overdue.turns(), TURNS_MAX);
        assert_eq!(overdue.to_read(10), None, "the rest stays in the index");
        let (mut looks, mut taken) = (0, 0);
        for look in 0..1_000 {
            let turns = overdue.next_turns(late + look * 50).len();
            assert!(turns <= RELEASED_PER_POLL);
            looks += u64::from(turns > 0);
            taken += turns;
        }
        assert_eq!(taken, TURNS_MAX);
        assert!((200..=201).contains(&looks), "{looks}");
        assert!(overdue.to_read(10).is_some());
    }

    #[test]
    fn rescan_behind_the_cursor_runs_after_walk() {
        let mut overdue = OverdueQueue::new(3, 1_000);
        let (mut scan, _) = overdue.to_read(10).unwrap();
        scan.cursor = DueCursor::at(500);
        overdue.record_progress(scan, true, 1_000);
        // Ahead of it, and behind it.
        overdue.rescan(700, 2_000);
        let (scan, _) = overdue.to_read(10).unwrap();
        assert_eq!(
            (scan.cursor.clone(), scan.until),
            (DueCursor::at(500), 2_000)
        );
        overdue.rescan(300, 2_000);
        overdue.rescan(400, 2_000);
        assert_eq!(overdue.to_read(10).unwrap().0, scan);
        overdue.record_progress(scan, false, 3_000);
        let (scan, _) = overdue.to_read(10).unwrap();
        assert_eq!(
            (scan.cursor.clone(), scan.until),
            (DueCursor::at(300), 3_000)
        );
        overdue.record_progress(scan, false, 3_000);
        assert!(overdue.is_done());
    }
}
