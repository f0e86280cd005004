//! The metrics of HTTP proxies.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use holdfast_proto::peer::{ProxyExample, ProxySample};
use parking_lot::Mutex;
use prometheus_client::{encoding::EncodeLabelSet, metrics::family::Family};

pub use super::unprotected::Unprotected;
use super::{
    Metrics, Registrar,
    counter::FrequentCounter,
    protection::{ByCause, PROTECTED, RecentExamples, ResponseHistory},
    unprotected::CAUSES,
};

/// The labels of [`ProxyOutcome`], in its order.
const OUTCOMES: [&str; 6] = ["hit", "stale", "fetched", "passed", "write", "failed"];

/// How a proxy answered a request.
#[derive(Debug, Clone, Copy)]
pub enum ProxyOutcome {
    Hit,
    Stale,
    Fetched,
    Passed,
    Write,
    /// With an error of its own, or for a read with the origin's sign of an outage.
    Failed,
}

/// The counters of one proxy.
#[derive(Debug, Clone)]
pub struct ProxyCounters {
    requests: [FrequentCounter; OUTCOMES.len()],
    responses: ByCause<FrequentCounter>,
    examples: Arc<RecentExamples>,
}

#[derive(Debug)]
pub(super) struct ProxyFamilies {
    requests: Family<RequestLabels, FrequentCounter>,
    responses: Family<ResponseLabels, FrequentCounter>,
    by_name: Mutex<BTreeMap<String, (ProxyCounters, ResponseHistory)>>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RequestLabels {
    proxy: String,
    outcome: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ResponseLabels {
    proxy: String,
    unprotected: &'static str,
    setting: &'static str,
}

impl Metrics {
    pub fn proxy(&self, name: &str) -> ProxyCounters {
        let mut by_name = self.proxies.by_name.lock();
        let create = || (self.proxies.counters(name), ResponseHistory::default());
        let (counters, _) = by_name.entry(name.to_owned()).or_insert_with(create);
        counters.clone()
    }

    /// Ends an interval in the history of each proxy's responses. `now` is monotonic.
    pub fn sample_proxies(&self, now: Duration) {
        for (counters, history) in self.proxies.by_name.lock().values_mut() {
            history.sample(counters.response_totals(), &counters.examples, now);
        }
    }

    /// Returns a proxy's recent responses on this node. `now` is monotonic.
    pub fn proxy_samples(&self, name: &str, now: Duration) -> Vec<ProxySample> {
        match self.proxies.by_name.lock().get(name) {
            Some((counters, history)) => {
                history.report(counters.response_totals(), &counters.examples, now)
            }
            None => Vec::new(),
        }
    }
}

impl ProxyCounters {
    pub fn count(&self, outcome: ProxyOutcome) {
        self.requests[outcome as usize].inc();
    }

    /// Counts a read. Without a `cause`, it would survive an outage. `example` need not set its cause.
    pub fn count_protection(
        &self,
        cause: Option<Unprotected>,
        example: impl FnOnce() -> ProxyExample,
    ) {
        if let Some(cause) = cause {
            self.examples.offer(cause, example);
        }
        self.responses[cause.map_or(CAUSES.len(), |cause| cause as usize)].inc();
    }

    /// Returns the number of requests by outcome.
    pub fn totals(&self) -> impl Iterator<Item = (&'static str, u64)> {
        let counts = self.requests.iter().map(FrequentCounter::get);
        OUTCOMES.into_iter().zip(counts)
    }

    fn response_totals(&self) -> ByCause<u64> {
        self.responses.each_ref().map(FrequentCounter::get)
    }
}

impl ProxyFamilies {
    pub(super) fn register(add: &mut Registrar) -> Self {
        Self {
            requests: add.plain(
                "proxy_requests",
                "Requests to an HTTP proxy, by how they were answered",
            ),
            responses: add.plain(
                "proxy_responses",
                "Responses to reads of an HTTP proxy, by why they would not survive an outage (or none) and the setting that helps",
            ),
            by_name: Mutex::default(),
        }
    }

    fn counters(&self, name: &str) -> ProxyCounters {
        let requests = OUTCOMES.map(|outcome| {
            let proxy = name.to_owned();
            let labels = RequestLabels { proxy, outcome };
            self.requests.get_or_create_owned(&labels)
        });
        let responses = std::array::from_fn(|index| {
            let cause = CAUSES.get(index);
            self.responses.get_or_create_owned(&ResponseLabels {
                proxy: name.to_owned(),
                unprotected: cause.map_or(PROTECTED, |cause| cause.label),
                setting: cause.map_or("", |cause| cause.setting),
            })
        });
        ProxyCounters {
            requests,
            responses,
            examples: Arc::default(),
        }
    }
}
