//! Policy rules for refresh-ahead, and limits on the load sent to an upstream.

use std::time::Duration;

use anyhow::ensure;
use futures::future::join_all;
use holdfast_client::{Client, State};
use holdfast_tests::origin::{Answer, Behaviour, Gate, Origin};
use tokio::time::sleep;

use crate::{cluster, stored, users};

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);

/// As it is, though nobody reads it.
async fn state(client: &Client, key: &str) -> anyhow::Result<State> {
    Ok(client.inspect(key).await?.answer.state)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_refresh_always_renews_unread_keys() -> anyhow::Result<()> {
    for refresh in ["always", "on_access"] {
        let origin = Origin::start().await?;
        origin.respond(Behaviour::text("v"));
        let policy = format!(", ttl: 10min, refresh: {refresh}");
        let cluster = cluster(users(&origin, "", &policy)).await?;
        // A follower tells of its readers a second later, when time has moved on.
        let client = cluster.client(cluster.leader().await?);
        stored(&client, "user/7").await?;
        if refresh == "on_access" {
            cluster
                .until("the leader knows that it was read", async || {
                    let read = client.get("user/7").await;
                    let inspected = client.inspect("user/7").await;
                    let is_read =
                        |why: &String| why.contains("the key was read since the last fetch");
                    read.is_ok() && inspected.is_ok_and(|found| found.why.iter().any(is_read))
                })
                .await?;
        }
        let (mut calls, mut terms) = (0, 0);
        for round in 1..=3 {
            cluster.advance(9 * MINUTE).await?;
            if refresh == "always" || round == 1 {
                cluster
                    .until("it is fresh again", async || {
                        let inspected = client.inspect("user/7").await;
                        inspected.is_ok_and(|found| found.answer.age < MINUTE)
                    })
                    .await?;
            }
            if round == 1 {
                (calls, terms) = (origin.calls(), cluster.terms().await?);
            }
        }
        let state = state(&client, "user/7").await?;
        let more = origin.calls() - calls;
        match refresh {
            "always" => ensure!(state == State::Fresh && more >= 2, "{state:?}, {more} more"),
            _ => {
                cluster.check_calls(origin.calls(), calls, terms).await?;
                ensure!(
                    state != State::Fresh || more > 0,
                    "{state:?} without a call"
                );
            }
        }
        cluster.stop().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refresh_never_waits_for_a_stale_read() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    origin.respond(Behaviour::compute(|_, call| Answer::text(call.to_string())));
    let policy = ", ttl: 10min, stale_while_revalidate: 1h, refresh: never";
    let cluster = cluster(users(&origin, "", policy)).await?;
    let client = cluster.client(2);
    let first = stored(&client, "user/7").await?.answer;
    for _ in 0..3 {
        cluster.advance(3 * MINUTE).await?;
        assert_eq!(client.get("user/7").await?.answer.state, State::Fresh);
    }
    assert_eq!(state(&client, "user/7").await?, State::Fresh);
    cluster.advance(2 * MINUTE).await?;
    let stale = client.get("user/7").await?.answer;
    ensure!(
        stale.state == State::Stale && stale.value == first.value,
        "{stale:?}"
    );
    cluster
        .until("it is refreshed behind its readers", async || {
            let read = client.get("user/7").await;
            read.is_ok_and(|found| found.answer.state == State::Fresh)
        })
        .await?;
    cluster.stop().await
}

/// Without a reader, also where the upstream is not there at first; not one that a client deleted.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn warm_keys_load_without_a_reader() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    origin.respond(Behaviour::status(503));
    let policy = ", ttl: 1h, warm: [user/1, user/2, user/3]";
    let cluster = cluster(users(&origin, "", policy)).await?;
    origin.reached(3).await?;
    origin.respond(Behaviour::text("v"));
    let client = cluster.client(0);
    for key in ["user/1", "user/2", "user/3"] {
        cluster
            .until("it is warm", async || {
                state(&client, key)
                    .await
                    .is_ok_and(|state| state == State::Fresh)
            })
            .await?;
    }
    client.delete("user/2").await?;
    sleep(3 * SECOND).await;
    assert_eq!(state(&client, "user/2").await?, State::Miss);
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn upstream_concurrency_and_backlog_are_bounded() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    let gate = Gate::closed();
    origin.respond(Behaviour::text("v").after(&gate));
    let limits = ", fetch_timeout: 60s, max_concurrent: 2, max_backlog: 5";
    let cluster = cluster(users(&origin, limits, ", ttl: 1h, hard_timeout: 60s")).await?;
    let client = cluster.client(cluster.leader().await?);
    let reads = (0..20).map(|n| {
        let get = client.get(format!("user/{n}")).timeout(MINUTE);
        tokio::spawn(get.into_future())
    });
    let reads: Vec<_> = reads.collect();
    cluster
        .until("those that find no place are refused", async || {
            reads.iter().filter(|read| read.is_finished()).count() >= 13
        })
        .await?;
    assert_eq!((origin.calls_open(), origin.calls()), (2, 2));
    gate.open();
    let read = join_all(reads).await;
    let found = read.iter().flatten().filter(|read| read.is_ok()).count();
    ensure!((7..=8).contains(&found), "{found} of 20 were fetched");
    assert_eq!(origin.calls_open_max(), 2);
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_upstream_is_called_at_its_rate() -> anyhow::Result<()> {
    const RATE: u64 = 20;
    let origin = Origin::start().await?;
    origin.respond(Behaviour::text("v"));
    let limits = format!(", rate_limit: {RATE}/s");
    let cluster = cluster(users(&origin, &limits, ", ttl: 1h, hard_timeout: 30s")).await?;
    let client = cluster.client(cluster.leader().await?);
    let began = cluster.clock.monotonic();
    let reads = (0..3 * RATE).map(|n| {
        let get = client.get(format!("user/{n}")).timeout(MINUTE);
        get.into_future()
    });
    for read in join_all(reads).await {
        ensure!(read?.answer.state == State::Fresh);
    }
    // All but what may begin at once.
    let took = cluster.clock.monotonic() - began;
    ensure!(took >= 2 * SECOND + SECOND / 2, "{took:?}");
    assert_eq!(origin.calls(), 3 * RATE);
    cluster.stop().await
}
