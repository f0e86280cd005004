//! Test certificate authorities, and certificate files for nodes and clients.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::Context as _;
use holdfast_client::Tls;
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair, KeyUsagePurpose};

/// A certificate authority.
pub struct Authority {
    pem: String,
    issuer: Issuer<'static, KeyPair>,
}

/// A certificate and its key, in files.
#[derive(Debug, Clone)]
pub struct Identity {
    pub cert: PathBuf,
    pub key: PathBuf,
}

impl Authority {
    pub fn new(name: &str) -> anyhow::Result<Self> {
        let mut params = CertificateParams::new(Vec::default())?;
        params
            .distinguished_name
            .push(rcgen::DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let key = KeyPair::generate()?;
        let pem = params.self_signed(&key)?.pem();
        Ok(Self {
            pem,
            issuer: Issuer::new(params, key),
        })
    }

    pub fn pem(&self) -> &str {
        &self.pem
    }

    /// Writes `FILE.crt` and `FILE.key`, replacing existing files by rename as deployments do.
    pub fn issue(&self, directory: &Path, file: &str, names: &[&str]) -> anyhow::Result<Identity> {
        self.issue_as(directory, file, names, |_| {})
    }

    /// Issues an expired certificate.
    pub fn issue_expired(
        &self,
        directory: &Path,
        file: &str,
        names: &[&str],
    ) -> anyhow::Result<Identity> {
        self.issue_as(directory, file, names, |params| {
            params.not_before = rcgen::date_time_ymd(2001, 1, 1);
            params.not_after = rcgen::date_time_ymd(2002, 1, 1);
        })
    }

    fn issue_as(
        &self,
        directory: &Path,
        file: &str,
        names: &[&str],
        change: impl FnOnce(&mut CertificateParams),
    ) -> anyhow::Result<Identity> {
        let names: Vec<String> = names.iter().map(ToString::to_string).collect();
        let mut params = CertificateParams::new(names)?;
        change(&mut params);
        let key = KeyPair::generate()?;
        let certificate = params.signed_by(&key, &self.issuer)?;
        let identity = Identity {
            cert: directory.join(format!("{file}.crt")),
            key: directory.join(format!("{file}.key")),
        };
        replace(&identity.key, &key.serialize_pem())?;
        replace(&identity.cert, &certificate.pem())?;
        Ok(identity)
    }
}

impl Identity {
    /// Adds this identity to a client's TLS settings.
    pub fn over(&self, tls: Tls) -> anyhow::Result<Tls> {
        Ok(tls.identity(fs::read(&self.cert)?, fs::read(&self.key)?))
    }
}

/// Replaces a file by rename.
pub fn replace(file: &Path, text: &str) -> anyhow::Result<()> {
    let next = file.with_extension("next");
    fs::write(&next, text).with_context(|| next.display().to_string())?;
    Ok(fs::rename(next, file)?)
}
