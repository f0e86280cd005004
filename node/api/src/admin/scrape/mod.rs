//! Renders `/metrics`: the node's counters, and gauges of its current state. The gauges are rebuilt
//! for each scrape, so a removed replica, peer or leader leaves no stale series.

pub(crate) mod memory;

use std::{collections::HashSet, fmt, sync::atomic::AtomicU64};

use holdfast_cache::tracking::Tracker;
use holdfast_eviction::evictor;
use holdfast_fetch::Refresher;
use holdfast_net::{Listeners, resources};
use holdfast_proto::{ShardId, timeline::FOREVER};
use holdfast_raft::{Peers, Replica, Replicas, Route};
use holdfast_request::Load;
use holdfast_telemetry::{
    methods::KINDS,
    metrics::{Metrics, Registrar, ShardLabel, upstream::UpstreamLabel},
};
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family, gauge::Gauge, info::Info},
    registry::Registry,
};

use super::MetricsFormat;

/// The components that a scrape reads its gauges from.
#[derive(Clone, Copy)]
pub(crate) struct ScrapeSources<'a> {
    pub(crate) replicas: &'a Replicas,
    pub(crate) listeners: &'a Listeners,
    pub(crate) load: &'a Load,
    pub(crate) refresher: &'a Refresher,
    pub(crate) tracker: &'a Tracker,
    pub(crate) is_ready: bool,
}

type ByShard = Family<ShardLabel, Gauge>;
type Seconds<L> = Family<L, Gauge<f64, AtomicU64>>;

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
struct PolicyLabel {
    policy: String,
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
struct ReplicaGauges {
    applied_revision: ByShard,
    applied_index: ByShard,
    lag: Seconds<ShardLabel>,
    is_leader: ByShard,
    has_leader: ByShard,
    term: ByShard,
    clock_skewed: ByShard,
    log_time_ahead: Seconds<ShardLabel>,
    proposals_waiting: ByShard,
    refresh_overdue: ByShard,
    refresh_behind: Seconds<ShardLabel>,
    feature_level: ByShard,
    barriers: Family<BarrierLabel, Gauge>,
    breaker: Family<ShardUpstreamLabel, Gauge>,
    paused: Family<ShardUpstreamLabel, Gauge>,
    is_diverged: ByShard,
    is_split: ByShard,
    memory: ByShard,
    memory_entries: ByShard,
    memory_evicted: Family<ShardLabel, Counter>,
    memory_hits: Family<ShardLabel, Counter>,
    memory_misses: Family<ShardLabel, Counter>,
    state_disk: ByShard,
    evictions_applied: Family<ShardLabel, Counter>,
}

/// Encodes all metrics as text. Blocks to read sizes from the disk, so call it on a blocking
/// thread.
pub(crate) fn render(
    metrics: &Metrics,
    sources: ScrapeSources<'_>,
    format: MetricsFormat,
) -> Result<String, fmt::Error> {
    let mut add = Registrar(Registry::with_prefix("holdfast"));
    register_node(&mut add, sources.is_ready);
    register_voters(&mut add, sources.replicas);
    register_connections(&mut add, sources.listeners);
    register_load(&mut add, sources.load);
    memory::register(&mut add, sources);
    register_refresh(&mut add, sources.refresher);
    metrics.register_upstream_reads(&mut add);
    if let Some(peers) = sources.replicas.peers() {
        register_peers(&mut add, &peers, sources.replicas.disk_quota());
    }
    register_capacity(&mut add, sources.replicas, sources.refresher);
    register_placement(&mut add, sources.replicas);
    register_conditions(&mut add, sources.replicas, sources.refresher);
    let gauges = ReplicaGauges::register(&mut add);
    for route in sources.replicas.routes() {
        match route.local() {
            Some(replica) => gauges.read(&replica, sources.refresher),
            None => gauges.read_remote(route),
        }
    }

    format.encode(&[&metrics.registry, &add.0])
}

fn register_node(add: &mut Registrar, is_ready: bool) {
    let build = Info::new([("version", env!("CARGO_PKG_VERSION"))]);
    add.0.register("build", "Build information", build);
    let ready: Gauge = add.plain("ready", "1 if the node is ready to serve reads");
    ready.set(is_ready.into());
}

/// Registers the membership of shard 0, which every node holds.
fn register_voters(add: &mut Registrar, replicas: &Replicas) {
    let expected: Gauge = add.plain("voters_expected", "cluster.expect");
    expected.set(replicas.expected_voters().into());
    let has_rival: Gauge = add.plain(
        "rival_successor",
        "1 while the node is in contact with a second cluster recovered from the same cluster",
    );
    has_rival.set(replicas.has_rival_successor().into());
    let foreign: Gauge = add.plain(
        "foreign_clusters",
        "Other clusters that run at an address of this one, or that list this node's address",
    );
    foreign.set(signed(replicas.foreign_clusters()));
    let is_voter: Gauge = add.plain("is_voter", "1 if this node votes, 0 for a learner");
    if let Some(first) = replicas.replica(0) {
        let voters = first.settled_voters();
        is_voter.set(voters.contains(&first.node_id()).into());
        let count: Gauge = add.plain("voters", "Voters in the cluster, running or not");
        count.set(signed(voters.len()));
    }
}

fn register_placement(add: &mut Registrar, replicas: &Replicas) {
    let mut set = |name: &str, help: &str, count: usize| {
        add.plain::<Gauge>(name, help).set(signed(count));
    };
    let (held, routes) = (replicas.held(), replicas.routes());
    set(
        "replicas_held",
        "Replicas on this node, including arriving ones",
        held.len(),
    );
    set(
        "replicas_arriving",
        "Replicas that a move is bringing to this node, and that do not serve yet",
        held.iter().filter(|it| it.is_arriving()).count(),
    );
    set(
        "shards_unreachable",
        "Shards that this node cannot read, because it neither serves them nor reaches a holder",
        routes.iter().filter(|it| !it.is_reachable()).count(),
    );
    set(
        "shards_leaderless",
        "Shards for which this node knows no leader",
        routes.iter().filter(|it| it.leader().is_none()).count(),
    );
}

fn register_connections(add: &mut Registrar, listeners: &Listeners) {
    let open: Family<ListenerLabel, Gauge> =
        add.plain("connections", "Open connections by listener");
    let accepted: Family<ListenerLabel, Counter> =
        add.plain("connections_accepted", "Connections accepted by listener");
    let refused: Family<ListenerLabel, Counter> = add.plain(
        "connections_refused",
        "Connections refused because the listener was at capacity",
    );
    let unproven: Family<ListenerLabel, Counter> = add.plain(
        "connections_unproven",
        "Connections that ended before their first request because of missing TLS or a rejected certificate",
    );
    let expiry = add.seconds(
        "tls_certificate_expiry_timestamp",
        "Unix time at which a listener's certificate or one of its issuers expires",
        Family::<ListenerLabel, Gauge>::default(),
    );
    let lifetime = add.seconds(
        "tls_certificate_lifetime",
        "Length of the validity period of the certificate in a listener's chain that expires first",
        Family::<ListenerLabel, Gauge>::default(),
    );
    for connections in [
        &listeners.client,
        &listeners.peer,
        &listeners.admin,
        &listeners.resp,
        &listeners.proxy,
    ] {
        let label = ListenerLabel {
            listener: connections.listener(),
        };
        open.get_or_create(&label).set(signed(connections.count()));
        accepted
            .get_or_create(&label)
            .inc_by(connections.accepted());
        refused.get_or_create(&label).inc_by(connections.refused());
        unproven
            .get_or_create(&label)
            .inc_by(connections.handshake_failures());
        if let Some((at, seconds)) = connections.certificate_expiry() {
            expiry.get_or_create(&label).set(at);
            lifetime.get_or_create(&label).set(signed(seconds));
        }
    }
    if let Some(count) = resources::descriptors_open() {
        let descriptors: Gauge = add.plain("descriptors", "Open file descriptors");
        descriptors.set(signed(count));
    }
    let limit: Gauge = add.plain(
        "descriptors_limit",
        "Maximum number of open file descriptors",
    );
    limit.set(signed(resources::descriptors_max()));
}

fn register_load(add: &mut Registrar, load: &Load) {
    let in_flight: Family<KindLabel, Gauge> = add.plain(
        "requests_in_flight",
        "Requests in flight by kind; `waiting` counts requests that wait for more than memory and hold no permit",
    );
    let refused: Family<KindLabel, Counter> = add.plain(
        "requests_shed",
        "Requests refused because the limit on requests or bytes in flight was reached",
    );
    let rooms = KINDS.map(|kind| (kind.name(), load.pool(kind)));
    for (kind, room) in rooms.into_iter().chain([("waiting", load.waiting())]) {
        let label = KindLabel { kind };
        in_flight.get_or_create(&label).set(signed(room.taken()));
        refused.get_or_create(&label).inc_by(room.refused());
    }
    for (kind, count) in [
        ("request_bytes", load.request_bytes().refused()),
        ("answer_bytes", load.answers_refused()),
    ] {
        refused.get_or_create(&KindLabel { kind }).inc_by(count);
    }
    let requests: Gauge = add.bytes("request_in_flight", "Bytes of requests in flight");
    requests.set(signed(load.request_bytes_used()));
    let answers: Gauge = add.bytes(
        "answer_in_flight",
        "Bytes of responses that clients have not read yet",
    );
    answers.set(signed(load.answer_bytes()));
}

fn register_refresh(add: &mut Registrar, refresher: &Refresher) {
    let runway = add.seconds(
        "upstream_runway",
        "Time until the first value that cannot be refreshed stops being served",
        Seconds::<UpstreamLabel>::default(),
    );
    let running = add.plain("flights_running", "Upstream fetches in flight");
    let waiting = add.plain(
        "flights_waiting",
        "Fetches waiting for an upstream concurrency slot",
    );
    let readers = add.plain(
        "flight_readers",
        "Requests waiting for a fetch on this node or the leader",
    );
    let now = refresher.context().now();
    for backlog in refresher.stats().backlogs() {
        let label = UpstreamLabel::of(&backlog.upstream);
        let set = |gauges: &Family<UpstreamLabel, Gauge>, count: usize| {
            gauges.get_or_create(&label).set(signed(count));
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
    let dropped: Counter = add.plain(
        "reads_unmarked",
        "Reads that will not trigger a refresh because the table of recent reads was full",
    );
    dropped.inc_by(refresher.access_times().dropped());
    let hash = refresher.context().current_rules().hash();
    let policies = Info::new([("hash", hash.to_string())]);
    add.0.register(
        "policies",
        "Hash of this node's policies; nodes with different hashes apply different policies",
        policies,
    );
}

/// Registers the inputs of the alerts that no other metric implies.
fn register_conditions(add: &mut Registrar, replicas: &Replicas, refresher: &Refresher) {
    let joining: Gauge = add.plain(
        "joining",
        "1 while this new member's first copy of the data advances",
    );
    joining.set(replicas.is_joining().into());
    let stuck: ByShard = add.plain(
        "replica_is_stuck",
        "1 if this replica hears a leader and cannot catch up with it",
    );
    for shard in replicas.held().iter().map(|replica| replica.shard()) {
        let is_stuck = replicas.why_stuck(shard).is_some();
        stuck
            .get_or_create(&ShardLabel { shard })
            .set(is_stuck.into());
    }
    let failing = add.plain(
        "upstream_failing",
        "1 if half of this node's recent calls failed or, without recent calls, its last one did",
    );
    let no_store = add.plain(
        "upstream_forbids_storing",
        "1 if the origin's no-store cancels a configured stale_if_error",
    );
    let unnotified = add.plain(
        "upstream_notifications_lost",
        "1 if the upstream's change notifications cannot reach this node",
    );
    for health in refresher.stats().health() {
        let label = UpstreamLabel::of(&health.name);
        let set = |gauges: &Family<UpstreamLabel, Gauge>, holds: bool| {
            gauges.get_or_create(&label).set(holds.into());
        };
        set(&failing, health.is_failing);
        set(&no_store, health.unprotected_policy.is_some());
        set(&unnotified, health.notification_problem.is_some());
    }
}

fn register_peers(add: &mut Registrar, peers: &Peers, disk_bytes_max: u64) {
    let used: Gauge = add.bytes("disk_used", "Disk space used by the state and the Raft log");
    used.set(signed(peers.disk_used_bytes()));
    let permille: Gauge = add.plain(
        "disk_used_permille",
        "Disk space used, in thousandths of storage.max_bytes",
    );
    permille.set(signed(peers.disk_used_permille()));
    let is_full: Gauge = add.plain(
        "file_system_is_full",
        "1 if the file system has no space left for values, whoever filled it",
    );
    is_full.set(peers.file_system_is_full().into());
    let limit: Gauge = add.bytes("disk_limit", "storage.max_bytes");
    limit.set(signed(disk_bytes_max));
    let offsets = add.seconds(
        "clock_offset",
        "A peer's wall clock minus this node's",
        Seconds::<PeerLabel>::default(),
    );
    for member in peers.members() {
        if let Some(view) = peers.view(0, member.id) {
            // Exact enough: a millisecond in 285,000 years.
            offsets
                .get_or_create(&PeerLabel { peer: member.name })
                .set(peers.clock_offset_ms(&view) as f64 / 1000.0);
        }
    }
}

/// Registers the logical sizes that eviction compares with their limits. A size that is still being
/// counted has no series, because a partial sum would look like free space.
fn register_capacity(add: &mut Registrar, replicas: &Replicas, refresher: &Refresher) {
    let stored: ByShard = add.bytes(
        "stored",
        "Logical size of the shard's entries: keys, values and 64 bytes each",
    );
    let policy_stored: Family<PolicyLabel, Gauge> = add.bytes(
        "policy_stored",
        "Logical size of the entries of a policy that has max_bytes, over all shards",
    );
    let policy_limit: Family<PolicyLabel, Gauge> =
        add.bytes("policy_limit", "The policy's max_bytes");
    let policy_refuses: Family<PolicyLabel, Gauge> = add.plain(
        "policy_refuses_writes",
        "1 if this node refused a write at the policy's max_bytes, and the policy has been full since",
    );
    for replica in replicas.held().iter() {
        if let Some(usage) = replica.usage() {
            let shard = replica.shard();
            stored
                .get_or_create(&ShardLabel { shard })
                .set(signed(usage.total_bytes));
        }
    }
    if let Some(bytes) = evictor::disk_capacity(replicas) {
        let capacity: Gauge = add.bytes(
            "capacity",
            "Logical size of the entries of this node's replicas at which eviction starts",
        );
        capacity.set(signed(bytes));
    }
    let rules = refresher.context().current_rules();
    let usage = evictor::policy_usage(replicas, &rules);
    // A policy from the command line may shadow one with the same pattern.
    let mut patterns = HashSet::new();
    for (class, (policy, quota)) in rules
        .policies()
        .zip(rules.policy_set().quotas())
        .enumerate()
    {
        let is_shadowed = !patterns.insert(policy.pattern.as_str());
        let Some(max_bytes) = quota.filter(|_| !is_shadowed) else {
            continue;
        };
        let label = PolicyLabel {
            policy: policy.pattern.as_str().to_owned(),
        };
        policy_limit.get_or_create(&label).set(signed(max_bytes));
        let refuses = replicas
            .replica(0)
            .is_some_and(|it| it.quota_refuses(class));
        policy_refuses.get_or_create(&label).set(refuses.into());
        if let Some(&bytes) = usage.bytes.get(class).filter(|_| usage.is_complete) {
            policy_stored.get_or_create(&label).set(signed(bytes));
        }
    }
}

impl ReplicaGauges {
    fn register(add: &mut Registrar) -> Self {
        // A scrape lists the metrics in this order.
        Self {
            applied_revision: add.plain(
                "applied_revision",
                "Revision that this replica has applied",
            ),
            applied_index: add.plain(
                "applied_index",
                "Index of the log entry that this replica has applied",
            ),
            lag: add.seconds(
                "replica_lag",
                "Upper bound on this replica's lag behind the leader",
                Family::default(),
            ),
            is_leader: add.plain("is_leader", "1 if this node leads the shard"),
            has_leader: add.plain("has_leader", "1 if this node knows a leader for the shard"),
            term: add.plain("term", "Current Raft term of the shard"),
            clock_skewed: add.plain(
                "clock_is_skewed",
                "1 if this leader's clock differs too much from the voters' clocks",
            ),
            log_time_ahead: add.seconds(
                "log_time_ahead",
                "How far log time is ahead of the voters' clocks",
                Family::default(),
            ),
            proposals_waiting: add.plain(
                "proposals_waiting",
                "Writes waiting to be appended to the Raft log",
            ),
            refresh_overdue: add.plain(
                "refresh_overdue",
                "Keys that were overdue when this node became leader and are still waiting for a refresh",
            ),
            refresh_behind: add.seconds(
                "refresh_behind",
                "How far the scan for due refreshes is behind schedule",
                Family::default(),
            ),
            feature_level: add.plain(
                "feature_level",
                "Highest feature level that every member of the shard supports; nothing newer is written",
            ),
            breaker: add.plain(
                "upstream_breaker_open",
                "1 while the upstream's circuit breaker is open",
            ),
            paused: add.plain(
                "upstream_paused",
                "1 while the upstream is paused by an operator",
            ),
            barriers: add.plain(
                "barriers",
                "Bulk invalidations and deletes still in progress; each lasts at most ten minutes",
            ),
            is_diverged: add.plain(
                "state_is_diverged",
                "1 if this replica's state differs from the majority's and is waiting for a copy from the leader",
            ),
            is_split: add.plain(
                "states_are_split",
                "1 if this leader finds no majority with the same state",
            ),
            memory: add.bytes("memory", "Size of the entries in memory"),
            memory_entries: add.plain("memory_entries", "Entries in memory"),
            memory_evicted: add.plain(
                "memory_evicted",
                "Entries evicted from memory, still on disk",
            ),
            memory_hits: add.plain("memory_hits", "Reads of a stored entry served from memory"),
            memory_misses: add.plain("memory_misses", "Reads of a stored entry served from disk"),
            state_disk: add.bytes("state_disk", "Size of the shard's state on disk"),
            evictions_applied: add.plain(
                "evictions_applied",
                "Entries that this replica removed because a leader evicted them",
            ),
        }
    }

    /// Reads a shard that this node does not serve. Without this series, no alert would fire for a
    /// shard whose holders are all down.
    fn read_remote(&self, route: &Route) {
        let shard = route.shard();
        self.has_leader
            .get_or_create(&ShardLabel { shard })
            .set(route.leader().is_some().into());
    }

    fn read(&self, replica: &Replica, refresher: &Refresher) {
        let shard = ShardLabel {
            shard: replica.shard(),
        };
        let set = |gauges: &ByShard, value: i64| {
            gauges.get_or_create(&shard).set(value);
        };
        let applied = replica.applied();
        set(&self.applied_revision, signed(applied.revision));
        set(&self.applied_index, signed(applied.index));
        // A replica without contact to a leader has an unknown lag, so omit the series.
        if let Some(lag) = replica.lag() {
            self.lag.get_or_create(&shard).set(lag.as_secs_f64());
        }
        let leader = replica.leader();
        let is_leader = leader.is_some_and(|leader| leader.is_self);
        set(&self.is_leader, i64::from(is_leader));
        set(&self.has_leader, i64::from(leader.is_some()));
        set(&self.term, signed(replica.term()));
        set(&self.clock_skewed, i64::from(replica.clock_is_skewed()));
        self.log_time_ahead
            .get_or_create(&shard)
            .set(replica.log_time_ahead_ms() as f64 / 1000.0);
        set(&self.proposals_waiting, signed(replica.proposals_waiting()));
        // Only for shards that this node leads.
        if let Some(backlog) = refresher.scheduler().backlog(replica.shard()) {
            set(&self.refresh_overdue, signed(backlog.overdue));
            self.refresh_behind
                .get_or_create(&shard)
                .set(backlog.behind_ms as f64 / 1000.0);
        }
        set(&self.feature_level, replica.feature_level().into());
        for upstream in refresher.context().upstream_names() {
            let record = refresher.breakers().upstream_record(replica, &upstream);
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
                .set(signed(count));
        }
        set(&self.is_diverged, i64::from(replica.is_diverged()));
        set(&self.is_split, i64::from(replica.states_are_split()));
        let memory = replica.memory_use();
        set(&self.memory, signed(memory.bytes));
        set(&self.memory_entries, signed(memory.entries));
        self.memory_evicted
            .get_or_create(&shard)
            .inc_by(memory.evicted);
        self.memory_hits.get_or_create(&shard).inc_by(memory.hits);
        self.memory_misses
            .get_or_create(&shard)
            .inc_by(memory.misses);
        self.evictions_applied
            .get_or_create(&shard)
            .inc_by(replica.evicted_entries());
        match replica.disk_bytes() {
            Ok(bytes) => set(&self.state_disk, signed(bytes)),
            Err(error) => {
                tracing::warn!(%error, shard = replica.shard(), "failed to measure the size of the state on disk")
            }
        }
    }
}

pub(super) fn signed(value: impl TryInto<i64>) -> i64 {
    value.try_into().unwrap_or(i64::MAX)
}
