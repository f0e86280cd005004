//! Sentinel and cluster clients find a node, and are sent away from one that they should leave.

use std::{collections::HashMap, net::SocketAddr, time::Duration};

use anyhow::{Context as _, ensure};
use holdfast_proto::SlotRule;
use holdfast_tests::cluster::{Cluster, PATIENCE, until};
use redis::Value;

use super::{
    connected,
    connection::{RespConnection, RespReply},
};
use crate::{in_process, processes};

const ASK: &str = "SENTINEL GET-MASTER-ADDR-BY-NAME cache";

async fn open(cluster: &Cluster, node: usize) -> anyhow::Result<RespConnection> {
    RespConnection::open(cluster.addresses(node).resp).await
}

/// Runs a command on a new connection.
async fn call(cluster: &Cluster, node: usize, command: &str) -> anyhow::Result<RespReply> {
    open(cluster, node).await?.call(command).await
}

fn texts(texts: &[&str]) -> RespReply {
    let bulks = texts.iter().map(|text| RespReply::Bulk((*text).to_owned()));
    RespReply::Array(bulks.collect())
}

fn address(address: SocketAddr) -> RespReply {
    texts(&[&address.ip().to_string(), &address.port().to_string()])
}

fn is_error(reply: &anyhow::Result<RespReply>, code: &str) -> bool {
    matches!(reply, Ok(RespReply::Error(error)) if error.starts_with(code))
}

/// Waits until these nodes all name the same one of themselves, and returns it.
async fn named_by(cluster: &Cluster, nodes: &[usize]) -> anyhow::Result<usize> {
    let mut named = None;
    until("the nodes name the same one", async || {
        let mut answers = Vec::new();
        for &node in nodes {
            answers.push(call(cluster, node, ASK).await.ok());
        }
        named = nodes.iter().copied().find(|&node| {
            let expected = Some(address(cluster.addresses(node).resp));
            answers.iter().all(|answer| *answer == expected)
        });
        named.is_some()
    })
    .await?;
    named.context("no named node")
}

/// Waits until the node closes a connection that sends nothing.
async fn until_closed(connection: &mut RespConnection) -> anyhow::Result<()> {
    let received = tokio::time::timeout(PATIENCE, connection.receive(1)).await?;
    ensure!(received.is_err(), "{received:?}");
    Ok(())
}

/// Waits until no node has a Redis connection.
async fn until_disconnected(cluster: &Cluster) -> anyhow::Result<()> {
    for node in 0..cluster.len() {
        until("the connections have ended", async || {
            let open = cluster.metric(node, "holdfast_connections", &["listener=\"resp\""]);
            open.await.is_ok_and(|open| open == 0.0)
        })
        .await?;
    }
    Ok(())
}

/// Waits until all nodes reply to `DBSIZE` with a total of `expected`. A plain client counts every key on
/// each node. No connection stays open between two counts.
async fn until_counted(cluster: &Cluster, what: &str, expected: i64) -> anyhow::Result<()> {
    until(what, async || {
        let mut total = 0;
        for node in 0..cluster.len() {
            let Ok(RespReply::Integer(keys)) = call(cluster, node, "DBSIZE").await else {
                return false;
            };
            total += keys;
        }
        total == expected
    })
    .await
}

/// Returns a connection to the node that discovery names, once it has been served there.
async fn discovered(cluster: &Cluster) -> anyhow::Result<(usize, RespConnection)> {
    let named = named_by(cluster, &[0, 1, 2]).await?;
    let mut connection = open(cluster, named).await?;
    connection.call("PING").await?;
    Ok((named, connection))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sentinel_announces_a_new_leader_and_disconnects_only_its_clients() -> anyhow::Result<()> {
    let cluster = in_process().in_memory().resp().start().await?;
    let mut direct = Vec::new();
    for node in 0..3 {
        direct.push(open(&cluster, node).await?);
        direct[node].call("PING").await?;
    }
    // A node learns the time of the first request only as precisely as a message is fast.
    cluster.advance(Duration::from_secs(5)).await?;
    let (old, mut client) = discovered(&cluster).await?;
    let new = (old + 1) % 3;
    let mut subscriber = open(&cluster, (old + 2) % 3).await?;
    subscriber.call(ASK).await?;

    let transfer = ["cluster", "transfer-leader", cluster.name(new)];
    until("the leadership moves", async || {
        let output = cluster.holdfast(old, &transfer);
        output.is_ok_and(|output| output.status.success())
    })
    .await?;
    // A change between the request and the subscription must not be lost.
    subscriber.call("SUBSCRIBE +switch-master").await?;
    let to = format!(" 127.0.0.1 {}", cluster.addresses(new).resp.port());
    let is_switch = |reply: &RespReply| {
        matches!(reply, RespReply::Array(parts) if matches!(
            &parts[..],
            [_, _, RespReply::Bulk(text)] if text.starts_with("cache ") && text.ends_with(&to)
        ))
    };
    while !is_switch(&tokio::time::timeout(PATIENCE, subscriber.receive(1)).await??[0]) {}
    until_closed(&mut client).await?;
    for connection in &mut direct {
        let pong = RespReply::Status("PONG".into());
        assert_eq!(connection.call("PING").await?, pong);
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn role_agrees_with_sentinel_only_for_its_clients() -> anyhow::Result<()> {
    let cluster = in_process().in_memory().resp().start().await?;
    let (word, zero) = (
        |text: &str| RespReply::Bulk(text.into()),
        RespReply::Integer(0),
    );
    let master = RespReply::Array(vec![word("master"), zero.clone(), texts(&[])]);
    for node in 0..3 {
        assert_eq!(call(&cluster, node, "ROLE").await?, master);
    }
    let old = named_by(&cluster, &[0, 1, 2]).await?;
    for named in [old, (old + 1) % 3] {
        let port = RespReply::Integer(cluster.addresses(named).resp.port().into());
        let replica = vec![
            word("slave"),
            word("127.0.0.1"),
            port,
            word("connected"),
            zero.clone(),
        ];
        let mut expected = vec![Some(RespReply::Array(replica)); 3];
        expected[named] = Some(master.clone());
        let transfer = ["cluster", "transfer-leader", cluster.name(named)];
        until("the leadership moves", async || {
            let output = cluster.holdfast(old, &transfer);
            cluster
                .leader_of(&[0, 1, 2])
                .await
                .is_ok_and(|it| it == named)
                && output.is_ok()
        })
        .await?;
        until("only the named node is the master", async || {
            let mut roles = Vec::new();
            for node in 0..3 {
                roles.push(call(&cluster, node, "ROLE").await.ok());
            }
            roles == expected
        })
        .await?;
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn address_is_a_cluster_client_until_it_has_left_every_node() -> anyhow::Result<()> {
    const KEYS: i64 = 40;
    let setup = in_process().in_memory().shards(4).resp();
    let extra = "redis: {mode: cluster}\nlimits: {idle_timeout: 30min}\n";
    let cluster = setup
        .slot_rule(SlotRule::Redis)
        .extra(extra)
        .start()
        .await?;
    let sets: Vec<String> = (0..KEYS).map(|n| format!("SET key:{n} 1")).collect();
    open(&cluster, 0).await?.pipeline(&sets).await?;
    let pass_seconds = async |seconds: u64| {
        cluster.advance(Duration::from_secs(seconds)).await?;
        cluster.run_background_tasks().await
    };
    let pass_minutes = async |minutes: u64| pass_seconds(60 * minutes).await;
    // Nodes tell each other how long an address has left, so a message in flight adds a jump of the
    // clock to its life. A short jump first makes them finish their exchanges.
    let stay_away_minutes = async |minutes: u64| {
        until_disconnected(&cluster).await?;
        pass_seconds(15).await?;
        pass_seconds(60 * minutes - 15).await
    };
    until_counted(&cluster, "a plain client counts all keys", 3 * KEYS).await?;

    let mut client = open(&cluster, 0).await?;
    client.call("CLUSTER SLOTS").await?;
    pass_minutes(20).await?;
    until_counted(&cluster, "a connection to one node keeps the address", KEYS).await?;

    pass_minutes(20).await?;
    until_closed(&mut client).await?;
    until_disconnected(&cluster).await?;
    pass_minutes(60).await?;
    until_counted(&cluster, "a client that was idle keeps the address", KEYS).await?;

    stay_away_minutes(25 * 60).await?;
    until_counted(&cluster, "the idle client is forgotten", 3 * KEYS).await?;

    call(&cluster, 1, "CLUSTER NODES").await?;
    until_counted(&cluster, "the address counts again", KEYS).await?;
    stay_away_minutes(11).await?;
    until_counted(&cluster, "a client that left is forgotten", 3 * KEYS).await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn disconnected_client_stays_a_cluster_client() -> anyhow::Result<()> {
    let mut cluster = voter_and_learner_with_a_key().await?;
    let mut client = open(&cluster, 1).await?;
    client.call("CLUSTER SLOTS").await?;
    cluster.stop_node(0).await?;
    until_closed(&mut client).await?;
    check_cluster_client_after_an_hour(cluster).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refused_client_stays_a_cluster_client() -> anyhow::Result<()> {
    let mut cluster = voter_and_learner_with_a_key().await?;
    cluster.stop_node(0).await?;
    until("the learner is stale", async || {
        is_error(&call(&cluster, 1, "PING").await, "MASTERDOWN")
    })
    .await?;
    // A node that becomes stale disconnects all its clients once. This makes it do so now.
    let _ = call(&cluster, 1, "CLUSTER INFO").await;
    let mut client = open(&cluster, 1).await?;
    client.call("CLUSTER SLOTS").await?;
    ensure!(is_error(&client.call("GET key").await, "MASTERDOWN"));
    until_closed(&mut client).await?;
    check_cluster_client_after_an_hour(cluster).await
}

/// Starts a voter, and a learner that becomes stale without it.
async fn voter_and_learner_with_a_key() -> anyhow::Result<Cluster> {
    let setup = in_process().nodes(2, 1).learners(&[1]).shards(2).resp();
    let cluster = setup
        .slot_rule(SlotRule::Redis)
        .extra("redis: {mode: cluster, max_staleness: 2s}\n")
        .start()
        .await?;
    cluster.client(0).set("key", "value").await?;
    until_counted(&cluster, "a plain client counts the key twice", 2).await?;
    Ok(cluster)
}

/// Restarts the voter, and checks that a client that still has the slot map counts the key once.
async fn check_cluster_client_after_an_hour(mut cluster: Cluster) -> anyhow::Result<()> {
    cluster.start_node(0).await?;
    cluster.settle().await?;
    until_disconnected(&cluster).await?;
    cluster.advance(Duration::from_secs(3600)).await?;
    cluster.run_background_tasks().await?;
    until_counted(&cluster, "the client counts the key once", 1).await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sentinel_names_a_live_node_down_to_the_last() -> anyhow::Result<()> {
    let mut cluster = processes().in_memory().resp().start().await?;
    cluster.client(0).set("kept", "value").await?;
    let frozen = named_by(&cluster, &[0, 1, 2]).await?;
    let others = [(frozen + 1) % 3, (frozen + 2) % 3];
    cluster.pause(frozen)?;
    let killed = named_by(&cluster, &others).await?;
    let last = others[usize::from(others[0] == killed)];
    let is_kept = async |cluster: &Cluster| {
        let read = call(cluster, last, "GET kept").await;
        read.is_ok_and(|read| read == RespReply::Bulk("value".into()))
    };
    until("the value is replicated", async || is_kept(&cluster).await).await?;
    cluster.kill(killed)?;
    cluster.kill(frozen)?;
    assert_eq!(named_by(&cluster, &[last]).await?, last);
    ensure!(is_kept(&cluster).await);
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_that_is_cut_off_sends_writers_away_and_serves_readers() -> anyhow::Result<()> {
    let mut cluster = processes().in_memory().resp().start().await?;
    let (alone, mut client) = discovered(&cluster).await?;
    // To the remaining node, this is the same as a partition.
    let others = [(alone + 1) % 3, (alone + 2) % 3];
    for node in others {
        cluster.pause(node)?;
    }
    until_closed(&mut client).await?;
    until("a write is sent away, and so is its client", async || {
        is_error(&call(&cluster, alone, "SET a 1").await, "READONLY")
            && matches!(call(&cluster, alone, ASK).await, Ok(RespReply::Nil))
    })
    .await?;
    assert_eq!(named_by(&cluster, &[alone]).await?, alone);
    assert_eq!(call(&cluster, alone, "GET a").await?, RespReply::Nil);
    for node in others {
        cluster.kill(node)?;
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stale_node_fails_ping_and_closes_connections() -> anyhow::Result<()> {
    let setup = processes().in_memory().nodes(2, 1).learners(&[1]).resp();
    let cluster = setup.extra("redis: {max_staleness: 2s}\n").start().await?;
    let pong = RespReply::Status("PONG".into());
    let mut served = None;
    until("the learner is current", async || {
        if let Ok(mut connection) = open(&cluster, 1).await
            && connection.call("PING").await.is_ok_and(|got| got == pong)
        {
            served = Some(connection);
        }
        served.is_some()
    })
    .await?;
    cluster.pause(0)?;
    until_closed(&mut served.context("no connection")?).await?;
    for command in ["PING", "GET a", "SCAN 0"] {
        until(command, async || {
            is_error(&call(&cluster, 1, command).await, "MASTERDOWN")
        })
        .await?;
    }
    cluster.resume(0)?;
    until("the learner serves again", async || {
        call(&cluster, 1, "PING").await.is_ok_and(|got| got == pong)
    })
    .await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_mode_has_one_range_on_the_advertised_address() -> anyhow::Result<()> {
    let cluster = super::node("redis: {mode: cluster}\nadvertise: {resp: 'cache.example:7000'}\n");
    let cluster = cluster.await?;
    let mut client = open(&cluster, 0).await?;
    until("the slots are served", async || {
        let info = client.call("CLUSTER INFO").await;
        matches!(info, Ok(RespReply::Bulk(info)) if info.starts_with("cluster_state:ok\r\n"))
    })
    .await?;
    let RespReply::Bulk(id) = client.call("CLUSTER MYID").await? else {
        anyhow::bail!("CLUSTER MYID returned no ID");
    };
    assert_eq!(id.len(), 40);
    let node = RespReply::Array(vec![
        RespReply::Bulk("cache.example".into()),
        RespReply::Integer(7000),
        RespReply::Bulk(id.clone()),
        RespReply::Array(Vec::new()),
    ]);
    let range = vec![RespReply::Integer(0), RespReply::Integer(16_383), node];
    let slots = RespReply::Array(vec![RespReply::Array(range)]);
    assert_eq!(client.call("CLUSTER SLOTS").await?, slots);
    let slot = client.call("CLUSTER KEYSLOT a{b}c").await?;
    assert_eq!(slot, RespReply::Integer(3300));
    let line = format!("{id} cache.example:7000@7000 myself,master - 0 0 ");
    for (command, expected) in [
        ("CLUSTER NODES", line.as_str()),
        ("CLUSTER SHARDS", "online"),
        ("INFO cluster", "cluster_enabled:1"),
        ("INFO server", "redis_mode:cluster"),
        ("HELLO", "cluster"),
    ] {
        let reply = format!("{:?}", client.call(command).await?);
        ensure!(reply.contains(expected), "{command}: {reply}");
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn standalone_node_lists_master_names_and_has_no_other_channels() -> anyhow::Result<()> {
    let cluster = super::node("redis: {master_names: [sessions]}\n").await?;
    named_by(&cluster, &[0]).await?;
    let mut redis = connected(cluster.addresses(0).resp).await?;
    let mut ask = redis::cmd("SENTINEL");
    let masters: Vec<HashMap<String, Value>> = ask.arg("MASTERS").query_async(&mut redis).await?;
    let names: Vec<&Value> = masters.iter().map(|master| &master["name"]).collect();
    let [used, configured] = ["cache", "sessions"].map(|name| Value::BulkString(name.into()));
    assert_eq!(names, [&used, &configured]);
    let mut subscriber = open(&cluster, 0).await?;
    subscriber.call("SUBSCRIBE +switch-master").await?;
    assert_eq!(subscriber.call("PING").await?, texts(&["pong", ""]));
    ensure!(is_error(&subscriber.call("GET a").await, "ERR Can't"));
    for command in ["CLUSTER SLOTS", "SUBSCRIBE news", "PSUBSCRIBE news.*"] {
        let reply = call(&cluster, 0, command).await;
        ensure!(is_error(&reply, ""), "{command}: {reply:?}");
    }
    cluster.stop().await
}
