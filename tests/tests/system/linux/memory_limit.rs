//! Short requests that produce much data take a bounded amount of memory.

use anyhow::ensure;
use futures::future::try_join_all;
use holdfast_tests::{
    cluster::Cluster,
    web::{Web, json},
};

use crate::{
    api::resp::connection::{RespConnection, RespReply},
    linux::unread_responses::peak_bytes,
    processes,
};

const LIMIT_BYTES: usize = 192 << 20;

async fn small_node() -> anyhow::Result<Cluster> {
    let config = "memory: {limit: 192MiB, max_bytes: 8MiB}\n";
    processes().nodes(1, 1).resp().extra(config).start().await
}

/// Sends the same pipeline on several connections at once, and checks every reply.
async fn pipelines(
    cluster: &Cluster,
    clients: usize,
    commands: &[String],
    is_expected: impl Fn(&RespReply) -> bool,
) -> anyhow::Result<()> {
    let send = async |_: usize| {
        let mut connection = RespConnection::open(cluster.addresses(0).resp).await?;
        connection.send(commands).await?;
        for _ in commands {
            let replies = connection.receive(1).await?;
            ensure!(is_expected(&replies[0]), "{:.200}", format!("{replies:?}"));
        }
        anyhow::Ok(())
    };
    try_join_all((0..clients).map(send)).await?;
    Ok(())
}

async fn stop_within_limit(cluster: Cluster) -> anyhow::Result<()> {
    let peak = peak_bytes(&cluster)?;
    ensure!(peak < LIMIT_BYTES, "{} MiB", peak >> 20);
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_that_return_values_stay_within_the_limit() -> anyhow::Result<()> {
    let cluster = small_node().await?;
    let client = cluster.client(0);
    for n in 0..32 {
        client.set(format!("k{n}"), vec![b'v'; 500_000]).await?;
    }
    let commands: Vec<String> = (0..32).map(|n| format!("GETEX k{n} EX 600")).collect();
    let value = RespReply::Bulk("v".repeat(500_000));
    pipelines(&cluster, 24, &commands, |reply| *reply == value).await?;
    stop_within_limit(cluster).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_that_create_values_stay_within_the_limit() -> anyhow::Result<()> {
    let cluster = small_node().await?;
    let setrange = |n: usize| format!("SETRANGE k{n} 999999 x");
    let commands: Vec<String> = (0..250).map(setrange).collect();
    let length = RespReply::Integer(1_000_000);
    pipelines(&cluster, 1, &commands, |reply| *reply == length).await?;
    stop_within_limit(cluster).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_key_listings_stay_within_the_limit() -> anyhow::Result<()> {
    const KEYS: usize = 8_000;
    let cluster = small_node().await?;
    let set = |n: usize| format!("SET {n:0>1000} v");
    let commands: Vec<String> = (0..KEYS).map(set).collect();
    pipelines(&cluster, 1, &commands, |reply| *reply == RespReply::Ok).await?;
    let is_whole =
        |reply: &RespReply| matches!(reply, RespReply::Array(keys) if keys.len() == KEYS);
    pipelines(&cluster, 24, &["KEYS *".to_owned()], is_whole).await?;
    stop_within_limit(cluster).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn json_escapes_take_no_memory() -> anyhow::Result<()> {
    let cluster = small_node().await?;
    let (client, value) = (cluster.client(0), "\u{1}".repeat(1_000_000));
    let keys: Vec<String> = (0..6).map(|n| format!("k{n}")).collect();
    for key in &keys {
        client.set(key, value.clone().into_bytes()).await?;
    }
    let before = peak_bytes(&cluster)?;
    let web = Web::new(cluster.addresses(0).client);
    let request = format!("{{\"keys\": {keys:?}}}");
    let response = web.post("/v1/batch", request).await?;
    let grown = peak_bytes(&cluster)?.saturating_sub(before);
    let results = json(&response)?;
    ensure!((0..keys.len()).all(|n| results["results"][n]["value"] == value.as_str()));
    ensure!(grown < response.body().len() / 2, "{} MiB", grown >> 20);
    cluster.stop().await
}
