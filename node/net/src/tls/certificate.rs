//! Extracts the names and expiry time of an X.509 certificate. Verification is left to rustls.

use std::{fmt, net::IpAddr, str::FromStr};

use holdfast_proto::pem::Identity;
use x509_parser::{extensions::GeneralName, parse_x509_certificate};

/// The parsed fields of a certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Certificate {
    /// The subject alternative names: lowercase DNS names, IP addresses and URIs.
    pub names: Vec<String>,
    /// Unix time in seconds.
    pub expires_at: i64,
    /// The length of the validity period in seconds.
    pub lifetime: u64,
}

/// A pattern for certificate names: an exact name, or `*.` and a domain, where `*` matches one
/// label.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NamePattern(String);

impl Certificate {
    pub(crate) fn parse(der: &[u8]) -> Result<Self, String> {
        let (_, parsed) = parse_x509_certificate(der)
            .map_err(|error| format!("invalid X.509 certificate: {error}"))?;
        let names = parsed.subject_alternative_name().map_err(|error| {
            format!("cannot read the certificate's subject alternative names: {error}")
        })?;
        let names = names.iter().flat_map(|names| &names.value.general_names);
        let expires_at = parsed.validity().not_after.timestamp();
        Ok(Self {
            names: names.filter_map(name).collect(),
            expires_at,
            lifetime: expires_at.abs_diff(parsed.validity().not_before.timestamp()),
        })
    }

    /// Parses the leaf of the identity's chain.
    pub fn leaf(identity: &Identity) -> Result<Self, String> {
        Self::parse(identity.chain().first().ok_or("there is no certificate")?)
    }

    /// Parses the certificate of the identity's chain that expires first.
    pub(super) fn first_to_expire(identity: &Identity) -> Result<Self, String> {
        let mut first = Self::leaf(identity)?;
        for der in identity.chain().iter().skip(1) {
            let issuer = Self::parse(der)?;
            if issuer.expires_at < first.expires_at {
                first = issuer;
            }
        }
        Ok(first)
    }

    pub fn has(&self, pattern: &NamePattern) -> bool {
        self.names.iter().any(|name| pattern.matches(name))
    }

    pub fn has_any(&self, patterns: &[NamePattern]) -> bool {
        patterns.iter().any(|pattern| self.has(pattern))
    }
}

fn name(name: &GeneralName<'_>) -> Option<String> {
    match name {
        GeneralName::DNSName(name) => Some(name.to_ascii_lowercase()),
        GeneralName::URI(uri) => Some((*uri).to_owned()),
        GeneralName::IPAddress(bytes) => match bytes.len() {
            4 => <[u8; 4]>::try_from(*bytes).ok().map(IpAddr::from),
            _ => <[u8; 16]>::try_from(*bytes).ok().map(IpAddr::from),
        }
        .map(|address| address.to_string()),
        _ => None,
    }
}

impl NamePattern {
    /// Returns whether the pattern has no wildcard.
    pub fn is_exact(&self) -> bool {
        !self.0.starts_with('*')
    }

    /// The wildcard matches one DNS label, or the literal `*` of a wildcard certificate. It must
    /// match nothing else, because a URI can end like a DNS name.
    fn matches(&self, name: &str) -> bool {
        let Some(end) = self.0.strip_prefix('*') else {
            return self.0 == name;
        };
        name.strip_suffix(end).is_some_and(|label| {
            let is_of_label = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
            label == "*" || (!label.is_empty() && label.bytes().all(is_of_label))
        })
    }
}

impl FromStr for NamePattern {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let rest = text.strip_prefix("*.").unwrap_or(text);
        if rest.is_empty() || rest.contains(['*', ' ']) {
            return Err(format!(
                "`{text}` is not a valid certificate name; expected a subject alternative name, or `*.` followed by a domain"
            ));
        }
        // URIs keep their case.
        Ok(Self(if text.contains("://") {
            text.to_owned()
        } else {
            text.to_ascii_lowercase()
        }))
    }
}

impl fmt::Display for NamePattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcard_matches_one_label() {
        let matches = |pattern: &str, name| pattern.parse::<NamePattern>().unwrap().matches(name);
        assert!(matches("*.peers.svc", "holdfast-0.peers.svc"));
        assert!(matches("*.peers.svc", "*.peers.svc"));
        assert!(matches("Jobs.svc", "jobs.svc"));
        assert!(matches("spiffe://Td/jobs", "spiffe://Td/jobs"));
        assert!(matches("10.0.0.1", "10.0.0.1"));
        for name in [
            "peers.svc",
            ".peers.svc",
            "a.b.peers.svc",
            "spiffe://td/x.peers.svc",
            "x-peers.svc",
            "",
        ] {
            assert!(!matches("*.peers.svc", name), "{name}");
        }
        for bad in ["", "*", "*.", "a.*.svc", "**", "a b"] {
            assert!(bad.parse::<NamePattern>().is_err(), "{bad}");
        }
    }

    #[test]
    fn certificate_exposes_names_and_expiry() {
        let mut params =
            rcgen::CertificateParams::new(vec!["Jobs.cache.svc".to_owned(), "10.0.0.1".to_owned()])
                .unwrap();
        params.not_before = rcgen::date_time_ymd(2039, 12, 31);
        params.not_after = rcgen::date_time_ymd(2040, 1, 1);
        let key = rcgen::KeyPair::generate().unwrap();
        let certificate = Certificate::parse(params.self_signed(&key).unwrap().der()).unwrap();
        assert_eq!(certificate.names, ["jobs.cache.svc", "10.0.0.1"]);
        assert_eq!(certificate.expires_at, 2_208_988_800);
        assert_eq!(certificate.lifetime, 86_400);
        assert!(Certificate::parse(b"nonsense").is_err());
    }
}
