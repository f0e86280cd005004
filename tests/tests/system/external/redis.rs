//! The Redis upstream, including hangs, outages, recovery and bad replies.

use std::{fs, future::IntoFuture, net::SocketAddr, path::Path, time::Duration};

use anyhow::{Context, ensure};
use futures::future::{join_all, try_join_all};
use holdfast_client::{Answer, Client, State};
use holdfast_tests::{
    certificates::Authority,
    cluster::{Cluster, Setup, free_ports, until},
    servers::Redis,
};
use redis::{Cmd, cmd};
use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
};
use tracing::info;

use crate::{in_process, operations::reload::until_reloaded, processes, stored};

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);

/// One node, with the keys `s/*` in Redis as `session:*`, and this of the kind, the upstream and the policy.
async fn cluster(
    setup: Setup,
    redis: SocketAddr,
    [kind, upstream, policy]: [&str; 3],
) -> anyhow::Result<Cluster> {
    let extra = format!(
        "upstreams: {{old: {{redis: {{url: \"redis://{redis}\", key: \"session:{{1}}\"{kind}}}{upstream}}}}}\npolicies: [{{match: \"s/*\", upstream: old, ttl_jitter: 0{policy}}}]"
    );
    setup.in_memory().nodes(1, 1).extra(extra).start().await
}

fn set(key: &str, value: &[u8]) -> Cmd {
    let mut set = cmd("SET");
    set.arg(format!("session:{key}")).arg(value);
    set
}

async fn read(client: &Client, key: &str) -> anyhow::Result<Answer> {
    Ok(client.get(key).await?.answer)
}

/// The class of why there is no value, and its status.
async fn failure(client: &Client, key: &str) -> anyhow::Result<(String, Option<u16>)> {
    let mut failure = None;
    until("the failure is told", async || {
        _ = client.get(key).await;
        let inspected = client.inspect(key).await.ok();
        let error = inspected.and_then(|inspected| inspected.answer.last_error);
        failure = error.map(|error| (error.class, error.status));
        failure.is_some()
    })
    .await?;
    failure.context("no failure")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs redis-server"]
async fn bad_key_fails_alone_in_a_batch() -> anyhow::Result<()> {
    let redis = Redis::start().await?;
    let long = vec![b'x'; 900_000];
    let mut binary = cmd("SET");
    binary.arg(b"session:\xff\r\n\0").arg(b"\0\r\n$9\xfe");
    let mut list = cmd("RPUSH");
    list.arg("session:list").arg("x");
    for command in [
        &set("plain", b"v"),
        &set("empty", b""),
        &set("long", &long),
        &set("larger", &vec![b'x'; 1_000_001]),
        &binary,
        &list,
    ] {
        redis.execute::<redis::Value>(command).await?;
    }
    let upstream = ", max_body_bytes: 1MB, batch_size: 7, batch_buffer_timeout: 1s";
    let cluster = cluster(
        in_process(),
        redis.address(),
        ["", upstream, ", max_value_bytes: 1MB"],
    )
    .await?;
    let client = cluster.client(0);
    let keys: [&[u8]; 7] = [
        b"s/plain",
        b"s/empty",
        b"s/long",
        b"s/\xff\r\n\0",
        b"s/list",
        b"s/larger",
        b"s/none",
    ];
    let reads = join_all(keys.map(|key| client.get(key).into_future())).await;
    let found = |place: usize| -> anyhow::Result<_> {
        let found = reads[place]
            .as_ref()
            .map_err(|error| anyhow::anyhow!("{error}"))?;
        Ok((found.answer.state, found.answer.value.as_deref()))
    };
    assert_eq!(found(0)?, (State::Fresh, Some(&b"v"[..])));
    assert_eq!(found(1)?, (State::Fresh, Some(&b""[..])));
    ensure!(found(2)? == (State::Fresh, Some(&long[..])));
    assert_eq!(found(3)?, (State::Fresh, Some(&b"\0\r\n$9\xfe"[..])));
    ensure!(reads[4].is_err() && reads[5].is_err());
    assert_eq!(found(6)?, (State::Negative, None));
    assert_eq!(failure(&client, "s/list").await?.0, "MALFORMED");
    assert_eq!(failure(&client, "s/larger").await?.0, "TOO_LARGE");
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs redis-server"]
async fn batch_is_pipelined_over_one_connection() -> anyhow::Result<()> {
    const KEYS: usize = 100;
    let redis = Redis::start().await?;
    let mut all = cmd("MSET");
    for n in 0..KEYS {
        all.arg(format!("session:{n}")).arg(n);
    }
    redis.execute::<redis::Value>(&all).await?;
    let upstream = ", batch_size: 100, batch_buffer_timeout: 1s";
    let cluster = cluster(in_process(), redis.address(), ["", upstream, ""]).await?;
    let client = cluster.client(0);
    let counted = async || -> anyhow::Result<[u64; 2]> {
        let stats: String = redis.execute(cmd("INFO").arg("stats")).await?;
        let of = |name: &str| {
            let line = stats.lines().find_map(|line| line.strip_prefix(name));
            anyhow::Ok(line.context("no count")?.parse()?)
        };
        Ok([
            of("total_reads_processed:")?,
            of("total_connections_received:")?,
        ])
    };
    let before = counted().await?;
    let reads = (0..KEYS).map(async |n| read(&client, &format!("s/{n}")).await);
    for (n, answer) in try_join_all(reads).await?.into_iter().enumerate() {
        ensure!(answer.value.as_deref() == Some(n.to_string().as_bytes()));
    }
    let after = counted().await?;
    // The one that counts has a connection of its own, and some reads.
    let [reads, connections] = [after[0] - before[0], after[1] - before[1]];
    ensure!(reads <= 10 && connections == 2, "{reads} {connections}");
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs redis-server"]
async fn source_ttl_caps_lifetime_unless_ignored() -> anyhow::Result<()> {
    for (ttl, outlives) in [("", false), (", ttl: ignore", true)] {
        let mut redis = Redis::start().await?;
        let session = set("7", b"v").arg("EX").arg(100).to_owned();
        redis.execute::<redis::Value>(&session).await?;
        let cluster = cluster(in_process(), redis.address(), [ttl, "", ", ttl: 1min"]).await?;
        let client = cluster.client(0);
        let answer = stored(&client, "s/7").await?.answer;
        let expires_in = answer.expires_in.context("no expiry")?;
        assert_eq!(expires_in > 100 * SECOND, outlives, "{answer:?}");

        info!("--- it is stale, and then at its end");
        redis.kill();
        cluster.advance(70 * SECOND).await?;
        assert_eq!(
            read(&client, "s/7").await?.value.as_deref(),
            Some(&b"v"[..])
        );
        cluster.advance(40 * SECOND).await?;
        let answer = read(&client, "s/7").await;
        assert_eq!(answer.is_ok(), outlives, "{answer:?}");
        cluster.stop().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs redis-server"]
async fn a_redis_that_is_down_hangs_or_comes_back_is_noticed_and_its_values_are_served()
-> anyhow::Result<()> {
    let mut redis = Redis::start().await?;
    redis.kill();
    let upstream = ", fetch_timeout: 1s, breaker: off";
    let policy = ", ttl: 1min, stale_while_revalidate: 1d, retry_cap: 1s";
    let cluster = cluster(in_process(), redis.address(), ["", upstream, policy]).await?;
    let client = cluster.client(0);
    assert_eq!(failure(&client, "s/7").await?.0, "CONNECT");

    // What it has after each of its returns, and how it goes away before the next.
    for (value, hangs) in [("first", true), ("second", false), ("third", true)] {
        if redis.execute::<redis::Value>(&cmd("PING")).await.is_err() {
            redis.resume().await?;
        }
        redis
            .execute::<redis::Value>(&set("7", value.as_bytes()))
            .await?;
        cluster.advance(2 * MINUTE).await?;
        cluster
            .until(&format!("`{value}` is read"), async || {
                let answer = read(&client, "s/7").await;
                answer.is_ok_and(|answer| {
                    answer.state == State::Fresh
                        && answer.value.as_deref() == Some(value.as_bytes())
                })
            })
            .await?;
        info!("--- it goes away");
        match hangs {
            true => redis.hang()?,
            false => redis.kill(),
        }
        cluster.advance(2 * MINUTE).await?;
        let (class, _) = failure(&client, "s/7").await?;
        ensure!(
            ["CONNECT", "TIMEOUT", "INCOMPLETE"].contains(&&*class),
            "{class}"
        );
        let answer = read(&client, "s/7").await?;
        ensure!(
            answer.value.as_deref() == Some(value.as_bytes()),
            "{answer:?}"
        );
        if hangs {
            redis.go_on()?;
        }
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs redis-server"]
async fn silent_connection_is_replaced() -> anyhow::Result<()> {
    replaces_silent_connection(", fetch_timeout: 1s").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs redis-server"]
async fn silent_connection_is_replaced_while_its_call_goes_on() -> anyhow::Result<()> {
    replaces_silent_connection("").await
}

async fn replaces_silent_connection(upstream: &str) -> anyhow::Result<()> {
    let redis = Redis::start().await?;
    redis.execute::<redis::Value>(&set("7", b"v")).await?;
    let (listener, server) = (TcpListener::bind("127.0.0.1:0").await?, redis.address());
    let address = listener.local_addr()?;
    let ways = tokio::spawn(async move {
        let _silent = listener.accept().await;
        while let Ok((mut from, _)) = listener.accept().await {
            if let Ok(mut to) = TcpStream::connect(server).await {
                _ = copy_bidirectional(&mut from, &mut to).await;
            }
        }
    });
    let cluster = cluster(in_process(), address, ["", upstream, ""]).await?;
    let client = cluster.client(0);
    assert_eq!(failure(&client, "s/7").await?.0, "TIMEOUT");
    cluster
        .until("another connection is made", async || {
            read(&client, "s/7").await.is_ok()
        })
        .await?;
    ways.abort();
    cluster.stop().await
}

/// All that a node has written: its state and its log.
fn find_in(directory: &Path, text: &str) -> anyhow::Result<()> {
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if path.is_dir() {
            find_in(&path, text)?;
        } else {
            let bytes = fs::read(&path)?;
            let is_there = bytes
                .windows(text.len())
                .any(|part| part == text.as_bytes());
            ensure!(!is_there, "{text} is in {}", path.display());
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs redis-server"]
async fn p8_password_rotates_and_never_leaks() -> anyhow::Result<()> {
    const PASSWORDS: [&str; 2] = ["planted-password-one", " planted-password-two "];
    let (redis, secrets) = (Redis::start().await?, tempfile::tempdir()?);
    let secret = secrets.path().join("password");
    let may_read = async |password: &str| {
        let mut acl = cmd("ACL");
        acl.arg(&["SETUSER", "reader", "reset", "on", "~session:*"]);
        acl.arg(&["+@read", "+@transaction"])
            .arg(format!(">{password}"));
        redis.execute::<redis::Value>(&acl).await
    };
    may_read(PASSWORDS[0]).await?;
    for n in 0..11 {
        let key = n.to_string();
        redis
            .execute::<redis::Value>(&set(&key, key.as_bytes()))
            .await?;
    }
    fs::write(&secret, PASSWORDS[0])?;
    let extra = format!(
        "secrets: {{old: {{file: \"{}\"}}}}\nupstreams: {{old: {{redis: {{url: \"redis://reader@{}\", password: \"${{secret:old}}\"}}, batch_size: 10, batch_buffer_timeout: 100ms}}}}\npolicies: [{{match: \"*\", upstream: old}}]",
        secret.display(),
        redis.address()
    );
    let setup = processes().in_memory().nodes(1, 1).extra(extra);
    let cluster = setup.start().await?;
    let client = cluster.client(0);
    // What it may not read spoils nothing of what comes behind it.
    let reads = join_all((0..10).map(async |n| {
        let name = if n % 2 == 0 { "other" } else { "session" };
        read(&client, &format!("{name}:{n}")).await
    }));
    for (n, read) in reads.await.into_iter().enumerate() {
        let value = read.map(|answer| answer.value);
        match n % 2 {
            0 => ensure!(value.is_err(), "{n}: {value:?}"),
            _ => ensure!(value?.as_deref() == Some(n.to_string().as_bytes()), "{n}"),
        }
    }
    let refused = ("STATUS".to_owned(), Some(403));
    assert_eq!(failure(&client, "other:0").await?, refused);

    info!("--- it is another, which the node is not told yet");
    may_read(PASSWORDS[1]).await?;
    let leave = cmd("CLIENT").arg(&["KILL", "USER", "reader"]).to_owned();
    redis.execute::<redis::Value>(&leave).await?;
    assert_eq!(failure(&client, "session:10").await?.0, "CONNECT");
    let log_message = "the server rejected the user or password";
    cluster.run_background_tasks().await?;
    ensure!(
        cluster.log_of(0).contains(log_message),
        "{}",
        cluster.log_of(0)
    );
    fs::write(&secret, PASSWORDS[1])?;
    until_reloaded(&cluster, 0, "taken", 1.0).await?;
    cluster
        .until("it is followed", async || {
            let answer = read(&client, "session:10").await;
            answer.is_ok_and(|answer| answer.value.as_deref() == Some(b"10"))
        })
        .await?;

    let shown = cluster.holdfast(0, &["upstream", "list", "-o", "json"])?;
    let shown = String::from_utf8(shown.stdout)? + &cluster.admin(0, "/metrics").await?.1;
    for password in PASSWORDS.map(str::trim) {
        ensure!(!shown.contains(password), "{shown}");
        find_in(cluster.dir(), password)?;
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs redis-server"]
async fn redis_cluster_redirect_is_explained() -> anyhow::Result<()> {
    let (directory, buses) = (tempfile::tempdir()?, free_ports(2)?);
    let start = async |number: usize| {
        let file = directory.path().join(number.to_string());
        let (file, bus) = (file.display().to_string(), buses[number].port().to_string());
        let options = ["--cluster-enabled", "yes", "--cluster-port", &bus];
        Redis::with(&[&options[..], &["--cluster-config-file", &file]].concat()).await
    };
    let (own, other) = (start(0).await?, start(1).await?);
    // `foo` is in slot 12182, `bar` in 5061.
    for (redis, slots) in [(&own, [0, 8191]), (&other, [8192, 16383])] {
        let mut add = cmd("CLUSTER");
        redis
            .execute::<redis::Value>(add.arg("ADDSLOTSRANGE").arg(&slots))
            .await?;
    }
    let mut meet = cmd("CLUSTER");
    meet.arg("MEET").arg("127.0.0.1");
    meet.arg(&[other.address().port(), buses[1].port()]);
    own.execute::<redis::Value>(&meet).await?;
    until("they are a cluster", async || {
        let set = cmd("SET").arg("bar").arg("v").to_owned();
        own.execute::<redis::Value>(&set).await.is_ok()
    })
    .await?;
    let extra = format!(
        "upstreams: {{old: {{redis: {{url: \"redis://{}\"}}}}}}\npolicies: [{{match: \"*\", upstream: old}}]",
        own.address()
    );
    let setup = processes().in_memory().nodes(1, 1).extra(extra);
    let cluster = setup.start().await?;
    let client = cluster.client(0);
    ensure!(read(&client, "bar").await?.value.as_deref() == Some(&b"v"[..]));
    assert_eq!(failure(&client, "foo").await?.0, "REDIRECT");
    let log_message = "this is one node of a Redis Cluster";
    cluster.run_background_tasks().await?;
    ensure!(
        cluster.log_of(0).contains(log_message),
        "{}",
        cluster.log_of(0)
    );
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs redis-server"]
async fn mutual_tls_is_verified() -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    let authority = Authority::new("redis")?;
    let server = authority.issue(directory.path(), "server", &["localhost"])?;
    let own = authority.issue(directory.path(), "own", &["holdfast"])?;
    let ca = directory.path().join("ca.crt");
    fs::write(&ca, authority.pem())?;
    let port = free_ports(1)?[0].port().to_string();
    let files = [&ca, &server.cert, &server.key].map(|path| path.display().to_string());
    let redis = Redis::with(&[
        "--tls-port",
        &port,
        "--tls-ca-cert-file",
        &files[0],
        "--tls-cert-file",
        &files[1],
        "--tls-key-file",
        &files[2],
    ])
    .await?;
    redis.execute::<redis::Value>(&set("7", b"v")).await?;
    let known = format!("ca: \"{}\"", ca.display());
    let both = format!(
        "{known}, cert: \"{}\", key: \"{}\"",
        own.cert.display(),
        own.key.display()
    );
    for (tls, is_let_in) in [("", false), (&*known, false), (&*both, true)] {
        let extra = format!(
            "upstreams: {{old: {{redis: {{url: \"rediss://localhost:{port}\", tls: {{{tls}}}}}}}}}\npolicies: [{{match: \"*\", upstream: old}}]"
        );
        let setup = in_process().in_memory().nodes(1, 1).extra(extra);
        let cluster = setup.start().await?;
        let found = read(&cluster.client(0), "session:7").await;
        assert_eq!(found.is_ok(), is_let_in, "{tls}: {found:?}");
        cluster.stop().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs redis-server"]
async fn sentinel_and_missing_select_permission_are_explained() -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    let sentinel = Redis::sentinel(directory.path()).await?;
    let redis = Redis::start().await?;
    redis
        .execute::<()>(cmd("ACL").arg(&["SETUSER", "default", "-select"]))
        .await?;
    for (server, database, hint) in [
        (&sentinel, 0, "Sentinel"),
        (&sentinel, 1, "Sentinel"),
        (&redis, 1, "`+select`"),
    ] {
        let extra = format!(
            "upstreams: {{old: {{redis: {{url: \"redis://{}/{database}\"}}}}}}\npolicies: [{{match: \"*\", upstream: old}}]",
            server.address()
        );
        let cluster = processes()
            .in_memory()
            .nodes(1, 1)
            .extra(extra)
            .start()
            .await?;
        failure(&cluster.client(0), "key").await?;
        cluster
            .until(hint, async || cluster.log_of(0).contains(hint))
            .await?;
        cluster.stop().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs redis-server"]
async fn full_server_is_read_with_its_ttls() -> anyhow::Result<()> {
    let redis = Redis::start().await?;
    let long = vec![b'x'; 900_000];
    for command in [
        set("timed", b"v").arg("EX").arg(600),
        &mut set("long", &long),
        cmd("RPUSH").arg("session:list").arg("x"),
        cmd("CONFIG").arg(&["SET", "maxmemory", "1"]),
    ] {
        redis.execute::<redis::Value>(command).await?;
    }
    let cluster = cluster(in_process(), redis.address(), ["", "", ""]).await?;
    let client = cluster.client(0);
    let timed = read(&client, "s/timed").await?;
    assert_eq!(timed.value.as_deref(), Some(&b"v"[..]));
    ensure!(
        timed.expires_in.is_some_and(|left| left <= 10 * MINUTE),
        "{timed:?}"
    );
    ensure!(read(&client, "s/long").await?.value.as_deref() == Some(&long[..]));
    assert_eq!(read(&client, "s/none").await?.state, State::Negative);
    assert_eq!(failure(&client, "s/list").await?.0, "MALFORMED");
    cluster.stop().await
}
