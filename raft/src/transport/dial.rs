//! Connects to peers in plain text or over TLS. The TLS settings can change at runtime, and their
//! verifier alone decides which certificates to trust.

use std::{collections::HashMap, io, net::SocketAddr, sync::Arc, time::Duration};

use arc_swap::ArcSwapOption;
use http::Uri;
use hyper_util::rt::TokioIo;
use rustls::{ClientConfig, pki_types::ServerName};
#[cfg(not(holdfast_sim))]
use tokio::net::TcpStream;
use tokio_rustls::{TlsConnector, client::TlsStream};
use tokio_util::either::Either;
use tower::BoxError;

#[cfg(holdfast_sim)]
use crate::runtime::sim::{self, TcpStream};

/// The TCP connect timeout, across all addresses of a name. A peer whose round trip is longer can never
/// be reached, so it is twice the longest one that the Raft timeouts allow for.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The TLS handshake timeout, for one or two more round trips.
const HANDSHAKE_TIMEOUT: Duration = CONNECT_TIMEOUT.saturating_mul(2);

/// How this node dials its peers.
#[derive(Debug, Default)]
pub struct PeerLinks {
    tls: ArcSwapOption<Encrypted>,
    detours: HashMap<String, SocketAddr>,
}

/// TLS settings for connections to peers.
#[derive(Debug)]
pub struct Encrypted {
    pub config: Arc<ClientConfig>,
    /// Falls back to plain text if the peer does not speak TLS, for migrating to or from TLS.
    pub or_plain: bool,
}

type PeerStream = TokioIo<Either<TcpStream, TlsStream<TcpStream>>>;

impl PeerLinks {
    /// Creates links that dial other addresses for some peers, such as a proxy that adds latency.
    /// The keys are advertised `host:port` addresses.
    pub fn with_detours(detours: HashMap<String, SocketAddr>) -> Self {
        Self {
            tls: ArcSwapOption::empty(),
            detours,
        }
    }

    /// Sets the TLS settings for new connections. `None` selects plain text.
    pub fn encrypt(&self, tls: Option<Arc<Encrypted>>) {
        self.tls.store(tls);
    }

    async fn tcp(&self, to: Uri) -> Result<TcpStream, BoxError> {
        let detour = to
            .authority()
            .and_then(|peer| self.detours.get(peer.as_str()));
        let to = match detour {
            Some(detour) => format!("http://{detour}").parse()?,
            None => to,
        };
        open(to).await
    }
}

#[cfg(not(holdfast_sim))]
async fn open(to: Uri) -> Result<TcpStream, BoxError> {
    use hyper_util::client::legacy::connect::HttpConnector;
    use tower::ServiceExt as _;

    let mut connector = HttpConnector::new();
    connector.enforce_http(false);
    connector.set_nodelay(true);
    connector.set_connect_timeout(Some(CONNECT_TIMEOUT));
    let stream = connector.oneshot(to).await?.into_inner();
    // Unsent data of an abandoned connection must not compete with its replacement for the link.
    stream.set_zero_linger()?;
    Ok(stream)
}

#[cfg(holdfast_sim)]
async fn open(to: Uri) -> Result<TcpStream, BoxError> {
    let address = to.authority().map_or("", |address| address.as_str());
    let connecting = sim::host().connect(address);
    Ok(tokio::time::timeout(CONNECT_TIMEOUT, connecting).await??)
}

pub(super) async fn connect(to: Uri, links: Arc<PeerLinks>) -> Result<PeerStream, BoxError> {
    let Some(encrypted) = links.tls.load_full() else {
        return Ok(TokioIo::new(Either::Left(links.tcp(to).await?)));
    };
    // The verifier authorizes the peer by its certificate, since the address is often just an IP.
    let host = to.host().unwrap_or_default().trim_matches(['[', ']']);
    let name = ServerName::try_from(host.to_owned())?;
    let shakes =
        TlsConnector::from(encrypted.config.clone()).connect(name, links.tcp(to.clone()).await?);
    match tokio::time::timeout(HANDSHAKE_TIMEOUT, shakes).await? {
        Ok(stream) => Ok(TokioIo::new(Either::Right(stream))),
        Err(error) if encrypted.or_plain && speaks_no_tls(&error) => {
            Ok(TokioIo::new(Either::Left(links.tcp(to).await?)))
        }
        Err(error) => Err(error.into()),
    }
}

/// Returns true if the peer sent something other than TLS, or closed the connection. A certificate
/// rejected by either side must never cause a fallback to plain text.
fn speaks_no_tls(error: &io::Error) -> bool {
    let of_tls = error
        .get_ref()
        .and_then(|inner| inner.downcast_ref::<rustls::Error>());
    match of_tls {
        Some(error) => matches!(error, rustls::Error::InvalidMessage(_)),
        None => matches!(
            error.kind(),
            io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset
        ),
    }
}
