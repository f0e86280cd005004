//! Hawk authentication: signs requests with a shared key and verifies signed responses
//! (<https://github.com/mozilla/hawk>).
//!
//! A response with a wrong signature is a failure. If the origin reports clock skew with a signed
//! timestamp, later requests use the origin's time.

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
use holdfast_runtime::clock::Clock;
use http::{
    Method,
    header::{self, HeaderMap, HeaderName},
};
use url::Url;

use crate::{
    Parts, body,
    http::{
        InvalidHttp,
        freshness::directives,
        headers::secret,
        request::OriginRequest,
        spec::auth::{Hawk, ResponseSigning},
    },
};

const SERVER_AUTHORIZATION: HeaderName = HeaderName::from_static("server-authorization");
/// A smaller change in clock offset does not justify signing the request again.
const OFF_BY_MS_MIN: i64 = 1_000;

pub(in crate::http) struct Signer {
    credentials: Credentials,
    algorithm: DigestAlgorithm,
    answers: ResponseSigning,
    clock: Clock,
    /// How far the origin's clock is ahead of ours.
    ahead_ms: AtomicI64,
}

/// A signed request, kept to verify the signature of its response.
pub(in crate::http) struct SignedRequest {
    signer: Arc<Signer>,
    pub(super) header: Header,
    method: Method,
    url: Url,
    /// The clock offset used for the signature.
    ahead_ms: i64,
}

/// The payload hash from a response's signature.
pub(in crate::http) struct SignedBody {
    algorithm: DigestAlgorithm,
    content_type: String,
    hash: Vec<u8>,
}

impl Signer {
    pub(super) fn new(spec: &Hawk, parts: Parts<'_>) -> Result<Self, InvalidHttp> {
        let key = secret(&spec.key, parts.secrets)?.expose_password();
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

    /// Signs a request and its body, even an empty one, as some origins require. Returns `None` if
    /// no header can be built.
    pub(super) fn sign(self: &Arc<Self>, outgoing: &OriginRequest) -> Option<SignedRequest> {
        let content_type = essence(&outgoing.headers);
        let hash = PayloadHasher::hash(content_type, self.algorithm, &outgoing.body).ok()?;
        let url = outgoing.effective_url();
        let request = RequestBuilder::from_url(outgoing.method.as_str(), &url).ok()?;
        let request = request.hash(&hash[..]).request();
        let nonce = format!("{:016x}", rand::random::<u64>());
        let ahead_ms = self.ahead_ms.load(Ordering::Relaxed);
        let now_ms = self.clock.wall_ms().saturating_add_signed(ahead_ms);
        let now = SystemTime::UNIX_EPOCH + Duration::from_millis(now_ms);
        let header = request.make_header_full(&self.credentials, now, nonce);
        Some(SignedRequest {
            signer: self.clone(),
            header: header.ok()?,
            method: outgoing.method.clone(),
            url: url.into_owned(),
            ahead_ms,
        })
    }

    pub(super) fn wants_signed(&self) -> bool {
        self.answers == ResponseSigning::Signed
    }

    /// Adopts the origin's time from a rejection, if the timestamp is signed with the shared key.
    /// Returns whether the offset changed enough to retry `refused`.
    pub(super) fn adopt_origin_time(&self, answer: &HeaderMap, refused: &SignedRequest) -> bool {
        let Some(origin_ms) = self.origin_time_ms(answer) else {
            return false;
        };
        let own = i64::try_from(self.clock.wall_ms()).unwrap_or(i64::MAX);
        let ahead_ms = origin_ms.saturating_sub(own);
        self.ahead_ms.store(ahead_ms, Ordering::Relaxed);
        ahead_ms.abs_diff(refused.ahead_ms) >= OFF_BY_MS_MIN.unsigned_abs()
    }

    fn origin_time_ms(&self, answer: &HeaderMap) -> Option<i64> {
        let challenge = answer.get(header::WWW_AUTHENTICATE)?.to_str().ok()?;
        let challenge: Vec<_> = directives(hawk(challenge)?).collect();
        let word = |wanted: &str| {
            let found = challenge.iter().find(|(name, _)| name == wanted);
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

impl SignedRequest {
    pub(super) fn check(&self, answer: &HeaderMap) -> Result<Option<SignedBody>, FailureClass> {
        let Some(signature) = answer.get(SERVER_AUTHORIZATION) else {
            return match self.signer.answers {
                ResponseSigning::Any => Ok(None),
                ResponseSigning::Signed => Err(FailureClass::Malformed),
            };
        };
        let signature = signature.to_str().ok().and_then(hawk);
        let signature: Option<Header> = signature.and_then(|signature| signature.parse().ok());
        let signature = signature.ok_or(FailureClass::Malformed)?;
        let request = RequestBuilder::from_url(self.method.as_str(), &self.url);
        let request = request.map_err(|_| FailureClass::Malformed)?.request();
        let response = request.make_response_builder(&self.header).response();
        if !response.validate_header(&signature, &self.signer.credentials.key) {
            return Err(FailureClass::Malformed);
        }
        Ok(signature.hash.map(|hash| SignedBody {
            algorithm: self.signer.algorithm,
            content_type: essence(answer),
            hash,
        }))
    }
}

impl SignedBody {
    /// Verifies the decoded body.
    pub(in crate::http) fn check(self, body: &[u8]) -> Result<(), FailureClass> {
        let hash = PayloadHasher::hash(self.content_type, self.algorithm, body);
        if hash.is_ok_and(|hash| hash == self.hash) {
            Ok(())
        } else {
            Err(FailureClass::Malformed)
        }
    }
}

impl fmt::Debug for Signer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Signer")
    }
}

/// Strips the `Hawk` scheme from a header value.
fn hawk(header: &str) -> Option<&str> {
    let (scheme, parameters) = header.split_once(' ')?;
    scheme.eq_ignore_ascii_case("hawk").then_some(parameters)
}

/// Returns the content type as it is signed: lowercase and without parameters.
fn essence(headers: &HeaderMap) -> String {
    let value = headers.get(header::CONTENT_TYPE);
    let text = value.and_then(|value| value.to_str().ok());
    body::essence(text.unwrap_or_default())
}
