//! Disk limits and policy quotas when each node holds only some shards.

use std::{fs, ops::Range, time::Duration};

use anyhow::{Context as _, bail, ensure};
use holdfast_client::Client;
use holdfast_proto::v1;
use holdfast_tests::{
    cluster::{Cluster, until},
    speed,
};

use super::{
    cli::until_check_reports, holders, moves::remove, placed, start, status, until_settled,
    until_status,
};
use crate::{
    capacity::eviction::{VALUE_BYTES, set_all, value},
    cli::commands::User,
    in_process, processes,
    storage::durability::is_disk_full,
};

const DISK_BYTES: usize = 16 << 20;
const POLICY_BYTES: usize = 1 << 20;
/// The number of values that add up to one node's `storage.max_bytes`.
const DISK_VALUES: usize = DISK_BYTES / VALUE_BYTES;
/// The number of values that fill a policy's `max_bytes`.
const POLICY_VALUES: usize = POLICY_BYTES.div_ceil(VALUE_BYTES);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn policy_quotas_cover_the_shards_of_other_nodes() -> anyhow::Result<()> {
    let policies =
        "[{match: fixed/*, max_bytes: 1MiB}, {match: small/*, eviction: all, max_bytes: 1MiB}]";
    let cluster = start_with(4, 5, policies).await?;
    let (client, quota) = (cluster.client_of_all(), POLICY_BYTES as f64);

    // No node holds all of these values, so none is at the quota by itself.
    set_all(&client, "fixed", 0..POLICY_VALUES).await?;
    until_policy_holds(&cluster, "fixed/*", quota..1.1 * quota).await?;
    until("a new key is refused", async || {
        match client.set("fixed/new", value(0)).await {
            Ok(_) => _ = client.delete("fixed/new").await,
            Err(error) => return error.to_string().contains("max_bytes"),
        }
        false
    })
    .await?;

    set_all(&client, "small", 0..3 * POLICY_VALUES).await?;
    until_policy_holds(&cluster, "small/*", quota / 4.0..quota).await?;
    until_policy_holds(&cluster, "fixed/*", quota..1.1 * quota).await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_cache_shrinks_from_six_to_five_nodes() -> anyhow::Result<()> {
    let cluster = start_with(6, 7, "[{match: \"*\", eviction: all}]").await?;
    let staying = (0..5).map(|node| cluster.addresses(node).client.to_string());
    // A write may wait for eviction, and then for its shard's next leader.
    let timeout = speed::limit(Duration::from_secs(5));
    let client = cluster
        .builder()
        .endpoints(staying)
        .timeout(timeout)
        .build()?;
    // Six nodes with three replicas hold at most twice one node's quota.
    set_all(&client, "old", 0..2 * DISK_VALUES).await?;
    let full = until_within_capacity(&cluster, 6).await?;
    let evicted = cluster.metric(5, "holdfast_evictions_applied_total", &[]);
    ensure!(evicted.await? > 0.0, "the cache is not full");
    // More than one node's capacity, which is about half of its quota.
    ensure!(
        full > DISK_BYTES as u64 * 2 / 3,
        "only {full} bytes are stored"
    );

    let written = set_all(&client, "during", 0..DISK_VALUES / 4);
    tokio::try_join!(remove(&cluster, 0, 5), written)?;

    set_all(&client, "new", 0..DISK_VALUES / 4).await?;
    let shrunk = until_within_capacity(&cluster, 5).await?;
    ensure!(shrunk > full / 2, "{shrunk} of {full} bytes are left");
    assert_eq!(status(&cluster, 0).await?.nodes.len(), 5);
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removal_is_refused_if_unevictable_entries_would_not_fit() -> anyhow::Result<()> {
    let cluster = start_with(4, 5, "[]").await?;
    let client = cluster.client_of_all();
    let count = fill(&client).await?;

    let refused = remove(&cluster, 0, 3).await.err().context("no refusal")?;
    ensure!(format!("{refused:#}").contains("evict"), "{refused:#}");

    let status = status(&cluster, 0).await?;
    assert_eq!(status.nodes.len(), 4);
    ensure!(status.placement.context("placement")?.leaving.is_empty());
    for number in 0..count {
        let found = client.get(format!("kept/{number}")).await?;
        ensure!(
            found.answer.value == Some(value(number)),
            "{number} is lost"
        );
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn balancing_waits_until_the_entries_fit() -> anyhow::Result<()> {
    let setup = placed(processes(), 3, 3).nodes(4, 3);
    let mut cluster = setup.extra("storage: {max_bytes: 128MiB}").configure()?;
    let config = fs::read_to_string(cluster.config_file(3))?;
    fs::write(cluster.config_file(3), config.replace("128MiB", "16MiB"))?;
    cluster.start_together(&[0, 1, 2]).await?;
    until_settled(&cluster, 0).await?;
    let client = cluster.client(0);
    // Each of the two shards exceeds the small node's capacity.
    set_all(&client, "kept", 0..DISK_VALUES * 3 / 2).await?;
    cluster.start_node(3).await?;
    cluster.ready(3).await?;
    client.cluster().promote(cluster.name(3)).await?;

    let is_blocked = |status: &v1::StatusResponse| {
        let mut moves = status.per_shard.iter().flat_map(|shard| &shard.r#move);
        moves.any(|it| it.step == "blocked" && it.obstacle.contains("cannot be evicted"))
    };
    let blocked = until_status(&cluster, 1, "a move is blocked", is_blocked).await?;
    ensure!(!blocked.placement.context("no placement")?.is_balanced);
    assert_eq!(blocked.nodes[3].replicas, 1, "the node holds only shard 0");
    until_check_reports(&User::of(&cluster, 1), "cannot be evicted").await?;

    // The obstacle's advice.
    cluster.stop_node(3).await?;
    fs::write(cluster.config_file(3), config)?;
    cluster.start_node(3).await?;
    let is_balanced = |status: &v1::StatusResponse| {
        status.nodes[3].replicas == 2 && status.placement.as_ref().is_some_and(|it| it.is_balanced)
    };
    until_status(&cluster, 1, "the shards are balanced", is_balanced).await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn move_to_an_empty_node_evicts_no_compressible_entries() -> anyhow::Result<()> {
    let extra = "storage: {max_bytes: 32MiB}\npolicy_defaults: {eviction: all}";
    let setup = placed(processes(), 3, 3).nodes(4, 3);
    let mut cluster = setup.extra(extra).configure()?;
    cluster.start_together(&[0, 1, 2]).await?;
    until_settled(&cluster, 0).await?;
    let client = cluster.client(1);
    // Each of the two shards is larger than the capacity that an empty node reports.
    let keys = Vec::from_iter((0..3 * DISK_VALUES).map(|number| format!("text/{number}")));
    for key in &keys {
        client.set(key.clone(), vec![b'a'; VALUE_BYTES]).await?;
    }
    cluster.start_node(3).await?;
    cluster.ready(3).await?;
    client.cluster().promote(cluster.name(3)).await?;

    remove(&cluster, 1, 0).await?;

    let status = until_settled(&cluster, 1).await?;
    assert_eq!(holders(&cluster, &status, 1), [1, 2, 3]);
    for key in keys {
        let found = client.get(key.clone()).await?;
        ensure!(found.answer.value.is_some(), "{key} was evicted");
    }
    cluster.stop().await
}

async fn start_with(nodes: usize, shards: u32, policies: &str) -> anyhow::Result<Cluster> {
    let config = format!(
        "storage: {{max_bytes: {}MiB}}\npolicies: {policies}",
        DISK_BYTES >> 20
    );
    start(placed(in_process(), nodes, shards).extra(config)).await
}

/// Writes values until a disk is full, and returns their number.
async fn fill(client: &Client) -> anyhow::Result<usize> {
    for number in 0..3 * DISK_VALUES {
        if let Err(error) = client.set(format!("kept/{number}"), value(number)).await {
            is_disk_full(&error)?;
            return Ok(number);
        }
    }
    bail!("no disk became full")
}

/// Waits until every node reports that a policy's entries take `bytes`.
async fn until_policy_holds(
    cluster: &Cluster,
    pattern: &str,
    bytes: Range<f64>,
) -> anyhow::Result<()> {
    let label = format!("policy=\"{pattern}\"");
    for node in 0..cluster.len() {
        until(&format!("`{pattern}` takes {bytes:?} bytes"), async || {
            let stored = cluster
                .metric(node, "holdfast_policy_stored_bytes", &[&label])
                .await;
            stored.is_ok_and(|stored| bytes.contains(&stored))
        })
        .await?;
    }
    Ok(())
}

/// Waits until the first `nodes` nodes are within their capacity. Returns the size of all shards.
async fn until_within_capacity(cluster: &Cluster, nodes: usize) -> anyhow::Result<u64> {
    for node in 0..nodes {
        until("a node is within its capacity", async || {
            let metric = async |name| cluster.metric(node, name, &[]).await.unwrap_or(0.0);
            let capacity = metric("holdfast_capacity_bytes").await;
            (1.0..=capacity).contains(&metric("holdfast_stored_bytes").await)
        })
        .await?;
    }
    let shards = status(cluster, 0).await?.per_shard;
    Ok(shards.iter().map(|shard| shard.stored_bytes).sum())
}
