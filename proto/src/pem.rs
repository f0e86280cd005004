//! Reads certificates and keys from PEM files. Errors name the file but never show its contents.

use std::{fs::File, io::Read, path::Path, sync::Arc};

use rustls::{
    InconsistentKeys, RootCertStore,
    pki_types::{CertificateDer, PrivateKeyDer},
};

use crate::tls::{PemError, pem_certificates, pem_private_key, signing_key};

const PEM_BYTES_MAX: u64 = 1 << 20;

/// A certificate chain and its private key.
#[derive(Debug)]
pub struct Identity {
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
}

impl Identity {
    /// Returns the chain, leaf first.
    #[doc(hidden)]
    pub fn chain(&self) -> &[CertificateDer<'static>] {
        &self.chain
    }

    #[doc(hidden)]
    pub fn key(&self) -> PrivateKeyDer<'static> {
        self.key.clone_key()
    }
}

/// Reads a PEM file of trusted root certificates.
pub fn read_roots(path: &Path) -> Result<Arc<RootCertStore>, String> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates(path)? {
        roots
            .add(certificate)
            .map_err(|error| format!("`{}`: {error}", path.display()))?;
    }
    Ok(Arc::new(roots))
}

/// Reads a certificate chain and its key from two PEM files. Errors never show their contents.
pub fn read_identity(certificate: &Path, key: &Path) -> Result<Arc<Identity>, String> {
    read_identity_files(certificate, key).map_err(|(_, reason)| reason)
}

/// The file of an identity that an error is about.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IdentityFile {
    Certificate,
    Key,
}

/// Like [`read_identity`], but an error also says which file is at fault.
pub fn read_identity_files(
    certificate: &Path,
    key: &Path,
) -> Result<Arc<Identity>, (IdentityFile, String)> {
    let in_certificate = |reason: String| (IdentityFile::Certificate, reason);
    let in_key = |reason: String| (IdentityFile::Key, reason);
    let invalid_key = |error: PemError| in_key(format!("`{}`: {error}", key.display()));
    let chain = certificates(certificate).map_err(in_certificate)?;
    let key_der = pem_private_key(&read(key).map_err(in_key)?).map_err(invalid_key)?;
    let signer = signing_key(&chain, &key_der).map_err(|error| match error {
        PemError::ChainOrder => in_certificate(format!("`{}`: {error}", certificate.display())),
        _ => invalid_key(error),
    })?;
    match rustls::sign::CertifiedKey::new(chain.clone(), signer).keys_match() {
        Ok(()) | Err(rustls::Error::InconsistentKeys(InconsistentKeys::Unknown)) => {
            let key = key_der;
            Ok(Arc::new(Identity { chain, key }))
        }
        Err(rustls::Error::InconsistentKeys(_)) => Err(in_key(format!(
            "`{}` is not the private key of the certificate in `{}`",
            key.display(),
            certificate.display()
        ))),
        Err(error) => Err(in_certificate(format!(
            "`{}`: expected an X.509 v3 certificate: {error}",
            certificate.display()
        ))),
    }
}

/// Reads the certificates of a PEM file, which must have at least one.
fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    pem_certificates(&read(path)?).map_err(|error| format!("`{}`: {error}", path.display()))
}

fn read(path: &Path) -> Result<Vec<u8>, String> {
    let in_file = |reason: &dyn std::fmt::Display| format!("`{}`: {reason}", path.display());
    let mut bytes = Vec::new();
    let file = File::open(path).map_err(|error| in_file(&error))?;
    file.take(PEM_BYTES_MAX + 1)
        .read_to_end(&mut bytes)
        .map_err(|error| in_file(&error))?;
    if bytes.len() as u64 > PEM_BYTES_MAX {
        return Err(in_file(&"the file is larger than 1 MiB"));
    }
    Ok(bytes)
}
