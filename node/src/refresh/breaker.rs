//! The breaker of one upstream: on the leader it counts calls and finds that the upstream fails, or
//! that it works again; what it finds becomes a command, so that all nodes and the next leader know.
//!
//! ```text
//!            half of at least 20 calls within 10 s failed
//!  closed ────────────────────────────────────────────────► open: nobody asks, for 1 to 10 s
//!    ▲                                                        │        ▲
//!    └──── 3 of them answered ──── half open: 3 calls at once ◄────────┘ one failed
//! ```
//! It is open for a quarter of the time for which the upstream has failed, so that a short outage is
//! over for its readers soon after it is.
//! Promises that what is one key's trouble never counts, and that no more than the probes ask an
//! upstream that fails. Must never know a clock, or who is told.

use std::{
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};

use holdfast_proto::{peer::UpstreamRecord, timeline::Millis, v1::FailureClass};

use super::tally::Tally;
use crate::upstream::{BreakerSettings, FetchFailed};

/// How an upstream stands, as the cluster knows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Standing {
    Closed,
    Paused,
    Open { until: Millis },
    HalfOpen,
}

/// What the calls of one upstream come to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    Opens,
    Closes,
}

/// How long it is left alone at least, if it may be so long.
const OPEN_MIN: Duration = Duration::from_secs(1);
/// And so many times shorter than it has failed.
const OPEN_SHARE: u32 = 4;

/// For how long an upstream is left alone that has failed for so long.
pub(crate) fn open_for(settings: &BreakerSettings, failing_for: Duration) -> Duration {
    (failing_for / OPEN_SHARE).max(OPEN_MIN).min(settings.open)
}

#[derive(Debug, Default)]
pub(crate) struct Breaker {
    /// Verdicts so far: what a call that began before the last one came to is no news.
    verdicts: u64,
    /// It has just opened, which the cluster may not know yet.
    opened_at: Option<Millis>,
    tally: Tally,
    probes_answered: u32,
}

/// Calls under way to an upstream that failed. Apart from the breaker, since readers ask without its lock.
#[derive(Debug, Default)]
pub(crate) struct Probes(AtomicU32);

impl Standing {
    /// The breaker alone, paused or not.
    pub(crate) fn of_breaker(record: Option<&UpstreamRecord>, now: Millis) -> Self {
        match record.map_or(0, |record| record.probe_at_ms) {
            0 => Self::Closed,
            until if now < until => Self::Open { until },
            _ => Self::HalfOpen,
        }
    }
}

impl Probes {
    /// One begins, if there may be another.
    pub(crate) fn try_begin(&self, settings: &BreakerSettings) -> bool {
        let another = |running| (running < settings.probes).then(|| running + 1);
        self.0
            .fetch_update(Ordering::AcqRel, Ordering::Acquire, another)
            .is_ok()
    }

    pub(crate) fn may_begin(&self, settings: &BreakerSettings) -> bool {
        self.0.load(Ordering::Acquire) < settings.probes
    }

    /// One has ended, however.
    pub(crate) fn ended(&self) {
        self.0.fetch_sub(1, Ordering::AcqRel);
    }
}

impl Breaker {
    pub(crate) fn verdicts(&self) -> u64 {
        self.verdicts
    }

    /// Until when nobody asks, whatever the cluster knows; `None` if that alone counts.
    pub(crate) fn open_until(&self, settings: &BreakerSettings, now: Millis) -> Option<Millis> {
        let least = open_for(settings, Duration::ZERO).as_millis();
        let until = self.opened_at? + Millis::try_from(least).unwrap_or(0);
        (now < until).then_some(until)
    }

    /// How a call ended that began while the breaker was so, after so many verdicts.
    pub(crate) fn called(
        &mut self,
        (standing, verdicts): (Standing, u64),
        failed: bool,
        settings: &BreakerSettings,
        now: Millis,
    ) -> Option<Verdict> {
        if verdicts != self.verdicts {
            return None;
        }
        match (standing, failed) {
            (Standing::HalfOpen, true) => Some(self.verdict(Verdict::Opens, now)),
            (Standing::HalfOpen, false) => {
                self.probes_answered += 1;
                let enough = self.probes_answered >= settings.probes;
                enough.then(|| self.verdict(Verdict::Closes, now))
            }
            (Standing::Closed, _) => {
                let window = settings.window.as_secs().max(1);
                self.tally.add(failed, window, now);
                let total = self.tally.total(window, now);
                let opens = failed
                    && total.calls >= u64::from(settings.calls)
                    && total.failed as f64 >= settings.share * total.calls as f64;
                opens.then(|| self.verdict(Verdict::Opens, now))
            }
            // Begun before, and of no news.
            (Standing::Open { .. } | Standing::Paused, _) => None,
        }
    }

    /// What was counted has had its effect.
    fn verdict(&mut self, verdict: Verdict, now: Millis) -> Verdict {
        self.opened_at = (verdict == Verdict::Opens).then_some(now);
        self.tally.clear();
        self.probes_answered = 0;
        self.verdicts += 1;
        verdict
    }
}

/// Whether a failed call says that the upstream fails, and not that this key is odd.
pub(crate) fn is_trouble(failed: &FetchFailed) -> bool {
    match failed.class {
        FailureClass::Connect | FailureClass::Timeout | FailureClass::Incomplete => true,
        FailureClass::Status => failed.status >= 500 || failed.status == 429,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SETTINGS: BreakerSettings = BreakerSettings::DEFAULT;

    fn called(breaker: &mut Breaker, failed: bool, now: Millis) -> Option<Verdict> {
        let begun = (Standing::Closed, breaker.verdicts());
        breaker.called(begun, failed, &SETTINGS, now)
    }

    #[test]
    fn half_of_enough_calls_within_the_window_open_it() {
        let mut breaker = Breaker::default();
        for n in 0..19 {
            assert_eq!(called(&mut breaker, n % 2 == 0, 1_000 + n * 100), None);
        }
        assert_eq!(called(&mut breaker, true, 3_000), Some(Verdict::Opens));
        // What was counted for it counts no more.
        assert_eq!(called(&mut breaker, true, 3_000), None);
    }

    #[test]
    fn too_few_or_too_old_failures_do_not() {
        let mut breaker = Breaker::default();
        for n in 0..1_000 {
            assert_eq!(called(&mut breaker, n % 3 == 0, 1_000 + n * 100), None);
        }
        let mut breaker = Breaker::default();
        for n in 0..19 {
            assert_eq!(called(&mut breaker, true, 1_000 + n), None);
        }
        for n in 0..19 {
            assert_eq!(called(&mut breaker, true, 11_000 + n), None);
        }
        // A clock that was set back.
        assert_eq!(called(&mut breaker, true, 500), None);
    }

    #[test]
    fn three_probes_close_it_and_one_that_fails_opens_it_again() {
        let (mut breaker, probes) = (Breaker::default(), Probes::default());
        let probe = |breaker: &mut Breaker, failed| {
            assert!(probes.try_begin(&SETTINGS));
            probes.ended();
            let begun = (Standing::HalfOpen, breaker.verdicts());
            breaker.called(begun, failed, &SETTINGS, 1_000)
        };
        assert_eq!(probe(&mut breaker, false), None);
        assert_eq!(probe(&mut breaker, false), None);
        assert_eq!(breaker.open_until(&SETTINGS, 1_000), None);
        assert_eq!(probe(&mut breaker, true), Some(Verdict::Opens));
        // Before the log says so.
        assert_eq!(breaker.open_until(&SETTINGS, 1_999), Some(2_000));
        assert_eq!(breaker.open_until(&SETTINGS, 2_000), None);
        assert_eq!(probe(&mut breaker, false), None);
        assert_eq!(probe(&mut breaker, false), None);
        assert_eq!(probe(&mut breaker, false), Some(Verdict::Closes));
        (0..3).for_each(|_| assert!(probes.try_begin(&SETTINGS)));
        assert!(!probes.may_begin(&SETTINGS) && !probes.try_begin(&SETTINGS));
    }

    #[test]
    fn it_is_left_alone_for_longer_the_longer_it_fails() {
        let seconds = |failing_for| {
            let open = open_for(&SETTINGS, Duration::from_secs(failing_for));
            open.as_secs()
        };
        assert_eq!([0, 4, 12, 40, 4_000].map(seconds), [1, 1, 3, 10, 10]);
        let short = BreakerSettings {
            open: Duration::from_millis(100),
            ..SETTINGS
        };
        assert_eq!(open_for(&short, Duration::from_secs(60)), short.open);
    }

    #[test]
    fn a_probe_that_hangs_does_not_open_it_again_once_others_have_closed_it() {
        let mut breaker = Breaker::default();
        let begun = (Standing::HalfOpen, breaker.verdicts());
        let mut ended = |failed| breaker.called(begun, failed, &SETTINGS, 1_000);
        let answered = [ended(false), ended(false), ended(false)];
        assert_eq!(answered, [None, None, Some(Verdict::Closes)]);
        assert_eq!(ended(true), None);
    }

    #[test]
    fn it_stands_as_the_record_says() {
        let record = |paused, probe_at_ms| UpstreamRecord {
            name: "u".into(),
            paused,
            probe_at_ms,
            failing_since_ms: 0,
        };
        let standing = |record: UpstreamRecord| Standing::of_breaker(Some(&record), 1_000);
        assert_eq!(Standing::of_breaker(None, 1_000), Standing::Closed);
        assert_eq!(standing(record(true, 0)), Standing::Closed);
        let open = Standing::Open { until: 1_001 };
        assert_eq!(standing(record(false, 1_001)), open);
        assert_eq!(standing(record(true, 1_001)), open);
        assert_eq!(standing(record(false, 1_000)), Standing::HalfOpen);
    }

    #[test]
    fn one_keys_trouble_is_not_the_upstreams() {
        let failed = |class, status| FetchFailed {
            class,
            status,
            retry_after: None,
        };
        for (class, status, is) in [
            (FailureClass::Connect, 0, true),
            (FailureClass::Timeout, 0, true),
            (FailureClass::Status, 500, true),
            (FailureClass::Status, 429, true),
            (FailureClass::Status, 404, false),
            (FailureClass::Malformed, 0, false),
            (FailureClass::TooLarge, 0, false),
            (FailureClass::Refused, 0, false),
        ] {
            assert_eq!(is_trouble(&failed(class, status)), is, "{class:?} {status}");
        }
    }
}
