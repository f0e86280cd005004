//! A restarted node that the leader cannot reach, as when DNS still returns its previous address.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use holdfast_raft::Clock;
use holdfast_tests::{distance::Distance, web::Web};
use tracing::info;

use crate::processes;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_node_is_ready_once_the_leader_reaches_it() -> anyhow::Result<()> {
    let distance = Distance::between(3, Duration::ZERO, &Clock::system()).await?;
    let setup = processes().behind(distance.addresses());
    let mut cluster = setup.in_memory().configure()?;
    for node in 0..3 {
        distance.lead_to(node, cluster.addresses(node).peer);
        cluster.start_node(node).await?;
    }
    cluster.leader_of(&[0, 1, 2]).await?;
    cluster.client(2).set("k", "before").await?;

    info!("--- it reaches the others, but they cannot reach it");
    cluster.stop_node(2).await?;
    cluster.leader_of(&[0, 1]).await?;
    distance.make_unreachable(2);
    cluster.start_node(2).await?;
    let is_unreached = async || {
        let probe = cluster.admin(2, "/readyz").await;
        matches!(probe, Ok((503, why)) if why.contains("has not reached this node"))
    };
    let reported = cluster.until("it says why", is_unreached).await;
    reported.with_context(|| cluster.log_of(2))?;
    let health = cluster.holdfast(2, &["cluster", "health", "--self"])?;
    ensure!(!health.status.success(), "{health:?}");

    info!("--- the address works again");
    distance.join();
    cluster.ready(2).await?;
    let web = Web::new(cluster.addresses(2).client);
    let written = web.put("/v1/kv/k", "after").await?;
    ensure!(written.status().is_success(), "{written:?}");

    info!("--- without a quorum, it is ready for reads");
    for node in [2, 1, 0] {
        cluster.stop_node(node).await?;
    }
    cluster.start_node(2).await?;
    cluster.ready(2).await?;
    cluster.stop().await
}
