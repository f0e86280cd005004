//! Redis cluster mode with real slot ranges: the topology, redirections and listings.

use std::collections::BTreeSet;

use anyhow::{Context as _, bail, ensure};
use holdfast_proto::{ShardId, Slot, SlotRule, SlotTable};
use holdfast_tests::cluster::{Cluster, PATIENCE, Setup, until};

use super::{holders, placed, shard_of, start, status, until_settled};
use crate::{
    api::resp::connection::{RespConnection, RespReply},
    processes,
};

const KEYS: usize = 60;

/// One entry of CLUSTER SLOTS, with the nodes' indexes.
#[derive(Debug, Clone, PartialEq, Eq)]
struct SlotRange {
    first: i64,
    last: i64,
    master: usize,
    replicas: Vec<usize>,
}

fn cluster_mode(nodes: usize, shards: u32) -> Setup {
    let setup = processes().resp().extra("redis: {mode: cluster}\n");
    placed(setup, nodes, shards)
}

async fn open(cluster: &Cluster, node: usize) -> anyhow::Result<RespConnection> {
    RespConnection::open(cluster.addresses(node).resp).await
}

fn items(reply: &RespReply) -> anyhow::Result<&[RespReply]> {
    match reply {
        RespReply::Array(items) => Ok(items),
        other => bail!("expected an array: {other:?}"),
    }
}

fn text(reply: &RespReply) -> anyhow::Result<String> {
    match reply {
        RespReply::Bulk(text) => Ok(text.clone()),
        other => bail!("expected a string: {other:?}"),
    }
}

async fn slots(cluster: &Cluster, node: usize) -> anyhow::Result<Vec<SlotRange>> {
    let index = |node: &RespReply| {
        let port = |it: usize| RespReply::Integer(cluster.addresses(it).resp.port().into());
        let fields = items(node)?;
        let found = (0..cluster.len()).find(|&it| fields[1] == port(it));
        found.context("CLUSTER SLOTS names an unknown port")
    };
    let reply = open(cluster, node).await?.call("CLUSTER SLOTS").await?;
    let mut ranges = Vec::new();
    for range in items(&reply)? {
        let [
            RespReply::Integer(first),
            RespReply::Integer(last),
            master,
            replicas @ ..,
        ] = items(range)?
        else {
            bail!("malformed range {range:?}");
        };
        ranges.push(SlotRange {
            first: *first,
            last: *last,
            master: index(master)?,
            replicas: replicas.iter().map(index).collect::<anyhow::Result<_>>()?,
        });
    }
    Ok(ranges)
}

/// Returns the ranges and the shards' terms, if every node names the leaders as masters.
async fn agreed(cluster: &Cluster) -> anyhow::Result<(Vec<SlotRange>, Vec<u64>)> {
    let (ranges, status) = (slots(cluster, 0).await?, status(cluster, 0).await?);
    for node in 1..cluster.len() {
        ensure!(slots(cluster, node).await? == ranges, "the nodes disagree");
    }
    for (range, shard) in ranges.iter().zip(&status.per_shard[1..]) {
        ensure!(cluster.name(range.master) == shard.leader, "{range:?}");
    }
    Ok((ranges, status.per_shard.iter().map(|it| it.term).collect()))
}

/// Runs `observe` under one slot map. It runs again only if a leader has changed meanwhile.
async fn under_one_map<T>(
    cluster: &Cluster,
    mut observe: impl AsyncFnMut(&[SlotRange]) -> anyhow::Result<T>,
) -> anyhow::Result<(Vec<SlotRange>, T)> {
    let observing = async {
        loop {
            let mut before = None;
            until("all nodes name the leaders", async || {
                before = agreed(cluster).await.ok();
                before.is_some()
            })
            .await?;
            let before = before.context("no slot map")?;
            let observed = observe(&before.0).await;
            if agreed(cluster).await.is_ok_and(|after| after == before) {
                return anyhow::Ok((before.0, observed?));
            }
        }
    };
    tokio::time::timeout(PATIENCE * 2, observing).await?
}

fn range_of<'a>(ranges: &'a [SlotRange], key: &str) -> &'a SlotRange {
    let slot = i64::from(Slot::of_redis_name(key.as_bytes()).0);
    let mut ranges = ranges.iter();
    let range = ranges.find(|range| (range.first..=range.last).contains(&slot));
    range.expect("every slot is covered")
}

async fn scan(connection: &mut RespConnection) -> anyhow::Result<Vec<String>> {
    let (mut cursor, mut keys) = ("0".to_owned(), Vec::new());
    loop {
        let reply = connection.call(&format!("SCAN {cursor} COUNT 7")).await?;
        let page = items(&reply)?;
        cursor = text(&page[0])?;
        for key in items(&page[1])? {
            keys.push(text(key)?);
        }
        if cursor == "0" {
            return Ok(keys);
        }
    }
}

async fn check_topology(cluster: &Cluster, shards: u32) -> anyhow::Result<()> {
    let describe = async |_: &[SlotRange]| {
        let commands = ["CLUSTER NODES", "CLUSTER SHARDS", "CLUSTER INFO"];
        open(cluster, 0).await?.pipeline(&commands).await
    };
    let (ranges, replies) = under_one_map(cluster, describe).await?;
    let table = SlotTable::new(shards, SlotRule::Redis);
    let bounds = table
        .slot_ranges()
        .map(|(it, _)| (i64::from(*it.start()), i64::from(*it.end())));
    let listed = ranges.iter().map(|range| (range.first, range.last));
    assert_eq!(listed.collect::<Vec<_>>(), bounds.collect::<Vec<_>>());

    let masters: BTreeSet<usize> = ranges.iter().map(|range| range.master).collect();
    let replicas: BTreeSet<usize> = ranges.iter().flat_map(|it| it.replicas.clone()).collect();
    assert!(masters.is_disjoint(&replicas), "{ranges:?}");
    let nodes = text(&replies[0])?;
    assert_eq!(nodes.lines().count(), cluster.len(), "{nodes}");
    for node in 0..cluster.len() {
        let address = format!(" {}@", cluster.addresses(node).resp);
        let line = nodes.lines().find(|line| line.contains(&address));
        let fields: Vec<&str> = line.context("a node is missing")?.split(' ').collect();
        let own = ranges.iter().filter(|range| range.master == node);
        let own: Vec<String> = own.map(|it| format!("{}-{}", it.first, it.last)).collect();
        assert_eq!(fields[2].contains("master"), !own.is_empty(), "{nodes}");
        assert_eq!(fields[8..], own[..], "{nodes}");
    }
    assert_eq!(items(&replies[1])?.len(), masters.len());
    let size = format!("cluster_size:{}\r\n", masters.len());
    assert!(text(&replies[2])?.contains(&size), "{replies:?}");
    Ok(())
}

async fn check_listings(cluster: &Cluster, keys: &[String]) -> anyhow::Result<()> {
    let list = async |_: &[SlotRange]| {
        let mut listings = Vec::new();
        for node in 0..cluster.len() {
            let mut connection = open(cluster, node).await?;
            let commands = ["KEYS *", "DBSIZE", "RANDOMKEY"];
            let replies = connection.pipeline(&commands).await?;
            listings.push((scan(&mut connection).await?, replies));
        }
        anyhow::Ok(listings)
    };
    let (ranges, listings) = under_one_map(cluster, list).await?;
    for (node, (scanned, replies)) in listings.into_iter().enumerate() {
        let is_own = |key: &&String| range_of(&ranges, key).master == node;
        let own: Vec<String> = keys.iter().filter(is_own).cloned().collect();
        assert_eq!(scanned, own, "node {node}");
        let own: Vec<RespReply> = own.into_iter().map(RespReply::Bulk).collect();
        assert_eq!(items(&replies[0])?, own);
        assert_eq!(replies[1], RespReply::Integer(own.len().try_into()?));
        assert!(own.contains(&replies[2]) || (own.is_empty() && replies[2] == RespReply::Nil));
    }
    Ok(())
}

async fn check_redirections(cluster: &Cluster, key: &str) -> anyhow::Result<()> {
    let (get, set) = (format!("GET {key}"), format!("SET {key} value"));
    let script = format!("EVAL return(1) 1 {key}");
    let (watch, spanning) = (format!("WATCH {key}"), format!("EXISTS {key} missing"));
    let probe = async |ranges: &[SlotRange]| {
        let master = range_of(ranges, key).master;
        let other = (master + 1) % cluster.len();
        let slot = Slot::of_redis_name(key.as_bytes()).0;
        let moved = RespReply::Error(format!("MOVED {slot} {}", cluster.addresses(master).resp));
        let value = RespReply::Bulk("value".into());
        let mut redirected = open(cluster, other).await?;
        until("the node redirects", async || {
            redirected.call(&get).await.is_ok_and(|got| got == moved)
        })
        .await?;
        ensure!(redirected.call(&set).await? == moved);
        ensure!(redirected.call(&script).await? == moved);
        ensure!(open(cluster, master).await?.call(&get).await? == value);

        let mut served = open(cluster, other).await?;
        ensure!(served.pipeline(&[&set, &get]).await? == [RespReply::Ok, value.clone()]);
        ensure!(served.call(&spanning).await? == RespReply::Integer(1));
        ensure!(served.call(&watch).await? == RespReply::Ok);
        ensure!(served.call(&get).await? == value);
        served.call("MULTI").await?;
        served.call(&set).await?;
        ensure!(served.call("EXEC").await? == RespReply::Array(vec![RespReply::Ok]));

        let status = status(cluster, 0).await?;
        let mut holders = holders(cluster, &status, shard_of(&status, key)).into_iter();
        let follower = holders.find(|&node| node != master);
        let mut reader = open(cluster, follower.context("no follower")?).await?;
        reader.call("READONLY").await?;
        ensure!(reader.call(&get).await? == value);
        anyhow::Ok(())
    };
    under_one_map(cluster, probe).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_clients_get_ranges_and_plain_clients_get_everything() -> anyhow::Result<()> {
    let cluster = start(cluster_mode(4, 7).in_memory()).await?;
    let keys: Vec<String> = (0..KEYS).map(|number| format!("key{number:02}")).collect();
    // Opened before this address asks for the slots.
    let mut plain = open(&cluster, 0).await?;
    for key in &keys {
        let set = format!("SET {key} value");
        assert_eq!(plain.call(&set).await?, RespReply::Ok);
    }
    let all = RespReply::Integer(KEYS.try_into()?);
    for node in 0..cluster.len() {
        let mut connection = open(&cluster, node).await?;
        until("the node counts every key", async || {
            connection.call("DBSIZE").await.is_ok_and(|got| got == all)
        })
        .await?;
    }

    check_topology(&cluster, 7).await?;
    check_listings(&cluster, &keys).await?;
    check_redirections(&cluster, &keys[0]).await?;
    for key in &keys {
        assert_eq!(text(&plain.call(&format!("GET {key}")).await?)?, "value");
    }
    assert_eq!(scan(&mut plain).await?, keys);
    assert_eq!(plain.call("DBSIZE").await?, all);

    // A plain client at the same address would not notice a partial flush.
    let flushed = open(&cluster, 0).await?.call("FLUSHALL").await?;
    assert_eq!(flushed, RespReply::Ok);
    until("every key is flushed", async || {
        let size = plain.call("DBSIZE").await;
        size.is_ok_and(|size| size == RespReply::Integer(0))
    })
    .await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread")]
async fn last_holder_of_a_shard_becomes_its_master() -> anyhow::Result<()> {
    let mut cluster = start(cluster_mode(5, 3).in_memory()).await?;
    let written = open(&cluster, 0).await?.call("SET key value").await?;
    assert_eq!(written, RespReply::Ok);
    // With two ranges, most nodes are replicas.
    check_topology(&cluster, 3).await?;
    let status = until_settled(&cluster, 0).await?;
    let shard: ShardId = shard_of(&status, "key");
    let master = range_of(&slots(&cluster, 0).await?, "key").master;
    let mut followers = holders(&cluster, &status, shard);
    followers.retain(|&node| node != master);
    let [dead, survivor] = followers[..] else {
        bail!("the master {master} is no holder: {followers:?}");
    };
    let value = RespReply::Bulk("value".into());
    let mut reader = open(&cluster, survivor).await?;
    reader.call("READONLY").await?;
    until("the follower has the key", async || {
        reader.call("GET key").await.is_ok_and(|got| got == value)
    })
    .await?;

    cluster.kill(dead)?;
    cluster.pause(master)?;
    for node in (0..cluster.len()).filter(|node| ![dead, master].contains(node)) {
        until("the survivor is the master", async || {
            slots(&cluster, node).await.is_ok_and(|ranges| {
                let is_lost = |range: &SlotRange| [dead, master].contains(&range.master);
                range_of(&ranges, "key").master == survivor && !ranges.iter().any(is_lost)
            })
        })
        .await?;
    }
    let read = open(&cluster, survivor).await?.call("GET key").await?;
    assert_eq!(read, value);
    cluster.resume(master)?;
    cluster.stop().await
}
