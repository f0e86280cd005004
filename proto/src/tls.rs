//! PEM parsing and server certificate verification, shared by the node, the client and imports.

use std::{
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use rustls::{
    CertificateError, DigitallySignedStruct, Error, OtherError, RootCertStore, SignatureScheme,
    client::{
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_cert_signed_by_trust_anchor, verify_server_name,
    },
    crypto::{self, CryptoProvider, WebPkiSupportedAlgorithms},
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime, pem::PemObject as _},
    server::ParsedCertificate,
    sign::{CertifiedKey, SigningKey},
};
use x509_parser::{certificate::X509Certificate, x509::X509Version};

/// The DER encoding of the object identifier of secp521r1.
const P521_OID: &[u8] = &[0x06, 0x05, 0x2B, 0x81, 0x04, 0x00, 0x23];

/// Returns the cryptography of all TLS connections. It has no post-quantum key exchange.
#[expect(deprecated, reason = "the alternative, aws-lc, is a large C build")]
pub fn crypto_provider() -> CryptoProvider {
    crypto::ring::default_provider()
}

/// Why a PEM file is unusable. The message never quotes the file, which may hold a private key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PemError {
    #[error("the file contains no valid PEM certificate")]
    NoCertificate,
    #[error("the file contains no valid PEM private key")]
    NoKey,
    #[error("the private key is encrypted; decrypt it with `openssl pkey -in FILE -out NEW_FILE`")]
    EncryptedKey,
    #[error("P-521 keys are not supported; use P-256, P-384, Ed25519 or RSA")]
    P521Key,
    #[error(
        "the private key is damaged or unsupported; use P-256, P-384, Ed25519, or RSA with 2048 to 4096 bits"
    )]
    UnsupportedKey,
    #[error(
        "the certificate chain is in the wrong order; put the certificate of the private key first, followed by its issuers"
    )]
    ChainOrder,
}

#[derive(Debug, thiserror::Error)]
#[error(
    "the server's certificate is X.509 version 1, which is not supported; reissue it with a subjectAltName, which makes it version 3"
)]
struct Version1Error;

/// Parses the certificates of a PEM file, which must have at least one.
pub fn pem_certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, PemError> {
    let pem = normalize_pem(pem);
    let parsed: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&pem).collect();
    parsed
        .ok()
        .filter(|certificates| !certificates.is_empty())
        .ok_or(PemError::NoCertificate)
}

/// Parses the first private key of a PEM file.
pub fn pem_private_key(pem: &[u8]) -> Result<PrivateKeyDer<'static>, PemError> {
    let pem = normalize_pem(pem);
    PrivateKeyDer::from_pem_slice(&pem).map_err(|_| {
        if contains(&pem, b"BEGIN ENCRYPTED PRIVATE KEY") || contains(&pem, b"4,ENCRYPTED") {
            PemError::EncryptedKey
        } else {
            PemError::NoKey
        }
    })
}

/// Loads `key` for signing, and fails if it belongs to a later certificate of `chain` instead of
/// the first.
///
/// A key that matches no certificate is not an error here, because rustls cannot compare a key with
/// an X.509 v1 certificate, which some servers accept.
pub fn signing_key(
    chain: &[CertificateDer<'static>],
    key: &PrivateKeyDer<'static>,
) -> Result<Arc<dyn SigningKey>, PemError> {
    let loaded = crypto::ring::sign::any_supported_type(key).map_err(|_| {
        if contains(key.secret_der(), P521_OID) {
            PemError::P521Key
        } else {
            PemError::UnsupportedKey
        }
    })?;
    let position = chain.iter().position(|certificate| {
        let pair = CertifiedKey::new(vec![certificate.clone()], Arc::clone(&loaded));
        pair.keys_match().is_ok()
    });
    match position {
        Some(1..) => Err(PemError::ChainOrder),
        _ => Ok(loaded),
    }
}

/// Converts a PEM file, as an editor has saved it, to the form that rustls parses.
///
/// Invalid bytes are no error, because text outside the blocks may have any encoding.
pub fn normalize_pem(pem: &[u8]) -> Vec<u8> {
    let (text, ..) = encoding_rs::UTF_8.decode(pem);
    // Concatenated files have a mark before each block, and rustls would skip those blocks silently.
    let lines = text
        .split(['\n', '\r', '\u{feff}'])
        .map(str::trim_ascii_end);
    let lines = lines.flat_map(|line| [line, "\n"]);
    String::from_iter(lines).into_bytes()
}

fn contains(bytes: &[u8], part: &[u8]) -> bool {
    bytes.windows(part.len()).any(|window| window == part)
}

/// Verifies servers by the Web PKI rules, and also accepts a server certificate that is itself a
/// trusted root.
///
/// `openssl req -x509` marks its certificates as CAs and names the host only in the common name.
/// The Web PKI rejects both. Accepting them grants no further trust, because the handshake proves
/// that the server holds the root's key, with which it could issue any certificate. The validity
/// period, extended key usage and host name are still checked.
#[derive(Debug)]
pub struct ServerVerifier {
    roots: Arc<RootCertStore>,
    algorithms: WebPkiSupportedAlgorithms,
    checks_name: bool,
}

impl ServerVerifier {
    /// Creates a verifier that trusts `roots`. An empty store rejects every server.
    pub fn new(roots: Arc<RootCertStore>) -> Self {
        let algorithms = CryptoProvider::get_default().map_or_else(
            || crypto_provider().signature_verification_algorithms,
            |installed| installed.signature_verification_algorithms,
        );
        Self {
            roots,
            algorithms,
            checks_name: true,
        }
    }

    /// Accepts a trusted certificate for any host name, like libpq's `sslmode=verify-ca`.
    #[must_use]
    pub fn without_name_check(mut self) -> Self {
        self.checks_name = false;
        self
    }

    /// Returns whether `certificate` has the subject and key of a root without name constraints.
    fn is_root(&self, certificate: &CertificateDer<'_>) -> bool {
        let mut presented = RootCertStore::empty();
        presented.add_parsable_certificates([certificate.clone()]);
        let anchor = presented.roots.first();
        anchor.is_some_and(|own| own.name_constraints.is_none() && self.roots.roots.contains(own))
    }
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let parsed = ParsedCertificate::try_from(end_entity).map_err(|error| {
            version_1_key(end_entity)
                .map_or(error, |_| Error::Other(OtherError(Arc::new(Version1Error))))
        })?;
        let mut checks_alternative_names = self.checks_name;
        if self.is_root(end_entity) {
            let (_, root) = x509_parser::parse_x509_certificate(end_entity)
                .map_err(|_| CertificateError::BadEncoding)?;
            check_usable_by_server(&root, now)?;
            checks_alternative_names &= !matches_common_name(&root, server_name);
        } else {
            let (roots, algorithms) = (&self.roots, self.algorithms.all);
            verify_server_cert_signed_by_trust_anchor(
                &parsed,
                roots,
                intermediates,
                now,
                algorithms,
            )
            .map_err(|error| clarify(error, end_entity))?;
        }
        if checks_alternative_names {
            verify_server_name(&parsed, server_name)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// Accepts every server certificate, so the server is not authenticated. It still checks that the
/// server holds the certificate's key, as channel binding needs.
#[derive(Debug)]
pub struct AnyCertificate {
    signatures: ServerVerifier,
    saw_certificate: AtomicBool,
}

impl Default for AnyCertificate {
    fn default() -> Self {
        Self {
            signatures: ServerVerifier::new(Arc::new(RootCertStore::empty())),
            saw_certificate: AtomicBool::new(false),
        }
    }
}

impl AnyCertificate {
    /// Returns whether a server presented a certificate, which shows that it uses TLS.
    pub fn saw_certificate(&self) -> bool {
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
        let algorithms = &self.signatures.algorithms;
        match version_1_key(certificate) {
            Some(key) => crypto::verify_tls13_signature_with_raw_key(
                message,
                &key.into(),
                signature,
                algorithms,
            ),
            None => crypto::verify_tls13_signature(message, certificate, signature, algorithms),
        }
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.signatures.supported_verify_schemes()
    }
}

/// Returns the public key of an X.509 version 1 certificate, which rustls cannot parse. Before OpenSSL 3.2,
/// `openssl x509 -req` makes those.
fn version_1_key<'a>(certificate: &'a CertificateDer<'_>) -> Option<&'a [u8]> {
    let (_, parsed) = x509_parser::parse_x509_certificate(certificate).ok()?;
    (parsed.version() == X509Version::V1).then_some(parsed.tbs_certificate.subject_pki.raw)
}

/// Reports an untrusted self-signed certificate as such, not as a CA that was used by a server.
fn clarify(error: Error, certificate: &CertificateDer<'_>) -> Error {
    let is_self_issued = x509_parser::parse_x509_certificate(certificate)
        .is_ok_and(|(_, parsed)| parsed.subject().as_raw() == parsed.issuer().as_raw());
    if is_self_issued {
        CertificateError::UnknownIssuer.into()
    } else {
        error
    }
}

fn check_usable_by_server(
    certificate: &X509Certificate<'_>,
    now: UnixTime,
) -> Result<(), CertificateError> {
    let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
    if now < certificate.validity().not_before.timestamp() {
        return Err(CertificateError::NotValidYet);
    }
    if now > certificate.validity().not_after.timestamp() {
        return Err(CertificateError::Expired);
    }
    match certificate.extended_key_usage() {
        Ok(Some(usage)) if !usage.value.server_auth => Err(CertificateError::InvalidPurpose),
        Ok(_) => Ok(()),
        Err(_) => Err(CertificateError::BadEncoding),
    }
}

/// Matches the common name, which counts only without alternative names (RFC 6125 §6.4.4).
fn matches_common_name(certificate: &X509Certificate<'_>, server: &ServerName<'_>) -> bool {
    let is_match = |name: &str| match server {
        ServerName::DnsName(host) => name.eq_ignore_ascii_case(host.as_ref()),
        ServerName::IpAddress(ip) => name.parse::<IpAddr>() == Ok(IpAddr::from(*ip)),
        _ => false,
    };
    let mut names = certificate.subject().iter_common_name();
    matches!(certificate.subject_alternative_name(), Ok(None))
        && names.any(|name| name.as_str().is_ok_and(is_match))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rcgen::{
        BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair,
        date_time_ymd,
    };

    use super::*;

    fn self_signed(
        common_name: &str,
        names: &[&str],
        change: fn(&mut CertificateParams),
    ) -> CertificateDer<'static> {
        let names: Vec<String> = names.iter().map(ToString::to_string).collect();
        let mut params = CertificateParams::new(names).unwrap();
        params
            .distinguished_name
            .push(DnType::CommonName, common_name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        change(&mut params);
        params
            .self_signed(&KeyPair::generate().unwrap())
            .unwrap()
            .into()
    }

    fn trusting(root: &CertificateDer<'_>) -> ServerVerifier {
        let mut roots = RootCertStore::empty();
        roots.add(root.clone()).unwrap();
        ServerVerifier::new(Arc::new(roots))
    }

    fn verify(
        verifier: &ServerVerifier,
        certificate: &CertificateDer<'_>,
        host: &str,
    ) -> Result<(), Error> {
        let in_2023 = UnixTime::since_unix_epoch(Duration::from_secs(1_700_000_000));
        let host = ServerName::try_from(host).unwrap();
        verifier
            .verify_server_cert(certificate, &[], &host, &[], in_2023)
            .map(drop)
    }

    #[test]
    fn trusted_self_signed_certificate_is_valid_only_for_its_names() {
        for (common_name, names, valid, invalid) in [
            ("API.test", &[][..], "api.test", "other.test"),
            ("127.0.0.1", &[], "127.0.0.1", "127.0.0.2"),
            ("ignored.test", &["api.test"], "api.test", "ignored.test"),
        ] {
            let certificate = self_signed(common_name, names, |_| {});
            let verifier = trusting(&certificate);
            assert_eq!(verify(&verifier, &certificate, valid), Ok(()));
            assert!(verify(&verifier, &certificate, invalid).is_err());
            assert_eq!(
                verify(&verifier.without_name_check(), &certificate, invalid),
                Ok(())
            );
        }
    }

    #[test]
    fn pem_ignores_byte_order_marks_and_trailing_space() {
        let pair = rcgen::generate_simple_self_signed(["api.test".to_owned()]).unwrap();
        let resave = |pem: String| format!("\u{feff}{}", pem.replace('\n', " \t\r\n"));
        let chain = pem_certificates(resave(pair.cert.pem()).repeat(2).as_bytes()).unwrap();
        assert_eq!(chain, vec![pair.cert.der().clone(); 2]);
        let key = pem_private_key(resave(pair.signing_key.serialize_pem()).as_bytes()).unwrap();
        assert!(signing_key(&chain, &key).is_ok());
    }

    #[test]
    fn pem_may_be_utf16_or_have_latin1_comments() {
        let pair = rcgen::generate_simple_self_signed(["api.test".to_owned()]).unwrap();
        let marked = format!("\u{feff}{}", pair.cert.pem());
        let utf16 = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let latin1 = [b"subject=M\xFCller\n", pair.cert.pem().as_bytes()].concat();
        for pem in [utf16, latin1] {
            assert_eq!(pem_certificates(&pem), Ok(vec![pair.cert.der().clone()]));
        }
    }

    #[test]
    fn unusable_pem_names_the_cause() {
        let pair = rcgen::generate_simple_self_signed(["api.test".to_owned()]).unwrap();
        let pem = pair.signing_key.serialize_pem();
        for encrypted in [
            pem.replace("PRIVATE KEY", "ENCRYPTED PRIVATE KEY"),
            pem.replacen('\n', "\nProc-Type: 4,ENCRYPTED\n", 1),
        ] {
            let error = pem_private_key(encrypted.as_bytes()).err();
            assert_eq!(error, Some(PemError::EncryptedKey));
        }
        let p521 = PrivateKeyDer::Sec1(P521_OID.to_vec().into());
        assert_eq!(signing_key(&[], &p521).err(), Some(PemError::P521Key));
        let key = pem_private_key(pem.as_bytes()).unwrap();
        let reversed = [self_signed("ca", &[], |_| {}), pair.cert.der().clone()];
        let error = signing_key(&reversed, &key).err();
        assert_eq!(error, Some(PemError::ChainOrder));
    }

    #[test]
    fn same_subject_with_another_key_is_rejected() {
        let verifier = trusting(&self_signed("api.test", &["api.test"], |_| {}));
        let other = self_signed("api.test", &["api.test"], |_| {});
        assert!(verify(&verifier, &other, "api.test").is_err());
        assert!(verify(&verifier.without_name_check(), &other, "api.test").is_err());
    }

    #[test]
    fn validity_period_and_usage_apply_to_a_trusted_certificate() {
        let error = |change: fn(&mut CertificateParams)| {
            let certificate = self_signed("api.test", &[], change);
            verify(&trusting(&certificate), &certificate, "api.test").unwrap_err()
        };
        let expired = error(|params| params.not_after = date_time_ymd(2020, 1, 1));
        assert_eq!(expired, Error::from(CertificateError::Expired));
        let early = error(|params| params.not_before = date_time_ymd(2030, 1, 1));
        assert_eq!(early, Error::from(CertificateError::NotValidYet));
        let client =
            error(|params| params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth]);
        assert_eq!(client, Error::from(CertificateError::InvalidPurpose));
    }
}
