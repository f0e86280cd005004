//! The leaders of several shards spread over the voters, and a stopping node hands over all of its.

use std::time::Duration;

use anyhow::ensure;
use holdfast_tests::cluster::{Cluster, until};

use crate::in_process;

/// Longer than a voter must keep up before it gets leadership.
const BALANCING_DELAY: Duration = Duration::from_secs(7);

/// Returns the number of shards that each node leads.
fn led(cluster: &Cluster) -> Vec<usize> {
    let count = |node| {
        cluster.here(node).map_or(0, |node| {
            let replicas = node.replicas().replicas();
            replicas.filter(|one| one.leads().is_some()).count()
        })
    };
    (0..cluster.len()).map(count).collect()
}

async fn until_led(cluster: &Cluster, wanted: [usize; 3]) -> anyhow::Result<()> {
    let what = format!("the nodes lead {wanted:?} shards");
    until(&what, async || led(cluster) == wanted).await
}

/// Moves all shards to `to`, by a request to another node.
async fn transfer_all(cluster: &Cluster, to: usize) -> anyhow::Result<()> {
    let client = cluster.client((to + 1) % cluster.len());
    let name = Some(cluster.name(to));
    client.cluster().transfer_leader(name).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leaders_spread_again_after_a_restart() -> anyhow::Result<()> {
    let mut cluster = in_process().in_memory().shards(6).start().await?;
    until_led(&cluster, [2, 2, 2]).await?;
    cluster.stop_node(1).await?;
    until_led(&cluster, [3, 0, 3]).await?;
    cluster.start_node(1).await?;
    until_led(&cluster, [2, 2, 2]).await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leaders_spread_within_the_preferred_region() -> anyhow::Result<()> {
    let setup = in_process().in_memory().shards(4);
    let setup = setup.regions(&["eu", "us", "eu"]).leader_regions(&["eu"]);
    let cluster = setup.start().await?;
    until_led(&cluster, [2, 0, 2]).await?;
    // A manual transfer suspends balancing, but not the preference.
    transfer_all(&cluster, 1).await?;
    until("the other region leads", async || led(&cluster)[1] > 0).await?;
    until("the preferred region leads all shards", async || {
        let led = led(&cluster);
        led[0] + led[2] == 4
    })
    .await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn manual_transfer_suspends_balancing_for_ten_minutes() -> anyhow::Result<()> {
    let cluster = in_process().in_memory().shards(6).start().await?;
    until_led(&cluster, [2, 2, 2]).await?;
    transfer_all(&cluster, 0).await?;
    tokio::time::sleep(BALANCING_DELAY).await;
    // An overloaded machine may cause elections, but they would not restore the balance.
    ensure!(led(&cluster) != [2, 2, 2], "balancing was not suspended");
    cluster.clock.advance(Duration::from_secs(600));
    until_led(&cluster, [2, 2, 2]).await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stopping_node_hands_over_every_shard_and_takes_none_back() -> anyhow::Result<()> {
    let cluster = in_process().in_memory().shards(18).start().await?;
    until_led(&cluster, [6, 6, 6]).await?;
    transfer_all(&cluster, 0).await?;
    cluster.here(0)?.replicas().hand_over().await;
    until("the other nodes lead all shards", async || {
        led(&cluster)[1..].iter().sum::<usize>() == 18
    })
    .await?;
    let returned = transfer_all(&cluster, 0).await;
    ensure!(returned.is_err(), "a stopping node accepted leadership");
    cluster.stop().await
}
