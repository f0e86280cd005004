//! An earlier release serves a cluster with placement or the `redis` slot rule if it has that feature.
//! Otherwise it refuses the cluster, and harms none of its data.

use std::{fs, process::Command};

use anyhow::ensure;
use holdfast_proto::{Feature, SlotRule};
use holdfast_tests::cluster::{Cluster, Programs, until};

use super::{TODAY, earlier, level_of, replace, setup};

const SHARDS: u32 = 4;
const KEYS: usize = 20;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn earlier_release_serves_or_refuses_placement() -> anyhow::Result<()> {
    let is_supported = is_in_earlier(Feature::Placement).await?;
    let cluster = three_of_four(SlotRule::WholeKey, is_supported).await?;
    succeed(&cluster, &["placement", "set", "--replicas", "3"])?;
    if is_supported {
        return check_service(cluster).await;
    }
    check_refusals(cluster, "uses placement", "upgrade this node").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn earlier_release_serves_or_refuses_the_redis_rule() -> anyhow::Result<()> {
    let is_supported = is_in_earlier(Feature::RedisSlots).await?;
    let cluster = three_of_four(SlotRule::Redis, is_supported).await?;
    if is_supported {
        return check_service(cluster).await;
    }
    check_refusals(cluster, "uses the slot rule `redis`", "record has format 3").await
}

/// With `is_mixed`, the third node runs the earlier release, which keeps the cluster at its feature level.
async fn three_of_four(rule: SlotRule, is_mixed: bool) -> anyhow::Result<Cluster> {
    let setup = setup(TODAY).nodes(4, 3).shards(SHARDS).slot_rule(rule);
    let mut cluster = setup.configure()?;
    let third = if is_mixed { earlier()? } else { TODAY };
    for (node, programs) in [(2, third), (0, TODAY), (1, TODAY)] {
        cluster.use_programs(programs);
        cluster.start_node(node).await?;
    }
    for node in 0..3 {
        cluster.ready(node).await?;
    }
    for number in 0..KEYS {
        cluster.client(0).set(format!("k{number}"), "v").await?;
    }
    Ok(cluster)
}

async fn is_in_earlier(feature: Feature) -> anyhow::Result<bool> {
    Ok(feature.is_in(level_of(earlier()?).await? as u32))
}

/// Checks that the release opens a data directory of the current build, and joins as a new member.
async fn check_service(mut cluster: Cluster) -> anyhow::Result<()> {
    let (member, joining) = (1, 3);
    replace(&mut cluster, member, earlier()?).await?;
    check_keys(&cluster, member).await?;
    cluster.start_node(joining).await?;
    cluster.ready(joining).await?;
    check_keys(&cluster, joining).await
}

/// Checks what the release logs when it tries to join, and to open a member's data directory.
async fn check_refusals(mut cluster: Cluster, on_join: &str, on_open: &str) -> anyhow::Result<()> {
    let (member, joining, earlier) = (2, 3, earlier()?);
    let image = cluster.dir().join("image").display().to_string();
    succeed(&cluster, &["snapshot", "save", &image])?;
    ensure!(fs::read(&image)?.starts_with(b"holdfast image 3\n"));
    refuses_image(earlier, &image)?;

    // The release would otherwise stop at the unknown setting.
    for node in [member, joining] {
        let config = fs::read_to_string(cluster.config_file(node))?;
        let config = config.replace(", slot_rule: redis", "");
        fs::write(cluster.config_file(node), config)?;
    }
    cluster.use_programs(earlier);
    cluster.start_node(joining).await?;
    let is_refused = async || cluster.log_of(joining).contains(on_join);
    until("the node is told why it cannot join", is_refused).await?;
    assert_eq!(cluster.client(0).cluster().status().await?.nodes.len(), 3);

    ensure!(cluster.stop_node(member).await? == Some(0));
    cluster.start_node(member).await?;
    let (ended, log) = (cluster.ended(member).await?, cluster.log_of(member));
    ensure!(
        ended.is_some_and(|code| code != 0),
        "it ended with {ended:?}"
    );
    ensure!(log.contains(on_open), "{log}");

    cluster.use_programs(TODAY);
    cluster.start_node(member).await?;
    cluster.ready(member).await?;
    check_keys(&cluster, member).await
}

async fn check_keys(cluster: &Cluster, node: usize) -> anyhow::Result<()> {
    for number in 0..KEYS {
        let found = cluster.client(node).get(format!("k{number}")).await?;
        assert_eq!(found.value_str(), Some("v"));
    }
    Ok(())
}

fn refuses_image(programs: Programs, image: &str) -> anyhow::Result<()> {
    let empty = setup(programs).shards(SHARDS).configure()?;
    let mut restore = Command::new(programs.holdfastd);
    restore.args(["restore", "--from", image, "--config"]);
    let output = restore.arg(empty.config_file(0)).output()?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(
        !output.status.success() && stderr.contains("format"),
        "{stderr}"
    );
    ensure!(!empty.data_dir(0).join("state").exists(), "it left a state");
    Ok(())
}

fn succeed(cluster: &Cluster, arguments: &[&str]) -> anyhow::Result<()> {
    let output = cluster.holdfast(0, arguments)?;
    ensure!(output.status.success(), "{output:?}");
    Ok(())
}
