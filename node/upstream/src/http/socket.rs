//! A connection to an origin before HTTP begins on it, and why opening one failed.

use std::{io, net::SocketAddr};

use holdfast_proto::v1::FailureClass;
use rustls::CertificateError;
use tokio::io::{AsyncRead, AsyncWrite};

use crate::http::proxy::ProxyError;

/// An open connection, before its handshakes.
pub(super) struct Socket {
    pub(super) stream: Box<dyn ByteStream>,
    /// See `Connection::address`.
    pub(super) address: Option<SocketAddr>,
    pub(super) is_tunnelled: bool,
}

/// Why a connection could not be opened.
#[derive(Debug, thiserror::Error)]
pub(super) enum DialError {
    #[error("no connection within connect_timeout")]
    Timeout,
    #[error("cannot resolve the host name: {0}")]
    Resolve(io::Error),
    #[error("the redirect leads to a loopback, link-local or metadata address, or to this node")]
    Forbidden,
    #[error("cannot connect: {0}")]
    Connect(io::Error),
    #[error("TLS handshake failed: {0}")]
    Tls(io::Error),
    #[error(
        "the server's certificate is not trusted; set `tls.ca` to its CA, or to the certificate if it is self-signed"
    )]
    Untrusted,
    #[error("HTTP handshake failed: {0}")]
    Handshake(#[from] hyper::Error),
    #[error(transparent)]
    Proxy(#[from] ProxyError),
}

impl Socket {
    pub(crate) fn direct(stream: impl ByteStream, address: Option<SocketAddr>) -> Self {
        Self {
            stream: Box::new(stream),
            address,
            is_tunnelled: false,
        }
    }
}

impl DialError {
    pub(crate) fn from_tls(error: io::Error) -> Self {
        match error
            .get_ref()
            .and_then(|inner| inner.downcast_ref::<rustls::Error>())
        {
            Some(rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer)) => {
                Self::Untrusted
            }
            _ => Self::Tls(error),
        }
    }

    pub(super) fn class(&self) -> FailureClass {
        match self {
            Self::Forbidden => FailureClass::Redirect,
            _ => FailureClass::Connect,
        }
    }
}

/// A connection of any kind.
pub trait ByteStream: AsyncRead + AsyncWrite + Unpin + Send + 'static {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send + 'static> ByteStream for T {}
