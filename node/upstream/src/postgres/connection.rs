//! Opens connections and cancels abandoned queries, both within the connect timeout of each host.

use std::{fmt, sync::Arc, time::Duration};

use holdfast_postgres::{ConnectOptions, Connection, Connector};
use rustls::sign::CertifiedKey;
use tokio_postgres::{CancelToken, Client};

use super::{PostgresSpec, failure::CallError};
use crate::Parts;

/// The connect timeout is split so that this many addresses can be tried.
const ADDRESSES: u32 = 4;

pub(super) struct Dialer {
    connector: Connector,
    connect_timeout: Duration,
}

impl Dialer {
    /// Certificates in `tls` take precedence over those that the URL names.
    pub(super) fn new(
        spec: &PostgresSpec,
        mut options: ConnectOptions,
        password: Option<&str>,
        parts: Parts<'_>,
    ) -> Result<Self, rustls::Error> {
        let (tls, bounds) = (&spec.tls, spec.bounds);
        if let Some(password) = password {
            options.session.password(password);
        }
        let of_url = options.host_timeout.unwrap_or(Duration::MAX);
        options.host_timeout = Some(of_url.min(bounds.connect_timeout));
        let addresses = if options.is_single_address() {
            1
        } else {
            ADDRESSES
        };
        options
            .session
            .connect_timeout(bounds.connect_timeout / addresses);
        if let Some(roots) = &tls.roots {
            options.tls.roots = Some(roots.clone());
        }
        if let Some(identity) = &tls.identity {
            let identity = CertifiedKey::from_der(
                identity.chain().to_vec(),
                identity.key(),
                &holdfast_proto::tls::crypto_provider(),
            )?;
            options.tls.identity = Some(Arc::new(identity));
        }
        Ok(Self {
            connector: Connector::new(options, || parts.shared.system_roots.get())?,
            connect_timeout: bounds.connect_timeout,
        })
    }

    /// Opens a connection, which the caller must drive.
    pub(super) async fn dial(&self) -> Result<(Client, Connection), CallError> {
        Box::pin(self.connector.connect())
            .await
            .map_err(CallError::Connect)
    }

    /// Cancels the client's running query, if any.
    pub(super) async fn cancel(&self, running: CancelToken) {
        let cancelled =
            tokio::time::timeout(self.connect_timeout, self.connector.cancel(running)).await;
        if !matches!(cancelled, Ok(Ok(()))) {
            tracing::debug!("cannot cancel an abandoned query");
        }
    }
}

impl fmt::Debug for Dialer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Dialer")
    }
}
