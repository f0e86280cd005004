//! Failover mode end to end: readers beside two learners keep reading while the voters' region is
//! cut off. `HOLDFAST_OUTAGE_SECONDS` sets the length of the outage.

use std::{
    collections::BTreeSet,
    process::Stdio,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use anyhow::{Context as _, anyhow, bail, ensure};
use bytes::Bytes;
use futures::TryStreamExt as _;
use holdfast_client::{Applied, Client, Consistency, State};
use holdfast_raft::Clock;
use holdfast_tests::{
    cluster::{Cluster, PATIENCE, until},
    distance::Distance,
    origin::{Answer, Behaviour, Origin},
    tools::tool,
};
use parking_lot::Mutex;
use rand::{RngExt as _, rngs::StdRng};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
    process::{Child, ChildStdout, Command},
    task::JoinSet,
    time::sleep,
};
use tracing::info;

use crate::{from_environment, processes, seeded};

const REGIONS: &[&str] = &["east", "east", "east", "west", "west"];
const VOTERS: [usize; 3] = [0, 1, 2];
const LEARNERS: [usize; 2] = [3, 4];
const ROUND_TRIP: Duration = Duration::from_millis(80);
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause between the calls of a reader or the writer.
const PAUSE: Duration = Duration::from_millis(20);
/// Enough consecutive reads to include every kind of key twice.
const READS_PER_PHASE: usize = 40;
const ZIPF_KEYS: u32 = 40;
const HOTTEST_KEY: &str = "user/1";
const WRITTEN_KEY: &str = "counter";

/// A client in the learners' region.
enum Reader {
    Rust(Client),
    Python(Box<Child>, Box<BufReader<ChildStdout>>),
}

/// One reader's results.
#[derive(Debug, Default)]
struct Tally {
    reads: usize,
    /// The value of `reads` when the current phase of the outage began.
    reads_before_phase: usize,
    /// The failures of reads that started after failover mode began.
    failures: Vec<String>,
    /// The values of the hottest key that came from the learners' upstream endpoint.
    refreshed: BTreeSet<String>,
    /// The keys that no node had stored, and that this endpoint served.
    new_keys: usize,
    is_last_stored: bool,
}

/// The readers and the writer.
#[derive(Default)]
struct Workload {
    has_failover_begun: AtomicBool,
    is_stopped: AtomicBool,
    tallies: [Mutex<Tally>; 2],
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_survive_the_loss_of_the_voters_region() -> anyhow::Result<()> {
    // The second reader prefers the region that is lost.
    lose_region(|endpoints| Reader::rust(endpoints, "east")).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Python packages"]
async fn python_client_survives_the_loss_of_the_voters_region() -> anyhow::Result<()> {
    lose_region(Reader::python).await
}

/// Runs the outage with a Rust client of the learners' region, and a second reader.
async fn lose_region(second: fn(&[String]) -> anyhow::Result<Reader>) -> anyhow::Result<()> {
    let (east, west) = (origin("east").await?, origin("west").await?);
    let (distance, mut cluster, endpoints) = two_regions(&east, &west).await?;
    let readers = [Reader::rust(&endpoints, "west")?, second(&endpoints)?];
    let outcome = cut_off_and_heal(&distance, &mut cluster, &endpoints, readers).await;
    outcome.map_err(|error| with_logs(&error, &cluster))
}

async fn cut_off_and_heal(
    distance: &Distance,
    cluster: &mut Cluster,
    endpoints: &[String],
    readers: [Reader; 2],
) -> anyhow::Result<()> {
    let outage = Duration::from_secs(from_environment("HOLDFAST_OUTAGE_SECONDS").unwrap_or(15));
    let writer = cluster.client_of(&VOTERS);
    writer.set(WRITTEN_KEY, "0").timeout(PATIENCE).await?;
    for learner in LEARNERS {
        let client = cluster.client(learner);
        client.see(&writer.token());
        client.get(WRITTEN_KEY).timeout(PATIENCE).await?;
    }

    let workload = Arc::new(Workload::default());
    let mut tasks = JoinSet::new();
    tasks.spawn(workload.clone().write(writer.clone()));
    for (number, reader) in readers.into_iter().enumerate() {
        tasks.spawn(workload.clone().read(number, reader, seeded()));
    }
    let warm = workload.until("every reader reads", |tally| tally.reads >= 20);
    warm.await?;

    info!("--- the voters' region is cut off");
    distance.cut_off(&VOTERS);
    let cut_at = cluster.clock.monotonic();
    until_failover(cluster, true).await?;
    workload.has_failover_begun.store(true, Ordering::SeqCst);
    let mut newcomer = Reader::rust(endpoints, "")?;
    let (value, is_stored) = newcomer.get("new/newcomer").await?;
    ensure!(value.starts_with("west ") && !is_stored, "{value}");

    sleep(outage / 5).await;
    workload.keeps_reading("in failover mode").await?;

    info!("--- a learner restarts");
    let [restarted, steady] = LEARNERS;
    cluster.stop_node(restarted).await?;
    cluster.start_node(restarted).await?;
    distance.runs_as(restarted, cluster.pid(restarted));
    cluster.ready(restarted).await?;
    until_failover(cluster, true).await?;
    let found = cluster.client(restarted).get("new/restarted").await?;
    ensure!(found.answer.is_hit() && !found.answer.stored, "{found:?}");
    workload.keeps_reading("after the restart").await?;

    sleep((cut_at + outage).saturating_sub(cluster.clock.monotonic())).await;
    // Without refreshes there would be three values: one per start of a learner.
    let is_refreshed = |tally: &Tally| tally.refreshed.len() > 3 && tally.new_keys > 0;
    workload.until("values refresh", is_refreshed).await?;
    let refused = cluster.client(steady).set("refused", "v").await;
    let error = refused.err().context("a write succeeded without voters")?;
    ensure!(
        error.leaderless_for().is_some() && error.applied() == Applied::No,
        "{error:?}"
    );

    info!("--- the cut heals");
    distance.join();
    until_failover(cluster, false).await?;
    let recovered = workload.until("values are stored again", |tally| tally.is_last_stored);
    recovered.await?;
    workload.is_stopped.store(true, Ordering::SeqCst);
    while let Some(ended) = tasks.join_next().await {
        ended??;
    }
    for tally in &workload.tallies {
        let tally = tally.lock();
        println!("{tally:?}");
        ensure!(tally.failures.is_empty(), "{:?}", tally.failures);
    }

    writer.upstreams().pause("users").await?;
    replicas_agree(cluster).await
}

/// Appends the log of every node to an error.
fn with_logs(error: &anyhow::Error, cluster: &Cluster) -> anyhow::Error {
    let logs: Vec<String> = (0..cluster.len())
        .map(|node| format!("--- {}\n{}", cluster.name(node), cluster.log_of(node)))
        .collect();
    anyhow!("{error:#}\n{}", logs.concat())
}

/// Starts an upstream endpoint whose values are `REGION /NAME FETCH_NUMBER`.
async fn origin(region: &'static str) -> anyhow::Result<Origin> {
    let origin = Origin::start().await?;
    origin.respond(Behaviour::compute(move |path, number| {
        Answer::text(format!("{region} {path} {number}"))
    }));
    Ok(origin)
}

/// Starts the cluster. Also returns its endpoints as seen from the learners' region, voters first.
async fn two_regions(
    east: &Origin,
    west: &Origin,
) -> anyhow::Result<(Distance, Cluster, Vec<String>)> {
    let mut distance = Distance::between_regions(REGIONS, ROUND_TRIP, &Clock::system()).await?;
    let mut proxies = Vec::new();
    for node in 0..REGIONS.len() {
        proxies.push(distance.client_proxy(LEARNERS[0], node).await?);
    }
    let (east, west) = (east.url("/{1}"), west.url("/{1}"));
    let config = format!(
        r#"failover: {{after: 2s}}
upstreams:
  users: {{http: {{endpoints: [{{url: "{east}", region: east}}, {{url: "{west}", region: west}}]}}}}
policies:
  - {{match: "user/*", upstream: users, ttl: 2s}}
  - {{match: "new/*", upstream: users, ttl: 1h}}"#
    );
    let mut setup = processes()
        .nodes(REGIONS.len(), VOTERS.len())
        .learners(&LEARNERS)
        .regions(REGIONS)
        .behind(distance.addresses())
        .in_memory()
        .extra(config);
    setup.advertise_clients = Some(proxies.iter().map(|proxy| proxy.address).collect());
    let mut cluster = setup.configure()?;
    for (node, proxy) in proxies.iter().enumerate() {
        distance.lead_to(node, cluster.addresses(node).peer);
        proxy.lead_to(cluster.addresses(node).client);
        cluster.start_node(node).await?;
        distance.runs_as(node, cluster.pid(node));
    }
    for node in 0..cluster.len() {
        let ready = cluster.ready(node).await;
        ready.map_err(|error| with_logs(&error, &cluster))?;
    }
    let endpoints = proxies.iter().map(|proxy| proxy.address.to_string());
    Ok((distance, cluster, endpoints.collect()))
}

async fn until_failover(cluster: &Cluster, is_active: bool) -> anyhow::Result<()> {
    for learner in LEARNERS {
        let what = format!("failover mode on {} is {is_active}", cluster.name(learner));
        until(&what, async || {
            let shards = cluster.metric(learner, "holdfast_failover_active", &[]);
            shards.await.is_ok_and(|shards| (shards > 0.0) == is_active)
        })
        .await?;
    }
    Ok(())
}

/// Checks that all replicas have the same entries, and that none that a learner fetched is fresh.
async fn replicas_agree(cluster: &Cluster) -> anyhow::Result<()> {
    let mut agreed = Vec::new();
    // Fetches that were in flight may still commit between two scans.
    until("all replicas have the same entries", async || {
        let mut replicas = BTreeSet::new();
        for node in 0..cluster.len() {
            let Ok(entries) = entries(cluster.client(node)).await else {
                return false;
            };
            replicas.insert(entries);
        }
        agreed = replicas.pop_first().unwrap_or_default();
        replicas.is_empty()
    })
    .await?;
    ensure!(agreed.iter().any(|(key, ..)| *key == HOTTEST_KEY));
    for (key, _, value) in agreed {
        let is_from_overlay = value.is_some_and(|value| value.starts_with(b"west "));
        ensure!(key != "refused", "a refused write is stored");
        if is_from_overlay {
            let found = cluster.client(0).inspect(key.clone()).await?.answer;
            ensure!(found.state != State::Fresh, "{key:?} is {found:?}");
        }
    }
    Ok(())
}

/// Returns the key, version and value of every entry.
async fn entries(client: Client) -> anyhow::Result<Vec<(Bytes, u64, Option<Bytes>)>> {
    let scan = client.scan().consistency(Consistency::Linearizable);
    let entries = scan
        .stream()
        .map_ok(|entry| (entry.key, entry.answer.version, entry.answer.value));
    Ok(entries.try_collect().await?)
}

impl Reader {
    fn rust(endpoints: &[String], region: &str) -> anyhow::Result<Self> {
        let builder = Client::builder().endpoints(endpoints.to_vec());
        let client = builder.region(region).timeout(READ_TIMEOUT).build()?;
        Ok(Self::Rust(client))
    }

    fn python(endpoints: &[String]) -> anyhow::Result<Self> {
        let tests = env!("CARGO_MANIFEST_DIR");
        let mut child = Command::from(tool("python"))
            .arg(format!("{tests}/tests/system/linux/region_loss.py"))
            .arg(READ_TIMEOUT.as_secs().to_string())
            .args(endpoints)
            .env("PYTHONPATH", format!("{tests}/../client/python/src"))
            .env("PYTHONDONTWRITEBYTECODE", "1")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()?;
        let output = BufReader::new(child.stdout.take().context("no standard output")?);
        Ok(Self::Python(Box::new(child), Box::new(output)))
    }

    /// Returns the key's value and whether it is stored and fresh. A miss is an error.
    async fn get(&mut self, key: &str) -> anyhow::Result<(String, bool)> {
        match self {
            Self::Rust(client) => {
                let found = client.get(key).await?;
                let value = found.value_str().ok_or_else(|| anyhow!("{found:?}"))?;
                let is_fresh = found.answer.state == State::Fresh;
                Ok((value.to_owned(), found.answer.stored && is_fresh))
            }
            Self::Python(child, output) => {
                let input = child.stdin.as_mut().context("no standard input")?;
                input.write_all(format!("{key}\n").as_bytes()).await?;
                let mut line = String::new();
                output.read_line(&mut line).await?;
                let result: serde_json::Value = serde_json::from_str(&line)?;
                let Some(value) = result["value"].as_str() else {
                    bail!("{result}");
                };
                Ok((
                    value.to_owned(),
                    result["stored"] == true && result["state"] == "FRESH",
                ))
            }
        }
    }
}

impl Workload {
    /// Writes in the voters' region, which keeps its quorum, so the learners fall behind.
    async fn write(self: Arc<Self>, client: Client) -> anyhow::Result<()> {
        let mut count = 0_u64;
        while !self.is_stopped.load(Ordering::SeqCst) {
            count += 1;
            let write = client.set(WRITTEN_KEY, count.to_string());
            write.timeout(PATIENCE).await?;
            sleep(PAUSE).await;
        }
        Ok(())
    }

    /// Reads Zipf-distributed keys, with 5% new keys and 5% reads of the writer's key.
    async fn read(
        self: Arc<Self>,
        number: usize,
        mut reader: Reader,
        mut random: StdRng,
    ) -> anyhow::Result<()> {
        let mut count = 0_u64;
        while !self.is_stopped.load(Ordering::SeqCst) {
            count += 1;
            let key = match count % 20 {
                0 => format!("new/{number}-{count}"),
                10 => WRITTEN_KEY.to_owned(),
                _ => format!("user/{}", zipf_rank(&mut random)),
            };
            let must_succeed = self.has_failover_begun.load(Ordering::SeqCst);
            match reader.get(&key).await {
                Ok((value, is_stored)) => {
                    self.tallies[number].lock().record(&key, value, is_stored);
                }
                Err(error) if must_succeed => {
                    let failure = format!("{key}: {error:#}");
                    self.tallies[number].lock().failures.push(failure);
                }
                Err(error) => println!("reader {number}, before failover: {key}: {error:#}"),
            }
            sleep(PAUSE).await;
        }
        Ok(())
    }

    /// Waits until every reader has completed another `READS_PER_PHASE` reads.
    async fn keeps_reading(&self, phase: &str) -> anyhow::Result<()> {
        for tally in &self.tallies {
            let mut tally = tally.lock();
            tally.reads_before_phase = tally.reads;
        }
        let what = format!("every reader keeps reading {phase}");
        let has_read = |tally: &Tally| tally.reads >= tally.reads_before_phase + READS_PER_PHASE;
        self.until(&what, has_read).await
    }

    /// Waits until a condition holds for every reader.
    async fn until(&self, what: &str, holds: impl Fn(&Tally) -> bool) -> anyhow::Result<()> {
        let all_hold = async || self.tallies.iter().all(|tally| holds(&tally.lock()));
        let waited = until(what, all_hold).await;
        waited.with_context(|| format!("{:#?}", self.tallies))
    }
}

impl Tally {
    fn record(&mut self, key: &str, value: String, is_stored: bool) {
        self.reads += 1;
        let Some((_, name)) = key.split_once('/') else {
            return;
        };
        // A learner hands what it fetched to the returning leader, but only as a stale value.
        let is_from_west = value.starts_with("west ");
        if !value.contains(&format!(" /{name} ")) || (is_from_west && is_stored) {
            self.failures
                .push(format!("{key}: `{value}`, stored: {is_stored}"));
        }
        self.is_last_stored = is_stored;
        if is_from_west && key == HOTTEST_KEY {
            self.refreshed.insert(value);
        } else if is_from_west && key.starts_with("new/") {
            self.new_keys += 1;
        }
    }
}

/// Returns a rank from 1 to `ZIPF_KEYS`, with a probability proportional to its inverse.
fn zipf_rank(random: &mut StdRng) -> u32 {
    loop {
        let rank = random.random_range(1..=ZIPF_KEYS);
        if random.random_range(0..rank) == 0 {
            return rank;
        }
    }
}
