//! Get-or-load behaviour that is specific to Rust. `tests/loading` checks the contract of all libraries.

use std::{future::pending, time::Duration};

use holdfast_client::{Client, Error, LoadError};
use holdfast_tests::cluster::until;
use tokio::sync::oneshot;

use super::{MINUTE, cluster};

tokio::task_local!(static TENANT: &'static str);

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
    // The `loads` part of the `refresh` benchmark limits how long these take.
    for _ in 0..10 {
        assert_eq!(load("outage").await?, "old");
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn loader_runs_in_its_callers_task() -> anyhow::Result<()> {
    let cluster = cluster("").await?;
    let client = cluster.client_of_all();
    let load = client.get_or_load("tenant", || async { TENANT.try_with(|name| *name) });
    assert_eq!(TENANT.scope("ours", load.into_future()).await?, "ours");
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn panic_reaches_only_the_loaders_caller() -> anyhow::Result<()> {
    let cluster = cluster("").await?;
    let client = cluster.client_of_all();
    let (started, has_started) = oneshot::channel();
    let (release, released) = oneshot::channel::<&str>();
    let panics = client.get_or_load("job", || async {
        started.send(()).unwrap();
        Ok::<_, Error>(released.await.expect("the loader's bug"))
    });
    let panics = tokio::spawn(panics.into_future());
    has_started.await?;
    let other = client.get_or_load("job", || async { Ok::<_, Error>("own") });
    let other = tokio::spawn(other.into_future());
    drop(release);
    assert!(panics.await.unwrap_err().is_panic());
    assert_eq!(other.await??, "own");
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn call_that_is_no_longer_polled_blocks_no_other() -> anyhow::Result<()> {
    let cluster = cluster("").await?;
    let client = Client::builder().endpoints([cluster.addresses(0).client.to_string()]);
    let client = client.timeout(Duration::from_secs(2)).build()?;
    let other_holder = super::won(&client, "job").await?;
    let load = |value| client.get_or_load("job", move || async move { Ok::<_, Error>(value) });
    let mut parked = load("parked").lasts(Duration::from_secs(1)).into_future();
    let polled = tokio::time::timeout(Duration::from_secs(1), &mut parked);
    assert!(polled.await.is_err());
    other_holder.abandon().await?;
    assert_eq!(load("own").lasts(Duration::from_secs(1)).await?, "own");
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn timeout_limits_the_wait_for_any_other_caller() -> anyhow::Result<()> {
    let cluster = cluster("").await?;
    let client = cluster.client_of_all();
    let (started, has_started) = oneshot::channel();
    let hangs = client.get_or_load("job", || async {
        started.send(()).unwrap();
        pending::<Result<&str, Error>>().await
    });
    let hangs = tokio::spawn(hangs.into_future());
    has_started.await?;
    for waiter in [client.session(), cluster.client_of_all()] {
        let load = waiter.get_or_load("job", || async { Ok::<_, Error>("own") });
        let error = load.timeout(Duration::from_secs(2)).await.unwrap_err();
        assert!(
            matches!(error, LoadError::Call(Error::Deadline { .. })),
            "{error:?}"
        );
    }
    hangs.abort();
    cluster.stop().await
}
