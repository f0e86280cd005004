//! The cluster for the table, and the measurement of a run's effects on the node that serves it.

use std::{
    collections::BTreeMap, fmt::Write as _, iter, net::SocketAddr, ops::Range, time::Duration,
};

use anyhow::{Context as _, bail, ensure};
use holdfast_proto::{
    SlotRule, reason,
    v1::{self, Consistency, State},
};
use holdfast_tests::{
    cluster::{Cluster, Setup, free_ports, sum_of, until},
    origin::{Answer, Behaviour, Origin},
    wire::WireError,
};
use serde_json::Value;

use super::{
    Caller, Effect, Effects, Key, LogMode, PROXY, Request, Run, describe, routes::GrpcClient,
};
use crate::{api::security::hash, processes};

const LEADER: usize = 0;
const VOTERS: usize = 3;
const SHARDS: u32 = 3;
/// Each client's rate-limit tokens. They refill at one per hour.
const BURST: i64 = 12;
const OPERATOR: &str = "operator";
const STALE_SERVED: &str = "holdfast_stale_served_seconds_count";
/// Other methods, such as the Exchange stream itself, can end at any time.
const METHODS: [&str; 5] = ["Get", "BatchGet", "Set", "Delete", "Touch"];
/// The pause after a run. It keeps the request log below its limit of 200 lines per second, and
/// attributes anything that is recorded just after the response to the right run.
const PAUSE: Duration = Duration::from_millis(25);

/// The nodes that serve the runs. The first of three voters leads every shard.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Topology {
    /// The other two voters, one per log mode.
    Followers,
    /// A learner under placement. It holds only shard 0, which has no keys.
    NonHolder,
}

pub(super) struct Testbed {
    topology: Topology,
    cluster: Cluster,
    /// Each node's proxy listener.
    proxies: Vec<SocketAddr>,
    leader: GrpcClient,
    _origin: Origin,
}

struct NodeSnapshot {
    /// `holdfast_requests_total` by labels.
    requests: BTreeMap<String, usize>,
    /// Counted by the replica that is read.
    stale_served: f64,
    log: String,
}

impl Testbed {
    /// Starts a cluster that has the clients of `runs`.
    pub(super) async fn start(topology: Topology, runs: &[Run]) -> anyhow::Result<Self> {
        let origin = Origin::start().await?;
        origin.respond(Behaviour::compute(|path, _| {
            if path.starts_with("/absent") {
                Answer::status(404)
            } else {
                Answer::text("fetched")
            }
        }));
        let mut setup = Setup {
            token: OPERATOR.into(),
            ..processes().in_memory().shards(SHARDS).resp()
        };
        if topology == Topology::NonHolder {
            setup = setup.nodes(VOTERS + 1, VOTERS).learners(&[VOTERS]);
            setup = setup.slot_rule(SlotRule::Redis).cluster_keys("replicas: 3");
        }
        let mut cluster = setup.extra(upstreams(&origin) + &auth(runs)?).configure()?;
        let proxies = free_ports(cluster.len())?;
        for (node, proxy) in proxies.iter().enumerate() {
            let logs_all = node == topology.server(LogMode::On);
            let requests = if logs_all { "on" } else { "errors" };
            let own = format!(
                "logging: {{requests: {requests}, slow: 1min}}\n\
                 proxies: {{api: {{listen: '{proxy}', upstream: api}}}}\n"
            );
            let file = cluster.config_file(node);
            std::fs::write(file, std::fs::read_to_string(file)? + &own)?;
        }
        for node in 0..cluster.len() {
            // The request log needs the default log filter.
            cluster.start_with(node, &["env", "-u", "RUST_LOG"]).await?;
        }
        cluster.settle().await?;
        until("one node leads every shard", async || {
            let led = cluster.metric(LEADER, "holdfast_is_leader", &[]).await;
            if led.is_ok_and(|led| led == f64::from(SHARDS)) {
                return true;
            }
            let client = cluster.client(LEADER);
            let _ = client
                .cluster()
                .transfer_leader(Some(cluster.name(LEADER)))
                .await;
            false
        })
        .await?;
        if topology == Topology::NonHolder {
            until("the learner holds only shard 0", async || {
                let held = cluster.metric(VOTERS, "holdfast_replicas_held", &[]).await;
                held.is_ok_and(|held| held == 1.0)
            })
            .await?;
        }
        Ok(Self {
            topology,
            leader: GrpcClient::new(&cluster, LEADER, OPERATOR),
            cluster,
            proxies,
            _origin: origin,
        })
    }

    pub(super) async fn stop(self) -> anyhow::Result<()> {
        self.cluster.stop().await
    }

    /// Performs a run and returns all of its effects except the charges.
    pub(super) async fn observe(&self, run: &Run) -> anyhow::Result<Effects> {
        let node = self.topology.server(run.mode);
        for request in &run.requests {
            self.seed(node, request).await?;
        }
        let mut client = run
            .route
            .connect(&self.cluster, node, self.proxies[node], &run.client)
            .await?;
        let before = self.snapshot(node).await?;
        let responses = client.send(&run.requests).await?;
        // The node writes its log from a queue.
        let expected = run.expected();
        until("the run is logged", async || {
            let logs = logged(&self.cluster.log_of(node)[before.log.len()..]);
            logs.iter()
                .all(|(effect, lines)| lines.len() >= expected.get(effect).map_or(0, Vec::len))
        })
        .await?;
        tokio::time::sleep(PAUSE).await;
        let after = self.snapshot(node).await?;

        let mut stored = Vec::new();
        for write in run.writes() {
            let answer = cached(&self.leader, &write.key, Consistency::Linearizable).await?;
            let expiry = answer.expires_in_ms.map_or("", |_| ", expiring");
            stored.push(describe(answer.value.as_deref()) + expiry);
        }
        let mut counters = Vec::new();
        for (labels, count) in after.requests {
            let delta = count - before.requests.get(&labels).unwrap_or(&0);
            counters.extend(iter::repeat_n(labels, delta));
        }
        let stale = after.stale_served - before.stale_served;
        let [audit, requests] = logged(&after.log[before.log.len()..]);
        Ok(Effects::from([
            (Effect::Responses, responses),
            (Effect::StoredValues, stored),
            (Effect::RequestCounters, counters),
            (Effect::StaleServed, vec![stale.to_string()]),
            audit,
            requests,
        ]))
    }

    /// Returns how many rate-limit tokens the run's client has consumed, by using up the rest.
    pub(super) async fn charges(&self, run: &Run) -> anyhow::Result<i64> {
        let client = GrpcClient::new(&self.cluster, self.topology.server(run.mode), &run.client);
        for remaining in 0..=BURST {
            let probe = client.request(v1::InspectRequest {
                key: "public/probe".into(),
                ..Default::default()
            });
            if let Err(status) = client.stub().inspect(probe).await {
                ensure!(
                    WireError::of(&status).reason == reason::RATE_LIMITED,
                    "{status}"
                );
                return Ok(BURST - remaining);
            }
        }
        bail!("`{}` is not rate limited", run.client)
    }

    /// Stores the key's initial value, and waits until `node` can read it only in the intended state.
    async fn seed(&self, node: usize, request: &Request) -> anyhow::Result<()> {
        let (mut value, state) = match request.before {
            Key::Fresh => ("old".to_owned(), State::Fresh),
            Key::Stale => ("old".to_owned(), State::Stale),
            Key::LargeFresh => ("x".repeat(5000), State::Fresh),
            Key::LargeStale => ("x".repeat(5000), State::Stale),
            _ => return Ok(()),
        };
        let mut content_type = "";
        if request.key.starts_with(PROXY) {
            let target = request.key.replacen(PROXY, "/", 1);
            value = format!("GET {target} HTTP/1.1\r\n\r\nHTTP/1.1 200\r\n\r\n{value}");
            content_type = "application/vnd.holdfast.response";
        }
        let mut set = v1::SetRequest {
            key: request.key.clone().into(),
            value: value.into(),
            content_type: content_type.into(),
            ..Default::default()
        };
        if state == State::Stale {
            set.ttl = Some(Duration::from_millis(1).try_into()?);
            set.stale_while_revalidate = Some(Duration::from_secs(3600).try_into()?);
        }
        self.leader.stub().set(self.leader.request(set)).await?;
        for holder in self.topology.holders(node) {
            let holder = GrpcClient::new(&self.cluster, holder, OPERATOR);
            until("the replica has the initial value", async || {
                let answer = cached(&holder, &request.key, Consistency::Local).await;
                answer.is_ok_and(|answer| answer.state() == state)
            })
            .await?;
        }
        Ok(())
    }

    async fn snapshot(&self, node: usize) -> anyhow::Result<NodeSnapshot> {
        let (status, page) = self.cluster.admin(node, "/metrics").await?;
        ensure!(status == 200, "/metrics responded with {status}");
        let mut requests = BTreeMap::new();
        for line in page.lines() {
            if let Some(series) = line.strip_prefix("holdfast_requests_total{")
                && let Some((labels, count)) = series.split_once("} ")
                && METHODS.contains(&labels.split('"').nth(1).unwrap_or_default())
            {
                requests.insert(labels.to_owned(), count.parse()?);
            }
        }
        let mut stale_served = sum_of(&page, STALE_SERVED, &[]);
        for holder in self.topology.holders(node).filter(|&holder| holder != node) {
            stale_served += self.cluster.metric(holder, STALE_SERVED, &[]).await?;
        }
        Ok(NodeSnapshot {
            requests,
            stale_served,
            log: self.cluster.log_of(node),
        })
    }
}

impl Topology {
    /// Returns the node that serves the runs of a log mode.
    fn server(self, mode: LogMode) -> usize {
        match (self, mode) {
            (Self::Followers, LogMode::Errors) => 1,
            (Self::Followers, LogMode::On) => 2,
            (Self::NonHolder, _) => VOTERS,
        }
    }

    /// Returns the nodes whose replicas can answer the reads that `server` receives.
    fn holders(self, server: usize) -> Range<usize> {
        match self {
            Self::Followers => server..server + 1,
            Self::NonHolder => 0..VOTERS,
        }
    }
}

/// Returns the `upstreams` and `policies` sections. A seeded response is not refreshed before its run.
fn upstreams(origin: &Origin) -> String {
    format!(
        "upstreams: {{users: {{http: {{url: '{}'}}}}, api: {{http: {{url: '{}'}}}}}}\n\
         policies:\n\
         - {{match: 'user/*', upstream: users, ttl_jitter: 0, ttl: 1h, max_value_bytes: 1KiB}}\n\
         - {{match: 'api/*', ttl_jitter: 0, ttl: 1h, refresh: never, stale_while_revalidate: 10min}}\n",
        origin.url("/{1}"),
        origin.url("/"),
    )
}

/// Returns the `auth` section. Its public keys let an anonymous caller open an Exchange stream.
fn auth(runs: &[Run]) -> anyhow::Result<String> {
    let mut auth = format!(
        "auth:\n  public: {{read: ['public/*']}}\n  clients:\n    \
         {OPERATOR}: {{token_sha256: ['{}'], read: ['*'], write: ['*'], admin: true}}\n",
        hash(OPERATOR)
    );
    for run in runs.iter().filter(|run| run.caller != Caller::Anonymous) {
        writeln!(
            auth,
            "    {}: {{token_sha256: ['{}'], read: {keys}, write: {keys}, admin: {}, rate: 1/h, burst: {BURST}}}",
            run.client,
            hash(&run.client),
            run.caller == Caller::Admin,
            keys = "['plain/*', 'user/*', 'api/plain/*', 'api/user/*']",
        )?;
    }
    Ok(auth)
}

/// Reads a key without fetching it.
async fn cached(
    client: &GrpcClient,
    key: &str,
    consistency: Consistency,
) -> anyhow::Result<v1::Answer> {
    let request = client.request(v1::GetRequest {
        key: key.to_owned().into(),
        consistency: consistency.into(),
        only_if_cached: true,
        ..Default::default()
    });
    let response = client.stub().get(request).await?.into_inner();
    response.answer.context("a Get has no answer")
}

fn logged(log: &str) -> [(Effect, Vec<String>); 2] {
    let audit = log_lines(log, "audit", ["message", "method", "client", "key", "code"]);
    let requests = log_lines(log, "request", ["method", "client", "key", "state", "code"]);
    [(Effect::AuditLog, audit), (Effect::RequestLog, requests)]
}

/// Returns the given fields of each log line with this target, sorted. It leaves out the requests that
/// prepare a run, whose lines can be written after the run has begun.
fn log_lines(log: &str, target: &str, fields: [&str; 5]) -> Vec<String> {
    let mut lines: Vec<String> = log
        .lines()
        .filter_map(|line| serde_json::from_str::<Value>(line).ok())
        .filter(|event| event["target"] == target)
        .filter(|event| event["client"] != OPERATOR && event["key"] != "public/warm-up")
        .filter(|event| METHODS.iter().any(|method| event["method"] == *method))
        .map(|event| {
            fields
                .map(|field| event[field].as_str().unwrap_or("?"))
                .join("|")
        })
        .collect();
    lines.sort();
    lines
}
