//! Redis databases, the commands that list, count and flush them, and INFO.

use std::{
    net::SocketAddr,
    process::{Child, Command, Stdio},
    time::Duration,
};

use anyhow::{Context as _, bail, ensure};
use futures::StreamExt as _;
use holdfast_client::Scope;
use holdfast_tests::{
    cluster::{Setup, free_ports, sum_of, until},
    origin::{Answer, Behaviour, Origin},
    web::{Web, header},
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

use super::{
    MINUTE,
    connection::{RespConnection, RespReply},
    node,
};
use crate::{
    api::{proxy::add_proxies, security::hash},
    in_process, users,
};

/// Stops the process when the test ends.
struct Exporter(Child);

impl Drop for Exporter {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Renders a reply on one line.
fn shown(reply: RespReply) -> String {
    match reply {
        RespReply::Ok => "OK".to_owned(),
        RespReply::Error(text) | RespReply::Bulk(text) => text,
        RespReply::Integer(number) => number.to_string(),
        RespReply::Array(replies) => {
            let replies: Vec<_> = replies.into_iter().map(shown).collect();
            format!("[{}]", replies.join(" "))
        }
        other => format!("{other:?}"),
    }
}

async fn expect(redis: &mut RespConnection, dialogue: &[(&str, &str)]) -> anyhow::Result<()> {
    for (command, expected) in dialogue {
        let reply = shown(redis.call(command).await?);
        ensure!(reply == *expected, "{command}: {reply} is not {expected}");
    }
    Ok(())
}

/// Fetches the exporter's metrics over HTTP/1.0, so that no chunk boundary splits a line.
async fn scrape(address: SocketAddr) -> anyhow::Result<String> {
    let mut stream = TcpStream::connect(address).await?;
    stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").await?;
    let mut page = String::new();
    tokio::time::timeout(MINUTE, stream.read_to_string(&mut page)).await??;
    Ok(page)
}

/// Stores the keys `key:0`, `key:1` and so on.
async fn fill(redis: &mut RespConnection, count: usize) -> anyhow::Result<()> {
    for first in (0..count).step_by(500) {
        let numbers = first..count.min(first + 500);
        let pairs: Vec<_> = numbers.map(|n| format!("key:{n} v")).collect();
        let command = format!("MSET {}", pairs.join(" "));
        expect(redis, &[(command.as_str(), "OK")]).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn databases_are_isolated_on_a_follower_with_shards() -> anyhow::Result<()> {
    let cluster = in_process().in_memory().shards(3).resp().start().await?;
    let address = cluster.addresses(cluster.follower().await?).resp;
    let mut zero = RespConnection::open(address).await?;
    let mut one = RespConnection::open(address).await?;
    let dialogue = [
        ("SELECT 16", "ERR DB index is out of range"),
        ("MSET a zero b zero", "OK"),
    ];
    expect(&mut zero, &dialogue).await?;
    let dialogue = [
        ("SELECT 1", "OK"),
        ("GET a", "Nil"),
        ("RANDOMKEY", "Nil"),
        ("SET a one", "OK"),
        ("KEYS *", "[a]"),
        ("SCAN 0", "[0 [a]]"),
        ("RANDOMKEY", "a"),
        ("DBSIZE", "1"),
    ];
    expect(&mut one, &dialogue).await?;
    let dialogue = [
        ("KEYS *", "[a b]"),
        ("DBSIZE", "2"),
        ("FLUSHDB", "OK"),
        ("DBSIZE", "0"),
        ("SET a zero", "OK"),
    ];
    expect(&mut zero, &dialogue).await?;
    expect(&mut one, &[("GET a", "one"), ("FLUSHDB ASYNC", "OK")]).await?;
    expect(&mut zero, &[("GET a", "zero")]).await?;
    // A test suite's teardown, seen from another connection of its pool.
    for _ in 0..30 {
        expect(&mut one, &[("GET a", "Nil"), ("SET a one", "OK")]).await?;
        expect(&mut zero, &[("FLUSHALL", "OK"), ("GET a", "Nil")]).await?;
    }
    expect(&mut one, &[("DBSIZE", "0"), ("KEYS *", "[]")]).await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flush_spares_a_proxys_responses() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    let page = Answer::text("rates").header("cache-control", "max-age=600");
    origin.respond(Behaviour::Answer(page));
    let config = format!(
        "upstreams: {{api: {{http: {{url: \"{}\"}}}}}}",
        origin.url("/")
    );
    let mut cluster = in_process()
        .in_memory()
        .shards(3)
        .resp()
        .extra(config)
        .configure()?;
    let proxies = add_proxies(&cluster)?;
    cluster.start_together(&[0, 1, 2]).await?;
    cluster.settle().await?;
    let follower = cluster.follower().await?;
    let (proxy, client) = (Web::new(proxies[follower]), cluster.client(follower));
    proxy.get("/rates").await?;
    until("the response is stored", async || {
        client
            .inspect("api/rates")
            .await
            .is_ok_and(|found| found.entry.is_some())
    })
    .await?;

    let mut redis = RespConnection::open(cluster.addresses(follower).resp).await?;
    for flush in [
        &[("FLUSHDB", "OK")][..],
        &[("FLUSHALL", "OK")],
        &[
            ("MULTI", "OK"),
            ("FLUSHDB", "Status(\"QUEUED\")"),
            ("EXEC", "[OK]"),
        ],
    ] {
        expect(
            &mut redis,
            &[("MSET :1:page v a v api v api2/x v apj/x v ü v", "OK")],
        )
        .await?;
        expect(&mut redis, flush).await?;
        expect(&mut redis, &[("KEYS *", "[api/rates]")]).await?;
        let response = proxy.get("/rates").await?;
        assert!(
            header(&response, "cache-status").contains("hit"),
            "{response:?}"
        );
    }
    assert_eq!(origin.calls(), 1);
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn other_protocols_and_upstreams_see_only_database_0() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    origin.respond(Behaviour::text("fetched"));
    let cluster = node(&users(&origin, "", ", ttl: 1min")).await?;
    let client = cluster.client(0);
    let mut watch = client.watch_many(Scope::All).stream();
    watch.next().await.context("the watch ended")??;

    let mut redis = RespConnection::open(cluster.addresses(0).resp).await?;
    let dialogue = [
        ("SELECT 1", "OK"),
        ("GET user/7", "Nil"),
        ("FLUSHDB", "OK"),
        ("SET a one", "OK"),
    ];
    expect(&mut redis, &dialogue).await?;
    let version = client.set("a", "zero").await?.version;
    let events = loop {
        let events = watch.next().await.context("the watch ended")??.events;
        if !events.is_empty() {
            break events;
        }
    };
    ensure!(
        events.len() == 1 && events[0].revision == version,
        "{events:?}"
    );
    assert_eq!(client.scan().await?.entries.len(), 1);
    client.delete_many(Scope::All).await?;
    client.delete_many(Scope::prefix(&b"\xff"[..])?).await?;
    let dialogue = [
        ("GET a", "one"),
        ("SELECT 0", "OK"),
        ("GET a", "Nil"),
        ("GET user/7", "fetched"),
    ];
    expect(&mut redis, &dialogue).await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn grants_apply_in_every_database() -> anyhow::Result<()> {
    let [web, ops] = ["web-token", "ops-token"].map(hash);
    let setup = in_process().in_memory().nodes(1, 1).resp().extra(format!(
        "auth:\n  clients:\n    web: {{token_sha256: ['{web}'], read: ['user/*'], write: ['user/*']}}\n    ops: {{token_sha256: ['{ops}'], read: ['*'], write: ['*'], admin: true}}\n"
    ));
    let setup = Setup {
        token: "ops-token".into(),
        ..setup
    };
    let cluster = setup.start().await?;
    let mut redis = RespConnection::open(cluster.addresses(0).resp).await?;
    let dialogue = [
        ("AUTH ops-token", "OK"),
        ("SELECT 1", "OK"),
        ("MSET order/1 v zone/1 v", "OK"),
        ("AUTH web-token", "OK"),
        ("SET user/1 v", "OK"),
        ("KEYS *", "[user/1]"),
        ("SCAN 0", "[0 [user/1]]"),
        ("RANDOMKEY", "user/1"),
        ("DBSIZE", "1"),
    ];
    expect(&mut redis, &dialogue).await?;
    for command in ["GET order/1", "SET order/1 v", "FLUSHDB", "FLUSHALL"] {
        let reply = shown(redis.call(command).await?);
        ensure!(reply.starts_with("NOPERM"), "{command}: {reply}");
    }
    let info = shown(redis.call("INFO").await?);
    ensure!(
        info.contains("redis_version") && !info.contains("db1") && !info.contains("keyspace_hits"),
        "{info}"
    );
    expect(&mut redis, &[("AUTH ops-token", "OK"), ("DBSIZE", "3")]).await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dbsize_is_exact_after_expiry_and_after_a_large_flush() -> anyhow::Result<()> {
    let cluster = node("").await?;
    let mut redis = RespConnection::open(cluster.addresses(0).resp).await?;
    let dialogue = [
        ("MSET a v b v", "OK"),
        ("SET c v EX 60", "OK"),
        ("DEL b", "1"),
        ("DBSIZE", "2"),
    ];
    expect(&mut redis, &dialogue).await?;
    cluster.advance(Duration::from_secs(61)).await?;
    expect(&mut redis, &[("DBSIZE", "1"), ("DEL a", "1")]).await?;
    expect(&mut redis, &[("SELECT 2", "OK")]).await?;
    fill(&mut redis, 12_000).await?;
    let dialogue = [
        ("DBSIZE", "12000"),
        ("FLUSHDB", "OK"),
        ("DBSIZE", "0"),
        ("SET key:7 v", "OK"),
        ("DBSIZE", "1"),
        (
            "INFO keyspace",
            "# Keyspace\r\ndb2:keys=1,expires=0,avg_ttl=0\r\n",
        ),
    ];
    // Database 0 is listed until its expired key has been swept.
    let address = cluster.addresses(0).resp;
    let is_swept = async || {
        let info = async { RespConnection::open(address).await?.call("INFO").await };
        let info = info.await.map(shown);
        info.is_ok_and(|info| info.contains("expired_keys:1\r\n"))
    };
    cluster.until("the expired key is swept", is_swept).await?;
    expect(&mut redis, &dialogue).await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scan_finishes_with_a_cursor_kept_in_a_double() -> anyhow::Result<()> {
    let cluster = node("").await?;
    let mut redis = RespConnection::open(cluster.addresses(0).resp).await?;
    fill(&mut redis, 100).await?;
    let (mut cursor, mut found) = (0.0_f64, 0);
    loop {
        let command = format!("SCAN {cursor} MATCH key:[^1]* TYPE string");
        let reply = redis.call(&command).await?;
        let RespReply::Array(parts) = &reply else {
            bail!("{reply:?}");
        };
        let [RespReply::Bulk(next), RespReply::Array(keys)] = &parts[..] else {
            bail!("{reply:?}");
        };
        (cursor, found) = (next.parse()?, found + keys.len());
        if next == "0" {
            break;
        }
    }
    assert_eq!(found, 89);
    expect(&mut redis, &[("SCAN 0 COUNT 0", "ERR syntax error")]).await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_fails_beyond_its_limit() -> anyhow::Result<()> {
    let cluster = node("").await?;
    let mut redis = RespConnection::open(cluster.addresses(0).resp).await?;
    let padding = "x".repeat(1_000);
    for batch in 0..17 {
        let pairs = (0..500).map(|n| format!("{batch}:{n}:{padding} v"));
        let command = format!("MSET {}", pairs.collect::<Vec<_>>().join(" "));
        assert_eq!(redis.call(&command).await?, RespReply::Ok);
    }
    let refused = redis.call("KEYS *").await?;
    ensure!(matches!(refused, RespReply::Error(text) if text.contains("use SCAN")));
    let narrow = redis.call("KEYS 3:*").await?;
    ensure!(matches!(narrow, RespReply::Array(keys) if keys.len() == 500));
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn info_and_config_work_without_a_quorum() -> anyhow::Result<()> {
    let mut cluster = in_process().in_memory().resp().start().await?;
    let mut redis = RespConnection::open(cluster.addresses(0).resp).await?;
    let dialogue = [("SET a v", "OK"), ("GET a", "v"), ("WAIT 1 0", "1")];
    expect(&mut redis, &dialogue).await?;
    for other in [1, 2] {
        cluster.stop_node(other).await?;
    }
    let info = shown(redis.call("INFO").await?);
    for line in ["loading:0", "connected_clients:1", "db0:keys=1,"] {
        ensure!(info.contains(line), "{line} is not in {info}");
    }
    let dialogue = [
        ("INFO nothing", ""),
        ("CONFIG GET DATAB* SAVE", "[databases 16 SAVE ]"),
        (
            "CONFIG foo",
            "ERR unknown subcommand 'foo'. Try CONFIG HELP.",
        ),
    ];
    expect(&mut redis, &dialogue).await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs prometheus-redis-exporter"]
async fn prometheus_exporter_reports_keys_hits_and_memory() -> anyhow::Result<()> {
    let cluster = node("").await?;
    let address = cluster.addresses(0).resp;
    let mut redis = RespConnection::open(address).await?;
    fill(&mut redis, 200).await?;
    let dialogue = [
        ("GET key:1", "v"),
        ("GET key:2", "v"),
        ("GET nothing", "Nil"),
        ("SELECT 3", "OK"),
        ("SET a v EX 3600", "OK"),
        ("DBSIZE", "1"),
    ];
    expect(&mut redis, &dialogue).await?;
    let listen = free_ports(1)?[0];
    let exporter = Command::new("prometheus-redis-exporter")
        .arg(format!("-redis.addr=redis://{address}"))
        .arg(format!("-web.listen-address={listen}"))
        .stderr(Stdio::null())
        .spawn();
    let _exporter = Exporter(exporter.context("apt-get install prometheus-redis-exporter")?);
    let has_keys = async || {
        let page = scrape(listen).await;
        page.is_ok_and(|page| page.contains("redis_db_keys{db=\"db0\"} 200\n"))
    };
    cluster.until("the exporter has the keys", has_keys).await?;
    let page = scrape(listen).await?;
    for line in [
        "redis_up 1",
        "redis_db_keys_expiring{db=\"db3\"} 1",
        "redis_keyspace_hits_total 2",
        "redis_keyspace_misses_total 1",
        "redis_evicted_keys_total 0",
    ] {
        let is_reported = page.lines().any(|reported| reported == line);
        ensure!(is_reported, "{line} is not in {page}");
    }
    for name in [
        "redis_memory_used_bytes",
        "redis_memory_max_bytes",
        "redis_connected_clients",
        "redis_commands_processed_total",
        "redis_db_avg_ttl_seconds",
    ] {
        ensure!(sum_of(&page, name, &[]) > 0.0, "{name} is not in {page}");
    }
    cluster.stop().await
}
