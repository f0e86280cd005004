//! Leadership is unaffected by threads that are saturated with client requests.

use std::time::Duration;

use anyhow::{Context, ensure};

use crate::in_process;

/// As many as the runtime below has.
const THREADS: usize = 2;
/// Four of the harness's leases. A follower forgets a silent leader after two.
const BUSY: Duration = Duration::from_secs(12);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn busy_request_threads_cause_no_election() -> anyhow::Result<()> {
    let cluster = in_process().start().await?;
    let terms = cluster.terms().await?;
    let busy: Vec<_> = (0..THREADS)
        .map(|_| tokio::spawn(async { std::thread::sleep(BUSY) }))
        .collect();
    std::thread::sleep(BUSY * 2 / 3);
    for node in 0..cluster.len() {
        let replica = cluster.here(node)?.replicas().replica(0);
        let leader = replica.context("no replica")?.leader();
        ensure!(leader.is_some(), "node {node} hears no leader");
    }
    futures::future::try_join_all(busy).await?;
    assert_eq!(cluster.terms().await?, terms, "a leader was elected");
    cluster.client(0).set("key", "value").await?;
    cluster.stop().await
}
