//! dache's acceptance cases and client tests, run against the compatibility API.

use std::time::Duration;

use anyhow::ensure;
use holdfast_raft::Clock;
use holdfast_tests::{
    cluster::Cluster,
    web::{Web, json},
};
use http::Method;
use serde_json::json as object;

use crate::in_process;

async fn node() -> anyhow::Result<(Cluster, Web)> {
    let cluster = in_process().in_memory().nodes(1, 1).start().await?;
    let web = Web::new(cluster.addresses(0).client);
    Ok((cluster, web.with("content-type", "application/json")))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ad01_to_ad03_set_get_and_delete() -> anyhow::Result<()> {
    let (cluster, web) = node().await?;
    assert_eq!(web.get("/dache/key").await?.status(), 404);
    let set = web.post("/dache/a%2Fkey", "{\"value\": \"värde\"}").await?;
    ensure!(set.status() == 204 && set.body().is_empty(), "{set:?}");
    let found = web.get("/dache/a%2Fkey").await?;
    assert_eq!(json(&found)?, object!({"key": "a/key", "value": "värde"}));
    assert_eq!(
        cluster.client(0).get("a/key").await?.value_str(),
        Some("värde")
    );
    for _ in 0..2 {
        assert_eq!(web.delete("/dache/a%2Fkey").await?.status(), 204);
        let gone = web.get("/dache/a%2Fkey").await?;
        ensure!(gone.status() == 404 && gone.body().is_empty(), "{gone:?}");
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ad04_an_expiry_is_unix_seconds_and_each_set_replaces_it() -> anyhow::Result<()> {
    let (cluster, web) = node().await?;
    let now = Duration::from_millis(Clock::system().wall_ms());
    let at = now.as_secs_f64() + 120.5;
    let set = web
        .post(
            "/dache/key",
            object!({"value": "short", "expiry": at}).to_string(),
        )
        .await?;
    assert_eq!(set.status(), 204);
    cluster.advance(Duration::from_secs(60)).await?;
    assert_eq!(web.get("/dache/key").await?.status(), 200);
    cluster.advance(Duration::from_secs(61)).await?;
    assert_eq!(web.get("/dache/key").await?.status(), 404);
    for later in [
        object!({"value": "x", "expiry": null}),
        object!({"value": "x"}),
    ] {
        assert_eq!(
            web.post("/dache/key", later.to_string()).await?.status(),
            204
        );
        assert_eq!(cluster.client(0).get("key").await?.answer.ttl, None);
    }
    // What is past may be said, and is over at once.
    let past = web
        .post("/dache/key", "{\"value\": \"x\", \"expiry\": 1}")
        .await?;
    assert_eq!(past.status(), 204);
    assert_eq!(web.get("/dache/key").await?.status(), 404);
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ad05_invalid_body_returns_400() -> anyhow::Result<()> {
    let (cluster, web) = node().await?;
    for (body, message) in [
        ("{}", "value is required."),
        ("{\"value\": 1}", "value is required."),
        ("{\"value\": null}", "value is required."),
        (
            "{\"value\": \"x\", \"expiry\": \"soon\"}",
            "expiry should be omitted, null or a unix timestamp.",
        ),
    ] {
        let refused = web.post("/dache/key", body).await?;
        ensure!(refused.status() == 400, "{body}: {refused:?}");
        assert_eq!(json(&refused)?, object!({"message": message}));
    }
    for body in ["", "{\"value\": ", "[1]"] {
        assert_eq!(web.post("/dache/key", body).await?.status(), 400, "{body}");
    }
    assert_eq!(web.get("/dache/key").await?.status(), 404);
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ad08_health_passes_and_unknown_paths_404() -> anyhow::Result<()> {
    let (cluster, web) = node().await?;
    assert_eq!(
        json(&web.get("/health").await?)?,
        object!({"status": "pass"})
    );
    for path in ["/dache", "/dache/", "/dache/a/b", "/other"] {
        assert_eq!(web.get(path).await?.status(), 404, "{path}");
    }
    assert_eq!(
        web.send(Method::PUT, "/dache/key", "{}").await?.status(),
        405
    );
    cluster.stop().await
}
