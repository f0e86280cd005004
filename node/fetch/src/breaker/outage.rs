//! Learns which requests an outage hits, from those that have failed.
//!
//! A request has *features*: each segment of its key, its query, its account and so on. An outage covers
//! a request if each of its features has a value that has failed, or has failed with so many values that
//! it evidently does not matter:
//!
//! ```text
//! failed:  /reviews/1  /reviews/2 … /reviews/8      covered: /reviews/9      not covered: /products/9
//! ```
//! A request that is not covered goes to the origin, and widens the outage if it fails too. A whole outage
//! thus costs a few calls more than a breaker alone would allow.
//!
//! An answer to a request like the failed ones shows that the features do not tell them apart, as when half
//! of the IDs are broken. No request is then refused for the breaker's window, however many others fail.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use arc_swap::ArcSwapOption;
use holdfast_policy::proxy::ProxySettings;
use holdfast_proto::{
    timeline::{Millis, after},
    v1::FailureClass,
};
use holdfast_upstream::{
    FetchFailed,
    directives::millis,
    http::reverse::{CallerCredentials, ProxyRequest},
};
use smallvec::SmallVec;
use xxhash_rust::xxh3::{Xxh3, xxh3_64, xxh3_64_with_seed};

use super::{
    health::{BRIEF_WAIT, Silence, indicates_outage},
    later,
    spot_check::SpotCheck,
};
use crate::{
    due::ROUNDING_MS,
    failure::Failure,
    outcome::{FetchOutcome, FetchReport},
};

/// The last of these holds all further segments.
const SEGMENTS: usize = 7;
const FEATURES: usize = SEGMENTS + 6;
/// A request is refused only if a feature has failed with this many values, or with its own.
const VARIETY_TO_REFUSE: usize = 8;
/// It takes fewer to shorten a request's wait, or for its answer to end the outage: neither fails a reader.
const VARIETY_TO_RESEMBLE: usize = 3;
/// A failure this long after the last one begins a new outage.
const FORGOTTEN_AFTER_MS: Millis = 60_000;

/// The hash of each feature of a request, or `None` where it is unknown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RequestFeatures([Option<u64>; FEATURES]);

/// The outcome of a call, or of a wait for one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Observation {
    /// The origin responded with anything but an outage, after this long.
    Answered(Duration),
    /// The call failed at once, or was refused for earlier failures.
    Failed,
    /// The call failed after this long.
    TimedOut(Duration),
    /// No connection was made within this long, which has nothing to do with the request.
    Unreachable(Duration),
    /// A reader gave up after this long. The call may still succeed.
    Unanswered(Duration),
}

/// This node's view of one upstream's outages. Readers take no lock.
#[derive(Default)]
pub struct Outages {
    failing: ArcSwapOption<Extent>,
    silent: ArcSwapOption<Extent>,
    /// When a request like the failed ones was last answered, or 0.
    answered_at: AtomicU64,
    pub(super) spot_check: SpotCheck,
}

#[derive(Clone, Default)]
struct Extent {
    /// The values with which each feature has failed.
    values: [SmallVec<u64, VARIETY_TO_REFUSE>; FEATURES],
    first_began_at: Millis,
    last_began_at: Millis,
    last_at: Millis,
    longest_wait: Duration,
    is_whole: bool,
}

impl Observation {
    /// Classifies a call that ended after `took`. Returns `None` if no request was sent.
    pub fn of_call(failed: Option<&FetchFailed>, took: Duration) -> Option<Self> {
        match failed {
            Some(failed) if failed.class == FailureClass::Refused => None,
            Some(failed) if failed.class == FailureClass::Connect && took >= BRIEF_WAIT => {
                Some(Self::Unreachable(took))
            }
            Some(failed) if indicates_outage(failed) && took >= BRIEF_WAIT => {
                Some(Self::TimedOut(took))
            }
            Some(failed) if indicates_outage(failed) => Some(Self::Failed),
            _ => Some(Self::Answered(took)),
        }
    }

    /// Classifies the leader's report on a fetch, which a follower asked for at `began` and got after `took`.
    pub(crate) fn of_report(report: &FetchReport, began: Millis, took: Duration) -> Option<Self> {
        match &report.outcome {
            FetchOutcome::Failed(failure) => Self::of_failure(failure, began, took),
            // An earlier answer may be repeated because the origin is down.
            _ => (report.times)
                .filter(|times| times.answered_at >= began)
                .map(|_| Self::Answered(took)),
        }
    }

    /// Classifies the failure of another node's call, for which this node has waited from `began` for `took`.
    pub fn of_failure(failure: &Failure, began: Millis, took: Duration) -> Option<Self> {
        let failed = FetchFailed {
            status: failure.status,
            ..failure.class.into()
        };
        match failure.class {
            // It may be a long poll's, which must not be refused.
            FailureClass::Timeout => Some(Self::Unanswered(took)),
            FailureClass::Breaker => Some(Self::Failed),
            // A backoff repeats an old failure, which may be another caller's.
            _ if failure.at_ms < began => None,
            // The origin was not called.
            FailureClass::Unspecified
            | FailureClass::Overloaded
            | FailureClass::Paused
            | FailureClass::Lease => None,
            _ => Self::of_call(Some(&failed), took),
        }
    }
}

impl RequestFeatures {
    /// Describes the fetch of a key, and the request of a proxy's caller if there is one.
    pub fn of(key: &[u8], proxied: Option<(&ProxySettings, &ProxyRequest)>) -> Self {
        let url = key.split(|byte| *byte == b'#').next().unwrap_or_default();
        let mut parts = url.splitn(2, |byte| *byte == b'?');
        let path = parts.next().unwrap_or_default();
        let mut segments = path.splitn(SEGMENTS, |byte| matches!(byte, b'/' | b':'));
        let mut features = [None; FEATURES];
        for feature in &mut features[..SEGMENTS] {
            *feature = Some(segments.next().map_or(0, xxh3_64));
        }
        let [.., query, is_write, account, state, headers, body] = &mut features;
        *query = Some(parts.next().map_or(0, xxh3_64));
        *is_write = Some(0);
        if let Some((proxy, request)) = proxied {
            let mut hasher = Xxh3::new();
            hasher.update(&proxy.named_account(&request.headers));
            // One caller's cookies and paging tokens must not count as many accounts.
            let fingerprints = request.caller.as_ref().map(CallerCredentials::fingerprints);
            let [identity, own_state] = fingerprints.unwrap_or_default();
            hasher.update(&identity);
            *state = Some(xxh3_64(&own_state));
            *account = Some(hasher.digest());
            let lines = request.headers.iter();
            let hashes = lines.map(|(name, value)| {
                xxh3_64(name.as_ref()).rotate_left(1) ^ xxh3_64(value.as_bytes())
            });
            *headers = Some(if proxy.varies_by_all {
                // One tenant's request IDs must not count as many tenants.
                xxh3_64(&proxy.account(&request.headers))
            } else {
                hashes.fold(0, u64::wrapping_add)
            });
            *body = Some(request.body.as_deref().map_or(0, xxh3_64));
        }
        Self(features)
    }

    /// Turns the description of a read into that of a write to the same URL.
    pub fn of_write(mut self) -> Self {
        let [.., is_write, _, _, _, _] = &mut self.0;
        *is_write = Some(1);
        self
    }

    fn digest(&self) -> u64 {
        let values = self.0.iter().flatten();
        values.fold(0, |seed, value| {
            xxh3_64_with_seed(&value.to_le_bytes(), seed)
        })
    }
}

impl Outages {
    /// Returns whether an open breaker applies to a request: those like it are failing, and none has been
    /// answered within `window`.
    pub(crate) fn hits(
        &self,
        request: impl FnOnce() -> RequestFeatures,
        window: Duration,
        now: Millis,
    ) -> bool {
        let answered_at = self.answered_at.load(Ordering::Relaxed);
        if answered_at != 0 && now < later(answered_at, window) {
            return false;
        }
        self.failing.load().as_ref().is_some_and(|extent| {
            let request = request();
            extent.covers(&request, VARIETY_TO_REFUSE)
                && !self.spot_check.admits(request.digest(), extent.last_at)
        })
    }

    /// Returns the last timeout of requests like this one, unless one has been answered since.
    pub(crate) fn silence(&self, request: impl FnOnce() -> RequestFeatures) -> Option<Silence> {
        let silent = self.silent.load();
        let extent = silent.as_ref()?;
        extent
            .covers(&request(), VARIETY_TO_RESEMBLE)
            .then_some(Silence {
                waited: extent.longest_wait,
                began_at: extent.last_began_at,
                ended_at: extent.last_at,
            })
    }

    pub fn record(
        &self,
        observation: Observation,
        request: impl FnOnce() -> RequestFeatures,
        now: Millis,
    ) {
        let is_calm = self.failing.load().is_none() && self.silent.load().is_none();
        if is_calm && matches!(observation, Observation::Answered(_)) {
            return;
        }
        let request = request();
        self.spot_check.end(request.digest());
        let widen = |extent: &ArcSwapOption<Extent>, waited, is_whole: bool| {
            extent.rcu(|old| {
                let mut new = Extent::with(old.as_deref(), &request, waited, now);
                new.is_whole |= is_whole;
                Some(Arc::new(new))
            });
        };
        let is_alike = |old: &Arc<Extent>| old.covers(&request, VARIETY_TO_RESEMBLE);
        let end = |extent: &ArcSwapOption<Extent>| {
            let is_over = |old: &Arc<Extent>| is_alike(old) || old.is_old(now);
            if extent.load().as_ref().is_some_and(is_over) {
                extent.store(None);
            }
        };
        match observation {
            Observation::Answered(took) => {
                // A slow call from before the failures or the hang does not show that they are over.
                if let Some(failing) = self.failing.load().as_ref()
                    && now + ROUNDING_MS >= after(failing.first_began_at, millis(took))
                {
                    if is_alike(failing) && !failing.is_old(now) {
                        self.answered_at.store(now, Ordering::Relaxed);
                    }
                    end(&self.failing);
                }
                let is_earlier = |silent: &Arc<Extent>| {
                    after(now, millis(silent.longest_wait)) < after(silent.last_at, millis(took))
                };
                if !self.silent.load().as_ref().is_some_and(is_earlier) {
                    end(&self.silent);
                }
            }
            Observation::Failed => widen(&self.failing, Duration::ZERO, false),
            Observation::TimedOut(waited) | Observation::Unreachable(waited) => {
                widen(&self.failing, waited, false);
                let is_whole = matches!(observation, Observation::Unreachable(_));
                widen(&self.silent, waited, is_whole);
            }
            Observation::Unanswered(waited) => widen(&self.silent, waited, false),
        }
    }
}

impl Extent {
    fn with(old: Option<&Self>, request: &RequestFeatures, waited: Duration, now: Millis) -> Self {
        let old = old.filter(|old| !old.is_old(now));
        let began_at = now.saturating_sub(millis(waited));
        let mut extent = old.cloned().unwrap_or_else(|| Self {
            first_began_at: began_at,
            ..Self::default()
        });
        for (values, value) in extent.values.iter_mut().zip(request.0) {
            if values.len() < VARIETY_TO_REFUSE {
                values.extend(value.filter(|value| !values.contains(value)));
            }
        }
        extent.last_began_at = extent.last_began_at.max(began_at);
        extent.last_at = now;
        extent.longest_wait = extent.longest_wait.max(waited);
        extent
    }

    fn covers(&self, request: &RequestFeatures, variety: usize) -> bool {
        self.is_whole
            || self.values.iter().zip(request.0).all(|(values, value)| {
                values.len() >= variety || value.is_none_or(|value| values.contains(&value))
            })
    }

    fn is_old(&self, now: Millis) -> bool {
        now >= after(self.last_at, FORGOTTEN_AFTER_MS)
    }
}

#[cfg(test)]
mod tests {
    use http::HeaderMap;

    use super::*;

    const WAIT: Duration = Duration::from_secs(4);
    const WINDOW: Duration = Duration::from_secs(10);
    const NOW: Millis = 1_000;
    const ANSWERED: Observation = Observation::Answered(Duration::ZERO);

    fn refuses(outages: &Outages, request: RequestFeatures) -> bool {
        outages.hits(|| request, WINDOW, NOW)
    }

    fn read(target: &str, account: &str) -> RequestFeatures {
        let mut headers = HeaderMap::new();
        headers.insert("stripe-account", account.parse().unwrap());
        let request = ProxyRequest::new(target, headers);
        let key = format!("api{target}");
        RequestFeatures::of(key.as_bytes(), Some((&ProxySettings::example(), &request)))
    }

    fn failing(request: impl Fn(usize) -> RequestFeatures) -> Outages {
        let outages = Outages::default();
        (0..20).for_each(|n| outages.record(Observation::Failed, || request(n), 0));
        outages
    }

    #[test]
    fn follower_counts_a_new_rejection_as_an_answer() {
        let observe = |class, status, at_ms| {
            let failure = Failure {
                status,
                ..Failure::unstored(class, 1, at_ms)
            };
            Observation::of_report(&FetchOutcome::Failed(failure).into(), 1_000, Duration::ZERO)
        };
        assert_eq!(observe(FailureClass::Status, 400, 1_000), Some(ANSWERED));
        assert_eq!(observe(FailureClass::Status, 400, 999), None);
        assert_eq!(observe(FailureClass::Paused, 0, 1_000), None);
        assert_eq!(
            observe(FailureClass::Status, 503, 1_000),
            Some(Observation::Failed)
        );
    }

    #[test]
    fn silence_has_the_start_of_its_latest_wait() {
        let (outages, request) = (Outages::default(), || read("/a", ""));
        outages.record(Observation::Unreachable(WAIT / 2), request, 9_000);
        outages.record(Observation::TimedOut(WAIT), request, 10_000);
        let silence = outages.silence(request).unwrap();
        assert_eq!((silence.waited, silence.began_at), (WAIT, 7_000));
    }

    #[test]
    fn only_a_call_that_began_after_the_failures_disproves_them() {
        for (took, is_refused) in [(WAIT, true), (Duration::from_millis(NOW), false)] {
            let outages = failing(|n| read(&format!("/users/{n}"), "a"));
            outages.record(Observation::Answered(took), || read("/users/1", "a"), NOW);
            assert_eq!(refuses(&outages, read("/users/2", "a")), is_refused);
        }
    }

    #[test]
    fn late_answer_disproves_its_own_timeout() {
        let outages = Outages::default();
        let request = || read("/a", "");
        outages.record(Observation::TimedOut(WAIT), request, 5_000);
        assert!(outages.hits(request, WINDOW, 5_000));
        outages.record(Observation::Answered(2 * WAIT), request, 9_000);
        assert!(!outages.hits(request, WINDOW, 9_000));
    }

    #[test]
    fn broken_endpoints_hit_only_their_own_requests() {
        let parts = ["reviews", "ratings"];
        let outages = failing(|n| read(&format!("/users/{n}/{}", parts[n % 2]), "a"));
        assert!(refuses(&outages, read("/users/new/reviews", "a")));
        for spared in [
            read("/users/1/profile", "a"),
            read("/users/1", "a"),
            read("/users/1/reviews?page=2", "a"),
            read("/users/1/reviews", "b"),
            read("/users/1/reviews", "a").of_write(),
        ] {
            assert!(!refuses(&outages, spared));
        }
    }

    #[test]
    fn cookies_of_one_caller_are_one_account() {
        let read_as = |token: &str, cookie: usize| {
            let mut credentials = HeaderMap::new();
            credentials.insert("authorization", token.parse().unwrap());
            credentials.insert("cookie", cookie.into());
            let mut request = ProxyRequest::new("/a", HeaderMap::new());
            request.caller = Some(CallerCredentials::new(credentials, String::new()));
            RequestFeatures::of(b"api/a", Some((&ProxySettings::example(), &request)))
        };
        let outages = failing(|cookie| read_as("ann", cookie));
        assert!(refuses(&outages, read_as("ann", 99)));
        assert!(!refuses(&outages, read_as("bob", 1)));
    }

    #[test]
    fn whole_outage_is_learned_from_few_calls() {
        let outages = Outages::default();
        let mut calls = 0;
        for n in 0..1_000 {
            let request = read(&format!("/{}/{n}?q={n}", n % 50), &(n % 30).to_string());
            if !refuses(&outages, request) {
                calls += 1;
                outages.record(Observation::Failed, || request, 0);
            }
        }
        assert_eq!(calls, VARIETY_TO_REFUSE);
        assert!(refuses(
            &outages,
            RequestFeatures::of(b"api/a/b#digest", None)
        ));
    }

    #[test]
    fn only_an_answer_to_a_covered_request_ends_the_outage() {
        let outages = failing(|n| read(&format!("/reviews/{n}"), "a"));
        outages.record(ANSWERED, || read("/products/1", "a"), 0);
        assert!(refuses(&outages, read("/reviews/1", "a")));
        outages.record(ANSWERED, || read("/reviews/99", "a"), 0);
        assert!(!refuses(&outages, read("/reviews/1", "a")));
    }

    #[test]
    fn nothing_is_refused_while_like_requests_are_answered() {
        type Numbered = fn(usize) -> RequestFeatures;
        let kinds: [(&str, Numbered); 4] = [
            ("IDs", |n| read(&format!("/users/{n}"), "a")),
            ("accounts", |n| read("/me", &n.to_string())),
            ("endpoints", |n| read(&format!("/{n}/7"), "a")),
            ("queries", |n| read(&format!("/search?q={n}"), "a")),
        ];
        for (kind, request) in kinds {
            let outages = Outages::default();
            // Failures come in ever longer runs, as when they return faster than answers.
            let is_healthy = |n: usize| n.isqrt().pow(2) == n;
            for n in 0..1_000 {
                let now = NOW + 100 * n as Millis;
                assert!(!outages.hits(|| request(n), WINDOW, now), "{kind}: {n}");
                let observation = if is_healthy(n) {
                    ANSWERED
                } else {
                    Observation::Failed
                };
                outages.record(observation, || request(n), now);
            }
        }
    }

    #[test]
    fn refusals_resume_a_window_after_the_last_answer() {
        let user = |n: usize| read(&format!("/users/{n}"), "a");
        let outages = failing(user);
        outages.record(ANSWERED, || user(20), NOW);
        (21..40).for_each(|n| outages.record(Observation::Failed, || user(n), NOW));
        let refuses_after = |ms| outages.hits(|| user(40), WINDOW, NOW + ms);
        assert_eq!([9_999, 10_000].map(refuses_after), [false, true]);
    }

    #[test]
    fn answers_before_an_outage_do_not_delay_refusals() {
        let user = |n: usize| read(&format!("/users/{n}"), "a");
        let outages = Outages::default();
        (0..20).for_each(|n| outages.record(ANSWERED, || user(n), NOW));
        (20..40).for_each(|n| outages.record(Observation::Failed, || user(n), NOW));
        assert!(refuses(&outages, user(40)));
    }

    #[test]
    fn spot_check_is_one_call() {
        let user = |n: usize| read(&format!("/users/{n}"), "a");
        let outages = failing(user);
        outages.spot_check.allow();
        let admitted = || Vec::from_iter((20..200).filter(|&n| !refuses(&outages, user(n))));
        let [chosen] = admitted()[..] else {
            panic!("admitted {:?}", admitted());
        };
        assert_eq!(admitted(), [chosen]);
        outages.record(Observation::Failed, || user(chosen), NOW);
        assert!(admitted().is_empty());
    }

    #[test]
    fn connect_timeout_shortens_all_waits_until_any_answer() {
        let (outages, other) = (Outages::default(), read("/b/2", "b"));
        let timeout = Observation::of_call(Some(&FailureClass::Connect.into()), WAIT);
        outages.record(timeout.unwrap(), || read("/a/1", "a"), 0);
        assert!(outages.silence(|| other).is_some() && !refuses(&outages, other));
        outages.record(ANSWERED, || read("/c/3", "c"), 0);
        assert_eq!(outages.silence(|| other), None);
    }

    #[test]
    fn answer_to_an_earlier_call_does_not_end_a_hang() {
        let outages = Outages::default();
        let request = || read("/a/1", "a");
        outages.record(Observation::TimedOut(WAIT), request, 10_000);
        outages.record(Observation::Answered(2 * WAIT), request, 11_000);
        assert!(outages.silence(request).is_some());
        outages.record(Observation::Answered(WAIT), request, 11_000);
        assert_eq!(outages.silence(request), None);
    }

    #[test]
    fn old_failures_do_not_widen_a_new_outage() {
        let outages = failing(|n| read(&format!("/{n}"), "a"));
        outages.record(Observation::Failed, || read("/a", "a"), FORGOTTEN_AFTER_MS);
        assert!(refuses(&outages, read("/a", "a")) && !refuses(&outages, read("/b", "a")));
    }

    #[test]
    fn slow_endpoint_silences_only_itself_and_refuses_nothing() {
        let outages = Outages::default();
        for n in 0..3 {
            let report = || read(&format!("/reports/{n}"), "a");
            outages.record(Observation::Unanswered(WAIT), report, 7);
        }
        let silence = outages.silence(|| read("/reports/9", "a")).unwrap();
        assert_eq!((silence.waited, silence.ended_at), (WAIT, 7));
        assert_eq!(outages.silence(|| read("/prices/1", "a")), None);
        assert!(!refuses(&outages, read("/reports/1", "a")));
    }
}
