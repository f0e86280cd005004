//! A caller's own credentials, and the keys that they yield for that caller's entries.
//!
//! HKDF-SHA256 derives an entry's name and its AES-256-GCM key from the credentials, so neither can be
//! found or read without them. The derivation and the layout, a nonce and then the ciphertext, are
//! stored formats.

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, header::AUTHORIZATION};
use ring::{
    aead::{AES_256_GCM, Aad, LessSafeKey, MAX_TAG_LEN, NONCE_LEN, Nonce},
    hkdf::{HKDF_SHA256, Prk, Salt},
};

/// The bytes that encryption adds to a value.
pub(super) const SEAL_BYTES: usize = NONCE_LEN + MAX_TAG_LEN;
const SALT: &[u8] = b"holdfast proxy caller 1";
/// The `Authorization` schemes whose value differs in each request.
const SIGNING_SCHEMES: [&str; 6] = [
    "aws",
    "digest ",
    "goog4-",
    "hawk ",
    "sharedkey",
    "signature ",
];

/// The credentials of a caller who has a cache of its own. They stay in memory.
#[derive(Clone)]
pub struct CallerCredentials {
    pub(super) headers: HeaderMap,
    /// The query parameters that are credentials, as the caller wrote them.
    pub(super) query: String,
    secret: Prk,
}

impl CallerCredentials {
    pub fn new(headers: HeaderMap, query: String) -> Self {
        let mut fields: Vec<_> = headers.iter().collect();
        fields.sort_by_key(|(name, _)| name.as_str());
        // No part can contain a line break.
        let mut text = query.clone().into_bytes();
        for (name, value) in fields {
            for part in [b"\n", name.as_str().as_bytes(), b":", value.as_bytes()] {
                text.extend_from_slice(part);
            }
        }
        Self {
            secret: Salt::new(HKDF_SHA256, SALT).extract(&text),
            headers,
            query,
        }
    }

    /// Returns whether they sign one request, so that no later request would find its entry.
    pub fn are_signature(&self) -> bool {
        let signs = |value: &HeaderValue| {
            let value = String::from_utf8_lossy(value.as_bytes()).to_ascii_lowercase();
            SIGNING_SCHEMES.iter().any(|it| value.starts_with(it))
                || value.contains("oauth_signature=")
        };
        let mut names = self.headers.keys();
        names.any(|name| name.as_str().ends_with("signature"))
            || self.headers.get(AUTHORIZATION).is_some_and(signs)
    }

    /// Returns the digest that names this caller's entry for one variant of a URL.
    pub(super) fn digest(&self, url: &[u8], variant: &[u8]) -> [u8; 32] {
        let (info, mut digest) = ([b"name\n", url, b"\n", variant], [0; 32]);
        let derived = self.secret.expand(&info, HKDF_SHA256);
        let filled = derived.and_then(|derived| derived.fill(&mut digest));
        filled.expect("HKDF can derive one block");
        digest
    }

    /// Encrypts the value of `key`.
    pub(super) fn seal(&self, key: &[u8], value: &[u8]) -> Bytes {
        let nonce: [u8; NONCE_LEN] = rand::random();
        let mut sealed = Vec::with_capacity(value.len() + SEAL_BYTES);
        sealed.extend_from_slice(&nonce);
        sealed.extend_from_slice(value);
        let nonce = Nonce::assume_unique_for_key(nonce);
        let text = &mut sealed[NONCE_LEN..];
        let tag = self
            .cipher(key)
            .seal_in_place_separate_tag(nonce, Aad::empty(), text);
        sealed.extend_from_slice(tag.expect("a value is far below AES-GCM's limit").as_ref());
        sealed.into()
    }

    /// Returns `None` unless these credentials have sealed the value for `key`.
    pub(super) fn open(&self, key: &[u8], sealed: &[u8]) -> Option<Bytes> {
        let (nonce, text) = sealed.split_first_chunk()?;
        let (nonce, mut text) = (Nonce::assume_unique_for_key(*nonce), text.to_vec());
        let opened = self
            .cipher(key)
            .open_in_place(nonce, Aad::empty(), &mut text);
        let bytes = opened.ok()?.len();
        text.truncate(bytes);
        Some(text.into())
    }

    fn cipher(&self, key: &[u8]) -> LessSafeKey {
        let info = [b"seal\n", key];
        let derived = self.secret.expand(&info, &AES_256_GCM);
        LessSafeKey::new(derived.expect("HKDF can derive one block").into())
    }
}

impl std::fmt::Debug for CallerCredentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("[redacted]")
    }
}

#[cfg(test)]
mod tests {
    use base64::{Engine as _, engine::general_purpose::STANDARD};

    use super::*;

    fn credentials(fields: &[(&'static str, &'static str)], query: &str) -> CallerCredentials {
        let field = |&(name, value): &(&str, &str)| (name.parse().unwrap(), value.parse().unwrap());
        CallerCredentials::new(fields.iter().map(field).collect(), query.to_owned())
    }

    #[test]
    fn value_opens_only_with_its_credentials_and_key() {
        let (token, tenant) = (("authorization", "Bearer a"), ("x-tenant", "t"));
        let sealed = credentials(&[token, tenant], "").seal(b"key", b"secret text");
        assert!(!sealed.windows(6).any(|part| part == b"secret"));
        let reordered = credentials(&[tenant, token], "");
        assert_eq!(reordered.open(b"key", &sealed).unwrap(), "secret text");
        assert_eq!(reordered.open(b"other", &sealed), None);
        assert_eq!(reordered.open(b"key", &sealed[..sealed.len() - 1]), None);
        assert_eq!(reordered.open(b"key", b""), None);
        for other in [
            credentials(&[token], ""),
            credentials(&[token, tenant], "sig=1"),
        ] {
            assert_eq!(other.open(b"key", &sealed), None);
            assert_ne!(other.digest(b"url", b""), reordered.digest(b"url", b""));
        }
    }

    /// The vectors come from Python's `cryptography`.
    #[test]
    fn stored_format_does_not_change() {
        let caller = credentials(&[("authorization", "Bearer a")], "api_key=b");
        assert_eq!(
            STANDARD.encode(caller.digest(b"api/user", b"")),
            "BeV0t3BXkuROHz0XaBWiHF+d5UXhJTfKH/4l78PlqJs="
        );
        let sealed = STANDARD
            .decode("AAECAwQFBgcICQoLVbylCxf8J8unFcUox9jg1JrCDmaD")
            .unwrap();
        assert_eq!(caller.open(b"key", &sealed).unwrap(), "value");
    }

    #[test]
    fn signatures_are_told_from_tokens() {
        for (name, value, expected) in [
            ("authorization", "AWS4-HMAC-SHA256 Credential=a", true),
            ("authorization", "Hawk id=\"a\"", true),
            ("authorization", "OAuth oauth_signature=\"a\"", true),
            ("x-hub-signature", "a", true),
            ("authorization", "OAuth a", false),
            ("authorization", "Bearer aws", false),
            ("cookie", "signature=a", false),
        ] {
            let found = credentials(&[(name, value)], "").are_signature();
            assert_eq!(found, expected, "{value}");
        }
    }
}
