//! Routed reads and watches while some or all holders of their shard are far behind.

use std::fs;

use anyhow::{Context as _, bail, ensure};
use holdfast_client::Follow;
use holdfast_proto::v1::{self, Consistency, cache_service_client::CacheServiceClient};
use holdfast_tests::cluster::{Cluster, PATIENCE, until};

use super::{holders, placed, start, status};
use crate::{
    api::resp::connection::{RespConnection, RespReply},
    processes,
};

/// Starts five nodes with one shard of keys. Returns its holders, and a node that does not hold it.
async fn one_shard(extra: &str) -> anyhow::Result<(Cluster, Vec<usize>, usize)> {
    let cluster = start(placed(processes(), 5, 2).resp().extra(extra)).await?;
    let holders = holders(&cluster, &status(&cluster, 0).await?, 1);
    let reader = (0..5).find(|node| !holders.contains(node));
    Ok((
        cluster,
        holders,
        reader.context("every node holds the shard")?,
    ))
}

/// Returns the node that answers the routed reads of `reader`.
async fn answering(cluster: &Cluster, reader: usize) -> anyhow::Result<usize> {
    let wire = cluster.wire(reader)?;
    let response = wire
        .get("k", Consistency::Local, &Default::default())
        .await?;
    let id = response.replica.context("no replica")?.node_id;
    let nodes = status(cluster, reader).await?.nodes;
    let node = nodes
        .iter()
        .find(|it| it.id == id)
        .context("no such node")?;
    let found = (0..cluster.len()).find(|&it| cluster.name(it) == node.name);
    found.context("no such name")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_leave_a_stuck_holder() -> anyhow::Result<()> {
    let (mut cluster, mut others, reader) = one_shard("storage: {log_keep_entries: 10}").await?;
    let writer = cluster.client(reader);
    writer.set("k", "old").await?;
    cluster.settle().await?;
    let stuck = answering(&cluster, reader).await?;
    others.retain(|&node| node != stuck);
    cluster.stop_node(stuck).await?;
    for _ in 0..10 {
        for _ in 0..10 {
            writer.set("k", "new").await?;
        }
        cluster.run_background_tasks().await?;
    }

    // The holder needs a snapshot, and none may arrive before its directory is broken.
    others.iter().try_for_each(|&node| cluster.pause(node))?;
    cluster.start_node(stuck).await?;
    cluster.ready(stuck).await?;
    let snapshots = cluster.data_dir(stuck).join("snapshots");
    fs::remove_dir_all(&snapshots)?;
    fs::write(&snapshots, "a file in place of the directory")?;
    others.iter().try_for_each(|&node| cluster.resume(node))?;
    let mut watches = Vec::new();
    for node in [stuck, reader] {
        let request = v1::WatchRequest {
            target: Some(v1::watch_request::Target::Key("k".into())),
            first_state: true,
            with_values: true,
            ..Default::default()
        };
        let mut watcher = CacheServiceClient::new(cluster.channel(node));
        let is_open = async || {
            let opened = watcher.watch(request.clone()).await;
            opened
                .map(|stream| watches.push(stream.into_inner()))
                .is_ok()
        };
        until("the watch has begun", is_open).await?;
    }
    until("the holder is stuck", async || {
        let gauge = cluster.metric(stuck, "holdfast_replica_is_stuck", &[]);
        gauge.await.is_ok_and(|stuck| stuck > 0.0)
    })
    .await?;

    for mut watch in watches {
        let is_new = |event: &v1::WatchEvent| {
            (event.answer.as_ref()).is_some_and(|answer| answer.value() == b"new")
        };
        let delivered = async {
            while let Some(message) = watch.message().await? {
                if message.events.iter().any(is_new) {
                    return Ok(());
                }
            }
            bail!("the watch has ended")
        };
        tokio::time::timeout(PATIENCE, delivered).await??;
    }
    assert_eq!(cluster.wire(stuck)?.read("k").await?.1, "old");
    assert_eq!(cluster.wire(reader)?.read("k").await?.1, "new");
    let mut redis = RespConnection::open(cluster.addresses(reader).resp).await?;
    let new = RespReply::Bulk("new".into());
    assert_eq!(redis.pipeline(&["GET k"; 8]).await?, vec![new; 8]);

    let endpoint = cluster.addresses(stuck).client.to_string();
    let client = cluster.builder().follow(Follow::Members);
    let client = client.endpoints([endpoint]).build()?;
    until("the stuck holder sends its client away", async || {
        let found = client.get("k").await;
        found.is_ok_and(|it| it.answer.value.as_deref() == Some(b"new"))
    })
    .await?;

    fs::remove_file(&snapshots)?;
    until("the holder has caught up", async || {
        let read = async { anyhow::Ok(cluster.wire(stuck)?.read("k").await?.1) };
        read.await.is_ok_and(|value| value == "new")
    })
    .await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_redis_max_staleness_refuses_the_last_holder() -> anyhow::Result<()> {
    let (mut cluster, holders, reader) = one_shard("redis: {max_staleness: 5s}").await?;
    cluster.client(reader).set("k", "v").await?;
    cluster.settle().await?;
    let address = cluster.addresses(reader).resp;
    let call = async |command| RespConnection::open(address).await?.call(command).await;
    assert_eq!(call("GET k").await?, RespReply::Bulk("v".into()));

    cluster.kill(holders[0])?;
    cluster.kill(holders[1])?;
    until("the last holder exceeds the bound", async || {
        let is_refused = matches!(call("GET k").await, Ok(RespReply::Error(_)));
        is_refused && call("PING").await.ok() == Some(RespReply::Status("PONG".into()))
    })
    .await?;
    let mut redis = RespConnection::open(address).await?;
    for command in ["MGET k", "HGET k f", "TTL k", "SCAN 0", "DBSIZE"] {
        let reply = redis.call(command).await?;
        ensure!(matches!(reply, RespReply::Error(_)), "{command}: {reply:?}");
    }
    let script = ["EVAL", "return redis.call('GET', KEYS[1])", "1", "k"];
    let mut replies = vec![redis.call_words(&script).await?];
    replies.extend(redis.pipeline(&["GET k"; 4]).await?);
    let is_error = |reply: &RespReply| matches!(reply, RespReply::Error(_));
    ensure!(replies.iter().all(is_error), "{replies:?}");
    assert_eq!(redis.call("PING").await?, RespReply::Status("PONG".into()));
    assert_eq!(cluster.wire(reader)?.read("k").await?.1, "v");
    Ok(())
}
