//! A restarted node serves no read from before a write that it acknowledged, and still serves without
//! a quorum.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use holdfast_raft::Clock;
use holdfast_tests::{
    cluster::{Cluster, until},
    distance::Distance,
};
use redis::{AsyncCommands as _, Value, aio::MultiplexedConnection};

use super::connected;
use crate::processes;

const LEADER: usize = 0;
const REPLICA: usize = 1;

/// Starts one voter and a learner whose log arrives late, so that it replies before it has a write.
async fn lagging_replica() -> anyhow::Result<(Cluster, Distance)> {
    let distance = Distance::between(1, Duration::from_millis(300), &Clock::system()).await?;
    let setup = processes().nodes(2, 1).shards(2).resp().hash_tags();
    let mut cluster = setup.learners(&[REPLICA]).configure()?;
    distance.lead_to(0, cluster.addresses(REPLICA).peer);
    let file = cluster.config_file(REPLICA);
    let advertise = format!("advertise: {{peer: \"{}\"}}\n", distance.addresses()[0]);
    std::fs::write(file, std::fs::read_to_string(file)? + &advertise)?;
    for node in [LEADER, REPLICA] {
        cluster.start_node(node).await?;
    }
    for node in [LEADER, REPLICA] {
        cluster.ready(node).await?;
    }
    Ok((cluster, distance))
}

/// Stores `kept` and `gone` on the replica's disk, then deletes `gone` and kills the replica.
async fn delete_and_kill(cluster: &mut Cluster) -> anyhow::Result<()> {
    let mut redis = connected(cluster.addresses(REPLICA).resp).await?;
    let () = redis.set("kept", "old").await?;
    let () = redis.set("gone", "old").await?;
    until("the replica has both keys", async || {
        let size: redis::RedisResult<u64> = redis::cmd("DBSIZE").query_async(&mut redis).await;
        size.is_ok_and(|size| size == 2)
    })
    .await?;
    cluster.stop_node(REPLICA).await?;
    cluster.start_node(REPLICA).await?;
    cluster.ready(REPLICA).await?;
    let mut redis = connected(cluster.addresses(REPLICA).resp).await?;
    let deleted: u64 = redis.del("gone").await?;
    assert_eq!(deleted, 1);
    cluster.kill(REPLICA)
}

/// Starts the replica, and connects as soon as it listens.
async fn restart(
    cluster: &mut Cluster,
    count: usize,
) -> anyhow::Result<Vec<MultiplexedConnection>> {
    cluster.start_node(REPLICA).await?;
    let address = cluster.addresses(REPLICA).resp;
    until("the replica listens", async || {
        connected(address).await.is_ok()
    })
    .await?;
    futures::future::try_join_all((0..count).map(|_| connected(address))).await
}

/// Sends commands that are separated by semicolons, and returns the last reply.
async fn run(redis: &mut MultiplexedConnection, commands: &str) -> anyhow::Result<Value> {
    let mut last = Ok(Value::Nil);
    for command in commands.split("; ") {
        let words: Vec<&str> = command.split(' ').collect();
        last = redis::cmd(words[0])
            .arg(&words[1..])
            .query_async(redis)
            .await;
    }
    Ok(last?)
}

/// Each kind of read, with its reply once `gone` is deleted.
fn reads() -> Vec<(&'static str, Value)> {
    let kept = || Value::Array(vec![Value::BulkString("kept".into())]);
    let cursor = Value::BulkString("0".into());
    vec![
        ("GET gone", Value::Nil),
        ("MGET gone", Value::Array(vec![Value::Nil])),
        ("TTL gone", Value::Int(-2)),
        ("EXISTS gone gone", Value::Int(0)),
        ("MEMORY USAGE gone", Value::Nil),
        ("MULTI; GET gone; EXEC", Value::Array(vec![Value::Nil])),
        (
            "EVAL return(redis.call('EXISTS',KEYS[1])) 1 gone",
            Value::Int(0),
        ),
        ("KEYS *", kept()),
        ("SCAN 0", Value::Array(vec![cursor, kept()])),
        ("DBSIZE", Value::Int(1)),
    ]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_after_a_power_loss_wait_for_the_leader() -> anyhow::Result<()> {
    let (mut cluster, _distance) = lagging_replica().await?;
    delete_and_kill(&mut cluster).await?;
    // This file was not synced.
    std::fs::remove_file(cluster.data_dir(REPLICA).join("redis-writes"))?;
    let connections = restart(&mut cluster, reads().len()).await?;
    let check = async |(mut redis, (read, expected)): (MultiplexedConnection, (&str, Value))| {
        let mut first = None;
        until(read, async || {
            first = run(&mut redis, read).await.ok();
            first.is_some()
        })
        .await?;
        assert_eq!(first.context("no reply")?, expected, "{read}");
        anyhow::Ok(())
    };
    futures::future::try_join_all(connections.into_iter().zip(reads()).map(check)).await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_leader_only_reads_of_missing_writes_fail() -> anyhow::Result<()> {
    let (mut cluster, _distance) = lagging_replica().await?;
    delete_and_kill(&mut cluster).await?;
    cluster.kill(LEADER)?;
    let mut connections = restart(&mut cluster, reads().len()).await?;
    let kept: String = connections[0].get("kept").await?;
    assert_eq!(kept, "old");
    let check = async |(mut redis, (read, expected)): (MultiplexedConnection, (&str, Value))| {
        let reply = run(&mut redis, read).await;
        ensure!(
            reply.as_ref().map_or(true, |reply| *reply == expected),
            "{read}: {reply:?}"
        );
        anyhow::Ok(())
    };
    futures::future::try_join_all(connections.into_iter().zip(reads()).map(check)).await?;

    cluster.start_node(LEADER).await?;
    let mut redis = connected(cluster.addresses(REPLICA).resp).await?;
    until("the replica has the delete", async || {
        matches!(run(&mut redis, "GET gone").await, Ok(Value::Nil))
    })
    .await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_do_not_wait_for_a_replica_that_is_far_behind() -> anyhow::Result<()> {
    // A read that waits for the replica misses its deadline.
    let extra = "storage: {log_keep_entries: 10}\nreads: {session_wait: 60s}";
    let mut cluster = processes().resp().extra(extra).start().await?;
    let (leader, behind) = (cluster.leader().await?, cluster.follower().await?);
    let address = cluster.addresses(behind).resp;
    let mut redis = connected(address).await?;
    run(&mut redis, "SET kept old").await?;
    assert_eq!(run(&mut redis, "DBSIZE").await?, Value::Int(1));
    cluster.stop_node(behind).await?;
    // These writes span several purges of the log, so the replica needs a snapshot.
    let client = cluster.client(leader);
    for _ in 0..100 {
        client.set("missed", "new").await?;
        tokio::time::sleep(Duration::from_millis(20)).await;
    }

    // No snapshot may arrive before its directory is broken.
    let others = [(behind + 1) % 3, (behind + 2) % 3];
    others.iter().try_for_each(|&node| cluster.pause(node))?;
    cluster.start_node(behind).await?;
    cluster.ready(behind).await?;
    let snapshots = cluster.data_dir(behind).join("snapshots");
    std::fs::remove_dir_all(&snapshots)?;
    std::fs::write(&snapshots, "a file in place of the directory")?;
    others.iter().try_for_each(|&node| cluster.resume(node))?;

    let bulk = |text: &str| Value::BulkString(text.into());
    let mut redis = connected(address).await?;
    until("the leader serves the replica's reads", async || {
        let reply = run(&mut redis, "GET missed").await;
        reply.is_ok_and(|reply| reply == bulk("new"))
    })
    .await?;
    for (read, expected) in [
        ("GET kept", bulk("old")),
        ("MULTI; GET missed; EXEC", Value::Array(vec![bulk("new")])),
        ("EVAL return(redis.call('GET',KEYS[1])) 1 kept", bulk("old")),
        (
            "EVAL return(redis.call('STRLEN',KEYS[1])) 1 kept",
            Value::Int(3),
        ),
    ] {
        assert_eq!(run(&mut redis, read).await?, expected, "{read}");
    }
    let local = cluster.client(behind).get("missed").await?;
    assert_eq!(local.answer.value, None, "the replica has caught up");
    std::fs::remove_file(&snapshots)?;
    cluster.stop().await
}
