//! Fuzzes the verification of a caller's signature, and the `aws-chunked` decoder.

use aws_credential_types::Credentials;
use bytes::Bytes;
use holdfast_proto::fuzz::first_line;
use holdfast_runtime::clock::Clock;
use http::{
    HeaderName, HeaderValue, Request,
    header::{AUTHORIZATION, CONTENT_LENGTH},
    request::Parts,
};

use super::{AwsSigner, KeySource, chunked};

/// 24 May 2013. The examples in S3's API reference have this time, key and region.
pub(super) const NOW_MS: u64 = 1_369_353_600_000;

/// Reads a line with a method and a target, header lines, an empty line and a body. Returns whether
/// the upstream would sign the request.
pub fn aws_request(input: &[u8]) -> bool {
    let Some((sent, sent_body)) = parse(input) else {
        return false;
    };
    let (mut head, mut body) = (sent.clone(), sent_body.clone());
    if signer("s3", None)
        .accept(NOW_MS, &mut head, &mut body)
        .is_err()
    {
        return false;
    }
    if head
        .headers
        .get(AUTHORIZATION)
        .is_some_and(|it| it.to_str().is_ok_and(|it| it.starts_with("AWS4-")))
    {
        assert!(head.headers == sent.headers && body == sent_body);
        return false;
    }
    assert!(!chunked::is_framed(&head.headers));
    if chunked::is_framed(&sent.headers) {
        assert!(body.len() < sent_body.len());
        assert_eq!(head.headers[CONTENT_LENGTH], body.len().to_string());
    } else {
        assert_eq!(body, sent_body);
    }
    for name in head.headers.keys().map(HeaderName::as_str) {
        let may_be_new = name.starts_with(chunked::CHECKSUM_PREFIX)
            || matches!(name, "content-length" | "cache-control");
        assert!(may_be_new || sent.headers.contains_key(name), "{name}");
    }
    true
}

pub(super) fn signer(service: &str, session_token: Option<&str>) -> AwsSigner {
    let (id, key) = (
        "AKIAIOSFODNN7EXAMPLE",
        "wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY",
    );
    let token = session_token.map(str::to_owned);
    AwsSigner {
        region: "us-east-1".into(),
        service: service.into(),
        keys: KeySource::Static(Credentials::new(id, key, token, None, "example")),
        clock: Clock::system(),
    }
}

pub(super) fn parse(input: &[u8]) -> Option<(Parts, Bytes)> {
    let (line, mut rest) = first_line(input);
    let (method, target) = str::from_utf8(line).ok()?.split_once(' ')?;
    let request = Request::builder().method(method).uri(target);
    let (mut head, ()) = request.body(()).ok()?.into_parts();
    for _ in 0..100 {
        let (line, after) = first_line(rest);
        rest = after;
        if line.is_empty() {
            return Some((head, Bytes::copy_from_slice(rest)));
        }
        let (name, value) = str::from_utf8(line).ok()?.split_once(": ")?;
        let value = HeaderValue::from_bytes(value.as_bytes()).ok()?;
        head.headers.append(name.parse::<HeaderName>().ok()?, value);
    }
    None
}
