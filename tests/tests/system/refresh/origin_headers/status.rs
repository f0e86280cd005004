//! `Cache-Status` and `X-Cache` report whether a read went to the upstream.

use holdfast_tests::web::{Web, header};

use super::*;

/// Returns the parameters of `Cache-Status` other than `ttl` and `detail`.
async fn cache_status(web: &Web, key: &str) -> anyhow::Result<String> {
    let response = web.get(&format!("/v1/kv/{key}")).await?;
    let parameters: Vec<&str> = header(&response, "cache-status")
        .split("; ")
        .skip(1)
        .filter(|parameter| !parameter.starts_with("ttl=") && !parameter.starts_with("detail="))
        .collect();
    Ok(parameters.join("; "))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cache_status_tells_hits_from_forwarded_reads() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    origin.respond(Behaviour::text("v"));
    origin.respond_at("/absent", Behaviour::status(404));
    origin.respond_at("/private", controlled("v", "no-store"));
    origin.respond_at("/strict", controlled("v", "no-cache"));
    let policy =
        "ttl: 1h, min_refresh_interval: 1h, negative_ttl: 1h, stale_if_error: 1h, soft_timeout: 4s";
    let cluster = single_node(users(&origin, policy)).await?;
    let web = || Web::new(cluster.addresses(0).client);
    for (key, control, expected) in [
        ("user/1", "only-if-cached", ""),
        ("user/1", "", "fwd=uri-miss; stored"),
        ("user/1", "", "hit"),
        ("user/1", "no-cache", "fwd=request; stored"),
        ("user/absent", "", "fwd=uri-miss; stored"),
        ("user/absent", "", "hit"),
        ("user/private", "", "fwd=uri-miss"),
        ("user/strict", "", "fwd=uri-miss; stored"),
        ("user/strict", "", "fwd=stale; stored"),
        ("no-upstream", "", ""),
    ] {
        let status = cache_status(&web().with("cache-control", control), key).await?;
        assert_eq!(status, expected, "{key} {control}");
    }
    origin.respond_at("/strict", Behaviour::status(503));
    assert_eq!(
        cache_status(&web(), "user/strict").await?,
        "fwd=stale; fwd-status=503"
    );
    cluster.advance(SECOND).await?;
    assert_eq!(
        cache_status(&web(), "user/strict").await?,
        "hit",
        "no call during backoff"
    );
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn x_cache_is_hit_only_for_a_fallback() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    let policy = users(&origin, "ttl: 1h, read: network_first, stale_if_error: 1h");
    let doors = "doors: {cachish: {items: {/fresh: user/1, /stale: user/2}}}";
    let cluster = cluster(format!("{policy}\n{doors}")).await?;
    let follower = cluster.follower().await?;
    let web = Web::new(cluster.addresses(follower).client);
    for (path, key, control) in [
        ("/fresh", "user/1", "public"),
        ("/stale", "user/2", "no-cache"),
    ] {
        origin.respond(controlled("v", control));
        assert_eq!(header(&web.get(path).await?, "x-cache"), "miss", "{path}");
        let client = cluster.client(follower);
        stored(&client, key).await?;
        cluster
            .until("the follower has the value", async || {
                let local = client
                    .get(key)
                    .consistency(holdfast_client::Consistency::Local)
                    .only_if_cached();
                local.await.is_ok_and(|found| found.answer.stored)
            })
            .await?;
        origin.respond(Behaviour::status(500));
        // The first read fails at the upstream, the second is in backoff.
        for _ in 0..2 {
            assert_eq!(header(&web.get(path).await?, "x-cache"), "hit", "{path}");
        }
    }
    cluster.stop().await
}
