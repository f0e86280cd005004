//! Get-or-load behaviour that is specific to Rust. `tests/loading` checks the contract of all libraries.

use std::{future::pending, time::Duration};

use futures::{FutureExt as _, future::BoxFuture};
use holdfast_client::{Client, Error, LoadError, Loaded, Scope, State, TxnOp};
use holdfast_tests::cluster::{PATIENCE, until};
use tokio::{sync::oneshot, task::JoinHandle, time::timeout};

use super::{MINUTE, cluster};

tokio::task_local!(static TENANT: &'static str);

/// Starts a call whose loader returns what is sent to it, and panics if the sender is dropped.
async fn start_loading(
    client: &Client,
    key: &str,
) -> anyhow::Result<(JoinHandle<()>, oneshot::Sender<&'static str>)> {
    let (started, has_started) = oneshot::channel();
    let (release, released) = oneshot::channel::<&str>();
    let call = client.get_or_load(key, || async {
        started.send(()).unwrap();
        Ok::<_, Error>(released.await.expect("the loader's bug"))
    });
    let call = tokio::spawn(call.lasts(5 * MINUTE).background().into_future().map(drop));
    has_started.await?;
    Ok((call, release))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stale_value_is_served_without_waiting_for_a_quorum() -> anyhow::Result<()> {
    let mut cluster = cluster("").await?;
    let survivor = cluster.follower().await?;
    let client = cluster.client(survivor);
    let load = |key| {
        client
            .get_or_load(key, || async { Ok::<_, Error>("new") })
            .background()
    };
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
    let polled = timeout(Duration::from_secs(1), &mut parked);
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn additional_load_has_its_own_callers_task_and_options() -> anyhow::Result<()> {
    let cluster = cluster("").await?;
    let client = cluster.client_of_all();
    let (_hangs, _release) = start_loading(&client, "job").await?;
    let load = || client.get_or_load("job", || async { TENANT.try_with(|name| *name) });
    assert!(load().timeout(Duration::from_secs(2)).await.is_err());
    let load = load().store(|value| value.tag(TENANT.get())).into_future();
    assert_eq!(
        timeout(PATIENCE, TENANT.scope("ours", load)).await??,
        "ours"
    );
    assert_eq!(super::stored(&client, "job").await?.unwrap(), "ours");
    client.delete_many(Scope::Tag("ours".into())).await?;
    assert_eq!(super::stored(&client, "job").await?, None);
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn panic_of_a_detached_load_reaches_no_caller() -> anyhow::Result<()> {
    let cluster = cluster("").await?;
    let client = cluster.client_of_all();
    let (first, release_first) = start_loading(&client, "job").await?;
    let hasty = client.get_or_load("job", pending::<Result<&str, Error>>);
    assert!(hasty.timeout(Duration::from_secs(2)).await.is_err());
    let (second, release_second) = start_loading(&client, "job").await?;
    first.abort();
    assert!(first.await.unwrap_err().is_cancelled());
    assert!(!release_first.is_closed());
    drop(release_first);
    release_second.send("second").unwrap();
    second.await?;
    assert_eq!(super::stored(&client, "job").await?.unwrap(), "second");
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_write_closes_the_load_of_its_key() -> anyhow::Result<()> {
    fn write(
        request: impl IntoFuture<Output: 'static, IntoFuture: Send + 'static>,
    ) -> BoxFuture<'static, ()> {
        request.into_future().map(drop).boxed()
    }
    let cluster = cluster("").await?;
    let client = Client::builder().endpoints([cluster.addresses(0).client.to_string()]);
    let client = client.timeout(Duration::from_millis(200)).build()?;
    cluster.stop().await?;
    let other = client.session();
    for request in [
        write(other.touch("job")),
        write(other.incr("job")),
        write(other.set("job", vec![0_u8; 20_000_000])),
        write(other.txn().then(TxnOp::get("x")).then(TxnOp::delete("job"))),
        write(other.txn().otherwise(TxnOp::append("job", "x"))),
        write(other.complete_lease("job", 1, "x")),
        write(other.invalidate_many(Scope::Prefix("jo".into()))),
        write(other.delete_many(Scope::All)),
    ] {
        let (before, release) = start_loading(&client, "job").await?;
        request.await;
        let after = client.get_or_load("job", || async { Ok::<_, Error>("new") });
        assert_eq!(timeout(PATIENCE, after).await??, "new");
        release.send("old").unwrap();
        before.await?;
    }

    let (_before, _release) = start_loading(&client, "job").await?;
    write(other.txn().then(TxnOp::get("job"))).await;
    write(other.delete("jo")).await;
    write(other.delete_many(Scope::Prefix("job/".into()))).await;
    let joins = client.get_or_load("job", || async { Ok::<_, Error>("own") });
    assert!(joins.timeout(Duration::from_millis(200)).await.is_err());
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn not_found_from_a_stale_value_is_not_stored() -> anyhow::Result<()> {
    let cluster = cluster("").await?;
    let client = cluster.client_of_all();
    let set = client.set("price", "old").ttl(MINUTE);
    set.stale_while_revalidate(MINUTE).await?;
    client.invalidate("price").await?;
    let other_client = cluster.client_of_all();
    other_client.see(&client.token());
    let price = other_client.get_or_load("price", || async { Err::<&str, _>("fails") });
    let offer = client.load("offer", || async {
        price.await.map(|_| Loaded::not_found().ttl(MINUTE))
    });
    let page = client.load("page", || async {
        offer.await.map(|_| Loaded::value("no offer"))
    });
    assert_eq!(page.await.unwrap().state, State::Stale);
    assert_eq!(client.get("offer").await?.answer.state, State::Miss);
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn loader_fills_the_same_key_in_another_cluster() -> anyhow::Result<()> {
    let near_cluster = cluster("").await?;
    let far_cluster = cluster("").await?;
    let near = near_cluster.client(0);
    let far = far_cluster.client(0);
    let inner = far.get_or_load("key", || async { Ok::<_, Error>("origin") });
    near.get_or_load("key", || inner.into_future()).await?;
    let again = far.get_or_load("key", || async { Ok::<_, Error>("again") });
    assert_eq!(again.await?, "origin");
    near_cluster.stop().await?;
    far_cluster.stop().await
}
