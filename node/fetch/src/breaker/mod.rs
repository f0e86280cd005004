//! The circuit breaker of one upstream. Each leader counts its calls and replicates its verdicts, so
//! that all nodes and the next leader know them. With default settings:
//!
//! ```text
//!          half of the calls within 10 s failed, for 20 different keys
//!  closed ────────────────────────────────────────────────► open: no calls for 1 to 10 s
//!    ▲                                                        │        ▲
//!    └──── 3 probes succeeded ──── half open: 3 calls at once ◄────────┘ a probe failed
//! ```
//! It stays open for a tenth of the outage so far, so readers recover soon after a short outage.
//!
//! A few broken keys must not deny healthy ones, so a key's repeated failures neither open nor reopen
//! the breaker. If only a few keys are requested and all of them fail, the upstream may still be down:
//! each of these keys then backs off for as long as the breaker would have been open. A broken part of
//! an API does open the breaker, which then applies only to the requests that `outage` assigns to it.

pub(crate) mod failures;
pub mod gate;
pub mod health;
pub mod outage;
mod spot_check;
pub(crate) mod throttles;
pub(crate) mod window;

use std::{
    collections::{HashMap, VecDeque},
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};

use holdfast_eviction::access_times::KeyHash;
use holdfast_proto::{
    peer::UpstreamRecord,
    timeline::{Millis, after},
};
use holdfast_upstream::{BreakerSettings, directives::millis};

use self::window::SlidingWindow;

/// The replicated state of an upstream: paused, or the state of its circuit breaker. A hold counts as
/// an open breaker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GateState {
    Closed,
    Paused,
    Open { until: Millis },
    HalfOpen,
}

/// A state change that the breaker decides on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BreakerVerdict {
    Opens,
    Closes,
}

/// The minimum open time, unless the configured maximum is shorter.
const OPEN_MIN: Duration = Duration::from_secs(1);
/// The breaker stays open for the outage so far divided by this.
const OPEN_SHARE: u32 = 10;
/// Bounds the linear search for suspects when `calls` is set very high.
const SUSPECTS_MAX: u32 = 1_000;

/// Returns how long the breaker stays open after an outage of `failing_for`.
pub(crate) fn open_for(settings: &BreakerSettings, failing_for: Duration) -> Duration {
    (failing_for / OPEN_SHARE).max(OPEN_MIN).min(settings.open)
}

/// A call that the breaker admitted.
#[derive(Debug, Clone, Copy)]
pub(crate) struct AdmittedCall {
    key: KeyHash,
    /// The number of verdicts when the call began. A later verdict makes its result obsolete.
    verdicts: u64,
    /// For a probe, when the outage began.
    probing_since: Option<Millis>,
}

#[derive(Debug, Default)]
pub(crate) struct Breaker {
    verdicts: u64,
    /// When it last opened. The replicated record follows only after a commit.
    opened_at: Option<Millis>,
    tally: SlidingWindow,
    failing_keys: FailingKeys,
    /// Since when every call has failed, for too few keys to open or reopen the breaker.
    all_failing_since: Option<Millis>,
    /// The last keys that failed as probes, oldest first. They may be broken themselves.
    suspects: VecDeque<KeyHash>,
    probes_answered: u32,
}

/// Keys whose last call failed within the window, up to the number that opens the breaker.
#[derive(Debug, Default)]
struct FailingKeys {
    /// The second of the last failure, by key hash.
    seconds: HashMap<KeyHash, u64>,
    pruned_at_second: u64,
}

/// Counts probes in flight. Separate from the breaker, because readers check it without the lock.
#[derive(Debug, Default)]
pub(crate) struct ProbeCounter(AtomicU32);

impl GateState {
    /// Returns the breaker's state, ignoring a pause.
    pub(crate) fn of_breaker(record: Option<&UpstreamRecord>, now: Millis) -> Self {
        match record.map_or(0, |record| record.probe_at_ms) {
            0 => Self::Closed,
            until if now < until => Self::Open { until },
            _ => Self::HalfOpen,
        }
    }

    /// Adds the record's hold to the breaker's state.
    fn with_hold(self, record: Option<&UpstreamRecord>, now: Millis) -> Self {
        let held_until = record.map_or(0, |record| record.held_until_ms);
        match self {
            Self::Open { until } if until > held_until => self,
            _ if now < held_until => Self::Open { until: held_until },
            _ => self,
        }
    }
}

impl ProbeCounter {
    /// Counts a probe if fewer than `limit` are running.
    fn try_begin(&self, limit: u32) -> bool {
        let another = |running| (running < limit).then(|| running + 1);
        self.0
            .try_update(Ordering::AcqRel, Ordering::Acquire, another)
            .is_ok()
    }

    pub(crate) fn may_begin(&self, settings: &BreakerSettings) -> bool {
        self.0.load(Ordering::Acquire) < settings.probes
    }

    /// Stops counting a probe, whatever the result.
    pub(crate) fn ended(&self) {
        self.0.fetch_sub(1, Ordering::AcqRel);
    }
}

impl AdmittedCall {
    /// Returns whether the call holds one of the [`ProbeCounter`].
    pub(crate) fn is_probe(&self) -> bool {
        self.probing_since.is_some()
    }
}

impl Breaker {
    /// Returns until when this node's last verdict forbids calls, even if it is not committed.
    pub(crate) fn open_until(
        &self,
        record: Option<&UpstreamRecord>,
        settings: &BreakerSettings,
        now: Millis,
    ) -> Option<Millis> {
        let opened_at = self.opened_at?;
        let outage = record.filter(|record| record.probe_at_ms != 0);
        let since = outage.map_or(opened_at, |record| record.failing_since_ms);
        let until = later(opened_at, open_for(settings, elapsed(since, opened_at)));
        (now < until).then_some(until)
    }

    /// Admits a call for `key`, or returns when to try again. `is_forced` marks an explicit refresh.
    pub(crate) fn admit(
        &self,
        key: KeyHash,
        is_forced: bool,
        record: Option<&UpstreamRecord>,
        probes: &ProbeCounter,
        settings: &BreakerSettings,
        now: Millis,
    ) -> Result<AdmittedCall, Millis> {
        if let Some(until) = self.open_until(record, settings, now) {
            return Err(until);
        }
        let outage = record.filter(|record| record.probe_at_ms != 0);
        if let Some(record) = outage {
            let moment = open_for(settings, Duration::ZERO);
            // Other keys make better probes: they get a head start and keep one probe.
            let (from, limit) = if !is_forced && self.suspects.contains(&key) {
                (
                    later(record.probe_at_ms, moment),
                    settings.probes.saturating_sub(1).max(1),
                )
            } else {
                (record.probe_at_ms, settings.probes)
            };
            if now < from {
                return Err(from);
            }
            if !probes.try_begin(limit) {
                return Err(later(now, moment));
            }
        }
        Ok(AdmittedCall {
            key,
            verdicts: self.verdicts,
            probing_since: outage.map(|record| record.failing_since_ms),
        })
    }

    /// Records the result of a call and returns the verdict that it leads to.
    pub(crate) fn record(
        &mut self,
        admitted: AdmittedCall,
        failed: bool,
        settings: &BreakerSettings,
        now: Millis,
    ) -> Option<BreakerVerdict> {
        let was_suspect =
            admitted.is_probe() && self.update_suspects(admitted.key, failed, settings);
        if admitted.verdicts != self.verdicts {
            return None;
        }
        if !failed {
            self.all_failing_since = None;
        }
        let verdict = match admitted.probing_since {
            None => self.count(admitted.key, failed, settings, now),
            Some(since) if failed && was_suspect => {
                self.all_failing_since = Some(since);
                None
            }
            Some(_) if failed => Some(BreakerVerdict::Opens),
            Some(_) => {
                self.probes_answered += 1;
                (self.probes_answered >= settings.probes).then_some(BreakerVerdict::Closes)
            }
        }?;
        let opens = verdict == BreakerVerdict::Opens;
        let mut suspects = std::mem::take(&mut self.suspects);
        if !admitted.is_probe() {
            // A new outage begins.
            suspects.clear();
        }
        *self = Self {
            verdicts: self.verdicts + 1,
            opened_at: opens.then_some(now),
            suspects,
            ..Self::default()
        };
        Some(verdict)
    }

    /// Discards the results so far and those of calls in flight, after another leader's verdict.
    pub(crate) fn restart(&mut self) {
        *self = Self {
            verdicts: self.verdicts + 1,
            opened_at: self.opened_at,
            suspects: std::mem::take(&mut self.suspects),
            ..Self::default()
        };
    }

    /// Returns the minimum backoff of a failed key while every call fails and the breaker is not open.
    pub(crate) fn key_backoff(&self, settings: &BreakerSettings, now: Millis) -> Option<Duration> {
        Some(open_for(settings, elapsed(self.all_failing_since?, now)))
    }

    /// Counts a call made while the breaker was closed.
    fn count(
        &mut self,
        key: KeyHash,
        failed: bool,
        settings: &BreakerSettings,
        now: Millis,
    ) -> Option<BreakerVerdict> {
        let window = settings.window.as_secs().max(1);
        self.tally.add(failed, window, now);
        if !failed {
            self.failing_keys.seconds.remove(&key);
            return None;
        }
        let total = self.tally.total(window, now);
        if total.failed == total.calls && total.calls >= u64::from(settings.calls) {
            self.all_failing_since.get_or_insert(now);
        }
        let enough_keys = self
            .failing_keys
            .add(key, settings.calls as usize, window, now);
        let enough_calls = total.failed as f64 >= settings.share * total.calls as f64;
        (enough_keys && enough_calls).then_some(BreakerVerdict::Opens)
    }

    /// Records the result of a probe and returns whether its key was already a suspect.
    fn update_suspects(&mut self, key: KeyHash, failed: bool, settings: &BreakerSettings) -> bool {
        let was_suspect = self.suspects.contains(&key);
        self.suspects.retain(|suspect| *suspect != key);
        if failed {
            self.suspects.push_back(key);
        }
        // Enough failing keys to open the breaker are also enough to reopen it.
        let capacity = settings.calls.saturating_sub(1).min(SUSPECTS_MAX) as usize;
        let excess = self.suspects.len().saturating_sub(capacity);
        self.suspects.drain(..excess);
        was_suspect
    }
}

impl FailingKeys {
    /// Records a failure and returns whether `enough` keys have failed in the last `window` seconds.
    fn add(&mut self, key: KeyHash, enough: usize, window: u64, now: Millis) -> bool {
        let second = now / 1_000;
        if std::mem::replace(&mut self.pruned_at_second, second) != second {
            self.seconds
                .retain(|_, at| *at <= second && *at + window > second);
        }
        if self.seconds.len() < enough || self.seconds.contains_key(&key) {
            self.seconds.insert(key, second);
        }
        self.seconds.len() >= enough
    }
}

fn elapsed(since: Millis, now: Millis) -> Duration {
    Duration::from_millis(now.saturating_sub(since))
}

pub(crate) fn later(instant: Millis, by: Duration) -> Millis {
    after(instant, millis(by))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SETTINGS: BreakerSettings = BreakerSettings::DEFAULT;

    /// An outage that began at 1 s and may be probed from this instant on.
    const PROBE_AT: Millis = 120_000;

    fn call(breaker: &mut Breaker, key: u64, failed: bool, now: Millis) -> Option<BreakerVerdict> {
        let probes = ProbeCounter::default();
        let admitted = breaker.admit(KeyHash(key), false, None, &probes, &SETTINGS, now);
        breaker.record(admitted.unwrap(), failed, &SETTINGS, now)
    }

    fn outage(probe_at_ms: Millis) -> UpstreamRecord {
        UpstreamRecord {
            probe_at_ms,
            failing_since_ms: 1_000,
            ..Default::default()
        }
    }

    fn admit(
        breaker: &Breaker,
        key: u64,
        probes: &ProbeCounter,
        now: Millis,
    ) -> Result<AdmittedCall, Millis> {
        let record = outage(PROBE_AT);
        breaker.admit(KeyHash(key), false, Some(&record), probes, &SETTINGS, now)
    }

    fn probe(breaker: &mut Breaker, key: u64, failed: bool, now: Millis) -> Option<BreakerVerdict> {
        let admitted = admit(breaker, key, &ProbeCounter::default(), now).unwrap();
        breaker.record(admitted, failed, &SETTINGS, now)
    }

    #[test]
    fn opens_when_half_of_the_calls_fail_for_enough_keys() {
        let mut breaker = Breaker::default();
        for n in 0..39 {
            assert_eq!(call(&mut breaker, n, n % 2 == 1, 1_000 + n), None);
        }
        assert_eq!(
            call(&mut breaker, 39, true, 3_000),
            Some(BreakerVerdict::Opens)
        );
        assert_eq!(breaker.open_until(None, &SETTINGS, 3_999), Some(4_000));
        assert_eq!(call(&mut breaker, 40, true, 4_000), None);
    }

    #[test]
    fn rare_or_old_failures_do_not_open_it() {
        let mut breaker = Breaker::default();
        for n in 0..1_000 {
            assert_eq!(call(&mut breaker, n, n % 3 == 0, 1_000 + n * 100), None);
        }
        let mut breaker = Breaker::default();
        for n in 0..38 {
            assert_eq!(call(&mut breaker, n, true, 1_000 + n / 19 * 10_000), None);
        }
        // The clock was set back.
        assert_eq!(call(&mut breaker, 38, true, 500), None);
    }

    #[test]
    fn few_failing_keys_back_off_without_opening_it() {
        let mut breaker = Breaker::default();
        for n in 0..1_000 {
            assert_eq!(call(&mut breaker, n % 19, true, n * 100), None);
        }
        assert_eq!(breaker.key_backoff(&SETTINGS, 110_000), Some(SETTINGS.open));
        assert_eq!(call(&mut breaker, 19, false, 110_000), None);
        assert_eq!(breaker.key_backoff(&SETTINGS, 110_000), None);
    }

    #[test]
    fn failed_probe_reopens_it_without_waiting_for_the_commit() {
        let (mut breaker, probes) = (Breaker::default(), ProbeCounter::default());
        assert_eq!(probe(&mut breaker, 0, false, PROBE_AT), None);
        assert_eq!(
            probe(&mut breaker, 1, true, PROBE_AT),
            Some(BreakerVerdict::Opens)
        );
        assert_eq!(admit(&breaker, 2, &probes, 129_999).err(), Some(130_000));
        // `upstream resume` removes the record.
        assert_eq!(breaker.open_until(None, &SETTINGS, 121_000), None);
        let verdicts = [2, 3, 4].map(|key| probe(&mut breaker, key, false, 130_000));
        assert_eq!(verdicts, [None, None, Some(BreakerVerdict::Closes)]);
    }

    #[test]
    fn verdict_of_another_leader_discards_earlier_probes() {
        let mut breaker = Breaker::default();
        let in_flight = admit(&breaker, 0, &ProbeCounter::default(), PROBE_AT).unwrap();
        for key in [1, 2] {
            assert_eq!(probe(&mut breaker, key, false, PROBE_AT), None);
        }
        breaker.restart();
        assert_eq!(breaker.record(in_flight, true, &SETTINGS, PROBE_AT), None);
        let verdicts = [3, 4, 5].map(|key| probe(&mut breaker, key, false, PROBE_AT));
        assert_eq!(verdicts, [None, None, Some(BreakerVerdict::Closes)]);
    }

    #[test]
    fn broken_key_reopens_it_only_once() {
        let mut breaker = Breaker::default();
        assert_eq!(
            probe(&mut breaker, 0, true, PROBE_AT),
            Some(BreakerVerdict::Opens)
        );
        let verdicts = [1, 2, 3].map(|key| {
            assert_eq!(probe(&mut breaker, 0, true, 130_000), None);
            assert_eq!(breaker.key_backoff(&SETTINGS, 130_000), Some(SETTINGS.open));
            probe(&mut breaker, key, false, 130_000)
        });
        assert_eq!(verdicts, [None, None, Some(BreakerVerdict::Closes)]);
    }

    #[test]
    fn many_failing_keys_keep_reopening_it() {
        let mut breaker = Breaker::default();
        for n in 0..100 {
            let verdict = probe(&mut breaker, n % 20, true, PROBE_AT + n * 10_000);
            assert_eq!(verdict, Some(BreakerVerdict::Opens));
        }
    }

    #[test]
    fn suspects_probe_last_and_leave_a_probe() {
        let (mut breaker, probes) = (Breaker::default(), ProbeCounter::default());
        breaker.suspects.extend([0, 1, 2].map(KeyHash));
        assert_eq!(admit(&breaker, 0, &probes, PROBE_AT).err(), Some(121_000));
        let admitted = [0, 1, 2, 3, 4].map(|key| admit(&breaker, key, &probes, 121_000).is_ok());
        assert_eq!(admitted, [true, true, false, true, false]);
        probes.ended();
        let (key, record) = (KeyHash(2), outage(PROBE_AT));
        let forced = breaker.admit(key, true, Some(&record), &probes, &SETTINGS, PROBE_AT);
        assert!(forced.is_ok());
    }

    #[test]
    fn open_duration_grows_with_the_outage() {
        let seconds = |failing_for| {
            let open = open_for(&SETTINGS, Duration::from_secs(failing_for));
            open.as_secs()
        };
        assert_eq!([0, 10, 30, 100, 4_000].map(seconds), [1, 1, 3, 10, 10]);
        let short = BreakerSettings {
            open: Duration::from_millis(100),
            ..SETTINGS
        };
        assert_eq!(open_for(&short, Duration::from_secs(60)), short.open);
    }

    #[test]
    fn late_probe_failure_does_not_reopen_breaker() {
        let mut breaker = Breaker::default();
        let begun = admit(&breaker, 0, &ProbeCounter::default(), PROBE_AT).unwrap();
        let mut ended = |failed| breaker.record(begun, failed, &SETTINGS, 1_000);
        let answered = [ended(false), ended(false), ended(false)];
        assert_eq!(answered, [None, None, Some(BreakerVerdict::Closes)]);
        assert_eq!(ended(true), None);
    }

    #[test]
    fn breaker_state_follows_the_record() {
        let record = |paused, probe_at_ms| UpstreamRecord {
            name: "u".into(),
            paused,
            probe_at_ms,
            ..Default::default()
        };
        let state = |record: UpstreamRecord| GateState::of_breaker(Some(&record), 1_000);
        assert_eq!(GateState::of_breaker(None, 1_000), GateState::Closed);
        assert_eq!(state(record(true, 0)), GateState::Closed);
        let open = GateState::Open { until: 1_001 };
        assert_eq!(state(record(false, 1_001)), open);
        assert_eq!(state(record(true, 1_001)), open);
        assert_eq!(state(record(false, 1_000)), GateState::HalfOpen);
    }
}
