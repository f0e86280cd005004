//! A cluster with slow syncs replaces a failed leader, and a voter with a slow disk does not lead. The
//! simulation's scenarios check how long that takes.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use holdfast_tests::{
    cluster::{Cluster, Setup},
    slow_disk::SlowDisk,
    writes::Writes,
};
use tracing::info;

use crate::processes;

const SYNC: Duration = Duration::from_millis(150);
const SECOND: Duration = Duration::from_secs(1);
const KILLS: usize = 2;
const WRITERS: u64 = 4;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failover_with_slow_syncs_loses_no_write() -> anyhow::Result<()> {
    // A real disk would add its own latency to each sync, and the timeouts would grow with it.
    let mut cluster = processes().in_memory().configure()?;
    // The cluster's directory may be mounted `noexec`.
    let library_dir = tempfile::tempdir()?;
    let disk = SlowDisk::build(library_dir.path())?;
    for node in 0..cluster.len() {
        start_on(&disk, &mut cluster, node).await?;
    }
    for node in 0..cluster.len() {
        cluster.ready(node).await?;
    }
    let leader = cluster.leader().await?;

    disk.wait(SYNC)?;
    info!("--- the tool delays: a write waits for a sync");
    let client = cluster.client(leader);
    let began = cluster.clock.monotonic();
    client.set("first", "written").await?;
    ensure!(cluster.clock.monotonic() - began >= SYNC, "no delay");

    for round in 0..KILLS {
        fail_over(&mut cluster, &disk, round).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_disk_outside_the_quorum_does_not_lead() -> anyhow::Result<()> {
    let setup = Setup {
        nodes: 5,
        expect: 5,
        ..processes().in_memory()
    };
    let mut cluster = setup.configure()?;
    let library_dirs = (0..cluster.len()).map(|_| tempfile::tempdir());
    let library_dirs = library_dirs.collect::<Result<Vec<_>, _>>()?;
    let mut disks = Vec::new();
    for (node, dir) in library_dirs.iter().enumerate() {
        disks.push(SlowDisk::build(dir.path())?);
        start_on(&disks[node], &mut cluster, node).await?;
    }
    cluster.settle().await?;
    let writes = Writes::start(vec![cluster.client_of_all()], "", 10, &cluster.clock);
    writes.more(20).await?;
    let slow = cluster.leader().await?;
    disks[slow].wait(SECOND)?;
    let has_moved = async || cluster.leader().await.is_ok_and(|leader| leader != slow);
    cluster.until("a fast voter leads", has_moved).await?;
    writes.more(20).await?;
    cluster.kill(cluster.leader().await?)?;
    // The old leader may have answered one write.
    writes.more(2).await?;
    ensure!(
        cluster.leader().await? != slow,
        "the slow voter was elected"
    );
    ensure!(
        !cluster.log_of(slow).contains("leadership transfer failed"),
        "the slow voter reported its transfer as failed"
    );
    Ok(())
}

pub(crate) async fn start_on(
    disk: &SlowDisk,
    cluster: &mut Cluster,
    node: usize,
) -> anyhow::Result<()> {
    let wrapper = disk.wrapper();
    let wrapper: Vec<&str> = wrapper.iter().map(String::as_str).collect();
    cluster.start_with(node, &wrapper).await
}

/// Kills and restarts the leader under load.
async fn fail_over(cluster: &mut Cluster, disk: &SlowDisk, round: usize) -> anyhow::Result<()> {
    let clients = (0..WRITERS).map(|_| cluster.client_of_all()).collect();
    let writes = Writes::start(clients, format!("{round}/"), 10, &cluster.clock);
    writes.more(24).await?;

    info!(round, "--- kill the leader");
    let leader = cluster.leader().await?;
    cluster.kill(leader)?;
    // The old leader may have answered one write of each writer.
    writes.more(WRITERS + 1).await?;

    // Opening a store takes many syncs.
    disk.wait(Duration::ZERO)?;
    start_on(disk, cluster, leader).await?;
    cluster.ready(leader).await?;
    disk.wait(SYNC)?;
    let logs = || (0..3).map(|node| cluster.log_of(node)).collect::<String>();
    writes.more(4).await.with_context(logs)?;
    disk.wait(Duration::ZERO)?;
    let written = writes.stop().await;
    written.check(&cluster.client((leader + 1) % 3)).await?;
    disk.wait(SYNC)?;
    Ok(())
}
