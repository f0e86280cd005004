//! Renders `/metrics`: the node's counters, and gauges of its current state. The gauges are rebuilt
//! for each scrape, so a removed replica, peer or leader leaves no stale series.

use std::{fmt, sync::atomic::AtomicU64};

use holdfast_proto::{ShardId, timeline::FOREVER};
use holdfast_raft::{Peers, Replica, Replicas};
use prometheus_client::{
    encoding::{
        EncodeLabelSet,
        text::{encode_eof, encode_registry},
    },
    metrics::{counter::Counter, family::Family, gauge::Gauge, info::Info},
    registry::{Registry, Unit},
};

use crate::{
    net::{Listeners, resources},
    refresh::Refresher,
    request::Load,
    telemetry::{
        methods::KINDS,
        metrics::{Metrics, ShardLabel, upstream::UpstreamLabel},
    },
};

/// The components that a scrape reads its gauges from.
#[derive(Clone, Copy)]
pub(crate) struct ScrapeSources<'a> {
    pub(crate) replicas: &'a Replicas,
    pub(crate) listeners: &'a Listeners,
    pub(crate) load: &'a Load,
    pub(crate) refresher: &'a Refresher,
    pub(crate) is_ready: bool,
}

type ByShard<N, A> = Family<ShardLabel, Gauge<N, A>>;

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct PeerLabel {
    peer: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ListenerLabel {
    listener: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct KindLabel {
    kind: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct BarrierLabel {
    shard: ShardId,
    scope: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ShardUpstreamLabel {
    shard: ShardId,
    upstream: String,
}

/// The gauges of the replicas.
#[derive(Default)]
struct ReplicaGauges {
    applied_revision: ByShard<i64, std::sync::atomic::AtomicI64>,
    applied_index: ByShard<i64, std::sync::atomic::AtomicI64>,
    lag: ByShard<f64, AtomicU64>,
    is_leader: ByShard<i64, std::sync::atomic::AtomicI64>,
    has_leader: ByShard<i64, std::sync::atomic::AtomicI64>,
    term: ByShard<i64, std::sync::atomic::AtomicI64>,
    clock_skewed: ByShard<i64, std::sync::atomic::AtomicI64>,
    log_time_ahead: ByShard<f64, AtomicU64>,
    proposals_waiting: ByShard<i64, std::sync::atomic::AtomicI64>,
    refresh_overdue: ByShard<i64, std::sync::atomic::AtomicI64>,
    refresh_behind: ByShard<f64, AtomicU64>,
    feature_level: ByShard<i64, std::sync::atomic::AtomicI64>,
    barriers: Family<BarrierLabel, Gauge>,
    breaker: Family<ShardUpstreamLabel, Gauge>,
    paused: Family<ShardUpstreamLabel, Gauge>,
    is_diverged: ByShard<i64, std::sync::atomic::AtomicI64>,
    is_split: ByShard<i64, std::sync::atomic::AtomicI64>,
    memory: ByShard<i64, std::sync::atomic::AtomicI64>,
    memory_entries: ByShard<i64, std::sync::atomic::AtomicI64>,
    memory_evicted: Family<ShardLabel, Counter>,
    memory_hits: Family<ShardLabel, Counter>,
    memory_misses: Family<ShardLabel, Counter>,
    state_disk: ByShard<i64, std::sync::atomic::AtomicI64>,
}

impl Metrics {
    /// Encodes all metrics as text. Blocks to read sizes from the disk, so call it on a blocking
    /// thread.
    pub(crate) fn scrape(&self, sources: ScrapeSources<'_>) -> Result<String, fmt::Error> {
        let mut registry = Registry::with_prefix("holdfast");
        register_node(&mut registry, sources);
        register_connections(&mut registry, sources.listeners);
        register_load(&mut registry, sources.load);
        register_refresh(&mut registry, sources.refresher);
        if let Some(peers) = sources.replicas.peers() {
            register_peers(
                &mut registry,
                &peers,
                sources.replicas.options().disk_bytes_max,
            );
        }
        let gauges = ReplicaGauges::default();
        sources
            .replicas
            .replicas()
            .for_each(|replica| gauges.read(replica, sources.refresher));
        gauges.register(&mut registry);

        let mut text = String::new();
        encode_registry(&mut text, &self.registry)?;
        encode_registry(&mut text, &registry)?;
        encode_eof(&mut text)?;
        Ok(text)
    }
}

fn register_node(registry: &mut Registry, sources: ScrapeSources<'_>) {
    let build = Info::new([("version", env!("CARGO_PKG_VERSION"))]);
    registry.register("build", "Build information", build);
    registry.register(
        "ready",
        "1 if the node is ready to serve reads",
        gauge(i64::from(sources.is_ready)),
    );
}

fn register_connections(registry: &mut Registry, listeners: &Listeners) {
    let open = Family::<ListenerLabel, Gauge>::default();
    let accepted = Family::<ListenerLabel, Counter>::default();
    let refused = Family::<ListenerLabel, Counter>::default();
    let handshake_failures = Family::<ListenerLabel, Counter>::default();
    let expiry = Family::<ListenerLabel, Gauge>::default();
    for connections in [
        &listeners.client,
        &listeners.peer,
        &listeners.admin,
        &listeners.resp,
    ] {
        let label = ListenerLabel {
            listener: connections.listener(),
        };
        open.get_or_create(&label)
            .set(i64::try_from(connections.count()).unwrap_or(i64::MAX));
        accepted
            .get_or_create(&label)
            .inc_by(connections.accepted());
        refused.get_or_create(&label).inc_by(connections.refused());
        handshake_failures
            .get_or_create(&label)
            .inc_by(connections.handshake_failures());
        if let Some(at) = connections.certificate_expires_at() {
            expiry.get_or_create(&label).set(at);
        }
    }
    registry.register("connections", "Open connections by listener", open);
    registry.register(
        "connections_accepted",
        "Connections accepted by listener",
        accepted,
    );
    registry.register(
        "connections_refused",
        "Connections refused because the listener was at capacity",
        refused,
    );
    registry.register(
        "connections_unproven",
        "Connections that ended before their first request because of missing TLS or a rejected certificate",
        handshake_failures,
    );
    registry.register_with_unit(
        "tls_certificate_expiry_timestamp",
        "Unix time at which a listener's certificate or one of its issuers expires",
        Unit::Seconds,
        expiry,
    );
    if let Some(descriptors) = resources::descriptors_open() {
        let descriptors = gauge(signed(descriptors));
        registry.register("descriptors", "Open file descriptors", descriptors);
    }
    registry.register(
        "descriptors_limit",
        "Maximum number of open file descriptors",
        gauge(signed(resources::descriptors_max())),
    );
}

fn register_load(registry: &mut Registry, load: &Load) {
    let in_flight = Family::<KindLabel, Gauge>::default();
    let refused = Family::<KindLabel, Counter>::default();
    let rooms = KINDS.map(|kind| (kind.name(), load.pool(kind)));
    for (kind, room) in rooms.into_iter().chain([("waiting", load.waiting())]) {
        let taken = i64::try_from(room.taken()).unwrap_or(i64::MAX);
        in_flight.get_or_create(&KindLabel { kind }).set(taken);
        refused
            .get_or_create(&KindLabel { kind })
            .inc_by(room.refused());
    }
    for (kind, count) in [
        ("request_bytes", load.request_bytes().refused()),
        ("answer_bytes", load.answers_refused()),
    ] {
        refused.get_or_create(&KindLabel { kind }).inc_by(count);
    }
    registry.register(
        "requests_in_flight",
        "Requests in flight by kind; `waiting` counts requests that wait for more than memory and hold no permit",
        in_flight,
    );
    registry.register(
        "requests_shed",
        "Requests refused because the limit on requests or bytes in flight was reached",
        refused,
    );
    let bytes = |bytes| gauge(i64::try_from(bytes).unwrap_or(i64::MAX));
    registry.register_with_unit(
        "request_in_flight",
        "Bytes of requests in flight",
        Unit::Bytes,
        bytes(load.request_bytes().taken()),
    );
    registry.register_with_unit(
        "answer_in_flight",
        "Bytes of responses that clients have not read yet",
        Unit::Bytes,
        bytes(load.answer_bytes()),
    );
}

fn register_refresh(registry: &mut Registry, refresher: &Refresher) {
    let running = Family::<UpstreamLabel, Gauge>::default();
    let waiting = Family::<UpstreamLabel, Gauge>::default();
    let readers = Family::<UpstreamLabel, Gauge>::default();
    let runway = Family::<UpstreamLabel, Gauge<f64, AtomicU64>>::default();
    let now = refresher.now();
    for backlog in refresher.upstream_backlogs() {
        let label = UpstreamLabel::of(&backlog.upstream);
        let set = |gauges: &Family<UpstreamLabel, Gauge>, count: usize| {
            gauges.get_or_create(&label).set(signed(count as u64));
        };
        set(&running, backlog.flights_running);
        set(&waiting, backlog.flights_waiting);
        set(&readers, backlog.readers_waiting);
        // There is no runway if every value can be refreshed or is served forever.
        if let Some(end) = backlog.first_end.filter(|&end| end != FOREVER) {
            let left = end.saturating_sub(now) as f64 / 1000.0;
            runway.get_or_create(&label).set(left);
        }
    }
    registry.register_with_unit(
        "upstream_runway",
        "Time until the first value that cannot be refreshed stops being served",
        Unit::Seconds,
        runway,
    );
    registry.register("flights_running", "Upstream fetches in flight", running);
    registry.register(
        "flights_waiting",
        "Fetches waiting for an upstream concurrency slot",
        waiting,
    );
    registry.register(
        "flight_readers",
        "Requests waiting for a fetch on this node or the leader",
        readers,
    );
    let dropped = Counter::<u64>::default();
    dropped.inc_by(refresher.marks_dropped());
    registry.register(
        "reads_unmarked",
        "Reads that will not trigger a refresh because the table of recent reads was full",
        dropped,
    );
    let policies = Info::new([("hash", refresher.policy_hash().to_string())]);
    registry.register(
        "policies",
        "Hash of this node's policies; nodes with different hashes apply different policies",
        policies,
    );
}

fn register_peers(registry: &mut Registry, peers: &Peers, disk_bytes_max: u64) {
    let permille = u64::from(peers.disk_used_permille());
    let used = gauge(signed(peers.disk_used_bytes()));
    registry.register_with_unit(
        "disk_used",
        "Disk space used by the state and the Raft log",
        Unit::Bytes,
        used,
    );
    registry.register(
        "disk_used_permille",
        "Disk space used, in thousandths of storage.max_bytes",
        gauge(signed(permille)),
    );
    registry.register_with_unit(
        "disk_limit",
        "storage.max_bytes",
        Unit::Bytes,
        gauge(signed(disk_bytes_max)),
    );
    let offsets = Family::<PeerLabel, Gauge<f64, AtomicU64>>::default();
    for member in peers.members() {
        if let Some(view) = peers.view(0, member.id) {
            // Exact enough: a millisecond in 285,000 years.
            offsets
                .get_or_create(&PeerLabel { peer: member.name })
                .set(peers.clock_offset_ms(&view) as f64 / 1000.0);
        }
    }
    registry.register_with_unit(
        "clock_offset",
        "A peer's wall clock minus this node's",
        Unit::Seconds,
        offsets,
    );
}

impl ReplicaGauges {
    fn read(&self, replica: &Replica, refresher: &Refresher) {
        let shard = ShardLabel {
            shard: replica.shard(),
        };
        let applied = replica.applied();
        self.applied_revision
            .get_or_create(&shard)
            .set(signed(applied.revision));
        self.applied_index
            .get_or_create(&shard)
            .set(signed(applied.index));
        // A replica without contact to a leader has an unknown lag, so omit the series.
        if let Some(lag) = replica.lag() {
            self.lag.get_or_create(&shard).set(lag.as_secs_f64());
        }
        let leader = replica.leader();
        self.is_leader
            .get_or_create(&shard)
            .set(i64::from(leader.is_some_and(|leader| leader.is_self)));
        self.has_leader
            .get_or_create(&shard)
            .set(i64::from(leader.is_some()));
        self.term.get_or_create(&shard).set(signed(replica.term()));
        self.clock_skewed
            .get_or_create(&shard)
            .set(i64::from(replica.clock_is_skewed()));
        self.log_time_ahead
            .get_or_create(&shard)
            .set(replica.log_time_ahead_ms() as f64 / 1000.0);
        self.proposals_waiting
            .get_or_create(&shard)
            .set(signed(replica.proposals_waiting() as u64));
        // Only for shards that this node leads.
        if let Some(backlog) = refresher.due_backlog(replica.shard()) {
            self.refresh_overdue
                .get_or_create(&shard)
                .set(signed(backlog.overdue as u64));
            self.refresh_behind
                .get_or_create(&shard)
                .set(backlog.behind_ms as f64 / 1000.0);
        }
        self.feature_level
            .get_or_create(&shard)
            .set(replica.feature_level().into());
        for upstream in refresher.upstream_names() {
            let record = replica.upstream(&upstream);
            let shard = replica.shard();
            let label = ShardUpstreamLabel { shard, upstream };
            let is_open = record
                .as_ref()
                .is_some_and(|record| record.probe_at_ms != 0);
            self.breaker.get_or_create(&label).set(is_open.into());
            let is_paused = record.is_some_and(|record| record.paused);
            self.paused.get_or_create(&label).set(is_paused.into());
        }
        let barriers = replica.barrier_count();
        for (scope, count) in [
            ("all", barriers.all),
            ("prefix", barriers.prefixes),
            ("tag", barriers.tags),
        ] {
            let shard = replica.shard();
            self.barriers
                .get_or_create(&BarrierLabel { shard, scope })
                .set(signed(count as u64));
        }
        self.is_diverged
            .get_or_create(&shard)
            .set(i64::from(replica.is_diverged()));
        self.is_split
            .get_or_create(&shard)
            .set(i64::from(replica.states_are_split()));
        let memory = replica.memory_use();
        self.memory.get_or_create(&shard).set(signed(memory.bytes));
        self.memory_entries
            .get_or_create(&shard)
            .set(signed(memory.entries));
        self.memory_evicted
            .get_or_create(&shard)
            .inc_by(memory.evicted);
        self.memory_hits.get_or_create(&shard).inc_by(memory.hits);
        self.memory_misses
            .get_or_create(&shard)
            .inc_by(memory.misses);
        match replica.disk_bytes() {
            Ok(bytes) => _ = self.state_disk.get_or_create(&shard).set(signed(bytes)),
            Err(error) => {
                tracing::warn!(%error, shard = replica.shard(), "failed to measure the size of the state on disk")
            }
        }
    }

    fn register(self, registry: &mut Registry) {
        registry.register(
            "applied_revision",
            "Revision that this replica has applied",
            self.applied_revision,
        );
        registry.register(
            "applied_index",
            "Index of the log entry that this replica has applied",
            self.applied_index,
        );
        registry.register_with_unit(
            "replica_lag",
            "Upper bound on this replica's lag behind the leader",
            Unit::Seconds,
            self.lag,
        );
        registry.register(
            "is_leader",
            "1 if this node leads the shard",
            self.is_leader,
        );
        registry.register(
            "has_leader",
            "1 if this node knows a leader for the shard",
            self.has_leader,
        );
        registry.register("term", "Current Raft term of the shard", self.term);
        registry.register(
            "clock_is_skewed",
            "1 if this leader's clock differs too much from the voters' clocks",
            self.clock_skewed,
        );
        registry.register_with_unit(
            "log_time_ahead",
            "How far log time is ahead of the voters' clocks",
            Unit::Seconds,
            self.log_time_ahead,
        );
        registry.register(
            "proposals_waiting",
            "Writes waiting to be appended to the Raft log",
            self.proposals_waiting,
        );
        registry.register(
            "refresh_overdue",
            "Keys that were overdue when this node became leader and are still waiting for a refresh",
            self.refresh_overdue,
        );
        registry.register_with_unit(
            "refresh_behind",
            "How far the scan for due refreshes is behind schedule",
            Unit::Seconds,
            self.refresh_behind,
        );
        registry.register(
            "feature_level",
            "Highest feature level that every member of the shard supports; nothing newer is written",
            self.feature_level,
        );
        registry.register(
            "upstream_breaker_open",
            "1 while the upstream's circuit breaker is open",
            self.breaker,
        );
        registry.register(
            "upstream_paused",
            "1 while the upstream is paused by an operator",
            self.paused,
        );
        registry.register(
            "barriers",
            "Bulk invalidations and deletes still in progress; each lasts at most ten minutes",
            self.barriers,
        );
        registry.register(
            "state_is_diverged",
            "1 if this replica's state differs from the majority's and is waiting for a copy from the leader",
            self.is_diverged,
        );
        registry.register(
            "states_are_split",
            "1 if this leader finds no majority with the same state",
            self.is_split,
        );
        registry.register_with_unit(
            "memory",
            "Size of the entries in memory",
            Unit::Bytes,
            self.memory,
        );
        registry.register("memory_entries", "Entries in memory", self.memory_entries);
        registry.register(
            "memory_evicted",
            "Entries evicted from memory, still on disk",
            self.memory_evicted,
        );
        registry.register(
            "memory_hits",
            "Reads of a stored entry served from memory",
            self.memory_hits,
        );
        registry.register(
            "memory_misses",
            "Reads of a stored entry served from disk",
            self.memory_misses,
        );
        registry.register_with_unit(
            "state_disk",
            "Size of the shard's state on disk",
            Unit::Bytes,
            self.state_disk,
        );
    }
}

fn gauge(value: i64) -> Gauge {
    let gauge = Gauge::default();
    gauge.set(value);
    gauge
}

fn signed(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}
