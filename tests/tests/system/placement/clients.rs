//! The Rust client reads from the holders of a key's shard.

use std::time::Duration;

use anyhow::ensure;
use holdfast_client::{Client, Error, Follow};
use holdfast_tests::{
    cluster::{Cluster, until},
    speed,
};

use super::{MOVES_TIMEOUT, placed, start, until_settled};
use crate::in_process;

const KEYS: usize = 50;
/// Enough rounds for the client to open Exchange streams, and for 1% to be more than one read.
const ROUNDS: usize = 4;
const DIRECT_WITHIN: Duration = Duration::from_secs(5);

fn key(number: usize) -> String {
    format!("key/{number}")
}

async fn routed(cluster: &Cluster, nodes: usize) -> anyhow::Result<f64> {
    let mut total = 0.0;
    for node in 0..nodes {
        let count = cluster.metric(node, "holdfast_reads_routed_total", &[]);
        total += count.await?;
    }
    Ok(total)
}

/// Reads every key alone and as a batch, and returns the share that the first `nodes` routed.
async fn routed_share(cluster: &Cluster, nodes: usize, client: &Client) -> anyhow::Result<f64> {
    let before = routed(cluster, nodes).await?;
    for number in (0..KEYS).cycle().take(ROUNDS * KEYS) {
        let found = client.get(key(number)).await?;
        ensure!(found.answer.is_hit(), "{found:?}");
        client.batch_get([key(number)]).await?;
    }
    let reads = 2 * ROUNDS * KEYS;
    Ok((routed(cluster, nodes).await? - before) / reads as f64)
}

/// Reads until under 1% of the reads are routed, which must hold for those after `DIRECT_WITHIN`.
async fn until_direct(cluster: &Cluster, nodes: usize, client: &Client) -> anyhow::Result<()> {
    let deadline = cluster.clock.deadline(speed::limit(DIRECT_WITHIN));
    loop {
        let is_due = deadline.has_passed();
        let share = routed_share(cluster, nodes, client).await?;
        if share < 0.01 {
            return Ok(());
        }
        ensure!(!is_due, "a share of {share} is still routed");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_go_to_holders_and_follow_moves() -> anyhow::Result<()> {
    let cluster = start(placed(in_process().in_memory(), 5, 6)).await?;
    let connect = |follow: Follow| {
        let endpoints = [cluster.addresses(0).client.to_string()];
        cluster
            .builder()
            .follow(follow)
            .endpoints(endpoints)
            .build()
    };
    let fixed = connect(Follow::Nobody)?;
    for number in 0..KEYS {
        fixed.set(key(number), "old").await?;
    }
    let share = routed_share(&cluster, 5, &fixed).await?;
    assert!(share > 0.05, "a client of one node needs routing: {share}");

    // This client only reads, so it learns the holders from routed reads.
    let client = connect(Follow::Members)?;
    client.see(&fixed.token());
    until_direct(&cluster, 5, &client).await?;
    let near = client.near_cache().prefix("key/").start();
    for number in 0..KEYS {
        near.get(key(number)).await?;
    }

    let removed = async {
        loop {
            match fixed.cluster().remove(cluster.name(4)).await {
                Ok(()) | Err(Error::NoMember { .. }) => return Ok(()),
                Err(error) if error.is_retryable() => {}
                Err(error) => return Err(error),
            }
        }
    };
    tokio::time::timeout(MOVES_TIMEOUT, removed).await??;
    until_settled(&cluster, 0).await?;
    until_direct(&cluster, 4, &client).await?;

    for number in 0..KEYS {
        fixed.set(key(number), "new").await?;
    }
    for number in 0..KEYS {
        until("the near cache has the new value", async || {
            let found = near.get(key(number)).await;
            found.is_ok_and(|it| it.answer.value.as_deref() == Some(&b"new"[..]))
        })
        .await?;
    }
    cluster.stop().await
}
