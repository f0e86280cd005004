//! Redis commands through a node that does not hold their keys.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use holdfast_raft::Clock;
use holdfast_tests::{
    cluster::{Cluster, until},
    distance::Distance,
};

use super::{holders, placed, remote_key, shard_of, start, status, until_settled};
use crate::{
    api::resp::connection::{RespConnection, RespReply},
    in_process, processes,
};

fn bulk(text: impl ToString) -> RespReply {
    RespReply::Bulk(text.to_string())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_without_the_shard_runs_redis_commands() -> anyhow::Result<()> {
    let cluster = start(placed(in_process(), 5, 7).resp()).await?;
    let tag = remote_key(&cluster, &status(&cluster, 0).await?, 0, "tag-");
    let address = cluster.addresses(0).resp;
    let mut one = RespConnection::open(address).await?;
    let mut other = RespConnection::open(address).await?;
    single_keys(&mut one, &mut other, &tag).await?;
    pipelines(&mut one).await?;
    reads_between_writes(&mut one).await?;
    plain_pipelines(&mut one, &mut other, &tag).await?;
    transactions(&mut one, &mut other, &tag).await?;
    long_mgets(&mut one, &mut other, &tag).await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn routed_reads_between_writes_match_a_holders() -> anyhow::Result<()> {
    let cluster = start(placed(in_process(), 4, 3).in_memory().resp()).await?;
    let status = status(&cluster, 0).await?;
    let holders = holders(&cluster, &status, shard_of(&status, "tag"));
    let other = (0..cluster.len()).find(|node| !holders.contains(node));
    let other = other.context("every node holds the shard")?;
    let reads = ["GET", "STRLEN", "EXISTS", "TTL", "TYPE", "MGET"];
    let mut results = Vec::new();
    for node in [holders[0], other] {
        cluster.ready(node).await?;
        let mut connection = RespConnection::open(cluster.addresses(node).resp).await?;
        let prefix = format!("{{tag}}{node}-");
        let mut replies = Vec::new();
        for round in 0..3 {
            let mut commands = vec![format!("HSET {prefix}hash field {round}")];
            for (number, read) in (0..60).zip(reads.iter().cycle().skip(round)) {
                commands.push(match (number + round) % 7 {
                    0 => format!("DEL {prefix}{number}"),
                    _ => format!("SET {prefix}{number} {round}-{number}"),
                });
                commands.push(format!("{read} {prefix}{}", (number + 20) % 60));
            }
            commands.push(format!("GET {prefix}hash"));
            commands.push(format!("DEL {prefix}hash"));
            replies.extend(connection.pipeline(&commands).await?);

            // No log orders a batch with several shards, so these replies are those of the early reads.
            let spread = (0..60).flat_map(|number| {
                [
                    format!("SET spread-{number} {round}"),
                    format!("GET {prefix}{number}"),
                ]
            });
            replies.extend(connection.pipeline(&Vec::from_iter(spread)).await?);
        }
        let count = |name| cluster.metric(node, name, &[]);
        let routed = count("holdfast_reads_routed_total").await?;
        let calls = count("holdfast_routed_calls_total").await?;
        results.push((replies, routed, calls));
    }
    let (expected, routed, _) = &results[0];
    assert!(*routed < 1.0, "the holder routed {routed} reads");
    let (replies, routed, calls) = &results[1];
    assert_eq!(replies, expected);
    // Reads that run one after another take a call each.
    assert!(calls < routed, "{routed} reads in {calls} calls");
    cluster.stop().await
}

/// The `pipelines` part of the `regions` benchmark checks that these take no round trip for each key.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pipeline_to_a_distant_shard_keeps_its_order() -> anyhow::Result<()> {
    const NODES: usize = 4;
    const UNITS: u32 = 100;
    const ROUND_TRIP: Duration = Duration::from_millis(40);
    let clock = Clock::system();
    let distance = Distance::between(NODES, ROUND_TRIP, &clock).await?;
    let setup = placed(in_process(), NODES, 2).in_memory().resp();
    let mut cluster = setup.behind(distance.addresses()).configure()?;
    for node in 0..NODES {
        distance.lead_to(node, cluster.addresses(node).peer);
    }
    cluster.start_together(&Vec::from_iter(0..NODES)).await?;
    cluster.settle().await?;
    let holders = holders(&cluster, &until_settled(&cluster, 0).await?, 1);
    let node = (0..NODES).find(|node| !holders.contains(node));
    let node = node.context("every node holds the shard")?;
    cluster.settle().await?;
    cluster.ready(node).await?;
    let mut connection = RespConnection::open(cluster.addresses(node).resp).await?;
    for (unit, last) in [
        (
            "HSET hash-# field 1; HSET hash-# field 2",
            RespReply::Integer(0),
        ),
        ("SET a-# 1; INCR a-#; GET a-#", bulk(2)),
        ("SET b-# 1; TTL b-#; STRLEN b-#", RespReply::Integer(1)),
        ("SET c-# 3; MGET c-#", RespReply::Array(vec![bulk(3)])),
        (
            "SET d-# 4; MULTI; GET d-#; EXEC",
            RespReply::Array(vec![bulk(4)]),
        ),
        (
            "MULTI; SET e-# 5; GET e-#; EXEC",
            RespReply::Array(vec![RespReply::Ok, bulk(5)]),
        ),
    ] {
        let of_number = |number: u32| {
            unit.split("; ")
                .map(move |command| command.replace('#', &number.to_string()))
        };
        let commands: Vec<_> = (0..UNITS).flat_map(of_number).collect();
        for _ in 0..2 {
            let replies = connection.pipeline(&commands).await?;
            for replies in replies.chunks(unit.split("; ").count()) {
                assert_eq!(replies.last(), Some(&last), "{unit}");
            }
        }
    }

    // Each error ends a batch, which must not waste all later reads each time.
    let routed = async || {
        cluster
            .metric(node, "holdfast_reads_routed_total", &[])
            .await
    };
    let before = routed().await?;
    let replies = connection
        .pipeline(&["SET a-0 1", "GET hash-0"].repeat(12))
        .await?;
    let errors = replies
        .iter()
        .filter(|reply| matches!(reply, RespReply::Error(_)));
    assert_eq!(errors.count(), 12);
    let reads = routed().await? - before;
    assert!((12.0..=36.0).contains(&reads), "{reads} reads");
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pipelined_gets_outlast_a_frozen_holder_and_never_miss() -> anyhow::Result<()> {
    let mut cluster = start(placed(processes(), 5, 7).resp()).await?;
    let status = status(&cluster, 0).await?;
    let tag = remote_key(&cluster, &status, 0, "tag-");
    let holders = holders(&cluster, &status, shard_of(&status, &tag));
    let mut connection = RespConnection::open(cluster.addresses(0).resp).await?;
    let sets: Vec<_> = (0..8).map(|it| format!("SET {{{tag}}}{it} {it}")).collect();
    assert_eq!(connection.pipeline(&sets).await?, vec![RespReply::Ok; 8]);
    let gets: Vec<_> = (0..8).map(|it| format!("GET {{{tag}}}{it}")).collect();
    let values: Vec<_> = (0..8).map(bulk).collect();
    let routed =
        async |cluster: &Cluster| cluster.metric(0, "holdfast_reads_routed_total", &[]).await;
    let before = routed(&cluster).await?;
    assert_eq!(connection.pipeline(&gets).await?, values);
    assert_eq!((routed(&cluster).await? - before).round() as u64, 8);

    for &holder in &holders {
        cluster.pause(holder)?;
        assert_eq!(
            connection.pipeline(&gets).await?,
            values,
            "{holder} is frozen"
        );
        cluster.resume(holder)?;
    }
    for &holder in &holders {
        cluster.kill(holder)?;
    }
    for reply in connection.pipeline(&gets).await? {
        assert!(matches!(reply, RespReply::Error(_)), "{reply:?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connection_never_goes_back_to_an_older_holder() -> anyhow::Result<()> {
    let mut cluster = start(placed(processes(), 5, 7).resp()).await?;
    let status = status(&cluster, 0).await?;
    let key = remote_key(&cluster, &status, 0, "hash-");
    let holders = holders(&cluster, &status, shard_of(&status, &key));
    let (older, read) = (holders[0], format!("HGET {key} field"));
    let open =
        async |cluster: &Cluster, node| RespConnection::open(cluster.addresses(node).resp).await;
    let until_reply = async |connection: &mut RespConnection, command: &str, reply: RespReply| {
        let mut last = None;
        let waited = until(command, async || {
            last = connection.call(command).await.ok();
            last.as_ref() == Some(&reply)
        })
        .await;
        waited.with_context(|| format!("expected {reply:?}, last got {last:?}"))
    };
    let write = async |connection: &mut RespConnection, value: &str| {
        let command = format!("HSET {key} field {value}");
        until(&command, async || {
            matches!(connection.call(&command).await, Ok(RespReply::Integer(_)))
        })
        .await
    };

    // The writes go through another node, so that only the reader's session knows them on node 0.
    let mut writer = open(&cluster, holders[1]).await?;
    write(&mut writer, "old").await?;
    until_reply(&mut open(&cluster, older).await?, &read, bulk("old")).await?;
    cluster.stop_node(older).await?;
    write(&mut writer, "new").await?;
    let mut reader = open(&cluster, 0).await?;
    until_reply(&mut reader, &read, bulk("new")).await?;
    let mut transaction = open(&cluster, 0).await?;
    let replies = transaction.pipeline(&["MULTI", &*read, "EXEC"]).await?;
    assert_eq!(replies[2], RespReply::Array(vec![bulk("new")]));
    // A script that has listed keys waits for every shard before it uses one.
    let mut script = open(&cluster, 0).await?;
    let mut keys = (0..100).map(|number| format!("other-{number}"));
    let other = keys.find(|it| shard_of(&status, it) != shard_of(&status, &key));
    let other = other.expect("there are several shards");
    let source = "redis.call('KEYS', '*'); return redis.call('DEL', ARGV[1])";
    until("the script runs", async || {
        let reply = script.call_words(&["EVAL", source, "0", &other]).await;
        matches!(reply, Ok(RespReply::Integer(0)))
    })
    .await?;

    cluster.kill(holders[1])?;
    cluster.kill(holders[2])?;
    cluster.start_node(older).await?;
    // A MULTI that had to go through the log binds every connection to node 0, so another node
    // shows that the holder serves its old value.
    let bystander = (1..cluster.len()).find(|node| !holders.contains(node));
    let mut fresh = open(&cluster, bystander.expect("two nodes lack the shard")).await?;
    until_reply(&mut fresh, &read, bulk("old")).await?;
    tokio::try_join!(
        until_behind(&mut reader, &read),
        until_behind(&mut transaction, &read),
        until_behind(&mut script, &read)
    )?;

    cluster.start_node(holders[1]).await?;
    until_reply(&mut reader, &read, bulk("new")).await
}

/// Waits until a holder refuses `read` because it is behind. The node may still count a restarted
/// holder as down, and refuse for that reason. Any other reply fails at once.
async fn until_behind(connection: &mut RespConnection, read: &str) -> anyhow::Result<()> {
    let is_error = |reply: &RespReply, code: &str| match reply {
        RespReply::Error(message) => message.starts_with(code),
        _ => false,
    };
    let mut last = Ok(RespReply::Nil);
    until("a holder responds", async || {
        last = connection.call(read).await;
        !matches!(&last, Ok(reply) if is_error(reply, "CLUSTERDOWN"))
    })
    .await?;
    let reply = last?;
    ensure!(is_error(&reply, "TRYAGAIN"), "{reply:?}");
    Ok(())
}

/// Each command sees the one before it, although they alternate between two connections.
async fn single_keys(
    one: &mut RespConnection,
    other: &mut RespConnection,
    tag: &str,
) -> anyhow::Result<()> {
    let steps = [
        ("GET @a", RespReply::Nil),
        ("SET @a 1", RespReply::Ok),
        ("GET @a", bulk(1)),
        ("TTL @a", RespReply::Integer(-1)),
        ("EXPIREAT @a 4102444800", RespReply::Integer(1)),
        ("EXPIRETIME @a", RespReply::Integer(4_102_444_800)),
        ("INCRBY @a 4", RespReply::Integer(5)),
        ("GETSET @a 6", bulk(5)),
        ("HSET @h field value", RespReply::Integer(1)),
        ("HGET @h field", bulk("value")),
        ("EXISTS @a @h @none", RespReply::Integer(2)),
        (
            "MGET @a @none",
            RespReply::Array(vec![bulk(6), RespReply::Nil]),
        ),
        ("DEL @a", RespReply::Integer(1)),
        ("GET @a", RespReply::Nil),
    ];
    let connections = [one, other];
    for (index, (command, expected)) in steps.into_iter().enumerate() {
        let command = command.replace('@', &format!("{{{tag}}}"));
        assert_eq!(
            connections[index % 2].call(&command).await?,
            expected,
            "{command}"
        );
    }
    Ok(())
}

/// Local and remote keys, repeated ones and large values keep their order.
async fn pipelines(connection: &mut RespConnection) -> anyhow::Result<()> {
    let value = |number: usize| {
        number
            .to_string()
            .repeat(if number < 10 { 100_000 } else { 1 })
    };
    let sets: Vec<_> = (0..200)
        .map(|number| format!("SET key-{number} {}", value(number)))
        .collect();
    assert_eq!(connection.pipeline(&sets).await?, vec![RespReply::Ok; 200]);
    let numbers = || (0..600).map(|step| step / 2 * 7 % 200);
    let gets: Vec<_> = numbers()
        .map(|number| format!("GET key-{number}"))
        .collect();
    let values: Vec<_> = numbers().map(|number| bulk(value(number))).collect();
    assert!(connection.pipeline(&gets).await? == values);
    let keys: Vec<_> = numbers().map(|number| format!("key-{number}")).collect();
    let all = connection.call(&format!("MGET {}", keys.join(" "))).await?;
    assert!(all == RespReply::Array(values));
    Ok(())
}

/// Each read sees the earlier writes and no later one, in any shard and beside values that end a batch.
async fn reads_between_writes(connection: &mut RespConnection) -> anyhow::Result<()> {
    let value = |number: usize, round: usize| {
        let copies = if number % 50 == 49 { 30_000 } else { 1 };
        format!("{round}-{number}").repeat(copies)
    };
    for round in 0..3 {
        let (mut commands, mut expected) = (Vec::new(), Vec::new());
        for number in 0..200 {
            commands.push(format!("SET mixed-{number} {}", value(number, round)));
            let read = (number + 70) % 200;
            commands.push(format!("GET mixed-{read}"));
            let written_in = round.checked_sub(usize::from(read > number));
            let reply = written_in.map_or(RespReply::Nil, |round| bulk(value(read, round)));
            expected.extend([RespReply::Ok, reply]);
        }
        assert!(
            connection.pipeline(&commands).await? == expected,
            "round {round}"
        );
    }
    Ok(())
}

/// Small values and misses see another connection's writes, also behind a key that is no string.
async fn plain_pipelines(
    reader: &mut RespConnection,
    writer: &mut RespConnection,
    tag: &str,
) -> anyhow::Result<()> {
    let key = |number: usize| match number {
        0 => format!("{{{tag}}}plain"),
        150 => format!("{{{tag}}}h"),
        _ => format!("plain-{number}"),
    };
    let gets: Vec<_> = (0..300).map(|it| format!("GET {}", key(it))).collect();
    let is_written = |number: &usize| !number.is_multiple_of(5) || *number == 0;
    for round in 0..5 {
        let sets = (0..300).filter(is_written);
        let sets: Vec<_> = sets
            .map(|it| format!("SET {} {round}-{it}", key(it)))
            .collect();
        let written = writer.pipeline(&sets).await?;
        assert_eq!(written, vec![RespReply::Ok; sets.len()]);
        for (number, reply) in reader.pipeline(&gets).await?.into_iter().enumerate() {
            if is_written(&number) {
                assert_eq!(reply, bulk(format!("{round}-{number}")));
            } else if number == 150 {
                assert!(matches!(&reply, RespReply::Error(why) if why.starts_with("WRONGTYPE")));
            } else {
                assert_eq!(reply, RespReply::Nil, "{number}");
            }
        }
    }
    Ok(())
}

async fn transactions(
    one: &mut RespConnection,
    other: &mut RespConnection,
    tag: &str,
) -> anyhow::Result<()> {
    const SCRIPT: &str =
        "local n = (redis.call('GET', KEYS[1]) or 0) + 1; redis.call('SET', KEYS[1], n); return n";
    let key = format!("{{{tag}}}counter");
    for count in 1..=3 {
        let reply = one.call_words(&["EVAL", SCRIPT, "1", &key]).await?;
        assert_eq!(reply, RespReply::Integer(count));
    }
    let (watch, incr) = (format!("WATCH {key}"), format!("INCR {key}"));
    let replies = one.pipeline(&[&*watch, "MULTI", &*incr, "EXEC"]).await?;
    assert_eq!(replies[3], RespReply::Array(vec![RespReply::Integer(4)]));

    assert_eq!(one.call(&watch).await?, RespReply::Ok);
    assert_eq!(other.call(&incr).await?, RespReply::Integer(5));
    let replies = one.pipeline(&["MULTI", &*incr, "EXEC"]).await?;
    assert_eq!(replies[2], RespReply::Nil);
    Ok(())
}

/// The first and the last key are in different batches, and are always written together.
async fn long_mgets(
    reader: &mut RespConnection,
    writer: &mut RespConnection,
    tag: &str,
) -> anyhow::Result<()> {
    let keys: Vec<_> = (0..1_200)
        .map(|number| format!("{{{tag}}}{number}"))
        .collect();
    let mget = format!("MGET {}", keys.join(" "));
    let mset = |round: usize| format!("MSET {} {round} {} {round}", keys[0], keys[1_199]);
    assert_eq!(writer.call(&mset(0)).await?, RespReply::Ok);
    for round in 1..=10 {
        let mset = mset(round);
        let (read, written) = tokio::join!(reader.call(&mget), writer.call(&mset));
        assert_eq!(written?, RespReply::Ok);
        let RespReply::Array(values) = read? else {
            anyhow::bail!("MGET returned no array");
        };
        assert!(
            [bulk(round - 1), bulk(round)].contains(&values[0]),
            "{:?}",
            values[0]
        );
        assert_eq!(values[0], values[1_199]);
    }
    Ok(())
}
