//! By default, a fetch that is silent for 4 s fails its readers and goes on.

use std::time::Duration;

use anyhow::ensure;
use futures::future::join_all;
use holdfast_client::{BreakerState, Client};
use holdfast_tests::{
    cluster::{Cluster, until},
    origin::{Behaviour, Gate, Origin},
};

use super::until_breaker;
use crate::{processes, stored, users};

/// Readers would wait for longer than any test, and never for a key's backoff.
const POLICY: &str = ", ttl: 1h, hard_timeout: 1min, error_ttl: 1ms, retry_base: 1ms";

async fn start(config: String) -> anyhow::Result<(Cluster, Client)> {
    let cluster = processes()
        .in_memory()
        .nodes(1, 1)
        .extra(config)
        .start()
        .await?;
    let client = cluster.client(0);
    Ok((cluster, client))
}

async fn times_out(client: &Client, key: &str) -> anyhow::Result<()> {
    let read = client.get(key).timeout(Duration::from_secs(20)).await;
    let error = read.err().map(|error| error.to_string());
    ensure!(
        error
            .as_ref()
            .is_some_and(|error| error.contains("TIMEOUT")),
        "{key}: {error:?}"
    );
    Ok(())
}

/// Waits until a key has a value, without causing a fetch.
async fn until_stored(client: &Client, key: &str, value: &str) -> anyhow::Result<()> {
    until(&format!("`{key}` is `{value}`"), async || {
        let found = client.get(key).only_if_cached().await;
        found.is_ok_and(|found| found.answer.value.as_deref() == Some(value.as_bytes()))
    })
    .await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_response_is_stored_unless_its_key_was_written() -> anyhow::Result<()> {
    let (origin, gate) = (Origin::start().await?, Gate::closed());
    origin.respond(Behaviour::text("late").after(&gate));
    let (cluster, client) = start(users(&origin, "", POLICY)).await?;
    let keys = ["user/kept", "user/set", "user/deleted"];
    for failed in join_all(keys.map(|key| times_out(&client, key))).await {
        failed?;
    }
    client.set("user/set", "written").await?;
    client.delete("user/deleted").await?;
    gate.open();
    until_stored(&client, "user/kept", "late").await?;
    until("both are fenced", async || {
        let fenced = cluster.metric(0, "holdfast_commits_total", &["\"fenced\""]);
        fenced.await.is_ok_and(|count| count >= 2.0)
    })
    .await?;
    until_stored(&client, "user/set", "written").await?;
    let deleted = client.get("user/deleted").only_if_cached().await?;
    assert_eq!(deleted.answer.value, None);
    assert_eq!(origin.calls(), 3);
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn response_to_a_successor_cancels_the_late_call() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    origin.respond(Behaviour::Hang);
    let (cluster, client) = start(users(&origin, "", POLICY)).await?;
    times_out(&client, "user/7").await?;
    assert_eq!(origin.calls_open(), 1);
    origin.respond(Behaviour::text("new"));
    client.refresh("user/7").wait().await?;
    origin.idle().await?;
    until_stored(&client, "user/7", "new").await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_response_does_not_serve_a_later_refresh() -> anyhow::Result<()> {
    let (origin, gate) = (Origin::start().await?, Gate::closed());
    origin.respond(Behaviour::text("late").after(&gate));
    let (cluster, client) = start(users(&origin, "", POLICY)).await?;
    times_out(&client, "user/7").await?;
    origin.respond(Behaviour::Hang);
    let respond = async {
        origin.reached(2).await?;
        origin.respond(Behaviour::text("new"));
        gate.open();
        anyhow::Ok(())
    };
    let (refreshed, responded) =
        tokio::join!(client.refresh("user/7").wait().into_future(), respond);
    responded?;
    refreshed?;
    until_stored(&client, "user/7", "new").await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_calls_open_the_breaker_and_give_up_their_slots() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    origin.respond(Behaviour::Hang);
    let limits = ", max_concurrent: 4, breaker: {calls: 6, probes: 1}";
    let cluster = processes()
        .in_memory()
        .extra(users(&origin, limits, POLICY))
        .start()
        .await?;
    let client = cluster.client(0);
    let keys: Vec<_> = (0..6).map(|n| format!("user/{n}")).collect();
    for failed in join_all(keys.iter().map(|key| times_out(&client, key))).await {
        failed?;
    }
    until_breaker(&cluster, BreakerState::Open).await?;
    until("the calls are within the limit", async || {
        origin.calls_open() <= 4
    })
    .await?;
    origin.respond(Behaviour::text("new"));
    for key in &keys {
        until(key, async || client.get(key.as_str()).await.is_ok()).await?;
    }
    origin.idle().await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn explicit_fetch_timeout_ends_the_call() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    origin.respond(Behaviour::Hang);
    let (cluster, client) = start(users(&origin, ", fetch_timeout: 1s", POLICY)).await?;
    times_out(&client, "user/7").await?;
    origin.idle().await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_endpoint_is_used_while_the_next_is_down() -> anyhow::Result<()> {
    let (slow, gate) = (Origin::start().await?, Gate::closed());
    slow.respond(Behaviour::text("late").after(&gate));
    let next = Origin::start().await?;
    next.respond(Behaviour::status(503));
    let (first, second) = (slow.url("/{1}"), next.url("/{1}"));
    let endpoints = format!("endpoints: [{{url: \"{first}\"}}, {{url: \"{second}\"}}]");
    let config = users(&slow, "", POLICY).replace(&format!("url: \"{first}\""), &endpoints);
    let (cluster, client) = start(config).await?;
    times_out(&client, "user/7").await?;
    assert_eq!(next.calls(), 1);
    gate.open();
    until_stored(&client, "user/7", "late").await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn patient_reader_waits_for_an_upstream_that_is_known_to_be_slow() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    origin.respond(Behaviour::text("slow").delayed(Duration::from_secs(6)));
    let (cluster, client) = start(users(&origin, "", POLICY)).await?;
    times_out(&client, "user/7").await?;
    until_stored(&client, "user/7", "slow").await?;
    client
        .get("user/8")
        .timeout(Duration::from_secs(20))
        .await?;
    stored(&client, "user/8").await?;
    assert_eq!(origin.calls(), 2);
    cluster.stop().await
}
