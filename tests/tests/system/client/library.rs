//! The client library reads from the nearest node, fails over transparently and keeps its near
//! cache consistent.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
    time::Duration,
};

use anyhow::{Context as _, ensure};
use holdfast_client::{Client, Consistency, Member};
use holdfast_raft::Clock;
use holdfast_tests::cluster::{Cluster, PATIENCE, until};
use parking_lot::Mutex;
use tokio::{process::Command, task::JoinSet, time::timeout};
use tracing::info;

use crate::{in_process, processes};

const REGIONS: [&str; 4] = ["eu", "eu", "us", "us"];
const READERS_A_REGION: usize = 8;
const STEADY: &str = "steady";

/// As an application makes it, knowing one node only.
fn application(cluster: &Cluster, region: &str, endpoint: usize) -> anyhow::Result<Client> {
    let endpoint = cluster.addresses(endpoint).client.to_string();
    Ok(Client::builder()
        .endpoints([endpoint])
        .region(region)
        .build()?)
}

async fn knows_all(client: &Client, count: usize) -> anyhow::Result<Vec<Member>> {
    until("the client knows the members", async || {
        let _ = client.get(STEADY).await;
        client.members().len() == count
    })
    .await?;
    Ok(client.members())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_finds_the_nodes_of_its_region_and_their_changes() -> anyhow::Result<()> {
    let mut cluster = in_process()
        .nodes(4, 3)
        .learners(&[3])
        .regions(&REGIONS)
        .start()
        .await?;
    let client = application(&cluster, "us", 0)?;
    client.set(STEADY, "v").await?;
    let members = knows_all(&client, 4).await?;
    let zones: BTreeMap<_, _> = members
        .iter()
        .map(|member| {
            (
                member.name.as_str(),
                (member.region.as_str(), member.zone.as_str()),
            )
        })
        .collect();
    ensure!(zones["node-3"] == ("us", "z2"), "{members:?}");

    let region = async || client.get(STEADY).await.map(|found| found.replica.region);
    until("it reads in its region", async || {
        region().await.is_ok_and(|region| region == "us")
    })
    .await?;
    for _ in 0..50 {
        ensure!(region().await? == "us");
    }

    info!("--- the region is gone");
    cluster.stop_node(2).await?;
    cluster.stop_node(3).await?;
    for _ in 0..50 {
        ensure!(region().await? == "eu");
    }
    cluster.start_node(2).await?;
    until("it reads in its region again", async || {
        region().await.is_ok_and(|region| region == "us")
    })
    .await?;

    info!("--- one is removed");
    client.cluster().remove("node-4").await?;
    until("the client knows that one is gone", async || {
        client.members().len() == 3
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_read_fails_while_each_node_in_turn_is_killed() -> anyhow::Result<()> {
    let mut cluster = processes()
        .in_memory()
        .nodes(4, 3)
        .learners(&[3])
        .regions(&REGIONS)
        .start()
        .await?;
    let stop = Arc::new(AtomicBool::new(false));
    let mut readers = JoinSet::new();
    for region in ["eu", "us"] {
        let client = application(&cluster, region, 0)?;
        client.set(STEADY, "v").await?;
        knows_all(&client, 4).await?;
        for _ in 0..READERS_A_REGION {
            readers.spawn(read_on(client.clone(), stop.clone(), cluster.clock.clone()));
        }
    }
    for node in 0..cluster.len() {
        info!(node, "--- kill it");
        cluster.kill(node)?;
        tokio::time::sleep(Duration::from_millis(700)).await;
        cluster.start_node(node).await?;
        cluster.ready(node).await?;
    }
    stop.store(true, Ordering::Relaxed);
    let mut times = Vec::new();
    while let Some(read) = readers.join_next().await {
        times.extend(read??);
    }
    times.sort_unstable();
    let p = |percent: usize| times[times.len() * percent / 100];
    println!(
        "{} reads: p50 {:?}, p95 {:?}, p99 {:?}, longest {:?}",
        times.len(),
        p(50),
        p(95),
        p(99),
        times.last().context("no read")?
    );
    Ok(())
}

/// How long each read took: none may fail.
async fn read_on(
    client: Client,
    stop: Arc<AtomicBool>,
    clock: Clock,
) -> anyhow::Result<Vec<Duration>> {
    let mut times = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        let began = clock.monotonic();
        let read = client.get(STEADY).consistency(Consistency::Local).await;
        let found = read.with_context(|| format!("read {}", times.len()))?;
        ensure!(found.value_str() == Some("v"), "{found:?}");
        times.push(clock.monotonic() - began);
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    Ok(times)
}

/// When each number was acknowledged as the value of the key.
type Acknowledged = Arc<Mutex<Vec<(u64, Duration)>>>;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_near_cache_answers_nothing_older_than_it_claims() -> anyhow::Result<()> {
    const KEY: &str = "near/count";
    let mut cluster = processes().in_memory().start().await?;
    let (writer, reader) = (cluster.client_of_all(), cluster.client_of_all());
    writer.set(KEY, "0").await?;
    let near = reader.near_cache().prefix("near/").start();
    let acknowledged: Acknowledged = Arc::new(Mutex::new(vec![(0, cluster.clock.monotonic())]));
    let stop = Arc::new(AtomicBool::new(false));

    let writing = tokio::spawn({
        let (stop, acknowledged, clock) =
            (stop.clone(), acknowledged.clone(), cluster.clock.clone());
        async move {
            for count in 1.. {
                if stop.load(Ordering::Relaxed) {
                    return;
                }
                // One that fails may have happened: a later value is never wrong.
                if writer.set(KEY, count.to_string()).await.is_ok() {
                    acknowledged.lock().push((count, clock.monotonic()));
                }
                tokio::time::sleep(Duration::from_millis(150)).await;
            }
        }
    });
    let from_here = Arc::new(AtomicU32::new(0));
    let reading = tokio::spawn({
        let (stop, near, acknowledged) = (stop.clone(), near.clone(), acknowledged.clone());
        let (clock, from_here) = (cluster.clock.clone(), from_here.clone());
        async move {
            let mut unverified = 0;
            while !stop.load(Ordering::Relaxed) {
                let asked = clock.monotonic();
                let found = near.get(KEY).await?;
                from_here.fetch_add(u32::from(found.is_near), Ordering::Relaxed);
                let Some(within) = found.verified_within else {
                    unverified += 1;
                    continue;
                };
                let text = found.answer.value.context("no value")?;
                let count: u64 = std::str::from_utf8(&text)?.parse()?;
                let newest = acknowledged
                    .lock()
                    .iter()
                    .rfind(|(_, at)| *at + within < asked)
                    .map_or(0, |(count, _)| *count);
                ensure!(
                    count >= newest,
                    "{count} is said to be no older than {within:?}, and {newest} was acknowledged before"
                );
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            anyhow::Ok(unverified)
        }
    });

    // What follows may take most of the time from it.
    until("answers come from the near cache", async || {
        from_here.load(Ordering::Relaxed) > 100
    })
    .await?;
    for node in 0..cluster.len() {
        info!(node, "--- kill it");
        cluster.kill(node)?;
        tokio::time::sleep(Duration::from_millis(500)).await;
        cluster.start_node(node).await?;
        cluster.ready(node).await?;
    }
    info!("--- one stands still");
    cluster.pause(0)?;
    tokio::time::sleep(Duration::from_secs(1)).await;
    cluster.resume(0)?;
    stop.store(true, Ordering::Relaxed);
    let unverified = reading.await??;
    writing.await?;
    println!("{from_here:?} answers from here, {unverified} unverified");

    info!("--- all are gone");
    for node in 0..cluster.len() {
        cluster.kill(node)?;
    }
    until("the loss is noticed", async || !near.is_watching()).await?;
    let last = near.get(KEY).await?;
    ensure!(last.is_near && last.verified_within.is_none(), "{last:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn examples_run_successfully() -> anyhow::Result<()> {
    let cluster = in_process().start().await?;
    let endpoints: Vec<String> = (0..cluster.len())
        .map(|node| cluster.addresses(node).client.to_string())
        .collect();
    for example in [
        env!("CARGO_BIN_EXE_quickstart-example"),
        env!("CARGO_BIN_EXE_sessions-example"),
        env!("CARGO_BIN_EXE_near-cache-example"),
    ] {
        let mut command = Command::new(example);
        command
            .env("HOLDFAST_ENDPOINTS", endpoints.join(","))
            .kill_on_drop(true);
        let output = timeout(PATIENCE, command.output())
            .await
            .context(example)??;
        ensure!(output.status.success(), "{example}: {output:?}");
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_program_without_async_has_the_same_client() -> anyhow::Result<()> {
    let cluster = in_process().start().await?;
    let client = cluster.client_of_all();
    holdfast_raft::task::blocking(move || {
        let client = holdfast_client::Blocking::new(client)?;
        client.wait(client.set("a", "1"))?;
        client.wait(client.set("b", "2"))?;
        let keys: Result<Vec<_>, _> = client.each(client.scan().stream()).collect();
        ensure!(keys?.len() == 2);
        ensure!(client.wait(client.get("a"))?.value_str() == Some("1"));
        anyhow::Ok(())
    })
    .await?
}
