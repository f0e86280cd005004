//! A session depends on what it has read or written, and on nothing else.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures::{StreamExt as _, future::try_join_all};
use holdfast_client::{Client, Consistency, Found, Scope, State, Token};
use holdfast_proto::{reason, v1};
use holdfast_tests::{
    cluster::{Cluster, PATIENCE},
    wire::WireError,
};

use crate::in_process;

/// Returns enough keys to reach every shard.
fn keys(prefix: &str) -> Vec<String> {
    (0..24).map(|n| format!("{prefix}/{n}")).collect()
}

async fn write_keys(client: &Client, prefix: &str) -> anyhow::Result<()> {
    let keys = keys(prefix);
    try_join_all(keys.iter().map(|key| client.set(key, "v").into_future())).await?;
    Ok(())
}

/// Reads the newest state of a key in a new session.
async fn read(client: &Client, key: &str) -> anyhow::Result<Found> {
    let get = client.session().get(key);
    Ok(get.consistency(Consistency::Linearizable).await?)
}

/// Stops node 2 once it has every write so far.
async fn leave_behind(cluster: &mut Cluster) -> anyhow::Result<()> {
    let scan = cluster.client(2).scan();
    scan.consistency(Consistency::Linearizable).await?;
    cluster.stop_node(2).await?;
    cluster.leader_of(&[0, 1]).await?;
    Ok(())
}

/// Makes node 2 the only running node, without letting it catch up.
async fn lose_the_others(cluster: &mut Cluster) -> anyhow::Result<()> {
    cluster.stop_node(0).await?;
    cluster.stop_node(1).await?;
    cluster.start_node(2).await?;
    cluster.ready(2).await
}

async fn is_refused(cluster: &Cluster, key: &str, token: &Token) -> anyhow::Result<()> {
    let (wire, token) = (cluster.wire(2)?.once(), token.encode());
    let read = wire.get(key, v1::Consistency::Session, &token).await;
    let status = read.err().with_context(|| format!("{key} went back"))?;
    let error = WireError::of(&status);
    ensure!(error.reason == reason::BEHIND, "{key}: {error:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unrelated_writes_do_not_block_a_session() -> anyhow::Result<()> {
    let mut cluster = in_process().shards(4).start().await?;
    let writer = cluster.client_of(&[0, 1]);
    write_keys(&writer, "steady").await?;
    write_keys(&writer, "unrelated").await?;
    writer.delete("steady/0").await?;
    leave_behind(&mut cluster).await?;

    write_keys(&writer, "unrelated").await?;
    writer.delete("unrelated/0").await?;
    writer
        .delete_many(Scope::Prefix("unrelated/1".into()))
        .await?;
    let scan = cluster.client(0).scan();
    scan.consistency(Consistency::Linearizable).await?;
    let reader = cluster.client(0);
    let keys = [keys("steady"), keys("missing")].concat();
    for key in &keys {
        reader.get(key).await?;
        reader.inspect(key).await?;
    }
    reader.batch_get(&keys).await?;
    reader.see(&read(&reader, "steady/1").await?.token);
    ensure!(reader.token().seen().count() == 4);
    lose_the_others(&mut cluster).await?;

    let survivor = cluster.client(2);
    survivor.see(&reader.token());
    for key in &keys {
        let found = survivor.get(key).await.with_context(|| key.clone())?;
        let is_stored = key.starts_with("steady/") && key != "steady/0";
        ensure!(
            found.answer.is_hit() == is_stored && !found.replica.stale,
            "{key}: {found:?}"
        );
    }
    is_refused(&cluster, "steady/1", &writer.token()).await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn session_never_reads_behind_a_change_that_it_saw() -> anyhow::Result<()> {
    let changed = [
        "set",
        "delete",
        "invalidate",
        "prefix",
        "tag",
        "stale",
        "expire",
    ];
    let (minute, hour) = (Duration::from_secs(60), Duration::from_secs(3600));
    let mut cluster = in_process().start().await?;
    let writer = cluster.client_of(&[0, 1]);
    writer.set("steady", "v").await?;
    for key in changed {
        let set = writer.set(key, "old").tag(key).ttl(hour);
        set.stale_while_revalidate(minute).await?;
    }
    leave_behind(&mut cluster).await?;

    writer.set("set", "new").await?;
    writer.delete("delete").await?;
    writer.invalidate("invalidate").await?;
    writer.delete_many(Scope::Prefix("prefix".into())).await?;
    writer.delete_many(Scope::Tag("tag".into())).await?;
    writer.invalidate_many(Scope::Tag("stale".into())).await?;
    writer
        .set("expire", "new")
        .ttl(Duration::from_millis(10))
        .await?;
    let is_expired = async || {
        let found = read(&writer, "expire").await;
        found.is_ok_and(|found| found.answer.state == State::Miss)
    };
    cluster.until("the key expires", is_expired).await?;
    let mut tokens = Vec::new();
    for key in changed {
        tokens.push((key, read(&writer, key).await?.token));
    }
    // A client that keeps only its latest token still reads its writes.
    let get = writer.session().get("steady").token(writer.token());
    tokens.push(("set", get.await?.token));
    lose_the_others(&mut cluster).await?;

    try_join_all(
        tokens
            .iter()
            .map(|(key, token)| is_refused(&cluster, key, token)),
    )
    .await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn session_watch_starts_before_a_missed_change() -> anyhow::Result<()> {
    let mut cluster = in_process().start().await?;
    let writer = cluster.client_of(&[0, 1]);
    writer.set("steady", "v").await?;
    writer.set("changed", "old").await?;
    leave_behind(&mut cluster).await?;
    let missed = writer.set("changed", "new").await?.version;
    let ahead = read(&writer, "steady").await?.token;
    ensure!(ahead.watch_start(0) >= missed, "{ahead:?}");
    lose_the_others(&mut cluster).await?;

    let sessions = [(); 3].map(|()| cluster.client(2));
    for session in &sessions {
        session.see(&ahead);
    }
    sessions[0].get("changed").await?;
    sessions[1].inspect("changed").await?;
    sessions[2].scan().await?;
    let starts = sessions.map(|session| session.token().watch_start(0));
    assert_eq!(starts, [missed - 1; 3]);
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_from_a_read_of_an_old_key_replays_nothing() -> anyhow::Result<()> {
    let cluster = in_process().nodes(1, 1).in_memory().start().await?;
    let (reader, writer) = (cluster.client(0), cluster.client(0));
    let old = reader.set("old", "v").await?.version;
    write_keys(&writer, "between").await?;
    let hit = reader.get("old").await?.token;
    let miss = read(&reader, "missing").await?.token;
    assert_eq!((hit.revision(0), miss.revision(0)), (old, old - 1));

    let next = writer.set("next", "v").await?.version;
    for token in [hit, miss, reader.token()] {
        let mut watch = writer.watch_many(Scope::All).after(token).stream();
        let first = loop {
            let watched = tokio::time::timeout(PATIENCE, watch.next()).await?;
            let watched = watched.context("the watch ended")??;
            if let Some(event) = watched.events.first() {
                break event.revision;
            }
        };
        assert_eq!(first, next);
    }
    cluster.stop().await
}
