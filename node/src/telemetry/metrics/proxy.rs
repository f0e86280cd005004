//! The metrics of HTTP proxies.

use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family},
};

use super::{Metrics, Registrar};

/// The labels of [`ProxyOutcome`], in its order.
const OUTCOMES: [&str; 6] = ["hit", "stale", "fetched", "passed", "write", "failed"];

/// How a proxy answered a request.
#[derive(Debug, Clone, Copy)]
pub(crate) enum ProxyOutcome {
    Hit,
    Stale,
    Fetched,
    Passed,
    Write,
    /// With an error of its own.
    Failed,
}

/// The counters of one proxy.
pub(crate) struct ProxyCounters([Counter; OUTCOMES.len()]);

#[derive(Debug)]
pub(super) struct ProxyFamily(Family<ProxyLabels, Counter>);

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ProxyLabels {
    proxy: String,
    outcome: &'static str,
}

impl Metrics {
    pub(crate) fn proxy(&self, name: &str) -> ProxyCounters {
        ProxyCounters(OUTCOMES.map(|outcome| {
            let labels = ProxyLabels {
                proxy: name.to_owned(),
                outcome,
            };
            self.proxies.0.get_or_create(&labels).clone()
        }))
    }
}

impl ProxyCounters {
    pub(crate) fn count(&self, outcome: ProxyOutcome) {
        self.0[outcome as usize].inc();
    }

    /// Returns the number of requests by outcome.
    pub(crate) fn totals(&self) -> impl Iterator<Item = (&'static str, u64)> {
        OUTCOMES.into_iter().zip(self.0.iter().map(Counter::get))
    }
}

impl ProxyFamily {
    pub(super) fn register(add: &mut Registrar) -> Self {
        Self(add.plain(
            "proxy_requests",
            "Requests to an HTTP proxy, by how they were answered",
        ))
    }
}
