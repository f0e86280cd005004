//! Tombstones, leases and negative entries neither displace values nor stop writes.

use std::time::Duration;

use anyhow::{bail, ensure};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use holdfast_client::{Client, Error, Maker};
use holdfast_tests::{
    cluster::Cluster,
    origin::{Behaviour, Origin},
};

use super::fill::noise;
use crate::{
    api::resp::connection::{RespConnection, RespReply},
    in_process,
};

const VALUES: usize = 200;
const VALUE_BYTES: usize = 10_000;

/// Starts a node whose small quota holds values that may be evicted.
async fn start(config: &str) -> anyhow::Result<(Cluster, Client)> {
    let config =
        format!("storage: {{max_bytes: 16MiB}}\npolicy_defaults: {{eviction: all}}\n{config}");
    let setup = in_process().nodes(1, 1).resp();
    let cluster = setup.extra(config).start().await?;
    let client = cluster.client(0);
    for n in 0..VALUES {
        let set = client.set(format!("keep/{n}"), noise(n, VALUE_BYTES));
        set.ttl(Duration::from_secs(3_600)).await?;
    }
    Ok((cluster, client))
}

async fn ensure_unharmed(client: &Client) -> anyhow::Result<()> {
    client.set("new", "v").await?;
    let kept = client.scan().prefix("keep/").limit(1_000).await?;
    assert_eq!(kept.entries.len(), VALUES);
    Ok(())
}

/// Returns a long key that does not compress.
fn long_key(prefix: &str, number: usize) -> String {
    let letters = noise(number, 500)
        .into_iter()
        .map(|byte| char::from(b'a' + byte % 26));
    prefix.chars().chain(letters).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deletes_of_absent_keys_evict_nothing() -> anyhow::Result<()> {
    let (cluster, client) = start("").await?;
    let mut connection = RespConnection::open(cluster.addresses(0).resp).await?;
    for round in 0..300 {
        let keys: Vec<_> = (0..100)
            .map(|n| long_key("gone/", round * 100 + n))
            .collect();
        let mut words = vec!["DEL"];
        words.extend(keys.iter().map(String::as_str));
        let reply = connection.call_words(&words).await?;
        ensure!(!matches!(reply, RespReply::Error(_)), "{reply:?}");
    }
    ensure_unharmed(&client).await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn negative_entries_are_evicted_first_under_any_policy() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    origin.respond(Behaviour::status(404));
    let config = crate::users(&origin, "", ", ttl: 1h, negative_ttl: 1h, eviction: never");
    let (cluster, client) = start(&config).await?;
    let get = |n| client.get(long_key("user/", n)).into_future();
    let gets = stream::iter(0..8_000).map(get).buffer_unordered(32);
    gets.map_ok(drop).try_collect::<()>().await?;
    cluster
        .until("entries are evicted", async || {
            let evicted = cluster.metric(0, "holdfast_evictions_applied_total", &[]);
            evicted.await.is_ok_and(|evicted| evicted > 0.0)
        })
        .await?;
    ensure_unharmed(&client).await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leases_beyond_their_allowance_are_refused_until_some_end() -> anyhow::Result<()> {
    let (cluster, client) = start("").await?;
    let acquire = |n| {
        let key = long_key(&"l".repeat(500), n);
        client.lease(key).lasts(Duration::from_secs(300))
    };
    let mut held = Vec::new();
    let refusal = loop {
        match acquire(held.len()).await.map(|leased| leased.maker) {
            Ok(Maker::Caller(lease)) => held.push(lease),
            Ok(other) => bail!("{other:?}"),
            Err(error) => break error,
        }
        ensure!(held.len() < 2_000, "no lease was refused");
    };
    ensure!(matches!(refusal, Error::Overloaded { .. }), "{refusal:?}");
    let refused = held.len();
    ensure!(refused > 100, "only {refused} leases were granted");
    ensure_unharmed(&client).await?;

    let abandons = held.into_iter().map(|lease| lease.abandon().into_future());
    let abandons = stream::iter(abandons).buffer_unordered(32);
    abandons.map_ok(drop).try_collect::<()>().await?;
    ensure!(matches!(acquire(refused).await?.maker, Maker::Caller(_)));
    cluster.stop().await
}
