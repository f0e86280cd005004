//! Per-key fetch failures and backoff. The leader tracks every failure and replicates some; followers
//! track those that it reports for keys without a value.
//!
//! ```text
//! with an entry:     1 ─ logged   2 ─ logged   3   4 ─ logged   5 6 7   8 ─ logged …   and at each change of class
//! without:           here only, for `error_ttl`
//! ```
//! Memory is bounded: when full, the failure with the earliest next attempt is evicted. Only failure
//! classes and statuses are stored, never text.

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
};

use holdfast_eviction::access_times::own_key;
use holdfast_policy::Policy;
use holdfast_proto::{
    Key, Revision,
    timeline::{Millis, after},
    v1::FailureClass,
};
use holdfast_raft::View;
use holdfast_upstream::{FetchFailed, directives::millis};
use parking_lot::Mutex;

use crate::{
    due::ROUNDING_MS,
    failure::{Failure, is_outage_status},
    status_map::{StatusGuard, StatusMap},
};

/// Maximum number of keys with a tracked failure.
const KEYS_MAX: usize = 100_000;
/// `Retry-After` is capped at this multiple of `retry_cap`.
const RETRY_AFTER_CAPS: u32 = 10;
/// How long past its next attempt the failure of a key without a value is still reported. A later
/// leader may have fetched the key since, and lost it again.
const ABSENT_REPORTED_FOR_MS: Millis = 600_000;
/// How long a value that expired without a refresh still counts as the end of the runway.
const EXPIRED_REPORTED_FOR_MS: Millis = 300_000;

/// The result of recording a failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordedFailure {
    pub failure: Failure,
    /// Whether to replicate it through the Raft log.
    pub(crate) is_logged: bool,
}

pub struct FailureTracker {
    keys_max: usize,
    known: Mutex<FailureIndex>,
    /// A lock-free copy for readers.
    published: Arc<StatusMap<FailureEntry>>,
}

#[derive(Default)]
struct FailureIndex {
    failures: HashMap<Key, (FailureEntry, StatusGuard<FailureEntry>)>,
    by_next_attempt: BTreeSet<(Millis, Key)>,
    /// Keys with a value that `retries` has not returned yet.
    pending_retries: BTreeSet<(Millis, Key)>,
    /// The failures that have an `expires_at`.
    by_end: BTreeSet<(Millis, Key)>,
}

#[derive(Clone, Copy)]
struct FailureEntry {
    failure: Failure,
    of: Option<ValueIdentity>,
    /// When the stored value stops being served; `None` without a value.
    expires_at: Option<Millis>,
    /// An explicit refresh is among the failed fetches.
    owes_full_fetch: bool,
}

/// Identifies the value that could not be refreshed, by version and last fetch or revalidation. A
/// failure applies neither to another value nor to a later refresh of the same one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct ValueIdentity {
    version: Revision,
    at: Millis,
}

impl From<&View> for ValueIdentity {
    fn from(view: &View) -> Self {
        Self {
            version: view.version(),
            at: view.timeline().fetched_at,
        }
    }
}

impl Default for FailureTracker {
    fn default() -> Self {
        Self {
            keys_max: KEYS_MAX,
            known: Mutex::default(),
            published: Arc::default(),
        }
    }
}

impl FailureTracker {
    /// Returns the key's last failure: the local one or the replicated one, whichever is later. The
    /// log omits some failures within a term, but is ahead once another node has led.
    pub fn last(&self, key: &Key, view: Option<&View>) -> Option<Failure> {
        let of = view.map(ValueIdentity::from);
        let known = self
            .published
            .read(key)
            .filter(|entry| entry.of == of)
            .map(|entry| entry.failure);
        let logged = view.and_then(View::failure).map(Failure::from);
        [logged, known]
            .into_iter()
            .flatten()
            .max_by_key(|failure| failure.at_ms)
    }

    /// Returns the key's last failure, if that came while `view` was a pending fill, which has no version.
    pub fn last_while_pending(&self, key: &Key, view: &View) -> Option<Failure> {
        let entry = self.published.read(key)?;
        let of = entry.of.filter(|of| of.version == 0)?;
        (view.timeline().fetched_at <= of.at + ROUNDING_MS).then_some(entry.failure)
    }

    /// Returns whether an explicit refresh of the value may have failed. The log does not say which
    /// kind of fetch failed, so any failure under another leader counts.
    pub(crate) fn owes_full_fetch(&self, key: &Key, view: &View) -> bool {
        let own = self.known.lock().failures.get(key).map(|(entry, _)| *entry);
        let logged = view.failure().map(Failure::from);
        match own {
            Some(entry) if entry.of == Some(ValueIdentity::from(view)) => {
                entry.owes_full_fetch
                    || logged.is_some_and(|logged| logged.count > entry.failure.count)
            }
            // Failures after the value has expired name no value, and are not logged.
            Some(entry)
                if entry.of.is_none() && view.timeline().expires_at() <= entry.failure.at_ms =>
            {
                entry.owes_full_fetch
            }
            _ => logged.is_some(),
        }
    }

    /// Records that an explicit refresh is among the key's failures. Call it after each [`note`](Self::note).
    pub(crate) fn owe_full_fetch(&self, key: &Key) {
        if let Some((entry, _)) = self.known.lock().failures.get_mut(key) {
            entry.owes_full_fetch = true;
        }
    }

    /// Returns the last failure of a key without a value, even after its backoff has ended.
    pub(crate) fn absent(&self, key: &Key, now: Millis) -> Option<Failure> {
        let is_recent =
            |failure: &Failure| now < after(failure.next_attempt_ms, ABSENT_REPORTED_FOR_MS);
        self.last(key, None).filter(is_recent)
    }

    /// Records a failure of a key without a value.
    pub fn remember(&self, key: &Key, failure: Failure) {
        let entry = FailureEntry {
            failure,
            of: None,
            expires_at: None,
            // The caller does not know which kind of fetch failed.
            owes_full_fetch: true,
        };
        if let Some(key) = own_key(key) {
            self.insert(&key, entry);
        }
    }

    /// Records that a key's first value was fetched but not stored. This causes no backoff: each
    /// reader gets the value from its own fetch.
    pub(crate) fn note_unstored(&self, key: &Key, class: FailureClass, now: Millis) -> Failure {
        let before = self.last(key, None);
        let count = before.map_or(0, |before| before.count).saturating_add(1);
        let failure = Failure::unstored(class, count, now);
        self.remember(key, failure);
        failure
    }

    /// Records a failure. The next attempt waits for the policy's delay (`error_ttl` without an
    /// entry) and for the upstream's `Retry-After`. The latter is capped at ten times `retry_cap`,
    /// so that the operator still controls how long a key can go untried.
    pub(crate) fn note(
        &self,
        key: &Key,
        view: Option<&View>,
        policy: &Policy,
        failed: &FetchFailed,
        now: Millis,
        random: f64,
    ) -> RecordedFailure {
        let before = self.last(key, view);
        let count = before.map_or(0, |before| before.count).saturating_add(1);
        let delay = if view.is_some() {
            policy.retry_delay(count, random)
        } else {
            policy.error_ttl
        };
        let retry_after = failed.retry_after.unwrap_or_default();
        let delay = delay.max(retry_after.min(policy.retry_cap * RETRY_AFTER_CAPS));
        let failure = Failure {
            class: failed.class,
            status: failed.status,
            count,
            at_ms: now,
            next_attempt_ms: after(now, millis(delay)),
        };
        let entry = FailureEntry {
            failure,
            of: view.map(ValueIdentity::from),
            expires_at: view.map(|view| view.timeline().expires_at()),
            owes_full_fetch: false,
        };
        self.insert(key, entry);
        // A proxy's readers tell an outage from an answer by the logged status.
        let kind = |class, status| (class, is_outage_status(status));
        let is_notable = count.is_power_of_two()
            || before.map(|before| kind(before.class, before.status))
                != Some(kind(failed.class, failed.status));
        RecordedFailure {
            failure,
            is_logged: view.is_some() && is_notable,
        }
    }

    /// Returns up to `limit` keys with a value whose backoff has ended, each only once.
    pub(crate) fn retries(&self, now: Millis, limit: usize) -> Vec<Key> {
        let mut known = self.known.lock();
        let mut keys = Vec::new();
        while keys.len() < limit
            && let Some((at, _)) = known.pending_retries.first()
            && *at <= now
        {
            keys.extend(known.pending_retries.pop_first().map(|(_, key)| key));
        }
        keys
    }

    pub(crate) fn has_retries(&self) -> bool {
        !self.known.lock().pending_retries.is_empty()
    }

    /// Returns the earliest expiry among the values that cannot be refreshed.
    pub(crate) fn first_end(&self) -> Option<Millis> {
        self.known.lock().by_end.first().map(|(end, _)| *end)
    }

    /// Returns the key whose value expires at [`first_end`](Self::first_end).
    pub(crate) fn first_to_end(&self) -> Option<Key> {
        self.known.lock().by_end.first().map(|(_, key)| key.clone())
    }

    /// Stops counting the expiry of a key's value if it was deleted or replaced, or expired a while
    /// ago. `stored` is the key's present entry. Returns whether it did.
    pub(crate) fn drop_outdated_end(&self, key: &Key, stored: Option<&View>, now: Millis) -> bool {
        let mut known = self.known.lock();
        let Some(entry) = known.failures.get(key).map(|(entry, _)| *entry) else {
            return false;
        };
        let is_outdated = entry.expires_at.is_some_and(|end| match stored {
            Some(view) if entry.of != Some(ValueIdentity::from(view)) => true,
            None if now < end => true,
            _ => now >= after(end, EXPIRED_REPORTED_FOR_MS),
        });
        if is_outdated {
            known.move_end(key, None);
        }
        is_outdated
    }

    /// Records the new expiry of a value that cannot be refreshed. The lock-free copy does not need it.
    pub(crate) fn set_expiry(&self, key: &Key, expires_at: Millis) {
        self.known.lock().move_end(key, Some(expires_at));
    }

    /// Clears the key's failure after a successful fetch.
    pub fn forget(&self, key: &Key) {
        self.known.lock().remove(key);
    }

    /// Like [`Self::forget`], but keeps a failure that came after the response at `responded_at`.
    pub fn forget_until(&self, key: &Key, responded_at: Millis) {
        let mut known = self.known.lock();
        let is_later = |(entry, _): &(FailureEntry, _)| entry.failure.at_ms > responded_at;
        if !known.failures.get(key).is_some_and(is_later) {
            known.remove(key);
        }
    }

    #[cfg(test)]
    pub(crate) fn locked(&self) -> impl Sized {
        self.known.lock()
    }

    fn insert(&self, key: &Key, entry: FailureEntry) {
        let mut known = self.known.lock();
        // Publish before the old guard is dropped, so that readers always find one of the two.
        known.insert(key, entry, self.published.post(key, entry), self.keys_max);
    }
}

impl FailureIndex {
    fn insert(
        &mut self,
        key: &Key,
        entry: FailureEntry,
        guard: StatusGuard<FailureEntry>,
        keys_max: usize,
    ) {
        self.remove(key);
        if self.failures.len() >= keys_max
            && let Some((_, soonest)) = self.by_next_attempt.pop_first()
        {
            self.remove(&soonest);
        }
        if let Some(end) = entry.expires_at {
            self.by_end.insert((end, key.clone()));
        }
        let attempt = (entry.failure.next_attempt_ms, key.clone());
        if entry.of.is_some() {
            self.pending_retries.insert(attempt.clone());
        }
        self.by_next_attempt.insert(attempt);
        self.failures.insert(key.clone(), (entry, guard));
    }

    fn remove(&mut self, key: &Key) {
        if let Some((entry, _)) = self.failures.remove(key) {
            let attempt = (entry.failure.next_attempt_ms, key.clone());
            self.by_next_attempt.remove(&attempt);
            self.pending_retries.remove(&attempt);
            if let Some(end) = entry.expires_at {
                self.by_end.remove(&(end, key.clone()));
            }
        }
    }

    /// Changes or clears the expiry of a failure that has one.
    fn move_end(&mut self, key: &Key, to: Option<Millis>) {
        if let Some((entry, _)) = self.failures.get_mut(key)
            && let Some(from) = entry.expires_at
        {
            entry.expires_at = to;
            self.by_end.remove(&(from, key.clone()));
            self.by_end.extend(to.map(|end| (end, key.clone())));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use holdfast_proto::peer::{EntryRecord, FailureRecord};

    use super::*;
    use crate::test_support::policy;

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

    /// Records a refused connection for the key with number `n`.
    fn fail(all: &FailureTracker, n: usize, view: Option<&View>, now: Millis) -> RecordedFailure {
        all.note(&key(n), view, &policy(), &REFUSED, now, 1.0)
    }

    impl FailureTracker {
        pub(crate) fn backoff(
            &self,
            key: &Key,
            view: Option<&View>,
            now: Millis,
        ) -> Option<Failure> {
            let last = self.last(key, view);
            last.filter(|failure| now < failure.next_attempt_ms)
        }
    }

    #[test]
    fn a_failure_is_logged_on_the_first_on_each_doubling_and_on_a_change_of_class() {
        let (failures, policy, record) = (FailureTracker::default(), policy(), value(7));
        let logged = |failed: &FetchFailed| {
            let recorded = failures.note(&key(0), Some(&record), &policy, failed, 0, 1.0);
            recorded.is_logged.then_some(recorded.failure.count)
        };
        let counts: Vec<_> = (0..20).filter_map(|_| logged(&REFUSED)).collect();
        assert_eq!(counts, [1, 2, 4, 8, 16]);
        assert_eq!(logged(&status(500, None)), Some(21));
        assert_eq!(logged(&status(503, None)), None);
    }

    #[test]
    fn new_leader_continues_the_logged_failure_count() {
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
        let failures = FailureTracker::default();
        assert!(failures.backoff(&key(0), Some(&record), 8_999).is_some());
        assert!(failures.backoff(&key(0), Some(&record), 9_000).is_none());
        let recorded = fail(&failures, 0, Some(&record), 9_000);
        assert_eq!((recorded.failure.count, recorded.is_logged), (9, false));
        assert!(failures.backoff(&key(0), Some(&record), 9_001).is_some());
    }

    #[test]
    fn newer_logged_failure_overrides_local_count() {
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
        let failures = FailureTracker::default();
        let (older, newer) = (logged(1_000, 2), logged(60_000, 16));
        fail(&failures, 0, Some(&older), 5_000);
        assert_eq!(failures.last(&key(0), Some(&older)).unwrap().count, 3);
        assert_eq!(failures.last(&key(0), Some(&newer)).unwrap().count, 16);
        assert!(failures.backoff(&key(0), Some(&newer), 68_999).is_some());
    }

    #[test]
    fn retry_after_is_honored_up_to_ten_caps() {
        let (failures, policy, record) = (FailureTracker::default(), policy(), value(7));
        let next = |retry_after| {
            let failed = status(503, retry_after);
            let recorded = failures.note(&key(0), Some(&record), &policy, &failed, 0, 1.0);
            recorded.failure.next_attempt_ms
        };
        assert_eq!(next(None), 3_000);
        assert_eq!(next(Some(20)), 20_000);
        assert_eq!(next(Some(599)), 599_000);
        assert_eq!(next(Some(86_400)), 600_000);
    }

    #[test]
    fn without_an_entry_a_failure_is_never_logged_and_holds_for_error_ttl() {
        let failures = FailureTracker::default();
        let recorded = fail(&failures, 0, None, 5_000);
        assert_eq!(
            (recorded.failure.next_attempt_ms, recorded.is_logged),
            (6_000, false)
        );
        assert_eq!(
            failures.backoff(&key(0), None, 5_999),
            Some(recorded.failure)
        );
        assert_eq!(failures.backoff(&key(0), None, 6_000), None);
        // A value came by another way: its refresh did not fail.
        assert_eq!(failures.backoff(&key(0), Some(&value(7)), 5_999), None);
    }

    #[test]
    fn unstored_first_value_is_reported_without_backoff() {
        let failures = FailureTracker::default();
        let note = || failures.note_unstored(&key(0), FailureClass::TooLarge, 5_000);
        assert_eq!([note().count, note().count], [1, 2]);
        assert_eq!(failures.backoff(&key(0), None, 5_000), None);
        let class_at = |now| failures.absent(&key(0), now).map(|failure| failure.class);
        assert_eq!(class_at(5_000), Some(FailureClass::TooLarge));
        assert_eq!(
            class_at(5_000 + ABSENT_REPORTED_FOR_MS),
            None,
            "it may be different"
        );
        failures.forget(&key(0));
        assert_eq!(class_at(5_000), None);
    }

    #[test]
    fn success_on_another_node_resets_the_count() {
        let failures = FailureTracker::default();
        let fetched = |fetched_at_ms| {
            View::from(EntryRecord {
                version: 7,
                fetched_at_ms,
                ..Default::default()
            })
        };
        let note = |record: &View| {
            let recorded = fail(&failures, 0, Some(record), 0);
            recorded.failure.count
        };
        assert_eq!([note(&fetched(1_000)), note(&fetched(1_000))], [1, 2]);
        assert_eq!(
            note(&fetched(2_000)),
            1,
            "it was found to be the same since"
        );
    }

    #[test]
    fn invalidate_does_not_bypass_backoff() {
        let failures = FailureTracker::default();
        let stale_from = |fresh_until_ms| {
            View::from(EntryRecord {
                version: 7,
                fresh_until_ms,
                ..Default::default()
            })
        };
        fail(&failures, 0, Some(&stale_from(9_000)), 0);
        let backoff = failures.backoff(&key(0), Some(&stale_from(1_000)), 2_999);
        assert!(backoff.is_some());
    }

    #[test]
    fn earliest_expiry_of_failing_keys_is_tracked() {
        let failures = FailureTracker::default();
        assert_eq!(failures.first_end(), None);
        fail(&failures, 0, None, 0);
        assert_eq!(failures.first_end(), None, "it has no value");
        for (n, fresh_until_ms) in [(1, 9_000), (2, 7_000), (3, 8_000)] {
            let record = View::from(EntryRecord {
                version: 7,
                fresh_until_ms,
                stale_if_error_ms: 1_000,
                ..Default::default()
            });
            fail(&failures, n, Some(&record), 0);
        }
        assert_eq!(failures.first_end(), Some(8_000));
        failures.forget(&key(2));
        assert_eq!(failures.first_end(), Some(9_000));
        failures.set_expiry(&key(3), 50_000);
        assert_eq!(failures.first_end(), Some(10_000));
    }

    #[test]
    fn expiry_counts_only_while_its_value_is_at_risk() {
        let version = |version: Revision| {
            View::from(EntryRecord {
                version,
                fresh_until_ms: 8_000,
                stale_if_error_ms: 1_000,
                ..Default::default()
            })
        };
        let (failed, newer) = (version(7), version(8));
        let end_with = |stored: Option<&View>, now: Millis| {
            let failures = FailureTracker::default();
            fail(&failures, 0, Some(&failed), 0);
            assert_eq!(failures.first_to_end(), Some(key(0)));
            failures.drop_outdated_end(&key(0), stored, now);
            failures.first_end()
        };
        assert_eq!(end_with(Some(&failed), 1_000), Some(9_000));
        assert_eq!(end_with(None, 1_000), None, "deleted");
        assert_eq!(end_with(Some(&newer), 1_000), None, "replaced");
        assert_eq!(end_with(None, 10_000), Some(9_000), "just expired");
        let later = 9_000 + EXPIRED_REPORTED_FOR_MS;
        assert_eq!(end_with(None, later), None);
        assert_eq!(end_with(Some(&failed), later), None);
    }

    #[test]
    fn success_resets_the_count() {
        let (failures, record) = (FailureTracker::default(), value(7));
        (0..5).for_each(|_| _ = fail(&failures, 0, Some(&record), 0));
        failures.forget(&key(0));
        assert_eq!(fail(&failures, 0, Some(&record), 0).failure.count, 1);
    }

    #[test]
    fn evicted_failure_leaves_no_expiry() {
        let failures = FailureTracker {
            keys_max: 1,
            ..Default::default()
        };
        fail(&failures, 0, Some(&value(7)), 0);
        assert_eq!(failures.first_to_end(), Some(key(0)));
        fail(&failures, 1, None, 0);
        assert_eq!(failures.first_end(), None);
    }

    #[test]
    fn memory_of_failures_is_bounded() {
        let failures = FailureTracker {
            keys_max: 10,
            ..Default::default()
        };
        for n in 0..100 {
            fail(&failures, n, None, n as u64);
            fail(&failures, n, None, n as u64 + 1);
        }
        let known = failures.known.lock();
        assert_eq!(
            (known.failures.len(), known.by_next_attempt.len()),
            (10, 10)
        );
        assert!(known.failures.contains_key(&key(99)) && !known.failures.contains_key(&key(89)));
    }
}
