//! The RESP API, tested with redis-cli, redis-benchmark, two Rust clients and the Python client.

mod balancer;
mod commands;
pub(crate) mod connection;
mod consistency;
mod databases;
mod discovery;
mod hashes;
mod hits;
mod parity;
mod pipelines;
mod policies;
#[cfg(feature = "rocksdb")]
mod restarts;
mod script_limits;
mod scripts;
mod transactions;

use std::{net::SocketAddr, process::Command, time::Duration};

use anyhow::{Context as _, ensure};
use fred::{
    interfaces::{ClientLike as _, KeysInterface as _, ListInterface as _},
    types::{Expiration, RespVersion, config::ServerConfig},
};
use holdfast_raft::task::blocking;
use holdfast_tests::{
    cluster::{Cluster, Setup},
    origin::{Answer, Behaviour, Origin},
    tools::{outcome, tool},
};
use redis::AsyncCommands as _;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

use crate::{
    api::security::{Files, hash},
    in_process, stored, users,
};

const MINUTE: Duration = Duration::from_secs(60);

async fn node(extra: &str) -> anyhow::Result<Cluster> {
    let setup = in_process().in_memory().nodes(1, 1).extra(extra).resp();
    setup.start().await
}

async fn connected(address: SocketAddr) -> anyhow::Result<redis::aio::MultiplexedConnection> {
    let client = redis::Client::open(format!("redis://{address}/?protocol=resp3"))?;
    // Its own patience is half a second, and this machine may be busy.
    let patient = redis::AsyncConnectionConfig::new().set_response_timeout(Some(MINUTE));
    Ok(client
        .get_multiplexed_async_connection_with_config(&patient)
        .await?)
}

/// What redis-cli prints, each line a command.
fn cli(address: SocketAddr, options: &[&str], commands: &str) -> anyhow::Result<String> {
    let mut cli = Command::new("redis-cli");
    let port = address.port().to_string();
    cli.args(["-p", &port])
        .args(options)
        .args(commands.split(' '));
    let printed = cli
        .output()
        .context("redis-cli is missing: apt-get install redis-tools")?;
    Ok(String::from_utf8_lossy(&printed.stdout)
        .trim_end()
        .to_owned())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unused_connection_outlives_the_handshake_timeout() -> anyhow::Result<()> {
    let files = Files::new()?;
    let directory = files.path().display();
    let tls = format!(
        "tls: {{client: {{cert: {directory}/node.crt, key: {directory}/node.key, mode: permissive}}}}"
    );
    let auth = format!(
        "auth: {{clients: {{app: {{token_sha256: ['{}'], read: ['*'], write: ['*'], admin: true}}}}}}",
        hash("token")
    );
    for extra in ["", &tls, &auth] {
        let extra = format!("limits: {{handshake_timeout: 1s}}\n{extra}");
        let mut setup = in_process().in_memory().nodes(1, 1).extra(extra).resp();
        setup.token = "token".into();
        let cluster = setup.start().await?;
        let mut unused = connection::RespConnection::open(cluster.addresses(0).resp).await?;
        // The client port closes unused connections. Two in turn take longer than any one.
        for _ in 0..2 {
            let mut control = TcpStream::connect(cluster.addresses(0).client).await?;
            let _ = tokio::time::timeout(MINUTE, control.read_to_end(&mut Vec::new())).await?;
        }
        let pong = connection::RespReply::Status("PONG".into());
        assert_eq!(unused.call("PING").await?, pong);
        cluster.stop().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs redis-cli"]
async fn string_commands_work_with_redis_cli() -> anyhow::Result<()> {
    let cluster = node("").await?;
    let address = cluster.addresses(0).resp;
    for (command, printed) in [
        ("PING", "PONG"),
        ("SET a 1", "OK"),
        ("GET a", "1"),
        ("GET nothing", ""),
        ("SET a 2 NX", ""),
        ("SET a 2 XX GET", "1"),
        ("SETNX a 3", "0"),
        ("STRLEN a", "1"),
        ("INCRBY a 40", "42"),
        ("DECR a", "41"),
        ("INCR new", "1"),
        ("APPEND new 0", "2"),
        ("GETDEL new", "10"),
        ("EXISTS a new a", "2"),
        ("TYPE a", "string"),
        ("TTL a", "-1"),
        ("TTL nothing", "-2"),
        ("EXPIREAT a 4102444800", "1"),
        ("EXPIRETIME a", "4102444800"),
        ("SET a 5 KEEPTTL", "OK"),
        ("EXPIRETIME a", "4102444800"),
        ("PERSIST a", "1"),
        ("PERSIST a", "0"),
        ("TTL a", "-1"),
        ("MSET a 1 b 2 c 3", "OK"),
        ("MGET a x c", "1\n\n3"),
        ("EXPIRE b -1", "1"),
        ("DEL a b c", "2"),
        ("SET a x EX 0", "ERR invalid expire time in 'set' command"),
        ("SET a x PX 1 EX 1", "ERR syntax error"),
        ("GET", "ERR wrong number of arguments for 'get' command"),
        (
            "LPUSH a 1",
            "UNSUPPORTED unknown command 'LPUSH': Holdfast does not support lists",
        ),
        ("SELECT 16", "ERR DB index is out of range"),
        ("HELLO 4", "NOPROTO unsupported protocol version"),
        ("CONFIG GET save", "save"),
        ("COMMAND GETKEYS MSET a 1 b 2", "a\nb"),
    ] {
        for version in [&["-2"][..], &["-3"]] {
            // What has been done is another thing the second time.
            if version == ["-3"]
                && !matches!(
                    command.split(' ').next(),
                    Some("PING" | "GET" | "TTL" | "TYPE" | "MGET")
                )
            {
                continue;
            }
            assert_eq!(
                cli(address, version, command)?,
                printed.trim_end(),
                "{command}"
            );
        }
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_connection_reads_its_own_writes_on_any_node_and_others_see_the_same_entries()
-> anyhow::Result<()> {
    let cluster = in_process().in_memory().resp().start().await?;
    for node in 0..3 {
        let mut redis = connected(cluster.addresses(node).resp).await?;
        for round in 0..20 {
            let value = [&b"\0\r\n\xff"[..], &[round]].concat();
            let () = redis.set(b"key\xff", &value).await?;
            let read: Vec<u8> = redis.get(b"key\xff").await?;
            assert_eq!(read, value);
        }
        let client = cluster.client(node);
        client.set(&b"key\xff"[..], "by gRPC").await?;
        let strict = client
            .get(&b"key\xff"[..])
            .consistency(holdfast_client::Consistency::Linearizable);
        assert_eq!(strict.await?.value_str(), Some("by gRPC"));
    }
    let mut redis = connected(cluster.addresses(0).resp).await?;
    let counts = (0..4).map(|node| {
        let address = cluster.addresses(node % 3).resp;
        async move {
            let mut redis = connected(address).await?;
            for _ in 0..25 {
                let _: i64 = redis.incr("count", 1).await?;
            }
            anyhow::Ok(())
        }
    });
    futures::future::try_join_all(counts).await?;
    let count: i64 = redis.incr("count", 0).await?;
    assert_eq!(count, 100);
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs redis-cli"]
async fn a_scan_gives_every_key_once() -> anyhow::Result<()> {
    let cluster = node("").await?;
    let address = cluster.addresses(0).resp;
    let mut redis = connected(address).await?;
    for n in 0..250 {
        let () = redis.set(format!("user/{n}"), n).await?;
        let () = redis.set(format!("order/{n}"), n).await?;
    }
    let mut listed = cli(address, &["--scan", "--pattern", "user/*"], "")?;
    listed.push('\n');
    let mut keys: Vec<&str> = listed.lines().collect();
    keys.sort_unstable();
    keys.dedup();
    assert_eq!((keys.len(), listed.lines().count()), (250, 250));
    assert_eq!(cli(address, &[], "SCAN 12345")?, "ERR invalid cursor");
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_value_behind_an_upstream_is_fetched_and_refreshed_ahead() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    origin.respond(Behaviour::compute(|_, call| Answer::text(call.to_string())));
    let cluster = node(&users(&origin, "", ", ttl: 1min")).await?;
    let mut redis = connected(cluster.addresses(0).resp).await?;
    let first: String = redis.get("user/7").await?;
    assert_eq!(first, "1");
    stored(&cluster.client(0), "user/7").await?;
    cluster.advance(MINUTE * 9 / 10).await?;
    cluster
        .until("a read has it refreshed before it is stale", async || {
            let read: redis::RedisResult<String> = redis.clone().get("user/7").await;
            read.is_ok_and(|read| read == "2")
        })
        .await?;
    let mut also = redis::cmd("GETEX");
    let fetched: String = also.arg("user/9").query_async(&mut redis).await?;
    ensure!(!fetched.is_empty());
    origin.respond(Behaviour::status(500));
    let failed: redis::RedisResult<String> = redis.get("user/8").await;
    let failed = failed.unwrap_err().to_string();
    ensure!(failed.contains("upstream `users` failed"), "{failed}");
    let values: Vec<Option<String>> = redis.mget(&["user/7", "user/8", ""]).await?;
    ensure!(matches!(values[..], [Some(_), None, None]), "{values:?}");
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs redis-cli"]
async fn auth_password_is_a_token_with_grants() -> anyhow::Result<()> {
    let [web, ops] = ["web-token", "ops-token"].map(hash);
    let setup = in_process().in_memory().nodes(1, 1).resp().extra(format!(
        "auth:\n  clients:\n    web: {{token_sha256: ['{web}'], read: ['user/*']}}\n    ops: {{token_sha256: ['{ops}'], read: ['*'], write: ['*'], admin: true}}\n"
    ));
    let setup = Setup {
        token: "ops-token".into(),
        ..setup
    };
    let cluster = setup.start().await?;
    let address = cluster.addresses(0).resp;
    let as_client = |token: &str, command: &str| {
        cli(
            address,
            &["--no-auth-warning", "--user", "any", "--pass", token],
            command,
        )
    };
    assert_eq!(as_client("ops-token", "SET user/7 x")?, "OK");
    assert_eq!(as_client("web-token", "GET user/7")?, "x");
    for (printed, word) in [
        (as_client("web-token", "GET order/7")?, "NOPERM"),
        (as_client("web-token", "MGET user/7 order/7")?, "NOPERM"),
        (as_client("web-token", "SET user/7 y")?, "NOPERM"),
        (cli(address, &[], "GET user/7")?, "NOAUTH"),
        (cli(address, &[], "HELLO 3")?, "NOAUTH"),
        (cli(address, &[], "AUTH guessed")?, "WRONGPASS"),
    ] {
        ensure!(printed.starts_with(word), "{printed}");
    }
    // Nothing large is taken in from somebody whom nobody knows.
    let mut stream = TcpStream::connect(address).await?;
    stream
        .write_all(b"*3\r\n$3\r\nSET\r\n$1\r\na\r\n$5000000\r\n")
        .await?;
    let mut text = Vec::new();
    tokio::time::timeout(MINUTE / 2, stream.read_to_end(&mut text)).await??;
    ensure!(text.is_empty(), "{text:?}");
    assert_eq!(as_client("web-token", "GET user/7")?, "x");
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs redis-cli"]
async fn protocol_error_closes_only_its_connection() -> anyhow::Result<()> {
    let cluster = node("").await?;
    let address = cluster.addresses(0).resp;
    for (sent, expected) in [
        (&b"*2147483648\r\n"[..], "invalid multibulk length"),
        (b"*1\r\n$999999999999\r\n", "invalid bulk length"),
        (b"PING\r\n*1\r\n+PING\r\n", "expected '$', got '+'"),
        (b"SET a \"b\r\n", "unbalanced quotes in request"),
    ] {
        let mut stream = TcpStream::connect(address).await?;
        stream.write_all(sent).await?;
        let mut read = String::new();
        tokio::time::timeout(MINUTE / 2, stream.read_to_string(&mut read)).await??;
        ensure!(
            read.ends_with(&format!("-ERR Protocol error: {expected}\r\n")),
            "{read}"
        );
    }
    assert_eq!(cli(address, &[], "PING")?, "PONG");
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fred_speaks_both_versions() -> anyhow::Result<()> {
    let cluster = node("").await?;
    for version in [RespVersion::RESP2, RespVersion::RESP3] {
        let config = fred::types::config::Config {
            version,
            server: ServerConfig::new_centralized("127.0.0.1", cluster.addresses(0).resp.port()),
            ..Default::default()
        };
        let client = fred::types::Builder::from_config(config).build()?;
        client.init().await?;
        let _: () = client
            .set("a", "1", Some(Expiration::EX(60)), None, false)
            .await?;
        let left: i64 = client.ttl("a").await?;
        ensure!((1..=60).contains(&left), "{left}");
        let found: Option<String> = client.get("a").await?;
        assert_eq!(found.as_deref(), Some("1"));
        let none: Option<String> = client.get("none").await?;
        assert_eq!(none, None);

        let pipeline = client.pipeline();
        for n in 0..100 {
            let _: () = pipeline.set(format!("k{n}"), n, None, None, false).await?;
            let _: () = pipeline.incr(format!("k{n}")).await?;
        }
        let answers: Vec<fred::types::Value> = pipeline.all().await?;
        assert_eq!(answers.len(), 200);
        let keys: Vec<String> = (0..100).map(|n| format!("k{n}")).collect();
        let values: Vec<i64> = client.mget(keys.clone()).await?;
        assert_eq!(values, (1..=100).collect::<Vec<i64>>());
        let deleted: usize = client.del(keys).await?;
        assert_eq!(deleted, 100);
        let refused = client.lpush::<(), _, _>("a", "1").await.unwrap_err();
        ensure!(refused.details().contains("unknown command"), "{refused}");
        client.quit().await?;
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs redis-benchmark"]
async fn redis_benchmark_runs_through() -> anyhow::Result<()> {
    let cluster = node("").await?;
    let port = cluster.addresses(0).resp.port().to_string();
    for pipelined in ["1", "16"] {
        let mut benchmark = Command::new("redis-benchmark");
        benchmark.args([
            "-p", &port, "-P", pipelined, "-n", "3000", "-c", "20", "-r", "100",
        ]);
        benchmark.args(["-t", "ping,set,get,incr,mset", "--csv"]);
        let printed = blocking(move || outcome(&mut benchmark)).await?;
        let printed = printed.map_err(anyhow::Error::msg)?;
        ensure!(
            printed.contains("\"GET\"") && !printed.contains("rror"),
            "{printed}"
        );
    }
    cluster.stop().await
}

const PYTHON: &str = r#"
import sys, redis
for protocol in (2, 3):
    r = redis.Redis(port=int(sys.argv[1]), protocol=protocol, client_name="tests", decode_responses=True)
    assert r.ping() and r.set("k", "värde", ex=60) and r.get("k") == "värde" and 0 < r.ttl("k") <= 60
    with r.pipeline(transaction=False) as p:
        assert p.set("a", 1).incr("a").get("a").delete("a").execute() == [True, 2, "2", 1]
    assert list(r.scan_iter("k*")) == ["k"] and r.client_getname() == "tests"
    assert r.mget("k", "nothing") == ["värde", None] and r.getdel("k") == "värde" and not r.exists("k")
    assert r.pipeline().set("in-multi", 1).incr("in-multi").execute() == [True, 2]
    assert r.client_info()["name"] == "tests"
    try:
        r.lpush("l", 1)
        raise SystemExit("lists are not here")
    except redis.ResponseError as refused:
        assert "unknown command" in str(refused)
print("all of it")
"#;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Python packages"]
async fn the_python_client_speaks_both_versions() -> anyhow::Result<()> {
    let cluster = node("").await?;
    let port = cluster.addresses(0).resp.port().to_string();
    let mut python = tool("python3");
    python.args(["-c", PYTHON, &port]);
    let printed = blocking(move || outcome(&mut python)).await?;
    assert_eq!(printed.map_err(anyhow::Error::msg)?.trim(), "all of it");
    cluster.stop().await
}
