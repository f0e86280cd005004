//! Tests reads after an invalidation, and after the default stale window.

use std::time::Duration;

use anyhow::ensure;
use holdfast_client::{Client, Scope, State};
use holdfast_tests::{
    cluster::Cluster,
    origin::{Behaviour, Gate, Origin},
};

use crate::{in_process, stored};

/// Starts a cluster that has stored `old` for three users, while the origin now has `new`.
async fn changed(origin: &Origin, upstream: &str, policy: &str) -> anyhow::Result<Cluster> {
    origin.respond(Behaviour::text("old"));
    let url = origin.url("/{1}");
    let extra = format!(
        "upstreams: {{users: {{http: {{url: \"{url}\"}}, {upstream}}}}}\npolicies: [{{match: \"user/*\", upstream: users, tags: [\"user:{{1}}\"], {policy}}}]"
    );
    let cluster = in_process().in_memory().extra(extra).start().await?;
    for user in 0..3 {
        stored(&cluster.client(0), &format!("user/{user}")).await?;
    }
    origin.respond(Behaviour::text("new").delayed(Duration::from_millis(200)));
    Ok(cluster)
}

async fn read(client: &Client, key: &str) -> anyhow::Result<(State, String)> {
    let answer = client.get(key).await?.answer;
    let value = String::from_utf8(answer.value.unwrap_or_default().into())?;
    Ok((answer.state, value))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn read_after_an_invalidation_gets_the_new_value() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    let cluster = changed(&origin, "", "").await?;
    let client = cluster.client(cluster.follower().await?);
    client.invalidate("user/0").await?;
    assert_eq!(read(&client, "user/0").await?, (State::Fresh, "new".into()));
    client.invalidate_many(Scope::tag("user:1")?).await?;
    assert_eq!(read(&client, "user/1").await?, (State::Fresh, "new".into()));
    origin.respond(Behaviour::status(503));
    client.invalidate("user/2").await?;
    assert_eq!(read(&client, "user/2").await?, (State::Stale, "old".into()));
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn explicit_window_outlasts_an_invalidation() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    let cluster = changed(&origin, "", "stale_while_revalidate: 10s").await?;
    let client = cluster.client(0);
    client.invalidate("user/0").await?;
    assert_eq!(read(&client, "user/0").await?, (State::Stale, "old".into()));
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn default_window_ends_after_ten_seconds() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    let cluster = changed(&origin, "", "refresh: never, ttl_jitter: 0").await?;
    let client = cluster.client(0);
    cluster.advance(Duration::from_secs(61)).await?;
    assert_eq!(read(&client, "user/0").await?, (State::Stale, "old".into()));
    cluster.advance(Duration::from_secs(10)).await?;
    assert_eq!(read(&client, "user/1").await?, (State::Fresh, "new".into()));
    cluster.stop().await
}

/// With `soft_timeout` at its `hard_timeout`, nothing but the foresight ends the wait.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reader_behind_a_used_up_quota_does_not_wait() -> anyhow::Result<()> {
    let waits = "soft_timeout: 60s, hard_timeout: 60s";
    for policy in [waits, &format!("{waits}, read: network_first")] {
        let origin = Origin::start().await?;
        let cluster = changed(&origin, "rate_limit: 20/h, burst: 20", policy).await?;
        origin.respond(Behaviour::text("other"));
        let client = cluster.client(0);
        for user in 0..20 - origin.calls() {
            client.get(format!("user/other-{user}")).await?;
        }
        origin.respond(Behaviour::text("new").after(&Gate::closed()));
        for node in 0..cluster.len() {
            let (client, key) = (cluster.client(node), format!("user/{node}"));
            client.invalidate(key.clone()).await?;
            let read = client.get(key).timeout(Duration::from_secs(60));
            let answer = tokio::time::timeout(Duration::from_secs(20), read)
                .await??
                .answer;
            ensure!(answer.state == State::Stale, "{answer:?}");
        }
        assert_eq!(origin.calls(), 20);
        cluster.stop().await?;
    }
    Ok(())
}
