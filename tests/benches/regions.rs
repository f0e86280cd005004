//! What a far region notices of the distance: `holdfastd dev` with three voters at home and two
//! learners 80 ms away, all on this machine's cores. Read the far figures against those of home.
//!
//! ```text
//! cargo bench … --bench regions -- far          the far region
//! cargo bench … --bench regions -- followers    the lag of near followers under full load
//! cargo bench … --bench regions -- pipelines    Redis pipelines to a shard that is 40 ms away
//! cargo bench … --bench regions -- addresses    a restart of all nodes on new addresses
//! ```
//! All but `far` have clusters of their own, and fail if they exceed their limits, which need an
//! idle machine.

#![forbid(unsafe_code)]

use std::{
    io::{BufRead, BufReader},
    process::{Child, Command, Stdio},
    time::Duration,
};

use anyhow::{Context as _, ensure};
use holdfast_client::{Client, Consistency, Follow};
use holdfast_proto::SlotRule;
use holdfast_raft::Clock;
use holdfast_tests::{
    cluster::{Place, Programs, Setup, free_ports},
    distance::Distance,
    writes::Writes,
};
use tokio::{task::JoinSet, time::MissedTickBehavior};

const HOLDFASTD: &str = env!("CARGO_BIN_EXE_holdfastd-under-test");
const PROGRAMS: Programs = Programs {
    holdfastd: HOLDFASTD,
    holdfast: env!("CARGO_BIN_EXE_holdfast-under-test"),
};
const TIME: Duration = Duration::from_secs(5);
const CALLERS: u32 = 8;
/// Sets a second at home, of so many callers, and for how long.
const SETS: u32 = 10_000;
const WRITERS: u32 = 100;
const WRITING: Duration = Duration::from_secs(20);

/// The cluster's process, which ends with this one.
struct Dev(Child);

impl Drop for Dev {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// `None` if no five nodes fit on the ports from this one on.
fn started(port: u16) -> anyhow::Result<Option<Dev>> {
    let mut command = Command::new(HOLDFASTD);
    command
        .args(["dev", "--nodes", "5", "--regions", "2", "--port"])
        .arg(port.to_string())
        .stdout(Stdio::piped())
        .stderr(Stdio::null());
    let mut dev = Dev(command.spawn()?);
    let banner = dev.0.stdout.take().context("its stdout")?;
    let mut lines = BufReader::new(banner).lines();
    let answers = lines.any(|line| line.is_ok_and(|line| line.contains("Stop: Ctrl-C")));
    Ok(answers.then_some(dev))
}

fn main() -> anyhow::Result<()> {
    let wanted: Vec<String> = std::env::args()
        .skip(1)
        .filter(|word| !word.starts_with('-'))
        .collect();
    let is_wanted = |name: &str| wanted.is_empty() || wanted.iter().any(|word| word == name);
    tokio::runtime::Runtime::new()?.block_on(async {
        if is_wanted("far") {
            far_region().await?;
        }
        if is_wanted("followers") {
            followers().await?;
        }
        if is_wanted("pipelines") {
            pipelines().await?;
        }
        if is_wanted("addresses") {
            addresses().await?;
        }
        Ok(())
    })
}

async fn far_region() -> anyhow::Result<()> {
    let (_dev, port) = loop {
        let port = free_ports(1)?[0].port();
        if let Some(dev) = started(port)? {
            break (dev, port);
        }
    };
    // Only nodes are far from each other: who asked elsewhere would be near everybody.
    let client = |node: u16| {
        let endpoint = format!("127.0.0.1:{}", port + 10 * node);
        let builder = Client::builder().endpoints([endpoint]);
        builder.follow(Follow::Nobody).build()
    };
    let (home, far) = (client(0)?, client(4)?);
    let written = home.set("key", vec![b'v'; 128]).await?;
    println!("| what | where | /s | p50 | p99 |\n|--|--|--|--|--|");
    for (what, consistency) in [
        ("Get, session", Consistency::Session),
        ("Get, linearizable", Consistency::Linearizable),
    ] {
        for (place, client) in [("home", &home), ("80 ms away", &far)] {
            client.see(&written.token);
            let done = reads(client, consistency).await?;
            show(what, place, &done, TIME);
        }
    }
    let done = writes_and_reads(&far).await?;
    show("Get, session, after a Set there", "80 ms away", &done, TIME);
    ages(&home, &far).await
}

fn show(what: &str, place: &str, done: &[Duration], within: Duration) {
    let rate = done.len() as f64 / within.as_secs_f64();
    let (p50, p99) = (percentile(done, 50), percentile(done, 99));
    println!("| {what} | {place} | {rate:.0} | {p50:.1?} | {p99:.1?} |");
}

/// Of durations in order.
fn percentile(done: &[Duration], percent: usize) -> Duration {
    let last = done.len().saturating_sub(1);
    done.get(last * percent / 100).copied().unwrap_or_default()
}

async fn reads(client: &Client, consistency: Consistency) -> anyhow::Result<Vec<Duration>> {
    let mut callers = JoinSet::new();
    for _ in 0..CALLERS {
        let (client, clock) = (client.clone(), Clock::system());
        callers.spawn(async move {
            let (began, mut done) = (clock.monotonic(), Vec::new());
            while clock.monotonic() - began < TIME {
                let asked = clock.monotonic();
                client.get("key").consistency(consistency).await?;
                done.push(clock.monotonic() - asked);
            }
            anyhow::Ok(done)
        });
    }
    in_order(callers).await
}

/// How long the reads take that have to see what was written just before, in the same place.
async fn writes_and_reads(client: &Client) -> anyhow::Result<Vec<Duration>> {
    let clock = Clock::system();
    let (began, mut done) = (clock.monotonic(), Vec::new());
    for number in 0u64.. {
        if clock.monotonic() - began >= TIME {
            break;
        }
        let written = client.set("mine", number.to_string()).await?;
        let asked = clock.monotonic();
        let found = client.get("mine").await?;
        done.push(clock.monotonic() - asked);
        ensure!(found.answer.version == written.version, "{found:?}");
    }
    done.sort_unstable();
    Ok(done)
}

/// How old the far replica says its answers may be, while much is written at home.
async fn ages(home: &Client, far: &Client) -> anyhow::Result<()> {
    let mut writers = JoinSet::new();
    for writer in 0..WRITERS {
        let (client, clock) = (home.clone(), Clock::system());
        writers.spawn(async move {
            let mut every = tokio::time::interval(Duration::from_secs(1) * WRITERS / SETS);
            every.set_missed_tick_behavior(MissedTickBehavior::Delay);
            let (began, mut done) = (clock.monotonic(), Vec::new());
            while clock.monotonic() - began < WRITING {
                every.tick().await;
                let asked = clock.monotonic();
                let key = format!("written/{writer}/{}", done.len() % 1_000);
                client.set(key, vec![b'v'; 128]).await?;
                done.push(clock.monotonic() - asked);
            }
            anyhow::Ok(done)
        });
    }
    let (clock, mut ages) = (Clock::system(), Vec::new());
    let began = clock.monotonic();
    while clock.monotonic() - began < WRITING {
        let found = far.get("key").consistency(Consistency::Local).await?;
        ages.push(found.replica.lag.context("it knows its age")?);
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    ages.sort_unstable();
    show("Set", "home", &in_order(writers).await?, WRITING);
    println!(
        "\nmeanwhile the far replica was {:.0?} behind (median), {:.0?} (p99), {:.0?} at most",
        percentile(&ages, 50),
        percentile(&ages, 99),
        percentile(&ages, 100)
    );
    Ok(())
}

async fn in_order(
    mut callers: JoinSet<anyhow::Result<Vec<Duration>>>,
) -> anyhow::Result<Vec<Duration>> {
    let mut all = Vec::new();
    while let Some(done) = callers.join_next().await {
        all.extend(done??);
    }
    all.sort_unstable();
    Ok(all)
}

// ---- limits on latency ----

/// A follower's lag must be below this at each look.
const LAG_MAX: Duration = Duration::from_secs(5);

async fn followers() -> anyhow::Result<()> {
    const LOAD: Duration = Duration::from_secs(10);
    const CALLERS: usize = 64;
    const LAG_P99_MAX: Duration = Duration::from_secs(1);
    const LEVEL_WITHIN: Duration = Duration::from_secs(2);
    let cluster = Setup::new(PROGRAMS, Place::Processes).start().await?;
    let leader = cluster.leader().await?;
    let callers = vec![cluster.client_of_all(); CALLERS];
    let writes = Writes::start(callers, "k", 100, &cluster.clock);
    writes.more(CALLERS as u64).await?;
    let followers = [1, 2].map(|step| cluster.client((leader + step) % 3));

    let until = writes.now() + LOAD;
    let mut lags = Vec::new();
    while writes.now() < until {
        for follower in &followers {
            lags.push(lag(follower, &writes).await?);
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    lags.sort_unstable();
    let count = writes.count();
    writes.stop().await;

    let stopped = cluster.clock.monotonic();
    let is_level = async || {
        let status = cluster.client(leader).cluster().status().await;
        status.is_ok_and(|status| status.nodes.iter().all(|node| node.lag == 0))
    };
    cluster.until("no lag is left", is_level).await?;
    let level = cluster.clock.monotonic() - stopped;
    let (p99, longest) = (percentile(&lags, 99), percentile(&lags, 100));
    println!(
        "\nduring {count} writes in {LOAD:?}, followers were {p99:.0?} behind (p99), {longest:.0?} at \
         most, and caught up {level:.0?} later"
    );
    ensure!(
        p99 < LAG_P99_MAX && longest < LAG_MAX && level < LEVEL_WITHIN,
        "the limits are {LAG_P99_MAX:?}, {LAG_MAX:?} and {LEVEL_WITHIN:?}"
    );
    cluster.stop().await
}

/// Returns how long a follower takes to show the newest write, or the lag that it states if that is more.
async fn lag(follower: &Client, writes: &Writes) -> anyhow::Result<Duration> {
    let (_, newest) = writes.newest().context("no write was acknowledged")?;
    let began = writes.now();
    loop {
        let read = follower.get("k0").consistency(Consistency::Local).await?;
        let took = writes.now() - began;
        match read.replica.lag {
            Some(lag) if read.replica.revision >= newest.revision(0) => return Ok(took.max(lag)),
            _ if took >= LAG_MAX => return Ok(took),
            _ => {}
        }
    }
}

/// A node without the shard must not take a round trip for each key of a pipeline.
async fn pipelines() -> anyhow::Result<()> {
    const NODES: usize = 4;
    const UNITS: u32 = 100;
    const ROUND_TRIP: Duration = Duration::from_millis(40);
    let clock = Clock::system();
    let distance = Distance::between(NODES, ROUND_TRIP, &clock).await?;
    let setup = Setup::new(PROGRAMS, Place::InProcess).in_memory().resp();
    let setup = setup.nodes(NODES, NODES).shards(2);
    let setup = setup.slot_rule(SlotRule::Redis).cluster_keys("replicas: 3");
    let mut cluster = setup.behind(distance.addresses()).configure()?;
    for node in 0..NODES {
        distance.lead_to(node, cluster.addresses(node).peer);
    }
    cluster.start_together(&Vec::from_iter(0..NODES)).await?;
    cluster.settle().await?;
    let mut routing = None;
    let has_shed_a_replica = async || {
        for node in 0..NODES {
            let read = async { cluster.wire(node)?.read("key").await.context("no read") };
            let routed = cluster.metric(node, "holdfast_reads_routed_total", &[]);
            if read.await.is_ok() && routed.await.is_ok_and(|reads| reads > 0.0) {
                routing = Some(node);
            }
        }
        routing.is_some()
    };
    cluster.until("a node routes", has_shed_a_replica).await?;
    cluster.settle().await?;

    let address = cluster.addresses(routing.context("no node routes")?).resp;
    let config = redis::AsyncConnectionConfig::new().set_response_timeout(None);
    let mut connection = redis::Client::open(format!("redis://{address}"))?
        .get_multiplexed_async_connection_with_config(&config)
        .await?;
    println!("\n| {UNITS} times in one pipeline | round trips |\n|--|--|");
    for unit in [
        "HSET hash-# field 1; HSET hash-# field 2",
        "SET a-# 1; INCR a-#; GET a-#",
        "SET b-# 1; TTL b-#; STRLEN b-#",
        "SET c-# 3; MGET c-#",
        "SET d-# 4; MULTI; GET d-#; EXEC",
        "MULTI; SET e-# 5; GET e-#; EXEC",
    ] {
        let mut pipeline = redis::pipe();
        for number in 0..UNITS {
            for command in unit.replace('#', &number.to_string()).split("; ") {
                let words: Vec<&str> = command.split(' ').collect();
                pipeline.cmd(words[0]).arg(&words[1..]);
            }
        }
        let mut fastest = Duration::MAX;
        for _ in 0..2 {
            let began = clock.monotonic();
            pipeline.exec_async(&mut connection).await?;
            fastest = fastest.min(clock.monotonic() - began);
        }
        println!("| {unit} | {:.1} |", fastest.div_duration_f64(ROUND_TRIP));
        ensure!(
            fastest < ROUND_TRIP * UNITS / 2,
            "the limit is {}",
            UNITS / 2
        );
    }
    cluster.stop().await
}

async fn addresses() -> anyhow::Result<()> {
    const WRITABLE_WITHIN: Duration = Duration::from_secs(10);
    let mut cluster = Setup::new(PROGRAMS, Place::InProcess).start().await?;
    cluster.client(0).set("key", "before").await?;
    let all = [0, 1, 2];
    for node in all {
        cluster.stop_node(node).await?;
    }
    cluster.move_nodes(&all, &all)?;
    cluster.start_together(&all).await?;
    let began = cluster.clock.monotonic();
    let leader = cluster.leader().await?;
    cluster.client(leader).set("key", "after").await?;
    let took = cluster.clock.monotonic() - began;
    println!("\nnodes that all restarted on new addresses took a write after {took:.1?}");
    ensure!(took < WRITABLE_WITHIN, "the limit is {WRITABLE_WITHIN:?}");
    cluster.stop().await
}
