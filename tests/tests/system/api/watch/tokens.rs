//! A watch from the token of a read or write continues exactly where that operation left off.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use futures::future::try_join_all;
use holdfast_client::{Client, Consistency, Revision, Scope, Token};
use holdfast_proto::v1::{self, cache_service_client::CacheServiceClient};

use super::{next, summaries};
use crate::in_process;

/// Writes keys to every shard and returns the events expected for them.
async fn write_keys(client: &Client, prefix: &str) -> anyhow::Result<Vec<String>> {
    let keys: Vec<_> = (10..34).map(|n| format!("{prefix}/{n}")).collect();
    try_join_all(keys.iter().map(|key| client.set(key, "v").into_future())).await?;
    Ok(keys.iter().map(|key| format!("SET {key}")).collect())
}

/// Returns the sorted events between two tokens.
async fn changes(client: &Client, from: Token, until: &Token) -> anyhow::Result<Vec<String>> {
    let mut watch = client.watch_many(Scope::All).after(from).stream();
    let mut changes = Vec::new();
    loop {
        let watched = next(&mut watch).await?;
        changes.extend(summaries(&watched.events));
        if watched.token.is_some_and(|token| token.covers(until)) {
            changes.sort();
            return Ok(changes);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_token_is_a_position_in_every_shard() -> anyhow::Result<()> {
    let cluster = in_process().shards(4).in_memory().start().await?;
    let node = cluster.follower().await?;
    let endpoint = cluster.addresses(node).client.to_string();
    let builder = cluster.builder().endpoints([endpoint]);
    let client = builder.follow(holdfast_client::Follow::Nobody).build()?;
    let watcher = cluster.client((node + 1) % 3);
    let hour = Duration::from_secs(3600);
    write_keys(&client, "old").await?;
    for operation in [
        "set",
        "get",
        "get linearizable",
        "get cached",
        "batch",
        "batch linearizable",
        "inspect",
        "scan",
        "touch",
        "delete",
        "invalidate",
        "delete many",
    ] {
        let linearizable = Consistency::Linearizable;
        let token = match operation {
            "set" => client.set("k", "v").await?.token,
            "get" => client.get("k").await?.token,
            "get linearizable" => client.get("k").consistency(linearizable).await?.token,
            "get cached" => client.get("k").only_if_cached().await?.token,
            "batch" => client.batch_get(["k"]).await?.token,
            "batch linearizable" => {
                client
                    .batch_get(["k"])
                    .consistency(linearizable)
                    .await?
                    .token
            }
            "inspect" => client.inspect("k").await?.token,
            "scan" => client.scan().await?.token,
            "touch" => client.touch("k").ttl(hour).await?.token,
            "delete" => client.delete("k").await?.token,
            "invalidate" => client.invalidate("k").await?.token,
            _ => {
                client
                    .delete_many(Scope::Prefix("none/".into()))
                    .await?
                    .token
            }
        };
        let shards = if ["scan", "delete many"].contains(&operation) {
            4
        } else {
            1
        };
        assert_eq!(
            token.seen().count(),
            shards,
            "shards that a read after {operation} waits for"
        );
        let expected = write_keys(&client, operation).await?;
        assert_eq!(
            changes(&watcher, token, &client.token()).await?,
            expected,
            "{operation}"
        );
    }
    cluster.stop().await
}

#[cfg(feature = "rocksdb")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_token_after_restart_is_not_compacted() -> anyhow::Result<()> {
    let mut cluster = in_process().nodes(1, 1).shards(4).start().await?;
    write_keys(&cluster.client(0), "old").await?;
    cluster.stop_node(0).await?;
    cluster.start_node(0).await?;
    cluster.ready(0).await?;
    let client = cluster.client(0);
    let token = client.set("k", "v").await?.token;
    let expected = write_keys(&client, "new").await?;
    assert_eq!(changes(&client, token, &client.token()).await?, expected);
    cluster.stop().await
}

/// Returns the revision of the first change that a watch from `token` delivers.
async fn first_change(client: &Client, token: Token) -> anyhow::Result<Revision> {
    let mut watch = client.watch("a").after(token).stream();
    loop {
        if let Some(event) = next(&mut watch).await?.events.first() {
            return Ok(event.revision);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn change_during_a_read_is_in_the_response_or_the_watch() -> anyhow::Result<()> {
    let cluster = in_process().nodes(1, 1).in_memory().start().await?;
    let (client, writer) = (cluster.client(0), cluster.client(0));
    let mut keys: Vec<_> = (0..300).map(|n| format!("z{n}")).collect();
    try_join_all(keys.iter().map(|key| client.set(key, "v").into_future())).await?;
    keys.insert(0, "a".to_owned());
    client.set("a", "v").await?;
    let writes = tokio::spawn(async move { while writer.set("a", "v").await.is_ok() {} });

    let mut grpc = CacheServiceClient::new(cluster.channel(0));
    let batch = v1::BatchGetRequest {
        keys: keys.into_iter().map(Into::into).collect(),
        ..Default::default()
    };
    let check = async |read: &str, version: Revision, token: Token| {
        ensure!(
            token.revision(0) >= version,
            "{read}: the session could go back"
        );
        let first = first_change(&client, token).await?;
        ensure!(
            first == version + 1,
            "{read} showed {version}, the watch began with {first}"
        );
        anyhow::Ok(())
    };
    for _ in 0..20 {
        let page = client.scan().limit(1000).await?;
        check("scan", page.entries[0].answer.version, page.token).await?;
        let found = client.get("a").await?;
        check("get", found.answer.version, found.token).await?;
        let response = grpc.batch_get(batch.clone()).await?.into_inner();
        let Some(v1::batch_get_result::Result::Answer(answer)) = &response.results[0].result else {
            anyhow::bail!("{:?}", response.results[0]);
        };
        check(
            "batch",
            answer.version,
            Token::decode(&response.token)?.context("no token")?,
        )
        .await?;
    }

    let arguments = ["scan", "--all", "--limit", "10", "-o", "json"];
    let output = tokio::task::block_in_place(|| cluster.holdfast(0, &arguments))?;
    let listing: serde_json::Value = serde_json::from_slice(&output.stdout)?;
    let version = listing["entries"][0]["version"]
        .as_u64()
        .context("no version")?;
    let token = URL_SAFE_NO_PAD.decode(listing["token"].as_str().context("no token")?)?;
    check(
        "scan --all",
        version,
        Token::decode(&token)?.context("no token")?,
    )
    .await?;
    writes.abort();
    cluster.stop().await
}
