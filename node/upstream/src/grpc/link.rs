//! The HTTP/2 connection to a loader, dialled on first use and shared by all calls.
//!
//! ```text
//! call ─► checkout ─┬─► the current connection, established or still dialling
//!                   └─► a new one, if there is none, it has closed, or it is a minute old
//! ```
//! The age limit picks up DNS changes. Concurrent calls share one dial, and a connection that left
//! a call without a response is not reused, unless it only refused that stream. No keepalive pings
//! are sent, because gRPC servers treat them as abuse and disconnect.

use std::{
    error::Error,
    fmt,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use futures::{
    FutureExt as _,
    future::{BoxFuture, Shared},
};
use h2::Reason;
use holdfast_runtime::{clock::Clock, task};
use http::{Request, Response, Uri};
use hyper::client::conn::http2::SendRequest;
use hyper_util::{
    client::legacy::connect::HttpConnector,
    rt::{TokioExecutor, TokioIo},
};
use parking_lot::Mutex;
use rustls::{ClientConfig, pki_types::ServerName};
use tokio_rustls::TlsConnector;
use tokio_util::{either::Either, task::AbortOnDropHandle};
use tonic::body::Body;
use tower::{BoxError, Service, ServiceExt as _};

use crate::{
    cause,
    http::{CompleteBody, connection::http2_builder},
};

/// Maximum age at which a connection takes new calls.
const AGE_MAX: Duration = Duration::from_secs(60);

pub(super) struct LoaderLink {
    dialer: Arc<Dialer>,
    dialled: Mutex<Option<SharedDial>>,
    clock: Clock,
}

struct Dialer {
    url: Uri,
    tls: Option<TlsConnector>,
    connect_timeout: Duration,
}

#[derive(Clone)]
struct SharedDial {
    /// On the monotonic clock. Also identifies the connection.
    at: Duration,
    connection: Shared<BoxFuture<'static, Result<Connection, String>>>,
}

/// A multiplexed HTTP/2 connection. It closes when the last clone is dropped.
#[derive(Debug, Clone)]
pub(super) struct Connection {
    sender: SendRequest<Body>,
    _driver: Arc<AbortOnDropHandle<()>>,
}

/// One call's use of the shared connection.
pub(super) struct ConnectionLease<'l> {
    link: &'l LoaderLink,
    pub(super) connection: Connection,
    pub(super) dialled_at: Duration,
    /// Set until a response arrives: a cancelled call may be the only sign of a dead connection.
    pub(super) is_dead: bool,
}

/// Why a call never reached the loader's code (RFC 9113 §8.7).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Unprocessed {
    /// The connection is still usable.
    StreamRefused,
    /// The server is retiring the connection, as it does at its maximum connection age.
    ConnectionClosing,
}

impl Unprocessed {
    /// Returns `None` if the loader may have seen the call that failed with `error`.
    pub(super) fn of(error: &(dyn Error + 'static)) -> Option<Self> {
        let mut chain = std::iter::successors(Some(error), |&error| error.source());
        chain.find_map(|error| {
            if let Some(error) = error.downcast_ref::<hyper::Error>() {
                // hyper reports a call that was still waiting for a free stream as a user error.
                let is_unsent = error.is_canceled() || error.is_closed() || error.is_user();
                return is_unsent.then_some(Self::ConnectionClosing);
            }
            let error = error.downcast_ref::<h2::Error>()?;
            match error.reason()? {
                Reason::REFUSED_STREAM => Some(Self::StreamRefused),
                Reason::NO_ERROR if error.is_go_away() => Some(Self::ConnectionClosing),
                _ => None,
            }
        })
    }
}

impl LoaderLink {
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
    pub(super) async fn checkout(&self) -> Result<ConnectionLease<'_>, String> {
        let SharedDial { at, connection } = self.dialled();
        let connection = connection.await;
        Ok(ConnectionLease {
            link: self,
            connection: connection?,
            dialled_at: at,
            is_dead: true,
        })
    }

    fn dialled(&self) -> SharedDial {
        let now = self.clock.monotonic();
        let mut dialled = self.dialled.lock();
        match &*dialled {
            Some(usable) if usable.is_usable(now) => usable.clone(),
            _ => {
                // Spawned, so that the dial completes even if this call is cancelled.
                let dials = task::spawn(self.dialer.clone().dial());
                let connection =
                    dials.map(|dialled| dialled.unwrap_or_else(|error| Err(error.to_string())));
                let new = SharedDial {
                    at: now,
                    connection: connection.boxed().shared(),
                };
                dialled.insert(new).clone()
            }
        }
    }
}

impl fmt::Debug for LoaderLink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Link")
    }
}

impl SharedDial {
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

    /// Connects, trying every address of the host.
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
        let mut builder = http2_builder(TokioExecutor::new());
        // A server refuses streams beyond its limit, which is unknown until its settings arrive.
        builder.initial_max_send_streams(1_usize);
        let (sender, connection) = builder.handshake(TokioIo::new(io)).await?;
        // Not in the span of the call that happened to dial: the connection outlives it.
        let driver = tokio::spawn(async move { _ = connection.await });
        Ok(Self {
            sender,
            _driver: Arc::new(AbortOnDropHandle::new(driver)),
        })
    }
}

impl Service<Request<Body>> for Connection {
    type Response = Response<CompleteBody>;
    type Error = hyper::Error;
    type Future = BoxFuture<'static, hyper::Result<Response<CompleteBody>>>;

    /// Always ready, so that a connection error surfaces as the call's own failure.
    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<hyper::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let mut sender = self.sender.clone();
        let answered = async move {
            sender.ready().await?;
            let response = sender.send_request(request).await?;
            Ok(CompleteBody::of_response(response))
        };
        answered.boxed()
    }
}

impl ConnectionLease<'_> {
    /// Has later calls use another connection.
    pub(super) fn retire(&self) {
        let mut dialled = self.link.dialled.lock();
        dialled.take_if(|dialled| dialled.at == self.dialled_at);
    }
}

impl Drop for ConnectionLease<'_> {
    fn drop(&mut self) {
        if self.is_dead {
            self.retire();
        }
    }
}
