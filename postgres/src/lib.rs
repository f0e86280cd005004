//! Connects to PostgreSQL by a libpq connection URL. Used by upstreams and by imports.
//!
//! `tokio-postgres` understands only part of libpq's parameters. This crate adds the missing
//! `sslmode` and `target_session_attrs` values, certificate files and the `PG*` variables. Errors
//! never quote a part of the URL that may be a password.

#![forbid(unsafe_code)]

mod connector;
mod options;
mod tls;
mod url;

pub use self::{
    connector::{ConnectError, Connection, Connector, drive},
    options::ConnectOptions,
    tls::{SslMode, TlsOptions},
    url::UrlError,
};
