//! A cluster with slow syncs keeps a running leader and replaces a failed one, and disks that it does not
//! wait for do not delay that. The simulation's scenarios cover slower disks.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use holdfast_tests::{
    cluster::{Cluster, Setup},
    slow_disk::SlowDisk,
    stalls::{Stalls, Timing, keeps_its_leader, takes_at_most},
    writes::Writes,
};
use tracing::info;

use crate::processes;

const SYNC: Duration = Duration::from_millis(150);
const GAP_MAX: Duration = Duration::from_secs(3);
/// Long timeouts would at least double this.
const FAST_GAP_MAX: Duration = Duration::from_millis(1200);
const SECOND: Duration = Duration::from_secs(1);
const KILLS: usize = 2;
const WRITERS: u64 = 4;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn syncs_of_150_ms_fail_over_within_3_s() -> anyhow::Result<()> {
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

    // An earlier round's stall counts too: like a slow sync, it can lengthen the timeouts.
    let stalls = Stalls::watch();
    let mut round = 0;
    for _ in 0..KILLS {
        takes_at_most(GAP_MAX, async || {
            round += 1;
            let took = fail_over(&mut cluster, &disk, round).await?;
            let stall = stalls.longest();
            Ok(Timing { took, stall })
        })
        .await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn past_stall_of_all_disks_does_not_delay_failover() -> anyhow::Result<()> {
    takes_at_most(FAST_GAP_MAX, async || {
        let mut cluster = processes().in_memory().configure()?;
        let library_dir = tempfile::tempdir()?;
        let disk = SlowDisk::build(library_dir.path())?;
        for node in 0..cluster.len() {
            start_on(&disk, &mut cluster, node).await?;
        }
        let writes = writes_to(&cluster).await?;
        let began = writes.now();
        // Each node begins one sync within this second.
        disk.wait(SECOND * 3 / 2)?;
        tokio::time::sleep(SECOND).await;
        disk.wait(Duration::ZERO)?;
        writes.more(20).await?;
        ensure!(writes.longest_gap_since(began) >= SECOND, "no stall");
        kill_leader(&mut cluster, &writes).await
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_disk_outside_the_quorum_neither_leads_nor_delays_failover() -> anyhow::Result<()> {
    takes_at_most(FAST_GAP_MAX, async || {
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
        let writes = writes_to(&cluster).await?;
        let slow = cluster.leader().await?;
        disks[slow].wait(SECOND)?;
        let has_moved = async || cluster.leader().await.is_ok_and(|leader| leader != slow);
        cluster.until("a fast voter leads", has_moved).await?;
        writes.more(20).await?;
        let timing = kill_leader(&mut cluster, &writes).await?;
        ensure!(
            cluster.leader().await? != slow,
            "the slow voter was elected"
        );
        ensure!(
            !cluster.log_of(slow).contains("leadership transfer failed"),
            "the slow voter reported its transfer as failed"
        );
        Ok(timing)
    })
    .await
}

/// Starts one writer, and waits until it makes progress.
async fn writes_to(cluster: &Cluster) -> anyhow::Result<Writes> {
    for node in 0..cluster.len() {
        cluster.ready(node).await?;
    }
    let writes = Writes::start(vec![cluster.client_of_all()], "", 10, &cluster.clock);
    writes.more(20).await?;
    Ok(writes)
}

/// Kills the leader, and measures the longest gap between acknowledged writes.
async fn kill_leader(cluster: &mut Cluster, writes: &Writes) -> anyhow::Result<Timing> {
    let leader = cluster.leader().await?;
    let (stalls, killed_at) = (Stalls::watch(), writes.now());
    cluster.kill(leader)?;
    // The old leader may have answered one write.
    writes.more(2).await?;
    Ok(Timing {
        took: writes.longest_gap_since(killed_at),
        stall: stalls.longest(),
    })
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

/// Kills and restarts the leader under load. Returns the longest gap between acknowledged writes.
async fn fail_over(
    cluster: &mut Cluster,
    disk: &SlowDisk,
    round: usize,
) -> anyhow::Result<Duration> {
    info!(round, "--- write for a while: the leader must not change");
    let clients = (0..WRITERS).map(|_| cluster.client_of_all()).collect();
    let writes = Writes::start(clients, format!("{round}/"), 10, &cluster.clock);
    writes.more(4).await?;
    keeps_its_leader(cluster, async || writes.more(20).await).await?;

    info!(round, "--- kill the leader");
    let leader = cluster.leader().await?;
    let killed_at = writes.now();
    cluster.kill(leader)?;
    // The old leader may have answered one write of each writer.
    writes.more(WRITERS + 1).await?;
    let gap = writes.longest_gap_since(killed_at);
    println!("a sync takes {SYNC:?}: gap {gap:?}");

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
    Ok(gap)
}
