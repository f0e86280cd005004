//! What refreshing ahead costs, and what readers notice of an upstream that hangs. Disks are real,
//! the upstream is in this process, and all share the machine's cores: read the ratios and the CPU,
//! not the digits.
//!
//! ```text
//! cargo bench … --bench refresh -- stale            fresh and stale reads in turn, while the upstream hangs
//! cargo bench … --bench refresh -- revalidations    a million keys that are always refreshed, ttl 60 s
//! cargo bench … --bench refresh -- most             more are due than can be revalidated: how many are
//! cargo bench … --bench refresh -- overdue          reads and writes while five million keys are overdue
//! cargo bench … --bench refresh -- loads            get-or-load of a stale value without a quorum
//! ```
//! `overdue` and `loads` fail if they exceed their limits, which need an idle machine.
//!
//! The upstream of `revalidations` and `most` is called without a network, which isolates the
//! engine. The `refresh` part of `make bench` measures revalidations over HTTP.
//! `HOLDFAST_BENCH_KEYS` and `HOLDFAST_BENCH_NODES` change how many there are.

#![forbid(unsafe_code)]

use std::{
    collections::BTreeSet,
    fmt::Display,
    str::FromStr,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use anyhow::ensure;
use bytes::Bytes;
use futures::future::BoxFuture;
use holdfast_client::{Client, State};
use holdfast_proto::peer::Validators;
use holdfast_tests::{
    cluster::{Cluster, Place, Programs, Setup, http_get, sum_of},
    origin::{Behaviour, Origin},
};
use holdfast_upstream::{
    CacheDirectives, Content, FetchFailed, FetchParams, Fetched, Source, Value,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    task::JoinSet,
};

/// As the server's programs: nodes run in this one too.
#[global_allocator]
static ALLOCATOR: holdfast_node::Allocator = holdfast_node::Allocator;

const PROGRAMS: Programs = Programs {
    holdfastd: env!("CARGO_BIN_EXE_holdfastd-under-test"),
    holdfast: env!("CARGO_BIN_EXE_holdfast-under-test"),
};
const MILLISECOND: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);
/// Clock ticks of `/proc/PID/stat` a second, on every Linux.
const TICKS: f64 = 100.0;
const VALUE: &[u8] =
    b"one value for every key, as long as a small JSON object of a user's profile may be";

fn main() -> anyhow::Result<()> {
    let wanted: Vec<String> = std::env::args()
        .skip(1)
        .filter(|word| !word.starts_with('-'))
        .collect();
    let is_wanted = |name: &str| wanted.is_empty() || wanted.iter().any(|word| word == name);
    tokio::runtime::Runtime::new()?.block_on(async {
        if is_wanted("stale") {
            stale().await?;
        }
        if is_wanted("revalidations") {
            revalidations().await?;
        }
        if is_wanted("most") {
            most().await?;
        }
        if is_wanted("overdue") {
            overdue().await?;
        }
        if is_wanted("loads") {
            loads().await?;
        }
        Ok(())
    })
}

fn variable<T: FromStr>(name: &str, default: T) -> T {
    let text = std::env::var(name).ok();
    text.and_then(|text| text.parse().ok()).unwrap_or(default)
}

/// An upstream that has one value for every key, and may hang.
struct Upstream {
    url: String,
    hangs: Arc<AtomicBool>,
}

impl Upstream {
    async fn start() -> anyhow::Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let url = format!("http://{}/{{1}}", listener.local_addr()?);
        let hangs = Arc::new(AtomicBool::new(false));
        let hang_flag = hangs.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(serve(stream, hang_flag.clone()));
            }
        });
        Ok(Self { url, hangs })
    }
}

/// Requests have no bodies, and one comes at a time.
async fn serve(mut stream: TcpStream, hangs: Arc<AtomicBool>) -> std::io::Result<()> {
    stream.set_nodelay(true)?;
    let whole = [
        format!(
            "HTTP/1.1 200 OK\r\netag: \"1\"\r\ncontent-length: {}\r\n\r\n",
            VALUE.len()
        )
        .as_bytes(),
        VALUE,
    ]
    .concat();
    let mut request = Vec::with_capacity(4_096);
    loop {
        request.clear();
        while !request.ends_with(b"\r\n\r\n") {
            if stream.read_buf(&mut request).await? == 0 {
                return Ok(());
            }
        }
        if hangs.load(Ordering::Relaxed) {
            std::future::pending::<()>().await;
        }
        stream.write_all(&whole).await?;
    }
}

/// User and system time of all nodes so far, in seconds; with this process's own where they are in
/// it.
fn cpu_of(cluster: &Cluster) -> anyhow::Result<f64> {
    let mut ticks = 0.0;
    let pids: BTreeSet<u32> = (0..cluster.len())
        .map(|node| cluster.pid(node).unwrap_or_else(std::process::id))
        .collect();
    for pid in pids {
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"))?;
        let fields = stat.rsplit(") ").next().unwrap_or_default().split(' ');
        ticks += fields
            .skip(11)
            .take(2)
            .filter_map(|field| field.parse::<f64>().ok())
            .sum::<f64>();
    }
    Ok(ticks / TICKS)
}

fn row(what: &str, found: impl Display, wanted: &str) {
    println!("| {what} | {found} | {wanted} |");
}

// ---- fresh and stale ----

/// So many reads a second, whether answers come or not.
const READS: u64 = 5_000;
const SLICE: Duration = Duration::from_secs(3);
const SLICES: usize = 10;
const KEYS_READ: u64 = 1_000;

/// What one slice came to.
struct Slice {
    p99: Duration,
    cpu_us_a_read: f64,
}

async fn stale() -> anyhow::Result<()> {
    let upstream = Upstream::start().await?;
    let config = format!(
        "upstreams: {{u: {{http: {{url: \"{}\"}}, fetch_timeout: 30s}}}}\npolicies:\n  - {{match: \"fresh/*\", upstream: u, ttl: 1d}}\n  - {{match: \"stale/*\", upstream: u, ttl: 1s, stale_while_revalidate: 1d}}",
        upstream.url
    );
    let cluster = Setup::new(PROGRAMS, Place::Processes)
        .extra(config)
        .start()
        .await?;
    let clients: Arc<[Client]> = (0..24).map(|n| cluster.client(n % cluster.len())).collect();
    for kind in ["fresh", "stale"] {
        for n in 0..KEYS_READ {
            clients[0].get(format!("{kind}/{n}")).await?;
        }
    }
    upstream.hangs.store(true, Ordering::Relaxed);
    tokio::time::sleep(2 * SECOND).await;
    // Not counted: connections are made, and the hanging upstream is found to hang.
    for kind in ["fresh", "stale"] {
        slice(&cluster, &clients, kind).await?;
    }
    let (mut fresh, mut stale) = (Vec::new(), Vec::new());
    for _ in 0..SLICES / 2 {
        fresh.push(slice(&cluster, &clients, "fresh").await?);
        stale.push(slice(&cluster, &clients, "stale").await?);
    }
    let p99 = |slices: &[Slice]| median(slices.iter().map(|slice| slice.p99.as_secs_f64() * 1e3));
    let cpu = |slices: &[Slice]| median(slices.iter().map(|slice| slice.cpu_us_a_read));
    println!(
        "\n{READS} reads a second over three nodes, the upstream hangs\n\n| | found | asked |\n|--|--|--|"
    );
    let pair = |of: &dyn Fn(&[Slice]) -> f64| format!("{:.2} : {:.2}", of(&fresh), of(&stale));
    row("p99 fresh : stale, ms", pair(&p99), "");
    row(
        "stale / fresh",
        format!("{:.2}", p99(&stale) / p99(&fresh)),
        "≤ 1.25",
    );
    row("CPU a read fresh : stale, µs", pair(&cpu), "");
    row(
        "stale / fresh",
        format!("{:.2}", cpu(&stale) / cpu(&fresh)),
        "≤ 1.1",
    );
    cluster.stop().await?;
    Ok(())
}

/// Reads begin by the clock, so that one that is held up holds up no other.
async fn slice(
    cluster: &Cluster,
    clients: &Arc<[Client]>,
    kind: &'static str,
) -> anyhow::Result<Slice> {
    let wanted = match kind {
        "fresh" => State::Fresh,
        _ => State::Stale,
    };
    let (began, cpu) = (cluster.clock.monotonic(), cpu_of(cluster)?);
    let mut every = tokio::time::interval(MILLISECOND);
    let (mut reads, mut begun) = (JoinSet::new(), 0);
    while cluster.clock.monotonic() - began < SLICE {
        every.tick().await;
        let due = (cluster.clock.monotonic() - began).as_micros() as u64 * READS / 1_000_000;
        for n in begun..due {
            let (clients, clock) = (clients.clone(), cluster.clock.clone());
            let intended = began + Duration::from_micros(n * 1_000_000 / READS);
            reads.spawn(async move {
                let client = &clients[n as usize % clients.len()];
                let read = client
                    .get(format!("{kind}/{}", n * 7_919 % KEYS_READ))
                    .await?;
                ensure!(
                    read.answer.state == wanted,
                    "{kind}: {:?}",
                    read.answer.state
                );
                Ok(clock.monotonic().saturating_sub(intended))
            });
        }
        begun = due;
    }
    let read = reads.join_all().await;
    let mut took = read
        .into_iter()
        .collect::<anyhow::Result<Vec<Duration>>>()?;
    took.sort_unstable();
    Ok(Slice {
        p99: took[took.len() * 99 / 100],
        cpu_us_a_read: (cpu_of(cluster)? - cpu) * 1e6 / took.len() as f64,
    })
}

fn median(numbers: impl Iterator<Item = f64>) -> f64 {
    let mut numbers: Vec<f64> = numbers.collect();
    numbers.sort_unstable_by(f64::total_cmp);
    numbers[numbers.len() / 2]
}

// ---- revalidations ----

const TTL: Duration = Duration::from_secs(60);
const MEASURED: Duration = Duration::from_secs(60);
const WRITERS: u64 = 256;

/// An upstream whose values stay the same.
#[derive(Debug)]
struct Unchanging;

impl Source for Unchanging {
    fn fetch<'a>(
        &'a self,
        question: FetchParams<'a>,
    ) -> BoxFuture<'a, Result<Fetched, FetchFailed>> {
        let value = || Value {
            body: Bytes::from_static(VALUE),
            content_type: String::new(),
        };
        let fetched = Fetched {
            content: match question.known {
                Some(_) => Content::Unchanged,
                None => Content::Value(value()),
            },
            http_directives: None,
            said: CacheDirectives::default(),
            validators: Some(Validators {
                etag: "\"1\"".into(),
                ..Default::default()
            }),
        };
        Box::pin(std::future::ready(Ok(fetched)))
    }
}

/// Starts a cluster whose keys are always refreshed from [`Unchanging`]. `lifetime` returns the
/// policy's time settings for the number of keys.
async fn filled_cluster(lifetime: impl FnOnce(u64) -> String) -> anyhow::Result<Cluster> {
    let keys: u64 = variable("HOLDFAST_BENCH_KEYS", 1_000_000);
    let nodes: usize = variable("HOLDFAST_BENCH_NODES", 1);
    let config = format!(
        "upstreams: {{u: {{http: {{url: \"http://unused.invalid/{{1}}\"}}, max_concurrent: 256, max_backlog: 100000}}}}\npolicies: [{{match: \"key/*\", upstream: u, {}, refresh: always}}]",
        lifetime(keys)
    );
    let setup = Setup::new(PROGRAMS, Place::InProcess).source(Arc::new(Unchanging));
    let cluster = setup.nodes(nodes, nodes).extra(config).start().await?;
    let loading = cluster.clock.monotonic();
    load(&cluster, keys).await?;
    println!(
        "\n{keys} keys set in {:.0?}, {nodes} node(s)",
        cluster.clock.monotonic() - loading
    );
    Ok(cluster)
}

async fn revalidations() -> anyhow::Result<()> {
    let cluster = filled_cluster(|_| format!("ttl: {}s", TTL.as_secs())).await?;
    // Until what came due while they were set is made up for, and each is due again in its own time.
    tokio::time::sleep(2 * TTL).await;
    let leader = cluster.leader().await?;
    let before = Counts::read(&cluster, leader).await?;
    tokio::time::sleep(MEASURED).await;
    let found = Counts::read(&cluster, leader).await?.since(&before);
    let a_second = |count: f64| format!("{:.0}", count / MEASURED.as_secs_f64());
    println!("\n| a minute of it | found | asked |\n|--|--|--|");
    row(
        "revalidations a second",
        a_second(found.revalidated),
        "≥ 22000",
    );
    row("versions written a second", a_second(found.stored), "0");
    row(
        "calls / revalidations",
        format!("{:.3}", found.calls / found.revalidated),
        "1.00 to 1.02",
    );
    row(
        "log bytes a revalidation",
        format!("{:.0}", found.log_bytes / found.revalidated),
        "≤ 128 and the key",
    );
    row(
        "later than 5 s",
        format!(
            "{:.2} %",
            100.0 * (1.0 - found.within_5_s / found.refreshed)
        ),
        "≤ 1 %",
    );
    // A refresh is due at 80 % of a lifetime that may be a tenth shorter.
    row(
        "later than 10 s",
        format!("{:.0}", found.refreshed - found.within_10_s),
        "0",
    );
    row(
        "CPU of the nodes a revalidation, µs",
        format!("{:.1}", found.cpu * 1e6 / found.revalidated),
        "",
    );
    cluster.stop().await
}

/// With as many keys as `revalidations`, and a lifetime that no machine keeps up with.
async fn most() -> anyhow::Result<()> {
    const DUE_A_SECOND: u64 = 200_000;
    let cluster = filled_cluster(|keys| {
        let ttl = keys.div_ceil(DUE_A_SECOND);
        format!("ttl: {ttl}s, stale_while_revalidate: 1d")
    })
    .await?;
    let leader = cluster.leader().await?;
    println!("More keys are due than can be revalidated.");
    let before = Counts::read(&cluster, leader).await?;
    tokio::time::sleep(MEASURED).await;
    let found = Counts::read(&cluster, leader).await?.since(&before);
    let a_second = found.revalidated / MEASURED.as_secs_f64();
    let cpu = found.cpu * 1e6 / found.revalidated;
    println!("\n| a minute of it | found | asked |\n|--|--|--|");
    row(
        "revalidations a second",
        format!("{a_second:.0}"),
        "≥ 60000",
    );
    row(
        "CPU of the nodes a revalidation, µs",
        format!("{cpu:.1}"),
        "",
    );
    cluster.stop().await
}

async fn load(cluster: &Cluster, keys: u64) -> anyhow::Result<()> {
    let next = Arc::new(AtomicU64::new(0));
    let leader = cluster.leader().await?;
    let clients: Vec<Client> = (0..WRITERS / 16).map(|_| cluster.client(leader)).collect();
    let mut writers = JoinSet::new();
    for n in 0..WRITERS {
        let (client, next) = (clients[(n / 16) as usize].clone(), next.clone());
        writers.spawn(async move {
            loop {
                let key = next.fetch_add(1, Ordering::Relaxed);
                if key >= keys {
                    return anyhow::Ok(());
                }
                client.set(format!("key/{key:07}"), VALUE).await?;
            }
        });
    }
    writers.join_all().await.into_iter().collect()
}

/// What the leader has counted.
struct Counts {
    revalidated: f64,
    stored: f64,
    calls: f64,
    log_bytes: f64,
    refreshed: f64,
    within_5_s: f64,
    within_10_s: f64,
    /// Of all nodes, in seconds.
    cpu: f64,
}

impl Counts {
    async fn read(cluster: &Cluster, leader: usize) -> anyhow::Result<Self> {
        // One page for all: tens of thousands are counted a second.
        let (_, page) = http_get(cluster.addresses(leader).admin, "/metrics").await?;
        let one = |name, label| sum_of(&page, name, &[label]);
        let lateness = "holdfast_refresh_lateness_seconds_bucket";
        Ok(Self {
            revalidated: one("holdfast_commits_total", "outcome=\"revalidated\""),
            stored: one("holdfast_commits_total", "outcome=\"stored\""),
            calls: one("holdfast_upstream_calls_total", ""),
            log_bytes: one("holdfast_log_written_bytes_total", ""),
            refreshed: one("holdfast_refresh_lateness_seconds_count", ""),
            within_5_s: one(lateness, "le=\"5.0\""),
            within_10_s: one(lateness, "le=\"10.0\""),
            cpu: cpu_of(cluster)?,
        })
    }

    fn since(self, before: &Self) -> Self {
        Self {
            revalidated: self.revalidated - before.revalidated,
            stored: self.stored - before.stored,
            calls: self.calls - before.calls,
            log_bytes: self.log_bytes - before.log_bytes,
            refreshed: self.refreshed - before.refreshed,
            within_5_s: self.within_5_s - before.within_5_s,
            within_10_s: self.within_10_s - before.within_10_s,
            cpu: self.cpu - before.cpu,
        }
    }
}

// ---- limits on latency ----

async fn overdue() -> anyhow::Result<()> {
    /// Longer than the leader takes to look at all overdue keys.
    const WATCHED_FOR: Duration = Duration::from_secs(40);
    const LATENCY_MAX: Duration = Duration::from_secs(2);
    let origin = Origin::start().await?;
    origin.respond(Behaviour::text("v"));
    let setup = Setup::new(PROGRAMS, Place::Processes);
    let cluster = holdfast_tests::overdue::start(setup, &origin).await?;
    let client = cluster.client(0);
    client.get("user/hot").await?;

    let watched = cluster.clock.deadline(WATCHED_FOR);
    let mut longest = Duration::ZERO;
    let mut stale = 0;
    while !watched.has_passed() {
        let asked = cluster.clock.monotonic();
        stale += usize::from(client.get("user/hot").await?.answer.state != State::Fresh);
        client.set("plain", "v").await?;
        longest = longest.max(cluster.clock.monotonic() - asked);
        tokio::time::sleep(20 * MILLISECOND).await;
    }
    println!("\nFive million keys are overdue\n\n| | found | asked |\n|--|--|--|");
    let limit = format!("< {LATENCY_MAX:?}");
    row("slowest read and write", format!("{longest:.1?}"), &limit);
    row("stale reads of a hot key", stale, "0");
    ensure!(longest < LATENCY_MAX && stale == 0, "a limit is exceeded");
    cluster.stop().await
}

async fn loads() -> anyhow::Result<()> {
    /// Without a quorum, each lease request takes a second.
    const TEN_CALLS_MAX: Duration = Duration::from_secs(5);
    let mut cluster = Setup::new(PROGRAMS, Place::InProcess).start().await?;
    let survivor = cluster.follower().await?;
    let client = cluster.client(survivor);
    let set = client.set("key", "old").ttl(60 * SECOND);
    set.stale_while_revalidate(600 * SECOND).await?;
    client.invalidate("key").await?;
    ensure!(client.get("key").await?.answer.state == State::Stale);
    for node in (0..cluster.len()).filter(|&node| node != survivor) {
        cluster.stop_node(node).await?;
    }

    let began = cluster.clock.monotonic();
    for _ in 0..10 {
        let load = client.get_or_load("key", || async { Ok::<_, holdfast_client::Error>("new") });
        ensure!(load.background().await? == "old");
    }
    let took = cluster.clock.monotonic() - began;
    println!("\nGet-or-load without a quorum\n\n| | found | asked |\n|--|--|--|");
    let limit = format!("< {TEN_CALLS_MAX:?}");
    row("ten calls for a stale value", format!("{took:.1?}"), &limit);
    ensure!(took < TEN_CALLS_MAX, "a limit is exceeded");
    cluster.stop().await
}
