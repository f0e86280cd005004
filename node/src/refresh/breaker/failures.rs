//! What the leader remembers of fetches that failed, between and beyond what it logs; the others
//! remember what it told them of keys without a value.
//!
//! ```text
//! with an entry:     1 ─ logged   2 ─ logged   3   4 ─ logged   5 6 7   8 ─ logged …   and at each change of class
//! without:           here only, for `error_ttl`
//! ```
//! Promises that nothing is asked for again before its next attempt, and bounded memory: when full,
//! what may be tried again soonest is forgotten first. Classes and statuses only, never text. Must
//! never know an upstream or a clock.

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
};

use holdfast_proto::{
    Key, Revision,
    peer::FailureRecord,
    timeline::{Millis, after},
    v1::FailureClass,
};
use holdfast_raft::View;
use parking_lot::Mutex;

use crate::{
    policy::Policy,
    refresh::{
        access_times::own_key,
        status_map::{Board, Notice},
    },
    upstream::FetchFailed,
};

/// Keys whose failures are remembered.
const KEYS_MAX: usize = 100_000;
/// A `Retry-After` counts up to so many times `retry_cap`.
const RETRY_AFTER_CAPS: u32 = 10;
/// How long after its next attempt was due the failure of a key without a value is told: a later
/// leader may have fetched the key since, and lost it again.
const ABSENT_TOLD_FOR_MS: Millis = 600_000;

/// Fetches of one key that failed, in a row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Failure {
    /// Of the last one.
    pub class: FailureClass,
    pub status: u32,
    pub count: u32,
    /// In the leader's time, as all instants here.
    pub at_ms: Millis,
    pub next_attempt_ms: Millis,
}

/// One more failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Noted {
    pub(crate) failure: Failure,
    /// Every replica shall know it.
    pub(crate) is_logged: bool,
}

pub(crate) struct Failures {
    keys_max: usize,
    known: Mutex<Known>,
    /// The same, for readers.
    board: Arc<Board<Held>>,
}

#[derive(Default)]
struct Known {
    failures: HashMap<Key, (Held, Notice<Held>)>,
    by_next_attempt: BTreeSet<(Millis, Key)>,
    /// Of these, those with a value, as long as nobody was told that they may be tried again.
    untold: BTreeSet<(Millis, Key)>,
}

#[derive(Clone, Copy)]
struct Held {
    failure: Failure,
    of: Option<Fetched>,
    /// Until when the value is served all the same; `None` without one.
    expires_at: Option<Millis>,
}

/// The value that could not be refreshed, by its version and when it was fetched or found to be the
/// same: a failure says nothing about another value's refresh, nor about the next one of the same.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Fetched {
    version: Revision,
    at: Millis,
}

impl From<&View> for Fetched {
    fn from(view: &View) -> Self {
        Self {
            version: view.version(),
            at: view.timeline().fetched_at,
        }
    }
}

impl Default for Failures {
    fn default() -> Self {
        Self {
            keys_max: KEYS_MAX,
            known: Mutex::default(),
            board: Arc::default(),
        }
    }
}

impl Failures {
    /// Failures of the key in a row so far: what is remembered here or what the log says of the
    /// entry, whichever is later. The log knows less of the failures of one term, and more once
    /// another node has led.
    pub(crate) fn last(&self, key: &Key, view: Option<&View>) -> Option<Failure> {
        let of = view.map(Fetched::from);
        let known = self
            .board
            .read(key)
            .filter(|held| held.of == of)
            .map(|held| held.failure);
        let logged = view.and_then(View::failure).map(Failure::from);
        [logged, known]
            .into_iter()
            .flatten()
            .max_by_key(|failure| failure.at_ms)
    }

    /// The failure because of which the key is left alone at `now`.
    pub(crate) fn backoff(&self, key: &Key, view: Option<&View>, now: Millis) -> Option<Failure> {
        self.last(key, view)
            .filter(|failure| now < failure.next_attempt_ms)
    }

    /// The last failure of a key without a value, also once it may be tried again.
    pub(crate) fn absent(&self, key: &Key, now: Millis) -> Option<Failure> {
        let is_recent =
            |failure: &Failure| now < after(failure.next_attempt_ms, ABSENT_TOLD_FOR_MS);
        self.last(key, None).filter(is_recent)
    }

    /// A failure of a key without a value.
    pub(crate) fn remember(&self, key: &Key, failure: Failure) {
        let held = Held {
            failure,
            of: None,
            expires_at: None,
        };
        if let Some(key) = own_key(key) {
            self.hold(&key, held);
        }
    }

    /// Counts a first value that came and is not stored. It keeps nobody from asking again: each
    /// reader gets the value of its own call.
    pub(crate) fn note_unstored(&self, key: &Key, class: FailureClass, now: Millis) -> Failure {
        let before = self.last(key, None);
        let count = before.map_or(0, |before| before.count).saturating_add(1);
        let failure = Failure::unstored(class, count, now);
        self.remember(key, failure);
        failure
    }

    /// Counts one more. The next attempt comes after the policy's delay (without an entry after
    /// `error_ttl`) and not before the upstream's `Retry-After`, which counts up to ten times
    /// `retry_cap`: the upstream knows better than we guess, but how long a key may go without being
    /// tried is the operator's word.
    pub(crate) fn note(
        &self,
        key: &Key,
        view: Option<&View>,
        policy: &Policy,
        failed: &FetchFailed,
        now: Millis,
        random: f64,
    ) -> Noted {
        let before = self.last(key, view);
        let count = before.map_or(0, |before| before.count).saturating_add(1);
        let delay = if view.is_some() {
            policy.retry_delay(count, random)
        } else {
            policy.error_ttl
        };
        let asked = failed.retry_after.unwrap_or_default();
        let delay = delay.max(asked.min(policy.retry_cap * RETRY_AFTER_CAPS));
        let next_attempt_ms = after(
            now,
            Millis::try_from(delay.as_millis()).unwrap_or(Millis::MAX),
        );
        let failure = Failure {
            class: failed.class,
            status: failed.status,
            count,
            at_ms: now,
            next_attempt_ms,
        };
        self.hold(
            key,
            Held {
                failure,
                of: view.map(Fetched::from),
                expires_at: view.map(|view| view.timeline().expires_at()),
            },
        );
        let is_news =
            count.is_power_of_two() || before.is_none_or(|before| before.class != failed.class);
        Noted {
            failure,
            is_logged: view.is_some() && is_news,
        }
    }

    /// Keys with a value whose next attempt has come, some of them. Each is told once.
    pub(crate) fn retries(&self, now: Millis, limit: usize) -> Vec<Key> {
        let mut known = self.known.lock();
        let mut keys = Vec::new();
        while keys.len() < limit
            && let Some((at, _)) = known.untold.first()
            && *at <= now
        {
            keys.extend(known.untold.pop_first().map(|(_, key)| key));
        }
        keys
    }

    /// When the first of the values that cannot be refreshed is served no more; `None` if there are
    /// none.
    pub(crate) fn first_end(&self) -> Option<Millis> {
        let known = self.known.lock();
        let ends = known
            .failures
            .values()
            .filter_map(|(held, _)| held.expires_at);
        ends.min()
    }

    /// Records the new expiry of a value that cannot be refreshed. Readers of the board do not use it.
    pub(crate) fn extended(&self, key: &Key, expires_at: Millis) {
        if let Some((held, _)) = self.known.lock().failures.get_mut(key) {
            held.expires_at = held.expires_at.and(Some(expires_at));
        }
    }

    /// A fetch succeeded.
    pub(crate) fn forget(&self, key: &Key) {
        self.known.lock().remove(key);
    }

    #[cfg(test)]
    pub(crate) fn locked(&self) -> impl Sized {
        self.known.lock()
    }

    fn hold(&self, key: &Key, held: Held) {
        let mut known = self.known.lock();
        // Posted before the old notice goes, so that readers find one of the two.
        known.insert(key, held, self.board.post(key, held), self.keys_max);
    }
}

impl Failure {
    /// A value came and is not stored, which keeps nobody from asking again.
    pub(crate) fn unstored(class: FailureClass, count: u32, now: Millis) -> Self {
        Self {
            class,
            status: 0,
            count,
            at_ms: now,
            next_attempt_ms: now,
        }
    }
}

impl From<FailureRecord> for Failure {
    fn from(record: FailureRecord) -> Self {
        Self {
            class: record.class(),
            status: record.status,
            count: record.count,
            at_ms: record.at_ms,
            next_attempt_ms: record.next_attempt_ms,
        }
    }
}

impl Known {
    fn insert(&mut self, key: &Key, held: Held, notice: Notice<Held>, keys_max: usize) {
        self.remove(key);
        if self.failures.len() >= keys_max
            && let Some((_, soonest)) = self.by_next_attempt.pop_first()
            && let Some((forgotten, _)) = self.failures.remove(&soonest)
        {
            let attempt = (forgotten.failure.next_attempt_ms, soonest);
            self.untold.remove(&attempt);
        }
        let attempt = (held.failure.next_attempt_ms, key.clone());
        if held.of.is_some() {
            self.untold.insert(attempt.clone());
        }
        self.by_next_attempt.insert(attempt);
        self.failures.insert(key.clone(), (held, notice));
    }

    fn remove(&mut self, key: &Key) {
        if let Some((held, _)) = self.failures.remove(key) {
            let attempt = (held.failure.next_attempt_ms, key.clone());
            self.by_next_attempt.remove(&attempt);
            self.untold.remove(&attempt);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use holdfast_proto::peer::EntryRecord;

    use super::*;
    use crate::refresh::test_support::policy;

    const REFUSED: FetchFailed = FetchFailed {
        class: FailureClass::Connect,
        status: 0,
        retry_after: None,
    };

    fn key(n: usize) -> Key {
        Key::new(format!("k{n}")).unwrap()
    }

    fn value(version: Revision) -> View {
        View::from(EntryRecord {
            version,
            ..Default::default()
        })
    }

    fn status(status: u32, retry_after: Option<u64>) -> FetchFailed {
        FetchFailed {
            class: FailureClass::Status,
            status,
            retry_after: retry_after.map(Duration::from_secs),
        }
    }

    #[test]
    fn a_failure_is_logged_on_the_first_on_each_doubling_and_on_a_change_of_class() {
        let (failures, policy, record) = (Failures::default(), policy(), value(7));
        let logged = |failed: &FetchFailed| {
            let noted = failures.note(&key(0), Some(&record), &policy, failed, 0, 1.0);
            noted.is_logged.then_some(noted.failure.count)
        };
        let counts: Vec<_> = (0..20).filter_map(|_| logged(&REFUSED)).collect();
        assert_eq!(counts, [1, 2, 4, 8, 16]);
        assert_eq!(logged(&status(500, None)), Some(21));
        assert_eq!(logged(&status(503, None)), None);
    }

    #[test]
    fn a_new_leader_goes_on_counting_where_the_log_stopped() {
        let failure = FailureRecord {
            class: FailureClass::Connect.into(),
            count: 8,
            at_ms: 1_000,
            next_attempt_ms: 9_000,
            ..Default::default()
        };
        let record = View::from(EntryRecord {
            version: 7,
            failure: Some(failure),
            ..Default::default()
        });
        let failures = Failures::default();
        assert!(failures.backoff(&key(0), Some(&record), 8_999).is_some());
        assert!(failures.backoff(&key(0), Some(&record), 9_000).is_none());
        let noted = failures.note(&key(0), Some(&record), &policy(), &REFUSED, 9_000, 1.0);
        assert_eq!((noted.failure.count, noted.is_logged), (9, false));
        assert!(failures.backoff(&key(0), Some(&record), 9_001).is_some());
    }

    #[test]
    fn what_another_leader_logged_since_counts_more_than_what_is_remembered() {
        let logged = |at_ms, count| {
            let failure = FailureRecord {
                count,
                at_ms,
                next_attempt_ms: at_ms + 9_000,
                ..Default::default()
            };
            View::from(EntryRecord {
                version: 7,
                failure: Some(failure),
                ..Default::default()
            })
        };
        let failures = Failures::default();
        failures.note(
            &key(0),
            Some(&logged(1_000, 2)),
            &policy(),
            &REFUSED,
            5_000,
            1.0,
        );
        assert_eq!(
            failures
                .last(&key(0), Some(&logged(1_000, 2)))
                .unwrap()
                .count,
            3
        );
        assert_eq!(
            failures
                .last(&key(0), Some(&logged(60_000, 16)))
                .unwrap()
                .count,
            16
        );
        assert!(
            failures
                .backoff(&key(0), Some(&logged(60_000, 16)), 68_999)
                .is_some()
        );
    }

    #[test]
    fn retry_after_is_the_least_and_ten_times_retry_cap_the_most_of_it() {
        let (failures, policy, record) = (Failures::default(), policy(), value(7));
        let next = |retry_after| {
            failures
                .note(
                    &key(0),
                    Some(&record),
                    &policy,
                    &status(503, retry_after),
                    0,
                    1.0,
                )
                .failure
                .next_attempt_ms
        };
        assert_eq!(next(None), 3_000);
        assert_eq!(next(Some(20)), 20_000);
        assert_eq!(next(Some(599)), 599_000);
        assert_eq!(next(Some(86_400)), 600_000);
    }

    #[test]
    fn without_an_entry_a_failure_is_never_logged_and_holds_for_error_ttl() {
        let (failures, policy) = (Failures::default(), policy());
        let noted = failures.note(&key(0), None, &policy, &REFUSED, 5_000, 1.0);
        assert_eq!(
            (noted.failure.next_attempt_ms, noted.is_logged),
            (6_000, false)
        );
        assert_eq!(failures.backoff(&key(0), None, 5_999), Some(noted.failure));
        assert_eq!(failures.backoff(&key(0), None, 6_000), None);
        // A value came by another way: its refresh did not fail.
        assert_eq!(failures.backoff(&key(0), Some(&value(7)), 5_999), None);
    }

    #[test]
    fn a_first_value_that_is_not_stored_is_known_and_keeps_nobody_from_asking() {
        let failures = Failures::default();
        let note = || failures.note_unstored(&key(0), FailureClass::TooLarge, 5_000);
        assert_eq!([note().count, note().count], [1, 2]);
        assert_eq!(failures.backoff(&key(0), None, 5_000), None);
        let told = |now| failures.absent(&key(0), now).map(|failure| failure.class);
        assert_eq!(told(5_000), Some(FailureClass::TooLarge));
        assert_eq!(
            told(5_000 + ABSENT_TOLD_FOR_MS),
            None,
            "it may be different"
        );
        failures.forget(&key(0));
        assert_eq!(told(5_000), None);
    }

    #[test]
    fn a_success_that_another_node_had_resets_the_count_here_too() {
        let (failures, policy) = (Failures::default(), policy());
        let fetched = |fetched_at_ms| {
            View::from(EntryRecord {
                version: 7,
                fetched_at_ms,
                ..Default::default()
            })
        };
        let note = |record: &View| {
            let noted = failures.note(&key(0), Some(record), &policy, &REFUSED, 0, 1.0);
            noted.failure.count
        };
        assert_eq!([note(&fetched(1_000)), note(&fetched(1_000))], [1, 2]);
        assert_eq!(
            note(&fetched(2_000)),
            1,
            "it was found to be the same since"
        );
    }

    #[test]
    fn an_invalidate_does_not_let_a_key_be_asked_for_before_its_next_attempt() {
        let (failures, policy) = (Failures::default(), policy());
        let stale_from = |fresh_until_ms| {
            View::from(EntryRecord {
                version: 7,
                fresh_until_ms,
                ..Default::default()
            })
        };
        failures.note(&key(0), Some(&stale_from(9_000)), &policy, &REFUSED, 0, 1.0);
        let backoff = failures.backoff(&key(0), Some(&stale_from(1_000)), 2_999);
        assert!(backoff.is_some());
    }

    #[test]
    fn it_is_known_how_long_the_first_value_lasts_that_cannot_be_refreshed() {
        let (failures, policy) = (Failures::default(), policy());
        assert_eq!(failures.first_end(), None);
        failures.note(&key(0), None, &policy, &REFUSED, 0, 1.0);
        assert_eq!(failures.first_end(), None, "it has no value");
        for (n, fresh_until_ms) in [(1, 9_000), (2, 7_000), (3, 8_000)] {
            let record = View::from(EntryRecord {
                version: 7,
                fresh_until_ms,
                stale_if_error_ms: 1_000,
                ..Default::default()
            });
            failures.note(&key(n), Some(&record), &policy, &REFUSED, 0, 1.0);
        }
        assert_eq!(failures.first_end(), Some(8_000));
        failures.forget(&key(2));
        assert_eq!(failures.first_end(), Some(9_000));
        failures.extended(&key(3), 50_000);
        assert_eq!(failures.first_end(), Some(10_000));
    }

    #[test]
    fn success_resets_the_count() {
        let (failures, policy, record) = (Failures::default(), policy(), value(7));
        (0..5).for_each(|_| _ = failures.note(&key(0), Some(&record), &policy, &REFUSED, 0, 1.0));
        failures.forget(&key(0));
        assert_eq!(
            failures
                .note(&key(0), Some(&record), &policy, &REFUSED, 0, 1.0)
                .failure
                .count,
            1
        );
    }

    #[test]
    fn memory_of_failures_is_bounded() {
        let (failures, policy) = (
            Failures {
                keys_max: 10,
                ..Default::default()
            },
            policy(),
        );
        for n in 0..100 {
            failures.note(&key(n), None, &policy, &REFUSED, n as u64, 1.0);
            failures.note(&key(n), None, &policy, &REFUSED, n as u64 + 1, 1.0);
        }
        let known = failures.known.lock();
        assert_eq!(
            (known.failures.len(), known.by_next_attempt.len()),
            (10, 10)
        );
        assert!(known.failures.contains_key(&key(99)) && !known.failures.contains_key(&key(89)));
    }
}
