//! Client credentials: a token or a TLS certificate.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use holdfast_error::Error;
use holdfast_net::{Caller, tls::Certificate};
use holdfast_proto::reason;

use super::TokenHash;

/// A token, a certificate, both or neither.
#[derive(Debug, Clone, Copy, Default)]
pub struct Credentials<'a> {
    /// The `Authorization` header: `Bearer TOKEN`, or `Basic` with the token as the user name.
    pub(crate) authorization: Option<&'a [u8]>,
    pub(crate) certificate: Option<&'a Certificate>,
}

impl<'a> Credentials<'a> {
    pub fn of(caller: Option<&'a Caller>, authorization: Option<&'a [u8]>) -> Self {
        let remote = caller.and_then(Caller::remote);
        Self {
            authorization,
            certificate: remote.and_then(|remote| remote.certificate.as_ref()),
        }
    }

    /// Returns the hash of the token, if there is one. An error never quotes the header.
    pub(super) fn token(&self) -> Result<Option<TokenHash>, Error> {
        let Some(header) = self.authorization else {
            return Ok(None);
        };
        let malformed = || {
            Error::new(
                reason::UNAUTHENTICATED,
                "malformed `authorization` header: expected `Bearer TOKEN`, or `Basic` with the token as the user name",
            )
            .with(reason::FIELD, "authorization")
        };
        let at = header
            .iter()
            .position(|byte| *byte == b' ')
            .ok_or_else(malformed)?;
        let (scheme, rest) = (&header[..at], header[at..].trim_ascii());
        let hashed = |token: &[u8]| (!token.is_empty()).then(|| hash(token));
        let token = if scheme.eq_ignore_ascii_case(b"bearer") {
            hashed(rest)
        } else if scheme.eq_ignore_ascii_case(b"basic") {
            let plain = STANDARD.decode(rest).map_err(|_| malformed())?;
            plain.split(|byte| *byte == b':').next().and_then(hashed)
        } else {
            None
        };
        token.map(Some).ok_or_else(malformed)
    }
}

/// Returns the SHA-256 of a token, as configured in `token_sha256`.
pub fn hash(token: &[u8]) -> TokenHash {
    let digest = ring::digest::digest(&ring::digest::SHA256, token);
    let mut hash = TokenHash::default();
    hash.copy_from_slice(digest.as_ref());
    hash
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token(header: &str) -> Result<Option<TokenHash>, Error> {
        Credentials {
            authorization: Some(header.as_bytes()),
            certificate: None,
        }
        .token()
    }

    #[test]
    fn a_token_comes_as_bearer_or_as_the_user_of_basic() {
        let expected = hash(b"s3cret");
        for header in [
            "Bearer s3cret",
            "bearer  s3cret",
            "Basic czNjcmV0Og==",
            "BASIC czNjcmV0Omlnbm9yZWQ=",
        ] {
            assert_eq!(token(header).unwrap(), Some(expected), "{header}");
        }
        assert!(Credentials::default().token().unwrap().is_none());
    }

    #[test]
    fn malformed_credentials_are_rejected_without_echo() {
        for header in [
            "",
            "s3cret",
            "Bearer",
            "Bearer ",
            "Digest s3cret",
            "Basic s3cret!",
            "Basic Og==",
        ] {
            let refused = token(header).unwrap_err();
            assert_eq!(refused.reason(), reason::UNAUTHENTICATED, "{header}");
            assert!(!refused.to_string().contains("s3cret"));
        }
    }
}
