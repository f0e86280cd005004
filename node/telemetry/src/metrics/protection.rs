//! Keeps each proxy's recent responses by whether they would survive an outage, and sums them over
//! the nodes.
//!
//! The window ends at a proxy's last response rather than now, so a quiet proxy keeps its last state.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::atomic::{AtomicU32, Ordering::Relaxed},
    time::Duration,
};

use holdfast_proto::{
    peer::{ProxyExample, ProxyReport, ProxySample},
    v1,
    verdict::RECENT_URL,
};
use parking_lot::Mutex;

use super::unprotected::{CAUSES, Cause, Unprotected};
use crate::masking::mask_parameters;

/// The label of the responses that would survive.
pub(super) const PROTECTED: &str = "none";
const WINDOW: Duration = Duration::from_secs(5 * 60);
/// For each cause. With several, a client with a narrow grant is more likely to see one.
const EXAMPLES_MAX: usize = 4;
/// A cause takes this many examples between two reports or samples, so that busy threads share no lock.
const OFFERS_MAX: u32 = 256;

/// A value for each of [`CAUSES`], and then one for [`PROTECTED`].
pub(super) type ByCause<T> = [T; CAUSES.len() + 1];

/// The responses of one proxy on this node. Times are monotonic.
#[derive(Debug, Default)]
pub(super) struct ResponseHistory {
    /// The totals at the last sample.
    sampled: ByCause<u64>,
    /// Those that had responses, the oldest first. Only a cause's last interval keeps its examples.
    intervals: VecDeque<Interval>,
}

/// The latest unprotected requests of the interval that has not ended.
#[derive(Debug, Default)]
pub(super) struct RecentExamples {
    offers: ByCause<AtomicU32>,
    kept: Mutex<Vec<ProxyExample>>,
}

/// Adapts the causes to the client that asks for them, and to the current settings.
pub struct CausePresenter<'a> {
    pub is_visible: &'a dyn Fn(&[u8]) -> bool,
    /// Returns the advice that replaces the usual one.
    pub fitted_remedy: &'a dyn Fn(Unprotected, &ProxyExample) -> Option<&'static str>,
}

#[derive(Debug, Clone)]
struct Interval {
    end: Duration,
    counts: ByCause<u64>,
    examples: Vec<ProxyExample>,
}

impl RecentExamples {
    pub(super) fn offer(&self, cause: Unprotected, example: impl FnOnce() -> ProxyExample) {
        let offers = &self.offers[cause as usize];
        if offers.load(Relaxed) >= OFFERS_MAX {
            return;
        }
        offers.fetch_add(1, Relaxed);
        let new = ProxyExample {
            cause: CAUSES[cause as usize].label.into(),
            ..example()
        };
        let mut kept = self.kept.lock();
        kept.retain(|old| *old != new);
        let mut of_cause = (0..kept.len()).filter(|&index| kept[index].cause == new.cause);
        if let Some(oldest) = of_cause.nth_back(EXAMPLES_MAX - 1) {
            kept.remove(oldest);
        }
        kept.push(new);
    }

    fn accept_more(&self) {
        self.offers.iter().for_each(|count| count.store(0, Relaxed));
    }
}

impl CausePresenter<'_> {
    /// `examples` are those of all causes, the newest first.
    fn describe(
        &self,
        cause: &Cause,
        responses: u64,
        examples: &[&ProxyExample],
    ) -> v1::UnprotectedCause {
        let mut own = examples
            .iter()
            .filter(|example| example.cause == cause.label);
        let visible = own.clone().find(|example| (self.is_visible)(&example.key));
        let example = visible.or(own.next());
        let mut explanation = cause.explanation.to_owned();
        // A field of its own would break the struct literals of released Rust programs.
        if let Some(visible) = visible {
            explanation.push_str(RECENT_URL);
            explanation.push_str(&String::from_utf8_lossy(&mask_parameters(&visible.key)));
        }
        // The name of a parameter is part of the key.
        let named =
            example.filter(|_| visible.is_some() || cause.kind != Unprotected::NewParameter);
        let names = named.map_or_else(|| "NAME".into(), |named| named.names.join("` and `"));
        let fitted = example.and_then(|example| (self.fitted_remedy)(cause.kind, example));
        v1::UnprotectedCause {
            cause: cause.label.into(),
            responses,
            explanation,
            remedy: fitted.unwrap_or(cause.remedy).replace("{}", &names),
        }
    }
}

impl ResponseHistory {
    /// Ends an interval. `totals` count from the node's start.
    pub(super) fn sample(&mut self, totals: ByCause<u64>, recent: &RecentExamples, now: Duration) {
        let Some(counts) = self.since_sample(totals) else {
            return;
        };
        let examples = std::mem::take(&mut *recent.kept.lock());
        recent.accept_more();
        self.sampled = totals;
        self.intervals
            .retain(|interval| now < interval.end + WINDOW);
        let is_latest = |old: &ProxyExample| examples.iter().all(|new| new.cause != old.cause);
        for interval in &mut self.intervals {
            interval.examples.retain(is_latest);
        }
        self.intervals.push_back(Interval {
            end: now,
            counts,
            examples,
        });
    }

    /// Returns the recent intervals, including the one that has not ended.
    pub(super) fn report(
        &self,
        totals: ByCause<u64>,
        recent: &RecentExamples,
        now: Duration,
    ) -> Vec<ProxySample> {
        recent.accept_more();
        let open = self.since_sample(totals).map(|counts| Interval {
            end: now,
            counts,
            examples: recent.kept.lock().clone(),
        });
        let intervals = self.intervals.iter().cloned().chain(open);
        let sample = |interval: Interval| {
            let labels = CAUSES.iter().map(|cause| cause.label).chain([PROTECTED]);
            let seen = labels.zip(interval.counts).filter(|&(_, count)| count > 0);
            ProxySample {
                age_seconds: now.saturating_sub(interval.end).as_secs(),
                responses: seen.map(|(label, count)| (label.into(), count)).collect(),
                examples: interval.examples,
            }
        };
        intervals.map(sample).collect()
    }

    fn since_sample(&self, totals: ByCause<u64>) -> Option<ByCause<u64>> {
        let new = |index: usize| totals[index].saturating_sub(self.sampled[index]);
        (totals != self.sampled).then(|| std::array::from_fn(new))
    }
}

/// Sums the nodes' reports for each proxy of an upstream.
pub fn of_upstream(
    upstream: &str,
    reports: &[ProxyReport],
    presenter: &CausePresenter<'_>,
) -> Vec<v1::ProxyProtection> {
    let mut proxies: BTreeMap<&str, Vec<&ProxySample>> = BTreeMap::new();
    for report in reports.iter().filter(|report| report.upstream == upstream) {
        let samples = proxies.entry(&report.name).or_default();
        samples.extend(&report.samples);
    }
    let proxies = proxies.into_iter();
    proxies
        .map(|(name, samples)| sum(name, &samples, presenter))
        .collect()
}

fn sum(
    name: &str,
    samples: &[&ProxySample],
    presenter: &CausePresenter<'_>,
) -> v1::ProxyProtection {
    let idle = samples.iter().map(|sample| sample.age_seconds).min();
    // A node that no longer gets requests must not hold on to a cause that has been fixed.
    let is_recent = |age: u64| idle.is_some_and(|idle| age - idle < WINDOW.as_secs());
    let mut recent = samples.to_vec();
    recent.retain(|sample| is_recent(sample.age_seconds));
    recent.sort_by_key(|sample| std::cmp::Reverse(sample.age_seconds));
    let examples = Vec::from_iter(recent.iter().flat_map(|sample| &sample.examples).rev());
    let (mut responses, mut counts) = (0, [0; CAUSES.len()]);
    for (label, count) in recent.iter().flat_map(|sample| &sample.responses) {
        responses += count;
        if label != PROTECTED {
            // A newer node may know more causes.
            let known = CAUSES.iter().position(|cause| cause.label == label);
            counts[known.unwrap_or(Unprotected::Other as usize)] += count;
        }
    }
    let seen = CAUSES.iter().zip(counts).filter(|&(_, count)| count > 0);
    let mut causes: Vec<_> = seen
        .map(|(cause, responses)| presenter.describe(cause, responses, &examples))
        .collect();
    causes.sort_by_key(|cause| std::cmp::Reverse(cause.responses));
    v1::ProxyProtection {
        name: name.into(),
        responses,
        unprotected: counts.iter().sum(),
        causes,
        idle: idle.and_then(|seconds| Duration::from_secs(seconds).try_into().ok()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::Metrics;

    const PLAIN: CausePresenter<'_> = CausePresenter {
        is_visible: &|_| true,
        fitted_remedy: &|_, _| None,
    };

    fn minutes(count: u64) -> Duration {
        Duration::from_secs(60 * count)
    }

    fn respond(node: &Metrics, cause: Option<Unprotected>, count: usize) {
        let counters = node.proxy("api");
        (0..count).for_each(|_| counters.count_protection(cause, ProxyExample::default));
    }

    fn report(node: &Metrics, now: Duration) -> ProxyReport {
        ProxyReport {
            name: "api".into(),
            upstream: "origin".into(),
            samples: node.proxy_samples("api", now),
        }
    }

    fn protection(nodes: &[&Metrics], now: Duration) -> v1::ProxyProtection {
        let reports: Vec<_> = nodes.iter().map(|node| report(node, now)).collect();
        let [proxy] = of_upstream("origin", &reports, &PLAIN).try_into().unwrap();
        proxy
    }

    fn causes(proxy: &v1::ProxyProtection) -> Vec<(&str, u64)> {
        let causes = proxy.causes.iter();
        causes.map(|it| (it.cause.as_str(), it.responses)).collect()
    }

    #[test]
    fn responses_of_all_nodes_count_before_and_after_a_sample() {
        let (a, b) = (Metrics::new(), Metrics::new());
        respond(&a, Some(Unprotected::Revalidate), 1);
        respond(&a, Some(Unprotected::Cookie), 2);
        a.sample_proxies(minutes(1));
        respond(&a, None, 4);
        respond(&b, Some(Unprotected::Cookie), 3);
        let proxy = protection(&[&a, &b], minutes(1));
        assert_eq!((proxy.responses, proxy.unprotected), (10, 6));
        assert_eq!(causes(&proxy), [("cookie", 5), ("revalidate", 1)]);
        assert!(proxy.causes[1].remedy.contains("`fallback: public`"));
        assert_eq!(
            of_upstream("another", &[report(&a, minutes(1))], &PLAIN),
            []
        );
    }

    #[test]
    fn quiet_proxy_keeps_its_last_state() {
        let node = Metrics::new();
        let unused = protection(&[&node], minutes(0));
        assert_eq!((unused.responses, unused.idle), (0, None));
        respond(&node, Some(Unprotected::NoStore), 2);
        (0..=60).for_each(|minute| node.sample_proxies(minutes(minute)));
        let proxy = protection(&[&node], minutes(60));
        assert_eq!(causes(&proxy), [("no_store", 2)]);
        assert_eq!(proxy.idle.unwrap().seconds, 3600);
    }

    #[test]
    fn fixed_cause_ends_after_the_window_also_on_a_quiet_node() {
        let (busy, quiet) = (Metrics::new(), Metrics::new());
        for node in [&busy, &quiet] {
            respond(node, Some(Unprotected::Credential), 100);
            node.sample_proxies(minutes(0));
        }
        let unprotected = [1, 4, 5].map(|minute| {
            respond(&busy, None, 1);
            busy.sample_proxies(minutes(minute));
            protection(&[&busy, &quiet], minutes(minute)).unprotected
        });
        assert_eq!(unprotected, [200, 200, 0]);
        assert_eq!(report(&busy, minutes(5)).samples.len(), 3);
    }

    #[test]
    fn only_the_latest_examples_are_kept() {
        let node = Metrics::new();
        for read in 1..=1000 {
            let example = || ProxyExample {
                key: format!("api/{read}").into(),
                ..Default::default()
            };
            node.proxy("api")
                .count_protection(Some(Unprotected::Miss), example);
            if read % 100 == 0 {
                node.sample_proxies(minutes(0));
            }
        }
        let samples = report(&node, minutes(1)).samples;
        let examples = samples.iter().flat_map(|sample| &sample.examples);
        assert_eq!(examples.count(), EXAMPLES_MAX);
        let proxy = protection(&[&node], minutes(1));
        assert!(proxy.causes[0].explanation.ends_with("api/1000"));
    }

    #[test]
    fn unknown_cause_counts_as_other() {
        let sample = ProxySample {
            age_seconds: 0,
            responses: [("invented".to_owned(), 2)].into(),
            examples: Vec::new(),
        };
        assert_eq!(causes(&sum("api", &[&sample], &PLAIN)), [("other", 2)]);
    }
}
