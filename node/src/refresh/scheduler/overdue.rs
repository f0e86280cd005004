//! What a leader finds behind its look at the due index: what was due when it began to lead, what
//! came late into the index, and what was passed over because its upstream was not to be asked or
//! too much was due at once.
//!
//! Promises that each key found gets one turn, spread so that an upstream is not stampeded; that
//! what does not fit waits in the index and is not lost. Must never know how a key is fetched.

use std::{
    cmp::Reverse,
    collections::{BinaryHeap, HashSet},
};

use holdfast_proto::{Key, timeline::Millis};

use super::cursor::Cursor;
use crate::refresh::access_times::Hashed;

/// A new leader spreads what is overdue over this much, …
const SPREAD_MS: Millis = 10_000;
/// … after its followers had the time to report what was read before.
pub(crate) const REPORTS_MS: Millis = 600;
/// What is found after its turn, because there is so much of it, is spread over this.
const LATE_SPREAD_MS: Millis = 1_000;
/// Keys that wait for their turn.
const TURNS_MAX: usize = 100_000;
/// Turns of one look: 10,000 a second.
pub(crate) const TURNS_A_LOOK: usize = 500;

/// Of one term.
pub(crate) struct Overdue {
    term: u64,
    began: Millis,
    /// Through the index, in order of time; `None` if nothing may be there.
    walk: Option<Walk>,
    /// From where the next walk begins, if there is more behind this one.
    again_from: Option<Millis>,
    /// What was found, the next turn first.
    turns: BinaryHeap<Reverse<(Millis, Key)>>,
    waiting: HashSet<Key>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Walk {
    pub(crate) cursor: Cursor,
    pub(crate) until: Millis,
}

impl Overdue {
    pub(crate) fn new(term: u64, now: Millis) -> Self {
        Self {
            term,
            began: now,
            walk: Some(Walk {
                cursor: Cursor::at(0),
                until: now.saturating_sub(1),
            }),
            again_from: None,
            turns: BinaryHeap::new(),
            waiting: HashSet::new(),
        }
    }

    /// There may be something from an instant on, up to `now`.
    pub(crate) fn look_again(&mut self, from: Millis, now: Millis) {
        match &mut self.walk {
            Some(walk) if walk.cursor.is_before(from) => walk.until = now,
            Some(_) => {
                self.again_from = Some(self.again_from.map_or(from, |other| other.min(from)))
            }
            None => {
                self.walk = Some(Walk {
                    cursor: Cursor::at(from),
                    until: now,
                });
            }
        }
    }

    pub(crate) fn is_done(&self) -> bool {
        self.walk.is_none() && self.turns.is_empty()
    }

    /// What to read of the index next, and how many rows of it there is room for; `None` if nothing.
    pub(crate) fn to_read(&self, rows_max: usize) -> Option<(Walk, usize)> {
        let room = TURNS_MAX.saturating_sub(self.turns.len()).min(rows_max);
        Some((self.walk.clone()?, room)).filter(|_| room > 0)
    }

    /// As far as `walk` was read, `more` or not.
    pub(crate) fn has_read(&mut self, walk: Walk, more: bool, now: Millis) {
        self.walk = more.then_some(walk);
        if self.walk.is_none()
            && let Some(from) = self.again_from.take()
        {
            self.look_again(from, now);
        }
    }

    pub(crate) fn found(&mut self, key: Key, now: Millis) {
        if self.waiting.insert(key.clone()) {
            let turn = self.turn_of(&key, now);
            self.turns.push(Reverse((turn, key)));
        }
    }

    /// Whose turn it is, as many as one look takes.
    pub(crate) fn next_turns(&mut self, now: Millis) -> Vec<Key> {
        let mut next = Vec::new();
        while next.len() < TURNS_A_LOOK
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

    /// Uniform over what is left of the spread, a key's own in each term.
    fn turn_of(&self, key: &Key, now: Millis) -> Millis {
        let turn = self.began + REPORTS_MS + Hashed::spread(key, self.term, SPREAD_MS - REPORTS_MS);
        match turn > now {
            true => turn,
            false => now + Hashed::spread(key, self.term, LATE_SPREAD_MS),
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
    fn overdue_keys_are_spread_evenly_over_what_is_left_of_ten_seconds() {
        let overdue = Overdue::new(3, 1_000_000);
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
            Overdue::new(4, 1_000_000).turn_of(&key(1), 1_000_000),
            overdue.turn_of(&key(1), 1_000_000)
        );
    }

    #[test]
    fn what_is_found_late_is_spread_too_and_a_look_takes_a_bounded_part() {
        let mut overdue = Overdue::new(3, 1_000_000);
        let late = overdue.began + 60_000;
        // Found twice, as a walk that begins anew does, it has one turn.
        for n in (0..TURNS_MAX as u64).chain(0..TURNS_MAX as u64) {
            overdue.found(key(n), late);
        }
        assert_eq!(overdue.turns(), TURNS_MAX);
        assert_eq!(overdue.to_read(10), None, "the rest stays in the index");
        let (mut looks, mut taken) = (0, 0);
        for look in 0..1_000 {
            let turns = overdue.next_turns(late + look * 50).len();
            assert!(turns <= TURNS_A_LOOK);
            looks += u64::from(turns > 0);
            taken += turns;
        }
        assert_eq!(taken, TURNS_MAX);
        assert!((200..=201).contains(&looks), "{looks}");
        assert!(overdue.to_read(10).is_some());
    }

    #[test]
    fn what_comes_behind_a_walk_is_walked_through_after_it() {
        let mut overdue = Overdue::new(3, 1_000);
        let (mut walk, _) = overdue.to_read(10).unwrap();
        walk.cursor = Cursor::at(500);
        overdue.has_read(walk, true, 1_000);
        // Ahead of it, and behind it.
        overdue.look_again(700, 2_000);
        let (walk, _) = overdue.to_read(10).unwrap();
        assert_eq!((walk.cursor.clone(), walk.until), (Cursor::at(500), 2_000));
        overdue.look_again(300, 2_000);
        overdue.look_again(400, 2_000);
        assert_eq!(overdue.to_read(10).unwrap().0, walk);
        overdue.has_read(walk, false, 3_000);
        let (walk, _) = overdue.to_read(10).unwrap();
        assert_eq!((walk.cursor.clone(), walk.until), (Cursor::at(300), 3_000));
        overdue.has_read(walk, false, 3_000);
        assert!(overdue.is_done());
    }
}
