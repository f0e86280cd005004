//! An upstream's limits and circuit breaker when several nodes lead shards.

use std::time::Duration;

use anyhow::{Context, ensure};
use futures::future::join_all;
use holdfast_client::BreakerState;
use holdfast_tests::{
    cluster::Cluster,
    origin::{Behaviour, Gate, Origin},
};
use tokio::task::JoinSet;

use super::outages::{listed, until_listed};
use crate::{in_process, users};

const SHARDS: u32 = 3;
const KEYS_PER_SHARD: usize = 12;
const PATIENCE: Duration = Duration::from_secs(60);

async fn start(origin: &Origin, upstream: &str) -> anyhow::Result<Cluster> {
    let upstream = format!(", fetch_timeout: 60s{upstream}");
    three_leaders(users(origin, &upstream, ", ttl: 1h, hard_timeout: 60s")).await
}

/// Starts three nodes that lead one shard each.
pub(super) async fn three_leaders(rules: String) -> anyhow::Result<Cluster> {
    let setup = in_process().in_memory().shards(SHARDS).extra(rules);
    setup.start().await
}

pub(super) async fn keys_of(
    cluster: &Cluster,
    shard: u32,
    count: usize,
) -> anyhow::Result<Vec<String>> {
    let wire = cluster.wire(0)?;
    let mut keys = Vec::new();
    for n in 0..10_000 {
        let key = format!("user/{n}");
        if wire.inspect(&key).await?.shard == shard {
            keys.push(key);
        }
        if keys.len() == count {
            break;
        }
    }
    Ok(keys)
}

/// Starts a read of each key. A failed read yields its error message.
fn read_all(cluster: &Cluster, keys: Vec<String>) -> JoinSet<Option<String>> {
    let (client, mut reads) = (cluster.client(0), JoinSet::new());
    for key in keys {
        let read = client.get(key).timeout(PATIENCE).into_future();
        reads.spawn(async move { read.await.err().map(|error| error.to_string()) });
    }
    reads
}

/// Returns the most calls that the origin has open while every leader has fetches queued.
async fn peak_calls(upstream: &str) -> anyhow::Result<usize> {
    let (origin, gate) = (Origin::start().await?, Gate::closed());
    origin.respond(Behaviour::text("v").after(&gate));
    let cluster = start(&origin, upstream).await?;
    let mut keys = Vec::new();
    for shard in 0..SHARDS {
        keys.extend(keys_of(&cluster, shard, KEYS_PER_SHARD).await?);
    }
    let total = keys.len() as u64;
    let reads = read_all(&cluster, keys);
    until_listed(&cluster, |upstream| {
        let running: u64 = upstream.nodes.iter().map(|at| at.calls_in_flight).sum();
        let waiting: u64 = upstream.nodes.iter().map(|at| at.fetches_waiting).sum();
        running + waiting == total && running == origin.calls_open() as u64
    })
    .await?;
    let peak = origin.calls_open_max();
    gate.open();
    let errors: Vec<String> = reads.join_all().await.into_iter().flatten().collect();
    ensure!(errors.is_empty(), "{errors:?}");
    cluster.stop().await?;
    Ok(peak)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn max_concurrent_holds_for_the_cluster() -> anyhow::Result<()> {
    assert_eq!(peak_calls(", max_concurrent: 3").await?, 3);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn limits_per_node_gives_each_leader_the_whole_limit() -> anyhow::Result<()> {
    assert_eq!(
        peak_calls(", max_concurrent: 3, limits_per: node").await?,
        9
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn breaker_opened_by_one_leader_stops_the_others() -> anyhow::Result<()> {
    let (origin, gate) = (Origin::start().await?, Gate::closed());
    origin.respond(Behaviour::status(503));
    let cluster = start(&origin, "").await?;
    let client = cluster.client(0);
    let mut others = Vec::new();
    for shard in [0, 2] {
        // Eight failures show a leader which keys the outage hits, but are too few to open the breaker.
        let keys = keys_of(&cluster, shard, 8 + KEYS_PER_SHARD).await?;
        join_all(keys[..8].iter().map(|key| client.get(key).into_future())).await;
        others.extend_from_slice(&keys[8..]);
    }
    until_listed(&cluster, |upstream| {
        upstream.breaker == BreakerState::Closed
    })
    .await?;
    let failing = keys_of(&cluster, 1, 30).await?;
    join_all(failing.iter().map(|key| client.get(key).into_future())).await;
    until_listed(&cluster, |upstream| {
        upstream.breaker != BreakerState::Closed
    })
    .await?;

    // If the breaker is half open by now, each of the two other leaders gets one probe, which hangs.
    origin.respond(Behaviour::text("v").after(&gate));
    let refused = others.len() - 2;
    let mut reads = read_all(&cluster, others.clone());
    for _ in 0..refused {
        let error = reads.join_next().await.context("no read")??;
        let error = error.context("the read was refused")?;
        ensure!(error.contains("BREAKER"), "{error}");
    }

    gate.open();
    reads.join_all().await;
    cluster
        .until("the probes succeed", async || {
            let reads = join_all(others.iter().map(|key| client.get(key).into_future())).await;
            reads.iter().all(Result::is_ok)
        })
        .await?;
    // After one answer, reads pass the breaker without being probes. They may have left no key to probe with.
    let mut number = 10_000;
    cluster
        .until("further misses close the breaker", async || {
            number += 1;
            let is_read = client.get(format!("user/{number}")).await.is_ok();
            let upstream = listed(&client).await;
            is_read && upstream.is_ok_and(|upstream| upstream.breaker == BreakerState::Closed)
        })
        .await?;
    until_listed(&cluster, |upstream| {
        upstream.breaker == BreakerState::Closed
    })
    .await?;
    cluster.stop().await
}
