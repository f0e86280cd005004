//! Moves whose destination has a full, slow or unusable disk.

use std::{fs, time::Duration};

use anyhow::{Context as _, ensure};
use holdfast_proto::v1;
use holdfast_tests::{cluster::Cluster, slow_disk::SlowDisk};

use super::{
    cli::until_check_reports,
    holders, is_settled,
    moves::{Load, remove},
    placed, until_settled, until_status,
};
use crate::{
    cli::commands::User,
    linux::{
        disks::{fill, start_on_small_disk},
        slow_disks::start_on,
    },
    processes,
};

const SHARDS: u32 = 3;

/// Starts the first three of `nodes`, which hold every shard.
async fn founders_of(nodes: usize) -> anyhow::Result<Cluster> {
    let mut cluster = placed(processes(), 3, SHARDS).nodes(nodes, 3).configure()?;
    for node in 0..3 {
        cluster.start_node(node).await?;
    }
    until_settled(&cluster, 0).await?;
    Ok(cluster)
}

async fn promote(cluster: &Cluster, node: usize) -> anyhow::Result<()> {
    cluster.ready(node).await?;
    let client = cluster.client(1);
    Ok(client.cluster().promote(cluster.name(node)).await?)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs user namespaces"]
async fn replicas_move_to_a_slow_disk_rather_than_a_full_one() -> anyhow::Result<()> {
    let [full, slow] = [3, 4];
    let mut cluster = founders_of(5).await?;
    let library_dir = tempfile::tempdir()?;
    let disk = SlowDisk::build(library_dir.path())?;
    start_on_small_disk(&mut cluster, full).await?;
    start_on(&disk, &mut cluster, slow).await?;
    promote(&cluster, full).await?;
    promote(&cluster, slow).await?;
    fill(&cluster, full)?;
    disk.wait(Duration::from_millis(150))?;
    let is_full = |status: &v1::StatusResponse| {
        let mut problems = status.nodes.iter().flat_map(|node| &node.problems);
        problems.any(|problem| problem.contains("disk is full"))
    };
    until_status(&cluster, 1, "the disk is full", is_full).await?;
    // The planner follows reports that are up to a second older than the status.
    cluster.run_background_tasks().await?;

    let load = Load::start(&cluster, &[1, 2]).await?;
    remove(&cluster, 1, 0).await?;
    let is_gone = |status: &v1::StatusResponse| status.nodes.len() == 4 && is_settled(status);
    let status = until_status(&cluster, 1, "the member is gone", is_gone).await?;
    for shard in 1..SHARDS {
        assert_eq!(holders(&cluster, &status, shard), [1, 2, slow]);
    }
    let placement = status.placement.context("no placement")?;
    assert_ne!(placement.limiting_node, cluster.name(full));
    load.check(&cluster, slow).await
}

#[tokio::test(flavor = "multi_thread")]
async fn status_says_why_a_destination_cannot_open_its_replica() -> anyhow::Result<()> {
    let mut cluster = founders_of(4).await?;
    cluster.start_node(3).await?;
    promote(&cluster, 3).await?;
    // A link to itself can be neither read nor created, even by root.
    let obstacle = cluster.data_dir(3).join("state/1");
    std::os::unix::fs::symlink(&obstacle, &obstacle)?;

    let is_blocked = |status: &v1::StatusResponse| {
        let moving = status.per_shard[1].r#move.as_ref();
        moving.is_some_and(|it| it.obstacle.contains("cannot open a replica"))
    };
    let repair = async {
        until_status(&cluster, 1, "the move has an obstacle", is_blocked).await?;
        let problem = "the move of shard 1 is blocked";
        until_check_reports(&User::of(&cluster, 1), problem).await?;
        Ok(fs::remove_file(&obstacle)?)
    };
    tokio::try_join!(remove(&cluster, 1, 0), repair)?;
    let status = until_settled(&cluster, 1).await?;
    ensure!(holders(&cluster, &status, 1).contains(&3), "{status:?}");
    Ok(())
}
