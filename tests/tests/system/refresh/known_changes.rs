//! A known change is fetched in full, even from an origin whose validators miss it.

use holdfast_client::{Client, Scope, State};
use holdfast_tests::{
    cluster::until,
    origin::{Answer, Behaviour, Gate, Origin},
};

use crate::{cluster, stored, users};

/// Responds with `body` under a constant ETag, and with 304 to every conditional request.
fn constant_etag(body: &'static str) -> Behaviour {
    Behaviour::by_request(move |request| {
        let answer = if request.headers.contains_key("if-none-match") {
            Answer::new(304, "text/plain", "")
        } else {
            Answer::text(body)
        };
        answer.header("etag", "\"1\"")
    })
}

async fn until_fresh(client: &Client, body: &str) -> anyhow::Result<()> {
    until(body, async || {
        client.get("user/1").await.is_ok_and(|found| {
            let answer = found.answer;
            answer.stored
                && answer.state == State::Fresh
                && answer.value.as_deref() == Some(body.as_bytes())
        })
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refresh_fetches_in_full_after_a_conditional_fetch_in_flight() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    origin.respond(constant_etag("old"));
    let cluster = cluster(users(&origin, ", fetch_timeout: 1min", ", ttl: 1h")).await?;
    let client = cluster.client(cluster.follower().await?);
    stored(&client, "user/1").await?;

    let (gate, calls) = (Gate::closed(), origin.calls());
    origin.respond(constant_etag("new").after(&gate));
    let conditional = async { client.get("user/1").no_cache().await };
    let refresh = async {
        origin.reached(calls + 1).await?;
        client.refresh("user/1").await?;
        gate.open();
        anyhow::Ok(())
    };
    let (_, refreshed) = tokio::join!(conditional, refresh);
    refreshed?;
    until_fresh(&client, "new").await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalidated_value_is_fetched_in_full_after_a_failure_and_an_election() -> anyhow::Result<()>
{
    let origin = Origin::start().await?;
    origin.respond(constant_etag("old"));
    let policy = ", ttl: 1h, tags: [users], retry_base: 100ms, retry_cap: 1s";
    let mut cluster = cluster(users(&origin, "", policy)).await?;
    let client = cluster.client(0);
    stored(&client, "user/1").await?;
    origin.respond(constant_etag("tagged"));
    client.invalidate_many(Scope::tag("users")?).await?;
    until_fresh(&client, "tagged").await?;

    origin.respond(Behaviour::status(503));
    let calls = origin.calls();
    client.invalidate("user/1").await?;
    origin.reached(calls + 1).await?;
    let leader = cluster.leader().await?;
    cluster.stop_node(leader).await?;
    origin.respond(constant_etag("new"));
    until_fresh(&cluster.client(cluster.leader().await?), "new").await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fetch_after_a_failed_refresh_is_in_full() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    origin.respond(constant_etag("old"));
    let policy = ", ttl: 1h, retry_base: 100ms, retry_cap: 1s";
    let cluster = cluster(users(&origin, "", policy)).await?;
    let client = cluster.client(0);
    stored(&client, "user/1").await?;
    origin.respond(Behaviour::status(503));
    client.refresh("user/1").wait().await?;

    origin.respond(constant_etag("new"));
    until("the new value is fetched", async || {
        let found = client.get("user/1").no_cache().await;
        found.is_ok_and(|found| found.answer.value.as_deref() == Some("new".as_bytes()))
    })
    .await?;
    cluster.stop().await
}
