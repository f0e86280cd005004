//! The connection to a Redis server, over which all calls are pipelined.
//!
//! ```text
//! call ─┐                         ┌─ healthy and under a minute old: shared
//! call ─┼─► current connection ───┤
//! call ─┘                         └─ otherwise one call dials and the others wait for it
//! ```
//! The age limit picks up DNS changes. A connection that left a call without a reply is replaced
//! too. Text from the server is never logged.

use std::{
    collections::BTreeMap,
    fmt, io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures::{
    FutureExt as _,
    future::{BoxFuture, Shared},
};
use holdfast_proto::v1::FailureClass;
use holdfast_runtime::clock::Clock;
use parking_lot::Mutex;
use redis::{
    AsyncConnectionConfig, ErrorKind, Pipeline, RedisConnectionInfo, RedisError, Value,
    aio::{ConnectionLike as _, MultiplexedConnection},
};
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;
use tokio_util::task::AbortOnDropHandle;
use url::{Host, Url};

use crate::{
    FetchFailed,
    calls::retiring_connection,
    http::dial::{ADDRESSES_MAX, connect_first, interleaved},
    secret::Secret,
};

/// Maximum age at which a connection takes new calls.
const AGE_MAX: Duration = Duration::from_secs(60);
/// Minimum interval between repeats of the same warning.
const WARN_INTERVAL: Duration = Duration::from_secs(60);
const PORT: u16 = 6379;

/// The address, user and database of a Redis server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Address {
    host: String,
    port: u16,
    pub is_tls: bool,
    user: Option<String>,
    database: i64,
}

/// Why a Redis URL is invalid. The error omits the URL, which may contain a password.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum InvalidAddress {
    #[error("expected a URL such as `redis://cache.example.com:6379/0`, or `rediss://` for TLS")]
    Url,
    #[error("the URL must not contain a password; set `password: ${{secret:name}}` instead")]
    Password,
    #[error("the URL path must be a database number, such as `/0`")]
    Database,
}

/// A server and the connection to it.
#[derive(Debug)]
pub(super) struct Server {
    dialer: Arc<Dialer>,
    now: Mutex<Option<SharedDial>>,
}

/// The settings for opening a connection.
pub(super) struct Dialer {
    /// The upstream's name.
    pub(super) upstream: String,
    pub(super) address: Address,
    pub(super) password: Option<Secret>,
    /// `None` disables TLS.
    pub(super) tls: Option<TlsConnector>,
    pub(super) connect_timeout: Duration,
    pub(super) fetch_timeout: Duration,
    pub(super) clock: Clock,
    /// When each warning was last logged.
    pub(super) warned_at: Mutex<BTreeMap<&'static str, Duration>>,
}

/// A connection attempt: pending, established or failed.
type SharedDial = Shared<BoxFuture<'static, Result<Arc<Connection>, Arc<ConnectError>>>>;

#[derive(Debug)]
struct Connection {
    commands: MultiplexedConnection,
    dialled_at: Duration,
    /// Set once a call on this connection goes without a reply.
    is_retired: AtomicBool,
    _driver: AbortOnDropHandle<()>,
}

/// Retires the connection if dropped before the reply arrives. Calls already using it continue.
struct InFlightGuard<'c>(Option<&'c Connection>);

/// Why a connection could not be opened.
#[derive(Debug, thiserror::Error)]
enum ConnectError {
    #[error("connecting took longer than the connect timeout")]
    Timeout,
    #[error("cannot connect: {0}")]
    Connect(#[from] io::Error),
    #[error("{0}")]
    Refused(&'static str),
    /// Omits the underlying error, which may quote the server.
    #[error("the server's response is not valid Redis protocol")]
    Protocol,
}

impl Address {
    pub fn parse(text: &str) -> Result<Self, InvalidAddress> {
        let url = Url::parse(text).map_err(|_| InvalidAddress::Url)?;
        let is_tls = match url.scheme() {
            "redis" => false,
            "rediss" => true,
            _ => return Err(InvalidAddress::Url),
        };
        if url.password().is_some() {
            return Err(InvalidAddress::Password);
        }
        let host = match url.host() {
            Some(Host::Ipv6(address)) => address.to_string(),
            Some(host) => host.to_string(),
            None => return Err(InvalidAddress::Url),
        };
        let database = match url.path().trim_start_matches('/') {
            "" => 0,
            number => number.parse().map_err(|_| InvalidAddress::Database)?,
        };
        if host.is_empty() || url.query().is_some() || url.fragment().is_some() || database < 0 {
            return Err(InvalidAddress::Database);
        }
        let user = percent_encoding::percent_decode_str(url.username()).decode_utf8();
        let user = user.map_err(|_| InvalidAddress::Url)?;
        Ok(Self {
            host,
            port: url.port().unwrap_or(PORT),
            is_tls,
            user: (!user.is_empty()).then(|| user.into_owned()),
            database,
        })
    }

    pub fn has_user(&self) -> bool {
        self.user.is_some()
    }
}

impl Server {
    pub(super) fn new(dialer: Dialer) -> Self {
        Self {
            dialer: Arc::new(dialer),
            now: Mutex::default(),
        }
    }

    /// Returns all replies, including errors. A server may close a connection at any time, so the
    /// commands, which only read, are then retried once on a new one.
    pub(super) async fn query(&self, commands: &Pipeline) -> Result<Vec<Value>, FetchFailed> {
        match self.query_once(commands).await {
            Err(failed) if failed.class == FailureClass::Incomplete => {
                self.query_once(commands).await
            }
            answered => answered,
        }
    }

    async fn query_once(&self, commands: &Pipeline) -> Result<Vec<Value>, FetchFailed> {
        let connection = self.connection().await;
        let connection =
            connection.map_err(|error| FetchFailed::from(FailureClass::Connect).because(error))?;
        let mut unanswered = InFlightGuard(Some(&connection));
        let mut shared = connection.commands.clone();
        let replies = shared.req_packed_commands(commands, 0, commands.len());
        let retire = || connection.is_retired.store(true, Ordering::Relaxed);
        let replies = retiring_connection(self.dialer.fetch_timeout, replies, retire).await;
        let replies = replies.map_err(|error| {
            let upstream = self.dialer.upstream.as_str();
            tracing::debug!(upstream, kind = ?error.kind(),
                "the connection ended"
            );
            FailureClass::Incomplete
        })?;
        unanswered.0 = None;
        Ok(replies)
    }

    /// See [`Dialer::warn_throttled`].
    pub(super) fn warn_throttled(&self, what: &'static str) {
        self.dialer.warn_throttled(what);
    }

    fn connection(&self) -> SharedDial {
        let mut now = self.now.lock();
        if let Some(dialled) = now.as_ref().filter(|dialled| self.is_usable(dialled)) {
            return dialled.clone();
        }
        let dialer = self.dialer.clone();
        let dial = async move { dialer.dial().await.map(Arc::new) };
        let dialled = dial.boxed().shared();
        *now = Some(dialled.clone());
        dialled
    }

    fn is_usable(&self, dialled: &SharedDial) -> bool {
        match dialled.peek() {
            Some(Ok(connection)) => {
                let now = self.dialer.clock.monotonic();
                let age = now.saturating_sub(connection.dialled_at);
                age < AGE_MAX && !connection.is_retired.load(Ordering::Relaxed)
            }
            Some(Err(_)) => false,
            // If this is the only reference, every call that waited for the dial was cancelled.
            None => dialled.strong_count() > Some(1),
        }
    }
}

impl Dialer {
    /// Logs a problem that affects more than one key, at most once a minute.
    fn warn_throttled(&self, what: &'static str) {
        let now = self.clock.monotonic();
        let mut warned_at = self.warned_at.lock();
        if warned_at
            .get(what)
            .is_none_or(|&at| now >= at + WARN_INTERVAL)
        {
            warned_at.insert(what, now);
            tracing::warn!(upstream = self.upstream, "{what}");
        }
    }

    async fn dial(&self) -> Result<Connection, Arc<ConnectError>> {
        let connected = tokio::time::timeout(self.connect_timeout, self.connect()).await;
        connected
            .unwrap_or(Err(ConnectError::Timeout))
            .map_err(|error| {
                match error {
                    ConnectError::Refused(why) => self.warn_throttled(why),
                    _ => tracing::debug!(upstream = self.upstream, %error,
                        "cannot connect"
                    ),
                }
                Arc::new(error)
            })
    }

    async fn connect(&self) -> Result<Connection, ConnectError> {
        let dialled_at = self.clock.monotonic();
        let address = &self.address;
        let found = tokio::net::lookup_host((&*address.host, address.port)).await?;
        let found = interleaved(found.take(ADDRESSES_MAX).collect());
        let stream = connect_first(found).await?;
        stream.set_nodelay(true)?;
        let Some(tls) = &self.tls else {
            return self.open(stream, dialled_at).await;
        };
        let name = ServerName::try_from(address.host.clone()).map_err(io::Error::other)?;
        self.open(tls.connect(name, stream).await?, dialled_at)
            .await
    }

    async fn open(
        &self,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        dialled_at: Duration,
    ) -> Result<Connection, ConnectError> {
        let address = &self.address;
        let mut info = RedisConnectionInfo::default()
            .set_db(address.database)
            .set_skip_set_lib_name();
        if let Some(user) = &address.user {
            info = info.set_username(user);
        }
        if let Some(password) = &self.password {
            info = info.set_password(password.expose_password());
        }
        // Callers apply their own timeouts.
        let config = AsyncConnectionConfig::new().set_response_timeout(None);
        let opened = MultiplexedConnection::new_with_config(&info, stream, config).await;
        let (commands, driver) = opened.map_err(|error| connect_error(&error))?;
        // Not in the span of the call that happened to dial: the connection outlives it.
        let driver = AbortOnDropHandle::new(tokio::spawn(driver));
        Ok(Connection {
            commands,
            dialled_at,
            is_retired: AtomicBool::new(false),
            _driver: driver,
        })
    }
}

impl fmt::Debug for Dialer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Dialer").field(&self.address).finish()
    }
}

impl Drop for InFlightGuard<'_> {
    fn drop(&mut self) {
        if let Some(connection) = self.0 {
            connection.is_retired.store(true, Ordering::Relaxed);
        }
    }
}

fn connect_error(error: &RedisError) -> ConnectError {
    match error.kind() {
        ErrorKind::AuthenticationFailed => {
            ConnectError::Refused("the server rejected the user or password")
        }
        _ if error.to_string().contains("unknown command") => {
            ConnectError::Refused(super::NO_DATA_COMMANDS)
        }
        ErrorKind::Server(_) => ConnectError::Refused(
            "the server rejected the database number; check it, and that the user's ACL includes `+select`",
        ),
        ErrorKind::Io => io::Error::from(io::ErrorKind::ConnectionAborted).into(),
        _ => ConnectError::Protocol,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_a_url_without_a_password() {
        let parsed = Address::parse("rediss://re%40der@[::1]/3").unwrap();
        let wanted = Address {
            host: "::1".to_owned(),
            port: PORT,
            is_tls: true,
            user: Some("re@der".to_owned()),
            database: 3,
        };
        assert_eq!(parsed, wanted);
        let plain = Address::parse("redis://127.0.0.1:7").unwrap();
        assert_eq!(
            (&*plain.host, plain.port, plain.database),
            ("127.0.0.1", 7, 0)
        );
        for (text, fault) in [
            ("cache:6379", InvalidAddress::Url),
            ("cache", InvalidAddress::Url),
            ("http://cache", InvalidAddress::Url),
            ("redis:///0", InvalidAddress::Url),
            ("redis://:hunter2@cache", InvalidAddress::Password),
            ("redis://u:hunter2@cache", InvalidAddress::Password),
            ("redis://cache/a", InvalidAddress::Database),
            ("redis://cache/-1", InvalidAddress::Database),
            ("redis://cache/0?password=hunter2", InvalidAddress::Database),
        ] {
            assert_eq!(Address::parse(text), Err(fault), "{text}");
            assert!(!fault.to_string().contains("hunter2"));
        }
    }
}
