//! A node's counters and histograms for `/metrics`, with one method per event.
//!
//! Every label has a bounded set of values and never holds a key, a value or a credential.
//! Recording waits at most for another thread's update. Each node has its own registry, because
//! many nodes share a test process.

mod budgets;
mod counter;
mod durations;
mod eviction;
mod failover;
mod placement;
pub mod protection;
pub mod proxy;
mod tallies;
mod unprotected;
mod unstorable;
pub mod upstream;
pub mod usage;

use std::{sync::OnceLock, time::Duration};

use holdfast_error::Code;
use holdfast_proto::ShardId;
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{
        counter::Counter,
        family::{Family, MetricConstructor},
        gauge::Gauge,
        histogram::Histogram,
    },
    registry::{Metric, Registry, Unit},
};

use self::{
    budgets::ExhaustedBudgets, counter::FrequentCounter, durations::DurationHistogram,
    eviction::EvictionFamilies, failover::FailoverFamilies, placement::PlacementFamilies,
    proxy::ProxyFamilies, unstorable::UnstorableResults, upstream::UpstreamFamilies,
    usage::UsageHistories,
};
pub use self::{budgets::ProxyBudget, tallies::Tally, upstream::UpstreamMetrics};
use crate::methods::Method;

/// The content type of a scrape response.
pub const CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// The outcomes of a configuration reload.
const RELOADS: [&str; 2] = ["taken", "refused"];

/// The states of a successful Get whose series are created at startup.
const SERVED_STATES: [&str; 4] = ["FRESH", "STALE", "STALE_ON_ERROR", "MISS"];
/// What a read can wait for if memory alone cannot serve it.
const WAITS: [&str; 6] = [
    "token",
    "read_index",
    "miss",
    "soft_timeout",
    "forwarded",
    "lease",
];
/// The outcomes of committing a fetched value.
const COMMITS: [&str; 6] = [
    "stored",
    "revalidated",
    "negative",
    "fenced",
    "failed",
    "unstored",
];

/// The outcomes of leases. `held` counts readers that found one already taken.
const LEASES: [&str; 7] = [
    "won",
    "held",
    "renewed",
    "completed",
    "lost",
    "abandoned",
    "failed",
];

/// Buckets from a memory lookup to the longest deadline.
const REQUEST_SECONDS: [f64; 16] = [
    0.000_05, 0.000_1, 0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5,
    1.0, 2.5, 5.0,
];
/// Buckets from a volatile write cache to a stalled disk.
const SYNC_SECONDS: [f64; 13] = [
    0.000_1, 0.000_25, 0.000_5, 0.001, 0.002, 0.004, 0.008, 0.016, 0.032, 0.064, 0.128, 0.512, 2.0,
];
/// Buckets from a nearby upstream to the longest fetch timeout.
const UPSTREAM_SECONDS: [f64; 13] = [
    0.001, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 30.0, 300.0,
];

/// Buckets from just due to an hour overdue.
const LATENESS_SECONDS: [f64; 11] = [
    0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 60.0, 600.0, 3_600.0,
];
/// Buckets from a second to a month.
const RUNWAY_SECONDS: [f64; 10] = [
    1.0,
    10.0,
    60.0,
    300.0,
    900.0,
    3_600.0,
    21_600.0,
    86_400.0,
    604_800.0,
    2_592_000.0,
];

/// The methods and states of most requests. A failure has none of these states.
const FREQUENT_OUTCOMES: [(&str, &str); 7] = [
    ("Get", "FRESH"),
    ("Get", "MISS"),
    ("BatchGet", ""),
    ("Set", ""),
    ("Get", "STALE"),
    ("Get", "STALE_ON_ERROR"),
    ("Get", "NEGATIVE"),
];

#[derive(Debug)]
pub struct Metrics {
    pub registry: Registry,
    requests: Family<RequestLabels, FrequentCounter>,
    request_duration: Family<DurationLabels, DurationHistogram>,
    /// The series of [`FREQUENT_OUTCOMES`]. A family hashes the labels under a lock for each lookup.
    frequent: [OnceLock<(FrequentCounter, DurationHistogram)>; FREQUENT_OUTCOMES.len()],
    reads_waited: Family<WhyLabel, Counter>,
    upstreams: UpstreamFamilies,
    usage: UsageHistories,
    commits: Family<OutcomeLabel, Counter>,
    leases: Family<OutcomeLabel, Counter>,
    unstorable: UnstorableResults,
    budgets: ExhaustedBudgets,
    evictions: EvictionFamilies,
    failover: FailoverFamilies,
    placement: PlacementFamilies,
    proxies: ProxyFamilies,
    stale_served: DurationHistogram,
    pub reads_routed: FrequentCounter,
    pub routed_calls: FrequentCounter,
    pub log_written: Counter,
    pub log_sync_duration: Histogram,
    pub tasks_panicked: Family<TaskLabel, Counter>,
    pub leader_changes: Family<ShardLabel, Counter>,
    pub snapshots_sent: Family<ShardLabel, Counter>,
    pub snapshot_bytes_sent: Family<ShardLabel, Counter>,
    pub snapshots_installed: Family<ShardLabel, Counter>,
    pub snapshot_bytes_installed: Family<ShardLabel, Counter>,
    config_reloads: Family<OutcomeLabel, Counter>,
    config_reload_failed: Gauge,
    insecure: Gauge,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RequestLabels {
    method: &'static str,
    state: &'static str,
    code: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct DurationLabels {
    method: &'static str,
    state: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct WhyLabel {
    why: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct OutcomeLabel {
    outcome: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct TaskLabel {
    pub task: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct ShardLabel {
    pub shard: ShardId,
}

/// Registers each metric as it is created.
pub struct Registrar(pub Registry);

/// Makes the histograms of a family.
#[derive(Debug, Clone)]
struct Buckets(&'static [f64]);

impl Metrics {
    pub fn new() -> Self {
        let mut add = Registrar(Registry::with_prefix("holdfast"));
        add.0.register(
            "log_lines_dropped",
            "Log lines that this process dropped because standard error did not accept them in time",
            crate::stderr::dropped_lines(),
        );
        let reload_failed_help = "1 if the last configuration reload failed and the previous configuration is still in effect";
        // A scrape lists the metrics in this order.
        Self {
            upstreams: UpstreamFamilies::register(&mut add),
            usage: UsageHistories::default(),
            requests: add.plain(
                "requests",
                "Requests by method, response state and gRPC code",
            ),
            request_duration: add.seconds(
                "request_duration",
                "Request latency by response state",
                Family::new_with_constructor(|| DurationHistogram::new(&REQUEST_SECONDS)),
            ),
            frequent: Default::default(),
            reads_waited: add.plain(
                "reads_waited",
                "Reads that could not be served from memory alone, by what they waited for",
            ),
            reads_routed: add.plain(
                "reads_routed",
                "Keys that were read from another node, because this one does not hold their shard",
            ),
            routed_calls: add.plain(
                "routed_calls",
                "Calls that carried routed reads to a holder; concurrent reads share one",
            ),
            commits: add.plain("commits", "Fetched values by commit outcome"),
            leases: add.plain(
                "leases",
                "Leases by outcome; held means that a reader found the lease already taken",
            ),
            unstorable: UnstorableResults::register(&mut add),
            budgets: ExhaustedBudgets::register(&mut add),
            evictions: EvictionFamilies::register(&mut add),
            failover: FailoverFamilies::register(&mut add),
            placement: PlacementFamilies::register(&mut add),
            proxies: ProxyFamilies::register(&mut add),
            stale_served: add.seconds(
                "stale_served",
                "Time past the end of its TTL at which a stale value was served",
                DurationHistogram::new(&RUNWAY_SECONDS),
            ),
            log_written: add.bytes("log_written", "Bytes written to the Raft log"),
            log_sync_duration: add.seconds(
                "log_sync_duration",
                "Duration of one Raft log sync, which may cover many writes",
                Buckets(&SYNC_SECONDS).new_metric(),
            ),
            leader_changes: add.plain("leader_changes", "Leader changes seen by this node"),
            tasks_panicked: add.plain(
                "tasks_panicked",
                "Background tasks that panicked; any panic is a bug and should be reported",
            ),
            snapshots_sent: add.plain("snapshots_sent", "Snapshots sent to followers"),
            snapshots_installed: add
                .plain("snapshots_installed", "Snapshots installed from a leader"),
            snapshot_bytes_sent: add.bytes("snapshot_sent", "Bytes of snapshots sent to followers"),
            snapshot_bytes_installed: add.bytes(
                "snapshot_installed",
                "Bytes of snapshots installed from a leader",
            ),
            config_reloads: add.plain("config_reloads", "Configuration reloads by outcome"),
            config_reload_failed: add.plain("config_reload_failed", reload_failed_help),
            insecure: add.plain(
                "insecure",
                "1 if a non-loopback listener is open without TLS and authentication",
            ),
            registry: add.0,
        }
    }

    /// Creates the known series at 0, so that alerts see the first event as an increase.
    pub fn begin<'a>(&self, shards: ShardId, upstreams: impl IntoIterator<Item = &'a str>) {
        for method in Method::all() {
            let states: &[&'static str] = if method.name == "Get" {
                &SERVED_STATES
            } else {
                &[""]
            };
            for &state in states {
                self.requests(method, state, Code::Ok, Duration::ZERO, 0);
            }
        }
        for why in WAITS {
            self.reads_waited(why, 0);
        }
        for (family, outcomes) in [
            (&self.commits, &COMMITS[..]),
            (&self.leases, &LEASES[..]),
            (&self.config_reloads, &RELOADS[..]),
        ] {
            for &outcome in outcomes {
                family.get_or_create(&OutcomeLabel { outcome }).inc_by(0);
            }
        }
        self.init_evictions();
        self.init_failover(shards);
        self.init_placement(shards);
        self.init_upstreams(upstreams);
        for shard in 0..shards {
            let snapshots = [
                &self.snapshots_sent,
                &self.snapshot_bytes_sent,
                &self.snapshots_installed,
                &self.snapshot_bytes_installed,
            ];
            for counter in snapshots.into_iter().chain([&self.leader_changes]) {
                counter.get_or_create(&ShardLabel { shard }).inc_by(0);
            }
        }
    }

    pub fn init_upstreams<'a>(&self, upstreams: impl IntoIterator<Item = &'a str>) {
        upstreams
            .into_iter()
            .for_each(|upstream| drop(self.upstream_reads(upstream)));
    }

    /// Returns the series of one upstream.
    pub fn upstream(&self, upstream: &str) -> UpstreamMetrics {
        self.upstreams.of(upstream)
    }

    /// Records `count` requests with the same outcome and duration. `state` is the response's state, or
    /// empty if it has none. A failed request counts as `ERROR`.
    pub fn requests(
        &self,
        method: &Method,
        state: &'static str,
        code: Code,
        took: Duration,
        count: u64,
    ) {
        let (method, state) = match code {
            Code::Ok => (method.name, state),
            _ => (method.name, "ERROR"),
        };
        let find = || {
            let labels = RequestLabels {
                method,
                state,
                code: code.name(),
            };
            let requests = self.requests.get_or_create_owned(&labels);
            let labels = DurationLabels { method, state };
            (requests, self.request_duration.get_or_create_owned(&labels))
        };
        let frequent = FREQUENT_OUTCOMES
            .iter()
            .position(|outcome| *outcome == (method, state));
        let (requests, durations) = match frequent {
            Some(index) => self.frequent[index].get_or_init(find),
            None => &find(),
        };
        requests.inc_by(count);
        durations.observe(took, count);
    }

    /// Records whether a non-loopback listener is open without TLS and authentication.
    pub fn insecure(&self, is_insecure: bool) {
        self.insecure.set(i64::from(is_insecure));
    }

    /// Counts a read that waited. `why` is one of `WAITS`.
    pub fn read_waited(&self, why: &'static str) {
        self.reads_waited(why, 1);
    }

    pub fn reads_waited(&self, why: &'static str, count: u64) {
        self.reads_waited
            .get_or_create(&WhyLabel { why })
            .inc_by(count);
    }

    /// Counts the commit of a fetched value. `outcome` is one of `COMMITS`.
    pub fn commit(&self, outcome: &'static str) {
        self.commits.get_or_create(&OutcomeLabel { outcome }).inc();
    }

    /// Returns the number of values that this node has fetched, as a leader or in failover mode.
    pub fn values_fetched(&self) -> u64 {
        let committed = |outcome| self.commits.get_or_create(&OutcomeLabel { outcome }).get();
        COMMITS.into_iter().map(committed).sum::<u64>() + self.failover.values_fetched()
    }

    /// Counts a lease event. `outcome` is one of `LEASES`.
    pub fn lease(&self, outcome: &'static str) {
        self.leases.get_or_create(&OutcomeLabel { outcome }).inc();
    }

    /// Records how long after its TTL a stale value was served.
    pub fn served_stale(&self, past: Duration) {
        self.stale_served.observe(past, 1);
    }

    /// Counts a reload, which was applied if `taken` is true.
    pub fn config_reloaded(&self, taken: bool) {
        let outcome = RELOADS[usize::from(!taken)];
        self.config_reloads
            .get_or_create(&OutcomeLabel { outcome })
            .inc();
        self.config_reload_failed.set(i64::from(!taken));
    }

    pub fn requests_counted(&self, method: &'static str, state: &'static str, code: Code) -> u64 {
        self.requests
            .get_or_create(&RequestLabels {
                method,
                state,
                code: code.name(),
            })
            .get()
    }
}

impl Default for Metrics {
    fn default() -> Self {
        Self::new()
    }
}

impl Registrar {
    pub fn plain<M: Metric + Clone + Default>(&mut self, name: &str, help: &str) -> M {
        let metric = M::default();
        self.0.register(name, help, metric.clone());
        metric
    }

    pub fn bytes<M: Metric + Clone + Default>(&mut self, name: &str, help: &str) -> M {
        self.with_unit(name, help, Unit::Bytes, M::default())
    }

    pub fn seconds<M: Metric + Clone>(&mut self, name: &str, help: &str, metric: M) -> M {
        self.with_unit(name, help, Unit::Seconds, metric)
    }

    fn with_unit<M: Metric + Clone>(&mut self, name: &str, help: &str, unit: Unit, metric: M) -> M {
        self.0.register_with_unit(name, help, unit, metric.clone());
        metric
    }
}

impl MetricConstructor<Histogram> for Buckets {
    fn new_metric(&self) -> Histogram {
        Histogram::new(self.0.iter().copied())
    }
}

#[cfg(test)]
mod tests {
    use holdfast_proto::v1::FailureClass;
    use holdfast_upstream::FetchFailed;

    use super::{upstream::CallOutcome, *};

    fn status(status: u32) -> FetchFailed {
        FetchFailed {
            class: FailureClass::Status,
            status,
            retry_after: None,
        }
    }

    fn text(metrics: &Metrics) -> String {
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &metrics.registry).unwrap();
        text
    }

    #[test]
    fn requests_are_counted_by_method_state_and_code() {
        let metrics = Metrics::new();
        let get = Method::of("/holdfast.v1.CacheService/Get");
        metrics.requests(get, "FRESH", Code::Ok, Duration::from_micros(80), 1);
        metrics.requests(get, "FRESH", Code::Ok, Duration::from_micros(80), 1);
        metrics.requests(get, "MISS", Code::Ok, Duration::from_millis(80), 1);
        metrics.requests(get, "", Code::Unavailable, Duration::ZERO, 1);
        let watch = Method::of("/grpc.health.v1.Health/Watch");
        metrics.requests(watch, "", Code::Ok, Duration::ZERO, 1);
        let text = text(&metrics);
        for line in [
            r#"holdfast_requests_total{method="Get",state="FRESH",code="OK"} 2"#,
            r#"holdfast_requests_total{method="Get",state="ERROR",code="UNAVAILABLE"} 1"#,
            r#"holdfast_request_duration_seconds_count{method="Get",state="FRESH"} 2"#,
            r#"holdfast_request_duration_seconds_count{method="Get",state="MISS"} 1"#,
            r#"holdfast_requests_total{method="health",state="",code="OK"} 1"#,
        ] {
            assert!(text.contains(line), "{line} is not in\n{text}");
        }
    }

    #[test]
    fn counters_start_at_zero() {
        let metrics = Metrics::new();
        metrics.begin(2, ["profiles"]);
        let text = text(&metrics);
        for line in [
            r#"holdfast_requests_total{method="Get",state="STALE_ON_ERROR",code="OK"} 0"#,
            r#"holdfast_requests_total{method="Set",state="",code="OK"} 0"#,
            r#"holdfast_reads_waited_total{why="miss"} 0"#,
            r#"holdfast_flights_joined_total{upstream="profiles"} 0"#,
            r#"holdfast_upstream_calls_total{upstream="profiles",code="200"} 0"#,
            r#"holdfast_leader_changes_total{shard="1"} 0"#,
            r#"holdfast_snapshots_sent_total{shard="0"} 0"#,
            r#"holdfast_snapshot_installed_bytes_total{shard="1"} 0"#,
        ] {
            assert!(text.contains(line), "{line} is not in\n{text}");
        }
        let counters = text.lines().filter(|line| line.ends_with(" counter"));
        for name in counters.filter_map(|line| line.split(' ').nth(2)) {
            assert!(
                text.lines()
                    .any(|line| line.starts_with(&format!("{name}_total"))),
                "{name} has no series"
            );
        }
    }

    #[test]
    fn no_client_can_make_new_labels() {
        let metrics = Metrics::new();
        for i in 0..100 {
            let made_up = Method::of(&format!("/made.up/Method{i}"));
            metrics.requests(made_up, "", Code::Unimplemented, Duration::ZERO, 1);
        }
        let text = text(&metrics);
        let line =
            r#"holdfast_requests_total{method="other",state="ERROR",code="UNIMPLEMENTED"} 100"#;
        assert!(text.contains(line), "{line} is not in\n{text}");
    }

    #[test]
    fn names_carry_their_units() {
        let metrics = Metrics::new();
        metrics.log_sync_duration.observe(0.003);
        let shard = ShardLabel { shard: 2 };
        metrics
            .snapshot_bytes_sent
            .get_or_create(&shard)
            .inc_by(4096);
        let profiles = metrics.upstream("profiles");
        let failed = [FailureClass::Connect.into(), status(503)];
        profiles.called(CallOutcome::Value, Duration::from_millis(20));
        for failed in &failed {
            profiles.called(CallOutcome::Failed(failed), Duration::from_millis(20));
        }
        let text = text(&metrics);
        assert!(
            text.contains("holdfast_log_sync_duration_seconds_count 1"),
            "{text}"
        );
        assert!(
            text.contains(r#"holdfast_snapshot_sent_bytes_total{shard="2"} 4096"#),
            "{text}"
        );
        for code in ["200", "connect", "503"] {
            let calls =
                format!(r#"holdfast_upstream_calls_total{{upstream="profiles",code="{code}"}} 1"#);
            assert!(text.contains(&calls), "{calls} is not in\n{text}");
        }
    }
}
