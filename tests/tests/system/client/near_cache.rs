//! The near cache on a busy client with several shards, and in an outage.

use anyhow::{Context as _, ensure};
use futures::future::try_join_all;
use holdfast_client::NearCache;
use holdfast_tests::cluster::{PATIENCE, until};

use crate::in_process;

async fn until_cached(near: &NearCache, key: &str) -> anyhow::Result<()> {
    until("the key is cached", async || {
        near.get(key).await.is_ok_and(|found| found.is_near)
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_reads_of_several_shards_are_all_cached() -> anyhow::Result<()> {
    let cluster = in_process()
        .in_memory()
        .nodes(1, 1)
        .shards(4)
        .start()
        .await?;
    let client = cluster.builder().timeout(PATIENCE);
    let client = client
        .endpoints([cluster.addresses(0).client.to_string()])
        .build()?;
    let keys: Vec<String> = (0..64).map(|n| format!("key/{n}")).collect();
    client.set("first", "v").await?;
    for key in &keys {
        client.set(key, "v").await?;
    }
    let near = client.near_cache().start();
    until_cached(&near, "first").await?;

    try_join_all(keys.iter().map(|key| near.get(key))).await?;
    assert_eq!(near.len(), keys.len() + 1);
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cached_key_is_served_without_waiting_for_a_lost_cluster() -> anyhow::Result<()> {
    let mut cluster = in_process().in_memory().nodes(1, 1).start().await?;
    // A read that waits for the cluster outlasts the test.
    let client = cluster.builder().timeout(PATIENCE * 4).retries(u32::MAX);
    let client = client
        .endpoints([cluster.addresses(0).client.to_string()])
        .build()?;
    client.set("k", "v").await?;
    let near = client.near_cache().start();
    until_cached(&near, "k").await?;

    cluster.stop_node(0).await?;
    until("the watch is lost", async || !near.is_watching()).await?;
    let reads = async {
        for _ in 0..1000 {
            let found = near.get("k").await?;
            ensure!(
                found.is_near && found.verified_within.is_none(),
                "{found:?}"
            );
            assert_eq!(found.answer.value, Some("v".into()));
        }
        anyhow::Ok(())
    };
    let finished = tokio::time::timeout(PATIENCE, Box::pin(reads)).await;
    finished.context("the reads waited for the cluster")??;
    cluster.stop().await
}
