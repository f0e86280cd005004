//! Imports dache's PostgreSQL table, `dache(key text primary key, value text, expiry timestamp)`.
//! One query streams a consistent snapshot, with backpressure.
//!
//! `expiry` has no time zone: dache wrote JavaScript dates in the local time of its process.
//! PostgreSQL converts them to instants, because it has the time zone database.

use std::{
    error::Error as _,
    sync::Arc,
    time::{Duration, SystemTime},
};

use clap::Args;
use futures::{StreamExt as _, stream};
use holdfast_postgres::{ConnectError, ConnectOptions, Connector};
use holdfast_proto::limits::VALUE_BYTES_MAX;
use rustls::RootCertStore;
use tokio_postgres::{Client, Error, error::SqlState, types::Type};

use super::{
    Entry, Failure, ImportArguments, Row, SOURCE_TIMEOUT, SkipReason, Source, Url, display_bytes,
    entry::Lifetimes,
};
use crate::Code;

const PASSWORD: &str = "PGPASSWORD";
/// An expiry at or after this instant, the limit of Holdfast's timestamps, means never.
const YEAR_10000_MS: f64 = 253_402_300_800_000.0;

#[derive(Debug, Args)]
pub(in crate::cli) struct DacheArguments {
    /// A libpq URL, such as postgres://USER@HOST:5432/DATABASE. Put the password in PGPASSWORD to
    /// hide it from other users
    #[arg(long, value_name = "URL")]
    postgres: Url,
    /// Table name, as TABLE or SCHEMA.TABLE
    #[arg(long, default_value = "dache")]
    table: String,
    /// Time zone of the process that wrote the table, such as Europe/Berlin. The `expiry` column
    /// does not record one
    #[arg(long, value_name = "ZONE", default_value = "UTC")]
    time_zone: String,
    #[command(flatten)]
    pub(super) options: ImportArguments,
}

pub(super) async fn open(arguments: &DacheArguments) -> Result<Source, Failure> {
    let client = connect(&arguments.postgres).await?;
    let time_zone = time_zone(&client, &arguments.time_zone).await?;
    let table = quoted(&arguments.table);
    let count = format!("SELECT count(*) FROM {table}");
    let total: i64 = client
        .query_typed_one(&count, &[])
        .await
        .and_then(|row| row.try_get(0))
        .map_err(|error| query_failure(&error))?;
    // The server omits oversized values.
    let query = format!(
        "SELECT key::text, octet_length(value), CASE WHEN octet_length(value) <= {VALUE_BYTES_MAX} THEN value END, \
         (extract(epoch FROM expiry AT TIME ZONE $1::text) * 1000)::float8 FROM {table}"
    );
    let rows = client
        .query_typed_raw(&query, [(&time_zone, Type::TEXT)])
        .await;
    let rows = rows.map_err(|error| query_failure(&error))?;
    // The stream owns the client, which keeps the connection open.
    let rows = stream::unfold((client, Box::pin(rows)), |(client, mut rows)| async {
        let row = match tokio::time::timeout(SOURCE_TIMEOUT, rows.next()).await {
            Ok(row) => row?
                .and_then(|row| entry(&row))
                .map_err(|error| query_failure(&error)),
            Err(_) => Err(failure(
                "the server stopped responding",
                Code::DeadlineExceeded,
            )),
        };
        Some((row, (client, rows)))
    });
    Ok(Source {
        rows: rows.boxed(),
        rows_total: u64::try_from(total).ok(),
        time_zone: Some(time_zone),
    })
}

fn entry(row: &tokio_postgres::Row) -> Result<Row, Error> {
    let key: &str = row.try_get(0)?;
    let size: Option<i32> = row.try_get(1)?;
    let value: Option<&str> = row.try_get(2)?;
    let expiry: Option<f64> = row.try_get(3)?;
    Ok(match (value, size) {
        (Some(value), _) => Row::Entry(Entry {
            key: key.into(),
            value: value.to_owned().into(),
            lifetimes: Lifetimes::until(expiry.and_then(instant)),
            ..Entry::default()
        }),
        (None, size) => {
            let why = match size {
                Some(size) => format!("its value has {size} bytes, more than {VALUE_BYTES_MAX}"),
                None => "its value is null".to_owned(),
            };
            Row::skipped(display_bytes(key.as_bytes()), SkipReason::Refused(why))
        }
    })
}

/// Converts Unix milliseconds to an expiry. `infinity` means never, and a time before 1970 becomes
/// the epoch.
fn instant(ms: f64) -> Option<SystemTime> {
    let since = Duration::from_millis(ms.round().max(0.0) as u64);
    (ms < YEAR_10000_MS).then(|| SystemTime::UNIX_EPOCH + since)
}

async fn connect(url: &Url) -> Result<Client, Failure> {
    let options = ConnectOptions::parse_with_environment(&url.0, |name| std::env::var(name).ok());
    let mut options = options.map_err(|error| Failure::usage("postgres", error.to_string()))?;
    options.host_timeout.get_or_insert(SOURCE_TIMEOUT);
    let connector = Connector::new(options, system_roots)
        .map_err(|error| Failure::usage("postgres", error.to_string()))?;
    let connected = connector.connect().await;
    let (client, connection) = connected.map_err(|error| connect_failure(&connector, &error))?;
    // The task ends when the client is dropped. Its errors reach the pending query.
    tokio::spawn(connection);
    // One transaction and unnamed statements leave no state on a pooler's server connections.
    let begun = client.batch_execute("BEGIN READ ONLY; SET LOCAL statement_timeout = 0; SET LOCAL idle_in_transaction_session_timeout = 0").await;
    begun.map_err(|error| query_failure(&error))?;
    Ok(client)
}

/// Loads the system's CAs, or those in `SSL_CERT_FILE`.
fn system_roots() -> Arc<RootCertStore> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    Arc::new(roots)
}

/// Returns PostgreSQL's spelling of a time zone. Rejects offsets, because PostgreSQL reads `UTC+2`
/// as west of Greenwich.
async fn time_zone(client: &Client, name: &str) -> Result<String, Failure> {
    let known = "SELECT name FROM pg_timezone_names WHERE lower(name) = lower($1)";
    let found = client.query_typed_opt(known, &[(&name, Type::TEXT)]).await;
    match found.map_err(|error| query_failure(&error))? {
        Some(row) => row.try_get(0).map_err(|error| query_failure(&error)),
        None => {
            let message = format!(
                "unknown time zone `{name}`: use a name that PostgreSQL knows, such as Europe/Berlin or UTC"
            );
            Err(Failure::usage("time_zone", message))
        }
    }
}

/// Quotes each part of a table name as an SQL identifier.
fn quoted(table: &str) -> String {
    let parts = table.split('.');
    let parts = parts.map(|part| format!("\"{}\"", part.replace('"', "\"\"")));
    parts.collect::<Vec<_>>().join(".")
}

fn connect_failure(connector: &Connector, error: &ConnectError) -> Failure {
    let why = match error {
        ConnectError::Postgres(error) if error.as_db_error().is_some() => {
            return query_failure(error);
        }
        ConnectError::Postgres(error) => describe(error),
        other => other.to_string(),
    };
    if why.ends_with("password missing") {
        let message = format!("the server requires a password: set {PASSWORD}");
        return failure(message, Code::Unauthenticated);
    }
    failure(format!("{}: {why}", connector.hosts()), Code::Unavailable)
}

fn query_failure(error: &Error) -> Failure {
    let code = match error.code() {
        None => Code::Unavailable,
        Some(
            &SqlState::INVALID_PASSWORD
            | &SqlState::INVALID_AUTHORIZATION_SPECIFICATION
            | &SqlState::INSUFFICIENT_PRIVILEGE,
        ) => Code::Unauthenticated,
        Some(
            &SqlState::UNDEFINED_TABLE
            | &SqlState::UNDEFINED_COLUMN
            | &SqlState::UNDEFINED_FUNCTION
            | &SqlState::INVALID_CATALOG_NAME,
        ) => Code::InvalidArgument,
        Some(_) => Code::Unknown,
    };
    failure(describe(error), code)
}

fn failure(why: impl Into<String>, code: Code) -> Failure {
    Failure::Source {
        from: "PostgreSQL".to_owned(),
        why: why.into(),
        code,
    }
}

/// Formats an error with its causes, because its own message is generic.
fn describe(error: &Error) -> String {
    if let Some(error) = error.as_db_error() {
        return error.message().to_owned();
    }
    let mut message = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        message += &format!(": {error}");
        cause = error.source();
    }
    message
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_name_is_quoted() {
        assert_eq!(quoted("dache"), r#""dache""#);
        assert_eq!(quoted("old.Dache"), r#""old"."Dache""#);
        assert_eq!(
            quoted(r#"d"; DROP TABLE d --"#),
            r#""d""; DROP TABLE d --""#
        );
    }

    #[test]
    fn infinite_expiry_has_no_instant() {
        let at = |ms| SystemTime::UNIX_EPOCH + Duration::from_millis(ms);
        assert_eq!(
            instant(1_700_000_000_123.000_2),
            Some(at(1_700_000_000_123))
        );
        assert_eq!(instant(-5.0), Some(at(0)));
        assert_eq!(instant(f64::NEG_INFINITY), Some(at(0)));
        assert_eq!(instant(f64::INFINITY), None);
        assert_eq!(instant(YEAR_10000_MS), None);
    }
}
