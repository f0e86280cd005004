//! The way to a loader: one connection for all calls, made when the first one needs it.
//!
//! ```text
//! call ─► lend ─┬─► the connection that is there, or is being made
//!               └─► a new one: there is none, it ended, or it is a minute old
//! ```
//! Promises that a name that moved is followed, that those who need a connection while it is made wait
//! for the same one, and that one which left a call without an answer is lent to nobody else. No pings:
//! gRPC servers take those for an attack and hang up. Must never know what is asked for.

use std::{
    fmt,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use futures::{
    FutureExt as _,
    future::{BoxFuture, Shared},
};
use holdfast_raft::{Clock, task};
use http::{Request, Response, Uri};
use hyper::{
    body::Incoming,
    client::conn::http2::{self, SendRequest},
};
use hyper_util::{
    client::legacy::connect::HttpConnector,
    rt::{TokioExecutor, TokioIo, TokioTimer},
};
use parking_lot::Mutex;
use rustls::{ClientConfig, pki_types::ServerName};
use tokio_rustls::TlsConnector;
use tokio_util::{either::Either, task::AbortOnDropHandle};
use tonic::body::Body;
use tower::{BoxError, Service, ServiceExt as _};

use crate::upstream::cause;

/// How long after it was dialled a connection may take another call.
const AGE_MAX: Duration = Duration::from_secs(60);
/// What one stream and all of them may send before it is read.
const STREAM_WINDOW_BYTES: u32 = 2 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 8 << 20;
/// Response headers, as HTTP/2 counts them.
const HEADER_LIST_BYTES_MAX: u32 = 64 << 10;

pub(super) struct Link {
    dialer: Arc<Dialer>,
    dialled: Mutex<Option<Dialled>>,
    clock: Clock,
}

struct Dialer {
    url: Uri,
    tls: Option<TlsConnector>,
    connect_timeout: Duration,
}

#[derive(Clone)]
struct Dialled {
    /// On the monotonic clock: no two have the same.
    at: Duration,
    connection: Shared<BoxFuture<'static, Result<Connection, String>>>,
}

/// HTTP/2, with as many calls as there are. It closes with its last holder.
#[derive(Debug, Clone)]
pub(super) struct Connection {
    sender: SendRequest<Body>,
    _driver: Arc<AbortOnDropHandle<()>>,
}

/// A connection for one call.
pub(super) struct Lent<'l> {
    link: &'l Link,
    connection: Connection,
    pub(super) dialled_at: Duration,
    /// Until it has brought an answer: a call that is given up may be the only sign of it.
    pub(super) is_dead: bool,
}

impl Link {
    pub(super) fn new(
        url: Uri,
        tls: Option<ClientConfig>,
        connect_timeout: Duration,
        clock: Clock,
    ) -> Self {
        let tls = tls.map(|mut config| {
            config.alpn_protocols = vec![b"h2".to_vec()];
            TlsConnector::from(Arc::new(config))
        });
        Self {
            dialer: Arc::new(Dialer {
                url,
                tls,
                connect_timeout,
            }),
            dialled: Mutex::default(),
            clock,
        }
    }

    /// Returns the shared connection, or the reason why it could not be established.
    pub(super) async fn lend(&self) -> Result<Lent<'_>, String> {
        let Dialled { at, connection } = self.dialled();
        let connection = connection.await;
        Ok(Lent {
            link: self,
            connection: connection?,
            dialled_at: at,
            is_dead: true,
        })
    }

    fn dialled(&self) -> Dialled {
        let now = self.clock.monotonic();
        let mut dialled = self.dialled.lock();
        match &*dialled {
            Some(usable) if usable.is_usable(now) => usable.clone(),
            _ => {
                // It is made also if who needed it is gone.
                let dials = task::spawn(self.dialer.clone().dial());
                let connection =
                    dials.map(|dialled| dialled.unwrap_or_else(|error| Err(error.to_string())));
                let new = Dialled {
                    at: now,
                    connection: connection.boxed().shared(),
                };
                dialled.insert(new).clone()
            }
        }
    }
}

impl fmt::Debug for Link {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Link")
    }
}

impl Dialled {
    fn is_usable(&self, now: Duration) -> bool {
        let is_open = |made: &Result<Connection, String>| {
            let sender = made.as_ref().map(|connection| &connection.sender);
            sender.is_ok_and(|sender| !sender.is_closed())
        };
        now.saturating_sub(self.at) < AGE_MAX && self.connection.peek().is_none_or(is_open)
    }
}

impl Dialer {
    async fn dial(self: Arc<Self>) -> Result<Connection, String> {
        match tokio::time::timeout(self.connect_timeout, self.connect()).await {
            Ok(connected) => connected.map_err(|error| cause::chain(&*error)),
            Err(_) => Err("no connection within connect_timeout".to_owned()),
        }
    }

    /// Every address of the name is tried.
    async fn connect(&self) -> Result<Connection, BoxError> {
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(Some(self.connect_timeout));
        let stream = tcp.oneshot(self.url.clone()).await?.into_inner();
        let Some(tls) = &self.tls else {
            return Ok(Connection::open(Either::Left(stream)).await?);
        };
        let host = self.url.host().unwrap_or_default();
        let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned())?;
        let stream = tls.connect(name, stream).await?;
        Ok(Connection::open(Either::Right(stream)).await?)
    }
}

impl Connection {
    async fn open(
        io: Either<tokio::net::TcpStream, tokio_rustls::client::TlsStream<tokio::net::TcpStream>>,
    ) -> hyper::Result<Self> {
        let (sender, connection) = http2::Builder::new(TokioExecutor::new())
            .timer(TokioTimer::new())
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .max_header_list_size(HEADER_LIST_BYTES_MAX)
            .handshake(TokioIo::new(io))
            .await?;
        // Not in the span of the call that happened to dial: the connection outlives it.
        let driver = tokio::spawn(async move { _ = connection.await });
        Ok(Self {
            sender,
            _driver: Arc::new(AbortOnDropHandle::new(driver)),
        })
    }
}

impl Service<Request<Body>> for Connection {
    type Response = Response<Incoming>;
    type Error = hyper::Error;
    type Future = BoxFuture<'static, hyper::Result<Response<Incoming>>>;

    /// Always: what is wrong with it is to be the call's own failure.
    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<hyper::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let mut sender = self.sender.clone();
        let answered = async move {
            sender.ready().await?;
            sender.send_request(request).await
        };
        answered.boxed()
    }
}

impl Lent<'_> {
    pub(super) fn connection(&self) -> Connection {
        self.connection.clone()
    }
}

impl Drop for Lent<'_> {
    fn drop(&mut self) {
        if self.is_dead {
            let mut dialled = self.link.dialled.lock();
            dialled.take_if(|dialled| dialled.at == self.dialled_at);
        }
    }
}
