//! The TLS verifier for health checks on loopback.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use holdfast_proto::tls::ServerVerifier;
use rustls::{
    DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    pki_types::{CertificateDer, ServerName, UnixTime},
};

/// Accepts every server certificate. A connection that uses it must carry no credentials.
#[derive(Debug)]
pub(super) struct AnyCertificate {
    signatures: ServerVerifier,
    saw_certificate: AtomicBool,
}

impl AnyCertificate {
    pub(super) fn new() -> Self {
        Self {
            signatures: ServerVerifier::new(Arc::new(RootCertStore::empty())),
            saw_certificate: AtomicBool::new(false),
        }
    }

    /// Returns whether a server presented a certificate, which shows that it uses TLS.
    pub(super) fn saw_certificate(&self) -> bool {
        self.saw_certificate.load(Ordering::Relaxed)
    }
}

impl ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.saw_certificate.store(true, Ordering::Relaxed);
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.signatures
            .verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.signatures
            .verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.signatures.supported_verify_schemes()
    }
}
