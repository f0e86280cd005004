//! Cluster reads while the database is down, is under heavy load or changes its password.

use std::{fs, future::IntoFuture, path::Path, time::Duration};

use anyhow::ensure;
use holdfast_client::{Client, State};
use holdfast_tests::cluster::until;
use tracing::info;

use super::{Database, MINUTE, OURS, PASSWORDS};
use crate::{
    operations::reload::{change, until_reloaded},
    processes, stored,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs postgres"]
async fn stale_value_is_served_through_database_outage() -> anyhow::Result<()> {
    let mut database = Database::with(
        "CREATE TABLE users (id int, name text); INSERT INTO users VALUES (7, 'old')",
    )
    .await?;
    let cluster = database
        .cluster(
            "query: \"SELECT name FROM users WHERE id = $1\", result: value",
            "",
            ", ttl: 1min, stale_while_revalidate: 1h, retry_cap: 1s",
        )
        .await?;
    let client = cluster.client(0);
    let old = stored(&client, "user/7").await?.answer;
    assert_eq!(
        (old.state, old.value.as_deref()),
        (State::Fresh, Some(&b"old"[..]))
    );
    database
        .server
        .execute("UPDATE users SET name = 'new'")
        .await?;
    info!("--- it dies while it is read");
    database.server.kill();
    cluster.advance(2 * MINUTE).await?;
    cluster
        .until("a reader learns of the failure", async || {
            let read = client.get("user/7").await;
            read.is_ok_and(|found| {
                found
                    .answer
                    .last_error
                    .is_some_and(|error| error.class == "CONNECT")
            })
        })
        .await?;
    let stale = client.get("user/7").await?.answer;
    ensure!(
        stale.state == State::Stale && stale.value == old.value && stale.age >= 2 * MINUTE,
        "{stale:?}"
    );
    info!("--- and comes back");
    database.server.resume().await?;
    cluster
        .until("its next value is there", async || {
            let read = client.get("user/7").await;
            read.is_ok_and(|found| found.answer.value.as_deref() == Some(b"new"))
        })
        .await?;
    cluster.stop().await
}

/// Whatever is due at the same time is asked for together, and none of it gets stale.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs postgres"]
async fn ten_thousand_keys_that_are_kept_fresh_cost_a_hundredth_of_the_queries()
-> anyhow::Result<()> {
    const KEYS: usize = 10_000;
    let database = Database::with(
        "CREATE EXTENSION pg_stat_statements; CREATE TABLE users (id int PRIMARY KEY, name text);
         INSERT INTO users SELECT id, 'n' || id FROM generate_series(0, 9999) AS id",
    )
    .await?;
    let cluster = database
        .cluster(
            "query: \"SELECT id AS key, name FROM users WHERE id = ANY($1)\", result: value",
            ", batch_size: 100, batch_buffer_timeout: 200ms, fetch_timeout: 1min",
            ", ttl: 1h, refresh: always, hard_timeout: 1min",
        )
        .await?;
    let client = cluster.client(0);
    let queries = async || {
        let ours = "SELECT sum(calls) FROM pg_stat_statements WHERE query LIKE '%holdfast_answer%'";
        anyhow::Ok(database.server.text(ours).await?.parse::<usize>()?)
    };
    let refreshed = async || {
        let count = cluster.metric(0, "holdfast_refresh_lateness_seconds_count", &[]);
        count.await.map_or(0, |count| count as usize)
    };
    read_users(&client, KEYS, Duration::MAX).await?;
    let first = queries().await?;
    ensure!(first <= KEYS / 80, "{first} queries for the first values");

    // Refreshes begin before this, and the last value is stale after it.
    cluster.advance(50 * MINUTE).await?;
    let mut so_far = 0;
    while so_far < KEYS {
        until("more of them are refreshed", async || {
            refreshed().await > so_far
        })
        .await?;
        so_far = refreshed().await;
    }
    let query_count = queries().await? - first;
    ensure!(
        query_count <= KEYS / 80,
        "{query_count} queries for {so_far} refreshes"
    );
    read_users(&client, KEYS, 10 * MINUTE).await?;
    cluster.stop().await
}

/// All of them are fresh, and no older than that.
async fn read_users(client: &Client, keys: usize, age_max: Duration) -> anyhow::Result<()> {
    const AT_ONCE: usize = 1_000;
    for first in (0..keys).step_by(AT_ONCE) {
        let keys = (first..first + AT_ONCE).map(|id| format!("user/{id}"));
        let read = client.batch_get(keys).timeout(MINUTE).await?;
        for (id, answer) in (first..).zip(read.results) {
            let answer = answer.map_err(|error| anyhow::anyhow!("{id}: {error:?}"))?;
            ensure!(
                answer.value.as_deref() == Some(format!("n{id}").as_bytes())
                    && answer.state == State::Fresh
                    && answer.age <= age_max,
                "{id}: {answer:?}"
            );
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs postgres"]
async fn a_password_can_be_changed_and_is_found_nowhere() -> anyhow::Result<()> {
    let database = Database::with(
        "CREATE TABLE users (id int, name text); INSERT INTO users VALUES (1, 'one')",
    )
    .await?;
    let query = "query: \"SELECT name FROM users WHERE id = $1\", result: value";
    let mut cluster = processes()
        .in_memory()
        .nodes(1, 1)
        .extra(database.users(query, "", ", error_ttl: 0s"))
        .start()
        .await?;
    let client = cluster.client(0);
    stored(&client, "user/1").await?;
    let changed = format!("ALTER ROLE holdfast PASSWORD '{}'", PASSWORDS[1]);
    let disconnected =
        format!("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE {OURS}");
    database
        .server
        .execute(&format!("{changed}; {disconnected}"))
        .await?;
    let refused = async |client: &Client| match client.get("user/2").into_future().await {
        Err(error) => error.to_string(),
        Ok(found) => format!("{found:?}"),
    };
    let mut shown = String::new();
    cluster
        .until("the old one is refused", async || {
            shown += &refused(&client).await;
            shown.contains("CONNECT")
                && cluster.log_of(0).contains("password authentication failed")
        })
        .await?;
    let next = database.file("next");
    fs::write(&next, PASSWORDS[1])?;
    fs::rename(next, database.file("password"))?;
    cluster.hang_up(0)?;
    until_reloaded(&cluster, 0, "taken", 1.0).await?;
    let none = stored(&client, "user/3").await?.answer;
    assert_eq!(none.state, State::Negative);

    info!("--- what somebody has to mend is said");
    change(&cluster, "SELECT name", "SELECT id, name")?;
    cluster.hang_up(0)?;
    until_reloaded(&cluster, 0, "taken", 2.0).await?;
    assert_eq!(client.refresh("user/1").wait().await?.failed, 1);
    cluster.run_background_tasks().await?;
    let log = cluster.log_of(0);
    for why in ["password authentication failed", "needs exactly one column"] {
        ensure!(log.contains(why), "{why} is not in {log}");
    }
    let (_, metrics) = cluster.admin(0, "/metrics").await?;
    let inspected = format!("{:?}", client.inspect("user/2").await?);
    cluster.stop_node(0).await?;
    let mut places = vec![shown, log, metrics, inspected];
    read_all(cluster.data_dir(0), &mut places)?;
    for (place, password) in places
        .iter()
        .flat_map(|place| PASSWORDS.map(|password| (place, password.trim())))
    {
        ensure!(!place.contains(password), "{place}");
    }
    Ok(())
}

fn read_all(directory: &Path, read: &mut Vec<String>) -> anyhow::Result<()> {
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        match path.is_dir() {
            true => read_all(&path, read)?,
            false => read.push(String::from_utf8_lossy(&fs::read(path)?).into_owned()),
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs postgres"]
async fn slow_query_is_stored_after_its_reader_has_left() -> anyhow::Result<()> {
    let database =
        Database::with("CREATE TABLE users (id int); INSERT INTO users VALUES (1)").await?;
    let query = "query: \"SELECT id FROM users, pg_sleep(6) WHERE id = $1\"";
    let cluster = database.cluster(query, "", ", ttl: 1h").await?;
    let client = cluster.client(0);
    ensure!(client.get("user/1").await.is_err());
    until("the row is stored", async || {
        let inspected = client.inspect("user/1").await;
        inspected.is_ok_and(|inspected| inspected.entry.is_some())
    })
    .await?;
    cluster.stop().await
}
