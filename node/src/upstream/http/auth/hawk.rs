//! Hawk: each request signed with a key that both sides have, and the answer too if the origin does so
//! (<https://github.com/mozilla/hawk>).
//!
//! Promises that an answer with a wrong signature is none. An origin whose clock is another than ours
//! says so with a signature of its own: from then on its time counts. Must never know what is asked for.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering},
    },
    time::{Duration, SystemTime},
};

use ::hawk::{Credentials, DigestAlgorithm, Header, Key, PayloadHasher, RequestBuilder, mac::Mac};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use holdfast_proto::v1::FailureClass;
use holdfast_raft::Clock;
use http::{
    Method,
    header::{self, HeaderMap, HeaderName},
};
use url::Url;

use super::secret;
use crate::upstream::{
    Parts,
    http::{InvalidHttp, freshness::directives, request::Asked},
};

const SERVER_AUTHORIZATION: HeaderName = HeaderName::from_static("server-authorization");
/// A time that differs by less is the same: signing anew would change nothing.
const OFF_BY_MS_MIN: i64 = 1_000;

/// What the configuration says of it.
#[derive(Debug, Clone)]
pub struct Hawk {
    pub id: String,
    /// The name of a secret.
    pub key: String,
    pub algorithm: DigestAlgorithm,
    pub answers: Answers,
}

/// Which answers are taken.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Answers {
    /// If they are signed, the signature is right.
    Any,
    Signed,
}

pub(in crate::upstream::http) struct Signer {
    credentials: Credentials,
    algorithm: DigestAlgorithm,
    answers: Answers,
    clock: Clock,
    /// How far the origin's clock is ahead of ours.
    ahead_ms: AtomicI64,
}

/// One request that was signed: what the signature of its answer is about.
pub(in crate::upstream::http) struct Signed {
    signer: Arc<Signer>,
    pub(super) header: Header,
    method: Method,
    url: Url,
    /// How far the origin's clock counted as ahead.
    ahead_ms: i64,
}

/// What the origin has signed of a body.
pub(in crate::upstream::http) struct SignedBody {
    algorithm: DigestAlgorithm,
    content_type: String,
    hash: Vec<u8>,
}

impl Signer {
    pub(super) fn new(spec: &Hawk, parts: Parts<'_>) -> Result<Self, InvalidHttp> {
        let key = secret(&spec.key, parts.secrets)?.expose();
        let key = Key::new(key, spec.algorithm)?;
        Ok(Self {
            credentials: Credentials {
                id: spec.id.clone(),
                key,
            },
            algorithm: spec.algorithm,
            answers: spec.answers,
            clock: parts.shared.clock.clone(),
            ahead_ms: AtomicI64::new(0),
        })
    }

    /// With its body, also if that is empty: some origins want it. `None` for what no header can say.
    pub(super) fn sign(self: &Arc<Self>, asked: &Asked) -> Option<Signed> {
        let content_type = essence(&asked.headers);
        let hash = PayloadHasher::hash(content_type, self.algorithm, &asked.body).ok()?;
        let url = asked.effective_url();
        let request = RequestBuilder::from_url(asked.method.as_str(), &url).ok()?;
        let request = request.hash(&hash[..]).request();
        let nonce = format!("{:016x}", rand::random::<u64>());
        let ahead_ms = self.ahead_ms.load(Ordering::Relaxed);
        let now_ms = self.clock.wall_ms().saturating_add_signed(ahead_ms);
        let now = SystemTime::UNIX_EPOCH + Duration::from_millis(now_ms);
        let header = request.make_header_full(&self.credentials, now, nonce);
        Some(Signed {
            signer: self.clone(),
            header: header.ok()?,
            method: asked.method.clone(),
            url: url.into_owned(),
            ahead_ms,
        })
    }

    pub(super) fn wants_signed(&self) -> bool {
        self.answers == Answers::Signed
    }

    /// Of an origin that refused a request for its time, if it has proven that it has our key. Says
    /// whether that changes anything for what was refused.
    pub(super) fn takes_over_the_time(&self, answer: &HeaderMap, refused: &Signed) -> bool {
        let Some(origin_ms) = self.time_said(answer) else {
            return false;
        };
        let own = i64::try_from(self.clock.wall_ms()).unwrap_or(i64::MAX);
        let ahead_ms = origin_ms.saturating_sub(own);
        self.ahead_ms.store(ahead_ms, Ordering::Relaxed);
        ahead_ms.abs_diff(refused.ahead_ms) >= OFF_BY_MS_MIN.unsigned_abs()
    }

    fn time_said(&self, answer: &HeaderMap) -> Option<i64> {
        let said = answer.get(header::WWW_AUTHENTICATE)?.to_str().ok()?;
        let said = directives(hawk(said)?);
        let word = |wanted: &str| {
            let found = said.iter().find(|(name, _)| name == wanted);
            found.and_then(|(_, argument)| argument.as_deref())
        };
        let (seconds, mac) = (word("ts")?, STANDARD.decode(word("tsm")?).ok()?);
        let signed = format!("hawk.1.ts\n{seconds}\n");
        let own = self.credentials.key.sign(signed.as_bytes()).ok()?;
        // Compares in constant time.
        let is_right = Mac::from(own) == Mac::from(mac);
        let seconds: i64 = seconds.parse().ok().filter(|_| is_right)?;
        seconds.checked_mul(1_000)
    }
}

impl Signed {
    pub(super) fn check(&self, answer: &HeaderMap) -> Result<Option<SignedBody>, FailureClass> {
        let Some(said) = answer.get(SERVER_AUTHORIZATION) else {
            return match self.signer.answers {
                Answers::Any => Ok(None),
                Answers::Signed => Err(FailureClass::Malformed),
            };
        };
        let said = said.to_str().ok().and_then(hawk);
        let said: Option<Header> = said.and_then(|said| said.parse().ok());
        let said = said.ok_or(FailureClass::Malformed)?;
        let request = RequestBuilder::from_url(self.method.as_str(), &self.url);
        let request = request.map_err(|_| FailureClass::Malformed)?.request();
        let response = request.make_response_builder(&self.header).response();
        if !response.validate_header(&said, &self.signer.credentials.key) {
            return Err(FailureClass::Malformed);
        }
        Ok(said.hash.map(|hash| SignedBody {
            algorithm: self.signer.algorithm,
            content_type: essence(answer),
            hash,
        }))
    }
}

impl SignedBody {
    /// `body` is without its coding.
    pub(in crate::upstream::http) fn check(self, body: &[u8]) -> Result<(), FailureClass> {
        let hash = PayloadHasher::hash(self.content_type, self.algorithm, body);
        match hash.is_ok_and(|hash| hash == self.hash) {
            true => Ok(()),
            false => Err(FailureClass::Malformed),
        }
    }
}

impl fmt::Debug for Signer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Signer")
    }
}

/// What stands behind the scheme's name.
fn hawk(header: &str) -> Option<&str> {
    let (scheme, said) = header.split_once(' ')?;
    scheme.eq_ignore_ascii_case("hawk").then_some(said)
}

/// The content type without its parameters, as it is signed.
fn essence(headers: &HeaderMap) -> String {
    let value = headers.get(header::CONTENT_TYPE);
    let text = value
        .and_then(|value| value.to_str().ok())
        .unwrap_or_default();
    let essence = text.split(';').next().unwrap_or_default();
    essence.trim().to_ascii_lowercase()
}
