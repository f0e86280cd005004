//! Decides which of a flight's callers runs its loader, and when. A loader may hang on its caller's
//! connection, so a caller that gives up makes another one load too.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tokio::time::Instant;

/// A waiter that leaves sooner says nothing about the load.
const WAIT_MIN: Duration = Duration::from_secs(1);

/// Callers are numbered in their order of arrival.
pub(super) type CallerId = u64;
pub(super) const FIRST_CALLER: CallerId = 0;

/// The callers of a flight. `T` is the means to wake a waiter.
pub(super) struct Roster<T> {
    next_id: CallerId,
    waiters: BTreeMap<CallerId, (Instant, T)>,
    loading: BTreeSet<CallerId>,
    /// Whether a load is running whose caller has left.
    has_detached_load: bool,
    is_load_wanted: bool,
    starts: Option<Starts>,
}

#[derive(Clone, Copy)]
struct Starts {
    first: Instant,
    last: Instant,
    /// The time between the last two.
    interval: Duration,
}

impl<T> Roster<T> {
    pub(super) fn new() -> Self {
        Self {
            next_id: FIRST_CALLER,
            waiters: BTreeMap::new(),
            loading: BTreeSet::new(),
            has_detached_load: false,
            is_load_wanted: false,
            starts: None,
        }
    }

    pub(super) fn join(&mut self, waker: T, now: Instant) -> CallerId {
        let id = self.next_id;
        self.next_id += 1;
        self.waiters.insert(id, (now, waker));
        id
    }

    pub(super) fn leave(&mut self, id: CallerId, now: Instant) {
        self.is_load_wanted |= match (self.waiters.remove(&id), self.starts) {
            (Some((joined_at, _)), Some(starts)) => now >= joined_at.max(starts.first) + WAIT_MIN,
            _ => self.loading.remove(&id),
        };
    }

    /// Removes the callers that have not started their loaders.
    pub(super) fn dismiss_waiters(&mut self) {
        self.waiters.clear();
    }

    pub(super) fn set_detached_load(&mut self, is_running: bool) {
        self.has_detached_load = is_running;
    }

    pub(super) fn is_waiting(&self, id: CallerId) -> bool {
        self.waiters.contains_key(&id)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiters.is_empty() && self.loading.is_empty()
    }

    pub(super) fn has_load(&self) -> bool {
        self.has_detached_load || !self.loading.is_empty()
    }

    /// Returns when the next load is due, if one is. The intervals double, which spares a slow source.
    pub(super) fn next_start(&self, now: Instant) -> Option<Instant> {
        match self.starts.filter(|_| self.has_load()) {
            _ if self.waiters.is_empty() => None,
            None => Some(now),
            Some(starts) if self.is_load_wanted => Some(starts.last + 2 * starts.interval),
            Some(_) => None,
        }
    }

    /// Picks the caller that loads now, if a load is due. After the first caller that is the newest, which
    /// probably has the most time left.
    pub(super) fn start(&mut self, now: Instant) -> Option<T> {
        self.next_start(now).filter(|&due| due <= now)?;
        let first_caller = self.waiters.remove_entry(&FIRST_CALLER);
        let (id, (_, waker)) = first_caller.or_else(|| self.waiters.pop_last())?;
        self.loading.insert(id);
        self.is_load_wanted = false;
        self.starts = Some(Starts {
            first: self.starts.map_or(now, |starts| starts.first),
            last: now,
            interval: now - self.starts.map_or(now, |starts| starts.last),
        });
        Some(waker)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transport::deadline::now;

    /// Returns a roster of four callers, each woken by its ID, and a clock in milliseconds.
    fn four_callers() -> (Roster<CallerId>, impl Fn(u64) -> Instant) {
        let began = now();
        let mut roster = Roster::new();
        for id in 0..4 {
            assert_eq!(roster.join(id, began), id);
        }
        (roster, move |millis| began + Duration::from_millis(millis))
    }

    #[test]
    fn only_the_first_caller_loads_while_nobody_leaves() {
        let (mut roster, at) = four_callers();
        assert_eq!(roster.start(at(0)), Some(0));
        assert_eq!(roster.start(at(50_000)), None);
    }

    #[test]
    fn waiter_counts_after_a_second_of_the_load() {
        let (mut roster, at) = four_callers();
        roster.start(at(5000));
        roster.leave(1, at(5999));
        assert_eq!(roster.start(at(5999)), None);
        roster.leave(2, at(6000));
        assert_eq!(roster.start(at(6000)), Some(3));
    }

    #[test]
    fn intervals_double_while_an_earlier_load_runs() {
        let (mut roster, at) = four_callers();
        roster.start(at(0));
        roster.leave(0, at(100));
        roster.set_detached_load(true);
        assert_eq!(roster.start(at(100)), Some(3));
        roster.leave(3, at(150));
        assert_eq!(roster.start(at(299)), None);
        assert_eq!(roster.start(at(300)), Some(2));
        roster.leave(2, at(310));
        assert_eq!(roster.next_start(at(310)), Some(at(700)));
        roster.set_detached_load(false);
        assert_eq!(roster.start(at(320)), Some(1));
    }

    #[test]
    fn next_arrival_loads_if_nobody_was_waiting() {
        let (mut roster, at) = four_callers();
        roster.start(at(0));
        for id in 1..4 {
            roster.leave(id, at(2000));
        }
        assert_eq!(roster.next_start(at(2000)), None);
        roster.join(4, at(3000));
        assert_eq!(roster.start(at(3000)), Some(4));
    }
}
