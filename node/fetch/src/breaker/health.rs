//! Decides whether the origin is failing for one request. Flights, readers and a proxy's calls
//! all act on this decision.
//!
//! Only an outage counts, and only for the requests that it hits. A suspicion that rests on timeouts
//! fades, so that an origin which has recovered is noticed without a background call.

use std::time::Duration;

use holdfast_proto::{
    timeline::{Millis, after},
    v1::FailureClass,
};
use holdfast_upstream::{FetchFailed, directives::millis};

use crate::failure::{Failure, is_outage_status};

/// After a timeout, reads skip their wait for this many times as long as it took, within these bounds.
const REST_WAITS: u32 = 10;
const REST_MIN: Duration = Duration::from_secs(1);
const REST_MAX: Duration = Duration::from_secs(5);
/// For this long after a timeout, reads wait only briefly.
const DOUBT: Duration = Duration::from_secs(60);
/// For this long, a write outweighs the failures before it. No breaker stays open for longer by default.
const WRITE_TRUSTED_MS: Millis = 10_000;
/// Long enough for most working origins, and shorter than the timeouts of most clients.
pub const BRIEF_WAIT: Duration = Duration::from_secs(1);

/// The origin's state, as it concerns one request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OriginHealth {
    /// It may be called. A reader with a stale value waits this long for the response.
    Callable { wait: Duration },
    /// It is not called, and the request gets this failure.
    Unavailable(Failure),
}

/// All that a node knows about the origin of one request.
#[derive(Debug, Clone, Copy, Default)]
pub struct Evidence {
    /// The upstream is paused or held.
    pub suspension: Option<Failure>,
    /// The upstream's breaker admits no call.
    pub open_breaker: Option<Failure>,
    /// The request differs from those whose failures keep the breaker open, or others like it succeed.
    pub is_outside_outage: bool,
    /// The key's last fetch failed.
    pub key_failure: Option<Failure>,
    /// The key's backoff does not bind the request: it is an explicit refresh, or that failure was an
    /// answer to another caller's request.
    pub overrides_backoff: bool,
    /// Requests like this one have timed out, and none has been answered since.
    pub silence: Option<Silence>,
    /// When the stored value was invalidated. A write that caused this has reached the origin.
    pub invalidated_at: Option<Millis>,
    /// The request comes through a proxy that takes writes, so it may be the writer's own.
    pub may_follow_write: bool,
    /// For how long the key's fetch has been queued or in flight.
    pub fetch_age: Duration,
    /// How long the reader would wait for a working origin.
    pub wait_limit: Duration,
    /// How long a working origin needs for this key, or zero if that is unknown. The timeouts of other keys
    /// leave the reader this much of a brief wait, because its own key may still work.
    pub usual_wait: Duration,
}

/// Waits for the origin that ended without a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Silence {
    /// The longest of them.
    pub waited: Duration,
    /// The latest start and the latest end of any.
    pub began_at: Millis,
    pub ended_at: Millis,
}

impl OriginHealth {
    pub fn of(evidence: &Evidence, now: Millis) -> Self {
        let breaker = evidence
            .open_breaker
            .filter(|_| !evidence.is_spared_by_breaker(now));
        let is_binding = !evidence.overrides_backoff && !evidence.follows_write(now);
        let backoff = evidence
            .key_failure
            .filter(|failure| now < failure.next_attempt_ms && is_binding);
        if let Some(failure) = evidence.suspension.or(breaker).or(backoff) {
            return Self::Unavailable(failure);
        }
        let limit = evidence.wait_limit;
        let own_silence = evidence
            .key_failure
            .filter(|failure| failure.class == FailureClass::Timeout)
            .map(|failure| Silence {
                waited: limit,
                began_at: failure.at_ms.saturating_sub(millis(limit)),
                ended_at: failure.at_ms,
            });
        let shorten = |silence: Option<Silence>| {
            silence
                .filter(|silence| evidence.invalidated_at < Some(silence.began_at))
                .map_or(limit, |silence| silence.shorten(limit, now))
        };
        let least = evidence.usual_wait.min(BRIEF_WAIT);
        let wait = shorten(evidence.silence)
            .max(least)
            .min(shorten(own_silence));
        let is_overdue = evidence.fetch_age >= wait;
        Self::Callable {
            wait: if is_overdue { Duration::ZERO } else { wait },
        }
    }

    /// Returns how long a reader with a stale value waits, unless it is served at once.
    pub fn wait(self) -> Option<Duration> {
        match self {
            Self::Callable { wait } => Some(wait).filter(|wait| !wait.is_zero()),
            Self::Unavailable(_) => None,
        }
    }

    pub fn refusal(self) -> Option<Failure> {
        match self {
            Self::Callable { .. } => None,
            Self::Unavailable(failure) => Some(failure),
        }
    }
}

impl Evidence {
    /// Returns whether the request may call the origin although the breaker is open.
    pub fn is_spared_by_breaker(&self, now: Millis) -> bool {
        self.is_outside_outage || self.follows_write(now)
    }

    /// Returns whether a write has just reached the origin, and no fetch of the key has failed since.
    fn follows_write(&self, now: Millis) -> bool {
        let written_at = self.invalidated_at.filter(|_| self.may_follow_write);
        written_at.is_some_and(|at| now < after(at, WRITE_TRUSTED_MS))
            && written_at > self.key_failure.map(|failure| failure.at_ms)
    }
}

impl Silence {
    /// Returns how much of `limit` is still worth waiting.
    fn shorten(self, limit: Duration, now: Millis) -> Duration {
        let brief = limit.min(BRIEF_WAIT);
        let rest = (self.waited * REST_WAITS).clamp(REST_MIN, REST_MAX);
        let is_within = |period| now < after(self.ended_at, millis(period));
        // The timeout of a less patient reader says nothing about this one's chances.
        if self.waited < brief || !is_within(DOUBT) {
            limit
        } else if is_within(rest) {
            Duration::ZERO
        } else {
            brief
        }
    }
}

/// Returns whether a failure points to an outage of the upstream rather than a problem with one key.
pub fn indicates_outage(failed: &FetchFailed) -> bool {
    match failed.class {
        FailureClass::Connect | FailureClass::Timeout | FailureClass::Incomplete => true,
        // A 408 blames the request, so it does not open the breaker.
        FailureClass::Status => is_outage_status(failed.status) && failed.status != 408,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use FailureClass::{Breaker, Paused, Status, Timeout};

    use super::*;

    const NOW: Millis = 100_000;
    const READER: Evidence = Evidence {
        suspension: None,
        open_breaker: None,
        is_outside_outage: false,
        key_failure: None,
        overrides_backoff: false,
        silence: None,
        invalidated_at: None,
        may_follow_write: false,
        fetch_age: Duration::ZERO,
        wait_limit: Duration::from_secs(4),
        usual_wait: Duration::ZERO,
    };

    /// Returns a failure from this long ago, whose backoff lasts 2 s.
    fn failure(class: FailureClass, ago_ms: Millis) -> Option<Failure> {
        Some(Failure {
            class,
            status: 0,
            count: 1,
            at_ms: NOW - ago_ms,
            next_attempt_ms: NOW - ago_ms + 2_000,
        })
    }

    fn silence(waited_ms: Millis, ago_ms: Millis) -> Option<Silence> {
        Some(Silence {
            waited: Duration::from_millis(waited_ms),
            began_at: NOW - ago_ms - waited_ms,
            ended_at: NOW - ago_ms,
        })
    }

    #[test]
    #[rustfmt::skip]
    fn evidence_decides_the_refusal_or_the_wait() {
        let outsider = Evidence { is_outside_outage: true, ..READER };
        let forced = Evidence { overrides_backoff: true, ..READER };
        let hasty = Evidence { wait_limit: Duration::from_millis(100), ..READER };
        let hanging = Evidence { silence: silence(4_000, 1_000), ..READER };
        let quick = Evidence { usual_wait: Duration::from_millis(200), ..hanging };
        let doubted = Evidence { silence: silence(4_000, 30_000), ..READER };
        let writer = Evidence { invalidated_at: Some(NOW - 500), may_follow_write: true, ..READER };
        let delayed = Evidence { fetch_age: READER.wait_limit, ..READER };
        let broken = Evidence { open_breaker: failure(Breaker, 0), ..writer };
        for (name, evidence, expected) in [
            ("nothing has failed", READER, Ok(4_000)),
            ("pause", Evidence { suspension: failure(Paused, 0), ..outsider }, Err(Paused)),
            ("open breaker", Evidence { open_breaker: failure(Breaker, 0), ..forced }, Err(Breaker)),
            ("another part's outage", Evidence { open_breaker: failure(Breaker, 0), ..outsider }, Ok(4_000)),
            ("backoff", Evidence { key_failure: failure(Status, 1_999), ..outsider }, Err(Status)),
            ("backoff has ended", Evidence { key_failure: failure(Status, 2_000), ..READER }, Ok(4_000)),
            ("backoff is overridden", Evidence { key_failure: failure(Status, 0), ..forced }, Ok(4_000)),
            ("write after the failure", Evidence { key_failure: failure(Status, 501), ..broken }, Ok(4_000)),
            ("failure after the write", Evidence { key_failure: failure(Status, 500), ..writer }, Err(Status)),
            ("the write is long past", Evidence { invalidated_at: Some(NOW - 10_000), ..broken }, Err(Breaker)),
            ("mere invalidation", Evidence { may_follow_write: false, ..broken }, Err(Breaker)),
            ("key has just timed out", Evidence { key_failure: failure(Timeout, 3_000), ..READER }, Ok(0)),
            ("key timed out earlier", Evidence { key_failure: failure(Timeout, 9_000), ..READER }, Ok(1_000)),
            ("like requests hang", hanging, Ok(0)),
            ("this key may still work", quick, Ok(200)),
            ("but slowly", Evidence { usual_wait: Duration::from_secs(3), ..hanging }, Ok(1_000)),
            ("it has timed out too", Evidence { key_failure: failure(Timeout, 3_000), ..quick }, Ok(0)),
            ("its reader is hasty", Evidence { wait_limit: hasty.wait_limit, ..quick }, Ok(100)),
            ("like requests hung", doubted, Ok(1_000)),
            ("the hang is long past", Evidence { silence: silence(4_000, 60_000), ..READER }, Ok(4_000)),
            ("write during the hang", Evidence { invalidated_at: Some(NOW - 4_000), ..hanging }, Ok(4_000)),
            ("write before the hang", Evidence { invalidated_at: Some(NOW - 6_000), ..hanging }, Ok(0)),
            ("hasty readers timed out", Evidence { silence: silence(100, 0), ..READER }, Ok(4_000)),
            ("so would this one", Evidence { silence: silence(100, 999), ..hasty }, Ok(0)),
            ("but it tries again soon", Evidence { silence: silence(100, 1_000), ..hasty }, Ok(100)),
            ("fetch is young", Evidence { fetch_age: BRIEF_WAIT, ..READER }, Ok(4_000)),
            ("fetch is overdue", Evidence { fetch_age: BRIEF_WAIT, ..doubted }, Ok(0)),
            ("fetch has outlasted the wait", delayed, Ok(0)),
        ] {
            let found = match OriginHealth::of(&evidence, NOW) {
                OriginHealth::Callable { wait } => Ok(millis(wait)),
                OriginHealth::Unavailable(failure) => Err(failure.class),
            };
            assert_eq!(found, expected, "{name}");
        }
    }

    #[test]
    fn key_errors_do_not_indicate_an_outage() {
        let failed = |class, status| FetchFailed {
            class,
            status,
            retry_after: None,
        };
        for (class, status, is) in [
            (FailureClass::Connect, 0, true),
            (Timeout, 0, true),
            (Status, 500, true),
            (Status, 429, true),
            (Status, 404, false),
            (FailureClass::Malformed, 0, false),
            (FailureClass::TooLarge, 0, false),
            (FailureClass::Refused, 0, false),
        ] {
            assert_eq!(
                indicates_outage(&failed(class, status)),
                is,
                "{class:?} {status}"
            );
        }
    }
}
