//! The settings of policies that apply to the values that clients write, in every database.

use std::fmt::Write as _;

use anyhow::{Context as _, ensure};
use holdfast_proto::v1::{SetRequest, delete_request::Target};
use holdfast_tests::{
    cluster::{Cluster, until},
    origin::Origin,
};
use redis::{AsyncCommands as _, aio::MultiplexedConnection};

use super::{connected, node};
use crate::{processes, users};

const MIB: usize = 1 << 20;

async fn database(cluster: &Cluster, number: u8) -> anyhow::Result<MultiplexedConnection> {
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

/// Starts a node on which each setting that needs no upstream has a policy with this `source`.
async fn with_storage_policies(origin: &Origin, source: &str) -> anyhow::Result<Cluster> {
    let url = origin.url("/{1}");
    let mut config = format!(
        "logging: {{requests: on}}\nupstreams: {{api: {{http: {{url: '{url}'}}}}}}\npolicies:"
    );
    for settings in [
        "match: big/*, max_value_bytes: 2MiB, databases: all",
        "match: home/*, max_value_bytes: 2MiB",
        "match: fixed/*, max_bytes: 1MiB, eviction: never, databases: all",
        "match: lru/*, max_bytes: 1MiB, eviction: all, databases: all",
        "match: tagged/*, tags: [group]",
        "match: hidden/*, eviction: never, redact_keys: true",
    ] {
        write!(config, "\n- {{{settings}{source}}}")?;
    }
    let setup = processes().in_memory().nodes(1, 1).extra(config).resp();
    setup.start().await
}

async fn check_quotas(cluster: &Cluster, redis: &mut MultiplexedConnection) -> anyhow::Result<()> {
    ensure!(stores(redis, "fixed/first", 1).await);
    until("the policy's entries are counted", async || {
        let labels = [r#"policy="fixed/*""#];
        let bytes = cluster.metric(0, "holdfast_policy_stored_bytes", &labels);
        bytes.await.is_ok_and(|bytes| bytes > 0.0)
    })
    .await?;
    let mut accepted = 0;
    for n in 0..20 {
        accepted += usize::from(stores(redis, &format!("fixed/{n}"), 100_000).await);
    }
    ensure!((10..=13).contains(&accepted), "{accepted} were accepted");

    for n in 0..20 {
        ensure!(stores(redis, &format!("lru/{n}"), 100_000).await, "{n}");
    }
    let kept: Vec<String> = redis.keys("lru/*").await?;
    ensure!((1..=13).contains(&kept.len()), "{kept:?}");
    Ok(())
}

async fn check_storage_settings(source: &str, number: u8) -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    let cluster = with_storage_policies(&origin, source).await?;
    let (mut redis, wire) = (database(&cluster, number).await?, cluster.wire(0)?);
    ensure!(stores(&mut redis, "big/1", 2 * MIB).await);
    ensure!(!stores(&mut redis, "big/2", 2 * MIB + 1).await);
    ensure!(stores(&mut redis, "home/1", 2 * MIB).await == (number == 0));
    check_quotas(&cluster, &mut redis).await?;

    wire.set("hidden/secret", "v", None).await?;
    wire.set("tagged/public", "v", None).await?;
    let entry = wire.inspect("tagged/public").await?.entry;
    ensure!(entry.is_some_and(|entry| entry.tags == ["group"]));
    cluster.run_background_tasks().await?;
    ensure!(cluster.log_of(0).contains("tagged/public"));
    ensure!(!cluster.log_of(0).contains("hidden/secret"));
    cluster.stop().await
}

/// The other settings need an upstream or leases, and the configuration refuses them without one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn storage_settings_apply_with_any_source_in_any_database() -> anyhow::Result<()> {
    for source in ["", ", leases: true", ", upstream: api"] {
        for number in [0, 1] {
            let checked = check_storage_settings(source, number).await;
            checked.with_context(|| format!("database {number}{source}"))?;
        }
    }
    Ok(())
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
