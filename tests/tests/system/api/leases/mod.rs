//! Leases for application-computed values: one caller computes each value, and its result never
//! overwrites a newer one.

mod loading;

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use anyhow::{Context, bail, ensure};
use futures::future::try_join_all;
use holdfast_client::{
    Applied, Client, Consistency, Error, FetchOnMiss, Lease, Leased, Maker, State,
};
use holdfast_tests::cluster::{Cluster, PATIENCE, until};
use tokio::sync::Semaphore;
use tracing::info;

use crate::{in_process, processes};

const READERS: usize = 1_000;
const MINUTE: Duration = Duration::from_secs(60);

async fn cluster(extra: &str) -> anyhow::Result<Cluster> {
    in_process().extra(extra).start().await
}

/// The lease, of whoever shall have it.
async fn won(client: &Client, key: &str) -> anyhow::Result<Lease> {
    let leased = client.lease(key).timeout(PATIENCE).await?;
    match leased.maker {
        Maker::Caller(lease) => Ok(lease),
        other => bail!("`{key}`: the caller is not told to make it but {other:?}"),
    }
}

/// Without waiting for a value.
async fn look(client: &Client, key: &str) -> anyhow::Result<Leased> {
    let look = client.lease(key).fetch_on_miss(FetchOnMiss::Async);
    Ok(look.timeout(PATIENCE).await?)
}

fn is_held(leased: &Leased) -> bool {
    matches!(leased.maker, Maker::Other { .. })
}

async fn stored(client: &Client, key: &str) -> anyhow::Result<Option<String>> {
    let found = client.get(key).consistency(Consistency::Linearizable);
    Ok(found.await?.value_str().map(str::to_owned))
}

async fn waiting(cluster: &Cluster) -> f64 {
    let mut waiting = 0.0;
    for node in 0..cluster.len() {
        let waited = cluster.metric(node, "holdfast_reads_waited_total", &["why=\"lease\""]);
        waiting += waited.await.unwrap_or_default();
    }
    waiting
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_readers_get_one_lease() -> anyhow::Result<()> {
    let cluster = cluster("").await?;
    let clients: Vec<Client> = (0..cluster.len())
        .map(|node| cluster.client(node))
        .collect();
    let made = Arc::new(AtomicUsize::new(0));
    let gate = Arc::new(Semaphore::new(0));
    let readers = (0..READERS).map(|reader| {
        let (made, gate) = (made.clone(), gate.clone());
        let read = clients[reader % clients.len()].lease("job/7");
        tokio::spawn(async move {
            let leased = read.timeout(PATIENCE).await?;
            let Maker::Caller(lease) = leased.maker else {
                return Ok(leased.found.answer.value.unwrap_or_default());
            };
            made.fetch_add(1, Ordering::Relaxed);
            drop(gate.acquire().await);
            lease.complete("made").await.map(|_| "made".into())
        })
    });
    let readers: Vec<_> = readers.collect();
    until("many wait for the value", async || {
        waiting(&cluster).await >= (READERS / 2) as f64
    })
    .await?;
    gate.close();
    for read in try_join_all(readers).await? {
        assert_eq!(read?, "made");
    }
    assert_eq!(made.load(Ordering::Relaxed), 1);
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_write_voids_the_lease() -> anyhow::Result<()> {
    let cluster = cluster("").await?;
    let (maker, other) = (cluster.client(0), cluster.client(1));

    info!("--- a Set");
    let lease = won(&maker, "set").await?;
    other.set("set", "newer").await?;
    let lost = lease.complete("older").await.unwrap_err();
    ensure!(matches!(lost, Error::LeaseLost { .. }), "{lost}");
    assert_eq!(lost.applied(), Applied::No);
    assert_eq!(stored(&maker, "set").await?.as_deref(), Some("newer"));

    info!("--- a Delete, after which somebody else makes it");
    let lease = won(&maker, "delete").await?;
    other.delete("delete").await?;
    let next = won(&other, "delete").await?;
    let lost = lease.complete("older").await.unwrap_err();
    ensure!(matches!(lost, Error::LeaseLost { .. }), "{lost}");
    next.complete("newer").await?;
    assert_eq!(stored(&maker, "delete").await?.as_deref(), Some("newer"));
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalidated_lease_passes_on_and_stores_a_stale_value() -> anyhow::Result<()> {
    let cluster = cluster("").await?;
    let (maker, other) = (cluster.client(0), cluster.client(1));
    let read = async || {
        let found = maker
            .get("k")
            .consistency(Consistency::Linearizable)
            .await?;
        anyhow::Ok((found.value_str().map(str::to_owned), found.answer.state))
    };
    won(&maker, "k").await?.complete("first").tag("t").await?;
    other.invalidate("k").await?;
    let overtaken = won(&other, "k").await?;
    other
        .invalidate_many(holdfast_client::Scope::Tag("t".into()))
        .await?;
    let next = won(&other, "k").await?;
    overtaken.complete("older").tag("t").await?;
    assert_eq!(read().await?, (Some("older".into()), State::StaleOnError));
    next.complete("newer").tag("t").await?;
    assert_eq!(read().await?, (Some("newer".into()), State::Fresh));
    cluster.stop().await
}

/// cacheback's ab19: a worker that dies keeps nobody from trying.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn abandoned_lease_passes_to_next_reader() -> anyhow::Result<()> {
    let cluster = cluster("").await?;
    let (first, second) = (cluster.client(0), cluster.client(1));

    info!("--- its time runs out");
    let late = won(&first, "late").await?;
    assert_eq!(late.expires_in().as_secs_f64().round(), 60.0);
    ensure!(is_held(&look(&second, "late").await?));
    cluster.advance(2 * MINUTE).await?;
    let next = won(&second, "late").await?;
    let lost = late.complete("late").await.unwrap_err();
    ensure!(matches!(lost, Error::LeaseLost { .. }), "{lost}");
    next.complete("in time").await?;

    info!("--- dropped, while somebody waits");
    let dropped = won(&first, "dropped").await?;
    let before = waiting(&cluster).await;
    let waits = tokio::spawn(second.lease("dropped").timeout(PATIENCE).into_future());
    until("the second waits", async || {
        waiting(&cluster).await > before
    })
    .await?;
    drop(dropped);
    let next = waits.await??;
    ensure!(matches!(next.maker, Maker::Caller(_)), "{next:?}");

    info!("--- failed: nobody tries for a while");
    let failed = won(&first, "failed").await?;
    assert!(failed.abandon().retry_after(MINUTE).await?.existed);
    let outcome = second.lease("failed").timeout(PATIENCE).await?;
    ensure!(is_held(&outcome), "{outcome:?}");
    let error = outcome.found.answer.last_error.context("why")?;
    assert_eq!((error.class.as_str(), error.count), ("LEASE", 1));
    cluster.advance(MINUTE).await?;
    drop(won(&second, "failed").await?);
    cluster.stop().await
}

/// As of values from an upstream: due before they are stale, and served until the next is there.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_value_is_served_during_a_lease() -> anyhow::Result<()> {
    let policy = "policies: [{match: \"job/*\", leases: true, ttl: 10min, ttl_jitter: 0, eager_refresh_threshold: 0.5, stale_while_revalidate: 10min}]";
    let cluster = cluster(policy).await?;
    let (first, second) = (cluster.client(0), cluster.client(1));
    won(&first, "job/7").await?.complete("old").await?;
    let good = first.lease("job/7").await?;
    ensure!(matches!(good.maker, Maker::Nobody), "{good:?}");
    assert_eq!(good.found.answer.state, State::Fresh);
    let entry = first.inspect("job/7").await?.entry.context("no entry")?;
    let life = entry
        .fresh_until
        .zip(entry.fetched_at)
        .context("its times")?;
    assert_eq!(life.0.duration_since(life.1)?, 10 * MINUTE);

    for (minutes, state) in [(9, State::Fresh), (3, State::Stale)] {
        cluster.advance(minutes * MINUTE).await?;
        info!(?state, "--- due");
        let lease = first.lease("job/7").await?;
        assert_eq!(lease.found.value_str(), Some("old"));
        assert_eq!(lease.found.answer.state, state);
        let Maker::Caller(lease) = lease.maker else {
            bail!("nobody makes the next: {lease:?}");
        };
        let other = second.lease("job/7").await?;
        ensure!(is_held(&other), "{other:?}");
        assert_eq!(other.found.value_str(), Some("old"));
        assert!(second.get("job/7").await?.answer.refresh_due);
        assert!(lease.abandon().await?.existed);
    }
    // Only the node that gave the lease back knows at once that it is free.
    won(&first, "job/7").await?.complete("new").await?;
    assert_eq!(stored(&second, "job/7").await?.as_deref(), Some("new"));
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lease_outlives_its_leader() -> anyhow::Result<()> {
    let mut cluster = processes().start().await?;
    let leader = cluster.leader().await?;
    let others: Vec<usize> = (0..cluster.len()).filter(|&node| node != leader).collect();
    let (maker, other) = (cluster.client(others[0]), cluster.client(others[1]));
    let lease = won(&maker, "job/7").await?;
    let short = maker.lease("job/8").lasts(Duration::from_secs(5)).await?;
    let Maker::Caller(short) = short.maker else {
        bail!("{short:?}");
    };

    info!("--- kill the leader");
    cluster.kill(leader)?;
    cluster.leader_of(&others).await?;
    ensure!(is_held(&look(&other, "job/7").await?));
    lease.complete("made").timeout(PATIENCE).await?;
    assert_eq!(stored(&other, "job/7").await?.as_deref(), Some("made"));

    info!("--- the other one is never completed");
    let id = short.keep();
    // Waits until the lease has run out, and not for a value.
    won(&other, "job/8").await?.keep();
    let late = maker.complete_lease("job/8", id, "late").await;
    ensure!(matches!(late, Err(Error::LeaseLost { .. })), "{late:?}");
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cli_acquires_completes_and_abandons_leases() -> anyhow::Result<()> {
    let cluster = cluster("").await?;
    let run = |arguments: &[&str]| {
        let output = cluster.holdfast(0, arguments)?;
        let text = String::from_utf8(output.stdout)?;
        anyhow::Ok((output.status.code(), text.trim().to_owned()))
    };
    let (code, id) = run(&["lease", "get", "job/7", "-o", "raw"])?;
    assert_eq!(code, Some(0));
    let (code, none) = run(&["lease", "get", "job/7", "-o", "raw", "--no-wait"])?;
    assert_eq!((code, none.as_str()), (Some(3), ""));
    let (code, _) = run(&["lease", "complete", "job/7", &id, "made", "--ttl", "1h"])?;
    assert_eq!(code, Some(0));
    let (code, _) = run(&["lease", "complete", "job/7", &id, "again"])?;
    assert_eq!(code, Some(6));
    let (_, text) = run(&["lease", "get", "job/7", "-o", "json"])?;
    let json: serde_json::Value = serde_json::from_str(&text)?;
    assert_eq!(
        (&json["value"], &json["lease"]),
        (&"made".into(), &serde_json::Value::Null)
    );
    let (_, text) = run(&["lease", "get", "job/8", "-o", "json"])?;
    let json: serde_json::Value = serde_json::from_str(&text)?;
    assert_eq!(json["lease"]["state"], "WON");
    let id = json["lease"]["id"].to_string();
    let (_, existed) = run(&["lease", "abandon", "job/8", &id, "-o", "raw"])?;
    assert_eq!(existed, "true");
    cluster.stop().await
}
