//! EVAL and SCRIPT: atomicity, contention, limits and grants.

use std::{
    cell::Cell,
    collections::{HashMap, HashSet},
    net::SocketAddr,
    time::Duration,
};

use anyhow::{bail, ensure};
use futures::future::try_join_all;
use holdfast_tests::cluster::{Cluster, until};

use super::{
    connection::{RespConnection, RespReply},
    node,
};
use crate::{api::security::hash, in_process};

/// Admits the first `ARGV[1]` calls, and returns the number of each. Returns 0 afterwards.
const RATE_LIMITER: &str = "local used = tonumber(redis.call('get', KEYS[1]) or 0) \
    if used >= tonumber(ARGV[1]) then return 0 end \
    redis.call('set', KEYS[1], used + 1, 'ex', 600) return used + 1";

pub(super) async fn connect(cluster: &Cluster, node: usize) -> anyhow::Result<RespConnection> {
    RespConnection::open(cluster.addresses(node).resp).await
}

pub(super) async fn eval(
    connection: &mut RespConnection,
    script: &str,
    keys: &[&str],
) -> anyhow::Result<RespReply> {
    let count = keys.len().to_string();
    let words = [&["EVAL", script, count.as_str()][..], keys].concat();
    connection.call_words(&words).await
}

fn bulk(text: &str) -> RespReply {
    RespReply::Bulk(text.to_owned())
}

#[track_caller]
pub(super) fn assert_error(reply: &RespReply, part: &str) {
    assert!(
        matches!(reply, RespReply::Error(message) if message.contains(part)),
        "expected an error with {part:?}, got {reply:?}"
    );
}

/// Calls the rate limiter from 50 connections over three nodes, and checks that it is exact.
async fn check_rate_limiter(cluster: &Cluster, calls: usize) -> anyhow::Result<()> {
    async fn client(address: SocketAddr, calls: usize, limit: String) -> anyhow::Result<Vec<i64>> {
        let mut connection = RespConnection::open(address).await?;
        let words = ["EVAL", RATE_LIMITER, "1", "limit", limit.as_str()];
        let mut numbers = Vec::new();
        for _ in 0..calls {
            match connection.call_words(&words).await? {
                RespReply::Integer(number) => numbers.push(number),
                other => bail!("the rate limiter replied {other:?}"),
            }
        }
        Ok(numbers)
    }

    let limit = 40 * calls as i64;
    let clients =
        (0..50).map(|index| client(cluster.addresses(index % 3).resp, calls, limit.to_string()));
    let mut admitted = try_join_all(clients).await?.concat();
    admitted.retain(|number| *number != 0);
    admitted.sort_unstable();
    assert_eq!(admitted, (1..=limit).collect::<Vec<_>>());
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scripted_rate_limiter_is_exact_across_nodes() -> anyhow::Result<()> {
    let cluster = in_process().in_memory().resp().start().await?;
    check_rate_limiter(&cluster, 20).await?;
    cluster.stop().await
}

#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn distant_followers_get_their_turn_on_a_hot_key() -> anyhow::Result<()> {
    let round_trip = Duration::from_millis(40);
    let setup = crate::processes().resp();
    let (_distance, cluster) = crate::linux::regions::apart(setup, round_trip).await?;
    let follower = cluster.follower().await?;
    let mut near = connect(&cluster, cluster.leader().await?).await?;
    let mut far = connect(&cluster, follower).await?;
    let increment = "return redis.call('incr', KEYS[1])";
    let busy_leader = async {
        while let RespReply::Integer(_) = eval(&mut near, increment, &["hot"]).await? {}
        anyhow::Ok(())
    };
    let patient_follower = async {
        for _ in 0..5 {
            let reply = eval(&mut far, increment, &["hot"]).await?;
            ensure!(matches!(reply, RespReply::Integer(_)), "{reply:?}");
        }
        anyhow::Ok(())
    };
    tokio::select! {
        ended = busy_leader => bail!("a script on the leader failed: {ended:?}"),
        ended = patient_follower => ended?,
    }
    check_rate_limiter(&cluster, 5).await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn script_on_a_follower_sees_the_latest_write() -> anyhow::Result<()> {
    let cluster = in_process().in_memory().resp().start().await?;
    let mut writer = connect(&cluster, cluster.leader().await?).await?;
    let mut reader = connect(&cluster, cluster.follower().await?).await?;
    for round in 0..50 {
        assert_eq!(writer.call(&format!("SET k {round}")).await?, RespReply::Ok);
        // An undeclared key takes no turn, so only the commit can reveal a stale read.
        let read = eval(&mut reader, "return redis.call('get', 'k')", &[]).await?;
        assert_eq!(read, bulk(&round.to_string()));
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn script_cache_serves_evalsha_until_flushed() -> anyhow::Result<()> {
    let cluster = node("").await?;
    let redis = &mut connect(&cluster, 0).await?;
    let sha = "e0e1f9fabfc9d4800c877a703b823ac0578ff8db";
    let evalsha = format!("EVALSHA {} 0", sha.to_uppercase());
    assert_error(&redis.call(&evalsha).await?, "NOSCRIPT");
    let loaded = redis.call_words(&["SCRIPT", "LOAD", "return 1"]).await?;
    assert_eq!(loaded, bulk(sha));
    assert_eq!(redis.call(&evalsha).await?, RespReply::Integer(1));
    assert_eq!(
        redis.call(&format!("SCRIPT EXISTS {sha} other")).await?,
        RespReply::Array(vec![RespReply::Integer(1), RespReply::Integer(0)])
    );
    assert_eq!(redis.call("SCRIPT FLUSH").await?, RespReply::Ok);
    assert_error(&redis.call(&evalsha).await?, "NOSCRIPT");
    assert_error(&eval(redis, "return 1 +", &[]).await?, "Error compiling");
    assert_error(&redis.call("EVAL return 2 k").await?, "Number of keys");
    assert_error(&redis.call("SCRIPT KILL").await?, "NOTBUSY");
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn error_keeps_earlier_writes_and_a_limit_discards_them() -> anyhow::Result<()> {
    let cluster = node("").await?;
    let redis = &mut connect(&cluster, 0).await?;
    for (key, ending, error, stored) in [
        (
            "a",
            "redis.call('incr', KEYS[1])",
            "not an integer",
            bulk("x"),
        ),
        ("b", "redis.call('lpush', 'l', 1)", "lists", bulk("x")),
        ("c", "while true do end", "wrote nothing", RespReply::Nil),
        (
            "d",
            "string.rep('x', 2^30)",
            "wrote nothing",
            RespReply::Nil,
        ),
    ] {
        let script = format!("redis.call('set', KEYS[1], 'x') {ending}");
        assert_error(&eval(redis, &script, &[key]).await?, error);
        assert_eq!(redis.call(&format!("GET {key}")).await?, stored);
    }
    let read_only = redis.call("EVAL_RO redis.call('del','a') 0").await?;
    assert_error(&read_only, "read-only scripts");
    assert_eq!(redis.call("GET a").await?, bulk("x"));
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn script_lists_and_deletes_keys_of_its_database() -> anyhow::Result<()> {
    let cluster = node("").await?;
    let redis = &mut connect(&cluster, 0).await?;
    let setup = ["SET a:1 zero", "SELECT 1", "MSET a:1 x a:2 x b x"];
    assert_eq!(redis.pipeline(&setup).await?, vec![RespReply::Ok; 3]);
    let clear = "return redis.call('del', unpack(redis.call('keys', KEYS[1])))";
    assert_eq!(eval(redis, clear, &["a:*"]).await?, RespReply::Integer(2));
    let other = "redis.call('select', 0) return redis.call('get', 'a:1')";
    assert_eq!(eval(redis, other, &[]).await?, bulk("zero"));
    assert_eq!(redis.call("EXISTS a:1 a:2 b").await?, RespReply::Integer(1));
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn script_in_multi_sees_earlier_commands_and_respects_watch() -> anyhow::Result<()> {
    let cluster = node("").await?;
    let redis = &mut connect(&cluster, 0).await?;
    let other = &mut connect(&cluster, 0).await?;
    let transaction = [
        "MULTI",
        "INCR n",
        "EVAL return(redis.call('incr',KEYS[1])) 1 n",
        "EXEC",
    ];
    assert_eq!(redis.call("WATCH guard").await?, RespReply::Ok);
    let counted = RespReply::Array(vec![RespReply::Integer(1), RespReply::Integer(2)]);
    assert_eq!(redis.pipeline(&transaction).await?.pop(), Some(counted));

    assert_eq!(redis.call("WATCH guard").await?, RespReply::Ok);
    assert_eq!(other.call("SET guard 1").await?, RespReply::Ok);
    assert_eq!(
        redis.pipeline(&transaction).await?.pop(),
        Some(RespReply::Nil)
    );
    assert_eq!(redis.call("GET n").await?, bulk("2"));
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn script_across_slots_fails_alone_and_writes_nothing() -> anyhow::Result<()> {
    let setup = in_process().in_memory().nodes(1, 1).shards(3).hash_tags();
    let cluster = setup.resp().start().await?;
    let script = "redis.call('incr', KEYS[1]) return redis.pcall('incr', KEYS[2])";
    let address = cluster.addresses(0).resp;
    let clients = (0..20).map(|index| async move {
        let redis = &mut RespConnection::open(address).await?;
        if index % 2 == 0 {
            let reply = eval(redis, script, &["{a}1", "{a}2"]).await?;
            ensure!(matches!(reply, RespReply::Integer(_)), "{reply:?}");
        } else {
            assert_error(&eval(redis, script, &["{a}1", "{b}2"]).await?, "CROSSSLOT");
        }
        anyhow::Ok(())
    });
    try_join_all(clients).await?;
    let values = connect(&cluster, 0)
        .await?
        .call("MGET {a}1 {a}2 {b}2")
        .await?;
    let expected = vec![bulk("10"), bulk("10"), RespReply::Nil];
    assert_eq!(values, RespReply::Array(expected));
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn grants_apply_to_undeclared_keys() -> anyhow::Result<()> {
    let mut setup = in_process().in_memory().nodes(1, 1).resp().extra(format!(
        "auth: {{clients: {{root: {{token_sha256: ['{}'], read: ['*'], write: ['*'], admin: true}}, \
         app: {{token_sha256: ['{}'], read: ['app:*'], write: ['app:*']}}}}}}",
        hash("root-token"),
        hash("app-token")
    ));
    setup.token = "root-token".into();
    let cluster = setup.start().await?;
    let root = &mut connect(&cluster, 0).await?;
    let app = &mut connect(&cluster, 0).await?;
    assert_error(&eval(app, "return 1", &[]).await?, "NOAUTH");
    assert_eq!(root.call("AUTH root-token").await?, RespReply::Ok);
    assert_eq!(app.call("AUTH app-token").await?, RespReply::Ok);
    assert_eq!(root.call("SET secret s").await?, RespReply::Ok);

    for call in [
        "'get', 'secret'",
        "'del', 'secret'",
        "'copy', 'secret', 'app:1'",
    ] {
        let script = format!("return redis.call({call})");
        assert_error(&eval(app, &script, &["app:1"]).await?, "NOPERM");
    }
    let allowed = "redis.pcall('del', 'secret') return redis.call('incr', KEYS[1])";
    assert_eq!(eval(app, allowed, &["app:1"]).await?, RespReply::Integer(1));
    assert_eq!(root.call("GET secret").await?, bulk("s"));
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_without_credentials_cannot_flush_scripts() -> anyhow::Result<()> {
    let mut setup = in_process().in_memory().nodes(1, 1).resp().extra(format!(
        "auth: {{clients: {{root: {{token_sha256: ['{}'], read: ['*'], write: ['*'], admin: true}}}}, \
         public: {{read: ['public/*']}}}}",
        hash("root-token")
    ));
    setup.token = "root-token".into();
    let cluster = setup.start().await?;
    let root = &mut connect(&cluster, 0).await?;
    let stranger = &mut connect(&cluster, 0).await?;
    assert_eq!(root.call("AUTH root-token").await?, RespReply::Ok);
    assert_eq!(eval(root, "return 1", &[]).await?, RespReply::Integer(1));
    let evalsha = "EVALSHA e0e1f9fabfc9d4800c877a703b823ac0578ff8db 0";

    assert_error(&stranger.call("SCRIPT FLUSH").await?, "NOAUTH");
    let queued = ["MULTI", "SCRIPT FLUSH", "EXEC"];
    let replies = format!("{:?}", stranger.pipeline(&queued).await?);
    ensure!(replies.contains("NOAUTH"), "{replies}");
    assert_eq!(root.call(evalsha).await?, RespReply::Integer(1));
    assert_eq!(root.call("SCRIPT FLUSH").await?, RespReply::Ok);
    assert_error(&root.call(evalsha).await?, "NOSCRIPT");
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn disconnected_clients_strand_no_script() -> anyhow::Result<()> {
    let cluster = node("").await?;
    let redis = &mut connect(&cluster, 0).await?;
    let command = "EVAL return(redis.call('incr',KEYS[1])) 1 n";
    let mut last = 0;
    for _ in 0..50 {
        connect(&cluster, 0).await?.send(&[command]).await?;
        let reply = redis.call(command).await?;
        let RespReply::Integer(count) = reply else {
            bail!("the script replied {reply:?}");
        };
        assert!(last < count && count <= 100, "{last}, then {count}");
        last = count;
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn plain_writes_on_every_node_do_not_starve_a_script() -> anyhow::Result<()> {
    let cluster = in_process().in_memory().resp().start().await?;
    let redis = &mut connect(&cluster, cluster.follower().await?).await?;
    let (increments, is_done) = (&Cell::new(0_usize), &Cell::new(false));
    let writers = (0..12).map(|index| {
        let address = cluster.addresses(index % 3).resp;
        async move {
            let mut writer = RespConnection::open(address).await?;
            while !is_done.get() {
                let reply = writer.call("INCR hot").await?;
                ensure!(matches!(reply, RespReply::Integer(_)), "{reply:?}");
                increments.set(increments.get() + 1);
            }
            anyhow::Ok(())
        }
    });
    // The loop leaves time for other writes between the read and the commit.
    let script = "local n = redis.call('get', KEYS[1]) for i = 1, 500000 do end \
        return redis.call('set', KEYS[1], n + 1000000)";
    let scripts = async {
        for _ in 0..5 {
            let target = increments.get() + 24;
            until("the writers go on", async || increments.get() >= target).await?;
            let reply = eval(redis, script, &["hot"]).await?;
            ensure!(reply == RespReply::Ok, "{reply:?}");
        }
        is_done.set(true);
        anyhow::Ok(())
    };
    tokio::try_join!(try_join_all(writers), scripts)?;
    let total = eval(redis, "return redis.call('get', KEYS[1])", &["hot"]).await?;
    assert_eq!(total, bulk(&(5_000_000 + increments.get()).to_string()));
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scripts_stay_exact_across_a_leader_kill() -> anyhow::Result<()> {
    /// Appends the call's name to a log, and returns its position there.
    const APPEND: &str = "local n = tonumber(redis.call('get', KEYS[1]) or 0) + 1 \
        redis.call('set', KEYS[1], n) redis.call('append', KEYS[2], ARGV[1] .. ' ') return n";

    let mut cluster = crate::processes().resp().start().await?;
    let leader = cluster.leader().await?;
    let survivors = [1, 2].map(|offset| cluster.addresses((leader + offset) % 3).resp);
    let (acknowledged, is_done) = (&Cell::new(0_usize), &Cell::new(false));
    let clients = (0..10_usize).map(|client| async move {
        let mut redis = RespConnection::open(survivors[client % 2]).await?;
        let mut calls = Vec::new();
        while !is_done.get() {
            let name = format!("{client}.{}", calls.len());
            let words = ["EVAL", APPEND, "2", "count", "log", name.as_str()];
            let reply = redis.call_words(&words).await?;
            if matches!(reply, RespReply::Integer(_)) {
                acknowledged.set(acknowledged.get() + 1);
            } else {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            calls.push((name, reply));
        }
        anyhow::Ok(calls)
    });
    let kill = async {
        until("scripts commit", async || acknowledged.get() >= 100).await?;
        cluster.kill(leader)?;
        let target = acknowledged.get() + 100;
        until("scripts resume", async || acknowledged.get() >= target).await?;
        is_done.set(true);
        anyhow::Ok(())
    };
    let (calls, ()) = tokio::try_join!(try_join_all(clients), kill)?;

    let redis = &mut RespConnection::open(survivors[0]).await?;
    let read = "return table.concat(redis.call('mget', KEYS[1], KEYS[2]), ' ')";
    let stored = eval(redis, read, &["count", "log"]).await?;
    let RespReply::Bulk(stored) = &stored else {
        bail!("the final read replied {stored:?}");
    };
    let words: Vec<&str> = stored.split_whitespace().collect();
    let log = &words[1..];
    assert_eq!(words[0], log.len().to_string());
    let distinct: HashSet<&str> = log.iter().copied().collect();
    assert_eq!(distinct.len(), log.len(), "a script was applied twice");
    let positions: HashMap<&str, i64> = log.iter().copied().zip(1..).collect();
    for (name, reply) in calls.concat() {
        let position = positions.get(name.as_str()).copied();
        match reply {
            RespReply::Integer(number) => assert_eq!(position, Some(number), "{name}"),
            // Only this code may stand for an unknown outcome.
            RespReply::Error(message) if message.starts_with("ERR ") => {}
            refusal => assert_eq!(position, None, "{name} got {refusal:?}"),
        }
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn script_kill_stops_a_script_and_discards_its_writes() -> anyhow::Result<()> {
    let cluster = node("").await?;
    let redis = &mut connect(&cluster, 0).await?;
    let other = &mut connect(&cluster, 0).await?;
    // Hashing takes few instructions, so only the time limit would end this.
    let endless = "redis.call('set', KEYS[1], 'x') local s = string.rep('x', 2^16) \
        while true do redis.sha1hex(s) end";
    let kill = until("SCRIPT KILL finds the script", async || {
        matches!(other.call("SCRIPT KILL").await, Ok(RespReply::Ok))
    });
    let (reply, ()) = tokio::try_join!(eval(redis, endless, &["k"]), kill)?;
    assert_error(&reply, "Script killed by user");
    assert_eq!(redis.call("GET k").await?, RespReply::Nil);
    let next = eval(redis, "return redis.call('incr', KEYS[1])", &["k"]).await?;
    assert_eq!(next, RespReply::Integer(1));
    cluster.stop().await
}

#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn small_node_stays_within_its_memory_limit() -> anyhow::Result<()> {
    let setup = crate::processes().nodes(1, 1).resp();
    let cluster = setup.extra("memory: {limit: 256MiB}").start().await?;
    let address = cluster.addresses(0).resp;

    let fill = "local s, t = string.rep('x', 2^16), {} for i = 1, 10000 do t[i] = s .. i end";
    let fillers = (0..4).map(|_| async move {
        let redis = &mut RespConnection::open(address).await?;
        assert_error(&eval(redis, fill, &[]).await?, "memory limit of 16 MiB");
        anyhow::Ok(())
    });
    try_join_all(fillers).await?;

    // The socket buffers cannot hold three such replies. Tabs keep the script in one argument.
    let large =
        "EVAL local\ts=('x'):rep(2^16)\tlocal\tt={}\tfor\ti=1,48\tdo\tt[i]=s\tend\treturn\tt 0";
    let mut unread = Vec::new();
    for _ in 0..30 {
        let mut redis = RespConnection::open(address).await?;
        redis.send(&[large; 3]).await?;
        unread.push(redis);
    }
    let redis = &mut RespConnection::open(address).await?;
    until("unread replies fill the buffers", async || {
        let reply = redis.call(large).await;
        matches!(reply, Ok(RespReply::Error(message)) if message.starts_with("TRYAGAIN"))
    })
    .await?;
    drop(unread);
    until("a large reply arrives", async || {
        matches!(redis.call(large).await, Ok(RespReply::Array(_)))
    })
    .await?;
    let peak = crate::linux::unread_responses::peak_bytes(&cluster)?;
    ensure!(peak < 256 << 20, "{} MiB", peak >> 20);
    cluster.stop().await
}
