//! Tells a record that the origin has deleted or closed from an origin that denies everything for a moment, as
//! in a bad deploy. A *denial* is a 404, 410, 403 or 451 for a key that has a value.
//!
//! Readers get a denial at once, and the value is *demoted*: only an outage can still serve it. What happens next
//! decides whether it is removed:
//!
//! | Next | The demoted value |
//! |--|--|
//! | Another call succeeds | Is fetched again. Any result but a value removes it. |
//! | An outage | Stays if every key was denied, and is removed otherwise |
//! | Neither, for `DOUBT` | Is removed |
//!
//! A 403 for every key says that the upstream's credential is refused, as a 401 does, and removes nothing.
//!
//! Each call reports its result through the methods in `flight::denied`, which also acts on the decisions.

use std::{collections::HashMap, time::Duration};

use holdfast_eviction::access_times::KeyHash;
use holdfast_proto::{Key, Revision, peer::commit_fetch, timeline::Millis};
use parking_lot::Mutex;

/// How long a denial may stay unconfirmed.
const DOUBT: Duration = Duration::from_secs(10);
/// This many keys that are denied without a success in between stand for all keys.
const KEYS_FOR_ALL: usize = 8;
/// Further values are demoted, and stay so until their next fetch.
const KEYS_MAX: usize = 50_000;

/// One upstream's unconfirmed denials. Times are on the monotonic clock.
#[derive(Default)]
pub struct Denials(Mutex<DenialTable>);

#[derive(Debug, Clone)]
pub struct Denial {
    pub(crate) status: u32,
    pub(crate) at: Duration,
    /// The log time at which its call began. The removal must not fence a later call's response.
    pub(crate) began_at: Millis,
    /// The version of the denied value.
    pub(crate) version: Revision,
    /// The commit that removes the value.
    pub(crate) removal: commit_fetch::Result,
}

/// The effect of a denial on the stored value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DenialVerdict {
    /// The caller removes the value.
    Confirmed,
    /// The value is demoted.
    Doubted,
    /// The denial is not about this value.
    CredentialRefused,
}

/// The work that the denials have caused.
#[derive(Debug, Default)]
pub(crate) struct DenialWork {
    pub(crate) refetch: Vec<Key>,
    /// Each stays confirmed until [`Denials::forget`].
    pub(crate) remove: Vec<(Key, Denial)>,
}

#[derive(Default)]
struct DenialTable {
    /// The first keys that had a value, up to [`KEYS_FOR_ALL`].
    known: Vec<KeyHash>,
    /// The denials since the last success.
    streak: HashMap<Key, Denial>,
    /// The denials that a success has followed, each with the time of that success.
    rechecking: HashMap<Key, (Denial, Duration)>,
    unrequested: Vec<Key>,
    confirmed: HashMap<Key, Denial>,
}

/// Returns whether a status is the origin's answer that a resource is gone or closed.
pub fn is_denial_status(status: u32) -> bool {
    matches!(status, 403 | 404 | 410 | 451)
}

impl Denials {
    pub(crate) fn denied(&self, key: &Key, denial: Denial) -> DenialVerdict {
        let mut table = self.0.lock();
        table.note_key(key);
        if table.rechecking.remove(key).is_some() || table.confirmed.remove(key).is_some() {
            return DenialVerdict::Confirmed;
        }
        let (status, now) = (denial.status, denial.at);
        let first_at = table.streak.get(key).map_or(now, |first| first.at);
        if table.streak.len() + table.rechecking.len() < KEYS_MAX {
            let denial = Denial {
                at: first_at,
                ..denial
            };
            table.streak.insert(key.clone(), denial);
        }
        if status == 403 && table.denies_all() {
            DenialVerdict::CredentialRefused
        } else if now >= first_at + DOUBT {
            table.streak.remove(key);
            DenialVerdict::Confirmed
        } else {
            DenialVerdict::Doubted
        }
    }

    /// Records that a call which began at `began` got a value. Returns whether that causes work.
    pub(crate) fn succeeded(&self, key: &Key, began: Duration, now: Duration) -> bool {
        let table = &mut *self.0.lock();
        table.note_key(key);
        let is_denied_since = table
            .streak
            .get(key)
            .is_some_and(|denial| denial.at > began);
        if table.is_empty() || is_denied_since {
            return false;
        }
        table.forget(key);
        for (key, denial) in table.streak.extract_if(|_, denial| denial.at <= began) {
            table.unrequested.push(key.clone());
            table.rechecking.insert(key, (denial, now));
        }
        !table.unrequested.is_empty()
    }

    /// Records that a call has met an outage. Returns whether a value must be removed.
    pub fn failed(&self) -> bool {
        let table = &mut *self.0.lock();
        if table.denies_all() {
            table.streak.clear();
        }
        let rechecking = table.rechecking.drain();
        let rechecking = rechecking.map(|(key, (denial, _))| (key, denial));
        table
            .confirmed
            .extend(table.streak.drain().chain(rechecking));
        !table.confirmed.is_empty()
    }

    /// Ends the doubt about a key's denial. Returns false if there is none.
    pub fn confirm(&self, key: &Key) -> bool {
        let mut table = self.0.lock();
        if let Some(denial) = table.streak.remove(key) {
            table.confirmed.insert(key.clone(), denial);
        }
        table.confirmed.contains_key(key) || table.rechecking.contains_key(key)
    }

    /// Returns a confirmed denial whose value may still be stored.
    pub(crate) fn confirmed(&self, key: &Key) -> Option<Denial> {
        self.0.lock().confirmed.get(key).cloned()
    }

    pub fn confirmed_status(&self, key: &Key) -> Option<u32> {
        self.confirmed(key).map(|denial| denial.status)
    }

    pub(crate) fn take_work(&self, now: Duration) -> DenialWork {
        let table = &mut *self.0.lock();
        let denies_all = table.denies_all();
        let streak = table.streak.extract_if(|_, denial| {
            now >= denial.at + DOUBT && !(denies_all && denial.status == 403)
        });
        let rechecking = table.rechecking.extract_if(|_, (_, at)| now >= *at + DOUBT);
        let rechecking = rechecking.map(|(key, (denial, _))| (key, denial));
        table.confirmed.extend(streak.chain(rechecking));
        let mut refetch = std::mem::take(&mut table.unrequested);
        refetch.retain(|key| table.rechecking.contains_key(key));
        DenialWork {
            refetch,
            remove: table.confirmed.clone().into_iter().collect(),
        }
    }

    pub(crate) fn denies_all(&self) -> bool {
        self.0.lock().denies_all()
    }

    pub(crate) fn forget(&self, key: &Key) {
        self.0.lock().forget(key);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }
}

impl DenialTable {
    fn note_key(&mut self, key: &Key) {
        if self.known.len() < KEYS_FOR_ALL && !self.known.contains(&KeyHash::of(key)) {
            self.known.push(KeyHash::of(key));
        }
    }

    /// One key alone never stands for all, because its denial looks the same on a healthy origin.
    fn denies_all(&self) -> bool {
        self.streak.len() >= self.known.len().max(2)
    }

    fn forget(&mut self, key: &Key) {
        self.streak.remove(key);
        self.rechecking.remove(key);
        self.confirmed.remove(key);
    }

    fn is_empty(&self) -> bool {
        self.streak.is_empty() && self.rechecking.is_empty() && self.confirmed.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use DenialVerdict::{Confirmed, CredentialRefused, Doubted};

    use super::*;

    fn key(number: usize) -> Key {
        Key::new(format!("user/{number}")).unwrap()
    }

    fn second(number: u64) -> Duration {
        Duration::from_secs(number)
    }

    /// Returns the denials of an upstream from which `keys` values were fetched.
    fn upstream_with(keys: usize) -> Denials {
        let denials = Denials::default();
        for number in 0..keys {
            denials.succeeded(&key(number), second(0), second(0));
        }
        denials
    }

    fn deny(denials: &Denials, number: usize, status: u32, at: u64) -> DenialVerdict {
        let denial = Denial {
            status,
            at: second(at),
            began_at: 0,
            version: 1,
            removal: commit_fetch::Result::Withdrawn(Default::default()),
        };
        denials.denied(&key(number), denial)
    }

    fn removals(denials: &Denials, at: u64) -> usize {
        denials.take_work(second(at)).remove.len()
    }

    #[test]
    fn denial_that_outlasts_a_success_is_confirmed() {
        let denials = upstream_with(40);
        assert_eq!(deny(&denials, 7, 404, 2), Doubted);
        assert!(!denials.succeeded(&key(8), second(1), second(3)));
        assert_eq!(deny(&denials, 7, 404, 3), Doubted);
        assert!(denials.succeeded(&key(8), second(3), second(4)));
        assert_eq!(denials.take_work(second(4)).refetch, [key(7)]);
        assert_eq!(deny(&denials, 7, 404, 4), Confirmed);
        assert!(denials.is_empty());
    }

    #[test]
    fn values_that_return_after_a_bad_deploy_stay() {
        let denials = upstream_with(40);
        for number in 0..40 {
            assert_eq!(deny(&denials, number, 404, 1), Doubted);
        }
        denials.succeeded(&key(0), second(6), second(6));
        let work = denials.take_work(second(6));
        assert_eq!((work.refetch.len(), work.remove.len()), (39, 0));
        for key in work.refetch {
            denials.succeeded(&key, second(7), second(7));
        }
        assert!(!denials.failed());
        assert_eq!(removals(&denials, 60), 0);
    }

    #[test]
    fn outage_keeps_the_values_only_if_every_key_was_denied() {
        for (keys, denied, removed) in [
            (40, 1, 1),
            (40, 7, 7),
            (40, 8, 0),
            (1, 1, 1),
            (2, 1, 1),
            (2, 2, 0),
        ] {
            let denials = upstream_with(keys);
            for number in 0..denied {
                deny(&denials, number, 404, 1);
            }
            assert_eq!(denials.failed(), removed > 0);
            let status = denials.confirmed_status(&key(0));
            assert_eq!(status, (removed > 0).then_some(404));
            assert_eq!(removals(&denials, 60), removed, "{denied} of {keys}");
        }
    }

    #[test]
    fn outage_during_the_second_fetch_removes_the_value() {
        let denials = upstream_with(2);
        deny(&denials, 0, 451, 1);
        denials.succeeded(&key(1), second(2), second(2));
        assert!(denials.failed());
        assert_eq!(denials.confirmed_status(&key(0)), Some(451));
    }

    #[test]
    fn doubt_ends_without_further_calls() {
        let denials = upstream_with(1);
        deny(&denials, 0, 404, 1);
        assert_eq!(deny(&denials, 0, 404, 9), Doubted);
        assert_eq!((removals(&denials, 10), removals(&denials, 11)), (0, 1));
    }

    #[test]
    fn refused_credential_removes_nothing() {
        let denials = upstream_with(40);
        let verdicts: Vec<_> = (0..9).map(|n| deny(&denials, n, 403, 1)).collect();
        assert_eq!(
            verdicts[6..],
            [Doubted, CredentialRefused, CredentialRefused]
        );
        assert_eq!(deny(&denials, 0, 403, 3_600), CredentialRefused);
        assert_eq!(removals(&denials, 3_600), 0);
        denials.succeeded(&key(20), second(3_601), second(3_601));
        assert_eq!(deny(&denials, 0, 403, 3_602), Confirmed);
    }
}
