//! Upstreams behind PgBouncer in transaction mode.

use futures::future::join_all;
use holdfast_proto::v1::FailureClass;
use holdfast_raft::Clock;
use holdfast_tests::{cluster::until, servers::PgBouncer};

use super::{Database, class, text};
use crate::{
    operations::{
        conditions::reports,
        reload::{change, until_reloaded},
    },
    processes,
};

/// Custom types matter: the driver looks them up with prepared statements of its own.
const TABLES: &str = "CREATE DOMAIN user_id AS int; CREATE TYPE plan AS ENUM ('free', 'gold');
    CREATE TABLE users AS SELECT n::user_id AS id, 'name ' || n AS name, 'salary ' || n AS salary, 'gold'::plan
    FROM generate_series(1, 50) AS n";

pub(super) fn pooled(
    database: &Database,
    pooler: &PgBouncer,
    postgres: &str,
    around: &str,
) -> String {
    let direct = database.server.address().to_string();
    database
        .users(postgres, around, "")
        .replace(&direct, &pooler.address().to_string())
}

#[tokio::test]
#[ignore = "needs postgres, pgbouncer"]
async fn queries_that_share_a_pool_get_their_own_rows() -> anyhow::Result<()> {
    let database = Database::with(TABLES).await?;
    let pooler = PgBouncer::start(&database.server, "transaction", 2).await?;
    let mut sources = Vec::new();
    for (column, expected) in [
        ("name", "name ID"),
        ("salary", "salary ID"),
        ("plan", "gold"),
    ] {
        for (query, batch) in [
            (format!("SELECT {column} FROM users WHERE id = $1"), 1),
            (
                format!("SELECT id AS key, {column} FROM users WHERE id = ANY($1::user_id[])"),
                5,
            ),
        ] {
            let postgres = format!("query: \"{query}\", result: value");
            let around =
                format!(", batch_size: {batch}, fetch_timeout: 1min, connect_timeout: 30s");
            let yaml = pooled(&database, &pooler, &postgres, &around);
            sources.push((database.source_by(&Clock::system(), &yaml)?, expected));
        }
    }
    let reads = (1..=50).flat_map(|id: u32| {
        sources.iter().map(move |(source, expected)| async move {
            let id = id.to_string();
            let (good, bad) = tokio::join!(text(source, &id), text(source, "not a number"));
            assert_eq!(good.unwrap().0, expected.replace("ID", &id));
            assert!(bad.is_err(), "{bad:?}");
        })
    });
    join_all(reads).await;
    Ok(())
}

#[tokio::test]
#[ignore = "needs postgres, pgbouncer"]
async fn settings_apply_to_our_queries_and_leave_no_trace() -> anyhow::Result<()> {
    const STATE: &str = "SELECT concat_ws(' ', current_setting('transaction_read_only'), \
        current_setting('statement_timeout'), (SELECT count(*) FROM pg_prepared_statements))";
    let database = Database::with("").await?;
    let pooler = PgBouncer::start(&database.server, "transaction", 1).await?;
    let postgres = format!("query: \"{STATE}\", result: value");
    let yaml = pooled(&database, &pooler, &postgres, ", fetch_timeout: 10s");
    let source = database.source_by(&Clock::system(), &yaml)?;
    assert_eq!(text(&source, "").await?.0, "on 9s 0");
    let state = pooler.connect().await?.query_typed_one(STATE, &[]).await?;
    assert_eq!(state.get::<_, &str>(0), "off 0 0");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs postgres, pgbouncer"]
async fn listen_warns_only_behind_a_transaction_pooler() -> anyhow::Result<()> {
    const WARNING: &str = "transaction pooler";
    let database = Database::with("").await?;
    let start = async |mode| {
        let pooler = PgBouncer::start(&database.server, mode, 3).await?;
        let yaml = pooled(
            &database,
            &pooler,
            "query: \"SELECT 1\", listen: changed",
            "",
        );
        let cluster = processes()
            .in_memory()
            .nodes(1, 1)
            .extra(yaml)
            .start()
            .await?;
        let listens = async || {
            cluster
                .log_of(0)
                .contains("listening for change notifications")
        };
        cluster.until("the node listens", listens).await?;
        anyhow::Ok((pooler, cluster))
    };
    // Started first, so its probe would time out first.
    let (_session_pooler, session) = start("session").await?;
    let (_transaction_pooler, transaction) = start("transaction").await?;
    transaction
        .until("the node warns", async || {
            transaction.log_of(0).contains(WARNING)
        })
        .await?;
    assert!(!session.log_of(0).contains(WARNING));
    reports(&transaction, 0, "WARNING", WARNING).await?;
    reports(&session, 0, "OK", "").await?;

    let primary = database.server.address();
    let direct = format!("listen: changed, listen_url: \"postgres://holdfast@{primary}/postgres\"");
    change(&transaction, "listen: changed", &direct)?;
    transaction.hang_up(0)?;
    until_reloaded(&transaction, 0, "taken", 1.0).await?;
    reports(&transaction, 0, "OK", "").await?;
    session.stop().await?;
    transaction.stop().await
}

#[tokio::test]
#[ignore = "needs postgres, pgbouncer"]
async fn fetches_that_time_out_in_a_full_pool_close_their_connections() -> anyhow::Result<()> {
    let database = Database::with("").await?;
    let pooler = PgBouncer::start(&database.server, "transaction", 1).await?;
    let application = pooler.connect().await?;
    application.batch_execute("BEGIN").await?;
    let yaml = pooled(
        &database,
        &pooler,
        "query: \"SELECT 1\"",
        ", fetch_timeout: 500ms",
    );
    let source = database.source_by(&Clock::system(), &yaml)?;
    let classes = join_all((0..16).map(|_| class(&source, ""))).await;
    assert!(classes.contains(&FailureClass::Timeout), "{classes:?}");
    // The remote port, followed by the state ESTABLISHED.
    let connected = format!(":{:04X} 01 ", pooler.address().port());
    until("only the application is connected", async || {
        std::fs::read_to_string("/proc/net/tcp")
            .is_ok_and(|table| table.matches(&connected).count() == 1)
    })
    .await
}
