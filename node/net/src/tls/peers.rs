//! Mutual TLS between nodes. In both directions, a peer's certificate must chain to the CA and have
//! a name in `allowed_names`. The dialled address, often only an IP, is not checked.

use std::{fmt, sync::Arc};

use holdfast_proto::pem::Identity;
use holdfast_raft::Encrypted;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, Error, OtherError,
    RootCertStore, SignatureScheme,
    client::{
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_cert_signed_by_trust_anchor,
    },
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::{
        ParsedCertificate, WebPkiClientVerifier,
        danger::{ClientCertVerified, ClientCertVerifier},
    },
};

use super::{Certificate, ListenerTls, NamePattern, provider};

const PROTOCOL: &[u8] = b"h2";

/// Verifies a peer's certificate, whether it is the client or the server.
#[derive(Debug)]
struct PeerVerifier {
    as_client: Arc<dyn ClientCertVerifier>,
    roots: Arc<RootCertStore>,
    allowed: Vec<NamePattern>,
}

/// The error for a trusted certificate that has no allowed name.
#[derive(Debug)]
struct NameNotAllowed(Vec<String>);

/// Returns the TLS configurations for accepting and for dialling peers.
pub fn between_peers(
    identity: &Identity,
    roots: Arc<RootCertStore>,
    allowed: Vec<NamePattern>,
    or_plain: bool,
) -> Result<(ListenerTls, Arc<Encrypted>), String> {
    let verifier = Arc::new(PeerVerifier {
        as_client: WebPkiClientVerifier::builder_with_provider(roots.clone(), provider())
            .build()
            .map_err(|error| error.to_string())?,
        roots,
        allowed,
    });
    verifier.check_own(identity)?;
    let accepted = ListenerTls::new(identity, verifier.clone(), &[PROTOCOL], or_plain)?;
    let mut config = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .and_then(|builder| {
            builder
                .dangerous()
                .with_custom_certificate_verifier(verifier)
                .with_client_auth_cert(identity.chain().to_vec(), identity.key())
        })
        .map_err(|error| error.to_string())?;
    config.alpn_protocols = vec![PROTOCOL.to_vec()];
    let config = Arc::new(config);
    Ok((accepted, Arc::new(Encrypted { config, or_plain })))
}

impl PeerVerifier {
    /// Checks that the certificate has an allowed name.
    fn check_names(&self, certificate: &CertificateDer<'_>) -> Result<(), Error> {
        let parsed = Certificate::parse(certificate)
            .map_err(|_| Error::InvalidCertificate(CertificateError::BadEncoding))?;
        if parsed.has_any(&self.allowed) {
            return Ok(());
        }
        let not_allowed = OtherError(Arc::new(NameNotAllowed(parsed.names)));
        Err(Error::InvalidCertificate(CertificateError::Other(
            not_allowed,
        )))
    }

    /// Verifies our own certificate as peers would, so that a bad one cannot replace a working one.
    /// Expiry is tolerated: it is reported in advance and must not prevent startup.
    fn check_own(&self, identity: &Identity) -> Result<(), String> {
        let (own, others) = identity.chain().split_first().ok_or("no certificate")?;
        let now = UnixTime::now();
        let as_client = self.verify_client_cert(own, others, now).map(|_| ());
        let as_server = self.verify_server_chain(own, others, now);
        for judged in [as_client, as_server] {
            match judged {
                Err(Error::InvalidCertificate(
                    CertificateError::Expired | CertificateError::ExpiredContext { .. },
                ))
                | Ok(()) => {}
                Err(error) => {
                    return Err(format!(
                        "peers would reject this node's certificate: {error}"
                    ));
                }
            }
        }
        Ok(())
    }

    /// Verifies a server's chain, ignoring its names.
    fn verify_server_chain(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        let algorithms = provider().signature_verification_algorithms.all;
        let parsed = ParsedCertificate::try_from(end_entity)?;
        verify_server_cert_signed_by_trust_anchor(
            &parsed,
            &self.roots,
            intermediates,
            now,
            algorithms,
        )
    }
}

impl ClientCertVerifier for PeerVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.as_client.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let verified = self
            .as_client
            .verify_client_cert(end_entity, intermediates, now)?;
        self.check_names(end_entity).map(|()| verified)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.as_client
            .verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.as_client
            .verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.as_client.supported_verify_schemes()
    }
}

impl ServerCertVerifier for PeerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _dialled: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.verify_server_chain(end_entity, intermediates, now)?;
        self.check_names(end_entity)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.as_client
            .verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.as_client
            .verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.as_client.supported_verify_schemes()
    }
}

impl fmt::Display for NameNotAllowed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names = if self.0.is_empty() {
            "no name".to_owned()
        } else {
            self.0.join(", ")
        };
        write!(
            f,
            "the certificate has {names}, which is not in `tls.peer.allowed_names`"
        )
    }
}

impl std::error::Error for NameNotAllowed {}
