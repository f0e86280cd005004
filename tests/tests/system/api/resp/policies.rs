//! The settings of policies that apply to the values that clients write, in every database.

use anyhow::ensure;
use holdfast_proto::v1::{SetRequest, delete_request::Target};
use holdfast_tests::{
    cluster::{Cluster, until},
    origin::Origin,
};
use redis::{AsyncCommands as _, aio::MultiplexedConnection};

use super::{connected, node};
use crate::users;

const MIB: usize = 1 << 20;

async fn database(cluster: &Cluster, number: u8) -> anyhow::Result<MultiplexedConnection> {
    cluster.until_level(10).await?;
    let mut connection = connected(cluster.addresses(0).resp).await?;
    run(&mut connection, &format!("SELECT {number}")).await?;
    Ok(connection)
}

async fn run(connection: &mut MultiplexedConnection, command: &str) -> anyhow::Result<()> {
    let mut words = redis::Cmd::new();
    for word in command.split(' ') {
        words.arg(word);
    }
    Ok(words.exec_async(connection).await?)
}

async fn stores(connection: &mut MultiplexedConnection, key: &str, bytes: usize) -> bool {
    let stored: redis::RedisResult<()> = connection.set(key, vec![b'v'; bytes]).await;
    stored.is_ok()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn value_limit_applies_without_an_upstream() -> anyhow::Result<()> {
    let cluster = node(
        "policy_defaults: {max_value_bytes: 1KiB}\npolicies: [{match: big/*, leases: true, max_value_bytes: 3MiB}]",
    )
    .await?;
    let mut redis = database(&cluster, 0).await?;
    ensure!(stores(&mut redis, "big/1", 2 * MIB).await);
    ensure!(!stores(&mut redis, "big/2", 3 * MIB + 1).await);
    run(&mut redis, "APPEND big/1 more").await?;
    run(&mut redis, "COPY big/1 big/2").await?;
    ensure!(run(&mut redis, "COPY big/1 other").await.is_err());
    ensure!(stores(&mut redis, "other", 1_024).await);
    ensure!(!stores(&mut redis, "other", 1_025).await);
    cluster.client(0).set("big/3", vec![0u8; 2 * MIB]).await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn storage_settings_reach_all_databases() -> anyhow::Result<()> {
    let cluster = node(
        "policies:\n- {match: big/*, max_value_bytes: 2MiB, databases: all}\n- {match: home/*, max_value_bytes: 2MiB}\n- {match: fixed/*, max_bytes: 1MiB, databases: all}\n- {match: lru/*, max_bytes: 1MiB, eviction: all, databases: all}",
    )
    .await?;
    let mut redis = database(&cluster, 1).await?;
    ensure!(stores(&mut redis, "big/1", 2 * MIB).await);
    ensure!(!stores(&mut redis, "home/1", 2 * MIB).await);

    ensure!(stores(&mut redis, "fixed/first", 1).await);
    until("the policy's entries are counted", async || {
        let labels = [r#"policy="fixed/*""#];
        let bytes = cluster.metric(0, "holdfast_policy_stored_bytes", &labels);
        bytes.await.is_ok_and(|bytes| bytes > 0.0)
    })
    .await?;
    let mut accepted = 0;
    for n in 0..20 {
        accepted += usize::from(stores(&mut redis, &format!("fixed/{n}"), 100_000).await);
    }
    ensure!((10..=13).contains(&accepted), "{accepted} were accepted");

    for n in 0..20 {
        ensure!(
            stores(&mut redis, &format!("lru/{n}"), 100_000).await,
            "{n}"
        );
    }
    let kept: Vec<String> = redis.keys("lru/*").await?;
    ensure!((1..=13).contains(&kept.len()), "{kept:?}");
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn allkeys_lru_is_reported_only_where_it_holds() -> anyhow::Result<()> {
    for (config, holds) in [
        ("policy_defaults: {eviction: all}", [true, true]),
        ("policies: [{match: '*', eviction: all}]", [true, false]),
        ("policies: [{match: a/*, eviction: all}]", [false, false]),
        (
            "policy_defaults: {eviction: all}\npolicies: [{match: a/*, eviction: never}]",
            [false, true],
        ),
        (
            "policies: [{match: '*', eviction: all, databases: all}]",
            [true, true],
        ),
    ] {
        let cluster = node(config).await?;
        for (number, holds) in (0..).zip(holds) {
            let mut redis = database(&cluster, number).await?;
            for words in [
                &["INFO", "memory"][..],
                &["CONFIG", "GET", "maxmemory-policy"][..],
            ] {
                let mut command = redis::cmd(words[0]);
                command.arg(&words[1..]);
                let reply: redis::Value = command.query_async(&mut redis).await?;
                let wanted = if holds { "allkeys-lru" } else { "noeviction" };
                let reply = format!("{reply:?}");
                ensure!(reply.contains(wanted), "{config}, {number}: {reply}");
            }
        }
        cluster.stop().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_write_keeps_the_policy_tags() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    for config in [
        users(&origin, "", ", ttl: 1h, tags: ['user:{1}']"),
        "policies: [{match: user/*, tags: ['user:{1}']}]".to_owned(),
    ] {
        let cluster = node(&config).await?;
        let (mut redis, wire) = (database(&cluster, 0).await?, cluster.wire(0)?);
        run(&mut redis, "SET source v").await?;
        for command in [
            "SET user/7 v",
            "MSETNX user/7 v",
            "INCR user/7",
            "APPEND user/7 v",
            "COPY source user/7",
            "EVAL redis.call('set',KEYS[1],'v') 1 user/7",
        ] {
            run(&mut redis, command).await?;
            ensure!(wire.inspect("user/7").await?.entry.is_some(), "{command}");
            wire.delete_of(Target::Tag("user:7".into()), None).await?;
            ensure!(wire.inspect("user/7").await?.entry.is_none(), "{command}");
        }

        let with_tags = |key: &'static str, count: usize| SetRequest {
            key: key.into(),
            tags: (0..count).map(|n| format!("own:{n}")).collect(),
            ..Default::default()
        };
        wire.send_set(with_tags("user/7", 64)).await?;
        run(&mut redis, "COPY user/7 user/8").await?;
        for (key, first) in [("user/7", "user:7"), ("user/8", "user:8")] {
            let entry = wire.inspect(key).await?.entry;
            let tags = entry.map(|entry| entry.tags).unwrap_or_default();
            ensure!(
                tags.len() == 65 && tags[0] == first && tags[1] == "own:0",
                "{tags:?}"
            );
        }
        // The policy's tag would be too long.
        run(&mut redis, &format!("SET user/{} v", "k".repeat(1_000))).await?;
        cluster.stop().await?;
    }
    Ok(())
}
