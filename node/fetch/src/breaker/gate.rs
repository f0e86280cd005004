//! Keeps the state from which `health` judges one upstream, and admits its calls through the breaker.
//!
//! Failures are logged at a bounded rate.

use std::{
    collections::HashSet,
    sync::{
        Arc,
        atomic::{AtomicU32, AtomicU64, Ordering},
    },
    time::Duration,
};

use arc_swap::ArcSwapOption;
use holdfast_eviction::access_times::KeyHash;
use holdfast_policy::Policy;
use holdfast_proto::{Key, ShardId, peer::UpstreamRecord, timeline::Millis, v1::FailureClass};
use holdfast_raft::View;
use holdfast_upstream::{BreakerSettings, FetchFailed, cause::Causes};
use parking_lot::{Mutex, MutexGuard};

use super::{
    AdmittedCall, Breaker, BreakerVerdict, GateState, ProbeCounter,
    failures::{FailureTracker, RecordedFailure},
    health::{Evidence, indicates_outage},
    outage::{Outages, RequestFeatures},
    throttles::Throttles,
    window::CallStats,
};
use crate::{
    failure::Failure,
    outcome::{FetchOutcome, Need},
};

/// Failures per upstream and second that are written to the Raft log, and to the node's own log.
/// Only the leader knows of the rest, so its successor retries those keys once too early.
const LOGGED_PER_SECOND: u32 = 100;
/// The retry delay reported while an upstream is paused.
const PAUSED_RETRY_MS: Millis = 1_000;
/// For this long after a late response, silence is taken for slowness rather than for a hang.
const SLOW_FOR_MS: Millis = 60_000;

/// Combines one upstream's pause state, circuit breaker and per-key backoff.
#[derive(Default)]
pub struct UpstreamGate {
    pub failures: FailureTracker,
    pub outages: Outages,
    pub throttles: Throttles,
    /// When a proxy's call last succeeded after `fetch_timeout`, or 0.
    late_response_at: AtomicU64,
    logged: Mutex<LogRateLimiter>,
    /// Limits lines in the node's own log; `logged` limits Raft log entries.
    warned: Mutex<LogRateLimiter>,
    breaker: Mutex<Breaker>,
    /// The end of a hold that is not replicated yet, or 0.
    pub(crate) held_until: AtomicU64,
    probes: ProbeCounter,
    /// This node's share of the concurrent probes. Closing still takes the configured successes.
    probes_max: AtomicU32,
    calls: Mutex<CallStats>,
    /// Shards in which the record of a no longer configured breaker has been cleared.
    forgotten: Mutex<HashSet<ShardId>>,
    /// `None` if it has no breaker.
    settings: ArcSwapOption<BreakerSettings>,
}

/// Permission to call the upstream once.
pub struct BreakerPermit<'g> {
    gate: &'g UpstreamGate,
    /// `None` if the breaker does not count the call.
    admitted: Option<AdmittedCall>,
}

impl Drop for BreakerPermit<'_> {
    fn drop(&mut self) {
        if self.is_probe() {
            self.gate.probes.ended();
        }
    }
}

impl BreakerPermit<'_> {
    pub fn is_probe(&self) -> bool {
        self.admitted.is_some_and(|admitted| admitted.is_probe())
    }

    /// Records the result of the call and returns the breaker's verdict, if it reaches one.
    pub fn finish(
        self,
        failed: Option<&FetchFailed>,
        causes: &Causes,
        now: Millis,
    ) -> Option<BreakerVerdict> {
        // No request was sent.
        if failed.is_some_and(|failed| failed.class == FailureClass::Refused) {
            return None;
        }
        self.gate.calls.lock().add(failed, causes, now);
        let settings = self.gate.breaker()?;
        let failed = failed.is_some_and(indicates_outage);
        let mut breaker = self.gate.breaker.lock();
        let verdict = breaker.record(self.admitted?, failed, &settings, now);
        if verdict == Some(BreakerVerdict::Opens) {
            self.gate.outages.spot_check.allow();
        }
        verdict
    }
}

/// Counts the failures logged in the current second.
#[derive(Default)]
struct LogRateLimiter {
    second: u64,
    count: u32,
}

impl UpstreamGate {
    pub(crate) fn set_breaker(&self, settings: Option<BreakerSettings>) {
        self.settings.store(settings.map(Arc::new));
        self.forgotten.lock().clear();
    }

    pub(crate) fn limit_probes(&self, probes: u32) {
        self.probes_max.store(probes, Ordering::Relaxed);
    }

    /// Returns the settings by which calls are admitted, with this node's share of the probes.
    fn admission(&self) -> Option<BreakerSettings> {
        let probes = self.probes_max.load(Ordering::Relaxed).max(1);
        self.breaker()
            .map(|settings| BreakerSettings { probes, ..settings })
    }

    pub(crate) fn breaker(&self) -> Option<BreakerSettings> {
        self.settings.load().as_deref().copied()
    }

    /// Returns what the upstream's replicated `record` means for a request.
    pub fn evidence(
        &self,
        record: Option<&UpstreamRecord>,
        request: impl FnOnce() -> RequestFeatures,
        now: Millis,
    ) -> Evidence {
        let failure = self.suspended(record, now);
        let is_suspended = state(record, false, now) != GateState::Closed;
        let window = self.breaker().unwrap_or(BreakerSettings::DEFAULT).window;
        Evidence {
            suspension: failure.filter(|_| is_suspended),
            open_breaker: failure,
            is_outside_outage: !self.outages.hits(request, window, now),
            ..Evidence::default()
        }
    }

    /// Returns the failure that all keys get while the upstream is paused or its breaker is open.
    fn suspended(&self, record: Option<&UpstreamRecord>, now: Millis) -> Option<Failure> {
        let next_attempt_ms = match self.state(record, now) {
            GateState::Closed | GateState::HalfOpen => return None,
            GateState::Open { until } => until,
            GateState::Paused => now + PAUSED_RETRY_MS,
        };
        Some(refused(record, now, next_attempt_ms))
    }

    /// Like `suspended`, but also returns a failure while the breaker is half open.
    pub(crate) fn restriction(&self, record: &UpstreamRecord, now: Millis) -> Option<Failure> {
        match self.state(Some(record), now) {
            GateState::HalfOpen => Some(refused(Some(record), now, now)),
            _ => self.suspended(Some(record), now),
        }
    }

    /// Returns the replicated state. The breaker counts only if this node is configured with one.
    pub(crate) fn state(&self, record: Option<&UpstreamRecord>, now: Millis) -> GateState {
        state(record, self.breaker().is_some(), now)
    }

    /// Like `state`, but ignores a pause.
    pub(crate) fn breaker_state(&self, record: Option<&UpstreamRecord>, now: Millis) -> GateState {
        let has_breaker = self.breaker().is_some();
        GateState::of_breaker(record.filter(|_| has_breaker), now).with_hold(record, now)
    }

    /// Like `state`, but includes the leader's own last verdict, which is replicated a moment
    /// later, or never if leadership is lost first.
    pub(crate) fn local_state(&self, record: Option<&UpstreamRecord>, now: Millis) -> GateState {
        match (self.state(record, now), self.open_until(record, now)) {
            (GateState::Closed | GateState::HalfOpen, Some(until)) => GateState::Open { until },
            (state, _) => state,
        }
    }

    /// Returns until when the local breaker forbids calls, whatever has been replicated.
    fn open_until(&self, record: Option<&UpstreamRecord>, now: Millis) -> Option<Millis> {
        let settings = self.breaker()?;
        self.breaker.lock().open_until(record, &settings, now)
    }

    pub fn note_late_response(&self, now: Millis) {
        self.late_response_at.store(now, Ordering::Relaxed);
    }

    /// Returns whether the origin has recently answered after `fetch_timeout`.
    pub fn is_slow(&self, now: Millis) -> bool {
        let at = self.late_response_at.load(Ordering::Relaxed);
        at != 0 && now < at.saturating_add(SLOW_FOR_MS)
    }

    /// See [`Breaker::restart`].
    pub(crate) fn restart_breaker(&self) {
        self.breaker.lock().restart();
    }

    /// Returns true once per shard if no breaker is configured, so that a leftover record is cleared.
    pub(crate) fn may_forget_breaker(&self, shard: ShardId) -> bool {
        self.breaker().is_none() && self.forgotten.lock().insert(shard)
    }

    /// Returns a failure while the breaker is half open, and all its probes are in flight.
    pub(crate) fn awaiting_probes(
        &self,
        record: Option<&UpstreamRecord>,
        now: Millis,
    ) -> Option<Failure> {
        let is_half_open = self.state(record, now) == GateState::HalfOpen;
        let is_busy = is_half_open && !self.probes.may_begin(&self.admission()?);
        is_busy.then(|| refused(record, now, now))
    }

    /// Admits a call that the leader is about to make for `key`. One that `is_outside_outage` may serve as
    /// a probe, but does not have to wait for that.
    pub fn permit(
        &self,
        key: &Key,
        need: Need,
        is_outside_outage: bool,
        record: Option<&UpstreamRecord>,
        now: Millis,
    ) -> Result<BreakerPermit<'_>, Failure> {
        let (key, is_forced) = (KeyHash::of(key), need == Need::Newest);
        // Admission holds the lock, so no call can take the place of a probe that has just failed.
        let admitted = self.admission().map(|settings| {
            let breaker = self.breaker.lock();
            breaker.admit(key, is_forced, record, &self.probes, &settings, now)
        });
        let admitted = match admitted.transpose() {
            Err(_) if is_outside_outage => None,
            admitted => admitted.map_err(|until| refused(record, now, until))?,
        };
        Ok(BreakerPermit {
            gate: self,
            admitted,
        })
    }

    /// Returns the statistics of recent calls.
    pub(crate) fn calls(&self) -> MutexGuard<'_, CallStats> {
        self.calls.lock()
    }

    pub fn failed(
        &self,
        key: &Key,
        view: Option<&View>,
        policy: &Policy,
        failed: &FetchFailed,
        now: Millis,
        random: f64,
    ) -> RecordedFailure {
        let settings = self.breaker().filter(|_| indicates_outage(failed));
        let backoff = settings.and_then(|settings| self.breaker.lock().key_backoff(&settings, now));
        let failed = FetchFailed {
            retry_after: failed.retry_after.max(backoff),
            ..*failed
        };
        let recorded = self.failures.note(key, view, policy, &failed, now, random);
        RecordedFailure {
            is_logged: recorded.is_logged && self.logged.lock().may_log(now),
            ..recorded
        }
    }

    /// Records, on a follower, the leader's outcome for a key without a value.
    pub(crate) fn record_leader_outcome(&self, key: &Key, outcome: &FetchOutcome, now: Millis) {
        match outcome {
            // Every waiter of one fetch gets this outcome, so only the leader knows the real count.
            FetchOutcome::Unstored { class, .. } if *class != FailureClass::Unspecified => self
                .failures
                .remember(key, Failure::unstored(*class, 1, now)),
            // A count of 0 means that the failure is the upstream's, not the key's.
            FetchOutcome::Failed(failure) if failure.count > 0 => {
                self.failures.remember(key, *failure)
            }
            FetchOutcome::Committed { .. } | FetchOutcome::Unstored { .. } => {
                self.failures.forget(key)
            }
            _ => {}
        }
    }

    /// If a failure may be written to the node's log, returns how many were suppressed before it.
    pub fn may_warn(&self, now: Millis) -> Option<u32> {
        let mut warned = self.warned.lock();
        let suppressed = warned.suppressed();
        warned.may_log(now).then_some(suppressed)
    }

    #[cfg(test)]
    pub(crate) fn locked(&self) -> impl Sized {
        (self.breaker.lock(), self.failures.locked())
    }
}

fn state(record: Option<&UpstreamRecord>, has_breaker: bool, now: Millis) -> GateState {
    if record.is_some_and(|record| record.paused) {
        GateState::Paused
    } else {
        GateState::of_breaker(record.filter(|_| has_breaker), now).with_hold(record, now)
    }
}

fn refused(record: Option<&UpstreamRecord>, now: Millis, next_attempt_ms: Millis) -> Failure {
    let is_paused = record.is_some_and(|record| record.paused);
    Failure {
        class: if is_paused {
            FailureClass::Paused
        } else {
            FailureClass::Breaker
        },
        status: 0,
        count: 0,
        at_ms: now,
        next_attempt_ms,
    }
}

impl LogRateLimiter {
    /// Returns how many failures exceeded the limit in the counted second.
    fn suppressed(&self) -> u32 {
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
    use crate::test_support::policy;

    #[test]
    fn pause_applies_without_a_breaker() {
        let gate = UpstreamGate::default();
        let record = |paused| UpstreamRecord {
            name: "u".into(),
            paused,
            probe_at_ms: 9_000,
            ..Default::default()
        };
        let state = |paused| gate.state(Some(&record(paused)), 1_000);
        assert_eq!(state(false), GateState::Closed);
        assert_eq!(state(true), GateState::Paused);
        gate.set_breaker(Some(BreakerSettings::DEFAULT));
        let open = GateState::Open { until: 9_000 };
        assert_eq!(state(false), open);
        assert_eq!(state(true), GateState::Paused);
        // An operator sees both.
        assert_eq!(gate.breaker_state(Some(&record(true)), 1_000), open);
        gate.set_breaker(None);
        assert_eq!(
            gate.breaker_state(Some(&record(true)), 1_000),
            GateState::Closed
        );
    }

    #[test]
    fn shared_failure_counts_once_and_frees_request() {
        let gate = UpstreamGate::default();
        let message = bytes::Bytes::from(vec![b'k'; 9_000]);
        let key = Key::new(message.slice(..10)).unwrap();
        let unstored = FetchOutcome::Unstored {
            value: "v".into(),
            content_type: String::new(),
            tags: Vec::new(),
            started: 7,
            class: FailureClass::TooLarge,
        };
        (0..100).for_each(|_| gate.record_leader_outcome(&key, &unstored, 5_000));
        let warned = gate.failures.absent(&key, 5_000).unwrap();
        assert_eq!((warned.class, warned.count), (FailureClass::TooLarge, 1));
        drop(key);
        assert!(message.is_unique());
    }

    #[test]
    fn failures_of_many_keys_are_logged_at_a_bounded_rate_and_all_of_them_are_remembered() {
        let (gate, policy) = (UpstreamGate::default(), policy());
        let view = View::from(EntryRecord {
            version: 7,
            ..Default::default()
        });
        let key = |n: u64| Key::new(format!("k{n}")).unwrap();
        let failed = FetchFailed::from(FailureClass::Connect);
        for second in [5, 6] {
            let now = second * 1_000 + 300;
            let key = |n| key(second * 1_000 + n);
            let fail = |n| gate.failed(&key(n), Some(&view), &policy, &failed, now, 1.0);
            let logged = (0..1_000).filter(|&n| fail(n).is_logged).count();
            assert_eq!(logged, LOGGED_PER_SECOND as usize);
            let is_closed = |n| gate.failures.backoff(&key(n), Some(&view), now).is_some();
            assert!((0..1_000).all(is_closed));
        }
    }
}
