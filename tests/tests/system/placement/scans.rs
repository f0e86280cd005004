//! Scans, counts and bulk changes cover every shard through any node, or fail.

use std::collections::BTreeMap;

use anyhow::{Context as _, bail};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use holdfast_proto::{
    Token,
    v1::{
        self, cache_service_client::CacheServiceClient,
        upstream_service_client::UpstreamServiceClient,
    },
};
use holdfast_tests::cluster::Cluster;
use tonic::{Code, Status};

use super::{holders, placed, remote_key, shard_of, start, status};
use crate::{
    api::resp::connection::{RespConnection, RespReply},
    in_process, processes,
};

const NODES: usize = 5;
const SHARDS: u32 = 7;
const KEYS: usize = 200;
/// No key of the tests has this upstream, so it is never called.
const UPSTREAM: &str = "upstreams: {users: {http: {url: \"http://127.0.0.1:1/{1}\"}}}
policies: [{match: \"user/*\", upstream: users, ttl: 1h}]";

type Entries = BTreeMap<Bytes, Bytes>;

/// Stores the keys `k/0`, `k/1`, …, of which the even ones have a tag. Some values are larger than the
/// chunks in which a holder sends rows. Returns them with a token that covers them.
async fn fill(cluster: &Cluster) -> anyhow::Result<(Entries, Bytes)> {
    let wire = cluster.wire(0)?;
    let (mut entries, mut sets) = (Entries::new(), Vec::new());
    for number in 0..KEYS {
        let size = if number % 50 == 7 { 100 << 10 } else { 8 };
        let request = v1::SetRequest {
            key: format!("k/{number}").into(),
            value: vec![number as u8; size].into(),
            tags: Vec::from_iter((number % 2 == 0).then(|| "even".to_owned())),
            ..Default::default()
        };
        entries.insert(request.key.clone(), request.value.clone());
        sets.push(wire.send_set(request));
    }
    let written: Vec<_> = stream::iter(sets).buffered(16).try_collect().await?;
    let mut token = Token::default();
    for response in written {
        token.merge(&Token::decode(&response.token)?.context("no token")?);
    }
    Ok((entries, token.encode()))
}

/// Reads every page, each from the next of `nodes`.
async fn scan(
    cluster: &Cluster,
    nodes: &[usize],
    mut request: v1::ScanRequest,
) -> Result<Vec<v1::ScanEntry>, Status> {
    let mut entries = Vec::new();
    for &node in nodes.iter().cycle() {
        let mut client = CacheServiceClient::new(cluster.channel(node));
        let mut messages = client.scan(request.clone()).await?.into_inner();
        while let Some(message) = messages.message().await? {
            entries.extend(message.entries);
            request.cursor = message.next_cursor;
        }
        if request.cursor.is_empty() {
            break;
        }
    }
    Ok(entries)
}

fn session(token: &Bytes) -> v1::ScanRequest {
    v1::ScanRequest {
        token: token.clone(),
        limit: 1000,
        ..Default::default()
    }
}

/// Checks that a scan has exactly these entries, in order.
fn assert_scanned(scanned: &[v1::ScanEntry], entries: &Entries) {
    let keys: Vec<_> = scanned.iter().map(|entry| &entry.key).collect();
    assert_eq!(keys, Vec::from_iter(entries.keys()));
    for entry in scanned {
        let value = entry.answer.as_ref().and_then(|it| it.value.as_ref());
        assert!(value == entries.get(&entry.key), "{:?}", entry.key);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_node_covers_every_shard() -> anyhow::Result<()> {
    let cluster = start(placed(in_process(), NODES, SHARDS).extra(UPSTREAM)).await?;
    let placement = status(&cluster, 0).await?;
    let (mut entries, token) = fill(&cluster).await?;
    let all = Vec::from_iter(0..NODES);
    for node in 0..NODES {
        assert_scanned(&scan(&cluster, &[node], session(&token)).await?, &entries);
        let request = v1::PreviewRequest {
            target: Some(v1::preview_request::Target::Tag("even".into())),
            token: token.clone(),
            ..Default::default()
        };
        let mut upstreams = UpstreamServiceClient::new(cluster.channel(node));
        let preview = upstreams.preview(request).await?.into_inner();
        assert_eq!(preview.entries as usize, KEYS / 2);
        assert_eq!(preview.examples.len(), 10);
    }

    // A cursor from one node works on the next.
    let request = v1::ScanRequest {
        limit: 30,
        keys_only: true,
        with_entries: true,
        consistency: v1::Consistency::Linearizable.into(),
        ..Default::default()
    };
    let scanned = scan(&cluster, &all, request).await?;
    assert!(scanned.iter().map(|entry| &entry.key).eq(entries.keys()));
    for row in &scanned {
        assert_eq!(row.answer.as_ref().context("no answer")?.value, None);
        let stored = row.entry.as_ref().context("no entry")?;
        assert_eq!(stored.size_bytes as usize, entries[&row.key].len());
    }

    let key = remote_key(&cluster, &placement, 0, "k/");
    let inspected = cluster.wire(0)?.inspect(&key).await?;
    assert_eq!(inspected.shard, shard_of(&placement, &key));
    assert!(inspected.entry.is_some(), "{inspected:?}");

    let even = v1::delete_request::Target::Tag("even".into());
    let deleted = cluster.wire(1)?.delete_of(even, None).await?;
    entries.retain(|_, value| value[0] % 2 == 1);
    assert_scanned(
        &scan(&cluster, &[2], session(&deleted.token)).await?,
        &entries,
    );
    let prefix = v1::invalidate_request::Target::Prefix("k/".into());
    let invalidated = cluster.wire(3)?.invalidate_of(prefix, None).await?;
    let scanned = scan(&cluster, &[4], session(&invalidated.token)).await?;
    let mut answers = scanned.iter().filter_map(|row| row.answer.as_ref());
    assert!(answers.all(|answer| answer.state() != v1::State::Fresh));

    let mut upstreams = UpstreamServiceClient::new(cluster.channel(0));
    let name = "users".to_owned();
    upstreams.pause(v1::PauseRequest { name }).await?;
    let key = remote_key(&cluster, &placement, 0, "user/");
    let wire = cluster.wire(0)?;
    let is_paused = async || {
        let listed = upstreams.list(v1::ListRequest::default()).await;
        let why = wire.inspect(&key).await.map(|inspected| inspected.why);
        listed.is_ok_and(|listed| listed.get_ref().upstreams[0].paused)
            && why.is_ok_and(|why| why.iter().any(|line| line.contains("is paused")))
    };
    cluster.until("a remote shard is paused", is_paused).await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redis_lists_counts_and_flushes_every_shard() -> anyhow::Result<()> {
    let cluster = start(placed(in_process(), NODES, SHARDS).resp()).await?;
    let (entries, token) = fill(&cluster).await?;
    let name = |key: &Bytes| RespReply::Bulk(String::from_utf8_lossy(key).into_owned());
    let names: Vec<_> = entries.keys().map(name).collect();
    for node in 0..NODES {
        // The node then reads from replicas that have every key.
        scan(&cluster, &[node], session(&token)).await?;
    }
    for node in 0..NODES {
        let mut redis = RespConnection::open(cluster.addresses(node).resp).await?;
        assert_eq!(redis.call("DBSIZE").await?, RespReply::Integer(KEYS as i64));
        assert_eq!(redis.call("KEYS *").await?, RespReply::Array(names.clone()));
        assert!(names.contains(&redis.call("RANDOMKEY").await?));
        let counted = format!("db0:keys={KEYS},expires=0");
        let is_counted = async || {
            let info = redis.call("INFO keyspace").await;
            matches!(info, Ok(RespReply::Bulk(info)) if info.contains(&counted))
        };
        cluster.until("INFO counts every key", is_counted).await?;
    }

    let mut redis = RespConnection::open(cluster.addresses(1).resp).await?;
    let (mut cursor, mut listed) = ("0".to_owned(), Vec::new());
    loop {
        let reply = redis.call(&format!("SCAN {cursor} COUNT 45")).await?;
        let RespReply::Array(parts) = &reply else {
            bail!("{reply:?}");
        };
        let [RespReply::Bulk(next), RespReply::Array(page)] = &parts[..] else {
            bail!("{reply:?}");
        };
        listed.extend(page.iter().cloned());
        cursor.clone_from(next);
        if cursor == "0" {
            break;
        }
    }
    assert_eq!(listed, names);
    assert_eq!(redis.call("FLUSHDB").await?, RespReply::Ok);
    assert_eq!(redis.call("DBSIZE").await?, RespReply::Integer(0));
    assert_eq!(redis.call("KEYS *").await?, RespReply::Array(Vec::new()));
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scan_fails_only_when_a_shard_has_no_holder_left() -> anyhow::Result<()> {
    let mut cluster = start(placed(processes(), NODES, SHARDS).resp()).await?;
    let placement = status(&cluster, 0).await?;
    let (entries, token) = fill(&cluster).await?;
    let shard = shard_of(&placement, &remote_key(&cluster, &placement, 0, "k/"));
    let holders = holders(&cluster, &placement, shard);
    let (last, others) = holders.split_last().context("no holder")?;
    for node in 0..NODES {
        // Every replica has all keys before its shard may lose its quorum.
        scan(&cluster, &[node], session(&token)).await?;
    }
    for &holder in others {
        cluster.kill(holder)?;
        assert_scanned(&scan(&cluster, &[0], session(&token)).await?, &entries);
    }

    cluster.kill(*last)?;
    let failed = scan(&cluster, &[0], session(&Bytes::new())).await;
    let failed = failed.map(|entries| entries.len()).unwrap_err();
    assert_eq!(failed.code(), Code::Unavailable, "{failed}");
    let request = v1::PreviewRequest {
        target: Some(v1::preview_request::Target::All(true)),
        ..Default::default()
    };
    let mut upstreams = UpstreamServiceClient::new(cluster.channel(0));
    let failed = upstreams.preview(request).await.unwrap_err();
    assert_eq!(failed.code(), Code::Unavailable, "{failed}");
    let mut redis = RespConnection::open(cluster.addresses(0).resp).await?;
    let info = redis.call("INFO keyspace").await?;
    assert_eq!(info, RespReply::Bulk("# Keyspace\r\n".to_owned()));
    let size = redis.call("DBSIZE").await;
    assert!(!matches!(size, Ok(RespReply::Integer(_))), "{size:?}");
    cluster.stop().await
}
