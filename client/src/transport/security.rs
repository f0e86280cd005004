//! TLS settings, and the credentials and trace context that are sent with every call.

use std::sync::Arc;

use holdfast_proto::tls::ServerVerifier;
use rustls::{
    RootCertStore,
    pki_types::{CertificateDer, pem::PemObject as _},
};
use tonic::{
    Request, Status,
    metadata::{Ascii, MetadataValue},
    service::Interceptor,
    transport::{ClientTlsConfig, Endpoint, Identity},
};

/// TLS settings for all connections. The system's CAs are trusted unless a CA is set.
///
/// ```
/// # fn pem() -> Vec<u8> { Vec::new() }
/// let tls = holdfast_client::Tls::new().ca(pem());
/// ```
#[derive(Clone, Default)]
pub struct Tls {
    ca: Option<Vec<u8>>,
    identity: Option<(Vec<u8>, Vec<u8>)>,
    server_name: Option<String>,
}

/// The metadata sent with every call.
#[derive(Clone, Default)]
pub(crate) struct Credentials {
    token: Option<MetadataValue<Ascii>>,
    trace_parent: Option<TraceParent>,
}

/// Returns the W3C `traceparent` of the call that is about to be sent.
pub(crate) type TraceParent = Arc<dyn Fn() -> Option<String> + Send + Sync>;

/// The security settings of every connection.
#[derive(Debug, Clone, Default)]
pub(crate) struct Security {
    /// `None` means plain text.
    pub(crate) tls: Option<Tls>,
    pub(crate) credentials: Credentials,
}

impl Tls {
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets the CA certificates, in PEM, that verify the nodes. All of them are trusted, which
    /// allows CA rotation.
    #[must_use]
    pub fn ca(mut self, pem: impl Into<Vec<u8>>) -> Self {
        self.ca = Some(pem.into());
        self
    }

    /// Sets the client certificate and its private key, in PEM.
    #[must_use]
    pub fn identity(mut self, certificate: impl Into<Vec<u8>>, key: impl Into<Vec<u8>>) -> Self {
        self.identity = Some((certificate.into(), key.into()));
        self
    }

    /// Sets the name to verify in the nodes' certificates if it differs from the address, for
    /// example with port forwarding.
    #[must_use]
    pub fn server_name(mut self, name: impl Into<String>) -> Self {
        self.server_name = Some(name.into());
        self
    }

    /// Configures TLS on the endpoint. The error is a human-readable cause.
    pub(crate) fn over(&self, endpoint: Endpoint) -> Result<Endpoint, String> {
        let mut config = ClientTlsConfig::new();
        if let Some((certificate, key)) = &self.identity {
            config = config.identity(Identity::from_pem(certificate, key));
        }
        if let Some(name) = &self.server_name {
            config = config.domain_name(name);
        }
        let endpoint = match &self.ca {
            Some(pem) => {
                let certificates = CertificateDer::pem_slice_iter(pem)
                    .collect::<Result<Vec<_>, _>>()
                    .map_err(|_| "the CA certificate is not valid PEM")?;
                let mut roots = RootCertStore::empty();
                roots.add_parsable_certificates(certificates);
                let verifier = ServerVerifier::new(Arc::new(roots));
                endpoint.tls_config_with_verifier(config, Arc::new(verifier))
            }
            None => endpoint.tls_config(config.with_native_roots()),
        };
        endpoint.map_err(|error| crate::error::last_cause(&error))
    }
}

impl Credentials {
    /// Creates bearer credentials, or returns `None` if the token is not a valid header value.
    pub(crate) fn token(token: &str) -> Option<Self> {
        let mut value = MetadataValue::try_from(format!("Bearer {token}")).ok()?;
        value.set_sensitive(true);
        Some(Self {
            token: Some(value),
            trace_parent: None,
        })
    }

    pub(crate) fn in_trace(self, trace_parent: Option<TraceParent>) -> Self {
        Self {
            trace_parent,
            ..self
        }
    }

    /// Returns true if calls carry a trace context.
    pub(crate) fn is_traced(&self) -> bool {
        self.trace_parent.is_some()
    }

    pub(crate) fn trace_parent(&self) -> Option<String> {
        self.trace_parent.as_ref().and_then(|parent| parent())
    }
}

impl Interceptor for Credentials {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        let metadata = request.metadata_mut();
        if let Some(value) = &self.token {
            metadata.insert("authorization", value.clone());
        }
        if let Some(Ok(parent)) = self.trace_parent().map(MetadataValue::<Ascii>::try_from) {
            metadata.insert("traceparent", parent);
        }
        Ok(request)
    }
}

impl std::fmt::Debug for Tls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Tls")
            .field("has_ca", &self.ca.is_some())
            .field("has_identity", &self.identity.is_some())
            .field("server_name", &self.server_name)
            .finish()
    }
}

impl std::fmt::Debug for Credentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(if self.token.is_some() {
            "[redacted]"
        } else {
            "none"
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_never_shown() {
        let credentials = Credentials::token("hunter2").unwrap();
        assert!(!format!("{credentials:?}").contains("hunter2"));
        assert!(Credentials::token("two\nlines").is_none());
        let tls = Tls::new().ca("a ca").identity("a certificate", "hunter2");
        assert!(!format!("{tls:?}").contains("hunter2"));
    }

    #[test]
    fn invalid_client_certificate_is_rejected() {
        let endpoint = || Endpoint::from_static("https://a:1");
        let identity = Tls::new().ca("").identity("no certificate", "no key");
        assert!(identity.over(endpoint()).is_err());
    }
}
