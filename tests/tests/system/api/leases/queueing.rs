//! `get_or_load` does not make callers wait for a lease that cannot help them.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use anyhow::ensure;
use futures::future::try_join_all;
use holdfast_client::Error;
use holdfast_raft::Clock;
use holdfast_tests::cluster::{PATIENCE, until};
use tokio::sync::Barrier;

use super::{MINUTE, cluster};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stale_value_is_served_without_waiting_for_a_quorum() -> anyhow::Result<()> {
    let mut cluster = cluster("").await?;
    let survivor = cluster.follower().await?;
    let client = cluster.client(survivor);
    let load = |key| client.get_or_load(key, || async { Ok::<_, Error>("new") });
    for key in ["healthy", "outage"] {
        let set = client.set(key, "old").ttl(MINUTE);
        set.stale_while_revalidate(10 * MINUTE).await?;
        client.invalidate(key).await?;
    }
    assert_eq!(load("healthy").await?, "old");
    until("the value is refreshed", async || {
        load("healthy").await.is_ok_and(|value| value == "new")
    })
    .await?;

    for node in (0..3).filter(|&node| node != survivor) {
        cluster.stop_node(node).await?;
    }
    let clock = Clock::system();
    for _ in 0..10 {
        assert_eq!(load("outage").await?, "old");
    }
    // Without a quorum, each lease request takes a second.
    let took = clock.monotonic();
    ensure!(took < Duration::from_secs(5), "ten calls took {took:?}");
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn callers_do_not_queue_behind_an_oversized_value() -> anyhow::Result<()> {
    const CALLERS: usize = 4;
    const BYTES: usize = 1_200_000;
    let cluster = cluster("").await?;
    let client = cluster.client_of_all();
    let runs = Arc::new(AtomicUsize::new(0));
    let together = Arc::new(Barrier::new(CALLERS));
    let load = || {
        let (runs, together) = (runs.clone(), together.clone());
        let load = move || async move {
            if runs.fetch_add(1, Ordering::Relaxed) > 0 {
                together.wait().await;
            }
            Ok::<_, Error>(vec![0_u8; BYTES])
        };
        client
            .get_or_load("report", load)
            .timeout(PATIENCE)
            .into_future()
    };
    assert_eq!(load().await?.len(), BYTES);
    for value in try_join_all((0..CALLERS).map(|_| load())).await? {
        assert_eq!(value.len(), BYTES);
    }
    cluster.stop().await
}
