//! The cost of linearizable reads in a region that is far from the leader.

use std::time::Duration;

use anyhow::{Context, ensure};
use bytes::Bytes;
use futures::future::try_join_all;
use holdfast_client::Consistency as Read;
use holdfast_raft::Clock;
use holdfast_tests::{
    cluster::{Cluster, Setup},
    distance::Distance,
    stalls::{Stalls, Timing, takes_at_most},
};

use crate::processes;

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

/// One way there and back, however many read at the same time.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_far_linearizable_read_takes_one_round_trip() -> anyhow::Result<()> {
    const FAR: Duration = Duration::from_millis(200);
    const READERS: usize = 8;
    const READS: usize = 5;
    let (_distance, cluster) = apart(processes(), FAR).await?;
    let follower = cluster.follower().await?;
    let client = cluster.client(follower);
    client.set("k", "v").await?;
    let median_latency = async || {
        let stalls = Stalls::watch();
        let readers = (0..READERS).map(async |reader| {
            // Stagger the readers, so that reads begin during another reader's round trip.
            tokio::time::sleep(FAR * reader as u32 / READERS as u32).await;
            let mut took = Vec::new();
            for _ in 0..READS {
                let began = cluster.clock.monotonic();
                let read = client.get("k").consistency(Read::Linearizable).await?;
                ensure!(read.answer.value == Some(Bytes::from("v")));
                took.push(cluster.clock.monotonic() - began);
            }
            anyhow::Ok(took)
        });
        let mut took = try_join_all(readers).await?.concat();
        took.sort_unstable();
        let (least, median) = (took[0], took[took.len() / 2]);
        println!("{FAR:?} away: {least:?} at least, {median:?} in the middle");
        ensure!(least >= FAR, "nobody can know sooner who leads");
        anyhow::Ok(Timing {
            took: median,
            stall: stalls.longest(),
        })
    };
    takes_at_most(FAR * 3 / 2, median_latency).await
}
