//! TCP listeners: binding, accept loops, connection limits, TLS and bounded shutdown.
//!
//! A port is bound first and starts listening later. Its address is therefore known, and a conflict
//! is reported, before storage is touched, and no client reaches a node that then fails to start. A
//! listener never exceeds its connection limit or takes the process's last descriptors, and it
//! evicts idle connections when full. Its TLS settings can change while it runs.

mod authority;
mod connections;
mod cork;
mod encryption;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod lenient;
mod limits;
mod listeners;
mod raw_query;
mod read_quota;
mod ready_streams;
pub mod resources;
#[cfg(holdfast_sim)]
mod sim;
mod takeover;
pub mod tls;
mod when_woken;

use std::{
    cell::RefCell, convert::Infallible, future::poll_fn, io, net::SocketAddr, os::fd::AsRawFd as _,
    sync::Arc, task::Poll, time::Duration,
};

use bytes::Bytes;
use futures::StreamExt as _;
use holdfast_raft::{
    Events,
    task::{self, Tasks},
};
use hyper::{body::Incoming, service::service_fn};
use hyper_util::{
    rt::{TokioIo, TokioTimer},
    server::conn::auto,
};
#[cfg(not(holdfast_sim))]
pub use tokio::net::TcpListener;
#[cfg(not(holdfast_sim))]
use tokio::net::{TcpSocket, TcpStream};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tower::{Service, util::MapRequest};
use tracing::Instrument as _;

#[cfg(holdfast_sim)]
pub use self::sim::TcpListener;
#[cfg(holdfast_sim)]
use self::sim::{TcpSocket, TcpStream};
use self::{
    connections::InFlight,
    cork::CorkedStream,
    lenient::LenientStream,
    read_quota::ReadQuota,
    ready_streams::{ReadyStreams, StreamExecutor},
};
pub use self::{
    connections::{Caller, Connections, LINGER, ListenerLimits},
    encryption::{MaybeTlsStream, StreamReader, StreamWriter, split},
    limits::Limits,
    listeners::Listeners,
    takeover::TakeoverSlot,
    when_woken::polled_when_woken,
};

const BACKLOG: u32 = 1024;
/// The backoff after a failed accept, which usually means that descriptors ran out.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// How often connections are checked for timeouts.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);
/// How long tasks may take to notice that their connections are gone.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);
/// hyper has no smaller buffer.
const HTTP1_BUFFER_BYTES_MIN: usize = 8 << 10;

/// The stream errors in the life of a client's connection. They include data that was in flight when its request was
/// answered early. Each queues a reset, so a client that reads nothing could otherwise fill the memory.
const STREAM_ERRORS_MAX: usize = 1 << 15;

const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(30);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, thiserror::Error)]
#[error("cannot listen for {purpose} on {address}: {error}")]
pub struct ListenError {
    pub(crate) purpose: &'static str,
    pub(crate) address: SocketAddr,
    pub(crate) error: io::Error,
}

/// A socket that is bound but not yet listening.
pub struct BoundSocket {
    purpose: &'static str,
    socket: TcpSocket,
    address: SocketAddr,
}

/// A handle to a running server.
pub struct ServerHandle {
    /// Stops accepting requests.
    drain: CancellationToken,
    /// Closes the remaining connections.
    close: CancellationToken,
    tasks: Tasks,
}

/// The HTTP versions that a listener accepts.
#[derive(Debug, Clone, Copy)]
pub enum Protocol {
    Http1,
    Http2(Http2Windows),
    /// Detected per connection.
    Either(Http2Windows),
}

/// HTTP/2 windows of a listener, in bytes.
#[derive(Debug, Clone, Copy)]
pub struct Http2Windows {
    pub stream: u32,
    pub connection: u32,
    /// A frame is buffered whole before any other limit applies.
    pub frame: u32,
}

impl BoundSocket {
    /// Binds `address`. `purpose`, such as `clients`, appears in errors.
    pub fn bind(purpose: &'static str, address: SocketAddr) -> Result<Self, ListenError> {
        let failed = |error| ListenError {
            purpose,
            address,
            error,
        };
        let socket = if address.is_ipv4() {
            TcpSocket::new_v4()
        } else {
            TcpSocket::new_v6()
        }
        .map_err(failed)?;
        // SO_REUSEADDR lets a restart ignore connections in TIME_WAIT. It is off for port 0, so
        // that the kernel picks a port that nothing else uses.
        socket.set_reuseaddr(address.port() != 0).map_err(failed)?;
        socket.bind(address).map_err(failed)?;
        let address = socket.local_addr().map_err(failed)?;
        Ok(Self {
            purpose,
            socket,
            address,
        })
    }

    /// Returns the bound address, with the actual port if 0 was requested.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    pub fn open(self) -> Result<TcpListener, ListenError> {
        let Self {
            purpose,
            socket,
            address,
        } = self;
        socket.listen(BACKLOG).map_err(|error| ListenError {
            purpose,
            address,
            error,
        })
    }
}

impl ServerHandle {
    /// Spawns the future that `serve` builds from the `drain` and `close` tokens.
    pub fn start<F>(
        events: Arc<dyn Events>,
        serve: impl FnOnce(CancellationToken, CancellationToken) -> F,
    ) -> Self
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let (drain, close) = (CancellationToken::new(), CancellationToken::new());
        let tasks = Tasks::new(events);
        tasks.essential("listener", serve(drain.clone(), close.clone()));
        Self {
            drain,
            close,
            tasks,
        }
    }

    /// Waits for the server to fail and returns the reason.
    pub async fn failed(&self) -> String {
        self.tasks.failed().await
    }

    /// Gives requests in flight `grace` to finish, then closes their connections.
    pub async fn stop(self, grace: Duration) {
        self.drain.cancel();
        if tokio::time::timeout(grace, self.tasks.ended())
            .await
            .is_ok()
        {
            return;
        }
        self.close.cancel();
        if tokio::time::timeout(CLOSE_TIMEOUT, self.tasks.ended())
            .await
            .is_err()
        {
            self.tasks.stop().await;
        }
    }
}

/// Serves HTTP. Accepts connections until `drain`, then serves the open ones until they end or
/// `close` is cancelled. A failed accept is retried.
///
/// Each connection gets its own service, which is called in the connection's task. The service must
/// always be ready.
pub async fn serve<S, B>(
    listener: TcpListener,
    protocol: Protocol,
    connections: Arc<Connections>,
    make_service: impl Fn(&Caller) -> S + Clone + Send + 'static,
    until: (CancellationToken, CancellationToken),
) where
    S: Service<http::Request<Incoming>, Response = http::Response<B>, Error = Infallible>
        + Send
        + 'static,
    S::Future: Send,
    B: http_body::Body<Data = Bytes, Error: Into<Box<dyn std::error::Error + Send + Sync>>>
        + Send
        + Unpin
        + 'static,
{
    let terms = connections.clone();
    let handle_connection = move |stream, caller: Caller, drain| {
        let service = make_service(&caller);
        let terms = *terms.terms();
        async move {
            let stream = connection(stream, protocol, terms, &caller, service, &drain).await;
            // Taken in any case, because it holds the caller.
            if let Some((takeover, stream)) = caller.takeover().take().zip(stream) {
                Box::pin(run_takeover(takeover(stream), &caller, &drain)).await;
            }
        }
    };
    accept(listener, connections, handle_connection, until).await;
}

/// Adds `caller` to the extensions of each request.
pub fn with_caller<S>(
    service: S,
    caller: Caller,
) -> MapRequest<S, impl FnMut(http::Request<Incoming>) -> http::Request<Incoming>> {
    MapRequest::new(service, move |mut request: http::Request<Incoming>| {
        request.extensions_mut().insert(caller.clone());
        request
    })
}

/// Like `serve`, for any protocol. `handle_connection` must return soon after its token is cancelled.
pub async fn accept<F>(
    listener: TcpListener,
    connections: Arc<Connections>,
    handle_connection: impl Fn(MaybeTlsStream, Caller, CancellationToken) -> F + Clone + Send + 'static,
    (drain, close): (CancellationToken, CancellationToken),
) where
    F: Future<Output = ()> + Send,
{
    let tasks = TaskTracker::new();
    let mut sweep = task::every(SWEEP_INTERVAL);
    loop {
        let stream = tokio::select! {
            stream = listener.accept() => stream,
            _ = sweep.tick() => {
                connections.sweep();
                continue;
            }
            () = drain.cancelled() => break,
        };
        let (stream, address) = match stream {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection");
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        // Without capacity, close the socket at once: the client finds out, and the accept queue
        // stays short.
        let Some(caller) = connections.admit(stream.as_raw_fd(), &close) else {
            continue;
        };
        let (connections, handle_connection, drain) = (
            connections.clone(),
            handle_connection.clone(),
            drain.clone(),
        );
        let served = async move {
            // A client in its TLS handshake is about to send a request.
            let abandoned = async {
                drain.cancelled().await;
                caller.linger().await;
            };
            let accepted = tokio::select! {
                accepted = connections.accept(stream, address) => accepted,
                () = caller.ended() => return,
                () = abandoned => return,
            };
            if let Some((stream, remote)) = accepted {
                handle_connection(stream, caller.with_remote(remote), drain).await;
            }
        };
        drop(tasks.spawn(served.in_current_span()));
    }
    drop(listener);
    tasks.close();
    loop {
        tokio::select! {
            () = tasks.wait() => return,
            _ = sweep.tick() => connections.sweep(),
        }
    }
}

/// Serves HTTP on one connection until it ends. Returns the stream, unless it has failed.
async fn connection<S, B>(
    stream: MaybeTlsStream,
    protocol: Protocol,
    terms: ListenerLimits,
    caller: &Caller,
    service: S,
    drain: &CancellationToken,
) -> Option<MaybeTlsStream>
where
    S: Service<http::Request<Incoming>, Response = http::Response<B>, Error = Infallible>
        + Send
        + 'static,
    S::Future: Send,
    B: http_body::Body<Data = Bytes, Error: Into<Box<dyn std::error::Error + Send + Sync>>>
        + Send
        + Unpin
        + 'static,
{
    let (known, service) = (caller.clone(), RefCell::new(service));
    let asked = move |request: http::Request<Incoming>| {
        let in_flight = InFlight::of(known.clone());
        let (is_head, version) = (request.method() == http::Method::HEAD, request.version());
        if version == http::Version::HTTP_2 {
            known.note_http2();
        }
        let answer = service.borrow_mut().call(request);
        async move {
            let mut response = answer.await?;
            let is_switch = response.status() == http::StatusCode::SWITCHING_PROTOCOLS;
            if version != http::Version::HTTP_2 && in_flight.is_last() && !is_switch {
                close_after(&mut response, version);
            }
            Ok::<_, Infallible>(response.map(|body| in_flight.track_body(body, is_head)))
        }
    };
    let mut streams = ReadyStreams::in_this_task(caller.clone()).await;
    let builder = builder(protocol, &terms, streams.executor());
    let quota = ReadQuota::default();
    let stream = CorkedStream::new(LenientStream::new(quota.ration(stream)));
    let connection = builder.serve_connection(TokioIo::new(stream.clone()), service_fn(asked));
    let mut connection = Box::pin(connection);
    let mut must_end = polled_when_woken(caller.ended());
    let mut should_leave = polled_when_woken(async {
        tokio::select! {
            () = caller.asked_to_leave() => {}
            () = drain.cancelled() => {}
        }
        caller.linger().await;
    });
    let ended = loop {
        let served = poll_fn(|context| {
            quota.renew();
            let polled = streams.poll_connection(connection.as_mut());
            match stream.poll_send(context) {
                Poll::Ready(Err(error)) if polled.is_pending() => Poll::Ready(Err(error.into())),
                _ => polled,
            }
        });
        tokio::select! {
            // A request that has arrived is read before the connection counts as idle.
            biased;
            ended = served => break ended,
            _ = must_end.next() => return None,
            Some(()) = should_leave.next() => connection.as_mut().graceful_shutdown(),
        }
    };
    if let Err(error) = &ended {
        tracing::debug!(error, "a connection ended");
    }
    drop(connection);
    // After an error, hyper may not have shut the stream down.
    let sent = poll_fn(|context| stream.poll_send(context));
    tokio::time::timeout(CLOSE_TIMEOUT, sent).await.ok()?.ok()?;
    ended.ok()?;
    Some(stream.into_inner()?.into_inner().into_inner())
}

/// Runs the protocol that has taken over a connection, as one request in flight.
async fn run_takeover(
    protocol: impl Future<Output = ()>,
    caller: &Caller,
    drain: &CancellationToken,
) {
    let _in_flight = caller.begin_request();
    let mut must_end = polled_when_woken(async {
        tokio::select! {
            () = drain.cancelled() => caller.ask_to_leave(),
            () = caller.ended() => {}
        }
        caller.ended().await;
    });
    tokio::select! {
        biased;
        () = protocol => {}
        _ = must_end.next() => {}
    }
}

/// Makes `response` the last of its connection, if the request's `version` is HTTP/1.
pub fn close_after<B>(response: &mut http::Response<B>, version: http::Version) {
    if version < http::Version::HTTP_2 {
        // Otherwise hyper appends `keep-alive` for an HTTP/1.0 client that asked for it.
        *response.version_mut() = version;
        let close = http::HeaderValue::from_static("close");
        response
            .headers_mut()
            .insert(http::header::CONNECTION, close);
    }
}

fn builder(
    protocol: Protocol,
    terms: &ListenerLimits,
    executor: StreamExecutor,
) -> auto::Builder<StreamExecutor> {
    let mut builder = auto::Builder::new(executor);
    // hyper's header timeout also covers the time between requests. Clients may idle for longer, so
    // for them a partial header counts as idle time.
    let head_timeout = matches!(protocol, Protocol::Http1).then_some(terms.handshake);
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(head_timeout)
        .max_buf_size(HTTP1_BUFFER_BYTES_MIN.max(terms.header_bytes_max as usize));
    if let Protocol::Http2(windows) | Protocol::Either(windows) = protocol {
        // Only peers use `Protocol::Http2`. They are trusted, and keep a connection for months.
        let errors_max = matches!(protocol, Protocol::Either(_)).then_some(STREAM_ERRORS_MAX);
        builder
            .http2()
            .timer(TokioTimer::new())
            .keep_alive_interval(terms.needs_pings.then_some(KEEPALIVE_INTERVAL))
            .keep_alive_timeout(KEEPALIVE_TIMEOUT)
            .max_concurrent_streams(terms.streams_max)
            // `ReadQuota` bounds these without ending the connection.
            .max_pending_accept_reset_streams(usize::MAX)
            .max_local_error_reset_streams(errors_max)
            .max_header_list_size(terms.header_bytes_max)
            .max_frame_size(windows.frame)
            .initial_stream_window_size(windows.stream)
            .initial_connection_window_size(windows.connection);
    }
    match protocol {
        Protocol::Http1 => builder.http1_only(),
        Protocol::Http2(_) => builder.http2_only(),
        Protocol::Either(_) => builder,
    }
}

#[cfg(test)]
mod tests {
    use holdfast_raft::{Clock, harness::PATIENCE};
    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        net::TcpStream,
    };
    use tokio_rustls::TlsConnector;

    use super::*;
    use crate::tls::{self, ListenerTls};

    fn loopback(port: u16) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], port))
    }

    #[tokio::test]
    async fn bind_reserves_port_before_listening() {
        let bound = BoundSocket::bind("clients", loopback(0)).unwrap();
        let address = bound.address();
        assert_ne!(address.port(), 0);
        assert!(
            TcpStream::connect(address).await.is_err(),
            "it must not be open yet"
        );
        let _listener = bound.open().unwrap();
        TcpStream::connect(address).await.unwrap();

        let error = BoundSocket::bind("peers", address).err().unwrap();
        assert_eq!(error.error.kind(), io::ErrorKind::AddrInUse);
        assert!(
            error
                .to_string()
                .starts_with(&format!("cannot listen for peers on {address}: ")),
            "{error}"
        );
    }

    const TERMS: ListenerLimits = ListenerLimits {
        connections_max: 2,
        idle: Duration::from_secs(60),
        ..ListenerLimits::LOOSE
    };
    const WINDOWS: Http2Windows = Http2Windows {
        stream: 1 << 20,
        connection: 1 << 20,
        frame: 16 << 10,
    };
    const HTTP2: Protocol = Protocol::Http2(WINDOWS);
    const EITHER: Protocol = Protocol::Either(WINDOWS);

    /// A listener that answers each request with nothing.
    fn listening(protocol: Protocol, clock: Clock) -> (SocketAddr, Arc<Connections>, ServerHandle) {
        listening_with(TERMS, protocol, clock)
    }

    fn listening_with(
        limits: ListenerLimits,
        protocol: Protocol,
        clock: Clock,
    ) -> (SocketAddr, Arc<Connections>, ServerHandle) {
        let bound = BoundSocket::bind("clients", loopback(0)).unwrap();
        let (address, listener) = (bound.address(), bound.open().unwrap());
        let connections = Connections::new("test", limits, clock);
        let known = connections.clone();
        let service = tower::service_fn(|_| async {
            Ok::<_, Infallible>(http::Response::new(axum::body::Body::empty()))
        });
        let serving = ServerHandle::start(Arc::new(()), |drain, close| async move {
            serve(listener, protocol, known, move |_| service, (drain, close)).await;
        });
        (address, connections, serving)
    }

    /// What comes until the other side ends the connection; panics if it does not.
    async fn until_ended(stream: &mut TcpStream) -> Vec<u8> {
        let mut read = Vec::new();
        let ended = stream.read_to_end(&mut read);
        let _ = tokio::time::timeout(Duration::from_secs(20), ended)
            .await
            .expect("the connection ends in time");
        read
    }

    async fn counted(connections: &Connections, count: usize) {
        let reached = async {
            while connections.count() != count {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(20), reached)
            .await
            .expect("so many connections in time");
    }

    #[tokio::test]
    async fn silent_or_partial_preface_times_out() {
        for (protocol, begins) in [
            (Protocol::Http1, "GET / HT"),
            (Protocol::Http1, ""),
            (HTTP2, "PRI * HTTP/2.0\r\n"),
            (HTTP2, ""),
            (EITHER, ""),
            (EITHER, "PRI * HTTP/2.0\r\n"),
            (EITHER, "GET / HT"),
            (
                HTTP2,
                "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0",
            ),
        ] {
            let clock = Clock::system();
            let (address, connections, serving) = listening(protocol, clock.clone());
            let mut silent = TcpStream::connect(address).await.unwrap();
            silent.write_all(begins.as_bytes()).await.unwrap();
            counted(&connections, 1).await;
            clock.advance(Duration::from_secs(15));
            until_ended(&mut silent).await;
            counted(&connections, 0).await;
            serving.stop(Duration::ZERO).await;
        }
    }

    #[tokio::test]
    async fn idle_connection_closes_after_the_timeout() {
        let clock = Clock::system();
        let (address, connections, serving) = listening(Protocol::Http1, clock.clone());
        let mut caller = TcpStream::connect(address).await.unwrap();
        caller
            .write_all(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n")
            .await
            .unwrap();
        let mut begin = [0; 12];
        caller.read_exact(&mut begin).await.unwrap();
        assert_eq!(&begin, b"HTTP/1.1 200");
        clock.advance(Duration::from_secs(30));
        tokio::time::sleep(2 * SWEEP_INTERVAL).await;
        assert_eq!(connections.count(), 1);
        clock.advance(Duration::from_secs(30));
        until_ended(&mut caller).await;
        counted(&connections, 0).await;
        serving.stop(Duration::ZERO).await;
    }

    #[tokio::test]
    async fn silent_connections_do_not_block_new_clients() {
        let limits = ListenerLimits {
            handshake: 10 * PATIENCE,
            idle: 10 * PATIENCE,
            ..TERMS
        };
        let (address, connections, serving) =
            listening_with(limits, Protocol::Http1, Clock::system());
        let mut silent = Vec::new();
        for _ in 0..2 {
            silent.push(TcpStream::connect(address).await.unwrap());
        }
        counted(&connections, 2).await;
        let request = b"GET / HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n";
        let answered = async {
            loop {
                let mut caller = TcpStream::connect(address).await.unwrap();
                let _ = caller.write_all(request).await;
                if until_ended(&mut caller).await.starts_with(b"HTTP/1.1 200") {
                    return;
                }
            }
        };
        tokio::time::timeout(PATIENCE, answered)
            .await
            .expect("there is room long before the silent ones end by themselves");
        serving.stop(Duration::ZERO).await;
    }

    #[tokio::test]
    async fn listener_stop_closes_silent_connections() {
        let (address, connections, serving) = listening(HTTP2, Clock::system());
        let mut silent = TcpStream::connect(address).await.unwrap();
        counted(&connections, 1).await;
        serving.stop(Duration::ZERO).await;
        until_ended(&mut silent).await;
        assert_eq!(connections.count(), 0);
    }

    /// Sends a keep-alive request, and returns the head of the response.
    async fn exchange(stream: &mut TcpStream, version: &str) -> String {
        let request = format!("GET / HTTP/{version}\r\nhost: a\r\nconnection: keep-alive\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            head.push(stream.read_u8().await.unwrap().into());
        }
        head
    }

    #[tokio::test]
    async fn closing_listener_announces_the_end_of_old_and_new_connections() {
        for (protocol, version) in [(EITHER, "1.1"), (EITHER, "1.0"), (Protocol::Http1, "1.1")] {
            let (address, connections, serving) = listening(protocol, Clock::system());
            let mut old = TcpStream::connect(address).await.unwrap();
            assert!(!exchange(&mut old, version).await.contains("close"));
            connections.close_after_responses();
            for mut stream in [old, TcpStream::connect(address).await.unwrap()] {
                let head = exchange(&mut stream, version).await;
                assert!(head.contains("connection: close\r\n"), "{head}");
                assert!(until_ended(&mut stream).await.is_empty());
            }
            serving.stop(Duration::ZERO).await;
        }
    }

    #[tokio::test]
    async fn response_that_outlasts_the_listener_is_followed_by_one_more() {
        let bound = BoundSocket::bind("clients", loopback(0)).unwrap();
        let (address, listener) = (bound.address(), bound.open().unwrap());
        let connections = Connections::new("test", TERMS, Clock::system());
        let release = CancellationToken::new();
        let released = release.clone();
        let service = tower::service_fn(move |_| {
            let end = futures::stream::once(released.clone().cancelled_owned());
            let body = axum::body::Body::from_stream(end.map(|()| io::Result::Ok("a")));
            let response = http::Response::builder().header("connection", "keep-alive");
            async { Ok::<_, Infallible>(response.body(body).unwrap()) }
        });
        let serving = ServerHandle::start(Arc::new(()), |drain, close| {
            let make_service = move |_: &Caller| service.clone();
            serve(listener, EITHER, connections, make_service, (drain, close))
        });
        let mut stream = TcpStream::connect(address).await.unwrap();
        assert!(!exchange(&mut stream, "1.1").await.contains("close"));
        serving.drain.cancel();
        while TcpStream::connect(address).await.is_ok() {}
        release.cancel();
        let mut body = [0; 11];
        stream.read_exact(&mut body).await.unwrap();
        assert_eq!(&body, b"1\r\na\r\n0\r\n\r\n");
        let head = exchange(&mut stream, "1.1").await;
        assert!(head.contains("connection: close\r\n"), "{head}");
        assert_eq!(until_ended(&mut stream).await, body);
        serving.stop(Duration::ZERO).await;
    }

    #[tokio::test]
    async fn address_list_is_accepted_as_the_authority() {
        const HEADERS: u8 = 1;
        const RESET: u8 = 3;
        let (address, _, serving) = listening(EITHER, Clock::system());
        let mut caller = TcpStream::connect(address).await.unwrap();
        let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
        let request = b"\0\0\x17\x01\x05\0\0\0\x01\x82\x86\x84\x40\x0a:authority\x07a:1,b:2";
        caller.write_all(preface).await.unwrap();
        caller.write_all(request).await.unwrap();
        let mut head = [0_u8; 9];
        while !matches!(head[3], HEADERS | RESET) {
            caller.read_exact(&mut head).await.unwrap();
            let mut payload = vec![0; usize::from(u16::from_be_bytes([head[1], head[2]]))];
            caller.read_exact(&mut payload).await.unwrap();
        }
        assert_eq!(head[3], HEADERS);
        serving.stop(Duration::ZERO).await;
    }

    /// Sends `frames`, then a request on stream `last`, and returns whether that is answered before a GOAWAY.
    async fn answers_after(protocol: Protocol, frames: Vec<u8>, last: u32) -> bool {
        const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
        let (address, _, serving) = listening(protocol, Clock::system());
        let (mut reader, mut writer) = TcpStream::connect(address).await.unwrap().into_split();
        let sent = [PREFACE, &frames, &request_frame(last)].concat();
        let answered = async {
            let mut head = [0_u8; 9];
            while reader.read_exact(&mut head).await.is_ok() && head[3] != 7 {
                let mut payload = vec![0; usize::from(u16::from_be_bytes([head[1], head[2]]))];
                reader.read_exact(&mut payload).await.unwrap();
                if head[3] == 1 && head[5..] == last.to_be_bytes() {
                    return true;
                }
            }
            false
        };
        let (_, is_answered) = tokio::join!(writer.write_all(&sent), answered);
        serving.stop(Duration::ZERO).await;
        is_answered
    }

    fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
        let head = [0, 0, payload.len() as u8, kind, flags];
        [&head[..], &stream.to_be_bytes(), payload].concat()
    }

    fn request_frame(stream: u32) -> Vec<u8> {
        frame(1, 5, stream, b"\x82\x86\x84")
    }

    #[tokio::test]
    async fn cancelled_requests_never_end_their_connection() {
        const LAST: u32 = 100_001;
        let cancelled =
            |stream| [request_frame(stream), frame(3, 0, stream, &[0, 0, 0, 8])].concat();
        for protocol in [HTTP2, EITHER] {
            let frames = (1..LAST).step_by(2).flat_map(cancelled).collect();
            assert!(answers_after(protocol, frames, LAST).await, "{protocol:?}");
        }
    }

    #[tokio::test]
    async fn only_a_flood_of_late_data_ends_a_clients_connection() {
        for (protocol, count, expected) in [
            (EITHER, 5_000, true),
            (EITHER, STREAM_ERRORS_MAX as u32 + 1, false),
            (HTTP2, STREAM_ERRORS_MAX as u32 + 1, true),
        ] {
            // A stream closes those with lower IDs.
            let mut frames = request_frame(2 * count + 1);
            frames.extend((0..count).flat_map(|number| frame(0, 1, 2 * number + 1, b"a")));
            let is_answered = answers_after(protocol, frames, 2 * count + 3).await;
            assert_eq!(is_answered, expected, "{protocol:?} after {count}");
        }
    }

    /// A certificate of its own for this listener, and who trusts it.
    fn encrypted(or_plain: bool) -> (ListenerTls, TlsConnector) {
        let directory = tempfile::tempdir().unwrap();
        let file = |name: &str, text: String| {
            let file = directory.path().join(name);
            std::fs::write(&file, text).unwrap();
            file
        };
        let key = rcgen::KeyPair::generate().unwrap();
        let params = rcgen::CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
        let cert = file("crt", params.self_signed(&key).unwrap().pem());
        let key = file("key", key.serialize_pem());
        let identity = holdfast_proto::pem::read_identity(&cert, &key).unwrap();
        let accepted = tls::for_clients(
            &identity,
            tls::ClientAuth::NotRequested,
            &[b"http/1.1"],
            or_plain,
        );
        let trusts = rustls::ClientConfig::builder_with_provider(tls::provider())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(holdfast_proto::pem::read_roots(&cert).unwrap())
            .with_no_client_auth();
        (accepted.unwrap(), TlsConnector::from(Arc::new(trusts)))
    }

    const REQUEST: &[u8] = b"GET / HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n";

    /// Whether a request is answered over a new connection, in plain text or not.
    async fn is_answered(address: SocketAddr, over: Option<&TlsConnector>) -> bool {
        let mut stream = TcpStream::connect(address).await.unwrap();
        let mut read = Vec::new();
        match over {
            Some(tls) => {
                let name = "localhost".try_into().unwrap();
                let Ok(mut stream) = tls.connect(name, stream).await else {
                    return false;
                };
                stream.write_all(REQUEST).await.unwrap();
                let _ = stream.read_to_end(&mut read).await;
            }
            None => {
                stream.write_all(REQUEST).await.unwrap();
                let _ = stream.read_to_end(&mut read).await;
            }
        }
        read.starts_with(b"HTTP/1.1 200")
    }

    #[tokio::test]
    async fn tls_settings_change_at_runtime() {
        let (address, connections, serving) = listening(Protocol::Http1, Clock::system());
        let (both, trusts_both) = encrypted(true);
        let (only, trusts_only) = encrypted(false);
        assert!(is_answered(address, None).await);
        assert!(!is_answered(address, Some(&trusts_both)).await);
        connections.encrypt(Some(both));
        assert!(is_answered(address, None).await);
        assert!(is_answered(address, Some(&trusts_both)).await);
        // Who is connected in plain text has to come again.
        let mut plain = TcpStream::connect(address).await.unwrap();
        counted(&connections, 1).await;
        connections.encrypt(Some(only));
        until_ended(&mut plain).await;
        assert!(!is_answered(address, None).await);
        assert!(is_answered(address, Some(&trusts_only)).await);
        assert!(
            !is_answered(address, Some(&trusts_both)).await,
            "another certificate"
        );
        // Who refuses our certificate says so a moment later.
        let both_are_counted = async {
            while connections.handshake_failures() < 2 {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(20), both_are_counted)
            .await
            .expect("both are counted");
        serving.stop(Duration::ZERO).await;
    }

    #[tokio::test]
    async fn tls_handshake_completes_while_draining() {
        let (address, connections, serving) = listening(Protocol::Http1, Clock::system());
        let (tls, connector) = encrypted(false);
        connections.encrypt(Some(tls));
        let stream = TcpStream::connect(address).await.unwrap();
        counted(&connections, 1).await;
        serving.drain.cancel();
        while TcpStream::connect(address).await.is_ok() {}
        let name = "localhost".try_into().unwrap();
        let mut stream = connector.connect(name, stream).await.unwrap();
        stream.write_all(REQUEST).await.unwrap();
        let mut status = [0; 12];
        stream.read_exact(&mut status).await.unwrap();
        assert_eq!(&status, b"HTTP/1.1 200");
        serving.stop(Duration::ZERO).await;
    }

    #[tokio::test]
    async fn stalled_tls_handshake_times_out() {
        let clock = Clock::system();
        let (address, connections, serving) = listening(Protocol::Http1, clock.clone());
        for or_plain in [false, true] {
            connections.encrypt(Some(encrypted(or_plain).0));
            // Nothing at all, and the beginning of a hello.
            for begins in [&b""[..], &[22, 3, 1, 1, 0, 1]] {
                let mut silent = TcpStream::connect(address).await.unwrap();
                silent.write_all(begins).await.unwrap();
                counted(&connections, 1).await;
                clock.advance(Duration::from_secs(15));
                until_ended(&mut silent).await;
                counted(&connections, 0).await;
            }
        }
        serving.stop(Duration::ZERO).await;
    }

    #[tokio::test]
    async fn listener_panic_is_reported() {
        let serving = ServerHandle::start(Arc::new(()), |_, _| async { panic!("it stops") });
        let why = serving.failed().await;
        assert!(why.contains("listener"), "{why}");
    }

    #[tokio::test]
    async fn stop_closes_a_server_that_never_drains() {
        let serving = ServerHandle::start(Arc::new(()), |_drain, close| async move {
            close.cancelled().await
        });
        let close = serving.close.clone();
        serving.stop(Duration::ZERO).await;
        assert!(close.is_cancelled());
        ServerHandle::start(Arc::new(()), |_, _| std::future::pending())
            .stop(Duration::ZERO)
            .await;
    }
}
