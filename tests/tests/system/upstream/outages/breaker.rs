//! The breaker tells broken keys from a dead upstream, and an explicit refresh ignores backoff.

use anyhow::{Context, ensure};
use futures::future::join_all;
use holdfast_client::{BreakerState, Client, Scope};
use holdfast_tests::{
    cluster::Cluster,
    origin::{Answer, Behaviour, Origin},
};

use super::{KEYS, MINUTE, SECOND, listed, until_breaker};
use crate::{cluster, stored, users};

/// Keeps every call of a test within the breaker's window, however slow the machine is.
const LONG_WINDOW: &str = ", breaker: {window: 5min, open: 5min}";

fn fails_broken_keys() -> Behaviour {
    Behaviour::compute(|path, _| {
        if path.contains("broken") {
            Answer::status(500)
        } else {
            Answer::text("good")
        }
    })
}

async fn read_broken(client: &Client, keys: usize) -> anyhow::Result<()> {
    let reads = (0..keys).map(|n| client.get(format!("user/broken{n}")).into_future());
    ensure!(join_all(reads).await.iter().all(Result::is_err));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn few_broken_keys_back_off_without_denying_healthy_ones() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    origin.respond(fails_broken_keys());
    let cluster = cluster(users(&origin, LONG_WINDOW, "")).await?;
    let client = cluster.client(cluster.follower().await?);
    for _ in 0..6 {
        cluster.advance(2 * SECOND).await?;
        read_broken(&client, 5).await?;
    }
    cluster.advance(10 * MINUTE).await?;
    read_broken(&client, 5).await?;
    let calls = origin.calls();
    cluster.advance(2 * SECOND).await?;
    read_broken(&client, 5).await?;
    // So far this is indistinguishable from a dead upstream, which must not be called every second.
    assert_eq!(origin.calls(), calls);
    ensure!(origin.calls() > 20, "only {} calls failed", origin.calls());
    stored(&client, "user/healthy").await?;
    assert_eq!(listed(&client).await?.breaker, BreakerState::Closed);
    cluster.stop().await
}

async fn with_broken_keys(origin: &Origin, breaker: &str) -> anyhow::Result<Cluster> {
    origin.respond(fails_broken_keys());
    cluster(users(origin, breaker, "")).await
}

/// Reads `broken` new keys that fail, then a healthy one, and returns the result of that read.
async fn read_round(client: &Client, round: usize, broken: usize) -> anyhow::Result<()> {
    for n in 0..broken {
        ensure!(client.get(format!("user/broken{round}-{n}")).await.is_err());
    }
    client.get(format!("user/healthy{round}")).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn open_breaker_serves_healthy_keys_among_broken_ones() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    let cluster = with_broken_keys(&origin, LONG_WINDOW).await?;
    let client = cluster.client(cluster.follower().await?);
    read_round(&client, 0, 4).await?;
    for round in 1..10 {
        read_round(&client, round, 25).await?;
    }
    ensure!(listed(&client).await?.breaker != BreakerState::Closed);
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn open_breaker_finds_healthy_keys_that_never_probe() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    let cluster = with_broken_keys(&origin, ", breaker: {window: 5min, open: 2s}").await?;
    let client = cluster.client(cluster.follower().await?);
    read_broken(&client, KEYS).await?;
    // Each round outlasts the open time, and its first key takes the probe.
    let mut rounds = 0..100;
    while read_round(&client, rounds.next().context("always refused")?, 1)
        .await
        .is_err()
    {
        cluster.advance(2 * SECOND).await?;
    }
    for round in 100..105 {
        read_round(&client, round, 25).await?;
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn upstream_that_stops_answering_is_spared() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    let cluster = with_broken_keys(&origin, LONG_WINDOW).await?;
    let client = cluster.client(cluster.follower().await?);
    read_round(&client, 0, 4).await?;
    origin.respond(Behaviour::status(503));
    cluster.advance(10 * MINUTE).await?;
    read_broken(&client, KEYS).await?;
    super::until_listed(&cluster, |upstream| {
        upstream.breaker != BreakerState::Closed
    })
    .await?;
    // After so long an outage, a failed probe opens the breaker for minutes.
    cluster.advance(60 * MINUTE).await?;
    let calls = origin.calls();
    ensure!(read_round(&client, 1, 200).await.is_err());
    let calls = origin.calls() - calls;
    ensure!((1..10).contains(&calls), "{calls} calls for 201 reads");
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn broken_key_does_not_prolong_an_outage() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    origin.respond(fails_broken_keys());
    let cluster = cluster(users(&origin, LONG_WINDOW, "")).await?;
    let client = cluster.client(cluster.follower().await?);
    let probe = "user/broken-probe";
    cluster.advance(10 * MINUTE).await?;
    read_broken(&client, KEYS).await?;
    super::until_listed(&cluster, |upstream| {
        upstream.breaker != BreakerState::Closed
    })
    .await?;
    cluster.advance(10 * MINUTE).await?;
    ensure!(client.get(probe).await.is_err());
    until_breaker(&cluster, BreakerState::Open).await?;

    // An open breaker also protects the upstream from explicit refreshes, except for its one spot check.
    let calls = origin.calls();
    for _ in 0..5 {
        ensure!(client.refresh(probe).wait().await?.failed == 1);
    }
    ensure!(origin.calls() <= calls + 1);

    let calls = origin.calls();
    cluster.advance(10 * MINUTE).await?;
    ensure!(client.get(probe).await.is_err());
    ensure!(origin.calls() > calls, "the broken key probes first");
    for n in 0..3 {
        stored(&client, &format!("user/healthy{n}")).await?;
    }
    until_breaker(&cluster, BreakerState::Closed).await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn explicit_refresh_ignores_backoff_on_every_node() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    let policy = ", ttl: 1h, retry_base: 10min, retry_cap: 10min";
    let cluster = cluster(users(&origin, "", policy)).await?;
    for node in 0..cluster.len() {
        let (client, key) = (cluster.client(node), format!("user/{node}"));
        // The key has no value in the first step.
        for step in ["absent", "stored", "prefix", "background"] {
            let unavailable = Answer::status(503).header("retry-after", "600");
            origin.respond(Behaviour::Answer(unavailable));
            assert_eq!(client.refresh(&key).wait().await?.failed, 1, "{step}");
            origin.respond(Behaviour::text(step));
            let refreshed = match step {
                "prefix" => {
                    client
                        .refresh_many(Scope::Prefix(key.clone().into()))
                        .wait()
                        .await?
                }
                "background" => client.refresh(&key).await?,
                _ => client.refresh(&key).wait().await?,
            };
            assert_eq!((refreshed.keys, refreshed.failed), (1, 0), "{step}");
            cluster
                .until("the new value is stored", async || {
                    client.get(&key).await.is_ok_and(|found| {
                        found.answer.stored
                            && found.answer.value.as_deref() == Some(step.as_bytes())
                    })
                })
                .await?;
        }
    }
    cluster.stop().await
}
