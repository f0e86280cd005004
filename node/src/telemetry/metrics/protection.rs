//! Keeps each proxy's recent responses by whether they would survive an outage, and sums them over
//! the nodes.
//!
//! The window ends at a proxy's last response rather than now, so a quiet proxy keeps its last state.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use holdfast_proto::{
    peer::{ProxyReport, ProxySample},
    v1,
};

use super::unprotected::{CAUSES, Unprotected};

/// The label of the responses that would survive.
pub(super) const PROTECTED: &str = "none";
const WINDOW: Duration = Duration::from_secs(5 * 60);

/// A value for each of [`CAUSES`], and then one for [`PROTECTED`].
pub(super) type ByCause<T> = [T; CAUSES.len() + 1];

/// The responses of one proxy on this node. Times are monotonic.
#[derive(Debug, Default)]
pub(super) struct ResponseHistory {
    /// The totals at the last sample.
    sampled: ByCause<u64>,
    /// The end and the counts of each interval that had responses, the oldest first.
    intervals: VecDeque<(Duration, ByCause<u64>)>,
}

impl ResponseHistory {
    /// Ends an interval. `totals` count from the node's start.
    pub(super) fn sample(&mut self, totals: ByCause<u64>, now: Duration) {
        if let Some(counts) = self.since_sample(totals) {
            self.sampled = totals;
            self.intervals.retain(|&(end, _)| now < end + WINDOW);
            self.intervals.push_back((now, counts));
        }
    }

    /// Returns the recent intervals, including the one that has not ended.
    pub(super) fn report(&self, totals: ByCause<u64>, now: Duration) -> Vec<ProxySample> {
        let open = self.since_sample(totals).map(|counts| (now, counts));
        let intervals = self.intervals.iter().copied().chain(open);
        let sample = |(end, counts): (Duration, ByCause<u64>)| {
            let labels = CAUSES.iter().map(|cause| cause.label).chain([PROTECTED]);
            let seen = labels.zip(counts).filter(|&(_, count)| count > 0);
            ProxySample {
                age_seconds: now.saturating_sub(end).as_secs(),
                responses: seen.map(|(label, count)| (label.into(), count)).collect(),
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
pub(crate) fn of_upstream(upstream: &str, reports: &[ProxyReport]) -> Vec<v1::ProxyProtection> {
    let mut proxies: BTreeMap<&str, Vec<&ProxySample>> = BTreeMap::new();
    for report in reports.iter().filter(|report| report.upstream == upstream) {
        let samples = proxies.entry(&report.name).or_default();
        samples.extend(&report.samples);
    }
    let proxies = proxies.into_iter();
    proxies.map(|(name, samples)| sum(name, &samples)).collect()
}

fn sum(name: &str, samples: &[&ProxySample]) -> v1::ProxyProtection {
    let idle = samples.iter().map(|sample| sample.age_seconds).min();
    // A node that no longer gets requests must not hold on to a cause that has been fixed.
    let is_recent = |age: u64| idle.is_some_and(|idle| age - idle < WINDOW.as_secs());
    let recent = samples.iter().filter(|it| is_recent(it.age_seconds));
    let (mut responses, mut counts) = (0, [0; CAUSES.len()]);
    for (label, count) in recent.flat_map(|sample| &sample.responses) {
        responses += count;
        if label != PROTECTED {
            // A newer node may know more causes.
            let known = CAUSES.iter().position(|cause| cause.label == label);
            counts[known.unwrap_or(Unprotected::Other as usize)] += count;
        }
    }
    let seen = CAUSES.iter().zip(counts).filter(|&(_, count)| count > 0);
    let mut causes: Vec<_> = seen
        .map(|(cause, responses)| v1::UnprotectedCause {
            cause: cause.label.into(),
            responses,
            explanation: cause.explanation.into(),
            remedy: cause.remedy.into(),
        })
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
    use crate::telemetry::metrics::Metrics;

    fn minutes(count: u64) -> Duration {
        Duration::from_secs(60 * count)
    }

    fn respond(node: &Metrics, cause: Option<Unprotected>, count: usize) {
        let counters = node.proxy("api");
        (0..count).for_each(|_| counters.count_protection(cause));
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
        let [proxy] = of_upstream("origin", &reports).try_into().unwrap();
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
        assert_eq!(of_upstream("another", &[report(&a, minutes(1))]), []);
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
    fn unknown_cause_counts_as_other() {
        let sample = ProxySample {
            age_seconds: 0,
            responses: [("invented".to_owned(), 2)].into(),
        };
        assert_eq!(causes(&sum("api", &[&sample])), [("other", 2)]);
    }
}
