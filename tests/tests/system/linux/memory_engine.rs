//! A node on the memory engine evicts or refuses values within `memory.limit`.

use anyhow::ensure;
use holdfast_tests::cluster::Cluster;

use super::unread_responses::peak_bytes;
use crate::{
    api::resp::connection::{RespConnection, RespReply},
    processes,
};

const LIMIT_BYTES: usize = 256 << 20;

async fn start(eviction: &str) -> anyhow::Result<(Cluster, RespConnection)> {
    let config = format!(
        "storage: {{engine: memory}}\nmemory: {{limit: 256MiB}}\npolicy_defaults: {{eviction: {eviction}}}"
    );
    let setup = processes().nodes(1, 1).resp();
    let cluster = setup.extra(config).start().await?;
    let connection = RespConnection::open(cluster.addresses(0).resp).await?;
    Ok((cluster, connection))
}

/// Sets `count` new keys in one command, and returns whether they were stored.
async fn set_new_keys(
    connection: &mut RespConnection,
    round: usize,
    count: usize,
    value: &str,
) -> anyhow::Result<bool> {
    let keys: Vec<_> = (0..count).map(|n| format!("{round}/{n}")).collect();
    let mut words = vec!["MSET"];
    words.extend(keys.iter().flat_map(|key| [key.as_str(), value]));
    let reply = connection.call_words(&words).await?;
    Ok(!matches!(reply, RespReply::Error(_)))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_and_small_values_are_evicted_within_the_memory_limit() -> anyhow::Result<()> {
    for (rounds, count, value_bytes) in [(300, 10, 100_000), (400, 1_000, 100)] {
        let (cluster, mut connection) = start("all").await?;
        let (value, mut stored) = ("v".repeat(value_bytes), 0);
        for round in 0..rounds {
            stored += usize::from(set_new_keys(&mut connection, round, count, &value).await?);
        }
        ensure!(stored > rounds / 2, "{stored} of {rounds} were stored");
        let peak = peak_bytes(&cluster)?;
        ensure!(peak <= LIMIT_BYTES, "{peak} with values of {value_bytes}");
        let evicted = cluster.metric(0, "holdfast_evictions_applied_total", &[]);
        ensure!(evicted.await? > 0.0);
        cluster.stop().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unevictable_values_are_refused_within_the_memory_limit() -> anyhow::Result<()> {
    let (cluster, mut connection) = start("never").await?;
    let (value, mut round) = ("v".repeat(100_000), 0);
    while set_new_keys(&mut connection, round, 10, &value).await? {
        round += 1;
        ensure!(round < 256, "{round} MB were accepted");
    }
    ensure!(round >= 32, "only {round} MB were accepted");
    let peak = peak_bytes(&cluster)?;
    ensure!(peak <= LIMIT_BYTES, "{peak} bytes");
    cluster.stop().await
}
