//! `cluster.max_feature_level` holds the cluster's level, and the commands show it.

use std::path::PathBuf;

use anyhow::ensure;
use holdfast_proto::feature_level::FLOOR;
use holdfast_tests::{
    cluster::{Cluster, until},
    web::Web,
};
use serde_json::Value;

use super::hash_tags::set_rule;
use crate::{processes, storage::stored_releases::unpack};

const SHARDS: u32 = 2;

fn run(cluster: &Cluster, arguments: &[&str]) -> anyhow::Result<String> {
    let output = cluster.holdfast(0, arguments)?;
    ensure!(output.status.success(), "{arguments:?}: {output:?}");
    Ok(String::from_utf8(output.stdout)?)
}

fn has_level_row(table: &str, level: u32) -> bool {
    let mut rows = table.lines().map(str::split_whitespace);
    rows.any(|words| words.eq(["level", &level.to_string()]))
}

/// Returns whether every shard on every node is at `level`.
async fn is_at(cluster: &Cluster, level: u32) -> bool {
    for node in 0..cluster.len() {
        for shard in 0..SHARDS {
            let label = format!("shard=\"{shard}\"");
            let found = cluster
                .metric(node, "holdfast_feature_level", &[&label])
                .await;
            if !found.is_ok_and(|found| found == f64::from(level)) {
                return false;
            }
        }
    }
    true
}

/// Starts the nodes of a release at level 18, each with the limit in the returned file, which is missing.
async fn start_held() -> anyhow::Result<(Cluster, PathBuf)> {
    let mut cluster = unpack("fb8ae4a5")?;
    let file = cluster.dir().join("level");
    for node in 0..cluster.len() {
        let limit = format!("cluster: {{max_feature_level: {{file: {file:?}}}, ");
        set_rule(&cluster, node, "cluster: {", &limit)?;
        cluster.start_node(node).await?;
    }
    Ok((cluster, file))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_file_keeps_old_data_below_the_floor_and_unready() -> anyhow::Result<()> {
    let (cluster, file) = start_held().await?;
    for node in 0..cluster.len() {
        cluster.until_logged(node, "leader elected").await?;
        until("the node says why it is not ready", async || {
            let readiness = cluster.admin(node, "/readyz").await;
            readiness.is_ok_and(|(status, why)| status == 503 && why.contains("missing or empty"))
        })
        .await?;
        let web = Web::new(cluster.addresses(node).client).with("holdfast-timeout", "500ms");
        let refused = web.put("/v1/kv/new", "early").await?;
        ensure!(refused.status().is_server_error(), "{refused:?}");
    }
    ensure!(is_at(&cluster, 18).await, "the level has risen");

    std::fs::write(file, "none")?;
    for node in 0..cluster.len() {
        cluster.ready(node).await?;
        cluster
            .until_logged(node, "feature level has risen")
            .await?;
    }
    ensure!(is_at(&cluster, FLOOR).await);
    assert_eq!(cluster.client(0).get("new").await?.value_str(), None);
    cluster.client(0).set("new", "raised").await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_cluster_starts_at_the_floor_and_shows_it() -> anyhow::Result<()> {
    let missing = "max_feature_level: {file: /nonexistent/level}";
    let mut cluster = processes()
        .shards(SHARDS)
        .cluster_keys(missing)
        .configure()?;
    for node in 0..cluster.len() {
        cluster.start_node(node).await?;
    }
    for node in 0..cluster.len() {
        cluster.ready(node).await?;
    }
    cluster.client(0).set("key", "value").await?;
    let table = run(&cluster, &["cluster", "status"])?;
    ensure!(has_level_row(&table, FLOOR), "{table}");
    let status: Value =
        serde_json::from_str(&run(&cluster, &["-o", "json", "cluster", "status"])?)?;
    assert_eq!(status["feature_level"], FLOOR);
    let image = cluster.dir().join("image").display().to_string();
    run(&cluster, &["snapshot", "save", &image])?;
    let table = run(&cluster, &["snapshot", "status", &image])?;
    ensure!(has_level_row(&table, FLOOR), "{table}");
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_gives_the_fields_of_a_peers_problem() -> anyhow::Result<()> {
    let cluster = processes().start().await?;
    std::fs::write(cluster.config_file(1), "not: valid")?;
    let mut details = Value::Null;
    until("the rejected reload is reported", async || {
        let json = run(&cluster, &["-o", "json", "cluster", "status"]).unwrap_or_default();
        let status: Value = serde_json::from_str(&json).unwrap_or_default();
        let mut nodes = status["nodes"].as_array().into_iter().flatten();
        let node = nodes.find(|node| node["name"] == cluster.name(1));
        let problems = node.and_then(|node| node["problem_details"].as_array());
        let mut problems = problems.into_iter().flatten();
        let found = problems.find(|problem| problem["condition"] == "ConfigReloadFailed");
        details = found.cloned().unwrap_or_default();
        !details.is_null()
    })
    .await?;
    assert_eq!(details["severity"], "WARNING");
    assert_eq!(details["effect"], "SERVING");
    cluster.stop().await
}
