//! Shards on subsets of the nodes: routing, moves, backups and the operator's commands.

mod backup;
mod cli;
mod clients;
mod coalesced_reads;
mod disks;
mod eviction;
mod failover;
mod moves;
mod proxy;
mod recovery;
mod redis;
mod redis_cluster;
mod refresh;
mod routing;
mod scans;
mod slow_commits;
mod spread;
mod stale_holders;
mod watches;

use std::time::Duration;

use anyhow::Context as _;
use holdfast_proto::{
    ShardId, SlotRule, SlotTable,
    v1::{self, cluster_service_client::ClusterServiceClient},
};
use holdfast_tests::cluster::{Cluster, Setup};

/// How long all moves of a test may take.
const MOVES_TIMEOUT: Duration = Duration::from_secs(150);
const POLL_EVERY: Duration = Duration::from_millis(100);

/// Configures `nodes` voters with three replicas of each shard, under the `redis` slot rule.
fn placed(setup: Setup, nodes: usize, shards: u32) -> Setup {
    let setup = setup.nodes(nodes, nodes).shards(shards);
    setup.slot_rule(SlotRule::Redis).cluster_keys("replicas: 3")
}

/// Starts a cluster, and waits until it has shed its surplus replicas.
async fn start(setup: Setup) -> anyhow::Result<Cluster> {
    let cluster = setup.start().await?;
    until_settled(&cluster, 0).await?;
    // The moves have changed the preferred leaders.
    cluster.settle().await?;
    Ok(cluster)
}

async fn status(cluster: &Cluster, node: usize) -> anyhow::Result<v1::StatusResponse> {
    let mut client = ClusterServiceClient::new(cluster.channel(node));
    Ok(client.status(v1::StatusRequest {}).await?.into_inner())
}

/// Waits until the status on `node` satisfies `holds`, and returns it.
async fn until_status(
    cluster: &Cluster,
    node: usize,
    what: &str,
    holds: impl Fn(&v1::StatusResponse) -> bool,
) -> anyhow::Result<v1::StatusResponse> {
    let mut last = None;
    let polled = tokio::time::timeout(MOVES_TIMEOUT, async {
        loop {
            match status(cluster, node).await {
                Ok(status) if holds(&status) => return status,
                other => last = Some(other),
            }
            tokio::time::sleep(POLL_EVERY).await;
        }
    });
    let polled = polled.await;
    polled.with_context(|| format!("waited for: {what}; last status: {last:#?}"))
}

/// Waits until every shard has a leader and its voters, no move runs, and the former holders have
/// deleted their replicas. Balancing may still follow, once the members have been the same for 30 s.
async fn until_settled(cluster: &Cluster, node: usize) -> anyhow::Result<v1::StatusResponse> {
    until_status(cluster, node, "the shards are placed", is_settled).await
}

fn is_settled(status: &v1::StatusResponse) -> bool {
    let is_placed = |shard: &v1::ShardStatus| {
        !shard.leader.is_empty()
            && shard.r#move.is_none()
            && (shard.shard == 0 || shard.voters.len() == shard.wanted_voters as usize)
    };
    let has_no_surplus = |node: &v1::NodeStatus| {
        let holds = |it: &&v1::ShardStatus| {
            it.voters.contains(&node.name) || it.learners.contains(&node.name)
        };
        node.replicas as usize == status.per_shard.iter().filter(holds).count()
    };
    status.placement.is_some()
        && status.per_shard.iter().all(is_placed)
        && status.nodes.iter().all(has_no_surplus)
}

/// Returns a key's shard under the `redis` slot rule.
fn shard_of(status: &v1::StatusResponse, key: &str) -> ShardId {
    let table = SlotTable::new(status.shards, SlotRule::Redis);
    table.shard_of(key.as_bytes())
}

/// Returns the nodes that hold a shard.
fn holders(cluster: &Cluster, status: &v1::StatusResponse, shard: ShardId) -> Vec<usize> {
    let shard = &status.per_shard[shard as usize];
    let holds = |name: &str| {
        shard
            .voters
            .iter()
            .chain(&shard.learners)
            .any(|it| it == name)
    };
    let nodes = 0..cluster.len();
    nodes.filter(|&node| holds(cluster.name(node))).collect()
}

/// Returns a key that starts with `prefix`, and whose shard `node` does not hold.
fn remote_key(cluster: &Cluster, status: &v1::StatusResponse, node: usize, prefix: &str) -> String {
    let mut keys = (0..10_000).map(|number| format!("{prefix}{number}"));
    keys.find(|key| !holders(cluster, status, shard_of(status, key)).contains(&node))
        .expect("the node lacks some shard")
}
