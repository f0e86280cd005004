//! An OAuth 2 access token, and the encrypted form in which it travels between nodes.
//!
//! The key is derived from the client's credentials, so only a node that could obtain the token
//! itself can read it, whether or not the peer link has TLS.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use bytes::Bytes;
use holdfast_proto::peer::AccessToken;
use http::{HeaderValue, StatusCode};
use prost::Message as _;
use ring::{
    aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey},
    digest, hmac,
};

use super::token_response::Grant;
use crate::directives::millis;

/// The fraction of a token's lifetime after which it is renewed.
const RENEW_AT: f64 = 0.8;
/// Minimum token lifetime. Without it, every request might need its own token.
const LIFE_MIN: Duration = Duration::from_secs(1);
/// A rejected token younger than this is assumed not to have expired, and is not renewed.
const RENEWAL_AGE_MIN: Duration = Duration::from_secs(10);
/// How long 403 responses cause no renewal once a renewal has failed to cure one. Otherwise a single
/// forbidden key would use up the issuer's token quota.
const FORBIDDEN_RENEWAL_PAUSE: Duration = Duration::from_secs(600);

/// A cached access token. Times are on the monotonic clock.
pub(in crate::http) struct Token {
    pub(super) header: HeaderValue,
    life: Duration,
    /// When this node got it, and its age at that time.
    received: (Duration, Duration),
    was_forbidden_when_new: AtomicBool,
}

/// The keys that are derived from one set of client credentials.
pub(super) struct TokenKey {
    /// Identifies the credentials without revealing them.
    pub(super) id: Bytes,
    secret: hmac::Tag,
}

impl Token {
    pub(super) fn new(grant: Grant, now: Duration) -> Self {
        Self {
            header: grant.authorization,
            // A token without a stated lifetime is used until the origin rejects it.
            life: grant.lifetime.unwrap_or(Duration::MAX).max(LIFE_MIN),
            received: (now, Duration::ZERO),
            was_forbidden_when_new: AtomicBool::new(false),
        }
    }

    /// Records that a retry with this new token got a 403, so revocation was not the reason.
    pub(in crate::http) fn mark_forbidden_when_new(&self) {
        self.was_forbidden_when_new.store(true, Ordering::Relaxed);
    }

    pub(super) fn age(&self, now: Duration) -> Duration {
        let (at, age) = self.received;
        age.saturating_add(now.saturating_sub(at))
    }

    pub(super) fn is_due(&self, now: Duration) -> bool {
        self.age(now) >= self.life.mul_f64(RENEW_AT)
    }

    pub(super) fn is_expired(&self, now: Duration) -> bool {
        self.age(now) >= self.life
    }

    /// Returns whether a response with `status` suggests that the token was revoked.
    pub(super) fn may_have_ended(&self, status: StatusCode, now: Duration) -> bool {
        let was_forbidden = self.was_forbidden_when_new.load(Ordering::Relaxed);
        let age_min = if status == StatusCode::FORBIDDEN && was_forbidden {
            FORBIDDEN_RENEWAL_PAUSE
        } else {
            RENEWAL_AGE_MIN
        };
        self.age(now) >= age_min || self.is_due(now)
    }

    /// Returns whether this token is not due itself, and was issued after `known`.
    pub(super) fn replaces(&self, known: Option<&Self>, now: Duration) -> bool {
        let is_older = |known: &Self| known.header != self.header && known.age(now) > self.age(now);
        !self.is_due(now) && known.is_none_or(is_older)
    }
}

impl TokenKey {
    /// Derives the keys from everything that determines which token the issuer grants.
    pub(super) fn new<'a>(credentials: impl IntoIterator<Item = &'a [u8]>) -> Self {
        let mut hash = digest::Context::new(&digest::SHA256);
        for part in credentials {
            hash.update(&(part.len() as u64).to_be_bytes());
            hash.update(part);
        }
        let root = hmac::Key::new(hmac::HMAC_SHA256, hash.finish().as_ref());
        Self {
            id: Bytes::copy_from_slice(hmac::sign(&root, b"holdfast credentials id").as_ref()),
            secret: hmac::sign(&root, b"holdfast token encryption"),
        }
    }

    pub(super) fn seal(&self, token: &Token, now: Duration) -> Option<Bytes> {
        let plain = AccessToken {
            authorization: Bytes::copy_from_slice(token.header.as_bytes()),
            age_ms: millis(token.age(now)),
            lifetime_ms: millis(token.life),
        };
        let (nonce, mut text) = (rand::random::<[u8; NONCE_LEN]>(), plain.encode_to_vec());
        self.cipher()?
            .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::empty(), &mut text)
            .ok()?;
        Some([nonce.as_slice(), text.as_slice()].concat().into())
    }

    /// Returns `None` unless `sealed` is a token that was sealed with the same credentials.
    pub(super) fn open(&self, sealed: &[u8], now: Duration) -> Option<Token> {
        let (nonce, text) = sealed.split_first_chunk::<NONCE_LEN>()?;
        let (nonce, mut text) = (Nonce::assume_unique_for_key(*nonce), text.to_vec());
        let plain = self
            .cipher()?
            .open_in_place(nonce, Aad::empty(), &mut text)
            .ok()?;
        let plain = AccessToken::decode(&*plain).ok()?;
        Some(Token {
            header: HeaderValue::from_bytes(&plain.authorization).ok()?,
            life: Duration::from_millis(plain.lifetime_ms),
            received: (now, Duration::from_millis(plain.age_ms)),
            was_forbidden_when_new: AtomicBool::new(false),
        })
    }

    fn cipher(&self) -> Option<LessSafeKey> {
        let key = UnboundKey::new(&CHACHA20_POLY1305, self.secret.as_ref());
        key.ok().map(LessSafeKey::new)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sealed_token_opens_only_with_the_same_credentials() {
        let seconds = Duration::from_secs;
        let key = |secret: &str| TokenKey::new([b"client".as_slice(), secret.as_bytes()]);
        let grant = Grant {
            authorization: HeaderValue::from_static("Bearer hunter2"),
            lifetime: Some(seconds(100)),
        };
        let token = Token::new(grant, seconds(1_000));
        let sealed = key("a").seal(&token, seconds(1_030)).unwrap();
        assert!(!sealed.windows(7).any(|part| part == b"hunter2"));
        assert!(key("b").open(&sealed, seconds(5)).is_none());
        assert!(
            key("a")
                .open(&sealed[..sealed.len() - 1], seconds(5))
                .is_none()
        );
        assert_ne!(key("a").id, key("b").id);

        // The receiver's process is younger than the token.
        let opened = key("a").open(&sealed, seconds(5)).unwrap();
        assert_eq!(opened.header, token.header);
        assert!(!opened.is_expired(seconds(74)) && opened.is_expired(seconds(75)));
    }
}
