//! Elections, writes and reads work with high latency between voters, even after a long idle
//! period.

use std::time::Duration;

use anyhow::{Context, ensure};
use futures::future::try_join_all;
use holdfast_client::Consistency;
use holdfast_raft::Clock;
use holdfast_tests::{
    cluster::{Cluster, PATIENCE},
    distance::Distance,
    stalls::{Stalls, keeps_its_leader},
    writes::Writes,
};
use tracing::info;

use crate::processes;

/// Several of the longest leases.
const IDLE: Duration = Duration::from_secs(5);
/// For a busy machine.
const SLACK: Duration = Duration::from_millis(500);
/// From here on a round trip more or less is no accident.
const CLEARLY_FAR: Duration = Duration::from_millis(300);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn voters_80_ms_apart_write_after_idling_and_fail_over() -> anyhow::Result<()> {
    voters_apart(Duration::from_millis(80)).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn voters_150_ms_apart_write_after_idling_and_fail_over() -> anyhow::Result<()> {
    voters_apart(Duration::from_millis(150)).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn voters_300_ms_apart_write_after_idling_and_fail_over() -> anyhow::Result<()> {
    voters_apart(Duration::from_millis(300)).await
}

async fn voters_apart(round_trip: Duration) -> anyhow::Result<()> {
    let distance = Distance::between(3, round_trip, &Clock::system()).await?;
    let mut cluster = processes()
        .behind(distance.addresses())
        .in_memory()
        .configure()?;
    for node in 0..cluster.len() {
        distance.lead_to(node, cluster.addresses(node).peer);
        cluster.start_node(node).await?;
    }
    for node in 0..cluster.len() {
        cluster.ready(node).await?;
    }
    let leader = cluster.leader().await?;

    info!("--- the tool delays: a write waits for one way there and back");
    let client = cluster.client(leader);
    let began = cluster.clock.monotonic();
    client.set("first", "written").await?;
    ensure!(cluster.clock.monotonic() - began >= round_trip, "no delay");

    info!("--- idle, and write and read linearizably after it");
    // The leader has measured the way by then, and the cluster goes at its pace.
    tokio::time::sleep(IDLE).await;
    keeps_its_leader(&cluster, async || idles(&cluster).await).await?;

    if round_trip >= CLEARLY_FAR {
        info!("--- nobody's write waits for the answer to another's");
        cluster
            .until(
                "writes that follow each other take one round trip",
                async || {
                    let took = one_after_the_other(&cluster).await;
                    took.is_ok_and(|took| took[took.len() * 3 / 4] < took[0] * 3 / 2)
                },
            )
            .await?;
    }

    info!("--- kill the leader under writes");
    let clients = vec![cluster.client_of_all()];
    let writes = Writes::start(clients, "under-way/", 10, &cluster.clock);
    writes.more(3).await?;
    let leader = cluster.leader().await?;
    let (stalls, killed_at) = (Stalls::watch(), writes.now());
    cluster.kill(leader)?;
    writes.more(3).await?;
    let gap = writes.longest_gap_since(killed_at);
    println!("round trip {round_trip:?}: gap {gap:?}");
    ensure!(
        gap <= round_trip * 10 + Duration::from_secs(1) + SLACK + stalls.longest(),
        "no write was acknowledged for {gap:?}"
    );
    let survivor = (leader + 1) % 3;
    let written = tokio::time::timeout(PATIENCE, writes.stop()).await?;
    written.check(&cluster.client(survivor)).await
}

/// How long writes take of which each begins a moment after the one before, in order.
async fn one_after_the_other(cluster: &Cluster) -> anyhow::Result<Vec<Duration>> {
    let client = cluster.client(cluster.leader().await?);
    let write = async |number: u32| {
        tokio::time::sleep(Duration::from_millis(5) * number).await;
        let began = cluster.clock.monotonic();
        let written = client.set(format!("following/{number}"), "v").await;
        written.map(|_| cluster.clock.monotonic() - began)
    };
    let mut took = try_join_all((0..16).map(write)).await?;
    took.sort_unstable();
    Ok(took)
}

/// Writes and reads now and then.
async fn idles(cluster: &Cluster) -> anyhow::Result<()> {
    let client = cluster.client(cluster.leader().await?);
    for round in 0..3 {
        tokio::time::sleep(IDLE).await;
        let value = format!("{round}");
        client
            .set("key", value.clone())
            .await
            .with_context(|| format!("round {round}"))?;
        for node in 0..cluster.len() {
            let read = cluster
                .client(node)
                .get("key")
                .consistency(Consistency::Linearizable)
                .await
                .with_context(|| format!("round {round} on node {node}"))?;
            ensure!(read.answer.value.as_deref() == Some(value.as_bytes()));
            cluster
                .until("it says that it takes writes", async || {
                    matches!(cluster.admin(node, "/readyz/write").await, Ok((200, _)))
                })
                .await?;
        }
    }
    Ok(())
}
