//! Origin calls go to the keys that are read most, and only where they can bring a newer value.

use std::time::Duration;

use anyhow::{Context, ensure};
use holdfast_client::{Client, State};
use holdfast_tests::origin::{Answer, Behaviour, Gate, Origin};
use tokio::time::sleep;

use crate::{cluster, in_process, stored, users};

const SECOND: Duration = Duration::from_secs(1);
/// A node records a key's reads once in each tick of 50 ms.
const NEXT_TICK: Duration = Duration::from_millis(60);

/// Returns how long before it goes stale a key is due.
async fn refresh_lead(client: &Client, key: &str) -> anyhow::Result<Duration> {
    let entry = client.inspect(key).await?.entry.context("no entry")?;
    let (fresh_until, refresh_at) = entry
        .fresh_until
        .zip(entry.refresh_at)
        .context("no times")?;
    Ok(fresh_until.duration_since(refresh_at)?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn by_rate_refreshes_only_habits_after_a_transfer() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    origin.respond(Behaviour::text("v"));
    let cluster = cluster(users(
        &origin,
        "",
        ", ttl: 140min, stale_while_revalidate: 1h",
    ))
    .await?;
    let client = cluster.client(cluster.leader().await?);
    for key in ["user/steady", "user/once", "user/burst"] {
        stored(&client, key).await?;
    }
    assert_eq!(refresh_lead(&client, "user/steady").await?, 168 * SECOND);
    for _ in 0..10 {
        client.get("user/burst").await?;
        sleep(NEXT_TICK).await;
    }
    for _ in 0..18 {
        cluster.advance(420 * SECOND).await?;
        client.get("user/steady").await?;
        sleep(NEXT_TICK).await;
    }
    let calls = origin.calls();
    client.cluster().transfer_leader(None).await?;
    cluster.advance(700 * SECOND).await?;
    let is_refreshed = async || {
        let inspected = client.inspect("user/steady").await;
        inspected.is_ok_and(|it| it.answer.age < 100 * SECOND)
    };
    cluster
        .until("the habit is refreshed", is_refreshed)
        .await?;
    cluster.advance(420 * SECOND).await?;
    for key in ["user/once", "user/burst"] {
        assert_eq!(client.inspect(key).await?.answer.state, State::Stale);
    }
    assert_eq!(origin.calls(), calls + 1);
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn most_read_key_overtakes_a_backlog() -> anyhow::Result<()> {
    const COLD: usize = 20;
    let origin = Origin::start().await?;
    origin.respond(Behaviour::text("v"));
    let limits = ", max_concurrent: 1, fetch_timeout: 60s";
    let rules = users(
        &origin,
        limits,
        ", ttl: 10min, stale_while_revalidate: 1h, refresh: never",
    );
    let cluster = in_process().nodes(1, 1).extra(rules).start().await?;
    let client = cluster.client(0);
    let cold: Vec<_> = (0..COLD).map(|n| format!("user/{n}")).collect();
    for key in cold.iter().map(String::as_str).chain(["user/hot"]) {
        stored(&client, key).await?;
    }
    for _ in 0..9 {
        cluster.advance(60 * SECOND).await?;
        client.get("user/hot").await?;
        sleep(NEXT_TICK).await;
    }
    let (gate, calls) = (Gate::closed(), origin.calls());
    origin.respond(Behaviour::text("v").after(&gate));
    cluster.advance(120 * SECOND).await?;
    for key in cold.iter().map(String::as_str).chain(["user/hot"]) {
        assert_eq!(client.get(key).await?.answer.state, State::Stale);
    }
    let is_queued = async || {
        let inspected = client.inspect("user/hot").await;
        inspected.is_ok_and(|it| it.answer.refreshing)
    };
    cluster.until("the hot key is queued", is_queued).await?;
    gate.open();
    origin.reached(calls + COLD as u64 + 1).await?;
    // The first refresh had the slot already.
    assert_eq!(origin.requests()[calls as usize + 1].target, "/hot");
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refresh_that_repeats_the_expiry_is_next_due_at_it() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    let copy = |age: u64| {
        let answer = Answer::text("v").header("cache-control", "max-age=1000");
        Behaviour::Answer(answer.header("age", age.to_string()))
    };
    origin.respond(copy(0));
    let rules = users(&origin, "", ", refresh: on_access");
    let cluster = in_process().nodes(1, 1).extra(rules).start().await?;
    let client = cluster.client(0);
    stored(&client, "user/7").await?;

    cluster.advance(100 * SECOND).await?;
    let age = client.inspect("user/7").await?.answer.age;
    origin.respond(copy(age.as_secs_f64().round() as u64));
    client.refresh("user/7").wait().await?;
    assert_eq!(refresh_lead(&client, "user/7").await?, Duration::ZERO);

    origin.respond(copy(0));
    client.refresh("user/7").wait().await?;
    ensure!(refresh_lead(&client, "user/7").await? >= 200 * SECOND);
    cluster.stop().await
}
