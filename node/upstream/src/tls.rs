//! TLS settings for upstreams: the system's roots or a custom CA, and an optional client certificate.
//!
//! The client configuration always verifies the server's certificate, and sets no process-wide state.

use std::{
    path::PathBuf,
    sync::{Arc, OnceLock},
};

use holdfast_proto::{pem::Identity, tls::ServerVerifier};
use rustls::{ClientConfig, RootCertStore};

/// The system's root certificates, loaded on first use and shared by all upstreams.
#[derive(Debug, Clone, Default)]
pub struct SystemRoots(Arc<OnceLock<Arc<RootCertStore>>>);

/// The TLS configuration of one upstream.
#[derive(Debug, Clone, Default)]
pub struct Tls {
    /// Replaces the system's roots.
    pub roots: Option<Arc<RootCertStore>>,
    pub identity: Option<Arc<Identity>>,
    /// The files that the roots and identity were read from.
    pub files: Vec<PathBuf>,
}

impl SystemRoots {
    /// Returns the roots, honouring `SSL_CERT_FILE` and `SSL_CERT_DIR`. If there are none, every
    /// https fetch fails, but the node still starts so that it can serve stored values.
    pub fn get(&self) -> Arc<RootCertStore> {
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

    /// Returns a copy without the client certificate.
    pub(super) fn anonymous(&self) -> Self {
        Self {
            identity: None,
            ..self.clone()
        }
    }

    pub fn client(&self, system: &SystemRoots) -> Result<ClientConfig, rustls::Error> {
        let roots = self.roots.clone().unwrap_or_else(|| system.get());
        let builder =
            ClientConfig::builder_with_provider(holdfast_proto::tls::crypto_provider().into())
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
