//! Opens a connection to the first host that accepts it and matches `target_session_attrs`.

use std::{error::Error as _, io, pin::pin, sync::Arc, time::Duration};

use rand::seq::SliceRandom as _;
use rustls::RootCertStore;
use tokio_postgres::{
    CancelToken, Client, Config, Error, Socket,
    config::{LoadBalanceHosts, SslMode as Encryption, TargetSessionAttrs},
    error::SqlState,
    tls::MakeTlsConnect,
};
use tokio_postgres_rustls::MakeRustlsConnect;

use crate::{
    ConnectOptions, SslMode,
    options::{HostAddress, TargetSession},
};

/// The I/O half of a session. Its [`Client`] makes progress only while this is polled.
pub type Connection =
    tokio_postgres::Connection<Socket, <MakeRustlsConnect as MakeTlsConnect<Socket>>::Stream>;

/// Opens connections with fixed options.
pub struct Connector {
    options: ConnectOptions,
    tls: MakeRustlsConnect,
}

/// Why no host could be used.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    #[error("connecting took longer than connect_timeout")]
    Timeout,
    #[error("no host matches target_session_attrs")]
    NoMatchingHost,
    #[error(transparent)]
    Postgres(#[from] Error),
}

impl Connector {
    /// Creates a connector. Calls `system_roots` only if the options need them.
    pub fn new(
        options: ConnectOptions,
        system_roots: impl FnOnce() -> Arc<RootCertStore>,
    ) -> Result<Self, rustls::Error> {
        let tls = MakeRustlsConnect::new(options.tls.client_config(system_roots)?);
        Ok(Self { options, tls })
    }

    /// Tries the hosts in turn. Returns the last error if all of them fail.
    pub async fn connect(&self) -> Result<(Client, Connection), ConnectError> {
        let mut hosts: Vec<&HostAddress> = self.options.hosts.iter().collect();
        if self.options.session.get_load_balance_hosts() == LoadBalanceHosts::Random {
            hosts.shuffle(&mut rand::rng());
        }
        let timeout = self.options.host_timeout.unwrap_or(Duration::MAX);
        let mut fallback = None;
        let mut last_error = ConnectError::NoMatchingHost;
        for host in hosts {
            match tokio::time::timeout(timeout, Box::pin(self.try_host(host))).await {
                Ok(Ok((session, true))) => return Ok(session),
                Ok(Ok((session, false))) if self.options.target == TargetSession::PreferStandby => {
                    fallback.get_or_insert_with(|| Box::new(session));
                }
                Ok(Ok(_)) => {}
                Ok(Err(error)) => last_error = error.into(),
                Err(_) => last_error = ConnectError::Timeout,
            }
        }
        fallback.map(|session| *session).ok_or(last_error)
    }

    /// Asks the server to cancel the query that a session is running.
    pub async fn cancel(&self, token: CancelToken) -> Result<(), Error> {
        Box::pin(token.cancel_query(self.tls.clone())).await
    }

    /// Returns the host names, for error messages.
    pub fn hosts(&self) -> String {
        let names: Vec<&str> = self.options.hosts.iter().map(|host| &*host.name).collect();
        names.join(", ")
    }

    /// Returns a session, and whether the server has the requested role.
    async fn try_host(&self, host: &HostAddress) -> Result<((Client, Connection), bool), Error> {
        let mut config = self.options.session.clone();
        config.host(&host.name).port(host.port);
        if let Some(ip) = host.ip {
            config.hostaddr(ip);
        }
        let (attributes, wants_standby) = match self.options.target {
            TargetSession::Any => (TargetSessionAttrs::Any, None),
            TargetSession::ReadWrite => (TargetSessionAttrs::ReadWrite, None),
            TargetSession::ReadOnly => (TargetSessionAttrs::ReadOnly, None),
            TargetSession::Primary => (TargetSessionAttrs::Any, Some(false)),
            TargetSession::Standby | TargetSession::PreferStandby => {
                (TargetSessionAttrs::Any, Some(true))
            }
        };
        config.target_session_attrs(attributes);
        let (client, mut connection) = Box::pin(self.negotiate(host, config)).await?;
        let Some(wants_standby) = wants_standby else {
            return Ok(((client, connection), true));
        };
        let query = client.query_typed_one("SELECT pg_catalog.pg_is_in_recovery()", &[]);
        let is_standby: bool = drive(&mut connection, query).await?.try_get(0)?;
        Ok(((client, connection), is_standby == wants_standby))
    }

    /// Connects with or without TLS. `allow` and `prefer` try the other way if the first is rejected.
    async fn negotiate(
        &self,
        host: &HostAddress,
        mut config: Config,
    ) -> Result<(Client, Connection), Error> {
        let tls = &self.options.tls;
        let (first, second) = match tls.mode.unwrap_or(SslMode::Prefer) {
            _ if host.is_socket() => (Encryption::Disable, None),
            SslMode::Disable => (Encryption::Disable, None),
            SslMode::Allow => (Encryption::Disable, Some(Encryption::Require)),
            // A server that fails verification must not be sent the password in plain text.
            SslMode::Prefer => (
                Encryption::Prefer,
                tls.roots.is_none().then_some(Encryption::Disable),
            ),
            SslMode::Require | SslMode::VerifyCa | SslMode::VerifyFull => {
                (Encryption::Require, None)
            }
        };
        let error = match Box::pin(config.ssl_mode(first).connect(self.tls.clone())).await {
            Ok(session) => return Ok(session),
            Err(error) => error,
        };
        let Some(second) = second.filter(|_| may_depend_on_encryption(&error)) else {
            return Err(error);
        };
        let retried = Box::pin(config.ssl_mode(second).connect(self.tls.clone())).await;
        retried.map_err(|next| if next.code().is_some() { next } else { error })
    }
}

/// Runs `request` while polling its connection. Notifications that arrive meanwhile are dropped.
pub async fn drive<T>(
    connection: &mut Connection,
    request: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    let mut request = pin!(request);
    tokio::select! {
        biased;
        response = &mut request => response,
        closed = connection => {
            closed?;
            request.await
        }
    }
}

/// Recognizes a failed TLS handshake, and a rejection by `pg_hba.conf` or by PgBouncer.
fn may_depend_on_encryption(error: &Error) -> bool {
    let io = error
        .source()
        .and_then(|source| source.downcast_ref::<io::Error>());
    let is_handshake = io
        .and_then(io::Error::get_ref)
        .is_some_and(|inner| inner.is::<rustls::Error>());
    is_handshake
        || matches!(
            error.code(),
            Some(&SqlState::INVALID_AUTHORIZATION_SPECIFICATION | &SqlState::PROTOCOL_VIOLATION)
        )
}
