//! The HTTP proxy on a node that does not hold a URL's shard, and while a shard is unavailable.

use std::time::Duration;

use anyhow::Context as _;
use holdfast_tests::{
    cluster::Cluster,
    origin::{Answer, Behaviour, Origin},
    web::{Web, header},
};

use super::{holders, placed, remote_key, shard_of, until_settled};
use crate::{
    api::{
        proxy::add_proxies,
        resp::connection::{RespConnection, RespReply},
    },
    in_process,
};

const NODES: usize = 5;

/// Starts a cluster with a proxy for `origin`, and returns a client of each node's proxy.
async fn start_proxied(origin: &Origin) -> anyhow::Result<(Cluster, Vec<Web>)> {
    let upstream = format!(
        "upstreams: {{api: {{http: {{url: \"{}\"}}}}}}",
        origin.url("/")
    );
    let mut cluster = placed(in_process(), NODES, 7)
        .resp()
        .extra(upstream)
        .configure()?;
    let ports = add_proxies(&cluster)?;
    cluster.start_together(&Vec::from_iter(0..NODES)).await?;
    Ok((cluster, ports.into_iter().map(Web::new).collect()))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn proxy_serves_urls_of_other_nodes() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    let (cluster, proxies) = start_proxied(&origin).await?;
    let status = until_settled(&cluster, 0).await?;
    cluster.ready(0).await?;
    let web = proxies[0].clone();
    let path = |prefix| remote_key(&cluster, &status, 0, prefix).replacen("api", "", 1);
    let counted = |control: &'static str| {
        Behaviour::compute(move |_, call| {
            Answer::text(call.to_string()).header("cache-control", control)
        })
    };

    let shared = path("api/shared-");
    origin.respond_at(&shared, counted("max-age=600"));
    let fetched = web.get(&shared).await?;
    assert!(
        !header(&fetched, "cache-status").contains("hit"),
        "{fetched:?}"
    );
    let is_hit = async || {
        web.get(&shared)
            .await
            .is_ok_and(|it| header(&it, "cache-status").contains("hit"))
    };
    cluster.until("the response is cached", is_hit).await?;

    // A write removes the response from every holder before it is answered.
    assert!(web.put(&shared, "new").await?.status().is_success());
    let written = origin.calls_of(&shared);
    let call: u64 = std::str::from_utf8(web.get(&shared).await?.body())?.parse()?;
    assert!(call > written, "call {call} precedes the write");

    // A private response returns to its caller, without a second call.
    let private = path("api/private-");
    origin.respond_at(&private, counted("private"));
    assert_eq!(web.get(&private).await?.body(), "1");
    assert_eq!(web.get(&private).await?.body(), "2");

    // The holder fetches with the caller's headers.
    let varied = path("api/varied-");
    let by_language = Behaviour::by_request(|request| {
        let language = request.headers.get("accept-language");
        Answer::text(language.map_or_else(Vec::new, |it| it.as_bytes().to_vec()))
            .header("cache-control", "max-age=600")
            .header("vary", "accept-language")
    });
    origin.respond_at(&varied, by_language);
    for language in ["de", "fr", "de", "fr"] {
        let response = web
            .clone()
            .with("accept-language", language)
            .get(&varied)
            .await?;
        assert_eq!(response.body(), language);
    }

    let failing = path("api/failing-");
    origin.respond_at(
        &failing,
        Behaviour::Answer(Answer::new(503, "text/plain", "origin is down")),
    );
    let failed = web.get(&failing).await?;
    assert_eq!(failed.status(), 503);
    assert_eq!(failed.body(), "origin is down");
    cluster.stop().await
}

/// The node shares no calls for a response that keeps changing, and learns of `Vary` only from its claim.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_without_the_shard_keeps_each_variant_for_an_outage() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    origin.respond(Behaviour::compute(|_, call| {
        Answer::text(call.to_string())
            .header("cache-control", "no-cache")
            .header("vary", "accept-language")
    }));
    let (cluster, proxies) = start_proxied(&origin).await?;
    let status = until_settled(&cluster, 0).await?;
    cluster.ready(0).await?;
    let path = remote_key(&cluster, &status, 0, "api/varied-").replacen("api", "", 1);
    let read = async |node: usize, language| {
        let web = proxies[node].clone().with("accept-language", language);
        web.get(&path).await
    };
    for _ in 0..3 {
        read(0, "de").await?;
    }
    let french = read(0, "fr").await?;

    origin.respond(Behaviour::Answer(Answer::new(503, "text/plain", "down")));
    let is_kept = async || {
        read(0, "fr")
            .await
            .is_ok_and(|response| response.body() == french.body())
    };
    cluster.until("the variant is served", is_kept).await?;
    assert_eq!(read(0, "de").await?.status(), 200);
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_is_retried_only_in_the_unavailable_shard() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    let (mut cluster, proxies) = start_proxied(&origin).await?;
    let status = until_settled(&cluster, 0).await?;
    let holders = |shard| holders(&cluster, &status, shard);
    let down = 1;
    let working = (2..status.shards).find(|&shard| holders(shard) != holders(down));
    let working = working.context("all shards have the same holders")?;
    let mut stopped = holders(down);
    stopped.sort_by_key(|node| holders(working).contains(node));
    stopped.truncate(2);
    let live = Vec::from_iter((0..NODES).filter(|node| !stopped.contains(node)));
    let path_in = |shard| {
        let mut paths = (0..10_000).map(|number| format!("/{number}"));
        let path = paths.find(|path| shard_of(&status, &format!("api{path}")) == shard);
        path.context("no path belongs to the shard")
    };
    let (path, down_path) = (path_in(working)?, path_in(down)?);
    let respond = |body: &'static str| {
        let answer = Answer::text(body).header("cache-control", "max-age=600");
        origin.respond(Behaviour::Answer(answer));
    };
    let all_hit = async |path: &str, body: &str| {
        for &node in &live {
            let response = proxies[node].get(path).await;
            if !response
                .is_ok_and(|it| header(&it, "cache-status").contains("hit") && it.body() == body)
            {
                return false;
            }
        }
        true
    };
    respond("old");
    let is_cached = async || all_hit(&path, "old").await && all_hit(&down_path, "old").await;
    cluster.until("both URLs are cached", is_cached).await?;

    for &node in &stopped {
        cluster.stop_node(node).await?;
    }
    let (writer, wire) = (&proxies[live[0]], cluster.wire(live[0])?);
    let key = format!("api{path}");
    let is_deleted = async || wire.delete(&key, None).await.is_ok();
    cluster
        .until("a URL of the working shard is deleted", is_deleted)
        .await?;
    let is_cached = async || all_hit(&path, "old").await;
    cluster.until("the URL is cached again", is_cached).await?;

    respond("new");
    for path in [&path, &down_path] {
        assert!(writer.put(path, "new").await?.status().is_success());
        assert_eq!(writer.get(path).await?.body(), "new");
    }
    let is_cached = async || all_hit(&path, "new").await;
    cluster
        .until("the written URL is cached", is_cached)
        .await?;
    let calls = origin.calls_of(&path);
    // This outlasts a whole attempt in the unavailable shard.
    for _ in 0..20 {
        tokio::time::sleep(Duration::from_millis(250)).await;
        assert!(all_hit(&path, "new").await);
        assert_eq!(writer.get(&down_path).await?.body(), "new");
    }
    assert_eq!(origin.calls_of(&path), calls);

    cluster.start_together(&stopped).await?;
    let is_cached = async || all_hit(&down_path, "new").await;
    cluster
        .until("the other shard has the write", is_cached)
        .await?;
    assert!(all_hit(&path, "new").await);
    assert_eq!(origin.calls_of(&path), calls);
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flush_spares_responses_on_other_nodes() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    let page = Answer::text("rates").header("cache-control", "max-age=600");
    origin.respond(Behaviour::Answer(page));
    let (cluster, proxies) = start_proxied(&origin).await?;
    let status = until_settled(&cluster, 0).await?;
    cluster.ready(0).await?;
    let [response, own] = ["api/", "own/"].map(|prefix| remote_key(&cluster, &status, 0, prefix));
    proxies[0].get(&response.replacen("api", "", 1)).await?;
    let client = cluster.client(0);
    let is_stored = async || {
        client
            .inspect(&response)
            .await
            .is_ok_and(|found| found.entry.is_some())
    };
    cluster.until("the response is stored", is_stored).await?;

    let mut redis = RespConnection::open(cluster.addresses(0).resp).await?;
    assert_eq!(redis.call(&format!("SET {own} v")).await?, RespReply::Ok);
    assert_eq!(redis.call("FLUSHDB").await?, RespReply::Ok);
    let left = RespReply::Array(vec![RespReply::Bulk(response)]);
    assert_eq!(redis.call("KEYS *").await?, left);
    cluster.stop().await
}
