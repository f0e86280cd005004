//! Builds and validates the TLS configuration for the listeners and for connections to peers.
//!
//! ```text
//! client, admin   server certificate; client certificates too if `ca` is set
//! peer            mutual TLS: issued by `ca`, with a name in `allowed_names`
//! ```
//! Only TLS 1.2 and 1.3 are offered. Private keys never appear in output, and no process-global
//! state is set.

mod certificate;
mod deferred;
mod peers;
mod resumption;

use std::sync::Arc;

use holdfast_proto::pem::Identity;
use rustls::{
    RootCertStore, ServerConfig,
    crypto::CryptoProvider,
    pki_types::{CertificateDer, UnixTime},
    server::{WebPkiClientVerifier, danger::ClientCertVerifier},
};

pub use self::{
    certificate::{Certificate, NamePattern},
    peers::between_peers,
};
use self::{deferred::DeferredVerifier, resumption::Resumption};

/// The TLS configuration of one listener.
#[derive(Debug, Clone)]
pub struct ListenerTls {
    pub(crate) sessions: Arc<Resumption>,
    /// Whether plaintext is accepted too, for a cluster that is migrating to or from TLS.
    pub or_plain: bool,
    /// The Unix time at which our certificate or one of its issuers first expires.
    pub(crate) expires_at: i64,
    /// The length of that certificate's validity period in seconds.
    pub(crate) lifetime: u64,
    verifier: Arc<dyn ClientCertVerifier>,
}

/// How a listener handles client certificates.
#[derive(Debug, Clone)]
pub enum ClientAuth {
    /// Not requested.
    NotRequested,
    /// Identifies the client if it presents one.
    Optional(Arc<RootCertStore>),
    Required(Arc<RootCertStore>),
    /// Optional, and checked for each request by another listener's verifier.
    Deferred(Arc<dyn ClientCertVerifier>),
}

/// Builds the configuration of a client or admin listener. `protocols` are ALPN IDs, best first.
pub fn for_clients(
    identity: &Identity,
    clients: ClientAuth,
    protocols: &[&[u8]],
    or_plain: bool,
) -> Result<ListenerTls, String> {
    let verifier: Arc<dyn ClientCertVerifier> = match clients {
        ClientAuth::Deferred(verifier) => Arc::new(DeferredVerifier(verifier)),
        ClientAuth::NotRequested => WebPkiClientVerifier::no_client_auth(),
        ClientAuth::Optional(roots) => {
            WebPkiClientVerifier::builder_with_provider(roots, provider())
                .allow_unauthenticated()
                .build()
                .map_err(|error| error.to_string())?
        }
        ClientAuth::Required(roots) => {
            WebPkiClientVerifier::builder_with_provider(roots, provider())
                .build()
                .map_err(|error| error.to_string())?
        }
    };
    ListenerTls::new(identity, verifier, protocols, or_plain)
}

impl ListenerTls {
    /// Returns whether this listener would accept a client's certificate chain.
    pub fn trusts(&self, chain: &[CertificateDer<'_>]) -> bool {
        let Some((leaf, intermediates)) = chain.split_first() else {
            return false;
        };
        let verifier = &self.verifier;
        verifier.offer_client_auth()
            && verifier
                .verify_client_cert(leaf, intermediates, UnixTime::now())
                .is_ok()
    }

    pub fn requires_certificate(&self) -> bool {
        self.verifier.client_auth_mandatory()
    }

    /// Returns the setting that lets this listener's clients present their certificates elsewhere.
    pub fn deferred_clients(&self) -> ClientAuth {
        if self.verifier.offer_client_auth() {
            ClientAuth::Deferred(self.verifier.clone())
        } else {
            ClientAuth::NotRequested
        }
    }

    fn new(
        identity: &Identity,
        verifier: Arc<dyn ClientCertVerifier>,
        protocols: &[&[u8]],
        or_plain: bool,
    ) -> Result<Self, String> {
        let mut server = ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .and_then(|builder| {
                builder
                    .with_client_cert_verifier(verifier.clone())
                    .with_single_cert(identity.chain().to_vec(), identity.key())
            })
            .map_err(|error| error.to_string())?;
        server.alpn_protocols = protocols.iter().map(|name| name.to_vec()).collect();
        let first = Certificate::first_to_expire(identity)?;
        Ok(Self {
            sessions: Arc::new(Resumption::new(server, verifier.offer_client_auth())),
            or_plain,
            expires_at: first.expires_at,
            lifetime: first.lifetime,
            verifier,
        })
    }
}

/// Returns the ring provider. It is always passed explicitly, never installed as the default.
pub(crate) fn provider() -> Arc<CryptoProvider> {
    Arc::new(holdfast_proto::tls::crypto_provider())
}
