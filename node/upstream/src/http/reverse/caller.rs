//! A caller's own credentials, and the keys that they yield for that caller's entries.
//!
//! HKDF-SHA256 derives an entry's name and its AES-256-GCM key from the credentials, so neither can be
//! found or read without them. The derivation and the layout are stored formats.
//!
//! A *part* is a nonce and then the ciphertext. A value is one part, or else the length of its head's part
//! (u32 BE), that part and the body's part, so that new headers leave the body's bytes as they are. The
//! body's nonce is the associated data of the head, which binds the two.

use std::{borrow::Cow, sync::LazyLock};

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, header::AUTHORIZATION};
use ring::{
    aead::{AES_256_GCM, Aad, LessSafeKey, MAX_TAG_LEN, NONCE_LEN, Nonce},
    hkdf::{HKDF_SHA256, Prk, Salt},
};

use super::credentials::may_be_state;

/// The most bytes that encryption adds to a value.
pub(super) const SEAL_BYTES: usize = size_of::<u32>() + 2 * PART_BYTES;
const PART_BYTES: usize = NONCE_LEN + MAX_TAG_LEN;
const USUAL_CREDENTIAL_BYTES: usize = 256;
/// Keeps a body's part from opening as a whole value.
const BODY_AAD: &[u8] = b"body";
static SALT: LazyLock<Salt> = LazyLock::new(|| Salt::new(HKDF_SHA256, b"holdfast proxy caller 1"));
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
    /// The target for the origin, if it has values that may be secrets, and that the stored one therefore lacks.
    pub(super) secret_target: Option<String>,
    secret: Prk,
}

impl CallerCredentials {
    pub fn new(headers: HeaderMap, query: String) -> Self {
        Self::with_target(headers, query, None)
    }

    /// Like [`Self::new`], for a request whose target may itself hold a secret.
    pub fn with_target(headers: HeaderMap, query: String, secret_target: Option<String>) -> Self {
        let mut fields: Vec<_> = headers.iter().collect();
        fields.sort_by_key(|(name, _)| name.as_str());
        // No part can contain a line break.
        let mut text = Vec::with_capacity(USUAL_CREDENTIAL_BYTES);
        text.extend_from_slice(query.as_bytes());
        for (name, value) in fields {
            for part in [b"\n", name.as_str().as_bytes(), b":", value.as_bytes()] {
                text.extend_from_slice(part);
            }
        }
        if let Some(target) = &secret_target {
            text.extend_from_slice(b"\n\n");
            text.extend_from_slice(target.as_bytes());
        }
        Self {
            secret: SALT.extract(&text),
            headers,
            query,
            secret_target,
        }
    }

    /// Returns false if there is only a secret target. That may as well name a page, which unrelated callers
    /// read, so its entry is encrypted but follows the rules of a shared cache.
    pub fn are_private(&self) -> bool {
        !self.headers.is_empty() || !self.query.is_empty()
    }

    pub fn headers(&self) -> &HeaderMap {
        &self.headers
    }

    /// Returns whether they sign one request, so that no later request would find its entry.
    pub fn are_signature(&self) -> bool {
        let signs = |value: &HeaderValue| {
            let value = value.as_bytes().to_ascii_lowercase();
            let has_scheme = |scheme: &&str| value.starts_with(scheme.as_bytes());
            SIGNING_SCHEMES.iter().any(has_scheme)
                || memchr::memmem::find(&value, b"oauth_signature=").is_some()
        };
        let mut names = self.headers.keys();
        names.any(|name| name.as_str().ends_with("signature"))
            || self.headers.get(AUTHORIZATION).is_some_and(signs)
    }

    /// Returns digests that name no entry: of the credentials that identify the caller, and of those that may
    /// only carry state. Each is zero if there are none.
    pub fn fingerprints(&self) -> [[u8; 32]; 2] {
        [(false, self.query.as_str()), (true, "")].map(|(is_state, query)| {
            let fields = self
                .headers
                .iter()
                .filter(|(name, _)| may_be_state(name) == is_state);
            let headers: HeaderMap = fields
                .map(|(name, value)| (name.clone(), value.clone()))
                .collect();
            if headers.is_empty() && query.is_empty() {
                return [0; 32];
            }
            Self::new(headers, query.to_owned()).digest(b"", b"")
        })
    }

    /// Returns the digest that names this caller's entry for one variant of a URL.
    pub(super) fn digest(&self, url: &[u8], variant: &[u8]) -> [u8; 32] {
        let (info, mut digest) = ([b"name\n", url, b"\n", variant], [0; 32]);
        let derived = self.secret.expand(&info, HKDF_SHA256);
        let filled = derived.and_then(|derived| derived.fill(&mut digest));
        filled.expect("HKDF can derive one block");
        digest
    }

    /// Encrypts the value of `key` as one part, as some stored entries are.
    #[cfg(test)]
    pub(super) fn seal(&self, key: &[u8], value: &[u8]) -> Bytes {
        seal_part(&self.cipher(key), b"", value).into()
    }

    /// Encrypts the head and the body of `key`'s value apart. `previous` is a sealed value of `key`
    /// with an equal body, whose ciphertext is reused.
    pub(super) fn seal_apart(
        &self,
        key: &[u8],
        (head, body): (&[u8], &[u8]),
        previous: Option<&[u8]>,
    ) -> Bytes {
        let cipher = self.cipher(key);
        // The nonce of a value in one part may happen to look like a length.
        let body = match previous.and_then(parts) {
            Some((_, sealed)) if sealed.len() == body.len() + PART_BYTES => Cow::Borrowed(sealed),
            _ => Cow::Owned(seal_part(&cipher, BODY_AAD, body)),
        };
        let head = seal_part(&cipher, &body[..NONCE_LEN], head);
        let length = (head.len() as u32).to_be_bytes();
        [&length[..], &head[..], &body[..]].concat().into()
    }

    /// Returns `None` unless these credentials have sealed the value for `key`.
    pub(super) fn open(&self, key: &[u8], sealed: &[u8]) -> Option<Bytes> {
        let (cipher, mut text) = (self.cipher(key), Vec::with_capacity(sealed.len()));
        let apart = parts(sealed).and_then(|(head, body)| {
            open_part(&cipher, body.get(..NONCE_LEN)?, head, &mut text)?;
            open_part(&cipher, BODY_AAD, body, &mut text)
        });
        if apart.is_none() {
            text.clear();
            open_part(&cipher, b"", sealed, &mut text)?;
        }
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

/// Splits a value that `seal_apart` returned into the parts of its head and its body.
fn parts(sealed: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = sealed.split_first_chunk()?;
    rest.split_at_checked(u32::from_be_bytes(*length) as usize)
}

fn seal_part(cipher: &LessSafeKey, aad: &[u8], text: &[u8]) -> Vec<u8> {
    let nonce: [u8; NONCE_LEN] = rand::random();
    let mut part = Vec::with_capacity(text.len() + PART_BYTES);
    part.extend_from_slice(&nonce);
    part.extend_from_slice(text);
    let nonce = Nonce::assume_unique_for_key(nonce);
    let tag = cipher.seal_in_place_separate_tag(nonce, Aad::from(aad), &mut part[NONCE_LEN..]);
    part.extend_from_slice(tag.expect("a value is far below AES-GCM's limit").as_ref());
    part
}

/// Appends the part's plaintext to `text`.
fn open_part(cipher: &LessSafeKey, aad: &[u8], part: &[u8], text: &mut Vec<u8>) -> Option<()> {
    let (nonce, ciphertext) = part.split_first_chunk()?;
    let (nonce, start) = (Nonce::assume_unique_for_key(*nonce), text.len());
    text.extend_from_slice(ciphertext);
    let opened = cipher.open_in_place(nonce, Aad::from(aad), &mut text[start..]);
    let bytes = opened.ok()?.len();
    text.truncate(start + bytes);
    Some(())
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

    #[test]
    fn body_keeps_its_ciphertext_and_opens_only_with_its_head() {
        let caller = credentials(&[("authorization", "Bearer a")], "");
        let seal = |head: &str, previous: Option<&[u8]>| {
            caller.seal_apart(b"key", (head.as_bytes(), &b"body"[..]), previous)
        };
        let first = seal("old ", None);
        let (head, body) = parts(&first).unwrap();
        let second = seal("newer ", Some(&first[..]));
        assert!(second.ends_with(body));
        assert_eq!(caller.open(b"key", &second).unwrap(), "newer body");
        let after_one_part = seal("new ", Some(&caller.seal(b"key", b"old body")[..]));
        assert_eq!(caller.open(b"key", &after_one_part).unwrap(), "new body");

        let other = seal("old ", None);
        let mixed = [&first[..4], head, parts(&other).unwrap().1].concat();
        for forged in [&mixed[..], head, body, &first[..first.len() - body.len()]] {
            assert_eq!(caller.open(b"key", forged), None);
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
        let apart = "AAAAHgABAgMEBQYHCAkKC1W8+Lvyp0gbKgIISYK/JiEDfgwNDg8QERITFBUWFye5x1BB/DWlRymF+7WhLDIjoG0=";
        let apart = STANDARD.decode(apart).unwrap();
        assert_eq!(caller.open(b"key", &apart).unwrap(), "value");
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
