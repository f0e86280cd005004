//! How upstreams are trusted and how they know us: the system's roots or a CA of their own, and a
//! certificate for those that ask for one.
//!
//! Promises that no certificate goes unverified and that nothing process-global is set. Must never
//! know an upstream.

use std::{
    path::PathBuf,
    sync::{Arc, OnceLock},
};

use holdfast_proto::tls::ServerVerifier;
use rustls::{ClientConfig, RootCertStore};

use crate::net::tls::{Identity, provider};

/// What the system trusts, read when it is first asked for: once for all upstreams.
#[derive(Debug, Clone, Default)]
pub(crate) struct SystemRoots(Arc<OnceLock<Arc<RootCertStore>>>);

/// What the configuration says of one upstream's TLS.
#[derive(Debug, Clone, Default)]
pub struct Tls {
    /// Instead of the system's.
    pub roots: Option<Arc<RootCertStore>>,
    pub identity: Option<Arc<Identity>>,
    /// What these were read from.
    pub files: Vec<PathBuf>,
}

impl SystemRoots {
    /// `SSL_CERT_FILE` and `SSL_CERT_DIR` count as the system's. Without any root every https fetch
    /// fails; that is no reason for the node not to start, for what it has stored is still to be
    /// served.
    pub(crate) fn get(&self) -> Arc<RootCertStore> {
        let read = || {
            let mut roots = RootCertStore::empty();
            roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
            if roots.is_empty() {
                tracing::warn!("no system root certificates found; every https fetch will fail");
            }
            Arc::new(roots)
        };
        self.0.get_or_init(read).clone()
    }
}

impl Tls {
    /// Returns the settings for the upstream's token issuer: the system's roots in addition to the
    /// upstream's CA, and the same client certificate, to which tokens may be bound (RFC 8705).
    pub(super) fn for_issuer(&self, system: &SystemRoots) -> Self {
        let roots = self.roots.as_ref().map(|own| {
            let mut roots = RootCertStore::clone(&system.get());
            roots.extend(own.roots.iter().cloned());
            Arc::new(roots)
        });
        Self {
            roots,
            ..self.clone()
        }
    }

    /// The same without our certificate.
    pub(super) fn anonymous(&self) -> Self {
        Self {
            identity: None,
            ..self.clone()
        }
    }

    pub(crate) fn client(&self, system: &SystemRoots) -> Result<ClientConfig, rustls::Error> {
        let roots = self.roots.clone().unwrap_or_else(|| system.get());
        let builder = ClientConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(ServerVerifier::new(roots)));
        let mut config = match self.identity.as_deref() {
            Some(identity) => {
                builder.with_client_auth_cert(identity.chain().to_vec(), identity.key())?
            }
            None => builder.with_no_client_auth(),
        };
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        Ok(config)
    }
}
