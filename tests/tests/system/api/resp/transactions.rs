//! MULTI, EXEC, DISCARD and WATCH.

use std::time::Duration;

use anyhow::ensure;
use holdfast_tests::cluster::Cluster;

use super::{
    commands::{expect, render},
    connection::{RespConnection, RespReply},
    node,
};
use crate::{api::security::hash, in_process};

const ABORTED: &str = "EXECABORT Transaction discarded because of previous errors.";

async fn connect(cluster: &Cluster, node: usize) -> anyhow::Result<RespConnection> {
    RespConnection::open(cluster.addresses(node).resp).await
}

/// Sends the commands between MULTI and EXEC, and returns the reply of EXEC.
async fn exec(connection: &mut RespConnection, commands: &[&str]) -> anyhow::Result<String> {
    let commands = [&["MULTI"][..], commands, &["EXEC"][..]].concat();
    let replies = connection.pipeline(&commands).await?;
    Ok(replies.last().map(render).unwrap_or_default())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn discarded_transaction_changes_nothing() -> anyhow::Result<()> {
    let cluster = node("").await?;
    let mut connection = connect(&cluster, 0).await?;
    expect(&mut connection, &[("SET credit 100", "OK")]).await?;
    for ending in [
        &[("DISCARD", "OK")][..],
        &[("RESET", "RESET")],
        &[("EXEC now", "EXECABORT *")],
        &[
            ("GET", "ERR wrong number*"),
            ("PING", "QUEUED"),
            ("EXEC", ABORTED),
        ],
        &[
            ("LPUSH l 1", "UNSUPPORTED unknown command*"),
            ("EXEC", ABORTED),
        ],
        &[("FLUSHDB", "ERR FLUSHDB*"), ("EXEC", ABORTED)],
        &[("KEYS *", "ERR KEYS*"), ("EXEC", ABORTED)],
    ] {
        let begin = [
            ("MULTI", "OK"),
            ("DECRBY credit 10", "QUEUED"),
            ("SELECT 1", "QUEUED"),
        ];
        let check = [("EXEC", "ERR EXEC without MULTI"), ("GET credit", "100")];
        expect(&mut connection, &[&begin[..], ending, &check[..]].concat()).await?;
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exec_runs_commands_without_keys() -> anyhow::Result<()> {
    let cluster = node("").await?;
    let mut connection = connect(&cluster, 0).await?;
    for (commands, expected) in [
        (&[][..], "[]"),
        (&["PING", "MULTI", "WATCH a", "UNWATCH"], "[PONG OK]"),
        (
            &["SET a 0", "SELECT 1", "ECHO hi", "SET a 1"],
            "[OK OK hi OK]",
        ),
        (&["GET a", "KEYS *"], "[1 [a]]"),
        (&["FLUSHDB"], "[OK]"),
        (&["GET a", "SELECT 0", "GET a"], "[nil OK 0]"),
    ] {
        assert_eq!(exec(&mut connection, commands).await?, expected);
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn oversized_transaction_is_refused_as_a_whole() -> anyhow::Result<()> {
    let cluster = node("").await?;
    let mut connection = connect(&cluster, 0).await?;
    let large = format!("SET large {}", "v".repeat(1 << 20));
    for commands in [vec!["INCR n"; 16_385], vec![large.as_str(); 9]] {
        assert_eq!(exec(&mut connection, &commands).await?, ABORTED);
    }
    expect(
        &mut connection,
        &[("EXISTS n large", "0"), (large.as_str(), "OK")],
    )
    .await?;
    for first in ["GET n", "INCR n"] {
        let commands = [&[first][..], &["GET large"; 9][..]].concat();
        let reply = exec(&mut connection, &commands).await?;
        ensure!(reply.starts_with("ERR "), "{reply:.100}");
    }
    let reply = exec(&mut connection, &["INCR n"; 2_000]).await?;
    ensure!(reply.ends_with(" 1999 2000]"), "{reply:.100}");
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unread_replies_count_against_the_response_buffers() -> anyhow::Result<()> {
    const VALUE_BYTES: u32 = 1 << 20;
    // Far more than the sockets can hold.
    const ROUNDS: usize = 6;
    let cluster = node("").await?;
    let mut connection = connect(&cluster, 0).await?;
    let set = format!("SET large {}", "v".repeat(VALUE_BYTES as usize));
    expect(&mut connection, &[(set.as_str(), "OK")]).await?;
    let used = async || {
        let name = "holdfast_memory_budget_used_bytes";
        cluster.metric(0, name, &["\"responses\""]).await
    };
    let transaction = [&["MULTI", "INCR n"][..], &["GET large"; 7], &["EXEC"]].concat();
    for commands in [transaction, vec!["GETEX large EX 600"; 7]] {
        let commands = commands.repeat(ROUNDS);
        connection.send(&commands).await?;
        let is_held = async || used().await.is_ok_and(|n| n > f64::from(VALUE_BYTES));
        cluster.until("the replies are counted", is_held).await?;
        for reply in connection.receive(commands.len()).await? {
            ensure!(!matches!(reply, RespReply::Error(_)), "{reply:?}");
        }
        let is_free = async || used().await.is_ok_and(|n| n < 1.0);
        cluster.until("the buffers are free", is_free).await?;
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_detects_every_kind_of_change() -> anyhow::Result<()> {
    let cluster = node("").await?;
    let (mut watcher, mut other) = (connect(&cluster, 0).await?, connect(&cluster, 0).await?);
    for (setup, changes, aborts) in [
        ("SET k 1", &["SET other 1", "GET k"][..], false),
        ("SET k 1", &["SET k 1"], true),
        ("SET k 1", &["EXPIRE k 600"], true),
        ("SET k 1", &["DEL k"], true),
        ("SET k 1", &["FLUSHDB"], true),
        ("DEL k", &["SET k 1", "DEL k"], true),
        ("DEL k", &["GET k"], false),
    ] {
        let replies = watcher.pipeline(&[setup, "WATCH k"]).await?;
        assert_eq!(replies[1], RespReply::Ok);
        other.pipeline(changes).await?;
        let reply = exec(&mut watcher, &["SET done 1"]).await?;
        assert_eq!(reply, if aborts { "nil" } else { "[OK]" }, "{changes:?}");
    }

    expect(&mut watcher, &[("SET k 1 EX 60", "OK"), ("WATCH k", "OK")]).await?;
    cluster.advance(Duration::from_secs(61)).await?;
    assert_eq!(exec(&mut watcher, &["SET k 2"]).await?, "nil");

    expect(
        &mut watcher,
        &[("WATCH k", "OK"), ("SET k 3", "OK"), ("UNWATCH", "OK")],
    )
    .await?;
    assert_eq!(exec(&mut watcher, &["INCR k"]).await?, "[4]");
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_never_see_half_a_transaction() -> anyhow::Result<()> {
    const WRITES: usize = 200;
    let cluster = in_process().in_memory().resp().start().await?;
    let mut writer = connect(&cluster, cluster.leader_of(&[0, 1, 2]).await?).await?;
    let mut reader = connect(&cluster, cluster.follower().await?).await?;
    let write = async {
        for n in 1..=WRITES {
            if n % 2 == 0 {
                writer.call(&format!("MSET a {n} b {n}")).await?;
            } else {
                let reply = exec(&mut writer, &["INCR a", "INCR b"]).await?;
                assert_eq!(reply, format!("[{n} {n}]"));
            }
        }
        anyhow::Ok(())
    };
    let read = async {
        let (mut latest, mut changes) = (String::new(), 0);
        while latest != format!("[{WRITES} {WRITES}]") {
            let mget = render(&reader.call("MGET a b").await?);
            for pair in [mget, exec(&mut reader, &["GET a", "GET b"]).await?] {
                let values = pair.trim_matches(['[', ']']).split_once(' ');
                ensure!(values.is_some_and(|(a, b)| a == b), "read {pair}");
                changes += usize::from(pair != latest);
                latest = pair;
            }
        }
        ensure!(changes >= 5, "the reader saw only {changes} states");
        anyhow::Ok(())
    };
    let both = async { tokio::try_join!(write, read) };
    tokio::time::timeout(Duration::from_secs(60), both).await??;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn read_only_exec_needs_no_quorum() -> anyhow::Result<()> {
    let mut cluster = in_process().in_memory().resp().start().await?;
    let survivor = cluster.follower().await?;
    let mut connection = connect(&cluster, survivor).await?;
    expect(
        &mut connection,
        &[("MSET a 1 b 2", "OK"), ("MGET a b", "[1 2]")],
    )
    .await?;
    for node in (0..3).filter(|&node| node != survivor) {
        cluster.stop_node(node).await?;
    }
    let reply = exec(&mut connection, &["GET a", "TTL b", "EXISTS a b c"]).await?;
    assert_eq!(reply, "[1 -1 2]");
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transaction_stays_within_one_slot() -> anyhow::Result<()> {
    let setup = in_process().in_memory().nodes(1, 1).shards(3).hash_tags();
    let cluster = setup.resp().start().await?;
    let mut connection = connect(&cluster, 0).await?;
    let reply = exec(&mut connection, &["INCR {u}a", "INCR {u}b"]).await?;
    assert_eq!(reply, "[1 1]");
    let reply = exec(&mut connection, &["INCR {u}a", "INCR {v}a"]).await?;
    ensure!(reply.starts_with("CROSSSLOT "), "{reply}");
    let transcript = [
        ("RENAME {u}a {v}a", "CROSSSLOT *"),
        ("MGET {u}a {v}a", "[1 nil]"),
        ("MOVE {u}b 1", "1"),
        ("MSET {u}a 2 {v}a 3", "OK"),
        ("DEL {u}a {u}b {v}a", "2"),
    ];
    expect(&mut connection, &transcript).await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn grants_apply_to_every_key_of_a_command() -> anyhow::Result<()> {
    let [app, ops] = ["app-token", "ops-token"].map(hash);
    let mut setup = in_process().in_memory().nodes(1, 1).resp().extra(format!(
        "auth:\n  clients:\n    app: {{token_sha256: ['{app}'], read: ['app:*'], write: ['app:*', 'drop:*']}}\n    ops: {{token_sha256: ['{ops}'], read: ['*'], write: ['*'], admin: true}}\n"
    ));
    setup.token = "ops-token".into();
    let cluster = setup.start().await?;
    let transcript = [
        ("MULTI", "NOAUTH *"),
        ("WATCH app:a", "NOAUTH *"),
        ("AUTH ops-token", "OK"),
        ("MSET secret 1 drop:a 1", "OK"),
        ("AUTH app-token", "OK"),
        ("WATCH secret", "NOPERM *"),
        ("COPY secret app:a", "NOPERM *"),
        ("RENAME drop:a app:a", "NOPERM *"),
        ("GETSET drop:a 2", "NOPERM *"),
        ("LCS app:a secret", "NOPERM *"),
        ("EXISTS app:a secret", "NOPERM *"),
        ("MULTI", "OK"),
        ("SET app:a 1", "QUEUED"),
        ("GET secret", "NOPERM *"),
        ("EXEC", ABORTED),
        ("MULTI", "OK"),
        ("INCR app:a", "QUEUED"),
        ("SET drop:a 2", "QUEUED"),
        ("EXEC", "[1 OK]"),
    ];
    expect(&mut connect(&cluster, 0).await?, &transcript).await?;
    cluster.stop().await
}
