//! A pool behind a load balancer reaches several nodes. Its cursors, scripts and reads work on all of them.

use std::{collections::BTreeSet, time::Duration};

use anyhow::{bail, ensure};
use holdfast_raft::Clock;
use holdfast_tests::{
    cluster::{Cluster, until},
    distance::Distance,
};

use super::{
    connection::{RespConnection, RespReply},
    scripts::{assert_error, connect, eval},
};
use crate::{in_process, processes};

const KEYS: usize = 100;
/// The SHA-1 of `return 1`.
const SHA: &str = "e0e1f9fabfc9d4800c877a703b823ac0578ff8db";

fn bulk(text: &str) -> RespReply {
    RespReply::Bulk(text.to_owned())
}

async fn connect_all(cluster: &Cluster) -> anyhow::Result<Vec<RespConnection>> {
    let mut pool = Vec::new();
    for node in 0..cluster.len() {
        pool.push(connect(cluster, node).await?);
    }
    Ok(pool)
}

/// Adds the keys of one page to `found`, and returns the next cursor.
async fn scan(
    redis: &mut RespConnection,
    cursor: u64,
    found: &mut BTreeSet<String>,
) -> anyhow::Result<u64> {
    let reply = redis.call(&format!("SCAN {cursor} COUNT 5")).await?;
    let RespReply::Array(parts) = &reply else {
        bail!("SCAN {cursor}: {reply:?}");
    };
    let [RespReply::Bulk(next), RespReply::Array(keys)] = &parts[..] else {
        bail!("SCAN {cursor}: {reply:?}");
    };
    found.extend(keys.iter().map(|key| format!("{key:?}")));
    Ok(next.parse()?)
}

/// Waits for a reply that depends on another node, which a busy machine can delay beyond its timeout.
async fn until_reply(
    redis: &mut RespConnection,
    command: &str,
    expected: &RespReply,
) -> anyhow::Result<()> {
    until(&format!("{command} returns {expected:?}"), async || {
        let reply = redis.call(command).await;
        reply.is_ok_and(|reply| reply == *expected)
    })
    .await
}

fn exists(flag: i64) -> RespReply {
    RespReply::Array(vec![RespReply::Integer(flag)])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scan_continues_on_any_node_and_outlives_its_issuer() -> anyhow::Result<()> {
    let mut cluster = in_process().in_memory().shards(2).resp().start().await?;
    let mut pool = connect_all(&cluster).await?;
    let sets: Vec<String> = (0..KEYS).map(|key| format!("SET key:{key} v")).collect();
    assert_eq!(pool[0].pipeline(&sets).await?, vec![RespReply::Ok; KEYS]);
    for redis in &mut pool {
        until_reply(redis, "DBSIZE", &RespReply::Integer(KEYS as i64)).await?;
    }

    let (mut cursor, mut found) = (0, BTreeSet::new());
    for node in (0..3).cycle() {
        cursor = scan(&mut pool[node], cursor, &mut found).await?;
        assert_eq!(cursor >> 53, 0, "{cursor} does not fit into a double");
        if cursor == 0 {
            break;
        }
    }
    assert_eq!(found.len(), KEYS);

    found.clear();
    cursor = scan(&mut pool[2], 0, &mut found).await?;
    cluster.stop_node(2).await?;
    for node in (0..2).cycle() {
        cursor = scan(&mut pool[node], cursor, &mut found).await?;
        if cursor == 0 {
            break;
        }
    }
    assert_eq!(found.len(), KEYS);
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn script_is_cached_and_flushed_on_every_node() -> anyhow::Result<()> {
    let mut cluster = in_process().in_memory().resp().start().await?;
    let mut pool = connect_all(&cluster).await?;
    let (evalsha, check) = (format!("EVALSHA {SHA} 0"), format!("SCRIPT EXISTS {SHA}"));

    let one = RespReply::Integer(1);
    assert_eq!(eval(&mut pool[0], "return 1", &[]).await?, one);
    until_reply(&mut pool[1], &check, &exists(1)).await?;
    until_reply(&mut pool[2], &evalsha, &one).await?;

    assert_eq!(pool[1].call("SCRIPT FLUSH").await?, RespReply::Ok);
    for redis in &mut pool {
        until_reply(redis, &check, &exists(0)).await?;
    }
    for redis in &mut pool {
        assert_error(&redis.call(&evalsha).await?, "NOSCRIPT");
    }

    let loaded = pool[2].call_words(&["SCRIPT", "LOAD", "return 1"]).await?;
    assert_eq!(loaded, bulk(SHA));
    cluster.stop_node(2).await?;
    for redis in &mut pool[..2] {
        until_reply(redis, &evalsha, &one).await?;
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flush_without_a_quorum_reaches_frozen_nodes_later() -> anyhow::Result<()> {
    let cluster = processes().in_memory().resp().start().await?;
    let mut pool = connect_all(&cluster).await?;
    let loaded = pool[1].call_words(&["SCRIPT", "LOAD", "return 1"]).await?;
    assert_eq!(loaded, bulk(SHA));

    let check = format!("SCRIPT EXISTS {SHA}");
    for node in [1, 2] {
        cluster.pause(node)?;
    }
    assert_eq!(pool[0].call("SCRIPT FLUSH").await?, RespReply::Ok);
    assert_eq!(pool[0].call(&check).await?, exists(0));
    for node in [1, 2] {
        cluster.resume(node)?;
    }
    assert_eq!(pool[0].call(&check).await?, exists(0));
    for redis in &mut pool[1..] {
        until_reply(redis, &check, &exists(0)).await?;
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn linearizable_reads_see_the_writes_of_another_node() -> anyhow::Result<()> {
    // The log reaches the learner late, whereas its own requests are not delayed.
    let distance = Distance::between(1, Duration::from_millis(120), &Clock::system()).await?;
    let setup = in_process().in_memory().nodes(2, 1).shards(2).resp();
    let setup = setup.extra("redis: {consistency: linearizable}");
    let mut cluster = setup.learners(&[1]).configure()?;
    distance.lead_to(0, cluster.addresses(1).peer);
    let file = cluster.config_file(1);
    let advertise = format!("\nadvertise: {{peer: \"{}\"}}\n", distance.addresses()[0]);
    std::fs::write(file, std::fs::read_to_string(file)? + &advertise)?;
    cluster.start_together(&[0, 1]).await?;
    for node in [0, 1] {
        cluster.ready(node).await?;
    }
    let mut pool = connect_all(&cluster).await?;

    let (int, array) = (RespReply::Integer, RespReply::Array);
    let page = array(vec![bulk("0"), array(vec![bulk("f")])]);
    let reads: [(&str, &[&str], RespReply); 9] = [
        ("a", &["GET a"], bulk("v")),
        ("b", &["MGET a b"], array(vec![bulk("v"), bulk("v")])),
        ("c", &["EXISTS a b c"], int(3)),
        ("d", &["PING", "STRLEN d"], int(1)),
        ("e", &["MULTI", "GET e", "EXEC"], array(vec![bulk("v")])),
        ("f", &["SCAN 0 MATCH f"], page),
        ("g", &["DBSIZE"], int(7)),
        ("h", &["EVAL_RO return(redis.call('get','h')) 0"], bulk("v")),
        ("i", &["EVAL_RO return(#redis.call('keys','*')) 0"], int(9)),
    ];
    for (key, commands, expected) in reads {
        assert_eq!(pool[0].call(&format!("SET {key} v")).await?, RespReply::Ok);
        let replies = pool[1].pipeline(commands).await?;
        assert_eq!(replies.last(), Some(&expected), "{commands:?}");
    }

    assert_eq!(pool[0].call("HSET j field v").await?, int(1));
    assert_eq!(pool[1].call("HGET j field").await?, bulk("v"));

    cluster.stop_node(0).await?;
    let reply = pool[1].call("GET a").await?;
    ensure!(matches!(reply, RespReply::Error(_)), "{reply:?}");
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pipeline_of_linearizable_reads_takes_one_round() -> anyhow::Result<()> {
    let setup = in_process().in_memory().nodes(1, 1).shards(2).resp();
    let setup = setup.extra("redis: {consistency: linearizable}");
    let cluster = setup.start().await?;
    let mut redis = connect(&cluster, 0).await?;
    let labels = ["why=\"read_index\""];
    let rounds = || cluster.metric(0, "holdfast_reads_waited_total", &labels);
    let before = rounds().await?;

    let written = redis.pipeline(&["SET a v", "HSET h field v"]).await?;
    assert_eq!(written, [RespReply::Ok, RespReply::Integer(1)]);
    assert_eq!(rounds().await? - before, 0.0);

    // They fit into one TCP segment, and so arrive together.
    let commands = [
        "GET a",
        "GET missing",
        "MGET a missing",
        "HGETALL h",
        "SET b v",
        "EXISTS a b",
        "SCAN 0",
        "DBSIZE",
        "MULTI",
        "HGET h field",
        "EXEC",
        "GET b",
    ];
    for pipelines in 1..=3 {
        let replies = redis.pipeline(&commands).await?;
        ensure!(
            !replies
                .iter()
                .any(|reply| matches!(reply, RespReply::Error(_))),
            "{replies:?}"
        );
        assert_eq!(replies.last(), Some(&bulk("v")));
        assert_eq!(rounds().await? - before, f64::from(pipelines));
    }
    cluster.stop().await
}
