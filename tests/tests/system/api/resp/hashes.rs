//! Hashes: what the differential test cannot compare with Redis.

use anyhow::{Context as _, ensure};
use futures::future::try_join_all;
use holdfast_client::Error;
use holdfast_tests::cluster::Cluster;

use super::{commands::expect, connection::RespConnection, node};
use crate::{cli::commands::User, in_process};

const CONTENT_TYPE: &str = "application/vnd.holdfast.hash";
const WRONG_TYPE: &str = "WRONGTYPE *";

async fn start() -> anyhow::Result<(Cluster, RespConnection)> {
    let cluster = node("").await?;
    let connection = RespConnection::open(cluster.addresses(0).resp).await?;
    Ok((cluster, connection))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn strings_and_hashes_are_never_confused() -> anyhow::Result<()> {
    let (cluster, mut connection) = start().await?;
    let redis = &mut connection;
    let transcript = [
        ("HSET h a 1", "1"),
        ("SET s 1:a,1:1,", "OK"),
        ("HGET s a", WRONG_TYPE),
        ("HSET s a 2", WRONG_TYPE),
        ("GET h", WRONG_TYPE),
        ("GETDEL h", WRONG_TYPE),
        ("GETSET h x", WRONG_TYPE),
        ("GETEX h EX 100", WRONG_TYPE),
        ("APPEND h 1:b,1:2,", WRONG_TYPE),
        ("MGET h s", "[nil 1:a,1:1,]"),
        ("EXISTS h s", "2"),
        ("TTL h", "-1"),
        ("HGETALL h", "[a 1]"),
        ("HRANDFIELD h -2", "[a a]"),
        ("OBJECT ENCODING h", "listpack"),
        ("SCAN 0 TYPE hash", "[0 [h]]"),
        ("SCAN 0 TYPE string", "[0 [s]]"),
        ("HDEL h a", "1"),
        ("TYPE h", "none"),
    ];
    expect(redis, &transcript).await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hash_writes_on_every_node_are_atomic() -> anyhow::Result<()> {
    let cluster = in_process().in_memory().resp().start().await?;
    let writers = (0..3).map(|node| {
        let address = cluster.addresses(node).resp;
        async move {
            let mut redis = RespConnection::open(address).await?;
            for round in 0..10 {
                let create = format!("HSET h {node}.{round} x");
                expect(&mut redis, &[(create.as_str(), "1")]).await?;
                redis.call("HINCRBY h count 1").await?;
            }
            anyhow::Ok(())
        }
    });
    try_join_all(writers).await?;
    let redis = &mut RespConnection::open(cluster.addresses(0).resp).await?;
    expect(redis, &[("HINCRBY h count 0", "30"), ("HLEN h", "31")]).await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hash_stays_within_the_value_limit() -> anyhow::Result<()> {
    let (cluster, mut connection) = start().await?;
    let redis = &mut connection;
    let half = "x".repeat(600_000);
    let (first, second) = (format!("HSET h a {half}"), format!("HSET h b 1 c {half}"));
    let transcript = [
        (first.as_str(), "1"),
        (second.as_str(), "ERR the hash would exceed*"),
        ("HKEYS h", "[a]"),
        ("HMGET h a a a", "ERR the reply would exceed*"),
    ];
    expect(redis, &transcript).await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn limits_on_hashes_in_a_transaction_spare_strings() -> anyhow::Result<()> {
    let (cluster, mut connection) = start().await?;
    let redis = &mut connection;
    // Three of these have more than eight words for each operation that a transaction may have.
    let pairs = " k v".repeat(25_000);
    let (mset, hset) = (format!("MSET{pairs}"), format!("HSET h{pairs}"));
    let (strings, fields) = ((mset.as_str(), "QUEUED"), (hset.as_str(), "QUEUED"));
    let multi = ("MULTI", "OK");
    expect(
        redis,
        &[multi, strings, strings, strings, ("EXEC", "[OK OK OK]")],
    )
    .await?;
    expect(redis, &[multi, fields, fields]).await?;
    redis.call(&hset).await?;
    expect(redis, &[("EXEC", "EXECABORT*")]).await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn other_protocols_see_a_hash_as_netstrings() -> anyhow::Result<()> {
    let (cluster, mut connection) = start().await?;
    let redis = &mut connection;
    expect(redis, &[("HSET h user Ada visits 7", "2")]).await?;
    let client = cluster.client(0);
    let found = client.get("h").await?;
    assert_eq!(found.value_str(), Some("4:user,3:Ada,6:visits,1:7,"));
    let malformed = client.set("h", "1:a,").content_type(CONTENT_TYPE).await;
    ensure!(matches!(malformed, Err(Error::InvalidArgument { .. })));
    client
        .set("g", "1:a,1:b,")
        .content_type(CONTENT_TYPE)
        .await?;
    expect(redis, &[("HSET g c d", "1"), ("HGETALL g", "[a b c d]")]).await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn export_and_import_keep_a_hash_and_its_expiry() -> anyhow::Result<()> {
    let (cluster, mut connection) = start().await?;
    let redis = &mut connection;
    expect(
        redis,
        &[("HSET h a 1", "1"), ("EXPIREAT h 4102444800", "1")],
    )
    .await?;
    let (user, file) = (User::of(&cluster, 0), cluster.dir().join("export.jsonl"));
    let file = file.to_str().context("the path is not UTF-8")?;
    let exported = user.types(&format!("export jsonl {file}")).await?;
    assert_eq!(exported.code, Some(0));
    expect(redis, &[("DEL h", "1")]).await?;
    let imported = user.types(&format!("import jsonl {file}")).await?;
    assert_eq!(imported.code, Some(0));
    let transcript = [
        ("HSET h b 2", "1"),
        ("HGETALL h", "[a 1 b 2]"),
        ("EXPIRETIME h", "4102444800"),
    ];
    expect(redis, &transcript).await?;
    cluster.stop().await
}
