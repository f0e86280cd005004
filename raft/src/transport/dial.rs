//! Connections to peers: in plain text, or encrypted as this node is told, which may change while it
//! runs. Must never know whose certificates are good: whoever made the settings says.

use std::{collections::HashMap, io, net::SocketAddr, sync::Arc, time::Duration};

use arc_swap::ArcSwapOption;
use http::Uri;
use hyper_util::{client::legacy::connect::HttpConnector, rt::TokioIo};
use rustls::{ClientConfig, pki_types::ServerName};
use tokio::net::TcpStream;
use tokio_rustls::{TlsConnector, client::TlsStream};
use tokio_util::either::Either;
use tower::{BoxError, ServiceExt as _};

/// For TCP, over all addresses of a name; a dial that takes longer is given up.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// And for TLS on top, which is one or two more round trips.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_millis(1000);

/// How this node dials its peers.
#[derive(Debug, Default)]
pub struct PeerLinks {
    tls: ArcSwapOption<Encrypted>,
    detours: HashMap<String, SocketAddr>,
}

/// How an encrypted connection is made.
#[derive(Debug)]
pub struct Encrypted {
    pub config: Arc<ClientConfig>,
    /// A peer that speaks no TLS is talked to in plain text: for a cluster on its way to TLS or back.
    pub or_plain: bool,
}

type Wire = TokioIo<Either<TcpStream, TlsStream<TcpStream>>>;

impl PeerLinks {
    /// Some peers are reached elsewhere than where they say, as behind a link that delays: by host and
    /// port.
    pub fn with_detours(detours: HashMap<String, SocketAddr>) -> Self {
        Self {
            tls: ArcSwapOption::empty(),
            detours,
        }
    }

    /// From the next connection on; `None` in plain text.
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
        let mut connector = HttpConnector::new();
        connector.enforce_http(false);
        connector.set_nodelay(true);
        connector.set_connect_timeout(Some(CONNECT_TIMEOUT));
        let stream = connector.oneshot(to).await?.into_inner();
        // Unsent data of an abandoned connection must not compete with its replacement for the link.
        stream.set_zero_linger()?;
        Ok(stream)
    }
}

pub(super) async fn connect(to: Uri, links: Arc<PeerLinks>) -> Result<Wire, BoxError> {
    let Some(encrypted) = links.tls.load_full() else {
        return Ok(TokioIo::new(Either::Left(links.tcp(to).await?)));
    };
    // Who may be there is the verifier's to say, by the certificate and not by the address: that is
    // often only an IP.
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

/// What came back is no TLS, or nothing came. A certificate that is refused, here or there, is
/// something else: it must never lead to plain text.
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
