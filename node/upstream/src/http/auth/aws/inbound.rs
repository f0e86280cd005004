//! Turns an AWS client's request to a proxy into one that the upstream can sign and share.
//!
//! A client signs for the proxy's host, so the origin would refuse its signature. One that was made
//! with the upstream's own key is therefore verified and removed. That grants nothing: a request
//! without a credential gets the upstream's too.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use aws_sigv4::{
    http_request::{SignableBody, SignableRequest, SigningSettings},
    sign::v4::generate_signing_key,
};
use bytes::Bytes;
use http::{
    HeaderValue,
    header::{AUTHORIZATION, CACHE_CONTROL, HOST},
    request::Parts,
};
use subtle::ConstantTimeEq as _;

use super::{
    Auth, AwsSigner, DATE, GENERATED, Http, KeySource, PAYLOAD_HASH, SESSION_TOKEN,
    checksum::sha256_hex,
    chunked::{self, SignatureChain},
};

/// The maximum clock skew of a signed request, the same as in S3.
const SKEW_MAX: Duration = Duration::from_secs(15 * 60);
/// `aws_sigv4` panics if escaping, which can triple a target, takes it beyond 64 KiB.
const TARGET_BYTES_MAX: usize = 20 << 10;
/// Headers that identify one attempt of a request. A refresh must not repeat them.
const OF_ONE_CALL: [&str; 4] = [
    "amz-sdk-invocation-id",
    "amz-sdk-request",
    "amz-sdk-retry",
    "x-amzn-trace-id",
];
/// These change the response to a GET, but S3 does not list them in `Vary`.
const UNLISTED_IN_VARY: [&str; 6] = [
    "x-amz-account-id",
    "x-amz-expected-bucket-owner",
    "x-amz-max-parts",
    "x-amz-object-attributes",
    "x-amz-optional-object-attributes",
    "x-amz-part-number-marker",
];
/// A caller's own credential, with which the upstream would not sign the request again.
const CUSTOMER_KEY: &str = "x-amz-server-side-encryption-customer-key";

impl Http {
    /// Removes a signature that was made with the key of `auth.aws`, and the framing of an
    /// `aws-chunked` body. A request with any other Signature Version 4 stays as it is. A read that
    /// the cache cannot answer gains `Cache-Control: no-store`.
    ///
    /// Fails with a message for the caller if the body is malformed or damaged.
    pub fn accept_aws_request(
        &self,
        head: &mut Parts,
        body: &mut Bytes,
    ) -> Result<(), &'static str> {
        match &self.auth {
            Some(Auth::Aws(signer)) => signer.accept(signer.clock.wall_ms(), head, body),
            _ => Ok(()),
        }
    }
}

impl AwsSigner {
    pub(super) fn accept(
        &self,
        now_ms: u64,
        head: &mut Parts,
        body: &mut Bytes,
    ) -> Result<(), &'static str> {
        let is_framed = chunked::is_framed(&head.headers);
        let mut chunk_signatures = None;
        if text(head, AUTHORIZATION.as_str()).is_some_and(|it| it.starts_with("AWS4-")) {
            let Some(chain) = self.verify(now_ms, head, body) else {
                return Ok(());
            };
            match text(head, PAYLOAD_HASH) {
                None | Some("UNSIGNED-PAYLOAD" | "STREAMING-UNSIGNED-PAYLOAD-TRAILER") => {}
                Some(hash) if hash.starts_with("STREAMING-") => chunk_signatures = Some(chain),
                Some(hash) if hash.eq_ignore_ascii_case(&sha256_hex(body)) => {}
                Some(_) => return Err("the body does not match `x-amz-content-sha256`"),
            }
            head.headers.remove(AUTHORIZATION);
            for name in GENERATED {
                head.headers.remove(name);
            }
        }
        let headers = &mut head.headers;
        if is_framed {
            *body = chunked::decode(headers, body, chunk_signatures)?;
        }
        for name in OF_ONE_CALL {
            headers.remove(name);
        }
        // On a write, S3 would store this header with the object.
        if head.method.is_safe() && UNLISTED_IN_VARY.iter().any(|it| headers.contains_key(*it)) {
            headers.append(CACHE_CONTROL, HeaderValue::from_static("no-store"));
        }
        Ok(())
    }

    /// Signs the request as its caller claims to have, and returns `None` unless the results agree.
    /// The body counts only if no header states its hash.
    fn verify(&self, now_ms: u64, head: &Parts, body: &[u8]) -> Option<SignatureChain> {
        // A role's keys never leave the node.
        let KeySource::Static(keys) = &self.keys else {
            return None;
        };
        let stamp = text(head, DATE)?;
        let (time, now) = (
            parse_time(stamp)?,
            UNIX_EPOCH + Duration::from_millis(now_ms),
        );
        let skew = now.duration_since(time).unwrap_or_else(|it| it.duration());
        if skew > SKEW_MAX || head.headers.contains_key(CUSTOMER_KEY) {
            return None;
        }
        // SDKs differ in whether a space follows each comma.
        let claimed = text(head, AUTHORIZATION.as_str())?.replace(", ", ",");
        let (names, _) = claimed.split_once(",SignedHeaders=")?.1.split_once(',')?;
        let payload = match text(head, PAYLOAD_HASH) {
            Some(hash) => SignableBody::Precomputed(hash.to_owned()),
            None => SignableBody::Bytes(body),
        };
        let target = head.uri.path_and_query()?.as_str();
        if !target.starts_with('/') || target.len() > TARGET_BYTES_MAX {
            return None;
        }
        let headers = self.signed_headers(head, names)?.into_iter();
        let request = SignableRequest::new(head.method.as_str(), target, headers, payload).ok()?;
        let mut settings = SigningSettings::default();
        settings.excluded_headers = None;
        let (own, signature) = self.signature(keys.clone(), time, settings, request)?;

        // The header also states the key's ID, the region, the service and the signed names.
        let (_, expected) = own.headers().find(|(name, _)| *name == "authorization")?;
        let token = text(head, SESSION_TOKEN).unwrap_or_default().as_bytes();
        let is_same = expected
            .replace(", ", ",")
            .as_bytes()
            .ct_eq(claimed.as_bytes())
            & token.ct_eq(keys.session_token().unwrap_or_default().as_bytes());
        let (day, region, service) = (stamp.get(..8)?, &self.region, &self.service);
        let key = generate_signing_key(keys.secret_access_key(), time, region, service);
        bool::from(is_same).then(|| SignatureChain {
            key: key.as_ref().to_vec(),
            scope: format!("{stamp}\n{day}/{region}/{service}/aws4_request"),
            previous: signature,
        })
    }

    /// Returns the host and the headers in `names`, or `None` if S3 would demand more of them.
    fn signed_headers<'h>(&self, head: &'h Parts, names: &str) -> Option<Vec<(&'h str, &'h str)>> {
        let host = head.uri.authority().map(|authority| authority.as_str());
        let mut signed = vec![("host", host.or_else(|| text(head, "host"))?)];
        for (name, value) in head.headers.iter().filter(|(name, _)| **name != HOST) {
            let name = name.as_str();
            if names.split(';').any(|it| it == name) {
                signed.push((name, str::from_utf8(value.as_bytes()).ok()?));
            } else if self.is_s3() && name.starts_with("x-amz-") && !GENERATED.contains(&name) {
                return None;
            }
        }
        Some(signed)
    }
}

fn text<'h>(head: &'h Parts, name: &str) -> Option<&'h str> {
    head.headers.get(name)?.to_str().ok()
}

/// Parses a time such as `20130524T000000Z`.
fn parse_time(stamp: &str) -> Option<SystemTime> {
    let (year, month, day_and_hour) = (stamp.get(..4)?, stamp.get(4..6)?, stamp.get(6..11)?);
    let (minute, second) = (stamp.get(11..13)?, stamp.get(13..)?);
    humantime::parse_rfc3339(&format!("{year}-{month}-{day_and_hour}:{minute}:{second}")).ok()
}
