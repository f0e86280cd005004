//! Fetches after a notification: in full, and from the server that notified.

use std::fs;

use holdfast_client::State;
use holdfast_raft::Clock;
use holdfast_tests::{cluster::until, servers::PgBouncer};

use super::{
    Database,
    gaps::{lose, until_listening, until_value},
    text,
};
use crate::in_process;

const TABLE: &str = "CREATE TABLE users AS SELECT 1 AS id, 'old'::text AS name";
/// Its version never changes.
const QUERY: &str = "query: \"SELECT name FROM users WHERE id = $1\", result: value, \
    version_query: \"SELECT id FROM users WHERE id = $1\", listen: changed";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs postgres"]
async fn notification_and_gap_override_the_version_query() -> anyhow::Result<()> {
    let database = Database::with(TABLE).await?;
    let cluster = database.cluster(QUERY, "", ", ttl: 1h").await?;
    until_listening(&database, 1).await?;
    let client = cluster.client(0);
    until_value(&client, 1, Some("old")).await?;
    let change = "UPDATE users SET name = 'notified'; NOTIFY changed, 'user/1'";
    database.server.execute(change).await?;
    until_value(&client, 1, Some("notified")).await?;
    lose(&database, "UPDATE users SET name = 'missed'").await?;
    until_value(&client, 1, Some("missed")).await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs postgres"]
async fn listen_url_delivers_keys_and_tags_past_a_transaction_pooler() -> anyhow::Result<()> {
    let database = Database::with(TABLE).await?;
    let pooler = PgBouncer::start(&database.server, "transaction", 3).await?;
    let direct = database.server.address().to_string();
    let postgres = format!(
        "{QUERY}, listen_tags: tagged, listen_url: \"postgres://holdfast@{direct}/postgres\""
    );
    let yaml = database
        .users(&postgres, "", ", ttl: 1h, tags: [users]")
        .replacen(&direct, &pooler.address().to_string(), 1);
    let cluster = in_process()
        .nodes(1, 1)
        .shards(2)
        .extra(yaml)
        .start()
        .await?;
    until_listening(&database, 1).await?;
    let client = cluster.client(0);
    until_value(&client, 1, Some("old")).await?;
    for (name, notify) in [
        ("by key", "NOTIFY changed, 'user/1'"),
        ("by tag", "NOTIFY tagged, ''; NOTIFY tagged, 'users'"),
    ] {
        let change = format!("UPDATE users SET name = '{name}'; {notify}");
        database.server.execute(&change).await?;
        until_value(&client, 1, Some(name)).await?;
    }
    cluster.stop().await
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn queries_go_to_the_primary_if_there_is_one_to_listen_to() -> anyhow::Result<()> {
    let database = Database::with("").await?;
    let mut recovering = Database::with("CHECKPOINT").await?;
    recovering.server.kill();
    fs::write(recovering.server.data_dir().join("standby.signal"), "")?;
    recovering.server.resume().await?;
    let (primary, standby) = (database.server.address(), recovering.server.address());
    let listen_url = format!(", listen_url: \"postgres://holdfast@{primary}/postgres\"");
    for (hosts, more, expected) in [
        (format!("{standby},{primary}"), "", primary),
        (standby.to_string(), "", standby),
        (standby.to_string(), listen_url.as_str(), primary),
    ] {
        let postgres =
            format!("query: \"SELECT inet_server_port()\", result: value, listen: changed{more}");
        let yaml = database
            .users(&postgres, ", connect_timeout: 30s, fetch_timeout: 1min", "")
            .replacen(&primary.to_string(), &hosts, 1);
        let source = database.source_by(&Clock::system(), &yaml)?;
        let port = text(&source, "").await?.0;
        assert_eq!(port, expected.port().to_string(), "{hosts}{more}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs postgres"]
async fn standby_serves_stale_values_while_the_primary_is_down() -> anyhow::Result<()> {
    let mut database = Database::with(TABLE).await?;
    let mut lagging = Database::with(TABLE).await?;
    lagging.server.execute("CHECKPOINT").await?;
    lagging.server.kill();
    fs::write(lagging.server.data_dir().join("standby.signal"), "")?;
    lagging.server.resume().await?;
    let (primary, standby) = (database.server.address(), lagging.server.address());
    let policy = ", ttl: 1h, stale_while_revalidate: 1h";
    let yaml = database
        .users(QUERY, ", connect_timeout: 30s, fetch_timeout: 1min", policy)
        .replacen(&primary.to_string(), &format!("{primary},{standby}"), 1);
    let cluster = in_process().nodes(1, 1).extra(yaml).start().await?;
    until_listening(&database, 1).await?;
    let change = "UPDATE users SET name = 'new'; NOTIFY changed, 'user/1'";
    database.server.execute(change).await?;
    database.server.execute("CHECKPOINT").await?;
    database.server.kill();

    let client = cluster.client(0);
    until("the standby's value is stored", async || {
        let found = client.get("user/1").await;
        found.is_ok_and(|found| found.answer.stored && found.answer.value.is_some())
    })
    .await?;
    assert_eq!(client.get("user/1").await?.answer.state, State::Stale);
    database.server.resume().await?;
    until_value(&client, 1, Some("new")).await?;
    cluster.stop().await
}
