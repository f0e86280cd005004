//! Clusters whose nodes are far apart.

use std::time::Duration;

use anyhow::Context;
use holdfast_raft::Clock;
use holdfast_tests::{
    cluster::{Cluster, Setup},
    distance::Distance,
};

/// Nodes as processes, each so far from all others, that can be cut off.
pub(crate) async fn apart(
    setup: Setup,
    round_trip: Duration,
) -> anyhow::Result<(Distance, Cluster)> {
    let distance = Distance::between(setup.nodes, round_trip, &Clock::system()).await?;
    let mut cluster = setup.behind(distance.addresses()).in_memory().configure()?;
    for node in 0..cluster.len() {
        distance.lead_to(node, cluster.addresses(node).peer);
        cluster.start_node(node).await?;
        distance.runs_as(node, cluster.pid(node));
    }
    for node in 0..cluster.len() {
        let ready = cluster.ready(node).await;
        ready.with_context(|| cluster.log_of(node))?;
    }
    cluster.leader().await?;
    Ok((distance, cluster))
}
