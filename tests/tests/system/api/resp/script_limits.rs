//! Scripts that reach a limit, and scripts that delete more keys than one transaction holds.

use std::cell::Cell;

use anyhow::ensure;
use holdfast_tests::cluster::Cluster;

use super::{
    connection::{RespConnection, RespReply},
    node,
    scripts::{assert_error, connect, eval},
};
use crate::{api::security::hash, in_process};

/// Deletes the keys that match `KEYS[1]` and do not end with `keep`, and counts them in `removed`.
const CLEAR: &str = "local at, removed = 0, 0 repeat \
    local page = redis.call('scan', at, 'match', KEYS[1]) at = tonumber(page[1]) \
    for _, key in ipairs(page[2]) do if not key:find('keep$') then \
    local count = redis.pcall('del', key) removed = removed + (tonumber(count) or 0) end end \
    until at == 0";
/// More deletes than one transaction holds.
const MANY: i64 = 10_000;

async fn fill(redis: &mut RespConnection, prefix: &str, count: i64) -> anyhow::Result<()> {
    let pairs: Vec<String> = (0..count).map(|at| format!("{prefix}{at} v")).collect();
    for chunk in pairs.chunks(500) {
        let reply = redis.call(&format!("MSET {}", chunk.join(" "))).await?;
        ensure!(reply == RespReply::Ok, "{reply:?}");
    }
    Ok(())
}

async fn count(redis: &mut RespConnection, pattern: &str) -> anyhow::Result<i64> {
    match redis.call(&format!("KEYS {pattern}")).await? {
        RespReply::Array(keys) => Ok(i64::try_from(keys.len())?),
        other => anyhow::bail!("KEYS replied {other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn script_at_any_limit_writes_nothing_and_cannot_catch_it() -> anyhow::Result<()> {
    let cluster = node("").await?;
    let redis = &mut connect(&cluster, 0).await?;
    let many_sets = "local t = {} for i = 1, 2000 do t[#t + 1] = 'k' .. i t[#t + 1] = 'v' end \
        for i = 1, 10 do redis.pcall('mset', unpack(t)) end";
    for (work, error) in [
        (many_sets, "16384"),
        ("redis.pcall('set', ('k'):rep(2000), 'v')", "1024"),
        ("redis.pcall('setrange', 'k', 2^21, 'v')", "maximum allowed"),
        ("redis.pcall('setrange', 'k', 2^24, 'v')", "maximum allowed"),
        (
            "redis.call('set', 'k', ('v'):rep(2000)) redis.pcall('lcs', 'k', 'k')",
            "too long",
        ),
    ] {
        for catch in ["f()", "pcall(f)", "coroutine.resume(coroutine.create(f))"] {
            let script = format!(
                "redis.call('set', 'first', 'v') local function f() {work} end {catch} return 1"
            );
            assert_error(&eval(redis, &script, &[]).await?, error);
            assert_eq!(count(redis, "*").await?, 0, "{script}");
        }
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn script_command_takes_all_that_unpack_returns() -> anyhow::Result<()> {
    let cluster = node("").await?;
    let redis = &mut connect(&cluster, 0).await?;
    fill(redis, "k", 7999).await?;
    let script = "local t = {} for i = 1, 7999 do t[i] = 'k' .. (i - 1) end \
        return redis.call('del', unpack(t))";
    assert_eq!(eval(redis, script, &[]).await?, RespReply::Integer(7999));
    assert_eq!(count(redis, "*").await?, 0);
    cluster.stop().await
}

/// Clears a group on the last node, while another client runs scripts there.
async fn check_group_flush(cluster: &Cluster, last: usize) -> anyhow::Result<()> {
    let writer = &mut connect(cluster, cluster.leader().await?).await?;
    let redis = &mut connect(cluster, last).await?;
    let other = &mut connect(cluster, last).await?;
    assert_eq!(writer.call("MSET g:keep v h v").await?, RespReply::Ok);
    fill(writer, "g:", MANY).await?;

    let (clear, is_done) = (format!("{CLEAR} return removed"), Cell::new(false));
    let flush = async {
        let reply = eval(redis, &clear, &["g:*"]).await;
        is_done.set(true);
        reply
    };
    let others = async {
        let mut calls = 0;
        while !is_done.get() {
            calls += 1;
            let reply = eval(other, "return redis.call('incr', KEYS[1])", &["n"]).await?;
            ensure!(reply == RespReply::Integer(calls), "{reply:?}");
        }
        anyhow::Ok(calls)
    };
    let (reply, calls) = tokio::try_join!(flush, others)?;
    assert_eq!(reply, RespReply::Integer(MANY));
    ensure!(calls > 1, "no other script finished during the flush");
    assert_eq!(count(redis, "g:*").await?, 1);
    assert_eq!(redis.call("EXISTS g:keep h").await?, RespReply::Integer(2));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn script_on_a_follower_clears_a_large_group() -> anyhow::Result<()> {
    let cluster = in_process().in_memory().resp().start().await?;
    check_group_flush(&cluster, cluster.follower().await?).await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn script_clears_a_group_across_shards() -> anyhow::Result<()> {
    let setup = in_process().in_memory().nodes(1, 1).shards(3);
    let cluster = setup.resp().start().await?;
    check_group_flush(&cluster, 0).await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bulk_delete_respects_limits_and_grants() -> anyhow::Result<()> {
    let mut setup = in_process().in_memory().nodes(1, 1).resp().extra(format!(
        "auth: {{clients: {{root: {{token_sha256: ['{}'], read: ['*'], write: ['*'], admin: true}}, \
         app: {{token_sha256: ['{}'], read: ['*'], write: ['app:*']}}}}}}",
        hash("root-token"),
        hash("app-token")
    ));
    setup.token = "root-token".into();
    let cluster = setup.start().await?;
    let root = &mut connect(&cluster, 0).await?;
    let app = &mut connect(&cluster, 0).await?;
    assert_eq!(root.call("AUTH root-token").await?, RespReply::Ok);
    assert_eq!(app.call("AUTH app-token").await?, RespReply::Ok);
    assert_eq!(root.call("SET secret s").await?, RespReply::Ok);
    fill(app, "app:", MANY).await?;

    for (ending, error) in [
        ("pcall(string.rep, 'x', 2^30)", "memory limit"),
        ("redis.pcall('set', 'app:done', 1)", "16384"),
    ] {
        let script = format!("{CLEAR} {ending} return removed");
        assert_error(&eval(app, &script, &["*"]).await?, error);
        assert_eq!(count(root, "*").await?, MANY + 1);
    }
    let clear = format!("{CLEAR} return removed");
    assert_eq!(eval(app, &clear, &["*"]).await?, RespReply::Integer(MANY));
    assert_eq!(count(root, "*").await?, 1);
    assert_eq!(root.call("EXISTS secret").await?, RespReply::Integer(1));
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn script_that_only_lists_keys_needs_no_quorum() -> anyhow::Result<()> {
    let mut cluster = in_process().in_memory().resp().start().await?;
    let survivor = cluster.follower().await?;
    let redis = &mut connect(&cluster, survivor).await?;
    fill(redis, "g:", 3).await?;
    let list = "return #redis.call('keys', 'g:*')";
    assert_eq!(eval(redis, list, &[]).await?, RespReply::Integer(3));
    for node in (0..3).filter(|&node| node != survivor) {
        cluster.stop_node(node).await?;
    }
    assert_eq!(eval(redis, list, &[]).await?, RespReply::Integer(3));
    let reply = eval(redis, &format!("{CLEAR} return removed"), &["g:*"]).await?;
    ensure!(matches!(reply, RespReply::Error(_)), "{reply:?}");
    assert_eq!(eval(redis, list, &[]).await?, RespReply::Integer(3));
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rate_limited_flush_deletes_all_or_nothing() -> anyhow::Result<()> {
    let mut setup = in_process().in_memory().nodes(1, 1).resp().extra(format!(
        "auth: {{clients: {{root: {{token_sha256: ['{}'], read: ['*'], write: ['*'], admin: true}}, \
         spent: {{token_sha256: ['{}'], read: ['*'], write: ['*'], rate: 1/h, burst: 5}}, \
         paced: {{token_sha256: ['{}'], read: ['*'], write: ['*'], rate: 10/s, burst: 5}}}}}}",
        hash("root-token"),
        hash("spent-token"),
        hash("paced-token")
    ));
    setup.token = "root-token".into();
    let cluster = setup.start().await?;
    let root = &mut connect(&cluster, 0).await?;
    let app = &mut connect(&cluster, 0).await?;
    assert_eq!(root.call("AUTH root-token").await?, RespReply::Ok);
    fill(root, "g:", 1000).await?;
    let clear = format!("{CLEAR} return removed");

    assert_eq!(app.call("AUTH spent-token").await?, RespReply::Ok);
    assert_error(&eval(app, &clear, &["g:*"]).await?, "rate limit");
    assert_eq!(count(root, "*").await?, 1000);
    assert_eq!(app.call("AUTH paced-token").await?, RespReply::Ok);
    assert_eq!(eval(app, &clear, &["g:*"]).await?, RespReply::Integer(1000));
    assert_eq!(count(root, "*").await?, 0);
    cluster.stop().await
}
