//! With `cluster.max_feature_level`, a complete upgrade can be undone. Without it, the earlier release is refused.

use std::{convert::Infallible, path::Path, process::Command};

use anyhow::ensure;
use holdfast_client::Client;
use holdfast_tests::{
    cluster::{Cluster, Programs, until},
    web::Web,
};
use tracing::info;

use super::{
    TODAY,
    applications::{Applications, upstream},
    earlier, lead, level_of, replace, setup, start_as, take_turns, until_raised,
};

const SHARDS: u32 = 4;
const LOADED_KEYS: usize = 20;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn held_cluster_rolls_back_with_its_data_and_backups() -> anyhow::Result<()> {
    let versions = [earlier()?, TODAY];
    let [earlier, today] = versions;
    let then = level_of(earlier).await?;
    let (origin, configuration) = upstream().await?;
    let nodes = setup(earlier).shards(SHARDS).extra(configuration);
    let mut cluster = nodes.start().await?;
    until_raised(&cluster, then).await?;
    let mut applications = Applications::start(&cluster, origin).await?;

    info!("--- forward");
    for node in 0..cluster.len() {
        replace_with_limit(&mut cluster, node, today, Some(then as u32)).await?;
        applications.go_on().await?;
    }
    take_turns(&mut cluster, &mut applications, versions).await?;
    load_keys(&cluster.client_of_all()).await?;
    let status = cluster.client(0).cluster().status().await?;
    assert_eq!(f64::from(status.feature_level), then);
    let image = cluster.dir().join("held.snap");
    cluster.use_programs(today);
    let saved = cluster.holdfast(0, &["snapshot", "save", &image.to_string_lossy()])?;
    ensure!(saved.status.success(), "{saved:?}");

    info!("--- back");
    for node in 0..cluster.len() {
        replace_with_limit(&mut cluster, node, earlier, None).await?;
        applications.go_on().await?;
    }
    take_turns(&mut cluster, &mut applications, versions).await?;
    for node in 0..cluster.len() {
        check_loaded_keys(&cluster.client(node)).await?;
    }
    check_restore(earlier, &image).await?;

    info!("--- forward for good");
    for node in 0..cluster.len() {
        replace_with_limit(&mut cluster, node, today, Some(then as u32)).await?;
    }
    for node in 0..cluster.len() {
        cluster.limit_feature_level(node, None)?;
    }
    until_raised(&cluster, level_of(today).await?).await?;
    applications.stop(&cluster).await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn earlier_release_joins_only_at_its_own_level() -> anyhow::Result<()> {
    let earlier = earlier()?;
    let then = level_of(earlier).await?;
    let now = level_of(TODAY).await?;
    let admitted = 1;
    let late = 2;
    let mut cluster = setup(TODAY).nodes(3, 1).configure()?;
    cluster.limit_feature_level(0, Some(then as u32))?;
    cluster.start_node(0).await?;
    cluster.ready(0).await?;
    cluster.client(0).set("key", "value").await?;
    cluster.use_programs(earlier);
    cluster.start_node(admitted).await?;
    cluster.ready(admitted).await?;
    let read = cluster.client(admitted).get("key").await?;
    assert_eq!(read.value_str(), Some("value"));

    replace(&mut cluster, admitted, TODAY).await?;
    cluster.limit_feature_level(0, None)?;
    let client = cluster.client(0);
    until("the level rises", async || {
        let status = client.cluster().status().await;
        status.is_ok_and(|status| f64::from(status.feature_level) == now)
    })
    .await?;
    cluster.use_programs(earlier);
    cluster.start_node(late).await?;
    if now == then {
        return cluster.ready(late).await;
    }
    let refusal = format!("does not support the cluster's feature level {now}");
    cluster.until_logged(late, &refusal).await?;
    cluster.use_programs(TODAY);
    let address = cluster.addresses(late).peer.to_string();
    let added = cluster.holdfast(0, &["member", "add", cluster.name(late), &address])?;
    let stderr = String::from_utf8_lossy(&added.stderr);
    ensure!(stderr.contains(&refusal), "{added:?}");
    assert_eq!(client.cluster().status().await?.nodes.len(), 2);
    ensure!(cluster.is_running(late), "the refused node has exited");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_takes_no_writes_while_earlier_members_hold_the_level_below_the_floor()
-> anyhow::Result<()> {
    let mut cluster = setup(earlier()?).configure()?;
    for node in 0..cluster.len() {
        cluster.limit_feature_level(node, Some(18))?;
        cluster.start_node(node).await?;
    }
    cluster.ready(0).await?;
    lead(&cluster, 0).await?;
    cluster.client(0).set("key", "held").await?;

    let upgraded = 2;
    ensure!(cluster.stop_node(upgraded).await? == Some(0));
    cluster.limit_feature_level(upgraded, None)?;
    cluster.use_programs(TODAY);
    cluster.start_node(upgraded).await?;
    until("the node says why it is not ready", async || {
        let readiness = cluster.admin(upgraded, "/readyz").await;
        readiness.is_ok_and(|(status, why)| status == 503 && why.contains("feature level 18"))
    })
    .await?;
    let web = Web::new(cluster.addresses(upgraded).client).with("holdfast-timeout", "500ms");
    let refused = web.put("/v1/kv/key", "early").await?;
    ensure!(refused.status().is_server_error(), "{refused:?}");

    for node in 0..upgraded {
        cluster.limit_feature_level(node, None)?;
    }
    cluster.ready(upgraded).await?;
    assert_eq!(
        cluster.client(upgraded).get("key").await?.value_str(),
        Some("held")
    );
    cluster.client(upgraded).set("key", "raised").await?;
    cluster.stop().await
}

/// Replaces a node's program. Its file changes while it is stopped, as in the manual.
pub(super) async fn replace_with_limit(
    cluster: &mut Cluster,
    node: usize,
    programs: Programs,
    limit: Option<u32>,
) -> anyhow::Result<()> {
    ensure!(cluster.stop_node(node).await? == Some(0));
    cluster.limit_feature_level(node, limit)?;
    start_as(cluster, node, programs).await
}

/// Stores values through leases, whose records differ between the levels.
async fn load_keys(client: &Client) -> anyhow::Result<()> {
    for number in 0..LOADED_KEYS {
        let loader = || async { Ok::<_, Infallible>("loaded") };
        client
            .get_or_load(format!("loaded/{number}"), loader)
            .await?;
    }
    Ok(())
}

async fn check_loaded_keys(client: &Client) -> anyhow::Result<()> {
    for number in 0..LOADED_KEYS {
        let read = client.get(format!("loaded/{number}")).await?;
        ensure!(read.value_str() == Some("loaded"), "{read:?}");
    }
    Ok(())
}

async fn check_restore(programs: Programs, image: &Path) -> anyhow::Result<()> {
    let mut restored = setup(programs).nodes(1, 1).shards(SHARDS).configure()?;
    let mut restore = Command::new(programs.holdfastd);
    restore.args(["restore", "--from"]).arg(image);
    let output = restore
        .arg("--config")
        .arg(restored.config_file(0))
        .output()?;
    ensure!(output.status.success(), "{output:?}");
    restored.start_node(0).await?;
    restored.ready(0).await?;
    check_loaded_keys(&restored.client(0)).await?;
    restored.stop().await
}
