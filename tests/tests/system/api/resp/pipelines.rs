//! Pipelines and commands with many keys: they are batched, keep their order, and never stall.

use std::{collections::HashMap, time::Duration};

use anyhow::{Context as _, ensure};
use holdfast_client::Consistency;
use holdfast_tests::{
    cluster::{Cluster, until},
    origin::{Answer, Behaviour, Gate, Origin},
    speed,
};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use tokio::time::{sleep, timeout};

use super::{
    connection::{RespConnection, RespReply},
    node,
};
use crate::{api::security::hash, in_process, processes, seed, users};

/// The limit for an exchange that would otherwise hang.
const STALL_TIMEOUT: Duration = Duration::from_secs(20);

async fn connect(cluster: &Cluster, node: usize) -> anyhow::Result<RespConnection> {
    RespConnection::open(cluster.addresses(node).resp).await
}

fn bulk(value: impl ToString) -> RespReply {
    RespReply::Bulk(value.to_string())
}

fn count(count: usize) -> RespReply {
    RespReply::Integer(count.try_into().unwrap())
}

fn error(message: &str) -> RespReply {
    RespReply::Error(message.to_owned())
}

/// Returns `key:0 key:1 ...`.
fn keys(count: usize) -> String {
    let keys: Vec<String> = (0..count).map(|n| format!("key:{n}")).collect();
    keys.join(" ")
}

/// Returns `key:0 0 key:1 1 ...`.
fn pairs(count: usize) -> String {
    let pairs: Vec<String> = (0..count).map(|n| format!("key:{n} {n}")).collect();
    pairs.join(" ")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pipelined_increments_share_log_entries() -> anyhow::Result<()> {
    const INCREMENTS: usize = 300;
    let cluster = node("").await?;
    let mut connection = connect(&cluster, 0).await?;
    let applied_index = async || cluster.metric(0, "holdfast_applied_index", &[]).await;

    let start = applied_index().await?;
    let replies = connection.pipeline(&["INCR n"; INCREMENTS]).await?;
    assert_eq!(replies, (1..=INCREMENTS).map(count).collect::<Vec<_>>());
    let entries = applied_index().await? - start;
    ensure!(
        entries <= 30.0,
        "{INCREMENTS} INCRs took {entries} log entries"
    );
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pipelined_writes_share_log_entries() -> anyhow::Result<()> {
    const KEYS: usize = 300;
    const ENTRIES_MAX: f64 = 30.0;
    let cluster = node("").await?;
    let mut connection = connect(&cluster, 0).await?;
    let applied_index = async || cluster.metric(0, "holdfast_applied_index", &[]).await;

    let start = applied_index().await?;
    let sets: Vec<String> = (0..KEYS).map(|n| format!("SET key:{n} {n}")).collect();
    assert_eq!(connection.pipeline(&sets).await?, vec![RespReply::Ok; KEYS]);
    let after_sets = applied_index().await?;
    let deleted = connection.call(&format!("DEL {}", keys(KEYS))).await?;
    assert_eq!(deleted, count(KEYS));
    let after_del = applied_index().await?;

    let (set_entries, del_entries) = (after_sets - start, after_del - after_sets);
    ensure!(after_del > start, "the applied index did not advance");
    ensure!(
        set_entries <= ENTRIES_MAX && del_entries <= ENTRIES_MAX,
        "{KEYS} SETs took {set_entries} log entries, and a DEL of {KEYS} keys took {del_entries}"
    );
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_share_log_entries_across_reads() -> anyhow::Result<()> {
    const PAIRS: usize = 50;
    let cluster = node("").await?;
    let mut connection = connect(&cluster, 0).await?;
    let applied_index = async || cluster.metric(0, "holdfast_applied_index", &[]).await;
    assert_eq!(connection.call("SET other 7").await?, RespReply::Ok);
    for (pair, replies) in [
        (["SET key:# 1", "GET other"], [RespReply::Ok, bulk(7)]),
        (["INCR key:#", "GET key:#"], [count(2), bulk(2)]),
        (
            ["GETSET key:# 3", "MGET other"],
            [bulk(2), RespReply::Array(vec![bulk(7)])],
        ),
        (["EXPIRE key:# 3600", "PING a"], [count(1), bulk("a")]),
        (["DEL key:#", "EXISTS other key:#"], [count(1), count(1)]),
    ] {
        let numbered = |n: usize| pair.map(|command| command.replace('#', &n.to_string()));
        let commands: Vec<String> = (0..PAIRS).flat_map(numbered).collect();
        let start = applied_index().await?;
        assert_eq!(
            connection.pipeline(&commands).await?,
            vec![replies; PAIRS].concat()
        );
        let entries = applied_index().await? - start;
        ensure!(entries <= 10.0, "{pair:?} took {entries} log entries");
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sets_share_log_entries_across_reads_of_other_shards() -> anyhow::Result<()> {
    const PAIRS: usize = 50;
    let setup = in_process().in_memory().nodes(1, 1).shards(3).resp();
    let cluster = setup.start().await?;
    let mut connection = connect(&cluster, 0).await?;
    connection.call(&format!("MSET {}", pairs(PAIRS))).await?;
    let replicas = cluster.here(0)?.replicas().serving();
    let applied = || -> u64 { replicas.iter().map(|it| it.applied().index).sum() };
    let pair = |n| [format!("SET new:{n} 1"), format!("GET key:{n}")];
    let commands: Vec<String> = (0..PAIRS).flat_map(pair).collect();
    let expected = (0..PAIRS).flat_map(|n| [RespReply::Ok, bulk(n)]);
    let start = applied();
    let replies = connection.pipeline(&commands).await?;
    assert_eq!(replies, expected.collect::<Vec<_>>());
    let entries = applied() - start;
    ensure!((1..=10).contains(&entries), "{entries} log entries");
    drop(replicas);
    cluster.stop().await
}

/// A rival increments `a` and then `b`, so `b <= a <= b + 1` holds at every moment.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn read_between_writes_runs_at_its_place() -> anyhow::Result<()> {
    const RIVAL_ROUNDS: i64 = 100;
    let number = |reply: &RespReply| match reply {
        RespReply::Integer(number) => Ok(*number),
        RespReply::Bulk(text) => Ok(text.parse()?),
        RespReply::Array(values) if let [.., RespReply::Bulk(text)] = &values[..] => {
            Ok(text.parse()?)
        }
        other => Err(anyhow::anyhow!("no number: {other:?}")),
    };
    for shards in [1, 3] {
        let setup = in_process().in_memory().shards(shards).resp();
        let cluster = setup.start().await?;
        let follower = cluster.follower().await?;
        let mut reader = connect(&cluster, follower).await?;
        assert_eq!(reader.call("MSET a 0 b 0").await?, RespReply::Ok);
        // Across shards, only the writes of the same node order a read.
        let rival_node = if shards == 1 {
            (follower + 1) % 3
        } else {
            follower
        };
        let mut rival = connect(&cluster, rival_node).await?;
        let increments = async {
            for _ in 0..RIVAL_ROUNDS {
                number(&rival.call("INCR a").await?)?;
                number(&rival.call("INCR b").await?)?;
            }
            anyhow::Ok(())
        };
        let reads = async {
            let mut after = 0;
            while after < RIVAL_ROUNDS {
                for (first, read) in [
                    ("INCRBY b 0", "GET a"),
                    ("INCRBY b 0", "MGET a"),
                    ("SET c 1", "GET a"),
                    ("INCRBY b 0", "MULTI,GET a,EXEC"),
                    ("INCRBY b 0", "MULTI,PERSIST a,GET a,EXEC"),
                ] {
                    let commands = format!("{first},{read},INCRBY b 0");
                    let commands: Vec<&str> = commands.split(',').collect();
                    let mut replies = reader.pipeline(&commands).await?;
                    // MULTI and the queued commands.
                    replies.drain(1..commands.len() - 2);
                    let before = number(&replies[0]).unwrap_or(0);
                    after = number(&replies[2])?;
                    ensure!(
                        (before..=after + 1).contains(&number(&replies[1])?),
                        "{shards} shards, `{read}` after `{first}`: {replies:?}"
                    );
                }
            }
            anyhow::Ok(())
        };
        tokio::try_join!(increments, reads)?;
        cluster.stop().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_between_writes_do_not_go_backwards() -> anyhow::Result<()> {
    const RIVAL_ROUNDS: usize = 200;
    let origin = Origin::start().await?;
    origin.respond(Behaviour::compute(|path, _| Answer::text(path.to_owned())));
    let cluster = node(&users(&origin, "", "")).await?;
    let (mut reader, mut rival) = (connect(&cluster, 0).await?, connect(&cluster, 0).await?);
    let replies = reader.pipeline(&["SET n 0", "GET user/7"]).await?;
    assert_eq!(replies, [RespReply::Ok, bulk("/7")]);
    let increments = async {
        for round in 1..=RIVAL_ROUNDS {
            assert_eq!(rival.call("INCR n").await?, count(round));
        }
        anyhow::Ok(())
    };
    let reads = async {
        // The log cannot answer the MGET, because one of its keys has an upstream.
        let commands = ["SET x 1", "GET n", "MGET n user/7", "SET y 1"];
        let mut latest = 0;
        while latest < RIVAL_ROUNDS {
            let replies = reader.pipeline(&commands).await?;
            let [_, RespReply::Bulk(first), RespReply::Array(values), _] = &replies[..] else {
                anyhow::bail!("{replies:?}");
            };
            let [RespReply::Bulk(second), _] = &values[..] else {
                anyhow::bail!("{replies:?}");
            };
            latest = second.parse()?;
            ensure!(first.parse::<usize>()? <= latest, "{replies:?}");
        }
        Ok(())
    };
    tokio::try_join!(increments, reads)?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pipeline_runs_whole_after_its_client_has_gone() -> anyhow::Result<()> {
    let cluster = node("").await?;
    // The longer pipeline takes the node more than one read.
    for keys in [1, 300] {
        let mut commands = Vec::new();
        for key in (0..keys).map(|n| format!("{keys}:{n}")) {
            if commands.len() % 100 == 0 {
                commands.push("SELECT 0".to_owned());
            }
            commands.extend([
                format!("INCR {key}"),
                format!("TTL {key}"),
                format!("EXPIRE {key} 600"),
            ]);
        }
        commands.extend(["SELECT 0".to_owned(), format!("SET done {keys}")]);
        connect(&cluster, 0).await?.send(&commands).await?;
        let mut observer = connect(&cluster, 0).await?;
        until("the last command has run", async || {
            observer
                .call("GET done")
                .await
                .is_ok_and(|got| got == bulk(keys))
        })
        .await?;
        let persists: Vec<String> = (0..keys).map(|n| format!("PERSIST {keys}:{n}")).collect();
        assert_eq!(observer.pipeline(&persists).await?, vec![count(1); keys]);
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn read_between_writes_needs_its_grant() -> anyhow::Result<()> {
    let mut setup = in_process().in_memory().nodes(1, 1).resp().extra(format!(
        "auth: {{clients: {{app: {{token_sha256: ['{}'], read: ['key:*'], write: ['*'], admin: true}}}}}}",
        hash("app-token")
    ));
    setup.token = "app-token".into();
    let cluster = setup.start().await?;
    let mut connection = connect(&cluster, 0).await?;
    assert_eq!(connection.call("AUTH app-token").await?, RespReply::Ok);
    for read in [
        "GET secret",
        "STRLEN secret",
        "MGET key:1 secret",
        "EXISTS key:1 secret",
        "EXPIRETIME secret",
    ] {
        let replies = connection
            .pipeline(&["SET secret 1", read, "SET key:1 1"])
            .await?;
        ensure!(
            matches!(&replies[..], [RespReply::Ok, RespReply::Error(why), RespReply::Ok] if why.starts_with("NOPERM")),
            "{read}: {replies:?}"
        );
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_replies_of_writes_and_reads_keep_their_order() -> anyhow::Result<()> {
    let cluster = node("").await?;
    let mut connection = connect(&cluster, 0).await?;
    let sizes = [10, 300_000, 5_000, 40_000, 40_000, 10, 900_000];
    let (mut commands, mut expected) = (Vec::new(), Vec::new());
    for (n, size) in sizes.into_iter().enumerate() {
        let value = n.to_string().repeat(size);
        assert_eq!(
            connection.call(&format!("SET key:{n} {value}")).await?,
            RespReply::Ok
        );
        commands.extend([format!("GETEX key:{n} EX 3600"), format!("GET key:{n}")]);
        expected.extend([bulk(&value), bulk(&value)]);
    }
    ensure!(
        connection.pipeline(&commands).await? == expected,
        "wrong replies"
    );
    cluster.stop().await
}

#[cfg(feature = "rocksdb")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pipelined_reads_from_disk_are_current_and_count_once() -> anyhow::Result<()> {
    const KEYS: usize = 6_000;
    let mut rng = StdRng::seed_from_u64(seed());
    let setup = in_process().nodes(1, 1).shards(3).resp();
    let cluster = setup.extra("memory: {max_bytes: 8MiB}").start().await?;
    let (mut connection, mut model) = (connect(&cluster, 0).await?, SequentialModel::default());
    let mut check = async |commands: Vec<String>| {
        for (command, reply) in commands.iter().zip(connection.pipeline(&commands).await?) {
            ensure!(
                reply == model.apply(command),
                "wrong reply to {command:.40}"
            );
        }
        Ok(())
    };
    let size = |n: usize| {
        if n.is_multiple_of(50) {
            20_000
        } else {
            [50, 250, 1_250][n % 3]
        }
    };
    check(
        (0..KEYS)
            .map(|n| format!("SET key:{n} {}", format!("{n:04}").repeat(size(n))))
            .collect(),
    )
    .await?;

    let metric = async |name| cluster.metric(0, name, &[]).await;
    let counts = async || {
        anyhow::Ok((
            metric("holdfast_memory_hits_total").await?,
            metric("holdfast_memory_misses_total").await?,
        ))
    };
    let (hits, misses) = counts().await?;
    check(
        (0..KEYS)
            .step_by(3)
            .map(|n| format!("GET key:{n}"))
            .collect(),
    )
    .await?;
    let (hits, misses) = counts().await.map(|now| (now.0 - hits, now.1 - misses))?;
    ensure!(misses > 500.0, "only {misses} reads needed the disk");
    // An entry that is evicted between its disk read and its turn is read again.
    let repeated = hits + misses - (KEYS / 3) as f64;
    ensure!(
        (0.0..20.0).contains(&repeated),
        "{repeated} reads counted twice"
    );

    for _ in 0..30 {
        let base = rng.random_range(0..KEYS);
        let command = |_| {
            let [a, b] = [(); 2].map(|()| base + rng.random_range(0..60));
            match rng.random_range(0..20) {
                0 => format!("SET key:{a} {b}"),
                1 => format!("DEL key:{a}"),
                2 | 3 => format!("STRLEN key:{a}"),
                4..=7 => format!("MGET key:{a} key:{b}"),
                _ => format!("GET key:{a}"),
            }
        };
        check((0..60).map(command).collect()).await?;
    }
    cluster.stop().await
}

/// A sequential Redis for the commands of [`random_command`]. No TTL elapses during the test.
#[derive(Default)]
struct SequentialModel(HashMap<String, String>);

impl SequentialModel {
    fn apply(&mut self, command: &str) -> RespReply {
        let words: Vec<&str> = command.split(' ').collect();
        match words[..] {
            ["SET", key, _, "NX"] if self.0.contains_key(key) => RespReply::Nil,
            ["SET", key, value] | ["SET", key, value, "NX"] | ["SETEX", key, _, value] => {
                self.0.insert(key.to_owned(), value.to_owned());
                RespReply::Ok
            }
            ["SET", ..] => error("ERR syntax error"),
            ["DEL", ref keys @ ..] => {
                count(keys.iter().filter_map(|key| self.0.remove(*key)).count())
            }
            ["EXPIRE", key, "0"] => count(self.0.remove(key).is_some().into()),
            ["EXPIRE", key, _] => count(self.0.contains_key(key).into()),
            ["GET", key] => self.get(key),
            ["GET"] => error("ERR wrong number of arguments for 'get' command"),
            ["EXISTS", ref keys @ ..] => {
                count(keys.iter().filter(|key| self.0.contains_key(**key)).count())
            }
            ["STRLEN", key] => count(self.0.get(key).map_or(0, String::len)),
            ["MGET", ref keys @ ..] => {
                RespReply::Array(keys.iter().map(|key| self.get(key)).collect())
            }
            ["INCR", key] => match self.0.get(key).map_or(Ok(0), |value| value.parse::<i64>()) {
                Ok(value) => {
                    self.0.insert(key.to_owned(), (value + 1).to_string());
                    RespReply::Integer(value + 1)
                }
                Err(_) => error("ERR value is not an integer or out of range"),
            },
            _ => unreachable!("the model does not support `{command}`"),
        }
    }

    fn get(&self, key: &str) -> RespReply {
        self.0.get(key).map_or(RespReply::Nil, bulk)
    }
}

fn random_command(rng: &mut StdRng) -> String {
    let [a, b, c] = [(); 3].map(|()| format!("key:{}", rng.random_range(0..6)));
    let value: u32 = rng.random_range(0..100_000);
    match rng.random_range(0..20) {
        0..=2 => format!("SET {a} {value}"),
        3 => format!("SET {a} text-{value}"),
        4 | 5 => format!("SET {a} {value} NX"),
        6 => format!("SETEX {a} 3600 {value}"),
        7 => format!("DEL {a}"),
        8 => format!("DEL {a} {b} {c}"),
        9 => format!("EXPIRE {a} 3600"),
        10 => format!("EXPIRE {a} 0"),
        11..=13 => format!("GET {a}"),
        14 => format!("EXISTS {a} {b} {c}"),
        15 => format!("STRLEN {a}"),
        16 => format!("MGET {a} {b} {c}"),
        17 => format!("INCR {a}"),
        18 => format!("SET {a} {value} NX XX"),
        _ => "GET".to_owned(),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_pipelines_match_a_sequential_model() -> anyhow::Result<()> {
    let mut rng = StdRng::seed_from_u64(seed());
    let cluster = in_process().in_memory().shards(3).resp().start().await?;
    let mut connection = connect(&cluster, cluster.follower().await?).await?;
    let mut model = SequentialModel::default();
    for round in 0..15 {
        let commands: Vec<String> = (0..100).map(|_| random_command(&mut rng)).collect();
        let replies = timeout(STALL_TIMEOUT, connection.pipeline(&commands)).await??;
        for (index, (command, reply)) in commands.iter().zip(replies).enumerate() {
            let sent = &commands[..=index];
            assert_eq!(
                reply,
                model.apply(command),
                "round {round}, last of {sent:?}"
            );
        }
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deadlines_of_failing_writes_do_not_add_up() -> anyhow::Result<()> {
    // Between one and two default deadlines of 5 s. The ten interleaved writes would add up to 50 s.
    let limit = speed::limit(Duration::from_secs(9));
    let mut cluster = in_process().in_memory().resp().start().await?;
    let survivor = cluster.follower().await?;
    let mut connection = connect(&cluster, survivor).await?;
    let replies = connection.pipeline(&["SET kept value", "GET kept"]).await?;
    assert_eq!(replies, [RespReply::Ok, bulk("value")]);
    for node in (0..3).filter(|&node| node != survivor) {
        cluster.stop_node(node).await?;
    }
    until("the node has no quorum", async || {
        matches!(cluster.admin(survivor, "/readyz/write").await, Ok((503, _)))
    })
    .await?;

    let check = async |commands: Vec<String>| {
        let mut connection = connect(&cluster, survivor).await?;
        let replies = timeout(limit, connection.pipeline(&commands)).await;
        let replies = replies.with_context(|| format!("not answered within {limit:?}"))??;
        for (command, reply) in commands.iter().zip(replies) {
            let is_expected = if command.starts_with("GET") {
                reply == bulk("value")
            } else {
                matches!(reply, RespReply::Error(_))
            };
            ensure!(is_expected, "`{command}` returned {reply:?}");
        }
        Ok(())
    };
    let get = || "GET kept".to_owned();
    let interleaved =
        (0..5).flat_map(|n| [format!("SET a:{n} 1"), get(), format!("DEL b:{n}"), get()]);
    let sets = (0..2000).map(|n| format!("SET c:{n} 1")).chain([get()]);
    let (interleaved, sets) = tokio::join!(check(interleaved.collect()), check(sets.collect()));
    let results = [interleaved, sets].map(|result| result.map_err(|error| error.to_string()));
    assert_eq!(
        results,
        [Ok(()), Ok(())],
        "interleaved commands, and 2,000 SETs"
    );
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_accept_thousands_of_keys() -> anyhow::Result<()> {
    const STORED: usize = 2500;
    const KEYS: usize = 5000;
    let cluster = in_process()
        .in_memory()
        .nodes(1, 1)
        .shards(3)
        .resp()
        .start()
        .await?;
    let mut connection = connect(&cluster, 0).await?;
    let values = (0..KEYS).map(|n| if n < STORED { bulk(n) } else { RespReply::Nil });
    for (name, arguments, expected) in [
        ("MSET", pairs(STORED), RespReply::Ok),
        ("MGET", keys(KEYS), RespReply::Array(values.collect())),
        ("EXISTS", keys(KEYS), count(STORED)),
        ("DEL", keys(KEYS), count(STORED)),
        ("EXISTS", keys(KEYS), count(0)),
    ] {
        let command = format!("{name} {arguments}");
        let reply = timeout(STALL_TIMEOUT, connection.call(&command)).await;
        let reply = reply.context(name)?.context(name)?;
        ensure!(
            reply == expected,
            "{name} returned {:.200}",
            format!("{reply:?}")
        );
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn long_pipeline_is_answered_when_the_client_reads_last() -> anyhow::Result<()> {
    const GETS: usize = 150_000;
    let cluster = node("").await?;
    let mut connection = connect(&cluster, 0).await?;
    let (key, value) = ("k".repeat(60), "v".repeat(200));
    assert_eq!(
        connection.call(&format!("SET {key} {value}")).await?,
        RespReply::Ok
    );

    let get = format!("GET {key}");
    let sent = timeout(STALL_TIMEOUT, connection.send(&vec![get.as_str(); GETS])).await;
    sent.context("the server stopped reading the pipeline")??;
    let replies = timeout(STALL_TIMEOUT, connection.receive(GETS)).await;
    let replies = replies.context("the server stopped replying")??;
    let expected = bulk(value);
    assert_eq!(replies.iter().find(|reply| **reply != expected), None);
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pipelined_misses_are_fetched_concurrently() -> anyhow::Result<()> {
    const KEYS: u64 = 10;
    let (origin, gate) = (Origin::start().await?, Gate::closed());
    origin.respond(Behaviour::compute(|path, _| Answer::text(path.to_owned())).after(&gate));
    let cluster = node(&users(
        &origin,
        ", fetch_timeout: 20s",
        ", hard_timeout: 20s",
    ))
    .await?;
    let mut connection = connect(&cluster, 0).await?;

    let gets: Vec<String> = (0..KEYS).map(|n| format!("GET user/{n}")).collect();
    connection.send(&gets).await?;
    // A sequential server would start one fetch per deadline of 5 s, so the first would time out
    // before the last began.
    origin.reached(KEYS).await?;
    assert_eq!(origin.calls_open() as u64, KEYS);
    gate.open();
    let replies = timeout(STALL_TIMEOUT, connection.receive(gets.len())).await??;
    let expected: Vec<RespReply> = (0..KEYS).map(|n| bulk(format!("/{n}"))).collect();
    assert_eq!(replies, expected);
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_behind_a_fetch_is_not_committed_early() -> anyhow::Result<()> {
    let (origin, gate) = (Origin::start().await?, Gate::closed());
    origin.respond(Behaviour::compute(|path, _| Answer::text(path.to_owned())).after(&gate));
    let cluster = node(&users(
        &origin,
        ", fetch_timeout: 20s",
        ", hard_timeout: 20s",
    ))
    .await?;
    let (mut connection, mut other) = (connect(&cluster, 0).await?, connect(&cluster, 0).await?);
    connection
        .send(&["SET a 1", "GET user/7", "SET lock 1 NX"])
        .await?;
    origin.reached(1).await?;
    assert_eq!(other.call("GET lock").await?, RespReply::Nil);
    gate.open();
    assert_eq!(
        connection.receive(3).await?,
        [RespReply::Ok, bulk("/7"), RespReply::Ok]
    );
    cluster.stop().await
}

/// Sends `SET key 0`, `SET key 1` and so on, without waiting for the replies.
struct SequenceWriter {
    connection: RespConnection,
    sent: usize,
    replies: Vec<RespReply>,
}

impl SequenceWriter {
    /// Sends several small pipelines with pauses, so that the server forms separate batches.
    async fn send(&mut self, pipelines: usize) -> anyhow::Result<()> {
        for pipeline in 0..pipelines {
            if pipeline > 0 {
                sleep(Duration::from_millis(2)).await;
            }
            let values = self.sent..self.sent + 20;
            self.sent = values.end;
            let sets: Vec<String> = values.map(|value| format!("SET key {value}")).collect();
            self.connection.send(&sets).await?;
        }
        Ok(())
    }

    /// Reads the outstanding replies, and checks the key's value against them.
    async fn check(&mut self, cluster: &Cluster, node: usize) -> anyhow::Result<()> {
        let checked = self.replies.len();
        let replies =
            timeout(STALL_TIMEOUT, self.connection.receive(self.sent - checked)).await??;
        self.replies.extend(replies);
        let acknowledged = self
            .replies
            .iter()
            .rposition(|reply| *reply == RespReply::Ok);
        let acknowledged = acknowledged.filter(|last| *last >= checked);
        let acknowledged = acknowledged.context("no SET of this round was acknowledged")?;

        let client = cluster.client(node);
        let found = client
            .get("key")
            .consistency(Consistency::Linearizable)
            .await?;
        let value: usize = found.value_str().context("the key has no value")?.parse()?;
        // Other error prefixes, such as CLUSTERDOWN, promise that the write was not applied.
        let is_unknown = matches!(&self.replies[value], RespReply::Error(message) if message.starts_with("ERR "));
        ensure!(
            value == acknowledged || (value > acknowledged && is_unknown),
            "SET {acknowledged} was acknowledged last, but the value is from SET {value}, which returned {:?}",
            self.replies[value]
        );
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pipelined_sets_keep_their_order_across_leader_changes() -> anyhow::Result<()> {
    let mut cluster = processes().in_memory().resp().start().await?;
    let follower = cluster.follower().await?;
    let mut writer = SequenceWriter {
        connection: connect(&cluster, follower).await?,
        sent: 0,
        replies: Vec::new(),
    };

    // Each pipeline ends around the leader change, so that no later SET hides a reordered retry.
    for pipelines in [2, 4, 8, 16] {
        let leader = cluster.leader_of(&[0, 1, 2]).await?;
        let next = (0..3).find(|node| ![leader, follower].contains(node));
        let client = cluster.client(leader);
        let transfer = client
            .cluster()
            .transfer_leader(next.map(|node| cluster.name(node)));
        writer.send(1).await?;
        let (sent, transferred) = tokio::join!(writer.send(pipelines), transfer);
        sent?;
        transferred?;
        writer.check(&cluster, follower).await?;
    }

    let leader = cluster.leader_of(&[0, 1, 2]).await?;
    ensure!(leader != follower, "the writer's node became the leader");
    writer.send(2).await?;
    cluster.kill(leader)?;
    writer.send(10).await?;
    writer.check(&cluster, follower).await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mset_with_a_forbidden_key_writes_nothing() -> anyhow::Result<()> {
    let mut setup = in_process().in_memory().nodes(1, 1).resp().extra(format!(
        "auth: {{clients: {{app: {{token_sha256: ['{}'], read: ['*'], write: ['key:*', 'marker'], admin: true}}}}}}",
        hash("app-token")
    ));
    setup.token = "app-token".into();
    let cluster = setup.start().await?;
    let mut connection = connect(&cluster, 0).await?;
    assert_eq!(connection.call("AUTH app-token").await?, RespReply::Ok);

    // The larger command does not fit in one log entry. The forbidden key also sorts last.
    for allowed in [3, 2000] {
        let reply = connection
            .call(&format!("MSET {} other 1", pairs(allowed)))
            .await?;
        ensure!(
            matches!(&reply, RespReply::Error(message) if message.starts_with("NOPERM")),
            "{reply:?}"
        );
        // A write that the MSET had started would commit before this one.
        assert_eq!(connection.call("SET marker 1").await?, RespReply::Ok);
        let found = connection
            .call(&format!("EXISTS {} other", keys(allowed)))
            .await?;
        assert_eq!(found, count(0));
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pipelines_of_small_reads_do_not_exhaust_the_read_slots() -> anyhow::Result<()> {
    // Together, several times the node's 4,096 slots.
    const CONNECTIONS: usize = 32;
    const COMMANDS: usize = 500;
    let cluster = node("").await?;
    let mut connections = Vec::new();
    for _ in 0..CONNECTIONS {
        let mut connection = connect(&cluster, 0).await?;
        assert_eq!(connection.call("SET a 1").await?, RespReply::Ok);
        connections.push(connection);
    }
    for (command, expected) in [("EXISTS a b", 1), ("EXPIRETIME a", -1)] {
        for connection in &mut connections {
            connection.send(&[command; COMMANDS]).await?;
        }
        for connection in &mut connections {
            for reply in connection.receive(COMMANDS).await? {
                assert_eq!(reply, RespReply::Integer(expected), "{command}");
            }
        }
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn short_replies_about_large_values_hold_no_response_buffers() -> anyhow::Result<()> {
    const VALUE_BYTES: usize = 1 << 20;
    // Together, more than the node's 128 MiB of response buffers.
    const COMMANDS: usize = 200;
    let cluster = node("").await?;
    let mut connection = connect(&cluster, 0).await?;
    let set = format!("SET large {}", "v".repeat(VALUE_BYTES));
    assert_eq!(connection.call(&set).await?, RespReply::Ok);
    let replies = connection.pipeline(&["STRLEN large"; COMMANDS]).await?;
    assert_eq!(replies, vec![count(VALUE_BYTES); COMMANDS]);
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pipelined_mgets_keep_their_order_and_count_once() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    origin.respond(Behaviour::compute(|path, _| Answer::text(path.to_owned())));
    let cluster = node(&users(&origin, "", "")).await?;
    let mut connection = connect(&cluster, 0).await?;
    let large = "v".repeat(20 << 10);
    let sets = ["SET a 1".to_owned(), format!("SET large {large}")];
    assert_eq!(connection.pipeline(&sets).await?, vec![RespReply::Ok; 2]);

    let labels = ["method=\"BatchGet\""];
    let requests = async || cluster.metric(0, "holdfast_requests_total", &labels).await;
    let before = requests().await?;
    let mgets = [
        ("MGET a absent a", vec![bulk(1), RespReply::Nil, bulk(1)]),
        (
            "MGET absent user/7 a",
            vec![RespReply::Nil, bulk("/7"), bulk(1)],
        ),
        ("MGET a", vec![bulk(1)]),
        ("MGET large a", vec![bulk(&large), bulk(1)]),
        ("MGET absent", vec![RespReply::Nil]),
    ];
    let (commands, values): (Vec<&str>, Vec<Vec<RespReply>>) = mgets.into_iter().unzip();
    let expected: Vec<RespReply> = values.into_iter().map(RespReply::Array).collect();
    assert_eq!(connection.pipeline(&commands).await?, expected);

    assert_eq!(requests().await? - before, commands.len() as f64);
    let RespReply::Bulk(stats) = connection.call("INFO stats").await? else {
        anyhow::bail!("INFO did not return text");
    };
    for line in ["keyspace_hits:7\r", "keyspace_misses:3\r"] {
        ensure!(stats.contains(line), "{stats}");
    }
    cluster.stop().await
}
