//! The near cache on a busy client with several shards, in an outage, and with large values.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures::future::try_join_all;
use holdfast_client::{Answer, NearCache, NearCacheOptions};
use holdfast_tests::cluster::{PATIENCE, until};
use tokio::sync::oneshot;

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
    until("the stream is lost", async || !near.is_watching()).await?;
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn outage_serves_a_changed_key_but_not_a_deleted_one() -> anyhow::Result<()> {
    let mut cluster = in_process().in_memory().nodes(1, 1).start().await?;
    let writer = cluster.client(0);
    let reader = cluster.builder().retries(0);
    let reader = reader
        .endpoints([cluster.addresses(0).client.to_string()])
        .build()?;
    let near = reader.near_cache().start();
    until("the cache is connected", async || near.is_watching()).await?;
    for key in ["changed", "deleted"] {
        writer.set(key, "old").await?;
        until_cached(&near, key).await?;
    }
    writer.set("changed", "new").await?;
    writer.delete("deleted").await?;
    until("the deleted key is gone", async || near.len() == 1).await?;
    assert!(reader.token().is_empty());

    cluster.stop_node(0).await?;
    let kept = near.get("changed").await?;
    ensure!(kept.is_near && kept.verified_within.is_none(), "{kept:?}");
    assert!(near.get("deleted").await.is_err());
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_results_are_kept_and_invalidated() -> anyhow::Result<()> {
    let cluster = in_process().in_memory().nodes(1, 1).start().await?;
    let plain = cluster.client(0);
    let near = cluster.builder().near_cache(NearCacheOptions::new());
    let near = near
        .endpoints([cluster.addresses(0).client.to_string()])
        .build()?;
    // Only together do these exceed what a shared stream carries.
    let keys: Vec<String> = (0..50).map(|n| format!("key/{n}")).collect();
    for round in 0..2_u8 {
        let (large, small) = (vec![round; 200_000], vec![round; 4_000]);
        plain.set("large", large.clone()).await?;
        try_join_all(
            keys.iter()
                .map(|key| plain.set(key, small.clone()).into_future()),
        )
        .await?;
        for (client, is_near) in [(&plain, false), (&near, true)] {
            until("the new values are served", async || {
                let (Ok(found), Ok(batch)) =
                    (client.get("large").await, client.batch_get(&keys).await)
                else {
                    return false;
                };
                let has = |answer: &Answer, value: &[u8]| {
                    answer.is_near == is_near && answer.value.as_deref() == Some(value)
                };
                let answers = batch.results.iter().flatten();
                has(&found.answer, &large)
                    && answers.filter(|answer| has(answer, &small)).count() == keys.len()
            })
            .await?;
        }
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn loop_of_hits_on_one_thread_sees_an_invalidation() -> anyhow::Result<()> {
    let cluster = in_process().in_memory().nodes(1, 1).start().await?;
    let writer = cluster.client(0);
    writer.set("k", "old").await?;
    // The proof outlasts the test, so only an invalidation ends the hits.
    let options = NearCacheOptions::new().max_staleness(Duration::from_secs(3600));
    let reader = cluster.builder().near_cache(options);
    let reader = reader
        .endpoints([cluster.addresses(0).client.to_string()])
        .build()?;
    let (cached, is_cached) = oneshot::channel();
    let (done, is_done) = oneshot::channel();
    let reads = async move {
        while !reader.get("k").await?.answer.is_near {}
        let _ = cached.send(());
        while !done.is_closed() && reader.get("k").await?.value_str() == Some("old") {}
        let _ = done.send(());
        anyhow::Ok(())
    };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    std::thread::spawn(move || runtime.block_on(reads));
    tokio::time::timeout(PATIENCE, is_cached).await??;
    writer.set("k", "new").await?;
    tokio::time::timeout(PATIENCE, is_done).await??;
    cluster.stop().await
}
