//! Transactions, counters and atomic reads through the Rust client.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use holdfast_client::{Applied, Blocking, Error, Ttl, TxnCompare, TxnOp};
use holdfast_raft::task::blocking;
use holdfast_tests::cluster::{Cluster, until};

use crate::in_process;

const HOUR: Duration = Duration::from_secs(3_600);

async fn cluster() -> anyhow::Result<Cluster> {
    in_process().in_memory().start().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn comparisons_choose_the_branch() -> anyhow::Result<()> {
    let cluster = cluster().await?;
    let client = cluster.client(cluster.follower().await?);
    let order = || {
        client
            .txn()
            .when(TxnCompare::absent("order"))
            .then(TxnOp::add("stock", -2).ttl(HOUR))
            .then(TxnOp::set("order", "paid").tag("orders"))
            .then(TxnOp::append("order", "!"))
            .otherwise(TxnOp::get("order"))
    };
    let first = order().await?;
    ensure!(first.succeeded);
    let results = first.results.context("results")?;
    let results = results.into_iter().collect::<Result<Vec<_>, _>>()?;
    assert_eq!(
        (results[0].number, results[1].written, results[2].number),
        (-2, true, 5)
    );

    let second = order().await?;
    ensure!(!second.succeeded);
    let found = second.results.context("results")?.remove(0)?.answer;
    assert_eq!(found.context("no answer")?.value, Some("paid!".into()));

    let answers = client.atomic_get(["stock", "absent"]).await?.answers;
    assert_eq!(answers[0].value, Some("-2".into()));
    assert_eq!(answers[0].version, first.revision);
    ensure!(matches!(answers[0].ttl, Some(Ttl::Left(left)) if left <= HOUR));
    ensure!(!answers[1].is_hit());
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_operation_has_a_typed_error() -> anyhow::Result<()> {
    let cluster = cluster().await?;
    let client = cluster.client_of_all();
    client.incr("full").by(i64::MAX).await?;
    let error = client.incr("full").await.unwrap_err();
    ensure!(matches!(error, Error::Overflow { .. }), "{error:?}");

    let txn = client
        .txn()
        .then(TxnOp::set("k", "text"))
        .then(TxnOp::add("k", 1));
    let error = txn.clone().await.unwrap_err();
    ensure!(matches!(error, Error::NotInteger { .. }), "{error:?}");
    assert_eq!(
        (error.field(), error.applied()),
        (Some("then[1]"), Applied::No)
    );

    let results = txn.continue_on_error().await?.results.context("results")?;
    ensure!(
        matches!(&results[0], Ok(set) if set.written && !set.existed),
        "{results:?}"
    );
    ensure!(
        matches!(&results[1], Err(error) if error.reason == "NOT_INTEGER"),
        "{results:?}"
    );
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn near_cache_follows_transactions() -> anyhow::Result<()> {
    let cluster = cluster().await?;
    let client = cluster.client_of_all();
    client.incr("n/a").await?;
    client.incr("n/b").await?;
    let near = client.near_cache().prefix("n/").start();
    let is_cached = async |key: &str, value: i64| {
        let expected = Some(bytes::Bytes::from(value.to_string()));
        near.get(key)
            .await
            .is_ok_and(|found| found.is_near && found.answer.value == expected)
    };
    for round in 1..=5_i64 {
        until("the counter is cached", async || {
            is_cached("n/a", 2 * round - 1).await
        })
        .await?;
        let value = client.incr("n/a").await?.value;
        assert_eq!(
            near.get("n/a").await?.answer.value,
            Some(value.to_string().into())
        );
        client.txn().then(TxnOp::add("n/a", 1)).await?;
        assert_eq!(
            near.get("n/a").await?.answer.value,
            Some((value + 1).to_string().into())
        );
    }

    until("the other counter is cached", async || {
        is_cached("n/b", 1).await
    })
    .await?;
    let other = cluster.client_of_all().txn();
    other
        .then(TxnOp::set("n/a", "0"))
        .then(TxnOp::add("n/b", 1))
        .await?;
    until("both keys are updated", async || {
        is_cached("n/a", 0).await && is_cached("n/b", 2).await
    })
    .await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn blocking_client_runs_transactions() -> anyhow::Result<()> {
    let cluster = cluster().await?;
    let client = cluster.client_of_all();
    let work = move || {
        let client = Blocking::new(client)?;
        client.wait(client.incr("k"))?;
        client.wait(client.txn().then(TxnOp::add("k", 2)))?;
        anyhow::Ok(client.wait(client.atomic_get(["k"]))?.answers)
    };
    // A thread of its own, because `Blocking` must not run inside a runtime.
    let thread = std::thread::spawn(work);
    let answers = blocking(move || thread.join().unwrap()).await??;
    assert_eq!(answers[0].value, Some("3".into()));
    cluster.stop().await
}
