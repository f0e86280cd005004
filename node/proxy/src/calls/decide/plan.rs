//! Decides whether a read reuses the stored response, is refused, or waits for a call, and for how long.

use std::time::Duration;

use holdfast_fetch::{BRIEF_WAIT, Failure, OriginHealth, breaker::health::Evidence};
use holdfast_proto::timeline::Millis;
use holdfast_upstream::directives::millis;

use crate::calls::{Fault, StoredUse, reply::ReadDemand};

/// Covers the jitter of a quick origin, and a new connection to it.
const LATENCY_MARGIN: Duration = Duration::from_millis(100);
/// A read waits at most so many timeouts for a slow rejection.
const REJECTION_TIMEOUTS_MAX: u32 = 4;

/// A stored response that may be served, at least in an outage, as its `View` describes it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LiveEntry {
    pub(crate) fetched_at: Millis,
    /// When its age was zero.
    pub(crate) born_at: Millis,
    pub(crate) due_at: Millis,
    pub(crate) fresh_until: Millis,
    /// From then on, it is served only in place of a failure.
    pub(crate) stale_until: Millis,
    pub(crate) changed_at: Millis,
    /// It is kept only for outages.
    pub(crate) is_copy: bool,
    pub(crate) is_invalidated: bool,
    /// The origin or the policy forbids its reuse without a call.
    pub(crate) must_revalidate: bool,
    /// It is old enough for a read that asks for a check to get one.
    pub(crate) may_recheck: bool,
}

/// The settings that limit a read's wait.
#[derive(Debug, Clone, Copy)]
pub(crate) struct WaitLimits {
    pub(crate) hard_timeout: Duration,
    /// The wait for a response that has merely expired.
    pub(crate) refresh_wait: Duration,
    pub(crate) is_network_first: bool,
    /// `max_concurrent` or `rate_limit` is set.
    pub(crate) restricts_calls: bool,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Plan {
    Reuse,
    Refuse(Failure),
    Wait(WaitTerms),
}

/// The terms on which a read waits for a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct WaitTerms {
    /// A stored response is served if the call fails.
    pub(crate) falls_back: bool,
    /// How long the read waits for the origin, before it takes that response.
    pub(crate) patience: Option<Duration>,
    /// Timeouts of other requests have shortened `patience`.
    pub(crate) is_shortened: bool,
    /// How long it waits for the call to start, before it takes that response.
    pub(crate) queue_patience: Option<Duration>,
    /// How long before the read a call may have begun, if its response is to be of use.
    pub(crate) tolerance: Duration,
}

impl LiveEntry {
    /// Returns whether the response was never reusable, as one with `no-cache` is.
    pub(crate) fn is_unreusable(&self) -> bool {
        self.is_copy || (!self.is_invalidated && self.stale_until <= self.changed_at)
    }

    /// Predicts how long a working origin needs, from the call that has stored the entry. An `Age` header or a
    /// later change of the entry can only lengthen the prediction.
    pub(crate) fn usual_wait(&self) -> Duration {
        let took = self.changed_at.saturating_sub(self.fetched_at);
        Duration::from_millis(took.saturating_mul(2)).saturating_add(LATENCY_MARGIN)
    }

    /// Returns whether the call that has stored the entry is known to have outlasted `timeout`.
    pub(crate) fn was_slow(&self, timeout: Duration) -> bool {
        !self.is_invalidated && self.changed_at.saturating_sub(self.fetched_at) >= millis(timeout)
    }

    /// Predicts for how long the key's next response may be reused.
    fn reuse_window(&self) -> Duration {
        // Its timeline still spans the duration of its call.
        if self.is_unreusable() {
            return Duration::ZERO;
        }
        // An invalidation has cut the timeline short.
        if self.is_invalidated && self.fresh_until > self.fetched_at {
            return Duration::MAX;
        }
        Duration::from_millis(self.stale_until.saturating_sub(self.fetched_at))
    }
}

impl WaitTerms {
    /// Returns whether the reader waits only as long as a working origin needs, which leaves no time for a queue.
    pub(crate) fn is_hurried(&self) -> bool {
        self.is_shortened && self.patience != Some(Duration::ZERO)
    }

    /// Returns when a reader who `arrived` takes the stored response. The origin has had the request `since`
    /// then, or the call has yet to start.
    pub(crate) fn leaves_at(&self, arrived: Duration, since: Option<Duration>) -> Option<Duration> {
        match since {
            None => self.queue_patience.map(|wait| arrived + wait),
            // In a hang, the queue is slow because the origin is.
            Some(_) if self.is_shortened => self.patience.map(|wait| arrived + wait),
            Some(since) => self.patience.map(|wait| since + wait),
        }
    }
}

/// Plans a read. `evidence` is given whether a stored response would be served in place of a failure.
pub(crate) fn plan(
    demand: &ReadDemand,
    live: Option<&LiveEntry>,
    limits: &WaitLimits,
    evidence: impl FnOnce(bool) -> Evidence,
    now: Millis,
) -> Plan {
    let is_routine = live.is_some_and(|entry| !must_wait(demand, entry, limits, now));
    let wait_limit = match live.filter(|_| is_routine) {
        None => limits.hard_timeout,
        Some(entry) if demand.fallback == StoredUse::AtOnce => {
            if now < entry.due_at {
                return Plan::Reuse;
            }
            Duration::ZERO
        }
        Some(entry) if now >= entry.stale_until => limits.refresh_wait,
        Some(_) => return Plan::Reuse,
    };
    let falls_back = demand.fallback != StoredUse::Never && (live.is_some() || demand.has_stored);
    let evidence = evidence(falls_back);
    // A rejection is not stored, so no caller would ever see it if each left its call before it came.
    let is_rejected = evidence.key_failure.is_some_and(|failure| {
        failure.status != 0 && Fault::of_refusal(&failure, now).is_rejection()
    });
    let wait_limit = live
        .filter(|_| is_rejected && wait_limit == limits.hard_timeout)
        .filter(|entry| entry.was_slow(wait_limit))
        .map_or(wait_limit, |entry| {
            entry
                .usual_wait()
                .min(wait_limit.saturating_mul(REJECTION_TIMEOUTS_MAX))
        });
    let evidence = Evidence {
        wait_limit,
        // A response under another key, such as the GET's for a HEAD, predicts nothing.
        usual_wait: live.map_or(BRIEF_WAIT, LiveEntry::usual_wait),
        ..evidence
    };
    let patience = match (OriginHealth::of(&evidence, now), demand.fallback) {
        (OriginHealth::Unavailable(failure), _) => return Plan::Refuse(failure),
        (_, StoredUse::AtOnce) => Some(Duration::ZERO),
        (OriginHealth::Callable { wait }, StoredUse::AfterWait) if falls_back => Some(wait),
        _ => None,
    };
    // Time in the default queue is no outage. Under a configured limit, the stored response is the
    // better way to keep that limit.
    let queue_patience = match patience {
        Some(wait) if wait < limits.hard_timeout => Some(wait),
        _ if !limits.restricts_calls => None,
        Some(wait) if is_routine => Some(wait.min(BRIEF_WAIT)),
        patience => patience,
    };
    let reusable_for = live.map_or(Duration::MAX, LiveEntry::reuse_window);
    Plan::Wait(WaitTerms {
        falls_back,
        patience,
        is_shortened: patience.is_some_and(|wait| wait < wait_limit),
        queue_patience,
        tolerance: reusable_for.min(demand.tolerance()),
    })
}

/// Returns whether the request, the policy or the response allows the stored response only after a failure.
fn must_wait(demand: &ReadDemand, entry: &LiveEntry, limits: &WaitLimits, now: Millis) -> bool {
    let is_rechecked = demand.max_age == Some(Duration::ZERO) || limits.is_network_first;
    let is_too_old =
        |age: Duration| !age.is_zero() && now.saturating_sub(entry.born_at) > millis(age);
    demand.is_outdated
        || entry.is_copy
        || entry.must_revalidate
        || (is_rechecked && entry.may_recheck)
        || demand.max_age.is_some_and(is_too_old)
}

#[cfg(test)]
mod tests {
    use holdfast_fetch::breaker::health::Silence;
    use holdfast_proto::v1::FailureClass;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const TIMEOUT: Duration = Duration::from_secs(4);
    const LIMITS: WaitLimits = WaitLimits {
        hard_timeout: TIMEOUT,
        refresh_wait: TIMEOUT,
        is_network_first: false,
        restricts_calls: false,
    };
    const PLAIN: ReadDemand = ReadDemand {
        max_age: None,
        is_outdated: false,
        has_stored: false,
        fallback: StoredUse::AfterWait,
    };
    /// Its call took 50 ms. It is due at 8 s, fresh until 10 s, and has a stale window of 5 s.
    const ENTRY: LiveEntry = LiveEntry {
        fetched_at: 0,
        born_at: 0,
        due_at: 8_000,
        fresh_until: 10_000,
        stale_until: 15_000,
        changed_at: 50,
        is_copy: false,
        is_invalidated: false,
        must_revalidate: false,
        may_recheck: true,
    };
    const EXPIRED: Millis = 20_000;

    fn healthy(
        demand: ReadDemand,
        live: Option<LiveEntry>,
        limits: WaitLimits,
        now: Millis,
    ) -> Plan {
        plan(
            &demand,
            live.as_ref(),
            &limits,
            |_| Evidence::default(),
            now,
        )
    }

    fn terms(plan: Plan) -> WaitTerms {
        match plan {
            Plan::Wait(terms) => terms,
            other => panic!("the read does not wait: {other:?}"),
        }
    }

    #[test]
    fn response_is_reused_unless_something_rules_it_out() {
        let max_age = |seconds| ReadDemand {
            max_age: Some(Duration::from_secs(seconds)),
            ..PLAIN
        };
        let outdated = ReadDemand {
            is_outdated: true,
            ..PLAIN
        };
        let refresh = ReadDemand {
            fallback: StoredUse::AtOnce,
            ..PLAIN
        };
        let copy = LiveEntry {
            is_copy: true,
            ..ENTRY
        };
        let strict = LiveEntry {
            must_revalidate: true,
            ..ENTRY
        };
        let just_checked = LiveEntry {
            may_recheck: false,
            ..ENTRY
        };
        for (name, demand, entry, now, is_reused) in [
            ("fresh", PLAIN, ENTRY, 5_000, true),
            ("in the stale window", PLAIN, ENTRY, 12_000, true),
            ("beyond the window", PLAIN, ENTRY, EXPIRED, false),
            ("within max-age", max_age(6), ENTRY, 5_000, true),
            ("beyond max-age", max_age(4), ENTRY, 5_000, false),
            ("no-cache", max_age(0), ENTRY, 5_000, false),
            (
                "no-cache after a check",
                max_age(0),
                just_checked,
                5_000,
                true,
            ),
            ("after a write", outdated, ENTRY, 5_000, false),
            ("copy", PLAIN, copy, 5_000, false),
            ("must-revalidate", PLAIN, strict, 12_000, false),
            ("early refresh", refresh, ENTRY, 5_000, true),
            ("due refresh", refresh, ENTRY, 9_000, false),
        ] {
            let plan = healthy(demand, Some(entry), LIMITS, now);
            assert_eq!(plan == Plan::Reuse, is_reused, "{name}");
        }
        let network_first = WaitLimits {
            is_network_first: true,
            ..LIMITS
        };
        assert_ne!(
            healthy(PLAIN, Some(ENTRY), network_first, 5_000),
            Plan::Reuse
        );
    }

    #[test]
    fn read_waits_for_a_slow_origin_that_has_rejected_it() {
        let patience = |took, status, limits: WaitLimits| {
            let entry = LiveEntry {
                changed_at: took,
                ..ENTRY
            };
            let evidence = Evidence {
                key_failure: Some(Failure::denial(status, 0)),
                overrides_backoff: true,
                ..Evidence::default()
            };
            terms(plan(&PLAIN, Some(&entry), &limits, |_| evidence, EXPIRED)).patience
        };
        let impatient = WaitLimits {
            refresh_wait: SECOND,
            ..LIMITS
        };
        assert_eq!(
            patience(6_000, 401, LIMITS),
            Some(12 * SECOND + LATENCY_MARGIN)
        );
        assert_eq!(patience(9_000, 401, LIMITS), Some(4 * TIMEOUT));
        assert_eq!(patience(50, 401, LIMITS), Some(TIMEOUT));
        assert_eq!(patience(6_000, 503, LIMITS), Some(TIMEOUT));
        assert_eq!(patience(6_000, 401, impatient), Some(SECOND));
    }

    #[test]
    fn only_a_read_with_a_fallback_stops_waiting() {
        let with = |fallback| ReadDemand { fallback, ..PLAIN };
        let alternative = ReadDemand {
            has_stored: true,
            ..PLAIN
        };
        let limited = WaitLimits {
            restricts_calls: true,
            ..LIMITS
        };
        let zero = Some(Duration::ZERO);
        for (name, demand, live, limits, expected) in [
            ("miss", PLAIN, None, LIMITS, (false, None, None)),
            (
                "expired",
                PLAIN,
                Some(ENTRY),
                LIMITS,
                (true, Some(TIMEOUT), None),
            ),
            (
                "other key",
                alternative,
                None,
                LIMITS,
                (true, Some(TIMEOUT), None),
            ),
            (
                "limit",
                PLAIN,
                Some(ENTRY),
                limited,
                (true, Some(TIMEOUT), Some(SECOND)),
            ),
            (
                "own write",
                with(StoredUse::AfterFailure),
                Some(ENTRY),
                LIMITS,
                (true, None, None),
            ),
            (
                "forbidden",
                with(StoredUse::Never),
                Some(ENTRY),
                LIMITS,
                (false, None, None),
            ),
            (
                "refresh",
                with(StoredUse::AtOnce),
                Some(ENTRY),
                LIMITS,
                (true, zero, zero),
            ),
        ] {
            let terms = terms(healthy(demand, live, limits, EXPIRED));
            let found = (terms.falls_back, terms.patience, terms.queue_patience);
            assert_eq!(found, expected, "{name}");
        }
    }

    #[test]
    fn hang_of_other_requests_leaves_the_usual_wait() {
        let silence = Silence {
            waited: TIMEOUT,
            began_at: EXPIRED - 4_000,
            ended_at: EXPIRED,
        };
        let hang = |_| Evidence {
            silence: Some(silence),
            ..Evidence::default()
        };
        let usual = Duration::from_millis(200);
        let stored = terms(plan(&PLAIN, Some(&ENTRY), &LIMITS, hang, EXPIRED));
        assert_eq!(
            stored.leaves_at(SECOND, Some(2 * SECOND)),
            Some(SECOND + usual)
        );
        let miss = terms(plan(&PLAIN, None, &LIMITS, hang, EXPIRED));
        assert_eq!(miss.leaves_at(SECOND, Some(2 * SECOND)), None);
    }

    #[test]
    fn default_queue_does_not_use_up_the_patience() {
        let terms = terms(healthy(PLAIN, Some(ENTRY), LIMITS, EXPIRED));
        assert_eq!(terms.leaves_at(SECOND, None), None);
        assert_eq!(
            terms.leaves_at(SECOND, Some(3 * SECOND)),
            Some(3 * SECOND + TIMEOUT)
        );
    }

    #[test]
    fn pause_refuses_only_a_read_that_needs_a_call() {
        let pause = Failure::unstored(FailureClass::Paused, 0, 0);
        let paused = |_| Evidence {
            suspension: Some(pause),
            ..Evidence::default()
        };
        assert_eq!(
            plan(&PLAIN, Some(&ENTRY), &LIMITS, paused, 12_000),
            Plan::Reuse
        );
        assert_eq!(
            plan(&PLAIN, Some(&ENTRY), &LIMITS, paused, EXPIRED),
            Plan::Refuse(pause)
        );
        assert_eq!(
            plan(&PLAIN, None, &LIMITS, paused, EXPIRED),
            Plan::Refuse(pause)
        );
    }

    #[test]
    fn stored_response_predicts_how_old_a_call_may_be() {
        let no_cache = LiveEntry {
            fresh_until: 50,
            stale_until: 50,
            ..ENTRY
        };
        let invalidated = LiveEntry {
            is_invalidated: true,
            ..no_cache
        };
        for (live, tolerance) in [
            (None, Duration::MAX),
            (Some(ENTRY), 15 * SECOND),
            (Some(no_cache), Duration::ZERO),
            (Some(invalidated), Duration::MAX),
        ] {
            assert_eq!(
                terms(healthy(PLAIN, live, LIMITS, EXPIRED)).tolerance,
                tolerance,
                "{live:?}"
            );
        }
    }
}
