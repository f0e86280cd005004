//! The earlier release serves a cluster that today's founded, whose revisions begin at the clock.

use std::time::Duration;

use anyhow::ensure;
use holdfast_client::Consistency;
use holdfast_proto::SlotRule;
use holdfast_tests::cluster::{Cluster, until};

use super::{TODAY, earlier, replace, setup};

const SHARDS: u32 = 4;
const KEYS: usize = 20;

/// The cluster moves replicas only once its members have been the same for this long.
const BALANCE_DELAY: Duration = Duration::from_secs(30);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn earlier_release_joins_and_takes_over_a_placed_cluster() -> anyhow::Result<()> {
    let setup = setup(TODAY).nodes(4, 3).shards(SHARDS);
    let mut cluster = setup
        .slot_rule(SlotRule::Redis)
        .cluster_keys("replicas: 3")
        .configure()?;
    for node in 0..3 {
        cluster.start_node(node).await?;
    }
    for node in 0..3 {
        cluster.ready(node).await?;
    }
    let mut versions = Vec::new();
    for number in 0..KEYS {
        versions.push(
            cluster
                .client(0)
                .set(format!("k{number}"), "v")
                .await?
                .version,
        );
    }
    ensure!(
        versions.iter().all(|version| *version > KEYS as u64),
        "{versions:?}"
    );

    let joining = 3;
    cluster.use_programs(earlier()?);
    cluster.start_node(joining).await?;
    cluster.ready(joining).await?;
    let members = cluster.client(0);
    members.cluster().promote(cluster.name(joining)).await?;
    tokio::time::sleep(BALANCE_DELAY).await;
    until("a shard with keys has moved to the new node", async || {
        let shards = cluster
            .client(0)
            .cluster()
            .status()
            .await
            .map(|status| status.per_shard);
        let name = cluster.name(joining).to_owned();
        shards.is_ok_and(|shards| shards[1..].iter().any(|shard| shard.voters.contains(&name)))
    })
    .await?;
    check_versions(&cluster, &versions).await?;
    for node in 0..3 {
        replace(&mut cluster, node, earlier()?).await?;
    }
    check_versions(&cluster, &versions).await?;
    let written = cluster
        .client(0)
        .set("k0", "w")
        .if_version(versions[0])
        .await?;
    ensure!(written.version > versions[0], "{written:?}");
    cluster.stop().await
}

async fn check_versions(cluster: &Cluster, versions: &[u64]) -> anyhow::Result<()> {
    for node in 0..cluster.len() {
        let client = cluster.client(node);
        for (number, version) in versions.iter().enumerate() {
            let found = client
                .get(format!("k{number}"))
                .consistency(Consistency::Linearizable)
                .await?;
            assert_eq!(
                (found.value_str(), found.answer.version),
                (Some("v"), *version)
            );
        }
    }
    Ok(())
}
