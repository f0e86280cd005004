//! Runs one query in its own read-only transaction, in a single round trip.
//!
//! A transaction pooler such as PgBouncer may use a different server connection for every
//! transaction, so nothing may depend on session state. Statements are unnamed and settings are
//! `LOCAL`. Result columns must have built-in types, because `tokio-postgres` looks up any other
//! type with a named prepared statement.

use std::{pin::pin, time::Duration};

use futures::{TryStreamExt as _, future::join4};
use tokio_postgres::{
    Client, Error, Row, SimpleQueryMessage,
    types::{Kind, Type},
};

use super::parameters::TextParam;

/// The settings under which an upstream's queries run.
#[derive(Debug, Clone)]
pub(super) struct ReadTransaction {
    begin: String,
    /// OID 0, which makes the server infer the type of a parameter.
    inferred: Type,
}

/// The role of the server that ran a transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ServerRole {
    Primary,
    /// Also a server that does not tell.
    Standby,
}

impl ReadTransaction {
    pub(super) fn new(time_limit: Duration) -> Self {
        // The server times out first, so that it reports the reason.
        let timeout_ms = (time_limit * 9 / 10).as_millis().max(1);
        Self {
            begin: format!(
                "BEGIN READ ONLY; SET LOCAL statement_timeout = {timeout_ms}; \
                 SET LOCAL client_min_messages = error; SET LOCAL standard_conforming_strings = on"
            ),
            inferred: Type::new(String::new(), 0, Kind::Pseudo, String::new()),
        }
    }

    /// Runs `sql` and passes each row to `on_row`.
    pub(super) async fn query(
        &self,
        client: &Client,
        sql: &str,
        parameters: Vec<TextParam>,
        mut on_row: impl FnMut(Row) -> Result<(), Error>,
    ) -> Result<ServerRole, Error> {
        let parameters = parameters
            .into_iter()
            .map(|text| (text, self.inferred.clone()));
        let parameters: Vec<(TextParam, Type)> = parameters.collect();
        let query = async {
            let mut rows = pin!(client.query_typed_raw(sql, parameters).await?);
            while let Some(row) = rows.try_next().await? {
                on_row(row)?;
            }
            Ok::<(), Error>(())
        };
        // Each future sends its request when first polled, and `join4` polls in order. COMMIT also
        // ends a transaction that has failed.
        let (begun, queried, role, committed) = join4(
            client.batch_execute(&self.begin),
            query,
            // A pooler or a promotion can change the server's role within a session.
            // This follows the query, which must not fail if the server denies the function.
            client.simple_query("SELECT pg_catalog.pg_is_in_recovery()"),
            client.batch_execute("COMMIT"),
        )
        .await;
        let is_primary = role.iter().flatten().any(|message| match message {
            SimpleQueryMessage::Row(row) => matches!(row.try_get(0), Ok(Some("f"))),
            _ => false,
        });
        begun.and(queried).and(committed)?;
        Ok(if is_primary {
            ServerRole::Primary
        } else {
            ServerRole::Standby
        })
    }
}
