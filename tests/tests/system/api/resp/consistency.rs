//! Redis commands give the results of a single server under concurrency, replica lag and clock skew.

use std::time::Duration;

use anyhow::ensure;
use holdfast_raft::Clock;
use holdfast_tests::{cluster::Cluster, distance::Distance, origin::Origin};
use redis::{AsyncCommands as _, RedisResult, Value, aio::MultiplexedConnection};

use super::{connected, node};
use crate::in_process;

const LEADER: usize = 0;
const REPLICA: usize = 1;

async fn run(redis: &mut MultiplexedConnection, line: &str) -> RedisResult<Value> {
    let words: Vec<&str> = line.split(' ').collect();
    redis::cmd(words[0])
        .arg(&words[1..])
        .query_async(redis)
        .await
}

fn bulk(text: &str) -> Value {
    Value::BulkString(text.into())
}

/// Starts one voter and a learner whose log arrives late. The learner's own requests are not delayed.
async fn lagging_replica() -> anyhow::Result<(Cluster, Distance)> {
    let distance = Distance::between(1, Duration::from_millis(120), &Clock::system()).await?;
    let setup = in_process().in_memory().nodes(2, 1).shards(2).resp();
    let mut cluster = setup.hash_tags().learners(&[REPLICA]).configure()?;
    distance.lead_to(0, cluster.addresses(REPLICA).peer);
    let file = cluster.config_file(REPLICA);
    let advertise = format!("advertise: {{peer: \"{}\"}}\n", distance.addresses()[0]);
    std::fs::write(file, std::fs::read_to_string(file)? + &advertise)?;
    cluster.start_together(&[LEADER, REPLICA]).await?;
    for node in [LEADER, REPLICA] {
        cluster.ready(node).await?;
    }
    Ok((cluster, distance))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn read_modify_write_keeps_an_expiry_the_replica_has_not_seen() -> anyhow::Result<()> {
    let (cluster, _distance) = lagging_replica().await?;
    let mut leader = connected(cluster.addresses(LEADER).resp).await?;
    let mut replica = connected(cluster.addresses(REPLICA).resp).await?;
    for command in ["INCR k", "APPEND k 0", "SET k 5 KEEPTTL"] {
        for (set, change, expected) in [
            ("SET k 1", "EXPIRE k 600", 500..=600),
            ("SET k 1 EX 600", "PERSIST k", -1..=-1),
        ] {
            run(&mut replica, set).await?;
            assert_eq!(run(&mut replica, "GET k").await?, bulk("1"));
            assert_eq!(run(&mut leader, change).await?, Value::Int(1));
            run(&mut replica, command).await?;
            let ttl: i64 = replica.ttl("k").await?;
            ensure!(expected.contains(&ttl), "{change}, {command}: TTL {ttl}");
        }
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_are_not_skipped_on_stale_data() -> anyhow::Result<()> {
    let (cluster, _distance) = lagging_replica().await?;
    let mut leader = connected(cluster.addresses(LEADER).resp).await?;
    let mut replica = connected(cluster.addresses(REPLICA).resp).await?;
    for (stale, latest, command, expected) in [
        ("DEL k", "SET k 1", "SET k 2 XX", Value::Okay),
        ("DEL k", "SET k 1", "GETDEL k", bulk("1")),
        ("DEL k", "SET k 1", "GETEX k EX 60", bulk("1")),
        ("SET k 1", "EXPIRE k 60", "PERSIST k", Value::Int(1)),
        ("SET k 1", "DEL k", "SET k 2 NX GET", Value::Nil),
        ("SET k text", "SET k 1", "INCR k", Value::Int(2)),
    ] {
        run(&mut replica, stale).await?;
        run(&mut replica, "GET k").await?;
        run(&mut leader, latest).await?;
        assert_eq!(run(&mut replica, command).await?, expected, "{command}");
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_write_is_visible_on_every_connection() -> anyhow::Result<()> {
    let (cluster, _distance) = lagging_replica().await?;
    let mut writer = connected(cluster.addresses(REPLICA).resp).await?;
    let mut reader = connected(cluster.addresses(REPLICA).resp).await?;
    let page = Value::Array(vec![bulk("0"), Value::Array(vec![bulk("a")])]);
    for (write, read, expected) in [
        ("SET a 0", "SCAN 0", page),
        ("SET a 1", "GET a", bulk("1")),
        ("INCR a", "GET a", bulk("2")),
        (
            "MSET a 3 b 4",
            "MGET a b",
            Value::Array(vec![bulk("3"), bulk("4")]),
        ),
        ("EXPIRE a 0", "TTL a", Value::Int(-2)),
        ("DEL b", "EXISTS b", Value::Int(0)),
    ] {
        run(&mut writer, write).await?;
        assert_eq!(run(&mut reader, read).await?, expected, "{write}");
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn relative_expiry_ignores_the_wall_clock() -> anyhow::Result<()> {
    let (cluster, _distance) = lagging_replica().await?;
    let mut redis = connected(cluster.addresses(REPLICA).resp).await?;
    cluster.skew_clock(REPLICA, -3_600_000);
    for command in [
        "EXPIRE k 600",
        "PEXPIRE k 600000",
        "GETEX k EX 600",
        "SETEX k 600 v",
    ] {
        run(&mut redis, "SET k v").await?;
        run(&mut redis, command).await?;
        let ttl: i64 = redis.ttl("k").await?;
        ensure!((500..=600).contains(&ttl), "{command}: TTL {ttl}");
    }
    run(&mut redis, "PEXPIREAT k 4102444800123").await?;
    assert_eq!(
        run(&mut redis, "PEXPIRETIME k").await?,
        Value::Int(4_102_444_800_123)
    );
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn oversized_mget_fails_instead_of_hiding_values() -> anyhow::Result<()> {
    let cluster = node("").await?;
    let mut redis = connected(cluster.addresses(0).resp).await?;
    let () = redis.set("k", vec![b'x'; 1 << 20]).await?;
    let values: Vec<Vec<u8>> = redis.mget(&["k"; 8]).await?;
    assert_eq!(values.concat().len(), 8 << 20);
    let error = redis.mget::<_, ()>(&["k"; 9]).await.unwrap_err();
    ensure!(error.to_string().contains("request fewer keys"), "{error}");
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_key_of_a_transaction_is_visible_on_every_connection() -> anyhow::Result<()> {
    let (cluster, _distance) = lagging_replica().await?;
    let mut writer = connected(cluster.addresses(REPLICA).resp).await?;
    let mut reader = connected(cluster.addresses(REPLICA).resp).await?;
    for command in ["MULTI", "SET {t}a 1", "SET {t}b 2", "EXEC"] {
        run(&mut writer, command).await?;
    }
    assert_eq!(run(&mut reader, "GET {t}b").await?, bulk("2"));
    run(&mut writer, "RENAME {t}a {t}c").await?;
    assert_eq!(run(&mut reader, "GET {t}c").await?, bulk("1"));
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_sees_writes_the_replica_has_not_applied() -> anyhow::Result<()> {
    let (cluster, _distance) = lagging_replica().await?;
    let mut leader = connected(cluster.addresses(LEADER).resp).await?;
    let mut replica = connected(cluster.addresses(REPLICA).resp).await?;
    run(&mut leader, "SET k 1").await?;
    run(&mut replica, "WATCH k").await?;
    assert_eq!(run(&mut replica, "GET k").await?, bulk("1"));
    run(&mut leader, "SET k 2").await?;
    run(&mut replica, "MULTI").await?;
    run(&mut replica, "SET k 10").await?;
    assert_eq!(run(&mut replica, "EXEC").await?, Value::Nil);
    assert_eq!(run(&mut replica, "GET k").await?, bulk("2"));
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn value_that_blocked_set_nx_is_visible_afterwards() -> anyhow::Result<()> {
    let (cluster, _distance) = lagging_replica().await?;
    let mut leader = connected(cluster.addresses(LEADER).resp).await?;
    let mut writer = connected(cluster.addresses(REPLICA).resp).await?;
    let mut reader = connected(cluster.addresses(REPLICA).resp).await?;
    for (key, command, refusal) in [
        ("a", "SET a 2 NX", Value::Nil),
        ("b", "SETNX b 2", Value::Int(0)),
    ] {
        run(&mut leader, &format!("SET {key} 1")).await?;
        assert_eq!(run(&mut writer, command).await?, refusal);
        assert_eq!(run(&mut reader, &format!("GET {key}")).await?, bulk("1"));
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn policy_jitter_does_not_shorten_an_expiry() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    let cluster = node(&format!(
        "upstreams: {{u: {{http: {{url: '{}'}}}}}}\n\
         policies: [{{match: '*', upstream: u, ttl_jitter: 1}}]",
        origin.url("/")
    ))
    .await?;
    let mut redis = connected(cluster.addresses(0).resp).await?;
    for command in ["EXPIRE k 100000", "SETEX k 100000 v", "GETEX k EX 100000"] {
        run(&mut redis, "SET k v").await?;
        run(&mut redis, command).await?;
        let ttl: i64 = redis.ttl("k").await?;
        ensure!(ttl > 99_900, "{command}: TTL {ttl}");
    }
    cluster.stop().await
}
