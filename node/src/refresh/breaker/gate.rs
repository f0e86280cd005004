//! Whether a key of one upstream may be fetched now: asked before a flight starts, by readers who
//! wonder whether to wait, and by what refreshes ahead.
//!
//! Only an explicit refresh fetches a key before its backoff ends, and nothing is fetched while the
//! upstream is paused or its breaker is open. Failures are logged at a bounded rate.

use std::{collections::HashSet, sync::Arc, time::Duration};

use arc_swap::ArcSwapOption;
use holdfast_proto::{Key, ShardId, peer::UpstreamRecord, timeline::Millis, v1::FailureClass};
use holdfast_raft::View;
use parking_lot::{Mutex, MutexGuard};

use super::{
    Attempt, Breaker, Probes, Standing, Verdict,
    failures::{Failure, Failures, Noted},
    is_trouble,
    window::Calls,
};
use crate::{
    policy::Policy,
    refresh::{
        access_times::Hashed,
        fetch::outcome::{FetchOutcome, Need},
    },
    upstream::{BreakerSettings, FetchFailed, cause::Causes},
};

/// Failures of one upstream that are written down in a second, in the cluster's log and in the
/// node's own. Of the others the leader alone knows, and the next one to lead tries them once too
/// often.
const LOGGED_PER_SECOND: u32 = 100;
/// When who finds an upstream paused may look again.
const LOOK_AGAIN_MS: Millis = 1_000;

/// The gate of one upstream.
#[derive(Default)]
pub(crate) struct Gate {
    failures: Failures,
    logged: Mutex<Logged>,
    /// And in this node's own log.
    told: Mutex<Logged>,
    breaker: Mutex<Breaker>,
    probes: Probes,
    calls: Mutex<Calls>,
    /// Shards whose leader took back what is known of a breaker that there is no more.
    forgotten: Mutex<HashSet<ShardId>>,
    /// `None` if it has no breaker.
    settings: ArcSwapOption<BreakerSettings>,
}

/// Permission to call the upstream once.
pub(crate) struct BreakerPermit<'g> {
    gate: &'g Gate,
    /// `None` if the upstream has no breaker.
    attempt: Option<Attempt>,
}

impl Drop for BreakerPermit<'_> {
    fn drop(&mut self) {
        if self.attempt.is_some_and(|attempt| attempt.is_probe()) {
            self.gate.probes.ended();
        }
    }
}

impl BreakerPermit<'_> {
    /// Records the result of the call and returns the breaker's verdict, if it reaches one.
    pub(crate) fn finish(
        self,
        failed: Option<&FetchFailed>,
        causes: &Causes,
        now: Millis,
    ) -> Option<Verdict> {
        // No request was sent.
        if failed.is_some_and(|failed| failed.class == FailureClass::Refused) {
            return None;
        }
        self.gate.calls.lock().add(failed, causes, now);
        let settings = self.gate.breaker()?;
        let failed = failed.is_some_and(is_trouble);
        let mut breaker = self.gate.breaker.lock();
        breaker.called(self.attempt?, failed, &settings, now)
    }
}

/// What was logged in one second.
#[derive(Default)]
struct Logged {
    second: u64,
    count: u32,
}

impl Gate {
    /// From now on.
    pub(crate) fn set_breaker(&self, settings: Option<BreakerSettings>) {
        self.settings.store(settings.map(Arc::new));
        self.forgotten.lock().clear();
    }

    pub(crate) fn breaker(&self) -> Option<BreakerSettings> {
        self.settings.load().as_deref().copied()
    }

    /// The failure because of which the key is left alone at `now`: its own, or its upstream's of
    /// which the cluster has this `record`.
    pub(crate) fn closed_by(
        &self,
        key: &Key,
        view: Option<&View>,
        record: Option<&UpstreamRecord>,
        now: Millis,
    ) -> Option<Failure> {
        self.suspended(record, now)
            .or_else(|| self.failures.backoff(key, view, now))
    }

    /// Returns the failure that all keys get while the upstream is paused or its breaker is open.
    pub(crate) fn suspended(
        &self,
        record: Option<&UpstreamRecord>,
        now: Millis,
    ) -> Option<Failure> {
        let next_attempt_ms = match self.standing(record, now) {
            Standing::Closed | Standing::HalfOpen => return None,
            Standing::Open { until } => until,
            Standing::Paused => now + LOOK_AGAIN_MS,
        };
        Some(refused(record, now, next_attempt_ms))
    }

    /// The last failure of a key without a value, also once it may be tried again.
    pub(crate) fn absent(&self, key: &Key, now: Millis) -> Option<Failure> {
        self.failures.absent(key, now)
    }

    /// The same of the upstream alone, also while only a few calls may find out about it.
    pub(crate) fn left_alone(&self, record: &UpstreamRecord, now: Millis) -> Option<Failure> {
        let next_attempt_ms = match self.standing(Some(record), now) {
            Standing::Closed => return None,
            Standing::Open { until } => until,
            Standing::HalfOpen => now,
            Standing::Paused => now + LOOK_AGAIN_MS,
        };
        Some(refused(Some(record), now, next_attempt_ms))
    }

    /// How the cluster stands to the upstream, as far as this node's rules want a breaker.
    pub(crate) fn standing(&self, record: Option<&UpstreamRecord>, now: Millis) -> Standing {
        standing(record, self.breaker().is_some(), now)
    }

    /// The same of its breaker alone, paused or not.
    pub(crate) fn breaker_standing(
        &self,
        record: Option<&UpstreamRecord>,
        now: Millis,
    ) -> Standing {
        breaker_standing(record, self.breaker().is_some(), now)
    }

    /// The same for who leads: what its own calls have just come to holds as well, be it that the cluster
    /// hears of it a moment later or, where the leadership was lost in that moment, never.
    pub(crate) fn standing_here(&self, record: Option<&UpstreamRecord>, now: Millis) -> Standing {
        match (self.standing(record, now), self.open_until(record, now)) {
            (Standing::Closed | Standing::HalfOpen, Some(until)) => Standing::Open { until },
            (standing, _) => standing,
        }
    }

    /// Until when nobody asks, whatever the cluster knows.
    fn open_until(&self, record: Option<&UpstreamRecord>, now: Millis) -> Option<Millis> {
        let settings = self.breaker()?;
        self.breaker.lock().open_until(record, &settings, now)
    }

    /// Whether a shard's record of a breaker that there is no more is to be taken back: once.
    pub(crate) fn may_forget_breaker(&self, shard: ShardId) -> bool {
        self.breaker().is_none() && self.forgotten.lock().insert(shard)
    }

    /// Whether a probe may still be sent to an upstream that failed and may work again.
    pub(crate) fn has_probe(&self, record: Option<&UpstreamRecord>, now: Millis) -> bool {
        let settings = self.breaker();
        match (standing(record, settings.is_some(), now), settings) {
            (Standing::HalfOpen, Some(settings)) => self.probes.may_begin(&settings),
            _ => true,
        }
    }

    /// Admits a call that the leader is about to make for `key`.
    pub(crate) fn permit(
        &self,
        key: &Key,
        need: Need,
        record: Option<&UpstreamRecord>,
        now: Millis,
    ) -> Result<BreakerPermit<'_>, Failure> {
        if let Some(failure) = self.suspended(record, now) {
            return Err(failure);
        }
        let (key, is_forced) = (Hashed::of(key), need == Need::Newest);
        // Admission holds the lock, so no call can take the slot of a probe that has just failed.
        let admitted = self.breaker().map(|settings| {
            let breaker = self.breaker.lock();
            breaker.admit(key, is_forced, record, &self.probes, &settings, now)
        });
        let attempt = admitted
            .transpose()
            .map_err(|until| refused(record, now, until))?;
        Ok(BreakerPermit {
            gate: self,
            attempt,
        })
    }

    /// What became of the last calls.
    pub(crate) fn calls(&self) -> MutexGuard<'_, Calls> {
        self.calls.lock()
    }

    /// Keys with a value whose next attempt has come, some of them. Each is told once.
    pub(crate) fn retries(&self, now: Millis, limit: usize) -> Vec<Key> {
        self.failures.retries(now, limit)
    }

    pub(crate) fn failed(
        &self,
        key: &Key,
        view: Option<&View>,
        policy: &Policy,
        failed: &FetchFailed,
        now: Millis,
        random: f64,
    ) -> Noted {
        let settings = self.breaker().filter(|_| is_trouble(failed));
        let backoff = settings.and_then(|settings| self.breaker.lock().key_backoff(&settings, now));
        let failed = FetchFailed {
            retry_after: failed.retry_after.max(backoff),
            ..*failed
        };
        let noted = self.failures.note(key, view, policy, &failed, now, random);
        Noted {
            is_logged: noted.is_logged && self.logged.lock().may_log(now),
            ..noted
        }
    }

    /// A key's first value came and is not stored, for this reason.
    pub(crate) fn unstored(&self, key: &Key, class: FailureClass, now: Millis) -> Failure {
        self.failures.note_unstored(key, class, now)
    }

    /// What the leader says of a key without a value.
    pub(crate) fn heard(&self, key: &Key, outcome: &FetchOutcome, now: Millis) {
        match outcome {
            // Told to each who waited for the one fetch: how many there were, the leader knows.
            FetchOutcome::Unstored { class, .. } if *class != FailureClass::Unspecified => self
                .failures
                .remember(key, Failure::unstored(*class, 1, now)),
            // Else it is its upstream's.
            FetchOutcome::Failed(failure) if failure.count > 0 => {
                self.failures.remember(key, *failure)
            }
            FetchOutcome::Committed { .. } | FetchOutcome::Unstored { .. } => {
                self.failures.forget(key)
            }
            _ => {}
        }
    }

    /// Whether a failure gets a line in this node's log, and how many before it got none.
    pub(crate) fn may_tell(&self, now: Millis) -> Option<u32> {
        let mut told = self.told.lock();
        let untold = told.over();
        match told.may_log(now) {
            true => Some(untold),
            false => None,
        }
    }

    /// When the first of the values that cannot be refreshed is served no more.
    pub(crate) fn first_end(&self) -> Option<Millis> {
        self.failures.first_end()
    }

    /// Records that a stored value is now served until `expires_at`.
    pub(crate) fn extended(&self, key: &Key, expires_at: Millis) {
        self.failures.extended(key, expires_at);
    }

    #[cfg(test)]
    pub(crate) fn locked(&self) -> impl Sized {
        (self.breaker.lock(), self.failures.locked())
    }

    pub(crate) fn succeeded(&self, key: &Key) {
        self.failures.forget(key);
    }
}

fn standing(record: Option<&UpstreamRecord>, has_breaker: bool, now: Millis) -> Standing {
    match record.is_some_and(|record| record.paused) {
        true => Standing::Paused,
        false => breaker_standing(record, has_breaker, now),
    }
}

fn breaker_standing(record: Option<&UpstreamRecord>, has_breaker: bool, now: Millis) -> Standing {
    match has_breaker {
        true => Standing::of_breaker(record, now),
        false => Standing::Closed,
    }
}

fn refused(record: Option<&UpstreamRecord>, now: Millis, next_attempt_ms: Millis) -> Failure {
    let is_paused = record.is_some_and(|record| record.paused);
    Failure {
        class: match is_paused {
            true => FailureClass::Paused,
            false => FailureClass::Breaker,
        },
        status: 0,
        count: 0,
        at_ms: now,
        next_attempt_ms,
    }
}

impl Logged {
    /// What was too much in its second.
    fn over(&self) -> u32 {
        self.count.saturating_sub(LOGGED_PER_SECOND)
    }

    fn may_log(&mut self, now: Millis) -> bool {
        let second = now / Duration::from_secs(1).as_millis() as Millis;
        if second != self.second {
            *self = Self { second, count: 0 };
        }
        self.count += 1;
        self.count <= LOGGED_PER_SECOND
    }
}

#[cfg(test)]
mod tests {
    use holdfast_proto::{peer::EntryRecord, v1::FailureClass};

    use super::*;
    use crate::refresh::test_support::policy;

    #[test]
    fn a_pause_holds_without_a_breaker_and_what_is_known_of_one_does_not() {
        let gate = Gate::default();
        let record = |paused| UpstreamRecord {
            name: "u".into(),
            paused,
            probe_at_ms: 9_000,
            failing_since_ms: 0,
        };
        let standing = |paused| gate.standing(Some(&record(paused)), 1_000);
        assert_eq!(standing(false), Standing::Closed);
        assert_eq!(standing(true), Standing::Paused);
        gate.set_breaker(Some(BreakerSettings::DEFAULT));
        let open = Standing::Open { until: 9_000 };
        assert_eq!(standing(false), open);
        assert_eq!(standing(true), Standing::Paused);
        // An operator sees both.
        assert_eq!(gate.breaker_standing(Some(&record(true)), 1_000), open);
        gate.set_breaker(None);
        assert_eq!(
            gate.breaker_standing(Some(&record(true)), 1_000),
            Standing::Closed
        );
    }

    #[test]
    fn one_fetch_that_many_readers_waited_for_failed_once_and_keeps_none_of_their_messages() {
        let gate = Gate::default();
        let message = bytes::Bytes::from(vec![b'k'; 9_000]);
        let key = Key::new(message.slice(..10)).unwrap();
        let unstored = FetchOutcome::Unstored {
            value: "v".into(),
            content_type: String::new(),
            tags: Vec::new(),
            started: 7,
            class: FailureClass::TooLarge,
        };
        (0..100).for_each(|_| gate.heard(&key, &unstored, 5_000));
        let told = gate.absent(&key, 5_000).unwrap();
        assert_eq!((told.class, told.count), (FailureClass::TooLarge, 1));
        drop(key);
        assert!(message.is_unique());
    }

    #[test]
    fn failures_of_many_keys_are_logged_at_a_bounded_rate_and_all_of_them_are_remembered() {
        let (gate, policy) = (Gate::default(), policy());
        let view = View::from(EntryRecord {
            version: 7,
            ..Default::default()
        });
        let key = |n: u64| Key::new(format!("k{n}")).unwrap();
        let failed = FetchFailed::from(FailureClass::Connect);
        for second in [5, 6] {
            let now = second * 1_000 + 300;
            let logged = (0..1_000)
                .filter(|&n| {
                    gate.failed(
                        &key(second * 1_000 + n),
                        Some(&view),
                        &policy,
                        &failed,
                        now,
                        1.0,
                    )
                    .is_logged
                })
                .count();
            assert_eq!(logged, LOGGED_PER_SECOND as usize);
            let is_closed = |n| {
                gate.closed_by(&key(second * 1_000 + n), Some(&view), None, now)
                    .is_some()
            };
            assert!((0..1_000).all(is_closed));
        }
    }
}
