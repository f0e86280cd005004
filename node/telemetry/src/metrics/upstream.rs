//! Per-upstream metrics. Each upstream's series are looked up once, because a cluster may refresh
//! tens of thousands of values a second.

use std::time::Duration;

use holdfast_upstream::FetchFailed;
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family, histogram::Histogram},
};

use super::{Buckets, LATENESS_SECONDS, RUNWAY_SECONDS, Registrar, UPSTREAM_SECONDS};

/// The series of all upstreams.
#[derive(Debug)]
pub(super) struct UpstreamFamilies {
    flights_started: Family<UpstreamLabel, Counter>,
    flights_joined: Family<UpstreamLabel, Counter>,
    flights_refused: Family<UpstreamLabel, Counter>,
    calls: Family<CallLabels, Counter>,
    fetches: Family<ReasonLabels, Counter>,
    batched: Family<UpstreamLabel, Counter>,
    unused: Family<UpstreamLabel, Counter>,
    call_duration: Family<UpstreamLabel, Histogram, Buckets>,
    lateness: Family<UpstreamLabel, Histogram, Buckets>,
    runway: Family<UpstreamLabel, Histogram, Buckets>,
}

/// The series of one upstream.
#[derive(Debug, Clone)]
pub struct UpstreamMetrics {
    upstream: String,
    flights_started: Counter,
    flights_joined: Counter,
    flights_refused: Counter,
    calls: Family<CallLabels, Counter>,
    values: Counter,
    unchanged: Counter,
    /// In the order of [`FetchReason::ALL`].
    fetches: [Counter; FetchReason::ALL.len()],
    batched: Counter,
    unused: Counter,
    call_duration: Histogram,
    lateness: Histogram,
    runway: Histogram,
}

/// How a call to an upstream ended.
#[derive(Debug, Clone, Copy)]
pub enum CallOutcome<'a> {
    Value,
    Unchanged,
    /// With a 4xx that a proxy's caller has caused.
    CallersError,
    Failed(&'a FetchFailed),
}

/// Why a key was fetched.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FetchReason {
    Miss,
    /// A reader found the value due or stale.
    Read,
    /// The leader refreshed it without a new read.
    Scheduled,
    Invalidated,
    /// A request, a policy or the origin required a call, whatever was stored.
    Forced,
    Warm,
    /// A proxy passed a read through.
    Passed,
    /// A proxy passed a write through.
    Write,
}

/// An upstream's fetches since the node started.
#[derive(Debug, Default)]
pub(super) struct FetchTotals {
    pub(super) by_reason: [u64; FetchReason::ALL.len()],
    pub(super) batched: u64,
    pub(super) unused: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ReasonLabels {
    upstream: String,
    cause: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct UpstreamLabel {
    pub(crate) upstream: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct CallLabels {
    upstream: String,
    /// A status, or the class of a failure in lower case.
    code: String,
}

impl FetchReason {
    /// The label of each reason, in the order of their declaration.
    pub(crate) const ALL: [&str; 8] = [
        "miss",
        "read",
        "scheduled",
        "invalidated",
        "forced",
        "warm",
        "passed",
        "write",
    ];
}

impl UpstreamFamilies {
    pub(super) fn register(add: &mut Registrar) -> Self {
        let histograms = |bounds: &'static [f64]| Family::new_with_constructor(Buckets(bounds));
        Self {
            flights_started: add.plain("flights_started", "Fetches started"),
            flights_joined: add.plain(
                "flights_joined",
                "Reads that joined a fetch already in flight",
            ),
            flights_refused: add.plain(
                "flights_refused",
                "Fetches refused because too many were waiting",
            ),
            calls: add.plain(
                "upstream_calls",
                "Calls to upstreams by status or failure class",
            ),
            fetches: add.plain(
                "upstream_fetches",
                "Keys and proxied requests sent to upstreams, by cause",
            ),
            batched: add.plain(
                "upstream_fetches_batched",
                "Fetches that shared the call of another; the other fetches are the real calls",
            ),
            unused: add.plain(
                "refreshes_unused",
                "Fetched values that came due again without a read",
            ),
            call_duration: add.seconds(
                "upstream_call_duration",
                "Upstream call latency",
                histograms(&UPSTREAM_SECONDS),
            ),
            lateness: add.seconds(
                "refresh_lateness",
                "Delay between a value's refresh point and its refresh",
                histograms(&LATENESS_SECONDS),
            ),
            runway: add.seconds(
                "refresh_runway",
                "Time a value could still have been served when it was refreshed",
                histograms(&RUNWAY_SECONDS),
            ),
        }
    }

    /// Returns an upstream's series, creating them at 0 if needed.
    pub(super) fn of(&self, upstream: &str) -> UpstreamMetrics {
        let label = UpstreamLabel::of(upstream);
        let calls = |code: &str| {
            self.calls
                .get_or_create_owned(&CallLabels::new(upstream, code))
        };
        UpstreamMetrics {
            upstream: upstream.to_owned(),
            flights_started: self.flights_started.get_or_create_owned(&label),
            flights_joined: self.flights_joined.get_or_create_owned(&label),
            flights_refused: self.flights_refused.get_or_create_owned(&label),
            calls: self.calls.clone(),
            values: calls("200"),
            unchanged: calls("304"),
            fetches: FetchReason::ALL.map(|cause| {
                let upstream = upstream.to_owned();
                self.fetches
                    .get_or_create_owned(&ReasonLabels { upstream, cause })
            }),
            batched: self.batched.get_or_create_owned(&label),
            unused: self.unused.get_or_create_owned(&label),
            call_duration: self.call_duration.get_or_create_owned(&label),
            lateness: self.lateness.get_or_create_owned(&label),
            runway: self.runway.get_or_create_owned(&label),
        }
    }
}

impl UpstreamMetrics {
    pub fn flight_started(&self) {
        self.flights_started.inc();
    }

    pub fn flight_joined(&self) {
        self.flights_joined.inc();
    }

    pub fn flight_refused(&self) {
        self.flights_refused.inc();
    }

    pub fn fetch_began(&self, reason: FetchReason) {
        self.fetches[reason as usize].inc();
    }

    pub fn fetches_batched(&self, count: u64) {
        self.batched.inc_by(count);
    }

    pub fn refresh_unused(&self) {
        self.unused.inc();
    }

    pub(super) fn fetch_totals(&self) -> FetchTotals {
        FetchTotals {
            by_reason: self.fetches.each_ref().map(Counter::get),
            batched: self.batched.get(),
            unused: self.unused.get(),
        }
    }

    pub fn called(&self, ended: CallOutcome<'_>, took: Duration) {
        match ended {
            CallOutcome::Value => _ = self.values.inc(),
            CallOutcome::Unchanged => _ = self.unchanged.inc(),
            CallOutcome::CallersError => {
                let labels = CallLabels::new(&self.upstream, "caller_error");
                self.calls.get_or_create(&labels).inc();
            }
            CallOutcome::Failed(failed) => {
                let code = match failed.status {
                    0 => failed.to_string(),
                    status => status.to_string(),
                };
                let labels = CallLabels::new(&self.upstream, &code);
                self.calls.get_or_create(&labels).inc();
            }
        }
        self.call_duration.observe(took.as_secs_f64());
    }

    /// Records a refresh that was `late` after its due time and `runway` before the value would
    /// have stopped being served. `runway` is `None` for a value that is served forever.
    pub fn refreshed(&self, late: Duration, runway: Option<Duration>) {
        self.lateness.observe(late.as_secs_f64());
        if let Some(runway) = runway {
            self.runway.observe(runway.as_secs_f64());
        }
    }
}

impl UpstreamLabel {
    pub fn of(upstream: &str) -> Self {
        Self {
            upstream: upstream.to_owned(),
        }
    }
}

impl CallLabels {
    fn new(upstream: &str, code: &str) -> Self {
        Self {
            upstream: upstream.to_owned(),
            code: code.to_owned(),
        }
    }
}
