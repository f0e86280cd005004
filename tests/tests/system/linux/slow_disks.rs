//! A cluster with slow syncs keeps a running leader and replaces a failed one. The simulation's
//! scenarios cover slower disks.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use holdfast_tests::{
    slow_disk::SlowDisk,
    stalls::{Stalls, keeps_its_leader},
    writes::Writes,
};
use tracing::info;

use crate::processes;

/// For a busy machine.
const SLACK: Duration = Duration::from_secs(2);
const KILLS: usize = 2;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn syncs_of_150_ms_fail_over_within_3_s() -> anyhow::Result<()> {
    let (sync, gap_max) = (Duration::from_millis(150), Duration::from_secs(3));
    let mut cluster = processes().configure()?;
    let disk = SlowDisk::build(cluster.dir())?;
    let wrapper = disk.wrapper();
    let wrapper: Vec<&str> = wrapper.iter().map(String::as_str).collect();
    for node in 0..cluster.len() {
        cluster.start_with(node, &wrapper).await?;
    }
    for node in 0..cluster.len() {
        cluster.ready(node).await?;
    }
    let leader = cluster.leader().await?;

    disk.wait(sync)?;
    info!("--- the tool delays: a write waits for a sync");
    let client = cluster.client(leader);
    let began = cluster.clock.monotonic();
    client.set("first", "written").await?;
    ensure!(cluster.clock.monotonic() - began >= sync, "no delay");

    for kill in 0..KILLS {
        info!(kill, "--- write for a while: nobody else is elected");
        let clients = (0..4).map(|_| cluster.client_of_all()).collect();
        let writes = Writes::start(clients, format!("{kill}/"), 10, &cluster.clock);
        writes.more(4).await?;
        keeps_its_leader(&cluster, async || writes.more(20).await).await?;

        info!(kill, "--- kill the leader");
        let leader = cluster.leader().await?;
        let (stalls, killed_at) = (Stalls::watch(), writes.now());
        cluster.kill(leader)?;
        writes.more(4).await?;
        let gap = writes.longest_gap_since(killed_at);
        println!("a sync takes {sync:?}: gap {gap:?}");
        ensure!(
            gap <= gap_max + SLACK + stalls.longest(),
            "no write was acknowledged for {gap:?}"
        );
        // Opening a store takes many syncs.
        disk.wait(Duration::ZERO)?;
        cluster.start_with(leader, &wrapper).await?;
        cluster.ready(leader).await?;
        disk.wait(sync)?;
        let logs = || (0..3).map(|node| cluster.log_of(node)).collect::<String>();
        writes.more(4).await.with_context(logs)?;
        disk.wait(Duration::ZERO)?;
        let written = writes.stop().await;
        written.check(&cluster.client((leader + 1) % 3)).await?;
        disk.wait(sync)?;
    }
    Ok(())
}
