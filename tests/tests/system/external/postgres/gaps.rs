//! Changes whose notifications were lost. The tests change rows without notifying, then cause a gap.

use holdfast_client::{Client, State};
use holdfast_tests::cluster::until;

use super::{Database, OURS};
use crate::{in_process, stored};

const KEYS: usize = 12;
const TABLE: &str =
    "CREATE TABLE users AS SELECT id, 'old' AS name FROM generate_series(0, 11) AS id";
const QUERY: &str =
    "query: \"SELECT name FROM users WHERE id = $1\", result: value, listen: changed";
const POLICY: &str = ", ttl: 1h, negative_ttl: 1h";

pub(super) async fn until_listening(database: &Database, nodes: usize) -> anyhow::Result<()> {
    let listeners = format!(
        "SELECT 1 FROM pg_stat_activity WHERE {OURS} AND state = 'idle' AND query LIKE 'LISTEN%'"
    );
    until("all nodes listen", async || {
        database
            .server
            .execute(&listeners)
            .await
            .is_ok_and(|count| count == nodes)
    })
    .await
}

/// Runs `change` and then disconnects the listeners.
pub(super) async fn lose(database: &Database, change: &str) -> anyhow::Result<()> {
    database.server.execute(change).await?;
    let disconnect =
        "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE query LIKE 'LISTEN%'";
    assert!(database.server.execute(disconnect).await? > 0);
    Ok(())
}

/// Waits for a fresh value that starts with `prefix`, or for a negative entry.
pub(super) async fn until_value(
    client: &Client,
    id: usize,
    prefix: Option<&str>,
) -> anyhow::Result<()> {
    until(&format!("user/{id} is {prefix:?}"), async || {
        let found = client
            .get(format!("user/{id}"))
            .await
            .map(|found| found.answer);
        found.is_ok_and(|answer| {
            answer.stored
                && match (prefix, answer.value) {
                    (Some(prefix), Some(value)) => {
                        answer.state == State::Fresh && value.starts_with(prefix.as_bytes())
                    }
                    (prefix, _) => prefix.is_none() && answer.state == State::Negative,
                }
        })
    })
    .await
}

async fn until_all(client: &Client, prefix: &str) -> anyhow::Result<()> {
    for id in 0..KEYS {
        until_value(client, id, Some(prefix)).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs postgres"]
async fn reconnect_recovers_updates_inserts_and_deletes_in_every_shard() -> anyhow::Result<()> {
    let database = Database::with(TABLE).await?;
    let cluster = in_process()
        .shards(3)
        .extra(database.users(QUERY, "", POLICY))
        .start()
        .await?;
    until_listening(&database, 3).await?;
    let client = cluster.client(0);
    until_all(&client, "old").await?;
    until_value(&client, 50, None).await?;
    client.set("user/60", "written").await?;

    lose(
        &database,
        "UPDATE users SET name = 'new'; INSERT INTO users VALUES (50, 'added')",
    )
    .await?;
    until_all(&client, "new").await?;
    until_value(&client, 50, Some("added")).await?;

    until_listening(&database, 3).await?;
    database
        .server
        .execute("DELETE FROM users WHERE id = 1; NOTIFY changed, 'user/1'")
        .await?;
    until_value(&client, 1, None).await?;
    lose(&database, "DELETE FROM users WHERE id = 2").await?;
    until_value(&client, 2, None).await?;
    until_value(&client, 60, Some("written")).await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs postgres"]
async fn new_leader_revalidates_once_the_upstream_is_resumed() -> anyhow::Result<()> {
    let database = Database::with(TABLE).await?;
    let mut cluster = in_process()
        .extra(database.users(QUERY, "", POLICY))
        .start()
        .await?;
    until_listening(&database, 3).await?;
    let leader = cluster.leader().await?;
    let others = [(leader + 1) % 3, (leader + 2) % 3];
    let client = cluster.client_of(&others);
    until_all(&client, "old").await?;
    client.upstreams().pause("users").await?;
    database
        .server
        .execute("UPDATE users SET name = 'new'")
        .await?;
    cluster.stop_node(leader).await?;
    cluster.leader_of(&others).await?;
    until_all(&client, "old").await?;
    client.upstreams().resume("users").await?;
    until_all(&client, "new").await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs postgres"]
async fn revalidation_obeys_the_rate_limit() -> anyhow::Result<()> {
    let database = Database::with(TABLE).await?;
    let query = QUERY.replace("name", "name || extract(epoch FROM now())");
    let cluster = database
        .cluster(&query, ", rate_limit: 5/s, max_backlog: 4", POLICY)
        .await?;
    until_listening(&database, 1).await?;
    let client = cluster.client(0);
    until_all(&client, "old").await?;
    let began: f64 = database
        .server
        .text("SELECT extract(epoch FROM now())")
        .await?
        .parse()?;
    lose(&database, "UPDATE users SET name = 'new'").await?;
    until_all(&client, "new").await?;
    let mut last = began;
    for id in 0..KEYS {
        let value = stored(&client, &format!("user/{id}"))
            .await?
            .answer
            .value
            .unwrap();
        last = last.max(str::from_utf8(&value[3..])?.parse()?);
    }
    assert!(last - began >= 2.0, "{KEYS} queries in {} s", last - began);
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs postgres"]
async fn fetch_in_flight_during_a_gap_is_repeated() -> anyhow::Result<()> {
    let database = Database::with(TABLE).await?;
    // Takes its snapshot, then waits for the lock.
    let query = QUERY.replace("FROM users", "FROM users, pg_advisory_xact_lock_shared(1)");
    let cluster = database
        .cluster(&query, ", fetch_timeout: 1min", POLICY)
        .await?;
    until_listening(&database, 1).await?;
    let client = cluster.client(0);
    let lock = database.server.connect().await?;
    lock.batch_execute("SELECT pg_advisory_lock(1)").await?;
    client.refresh("user/0").await?;
    let blocked = "SELECT 1 FROM pg_locks WHERE NOT granted";
    until("the fetch waits", async || {
        database
            .server
            .execute(blocked)
            .await
            .is_ok_and(|count| count == 1)
    })
    .await?;
    lose(&database, "UPDATE users SET name = 'new'").await?;
    until("the fetch is fenced", async || {
        client
            .inspect("user/0")
            .await
            .is_ok_and(|found| found.tombstone_revision.is_some())
    })
    .await?;
    drop(lock);
    until_value(&client, 0, Some("new")).await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs postgres"]
async fn reconnect_revalidates_keys_in_backoff() -> anyhow::Result<()> {
    let database = Database::with(TABLE).await?;
    let policy = format!("{POLICY}, retry_base: 1h, retry_cap: 1h");
    let cluster = database.cluster(QUERY, "", &policy).await?;
    until_listening(&database, 1).await?;
    let client = cluster.client(0);
    until_value(&client, 0, Some("old")).await?;
    let server = &database.server;
    server.execute("ALTER TABLE users RENAME TO away").await?;
    assert_eq!(client.refresh("user/0").wait().await?.failed, 1);
    let repair = "ALTER TABLE away RENAME TO users; UPDATE users SET name = 'new'";
    lose(&database, repair).await?;
    until_value(&client, 0, Some("new")).await?;
    cluster.stop().await
}
