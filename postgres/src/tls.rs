//! The `ssl*` parameters, and the rustls configuration that implements them.

use std::{
    fmt,
    path::{Path, PathBuf},
    sync::Arc,
};

use holdfast_proto::{
    input::expand_home,
    tls::{
        AnyCertificate, PemError, ServerVerifier, pem_certificates, pem_private_key, signing_key,
    },
};
use rustls::{
    ClientConfig, RootCertStore,
    client::danger::ServerCertVerifier,
    sign::{CertifiedKey, SingleCertAndKey},
    version::{TLS12, TLS13},
};

use crate::{UrlError, url::Parameters};

/// The values of `sslmode`. If a CA is given, every mode that uses TLS verifies the chain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SslMode {
    Disable,
    /// Plain text, unless the server rejects it.
    Allow,
    /// TLS, if the server offers it.
    Prefer,
    /// TLS. Unlike in libpq, the certificate is verified even if no CA is given.
    Require,
    /// TLS with a certificate from the given CA, for any name.
    VerifyCa,
    /// TLS with a trusted certificate for the host's name.
    VerifyFull,
}

/// How connections are encrypted and authenticated.
#[derive(Clone)]
pub struct TlsOptions {
    /// Defaults to [`SslMode::Prefer`].
    pub mode: Option<SslMode>,
    /// The CAs to trust instead of the system's.
    pub roots: Option<Arc<RootCertStore>>,
    /// The client certificate.
    pub identity: Option<Arc<CertifiedKey>>,
    /// The files that were loaded.
    pub files: Vec<PathBuf>,
    sni: bool,
    /// The range of allowed versions, as the `x` of TLS 1.x.
    versions: (u8, u8),
}

impl TlsOptions {
    pub(crate) fn take_from(parameters: &mut Parameters) -> Result<Self, UrlError> {
        let modes = [
            ("disable", SslMode::Disable),
            ("allow", SslMode::Allow),
            ("prefer", SslMode::Prefer),
            ("require", SslMode::Require),
            ("verify-ca", SslMode::VerifyCa),
            ("verify-full", SslMode::VerifyFull),
        ];
        let versions = [("TLSv1", 0), ("TLSv1.1", 1), ("TLSv1.2", 2), ("TLSv1.3", 3)];
        let min = parameters
            .take_choice("ssl_min_protocol_version", &versions)?
            .unwrap_or(2)
            .max(2);
        let max =
            parameters.take_choice("ssl_max_protocol_version", &versions[usize::from(min)..])?;
        let mut options = Self {
            mode: parameters.take_choice("sslmode", &modes)?,
            roots: None,
            identity: None,
            files: Vec::new(),
            sni: parameters.take_number("sslsni")? != Some(0),
            versions: (min, max.unwrap_or(3)),
        };
        let [roots, cert, key] =
            ["sslrootcert", "sslcert", "sslkey"].map(|name| parameters.take(name));
        match (roots.as_deref(), options.mode) {
            (Some("system"), None | Some(SslMode::VerifyFull)) => {
                options.mode = Some(SslMode::VerifyFull)
            }
            (Some("system"), _) => {
                return Err(UrlError::value(
                    "sslrootcert",
                    "a file, or `system` with sslmode=verify-full",
                ));
            }
            (_, Some(SslMode::Disable)) => return Ok(options),
            (Some(file), _) => options.load_roots(file)?,
            (None, _) => {}
        }
        match (cert, key) {
            (Some(cert), Some(key)) => options.load_identity(&cert, &key)?,
            (None, None) => {}
            _ => {
                return Err(UrlError::value(
                    "sslkey",
                    "both sslcert and sslkey, or neither",
                ));
            }
        }
        Ok(options)
    }

    pub(crate) fn client_config(
        &self,
        system_roots: impl FnOnce() -> Arc<RootCertStore>,
    ) -> Result<ClientConfig, rustls::Error> {
        let provider = Arc::new(holdfast_proto::tls::crypto_provider());
        let verifier: Arc<dyn ServerCertVerifier> = match (self.mode, self.roots.clone()) {
            (Some(SslMode::VerifyFull), Some(roots)) => Arc::new(ServerVerifier::new(roots)),
            (_, Some(roots)) => Arc::new(ServerVerifier::new(roots).without_name_check()),
            // Anyone can get a certificate from a public CA, so the name is checked in these modes.
            (Some(SslMode::Require | SslMode::VerifyCa | SslMode::VerifyFull), None) => {
                Arc::new(ServerVerifier::new(system_roots()))
            }
            (_, None) => Arc::new(AnyCertificate::default()),
        };
        let versions = match self.versions {
            (3, _) => vec![&TLS13],
            (_, 2) => vec![&TLS12],
            _ => vec![&TLS13, &TLS12],
        };
        let builder = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&versions)?
            .dangerous()
            .with_custom_certificate_verifier(verifier);
        let mut config = match self.identity.clone() {
            Some(identity) => {
                builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity)))
            }
            None => builder.with_no_client_auth(),
        };
        config.enable_sni = self.sni;
        config.alpn_protocols = vec![b"postgresql".to_vec()];
        Ok(config)
    }

    fn load_roots(&mut self, file: &str) -> Result<(), UrlError> {
        let file = expand_home(Path::new(file));
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(load("sslrootcert", &file, pem_certificates)?);
        if roots.is_empty() {
            return Err(file_error(
                "sslrootcert",
                "it contains no usable certificate",
            ));
        }
        self.roots = Some(Arc::new(roots));
        self.files.push(file);
        Ok(())
    }

    fn load_identity(&mut self, cert: &str, key: &str) -> Result<(), UrlError> {
        let [cert, key] = [cert, key].map(|file| expand_home(Path::new(file)));
        let chain = load("sslcert", &cert, pem_certificates)?;
        let private = load("sslkey", &key, pem_private_key)?;
        // `CertifiedKey::from_der` would reject the X.509 v1 certificates of `openssl x509 -req`.
        let private = signing_key(&chain, &private).map_err(|error| match error {
            PemError::ChainOrder => file_error("sslcert", error),
            _ => file_error("sslkey", error),
        })?;
        self.identity = Some(Arc::new(CertifiedKey::new(chain, private)));
        self.files.extend([cert, key]);
        Ok(())
    }
}

impl fmt::Debug for TlsOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TlsOptions")
            .field("mode", &self.mode)
            .field("files", &self.files)
            .finish_non_exhaustive()
    }
}

fn load<T>(
    name: &'static str,
    file: &Path,
    parse: fn(&[u8]) -> Result<T, PemError>,
) -> Result<T, UrlError> {
    let failed =
        |error: &dyn fmt::Display| file_error(name, format!("{}: {error}", file.display()));
    let pem = std::fs::read(file).map_err(|error| failed(&error))?;
    parse(&pem).map_err(|error| failed(&error))
}

fn file_error(name: &'static str, reason: impl fmt::Display) -> UrlError {
    let reason = reason.to_string();
    UrlError::File { name, reason }
}
