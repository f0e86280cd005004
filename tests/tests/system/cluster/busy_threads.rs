//! Leadership is unaffected by threads that are saturated with client requests.

use std::time::Duration;

use anyhow::{Context, ensure};
use holdfast_tests::{cluster::Cluster, stalls::keeps_its_leader};

use crate::in_process;

/// As many as the runtime below has.
const THREADS: usize = 2;
/// Several leases, and elections.
const BUSY: Duration = Duration::from_secs(3);
/// How often it is asked who leads, within the last third of that.
const LOOKS: u32 = 50;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn threads_that_answer_clients_are_busy_and_the_leader_stays() -> anyhow::Result<()> {
    let cluster = in_process().start().await?;
    keeps_its_leader(&cluster, async || all_are_busy(&cluster).await).await?;
    cluster.client(0).set("key", "value").await?;
    cluster.stop().await
}

async fn all_are_busy(cluster: &Cluster) -> anyhow::Result<()> {
    let busy: Vec<_> = (0..THREADS)
        .map(|_| tokio::spawn(async { std::thread::sleep(BUSY) }))
        .collect();
    // As long as no timer of theirs goes off: several leases.
    std::thread::sleep(BUSY * 2 / 3);
    for node in 0..cluster.len() {
        let replica = cluster.here(node)?.replicas().replica(0);
        let replica = replica.context("no replica")?;
        // Not at each moment, where the machine is busy too.
        let hears_a_leader = (0..LOOKS).any(|_| {
            std::thread::sleep(BUSY / 9 / LOOKS);
            replica.leader().is_some()
        });
        ensure!(hears_a_leader, "node {node} hears no leader");
    }
    for thread in busy {
        thread.await?;
    }
    Ok(())
}
