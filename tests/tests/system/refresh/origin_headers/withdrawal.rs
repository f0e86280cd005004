//! Values that their upstream has withdrawn are no longer served.

use std::fs;

use holdfast_client::Consistency;
use holdfast_tests::servers::Redis;
use redis::cmd;

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_store_deletes_the_stored_value_on_every_node() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    let cluster = cluster(users(&origin, "ttl: 1h, stale_if_error: forever")).await?;
    let client = cluster.client(cluster.follower().await?);
    for (key, response, value) in [
        ("user/changed", Answer::text("new"), "new"),
        ("user/equal", Answer::text("old"), "old"),
        ("user/304", Answer::new(304, "text/plain", ""), "old"),
    ] {
        origin.respond(Behaviour::Answer(
            Answer::text("old").header("etag", "\"1\""),
        ));
        stored(&client, key).await?;
        // A follower that sees the deletion first fetches again, without a validator.
        origin.respond(Behaviour::by_request(move |request| {
            let response = if request.headers.contains_key("if-none-match") {
                response.clone()
            } else {
                Answer::text(value)
            };
            response.header("cache-control", "no-store")
        }));
        let answer = client.get(key).no_cache().await?.answer;
        ensure!(
            !answer.stored && answer.value.as_deref() == Some(value.as_bytes()),
            "{key}: {answer:?}"
        );
        for node in 0..cluster.len() {
            let inspected = cluster
                .client(node)
                .inspect(key)
                .consistency(Consistency::Linearizable)
                .await?;
            ensure!(inspected.entry.is_none(), "{key} is still on node {node}");
        }
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn notified_deletion_removes_the_value_unless_the_policy_keeps_it() -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    let cluster = single_node(format!(
        "upstreams: {{files: {{file: {{path: '{}/{{1}}'}}}}}}
policy_defaults: {{ttl: 1h}}
policies:
  - {{match: 'default/*', upstream: files}}
  - {{match: 'uncached/*', upstream: files, negative_ttl: 0s}}
  - {{match: 'kept/*', upstream: files, on_not_found: keep_old}}",
        directory.path().display()
    ))
    .await?;
    let client = cluster.client(0);
    for name in ["default", "uncached", "kept"] {
        let path = directory.path().join(name);
        fs::write(&path, "v")?;
        stored(&client, &format!("{name}/{name}")).await?;
        fs::remove_file(path)?;
    }
    cluster
        .until("the deletion is cached", async || {
            read(&client, "default/default")
                .await
                .is_ok_and(|answer| answer.state == State::Negative)
        })
        .await?;
    cluster
        .until("the entry is deleted", async || {
            client
                .inspect("uncached/uncached")
                .await
                .is_ok_and(|inspected| inspected.entry.is_none())
        })
        .await?;
    cluster
        .until("the refresh has failed", async || {
            read(&client, "kept/kept")
                .await
                .is_ok_and(|answer| answer.last_error.is_some())
        })
        .await?;
    ensure!(read(&client, "kept/kept").await?.value.as_deref() == Some(&b"v"[..]));
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs redis-server"]
async fn redis_expiry_applies_with_origin_ignore_and_when_set_later() -> anyhow::Result<()> {
    let redis = Redis::start().await?;
    let cluster = single_node(format!(
        "upstreams: {{sessions: {{redis: {{url: 'redis://{}'}}}}}}
policies: [{{match: 's/*', upstream: sessions, origin: ignore, stale_if_error: forever}}]",
        redis.address()
    ))
    .await?;
    let client = cluster.client(0);
    redis
        .execute::<redis::Value>(cmd("SETEX").arg("s/1").arg(600).arg("v"))
        .await?;
    let answer = stored(&client, "s/1").await?.answer;
    ensure!(
        answer
            .expires_in
            .is_some_and(|left| left <= 10 * MINUTE + SECOND),
        "{answer:?}"
    );

    redis
        .execute::<redis::Value>(cmd("EXPIRE").arg("s/1").arg(0))
        .await?;
    client.refresh("s/1").wait().await?;
    assert_eq!(read(&client, "s/1").await?.state, State::Negative);
    cluster.stop().await
}
