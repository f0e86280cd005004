//! Forward proxies: Basic authentication and CONNECT tunnels (RFC 9110 §9.3.6).
//!
//! The proxy's credentials are never sent through a tunnel.

use std::io;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use http::{
    Request, StatusCode,
    header::{self, HeaderValue},
};
use http_body_util::Empty;
use hyper::{client::conn::http1, upgrade::Upgraded};
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tokio_util::task::AbortOnDropHandle;

use super::{HttpSpec, InvalidHttp, headers, origin::Origin};
use crate::secret::Secrets;

/// The forward proxy of an upstream.
#[derive(Clone)]
pub(super) struct Proxy {
    pub(super) address: Origin,
    /// The value of `Proxy-Authorization`.
    pub(super) authorization: Option<HeaderValue>,
    /// A proxy replaces the `Host` of a request that it forwards (RFC 9112 §3.2.2), so an
    /// overridden `Host` needs a tunnel even without TLS.
    always_tunnels: bool,
}

/// Why a proxy did not connect to the origin.
#[derive(Debug, thiserror::Error)]
pub(super) enum ProxyError {
    #[error("cannot connect to the proxy: {0}")]
    Connect(io::Error),
    #[error("the proxy refused the request with status {0}")]
    Refused(StatusCode),
    #[error("the proxy sent no valid response to CONNECT: {0}")]
    Response(#[from] hyper::Error),
    #[error("cannot build the CONNECT request: {0}")]
    Request(#[from] http::Error),
}

impl Proxy {
    /// Returns the proxy that `spec` names, if any.
    pub(super) fn of(spec: &HttpSpec, secrets: &Secrets) -> Result<Option<Self>, InvalidHttp> {
        let Some(url) = &spec.proxy else {
            return Ok(None);
        };
        let password = match &url.password_secret {
            Some(name) => headers::secret(name, secrets)?.expose_password(),
            None => "",
        };
        let authorization = url.user.as_ref().and_then(|user| {
            let encoded = STANDARD.encode(format!("{user}:{password}"));
            let mut value = HeaderValue::from_str(&format!("Basic {encoded}")).ok()?;
            value.set_sensitive(true);
            Some(value)
        });
        let mut names = spec.headers.iter().map(|(name, _)| name);
        Ok(Some(Self {
            address: Origin {
                is_tls: false,
                host: url.host.clone(),
                port: url.port,
            },
            authorization,
            always_tunnels: names.any(|name| name.eq_ignore_ascii_case("host")),
        }))
    }

    /// Returns whether requests for `origin` go to the proxy itself, without a tunnel. Most proxies
    /// allow CONNECT only to TLS ports.
    pub(super) fn forwards_to(&self, origin: &Origin) -> bool {
        !origin.is_tls && !self.always_tunnels
    }

    /// Turns `stream`, a connection to the proxy, into a tunnel to `origin`.
    pub(super) async fn tunnel(
        &self,
        stream: TcpStream,
        origin: &Origin,
    ) -> Result<TokioIo<Upgraded>, ProxyError> {
        let authority = format!("{}:{}", origin.host, origin.port);
        let mut request = Request::connect(&authority)
            .header(header::HOST, &authority)
            .header(header::USER_AGENT, headers::USER_AGENT);
        if let Some(authorization) = &self.authorization {
            request = request.header(header::PROXY_AUTHORIZATION, authorization);
        }
        let request = request.body(Empty::<Bytes>::new())?;
        let (mut sender, connection) =
            http1::handshake::<_, Empty<Bytes>>(TokioIo::new(stream)).await?;
        let _driver = AbortOnDropHandle::new(tokio::spawn(connection.with_upgrades()));
        let response = sender.send_request(request).await?;
        if !response.status().is_success() {
            return Err(ProxyError::Refused(response.status()));
        }
        Ok(TokioIo::new(hyper::upgrade::on(response).await?))
    }
}
