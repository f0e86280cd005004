//! A value is not FRESH once the configuration fetches its key from somewhere else.

use std::{fs, time::Duration};

use anyhow::{Context as _, ensure};
use holdfast_client::State;
use holdfast_config::Config;
use holdfast_tests::{
    cluster::Cluster,
    origin::{Answer, Behaviour, Gate, Origin},
};

use crate::{in_process, stored};

const MINUTE: Duration = Duration::from_secs(60);

/// Starts nodes that fetch `user/*` from `/old/`. Each value is the path that it came from.
async fn start(origin: &Origin, nodes: usize) -> anyhow::Result<Cluster> {
    origin.respond(Behaviour::by_request(|request| {
        Answer::text(request.target.clone()).header("etag", "\"same\"")
    }));
    let url = origin.url("/old/{1}");
    let extra = format!(
        "upstreams: {{users: {{http: {{url: \"{url}\", headers: {{x-tenant: a}}}}, fetch_timeout: 60s}}}}\npolicies: [{{match: \"user/*\", upstream: users, ttl: 1h, hard_timeout: 1min}}]"
    );
    in_process().nodes(nodes, nodes).extra(extra).start().await
}

fn edit(cluster: &Cluster, node: usize, from: &str, to: &str) -> anyhow::Result<()> {
    let file = cluster.config_file(node);
    let text = fs::read_to_string(file)?;
    ensure!(text.contains(from), "{from} is not in\n{text}");
    Ok(fs::write(file, text.replace(from, to))?)
}

fn reload(cluster: &Cluster, node: usize, from: &str, to: &str) -> anyhow::Result<()> {
    edit(cluster, node, from, to)?;
    let file = Some(cluster.config_file(node));
    let config = Config::load(file, std::iter::empty(), &Default::default())?;
    Ok(cluster.here(node)?.reload(config)?)
}

async fn state(cluster: &Cluster, node: usize, key: &str) -> anyhow::Result<State> {
    Ok(cluster.client(node).inspect(key).await?.answer.state)
}

/// Requires that the next read is not the old value as FRESH, and waits for the new value.
async fn check_replaced(cluster: &Cluster, node: usize) -> anyhow::Result<()> {
    let client = cluster.client(node);
    let found = client.get("user/7").await?;
    ensure!(found.answer.state != State::Fresh || found.value_str() == Some("/new/7"));
    until_replaced(cluster, node).await
}

async fn until_replaced(cluster: &Cluster, node: usize) -> anyhow::Result<()> {
    let client = cluster.client(node);
    cluster
        .until("the new value is fresh", async || {
            client.get("user/7").await.is_ok_and(|found| {
                found.answer.state == State::Fresh && found.value_str() == Some("/new/7")
            })
        })
        .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reload_invalidates_only_values_of_a_changed_source() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    let cluster = start(&origin, 1).await?;
    let client = cluster.client(0);
    stored(&client, "user/7").await?;
    client.set("user/written", "mine").await?;

    reload(&cluster, 0, "fetch_timeout: 60s", "fetch_timeout: 50s")?;
    assert_eq!(state(&cluster, 0, "user/7").await?, State::Fresh);

    reload(&cluster, 0, "/old/", "/new/")?;
    check_replaced(&cluster, 0).await?;
    assert_eq!(state(&cluster, 0, "user/written").await?, State::Fresh);

    let calls = origin.calls();
    reload(&cluster, 0, "x-tenant: a", "x-tenant: b")?;
    client.get("user/7").await?;
    origin.reached(calls + 1).await?;
    let request = origin.last_request().context("no call")?;
    ensure!(!request.headers.contains_key("if-none-match"));
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fetch_in_flight_at_a_reload_is_repeated() -> anyhow::Result<()> {
    let (origin, gate) = (Origin::start().await?, Gate::closed());
    let cluster = start(&origin, 1).await?;
    origin.respond_at("/old/7", Behaviour::text("old").after(&gate));
    let client = cluster.client(0);
    let read = tokio::spawn(client.get("user/7").timeout(MINUTE).into_future());
    origin.reached(1).await?;
    reload(&cluster, 0, "/old/", "/new/")?;
    gate.open();
    assert_eq!(read.await??.value_str(), Some("/new/7"));
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_may_differ_until_all_have_changed() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    let cluster = start(&origin, 3).await?;
    let follower = cluster.follower().await?;
    let client = cluster.client(follower);
    stored(&client, "user/7").await?;
    reload(&cluster, follower, "/old/", "/new/")?;
    // A fetch in the same instant as the reload counts as outdated.
    let mut attempt = 0;
    cluster
        .until("the follower accepts the leader's values", async || {
            attempt += 1;
            let found = client.get(format!("user/later-{attempt}")).await;
            found.is_ok_and(|found| found.answer.state == State::Fresh)
        })
        .await?;
    let status = client.cluster().status().await?;
    ensure!(status.nodes.iter().all(|node| !node.policies_differ));
    for node in (0..cluster.len()).filter(|&node| node != follower) {
        reload(&cluster, node, "/old/", "/new/")?;
    }
    until_replaced(&cluster, follower).await?;
    cluster.stop().await
}

#[cfg(feature = "rocksdb")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restart_with_another_source_invalidates_values() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    let mut cluster = start(&origin, 1).await?;
    stored(&cluster.client(0), "user/7").await?;
    cluster.stop_node(0).await?;
    edit(&cluster, 0, "/old/", "/new/")?;
    cluster.start_node(0).await?;
    cluster.ready(0).await?;
    check_replaced(&cluster, 0).await?;
    cluster.stop().await
}
