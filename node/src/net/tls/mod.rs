//! TLS as this node speaks it to whoever connects, and to its peers: made of the files that the
//! configuration names, all of it checked before it is used.
//!
//! ```text
//! client, admin   our certificate; theirs, if `ca` says who vouches for them
//! peer            both sides show one of `ca` with a name of `allowed_names`, whoever dials
//! ```
//! Promises TLS 1.2 and 1.3 only, that no key is ever shown, and that nothing process-global is set.
//! Must never know a socket, nor what is asked.

mod certificate;
mod deferred;
mod peers;
mod pem;

use std::sync::Arc;

use rustls::{
    RootCertStore, ServerConfig,
    crypto::CryptoProvider,
    pki_types::{CertificateDer, UnixTime},
    server::{WebPkiClientVerifier, danger::ClientCertVerifier},
};

use self::deferred::DeferredVerifier;
pub(crate) use self::peers::between_peers;
pub use self::{
    certificate::{Certificate, NamePattern},
    pem::{Identity, read_identity, read_roots},
};

/// How one listener's connections are encrypted.
#[derive(Debug, Clone)]
pub struct Accepted {
    pub(crate) server: Arc<ServerConfig>,
    /// Also in plain text: for a cluster on its way to TLS or back.
    pub(crate) or_plain: bool,
    /// When our certificate, or one that vouches for it, ends: seconds since 1970.
    pub(crate) expires_at: i64,
    verifier: Arc<dyn ClientCertVerifier>,
}

/// Whose certificates a listener asks for.
#[derive(Debug, Clone)]
pub(crate) enum Clients {
    /// Nobody's.
    Unasked,
    /// Who shows one is known by it.
    Optional(Arc<RootCertStore>),
    Required(Arc<RootCertStore>),
    /// Optional, and checked for each request by another listener's verifier.
    Deferred(Arc<dyn ClientCertVerifier>),
}

/// For clients, probes and scrapers; `protocols` as ALPN names them, the best first.
pub(crate) fn for_clients(
    identity: &Identity,
    clients: Clients,
    protocols: &[&[u8]],
    or_plain: bool,
) -> Result<Accepted, String> {
    let verifier: Arc<dyn ClientCertVerifier> = match clients {
        Clients::Deferred(verifier) => Arc::new(DeferredVerifier(verifier)),
        Clients::Unasked => WebPkiClientVerifier::no_client_auth(),
        Clients::Optional(roots) => WebPkiClientVerifier::builder_with_provider(roots, provider())
            .allow_unauthenticated()
            .build()
            .map_err(|error| error.to_string())?,
        Clients::Required(roots) => WebPkiClientVerifier::builder_with_provider(roots, provider())
            .build()
            .map_err(|error| error.to_string())?,
    };
    Accepted::new(identity, verifier, protocols, or_plain)
}

impl Accepted {
    /// Returns whether this listener would accept a client's certificate chain.
    pub(crate) fn trusts(&self, chain: &[CertificateDer<'_>]) -> bool {
        let Some((leaf, intermediates)) = chain.split_first() else {
            return false;
        };
        let verifier = &self.verifier;
        verifier.offer_client_auth()
            && verifier
                .verify_client_cert(leaf, intermediates, UnixTime::now())
                .is_ok()
    }

    pub(crate) fn requires_certificate(&self) -> bool {
        self.verifier.client_auth_mandatory()
    }

    /// Returns the setting that lets this listener's clients present their certificates elsewhere.
    pub(crate) fn deferred_clients(&self) -> Clients {
        if self.verifier.offer_client_auth() {
            Clients::Deferred(self.verifier.clone())
        } else {
            Clients::Unasked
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
        Ok(Self {
            server: Arc::new(server),
            or_plain,
            expires_at: identity.expires_at()?,
            verifier,
        })
    }
}

/// ring, here and everywhere: one provider, handed over and never installed.
pub(crate) fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}
