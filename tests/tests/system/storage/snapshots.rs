//! A lagging follower catches up and stays current, however much of the log is retained.

use std::sync::Arc;

use anyhow::{Context, ensure};
use holdfast_client::{Client, Consistency};
use holdfast_tests::{cluster::Cluster, reads::Readers, writes::Writes};
use tracing::info;

use crate::processes;

const BEHIND: f64 = 5000.0;
const CALLERS: usize = 64;
/// How often each follower must reach the newest write while the load continues.
const CATCH_UPS: usize = 20;

/// 5,000 entries behind a log that keeps 1,000.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_behind_the_log_catches_up_by_one_snapshot() -> anyhow::Result<()> {
    let mut cluster = processes()
        .extra("storage: {log_keep_entries: 1000}")
        .start()
        .await?;
    Readers::prepare(&cluster.client(0)).await?;
    let (leader, behind) = (cluster.leader().await?, cluster.follower().await?);
    let steady = revision(&cluster, leader).await?;
    cluster
        .until("the follower has the steady key", async || {
            revision(&cluster, behind)
                .await
                .is_ok_and(|at| at >= steady)
        })
        .await?;

    // The commit index must be on its disk, so that it serves the key when it is back.
    cluster.run_background_tasks().await?;

    info!("--- fall behind");
    let at_kill = cluster
        .metric(leader, "holdfast_applied_index", &[])
        .await?;
    cluster.kill(behind)?;
    let writes = Arc::new(Writes::start(
        vec![cluster.client_of_all(); 8],
        "k",
        100,
        &cluster.clock,
    ));
    while cluster
        .metric(leader, "holdfast_applied_index", &[])
        .await?
        < at_kill + BEHIND
    {
        writes.more(200).await?;
    }
    let others: Vec<usize> = (0..cluster.len()).filter(|&node| node != behind).collect();
    let readers_of_others = Readers::start(&cluster, &others, &writes);

    info!("--- catch up");
    let newest = writes
        .newest()
        .context("writes were acknowledged")?
        .1
        .revision(0);
    cluster.start_node(behind).await?;
    cluster
        .until("it answers", async || {
            cluster
                .client(behind)
                .get("steady")
                .consistency(Consistency::Local)
                .await
                .is_ok()
        })
        .await?;
    let readers = Readers::start(&cluster, &[behind], &writes);
    cluster
        .until("it has what it missed", async || {
            revision(&cluster, behind)
                .await
                .is_ok_and(|at| at >= newest)
        })
        .await?;
    cluster.ready(behind).await?;
    readers.stop().await?;
    readers_of_others.stop().await?;
    let installed = cluster
        .metric(behind, "holdfast_snapshots_installed_total", &[])
        .await?;
    ensure!(installed == 1.0, "caught up by {installed} snapshots");
    let sent = async || {
        cluster
            .metric(leader, "holdfast_snapshots_sent_total", &[])
            .await
            .unwrap_or_default()
    };
    cluster
        .until("the leader knows that its snapshot arrived", async || {
            sent().await > 0.0
        })
        .await?;
    let sent = sent().await;
    ensure!(sent == 1.0, "the leader sent {sent} snapshots");

    info!("--- everything is there");
    let written = Arc::into_inner(writes)
        .context("the readers are gone")?
        .stop()
        .await;
    written.check(&cluster.client(behind)).await?;
    ensure!(
        cluster
            .metric(behind, "holdfast_snapshots_installed_total", &[])
            .await?
            == 1.0,
        "not by one snapshot"
    );
    Ok(())
}

/// Every follower reaches the newest write again and again, under as many writes as the cluster takes.
/// The `followers` part of the `regions` benchmark limits the lag.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn followers_keep_up_with_full_load() -> anyhow::Result<()> {
    let cluster = processes().start().await?;
    let leader = cluster.leader().await?;
    let writes = Writes::start(
        vec![cluster.client_of_all(); CALLERS],
        "k",
        100,
        &cluster.clock,
    );
    writes.more(CALLERS as u64).await?;
    let followers: Vec<Client> = (0..cluster.len())
        .filter(|&node| node != leader)
        .map(|node| cluster.client(node))
        .collect();
    for follower in &followers {
        cluster
            .until("it knows its lag", async || knows_its_lag(follower).await)
            .await?;
    }

    info!("--- load");
    for _ in 0..CATCH_UPS {
        writes.more(4 * CALLERS as u64).await?;
        let (_, newest) = writes.newest().context("no write was acknowledged")?;
        for follower in &followers {
            let has_newest = async || has_reached(follower, newest.revision(0)).await;
            cluster.until("it has the newest write", has_newest).await?;
        }
    }

    info!("--- rest");
    let written = writes.stop().await;
    let level = cluster.until("no lag", async || {
        let mut level = true;
        for node in 0..cluster.len() {
            level &= revision(&cluster, node)
                .await
                .is_ok_and(|at| at >= written.token.revision(0));
        }
        let status = cluster.client(leader).cluster().status().await;
        level && status.is_ok_and(|status| status.nodes.iter().all(|node| node.lag == 0))
    });
    level.await
}

async fn knows_its_lag(follower: &Client) -> bool {
    let read = follower.get("k0").consistency(Consistency::Local).await;
    read.is_ok_and(|read| read.replica.lag.is_some())
}

async fn has_reached(follower: &Client, revision: u64) -> bool {
    let read = follower.get("k0").consistency(Consistency::Local).await;
    read.is_ok_and(|read| read.replica.lag.is_some() && read.replica.revision >= revision)
}

async fn revision(cluster: &Cluster, node: usize) -> anyhow::Result<u64> {
    Ok(cluster
        .client(node)
        .get("steady")
        .consistency(Consistency::Local)
        .await?
        .replica
        .revision)
}
