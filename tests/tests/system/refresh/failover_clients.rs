//! Failover mode as Redis clients, REST callers, the Rust client and the CLI see it.

use anyhow::{Context as _, ensure};
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use bytes::Bytes;
use holdfast_proto::{Token, reason, v1::Consistency};
use holdfast_tests::{
    cluster::Cluster,
    origin::{Behaviour, Origin},
    web::{Web, header},
};

use super::without_leader::{FAILOVER, ahead_of, fail_over, start};
use crate::{
    api::resp::connection::{RespConnection, RespReply},
    in_process, users,
};

/// Stores `k` and enters failover mode. Returns the token of a session that is ahead of the node.
async fn store_and_fail_over(cluster: &mut Cluster) -> anyhow::Result<Bytes> {
    let wire = cluster.wire(0)?;
    let seen = wire.set("k", "old", None).await?.token;
    wire.get("k", Consistency::Linearizable, &seen).await?;
    fail_over(cluster).await?;
    ahead_of(&seen)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redis_reads_the_overlay_but_never_modifies_from_it() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    origin.respond(Behaviour::text("41"));
    origin.respond_at("/gone", Behaviour::status(404));
    let users = users(&origin, "", ", ttl: 1h, negative_ttl: 1h");
    let setup = in_process().in_memory().resp();
    let mut cluster = setup.extra(format!("{users}\n{FAILOVER}")).start().await?;
    store_and_fail_over(&mut cluster).await?;

    let mut redis = RespConnection::open(cluster.addresses(0).resp).await?;
    let bulk = |value: &str| RespReply::Bulk(value.to_owned());
    assert_eq!(redis.call("GET user/7").await?, bulk("41"));
    assert_eq!(redis.call("EXISTS user/7").await?, RespReply::Integer(1));
    for key in ["user/7", "user/gone", "k"] {
        // For `user/gone`, this puts a negative entry into the overlay.
        redis.call(&format!("GET {key}")).await?;
        for command in [
            "INCR _",
            "APPEND _ 0",
            "GETSET _ 0",
            "GETDEL _",
            "GETEX _ EX 100",
            "PERSIST _",
            "SETNX _ 0",
            "SET _ 0 NX GET",
            "SET _ 0 XX",
        ] {
            let command = command.replace('_', key);
            let reply = redis.call(&command).await?;
            ensure!(
                matches!(&reply, RespReply::Error(error) if error.starts_with("CLUSTERDOWN")),
                "{command}: {reply:?}"
            );
        }
    }
    assert_eq!(
        redis.call("MGET k user/7 user/8 user/gone").await?,
        RespReply::Array(vec![bulk("old"), bulk("41"), bulk("41"), RespReply::Nil])
    );
    assert_eq!(origin.calls(), 3);
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rest_marks_overlay_and_stale_responses() -> anyhow::Result<()> {
    let (_origin, mut cluster) = start("", ", ttl: 1h").await?;
    let token = URL_SAFE_NO_PAD.encode(store_and_fail_over(&mut cluster).await?);
    let web = Web::new(cluster.addresses(0).client);

    // The first request fetches the value, and the second finds it in the overlay.
    for _ in 0..2 {
        let response = web.get("/v1/kv/user/7").await?;
        assert_eq!(response.body(), "call 1");
        assert_eq!(header(&response, "cache-control"), "no-store");
        assert_eq!(header(&response, "etag"), "");
    }

    let ahead = web.with("holdfast-token", &token);
    let response = ahead.get("/v1/kv/k").await?;
    assert_eq!(response.body(), "old");
    assert_eq!(header(&response, "cache-control"), "no-store");
    let replica = header(&response, "holdfast-replica");
    ensure!(replica.ends_with("; stale"), "{replica}");
    let response = ahead.get("/v1/kv/k?on_behind=error").await?;
    ensure!(response.status() == 503, "{response:?}");
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rust_client_is_served_stale_unless_it_asks_to_fail() -> anyhow::Result<()> {
    let (_origin, mut cluster) = start("", "").await?;
    let ahead = store_and_fail_over(&mut cluster).await?;
    let token = Token::decode(&ahead).ok().flatten().context("no token")?;
    let client = cluster.client(0);
    let get = || client.get("k").token(token.clone());
    let batch_get = || client.batch_get(["k"]).token(token.clone());
    let inspect = || client.inspect("k").token(token.clone());
    let scan = || client.scan().token(token.clone());

    assert!(get().await?.replica.stale);
    assert!(batch_get().await?.replica.stale);
    assert!(inspect().await?.replica.stale);
    assert!(scan().await?.replica.stale);
    // Inspect and Scan are not forwarded. They need the leader to catch up, and report its absence.
    for (error, expected) in [
        (get().fail_behind().await.err(), reason::BEHIND),
        (inspect().fail_behind().await.err(), reason::NO_LEADER),
        (scan().fail_behind().await.err(), reason::NO_LEADER),
    ] {
        let error = error.context("the read was served")?;
        ensure!(
            error.reason() == expected && error.leaderless_for().is_some(),
            "{error:?}"
        );
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cli_is_served_stale_unless_it_asks_to_fail() -> anyhow::Result<()> {
    let (_origin, mut cluster) = start("", "").await?;
    let token = URL_SAFE_NO_PAD.encode(store_and_fail_over(&mut cluster).await?);
    for (command, expected) in [
        ("get k", reason::BEHIND),
        ("inspect k", reason::NO_LEADER),
        ("scan", reason::NO_LEADER),
    ] {
        for (option, code) in [("", 0), ("--on-behind error", 4)] {
            let line = format!("{command} --session-token={token} {option}");
            let arguments: Vec<&str> = line.split_whitespace().collect();
            let output = cluster.holdfast(0, &arguments)?;
            let has_reason = String::from_utf8_lossy(&output.stderr).contains(expected);
            ensure!(
                output.status.code() == Some(code) && (code == 0 || has_reason),
                "{line}: {output:?}"
            );
        }
    }
    cluster.stop().await
}
