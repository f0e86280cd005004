//! Opens connections: DNS, Happy Eyeballs (RFC 8305), proxies and TLS.
//!
//! The request's `AddressPolicy` is checked against resolved addresses, not names. A proxy resolves
//! names itself, so behind one only literal addresses are checked. If a Unix socket is configured,
//! all connections go there and none to the network.

use std::{
    fmt, io,
    net::{IpAddr, SocketAddr, ToSocketAddrs as _},
    path::PathBuf,
    pin::pin,
    sync::Arc,
    time::Duration,
};

use futures::{StreamExt, stream::FuturesUnordered};
use holdfast_runtime::clock::Clock;
use rustls::{ClientConfig, pki_types::ServerName};
use tokio::{
    net::{TcpStream, UnixStream},
    sync::Semaphore,
};
use tokio_rustls::TlsConnector;
use url::Host;

use super::{
    connection::Connection,
    origin::Origin,
    proxy::{Proxy, ProxyError},
    redirect::AddressPolicy,
    tunnel::{RouteMemory, Tunnel},
};
use crate::http::socket::{DialError, Socket};

/// The head start of each address over the next (RFC 8305 §5).
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);
/// Maximum number of addresses tried for one name.
pub(crate) const ADDRESSES_MAX: usize = 16;
/// Maximum concurrent DNS lookups per upstream. They share threads with disk reads, and a hung
/// lookup keeps its thread even after its fetch is cancelled.
const LOOK_UPS_MAX: usize = 4;

#[derive(Clone)]
pub(super) struct Dialer {
    /// A Unix socket that replaces every host.
    socket: Option<PathBuf>,
    proxy: Option<Proxy>,
    tls: TlsConnector,
    /// Has no client certificate. Used after a redirect away from the configured origin.
    anonymous_tls: TlsConnector,
    connect_timeout: Duration,
    /// The TLS handshake is limited only by the call's own timeout.
    is_handshake_patient: bool,
    look_ups: Arc<Semaphore>,
    route: Arc<RouteMemory>,
    clock: Clock,
}

impl Dialer {
    pub(super) fn new(tls: ClientConfig, connect_timeout: Duration, clock: Clock) -> Self {
        let tls = TlsConnector::from(Arc::new(tls));
        Self {
            socket: None,
            proxy: None,
            anonymous_tls: tls.clone(),
            tls,
            connect_timeout,
            is_handshake_patient: false,
            look_ups: Arc::new(Semaphore::new(LOOK_UPS_MAX)),
            route: Arc::default(),
            clock,
        }
    }

    pub(super) fn with_anonymous_tls(self, tls: ClientConfig) -> Self {
        Self {
            anonymous_tls: TlsConnector::from(Arc::new(tls)),
            ..self
        }
    }

    /// Returns a dialer that never presents the client certificate.
    pub(super) fn anonymous(&self) -> Self {
        Self {
            tls: self.anonymous_tls.clone(),
            ..self.clone()
        }
    }

    pub(super) fn with_patient_handshake(self, is_handshake_patient: bool) -> Self {
        Self {
            is_handshake_patient,
            ..self
        }
    }

    pub(super) fn with_socket(self, socket: Option<PathBuf>) -> Self {
        Self { socket, ..self }
    }

    pub(super) fn with_proxy(self, proxy: Option<Proxy>) -> Self {
        Self { proxy, ..self }
    }

    /// Returns the proxy if it forwards the requests for `origin` instead of tunnelling them.
    pub(super) fn forwarding_proxy(&self, origin: &Origin) -> Option<&Proxy> {
        self.proxy
            .as_ref()
            .filter(|proxy| proxy.forwards_to(origin))
    }

    pub(super) async fn dial(
        &self,
        origin: &Origin,
        policy: &AddressPolicy,
        tunnel: Option<&Tunnel>,
    ) -> Result<Connection, DialError> {
        let dialled_at = self.clock.monotonic();
        let mut late = pin!(tokio::time::sleep(self.connect_timeout));
        let direct = || Box::pin(self.connect(origin, policy));
        let connect = async {
            match tunnel {
                Some(tunnel) => {
                    Box::pin(tunnel.connect(origin, direct, &self.route, self.connect_timeout))
                        .await
                }
                None => direct().await,
            }
        };
        let socket = tokio::select! {
            biased;
            connected = connect => connected?,
            () = &mut late => return Err(DialError::Timeout),
        };
        let is_tunnelled = socket.is_tunnelled;
        let mut connection = tokio::select! {
            biased;
            opened = Box::pin(self.handshake(socket, origin, policy, dialled_at)) => opened?,
            () = late, if !self.is_handshake_patient => return Err(DialError::Timeout),
        };
        connection.is_tunnelled = is_tunnelled;
        Ok(connection)
    }

    /// Connects from this node.
    pub(super) async fn connect(
        &self,
        origin: &Origin,
        policy: &AddressPolicy,
    ) -> Result<Socket, DialError> {
        if let Some(socket) = &self.socket {
            let stream = UnixStream::connect(socket).await;
            return Ok(Socket::direct(stream.map_err(DialError::Connect)?, None));
        }
        if let Some(proxy) = &self.proxy {
            let address = origin.literal_address();
            if address.is_some_and(|address| !policy.permits(address)) {
                return Err(DialError::Forbidden);
            }
            let stream = self
                .connect_to_proxy(proxy)
                .await
                .map_err(ProxyError::Connect)?;
            if proxy.forwards_to(origin) {
                return Ok(Socket::direct(stream, address));
            }
            return Ok(Socket::direct(proxy.tunnel(stream, origin).await?, address));
        }
        let mut addresses = self.resolve(origin).await.map_err(DialError::Resolve)?;
        addresses.retain(|address| policy.permits(*address));
        if addresses.is_empty() {
            return Err(DialError::Forbidden);
        }
        let (stream, address) = open(addresses).await.map_err(DialError::Connect)?;
        Ok(Socket::direct(stream, Some(address)))
    }

    async fn connect_to_proxy(&self, proxy: &Proxy) -> io::Result<TcpStream> {
        let addresses = self.resolve(&proxy.address).await?;
        let stream = connect_first(interleaved(addresses)).await?;
        stream.set_nodelay(true)?;
        Ok(stream)
    }

    /// Performs the TLS handshake, if the origin uses TLS, and then the HTTP handshake.
    async fn handshake(
        &self,
        Socket {
            stream, address, ..
        }: Socket,
        origin: &Origin,
        policy: &AddressPolicy,
        dialled_at: Duration,
    ) -> Result<Connection, DialError> {
        let (own, clock) = (origin.clone(), &self.clock);
        if !origin.is_tls {
            return Ok(Connection::open(stream, false, own, address, dialled_at, clock).await?);
        }
        let tls = if policy.is_home(origin) {
            &self.tls
        } else {
            &self.anonymous_tls
        };
        let stream = tls
            .connect(server_name(&origin.host)?, stream)
            .await
            .map_err(DialError::from_tls)?;
        let is_http2 = stream.get_ref().1.alpn_protocol() == Some(b"h2");
        Ok(Connection::open(stream, is_http2, own, address, dialled_at, clock).await?)
    }

    /// Resolves the origin to at least one address.
    async fn resolve(&self, origin: &Origin) -> io::Result<Vec<SocketAddr>> {
        let port = origin.port;
        let name = match &origin.host {
            Host::Ipv4(ip) => return Ok(vec![SocketAddr::new(IpAddr::V4(*ip), port)]),
            Host::Ipv6(ip) => return Ok(vec![SocketAddr::new(IpAddr::V6(*ip), port)]),
            Host::Domain(name) => name.clone(),
        };
        let permit = self
            .look_ups
            .clone()
            .acquire_owned()
            .await
            .map_err(io::Error::other)?;
        let found = holdfast_runtime::task::blocking(move || {
            let _held_until_the_look_up_ends = permit;
            (name.as_str(), port)
                .to_socket_addrs()
                .map(|addresses| addresses.take(ADDRESSES_MAX).collect::<Vec<_>>())
        });
        let addresses = found.await.map_err(io::Error::other)??;
        if addresses.is_empty() {
            return Err(io::Error::new(io::ErrorKind::NotFound, "no address"));
        }
        Ok(addresses)
    }
}

impl fmt::Debug for Dialer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Dialer")
    }
}

fn server_name(host: &Host) -> Result<ServerName<'static>, DialError> {
    match host {
        Host::Ipv4(ip) => Ok(IpAddr::V4(*ip).into()),
        Host::Ipv6(ip) => Ok(IpAddr::V6(*ip).into()),
        Host::Domain(name) => ServerName::try_from(name.clone())
            .map_err(|error| DialError::Tls(io::Error::other(error))),
    }
}

/// Connects to one of `addresses`, and returns which.
#[cfg(not(holdfast_sim))]
async fn open(addresses: Vec<SocketAddr>) -> io::Result<(TcpStream, SocketAddr)> {
    let stream = connect_first(interleaved(addresses)).await?;
    let address = stream.peer_addr()?;
    stream.set_nodelay(true)?;
    Ok((stream, address))
}

#[cfg(holdfast_sim)]
async fn open(
    addresses: Vec<SocketAddr>,
) -> io::Result<(holdfast_runtime::sim::TcpStream, SocketAddr)> {
    let address = *addresses.first().ok_or(io::ErrorKind::NotFound)?;
    let connecting = holdfast_runtime::sim::host().connect(&address.to_string());
    Ok((connecting.await?, address))
}

/// Alternates address families, starting with the system's first choice, so that a host with broken
/// IPv6 gets IPv4 on the second attempt (RFC 8305 §4).
pub(crate) fn interleaved(addresses: Vec<SocketAddr>) -> Vec<SocketAddr> {
    let first_is_ipv6 = addresses.first().is_some_and(SocketAddr::is_ipv6);
    let (preferred, others): (Vec<_>, Vec<_>) = addresses
        .into_iter()
        .partition(|address| address.is_ipv6() == first_is_ipv6);
    let mut others = others.into_iter();
    let mut in_turn: Vec<SocketAddr> = preferred
        .into_iter()
        .flat_map(|address| [Some(address), others.next()])
        .flatten()
        .collect();
    in_turn.extend(others);
    in_turn
}

/// Races connection attempts with staggered starts. A failed attempt starts the next at once.
pub(crate) async fn connect_first(addresses: Vec<SocketAddr>) -> io::Result<TcpStream> {
    let mut ahead = addresses.into_iter().peekable();
    let mut attempts = FuturesUnordered::new();
    let mut failed = io::Error::new(io::ErrorKind::NotFound, "no address");
    loop {
        attempts.extend(ahead.next().map(TcpStream::connect));
        tokio::select! {
            answered = attempts.next() => match answered {
                Some(Ok(stream)) => return Ok(stream),
                Some(Err(error)) => failed = error,
                None => return Err(failed),
            },
            () = tokio::time::sleep(ATTEMPT_DELAY), if ahead.peek().is_some() => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_families_are_interleaved() {
        let in_turn = |addresses: &[&str]| {
            let addresses = addresses.iter().map(|text| text.parse().unwrap());
            interleaved(addresses.collect())
                .iter()
                .map(SocketAddr::to_string)
                .collect::<Vec<_>>()
        };
        assert_eq!(
            in_turn(&["[::1]:1", "[::2]:1", "[::3]:1", "1.1.1.1:1"]),
            ["[::1]:1", "1.1.1.1:1", "[::2]:1", "[::3]:1"]
        );
        assert_eq!(
            in_turn(&["1.1.1.1:1", "[::1]:1", "[::2]:1"]),
            ["1.1.1.1:1", "[::1]:1", "[::2]:1"]
        );
    }

    #[tokio::test]
    async fn dial_skips_refusing_and_silent_addresses() {
        let good = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        // A socket that is bound but does not listen refuses connections, and keeps its port.
        let refusing = tokio::net::TcpSocket::new_v4().unwrap();
        refusing.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let (good, refused) = (good.local_addr().unwrap(), refusing.local_addr().unwrap());
        // A listener whose backlog is full does not answer.
        let silent = tokio::net::TcpSocket::new_v4().unwrap();
        silent.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let silent = silent.listen(0).unwrap();
        let mut waiting = Vec::new();
        let full = silent.local_addr().unwrap();
        while let Ok(Ok(stream)) =
            tokio::time::timeout(Duration::from_millis(200), TcpStream::connect(full)).await
        {
            waiting.push(stream);
        }
        let reached = connect_first(vec![refused, full, good]);
        let reached = tokio::time::timeout(Duration::from_secs(20), reached).await;
        let reached = reached.expect("the silent one is overtaken").unwrap();
        assert_eq!(reached.peer_addr().unwrap(), good);
        assert!(connect_first(vec![refused, refused]).await.is_err());
        assert!(connect_first(Vec::new()).await.is_err());
    }
}
