//! Whether a missing row removes the stored value, without a notification.

use std::fs;

use holdfast_client::State;
use holdfast_tests::{cluster::until, servers::PgBouncer};

use super::Database;
use crate::in_process;

const TABLE: &str = "CREATE TABLE users (id int, name text)";
const QUERY: &str =
    "query: \"SELECT id AS key, name FROM users WHERE id = ANY($1)\", result: value";

/// Returns whether a stored value is gone after a fetch has found no row.
async fn is_removed(yaml: String) -> anyhow::Result<bool> {
    let cluster = in_process().nodes(1, 1).extra(yaml).start().await?;
    let client = cluster.client(0);
    until("the cluster stores \"not found\"", async || {
        let found = client.get("user/2").await;
        found.is_ok_and(|found| found.answer.state == State::Negative)
    })
    .await?;
    client.set("user/1", "old").await?;
    client.invalidate("user/1").await?;
    until("a fetch has found no row", async || {
        let found = client.get("user/1").await;
        found.is_ok_and(|found| found.answer.value.is_none() || found.answer.last_error.is_some())
    })
    .await?;
    let value = client.get("user/1").await?.answer.value;
    cluster.stop().await?;
    Ok(value.is_none())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs postgres"]
async fn only_a_primary_removes_a_value_by_default() -> anyhow::Result<()> {
    let mut database = Database::with(TABLE).await?;
    let config = |database: &Database, batch: u8, policy: &str| {
        let around = format!(", batch_size: {batch}, connect_timeout: 30s, fetch_timeout: 1min");
        database.users(QUERY, &around, policy)
    };
    assert!(is_removed(config(&database, 1, "")).await?);
    assert!(!is_removed(config(&database, 1, ", on_not_found: keep_old")).await?);

    let pooler = PgBouncer::start(&database.server, "transaction", 2).await?;
    let direct = database.server.address().to_string();
    let pooled = config(&database, 5, "").replace(&direct, &pooler.address().to_string());
    assert!(is_removed(pooled).await?);

    let privilege = "EXECUTE ON FUNCTION pg_is_in_recovery";
    let revoke = format!("REVOKE {privilege} FROM PUBLIC");
    database.server.execute(&revoke).await?;
    assert!(!is_removed(config(&database, 1, "")).await?);
    let grant = format!("GRANT {privilege} TO PUBLIC");
    database.server.execute(&grant).await?;

    database.server.execute("CHECKPOINT").await?;
    database.server.kill();
    fs::write(database.server.data_dir().join("standby.signal"), "")?;
    database.server.resume().await?;
    assert!(!is_removed(config(&database, 5, "")).await?);
    assert!(is_removed(config(&database, 1, ", on_not_found: negative")).await?);
    Ok(())
}
