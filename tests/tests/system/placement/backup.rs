//! Saving a cluster whose nodes each lack some shards, and restoring it whole or in two stages.

use std::{
    collections::{BTreeMap, BTreeSet},
    process::Output,
};

use anyhow::{Context as _, ensure};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use holdfast_client::{Client, Consistency, Error};
use holdfast_proto::v1;
use holdfast_tests::cluster::Cluster;
use serde_json::Value;

use super::{placed, start, until_settled, until_status};
use crate::{cli::configuration, processes};

/// Each key's value and version.
pub(super) type Written = BTreeMap<String, (Vec<u8>, u64)>;

/// Writes `count` keys with values of `bytes` that do not compress.
pub(super) async fn write_keys(
    client: &Client,
    count: usize,
    bytes: usize,
) -> anyhow::Result<Written> {
    let sets = (0..count).map(async |number| {
        let key = format!("key-{number}");
        let value: Vec<u8> = (0..bytes.div_ceil(8))
            .flat_map(|_| rand::random::<u64>().to_le_bytes())
            .collect();
        let stored = client.set(&key, value.clone()).await?;
        anyhow::Ok((key, (value, stored.version)))
    });
    stream::iter(sets).buffer_unordered(4).try_collect().await
}

pub(super) async fn check_keys(client: &Client, written: &Written) -> anyhow::Result<()> {
    for (key, (value, version)) in written {
        let found = client
            .get(key)
            .consistency(Consistency::Linearizable)
            .await?;
        ensure!(
            found.answer.value.as_deref() == Some(&value[..]),
            "{key} has another value"
        );
        assert_eq!(found.answer.version, *version, "{key}");
    }
    Ok(())
}

pub(super) async fn assert_unavailable(client: &Client, key: &str) {
    let found = client.get(key).await;
    assert!(
        matches!(found, Err(Error::Unavailable { .. })),
        "{key}: {found:?}"
    );
}

/// Runs `holdfastd` for a node that does not run.
pub(super) fn holdfastd(
    cluster: &Cluster,
    node: usize,
    arguments: &[&str],
) -> anyhow::Result<Output> {
    let config = cluster.config_file(node).to_string_lossy();
    let arguments = [arguments, &["--config", &config]].concat();
    Ok(configuration::holdfastd(cluster.dir(), &arguments, &[]).output()?)
}

/// Runs `holdfast`, and returns its JSON output. Fails unless it exits with `code`.
pub(super) fn json(
    cluster: &Cluster,
    node: usize,
    arguments: &[&str],
    code: i32,
) -> anyhow::Result<Value> {
    let arguments = [&["-o", "json", "--timeout", "30s"], arguments].concat();
    let output = cluster.holdfast(node, &arguments)?;
    ensure!(output.status.code() == Some(code), "{output:?}");
    Ok(serde_json::from_slice(&output.stdout)?)
}

/// Checks that a command failed, and said `why`.
pub(super) fn assert_refused(output: &Output, why: &str) {
    let text = [&output.stdout[..], &output.stderr].concat();
    let text = String::from_utf8_lossy(&text);
    assert!(!output.status.success() && text.contains(why), "{text}");
}

/// Saves a snapshot that has every acknowledged write, and returns its path.
pub(super) fn save(cluster: &Cluster, node: usize, name: &str) -> anyhow::Result<String> {
    let path = cluster.dir().join(name).to_string_lossy().into_owned();
    let saved = json(cluster, node, &["snapshot", "save", &path], 0)?;
    assert_eq!(saved["may_be_behind"], false, "{saved}");
    Ok(path)
}

/// Returns one field of each shard in the output of `shard recover`.
pub(super) fn column<'v>(plan: &'v Value, field: &str) -> Vec<&'v str> {
    let shards = plan["shards"].as_array().into_iter().flatten();
    shards.filter_map(|shard| shard[field].as_str()).collect()
}

fn is_moving(status: &v1::StatusResponse) -> bool {
    status.per_shard.iter().any(|shard| shard.r#move.is_some())
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshots_during_moves_restore_every_shard() -> anyhow::Result<()> {
    let mut cluster = start(placed(processes(), 4, 7)).await?;
    let written = write_keys(&cluster.client(0), 200, 8 << 10).await?;

    // Node 0 lacks some shards, and reads them from holders that are changing.
    let (client, leaving) = (cluster.client(1), cluster.name(3).to_owned());
    let removal = tokio::spawn(async move { client.cluster().remove(&leaving).await });
    until_status(&cluster, 0, "a move has begun", is_moving).await?;
    let snapshot = save(&cluster, 0, "moving.snap")?;
    removal.abort();
    assert!(std::fs::read(&snapshot)?.starts_with(b"holdfast image 3\n"));
    for node in 0..cluster.len() {
        cluster.kill(node)?;
    }

    let mut restored = processes()
        .shards(7)
        .slot_rule(holdfast_proto::SlotRule::Redis)
        .configure()?;
    let output = holdfastd(&restored, 0, &["restore", "--from", &snapshot])?;
    ensure!(output.status.success(), "{output:?}");
    restored.start_node(0).await?;
    restored.ready(0).await?;
    check_keys(&restored.client(0), &written).await?;
    for node in [1, 2] {
        restored.start_node(node).await?;
    }
    let status = until_settled(&restored, 0).await?;
    assert_eq!(
        status.placement.context("the settings are kept")?.replicas,
        3
    );
    restored.kill(0)?;
    restored.leader_of(&[1, 2]).await?;
    let has_leaders = |status: &v1::StatusResponse| {
        let survivors = [restored.name(1), restored.name(2)];
        status
            .per_shard
            .iter()
            .all(|shard| survivors.contains(&&*shard.leader))
    };
    until_status(&restored, 1, "the new replicas lead", has_leaders).await?;
    check_keys(&restored.client(1), &written).await
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshot_larger_than_a_node_is_restored_in_two_stages() -> anyhow::Result<()> {
    const QUOTA: u64 = 32 << 20;
    let mut cluster = start(placed(processes(), 3, 7)).await?;
    let written = write_keys(&cluster.client(0), 132, 256 << 10).await?;
    let snapshot = save(&cluster, 0, "large.snap")?;
    assert!(std::fs::metadata(&snapshot)?.len() > QUOTA);
    for node in 0..cluster.len() {
        cluster.kill(node)?;
    }

    let quota = format!("storage: {{max_bytes: {QUOTA}B}}");
    let mut restored = placed(processes(), 3, 7).extra(quota).configure()?;
    let restore = ["restore", "--from", &snapshot, "--partial"];
    assert_refused(&holdfastd(&restored, 0, &restore[..3])?, "--partial");
    let output = holdfastd(&restored, 0, &restore)?;
    ensure!(output.status.success(), "{output:?}");
    restored.start_node(0).await?;
    restored.ready(0).await?;
    assert_unavailable(&restored.client(0), "key-0").await;
    let partial = restored.dir().join("partial.snap");
    let saved = restored.holdfast(0, &["snapshot", "save", &partial.to_string_lossy()])?;
    assert_refused(&saved, "cannot save shard 1");
    let recover = ["shard", "recover", "--from", &snapshot, "--yes"];
    let alone = json(&restored, 0, &recover[..4], 8)?;
    assert!(
        alone["blocked"][0]["obstacle"].to_string().contains("room"),
        "{alone}"
    );

    // Three nodes have no room for three copies, so each shard stays on its founder.
    restored.client(0).cluster().pause_placement().await?;
    for node in [1, 2] {
        restored.start_node(node).await?;
        restored.ready(node).await?;
    }
    let client = restored.client(1);
    let reaches_all = async || {
        let plan = client.cluster().recover_shards().plan().await;
        plan.is_ok_and(|plan| plan.silent.is_empty())
    };
    restored.until("every node responds", reaches_all).await?;
    let recovered = json(&restored, 1, &recover, 0)?;
    assert_eq!(column(&recovered, "source"), ["image"; 6]);
    assert_eq!(BTreeSet::from_iter(column(&recovered, "founder")).len(), 3);
    check_keys(&restored.client(1), &written).await?;
    assert_eq!(
        json(&restored, 1, &recover, 0)?["shards"],
        serde_json::json!([])
    );
    Ok(())
}
