//! Tags that come from a column of the result.

use std::fs;

use futures::future::join_all;
use holdfast_client::{Client, State};
use holdfast_proto::v1::FailureClass;
use holdfast_raft::Clock;
use holdfast_tests::{cluster::until, servers::PgBouncer};
use holdfast_upstream::{FetchFailed, cause};

use super::{
    Database, ask, class,
    gaps::{until_listening, until_value},
    pooled::pooled,
    text,
};
use crate::in_process;

const TABLE: &str = "CREATE TABLE users AS SELECT id, 'old' AS name, ARRAY['row:' || id] AS tags FROM generate_series(0, 7) AS id";
const QUERY: &str = "query: \"SELECT name, tags FROM users WHERE id = $1\", result: value, \
    tags_column: tags, listen_tags: changed";
/// Takes its snapshot, then waits for the lock.
const LOCKED: &str = "FROM users, pg_advisory_xact_lock_shared(1)";
const POLICY: &str = ", ttl: 1h, negative_ttl: 1h, hard_timeout: 1min";
const PATIENT: &str = ", connect_timeout: 30s, fetch_timeout: 1min";
const MANY_TAGS: &str = "ARRAY(SELECT 'row:' || generate_series(100, 299))";

async fn tags_of(client: &Client, id: usize) -> anyhow::Result<Vec<String>> {
    let entry = client.inspect(format!("user/{id}")).await?.entry;
    Ok(entry.map(|entry| entry.tags).unwrap_or_default())
}

async fn until_blocked(database: &Database, queries: usize) -> anyhow::Result<()> {
    until("the fetches wait for the lock", async || {
        let blocked = database
            .server
            .execute("SELECT 1 FROM pg_locks WHERE NOT granted");
        blocked.await.is_ok_and(|count| count == queries)
    })
    .await
}

/// Runs `change`, and waits until a later notification has reached markers in all shards.
async fn change_and_settle(
    database: &Database,
    client: &Client,
    change: &str,
) -> anyhow::Result<()> {
    let markers: Vec<String> = (0..32).map(|n| format!("marker/{n}")).collect();
    for marker in &markers {
        client.set(marker.clone(), "").tag("marker").await?;
    }
    database.server.execute(change).await?;
    database.server.execute("NOTIFY changed, 'marker'").await?;
    for marker in &markers {
        until("the notifications are applied", async || {
            let found = client.get(marker.clone()).await;
            found.is_ok_and(|found| found.answer.state != State::Fresh)
        })
        .await?;
    }
    Ok(())
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn every_result_has_the_tags_of_its_own_rows() -> anyhow::Result<()> {
    let database = Database::with(
        r#"CREATE DOMAIN labels AS text[];
         CREATE TABLE users (id int, name text, list labels, one varchar);
         INSERT INTO users VALUES (1, 'a', '{x,NULL,"q\"{,} é",x}', 'x'), (2, 'b', NULL, NULL),
            (3, 'c', '{y,z}', 'y'), (3, 'd', '{}', NULL), (3, 'e', '{z,NULL,"NULL"}', 'y')"#,
    )
    .await?;
    let pooler = PgBouncer::start(&database.server, "transaction", 2).await?;
    let lists: [&[&str]; 3] = [&["q\"{,} é", "x"], &[], &["NULL", "y", "z"]];
    let texts: [&[&str]; 3] = [&["x"], &[], &["y"]];
    for (key, filter, batch) in [
        ("", "$1", ""),
        ("", "$1", ", batch_size: 1"),
        ("id AS key, ", "ANY($1)", ", batch_size: 1"),
        ("id AS key, ", "ANY($1)", ", batch_size: 4"),
    ] {
        for result in ["rows", "row", "value"] {
            let source = |column: &str, setting: &str| {
                let postgres = format!(
                    "query: 'SELECT {key}{column}name FROM users WHERE id = {filter} ORDER BY name DESC', result: {result}{setting}"
                );
                let yaml = pooled(&database, &pooler, &postgres, &format!("{PATIENT}{batch}"));
                database.source_by(&Clock::system(), &yaml)
            };
            let plain = source("", "")?;
            for (column, expected) in [("list", lists), ("one", texts)] {
                let case = format!("{column}, {result}, {filter}{batch}");
                let tagged = source(&format!("{column} AS \"Tags\", "), ", tags_column: Tags")?;
                // The first key of a session is also used to describe the query.
                assert_eq!(class(&tagged, "one").await, FailureClass::Refused, "{case}");
                let ids = ["1", "2", "3", "4"];
                let results = join_all(ids.map(|id| ask(&tagged, id.as_bytes(), None))).await;
                for (place, fetched) in results.into_iter().enumerate() {
                    let untagged = ask(&plain, ids[place].as_bytes(), None).await;
                    let content = fetched.clone().map(|fetched| fetched.content);
                    assert_eq!(content, untagged.map(|fetched| fetched.content), "{case}");
                    if let Ok(mut fetched) = fetched {
                        fetched.said.tags.sort();
                        let expected = expected.get(place).copied().unwrap_or_default();
                        assert_eq!(fetched.said.tags, expected, "{case}");
                    }
                }
            }
        }
    }
    Ok(())
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn unusable_tags_column_is_explained() -> anyhow::Result<()> {
    let database = Database::with(TABLE).await?;
    for (columns, why) in [
        ("name", "named `tags`, but the query returns 0"),
        ("name, tags, tags", "but the query returns 2"),
        ("name, id AS tags", "has the type integer; cast"),
        ("name, ARRAY[id] AS tags", "has the type integer[]; cast"),
        ("tags", "one column besides `tags_column`"),
    ] {
        for (key, filter, batch) in [
            ("", "$1", ""),
            ("id AS key, ", "ANY($1)", ", batch_size: 1"),
        ] {
            let postgres = format!(
                "query: 'SELECT {key}{columns} FROM users WHERE id = {filter}', result: value, tags_column: tags"
            );
            let source = database.source(&postgres, batch)?;
            // The error does not depend on a row.
            let (result, causes) = cause::capture(text(&source, "99")).await;
            let failed = FetchFailed::from(FailureClass::Malformed);
            assert_eq!(result, Err(failed), "{postgres}");
            assert!(causes.of(&failed).contains(why), "{causes:?}");
        }
    }
    let large = format!("query: \"SELECT 1, {MANY_TAGS} AS tags\", tags_column: tags");
    for limit in [", max_body_bytes: 100B", ", max_body_bytes: 1000B"] {
        let source = database.source(&large, limit)?;
        assert_eq!(class(&source, "").await, FailureClass::TooLarge);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs postgres"]
async fn tags_follow_an_unchanged_or_null_value() -> anyhow::Result<()> {
    let database = Database::with(TABLE).await?;
    let cluster = database.cluster(QUERY, "", POLICY).await?;
    until_listening(&database, 1).await?;
    let client = cluster.client(0);
    until_value(&client, 1, Some("old")).await?;
    assert_eq!(tags_of(&client, 1).await?, ["row:1"]);
    for (set, notified, value, tag) in [
        ("tags = '{a}'", "row:1", Some("old"), "a"),
        ("name = NULL, tags = '{b}'", "a", None, "b"),
        ("name = 'new'", "b", Some("new"), "b"),
    ] {
        let change = format!("UPDATE users SET {set}; NOTIFY changed, '{notified}'");
        change_and_settle(&database, &client, &change).await?;
        until_value(&client, 1, value).await?;
        assert_eq!(tags_of(&client, 1).await?, [tag], "{set}");
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs postgres"]
async fn overflow_tags_replace_tags_that_do_not_fit() -> anyhow::Result<()> {
    let database = Database::with(&format!(
        "{TABLE}; UPDATE users SET tags = ({MANY_TAGS})[1:62 + id] WHERE id IN (1, 2);
         UPDATE users SET tags = {MANY_TAGS} WHERE id = 3;
         UPDATE users SET tags = ARRAY['short', repeat('é', 129)] WHERE id = 4"
    ))
    .await?;
    let postgres = format!("{QUERY}, overflow_tags: [any]");
    let policy = format!("{POLICY}, tags: [users]");
    let cluster = database.cluster(&postgres, "", &policy).await?;
    until_listening(&database, 1).await?;
    let client = cluster.client(0);
    until_value(&client, 1, Some("old")).await?;
    assert_eq!(tags_of(&client, 1).await?.len(), 64);
    for id in 2..=4 {
        until_value(&client, id, Some("old")).await?;
        assert_eq!(tags_of(&client, id).await?, ["users", "any"]);
    }
    let change = "UPDATE users SET name = 'new'; NOTIFY changed, 'any'";
    database.server.execute(change).await?;
    for id in 2..=4 {
        until_value(&client, id, Some("new")).await?;
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs postgres"]
async fn result_whose_tags_do_not_fit_is_served_unstored() -> anyhow::Result<()> {
    let database = Database::with(TABLE).await?;
    let postgres = QUERY.replace("FROM users", LOCKED);
    let policy = format!("{POLICY}, origin: ignore");
    let cluster = database.cluster(&postgres, PATIENT, &policy).await?;
    until_listening(&database, 1).await?;
    let client = cluster.client(0);
    until_value(&client, 1, Some("old")).await?;
    let grow =
        format!("UPDATE users SET name = 'large', tags = {MANY_TAGS}; NOTIFY changed, 'row:1'");
    database.server.execute(&grow).await?;
    until("the stored value is withdrawn", async || {
        let found = client.get("user/1").await;
        found.is_ok_and(|found| !found.answer.stored && found.answer.value == Some("large".into()))
    })
    .await?;

    // A reader that arrives after an invalidation does not get the result of an earlier query.
    let lock = database.server.connect().await?;
    lock.batch_execute("SELECT pg_advisory_lock(1)").await?;
    client.refresh("user/2").await?;
    until_blocked(&database, 1).await?;
    let change = "UPDATE users SET name = 'new'; NOTIFY changed, 'row:299'";
    change_and_settle(&database, &client, change).await?;
    let (late, unlocked) = tokio::join!(
        async { client.get("user/2").await },
        lock.batch_execute("SELECT pg_sleep(0.5), pg_advisory_unlock(1)")
    );
    unlocked?;
    assert_eq!(late?.answer.value, Some("new".into()));

    let server = &database.server;
    server.execute("UPDATE users SET tags = '{a}'").await?;
    until_value(&client, 1, Some("new")).await?;

    let null = format!("UPDATE users SET name = NULL, tags = {MANY_TAGS}; NOTIFY changed, 'a'");
    server.execute(&null).await?;
    until("the value is gone", async || {
        let found = client.get("user/1").await;
        found.is_ok_and(|found| found.answer.value.is_none())
    })
    .await?;
    assert_eq!(client.get("user/1").await?.answer.state, State::Negative);
    server.execute("UPDATE users SET name = 'back'").await?;
    assert_eq!(
        client.get("user/1").await?.answer.value,
        Some("back".into())
    );
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs postgres"]
async fn tag_notified_during_the_first_fetch_counts_in_every_shard() -> anyhow::Result<()> {
    let database = Database::with(TABLE).await?;
    // It never gets the change, so no query may go to it.
    let mut standby = Database::with(TABLE).await?;
    standby.server.execute("CHECKPOINT").await?;
    standby.server.kill();
    fs::write(standby.server.data_dir().join("standby.signal"), "")?;
    standby.server.resume().await?;
    let primary = database.server.address().to_string();
    let query = QUERY.replace("FROM users", LOCKED);
    let postgres = format!("{query}, listen_url: \"postgres://holdfast@{primary}/postgres\"");
    let yaml = database
        .users(
            &postgres,
            &format!("{PATIENT}, max_concurrent: 256"),
            POLICY,
        )
        .replacen(&primary, &standby.server.address().to_string(), 1);
    let cluster = in_process()
        .nodes(1, 1)
        .shards(3)
        .extra(yaml)
        .start()
        .await?;
    until_listening(&database, 1).await?;
    let client = cluster.client(0);
    // The recovery that follows a subscription would fence the fetches too.
    change_and_settle(&database, &client, "SELECT").await?;

    let lock = database.server.connect().await?;
    lock.batch_execute("SELECT pg_advisory_lock(1)").await?;
    let misses = (0..8).map(|id| client.get(format!("user/{id}")).into_future());
    let overtake = async {
        until_blocked(&database, 8).await?;
        let change = "UPDATE users SET name = 'new'; SELECT pg_notify('changed', tags[1]) FROM users WHERE id > 0";
        change_and_settle(&database, &client, change).await?;
        drop(lock);
        anyhow::Ok(())
    };
    tokio::join!(join_all(misses), overtake).1?;
    for id in 1..8 {
        until_value(&client, id, Some("new")).await?;
    }
    // Its tag was not notified, which shows that nothing else has repeated the fetches.
    until_value(&client, 0, Some("old")).await?;
    cluster.stop().await
}
