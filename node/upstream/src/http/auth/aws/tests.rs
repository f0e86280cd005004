//! Unless a test names another source, its signatures were made by botocore 1.45.

use bytes::Bytes;
use holdfast_proto::fuzz::replay;
use http::{Method, header::AUTHORIZATION, request::Parts as Head};

use super::{
    fuzz::{NOW_MS, aws_request, parse, signer},
    *,
};

const SIGNED_PUT: &str = "PUT /b/caf%C3%A9%20//x?uploadId=a%2Bb&partNumber=1
host: proxy:8080
expect: 100-continue
amz-sdk-request: attempt=1
x-amz-meta-a: b  c
x-amz-date: 20130524T000000Z
x-amz-security-token: token
x-amz-content-sha256: 2cf24dba5fb0a30e26e83b2ac5b9e29e1b161e5c1fa7425e73043362938b9824
authorization: AWS4-HMAC-SHA256 Credential=AKIAIOSFODNN7EXAMPLE/20130524/us-east-1/s3/aws4_request, \
SignedHeaders=host;x-amz-content-sha256;x-amz-date;x-amz-meta-a;x-amz-security-token, \
Signature=a7bc45beb3cdc9a47bb6dce4f0252dd3bc9989fb50db6f4bff0c2ec78cb97d97

hello";
const CHUNKED_PUT: &str = "PUT /b/k
x-amz-content-sha256: STREAMING-UNSIGNED-PAYLOAD-TRAILER
content-encoding: gzip,aws-chunked
x-amz-trailer: x-amz-checksum-crc32
x-amz-decoded-content-length: 9

4\r\n1234\r\n5\r\n56789\r\n0\r\nx-amz-checksum-crc32:y/Q5Jg==\r\n\r\n";

fn get(url: &str) -> OriginRequest {
    OriginRequest {
        method: Method::GET,
        url: url.parse().unwrap(),
        raw_target: None,
        tunnel: None,
        headers: Default::default(),
        body: Default::default(),
    }
}

fn authorization(service: &str, mut request: OriginRequest) -> Option<String> {
    let signer = signer(service, None);
    let KeySource::Static(keys) = &signer.keys else {
        unreachable!()
    };
    signer.sign_with(keys.clone(), NOW_MS, &mut request)?;
    Some(request.headers[AUTHORIZATION].to_str().unwrap().into())
}

fn accept(signer: &AwsSigner, now_ms: u64, request: &str) -> Result<(Head, Bytes), &'static str> {
    let (mut head, mut body) = parse(request.as_bytes()).unwrap();
    signer.accept(now_ms, &mut head, &mut body)?;
    Ok((head, body))
}

fn is_verified(signer: &AwsSigner, now_ms: u64, request: &str) -> bool {
    let (head, _) = accept(signer, now_ms, request).unwrap();
    let is_verified = !head.headers.contains_key(AUTHORIZATION);
    assert!(is_verified || head.headers == parse(request.as_bytes()).unwrap().0.headers);
    is_verified
}

/// `get-vanilla` of AWS's signing test suite.
#[test]
fn signature_matches_the_published_vector() {
    let key = "wJalrXUtnFEMI/K7MDENG+bPxRfiCYEXAMPLEKEY";
    let keys = Credentials::new("AKIDEXAMPLE", key, None, None, "test");
    let mut request = get("https://example.amazonaws.com/");
    signer("service", None)
        .sign_with(keys, 1_440_938_160_000, &mut request)
        .unwrap();
    let signed = request.headers[AUTHORIZATION].to_str().unwrap();
    let expected = "5fa00fa31553b73ebf1942676e86291e8372ff2a2260956d9b8aae1d763fbf31";
    assert!(signed.ends_with(expected), "{signed}");
}

#[test]
fn each_service_is_signed_as_by_botocore() {
    for (service, expected) in [
        ("s3", "9279c3f0ab3bdbe3df4e8cd201d7d2ea"),
        ("s3-object-lambda", "21d6efbbccfad8ab78edb73a939a7b84"),
        ("s3-outposts", "ec3eb9c9907e69280ab258a75e288cec"),
        ("s3express", "387a8aa51fdbc585e6ef6481597e1543"),
        ("s3tables", "5e8a837008f87f2828ae85d6fb1d8e2f"),
        ("s3vectors", "b2bfa2ee189601eb5fc3be5bc8d09c41"),
        ("execute-api", "f1a736cfc505f48bd74adba5cc70294e"),
        ("aoss", "5959db6b174e220eae70ac60174f2def"),
        ("glacier", "147f920090d5005cb80644968d7298e3"),
    ] {
        let request = get("https://aws.example/a%3Ab%2Fc//d?z=%2F&a");
        let signed = authorization(service, request).unwrap();
        assert!(
            signed.contains(&format!("Signature={expected}")),
            "{signed}"
        );
    }
}

#[test]
fn object_name_cannot_leave_its_prefix() {
    assert!(authorization("s3", get("https://s3.example/public/a%2Fb")).is_some());
    assert!(authorization("s3", get("https://s3.example/public/..%2Fb")).is_none());
}

#[test]
fn framed_body_is_never_signed() {
    let (head, body) = parse(CHUNKED_PUT.as_bytes()).unwrap();
    let request = OriginRequest {
        method: head.method,
        headers: head.headers,
        body,
        ..get("https://s3.example/b/k")
    };
    assert_eq!(authorization("s3", request), None);
}

#[test]
fn right_signature_is_removed() {
    let s3 = signer("s3", Some("token"));
    let (head, body) = accept(&s3, NOW_MS, SIGNED_PUT).unwrap();
    let mut names: Vec<_> = head.headers.keys().map(|name| name.as_str()).collect();
    names.sort_unstable();
    assert_eq!(names, ["expect", "host", "x-amz-meta-a"]);
    assert_eq!(body, "hello");

    let http2 = SIGNED_PUT
        .replace("host: proxy:8080\n", "")
        .replace("PUT /", "PUT https://proxy:8080/");
    assert!(is_verified(&s3, NOW_MS, &http2));
    assert!(is_verified(&s3, NOW_MS, &SIGNED_PUT.replace(", ", ",")));
    assert!(accept(&s3, NOW_MS, &SIGNED_PUT.replace("hello", "hullo")).is_err());
}

#[test]
fn wrong_signature_changes_nothing() {
    let s3 = signer("s3", Some("token"));
    let long_query = format!("?{}&", "!".repeat(30_000));
    for (old, new) in [
        ("PUT", "POST"),
        ("//x", "/x"),
        ("partNumber=1", "partNumber=2"),
        ("?", long_query.as_str()),
        ("proxy:8080", "proxy"),
        ("b  c", "b d"),
        ("x-amz-meta-a: b  c\n", ""),
        ("expect", "x-amz-acl"),
        ("T000000Z", "T000001Z"),
        ("T000000Z", ""),
        (": token", ": other"),
        ("AKIAIOSFODNN7", "OTHER"),
        ("us-east-1", "eu-west-1"),
        ("/s3/", "/sqs/"),
        ("=host;", "="),
        ("97d97", "97d98"),
        ("97d97", ""),
    ] {
        assert!(
            !is_verified(&s3, NOW_MS, &SIGNED_PUT.replace(old, new)),
            "{old}"
        );
    }
    for token in [None, Some("other")] {
        assert!(!is_verified(&signer("s3", token), NOW_MS, SIGNED_PUT));
    }
}

#[test]
fn clock_skew_is_bounded() {
    let s3 = signer("s3", Some("token"));
    for (skew_ms, is_allowed) in [(900_000, true), (901_000, false)] {
        for now_ms in [NOW_MS - skew_ms, NOW_MS + skew_ms] {
            assert_eq!(is_verified(&s3, now_ms, SIGNED_PUT), is_allowed);
        }
    }
}

#[test]
fn signature_for_another_service_covers_the_body() {
    let request = "POST /buckets/arn%3Aaws%2Fb
host: proxy:8080
x-amz-date: 20130524T000000Z
authorization: AWS4-HMAC-SHA256 Credential=AKIAIOSFODNN7EXAMPLE/20130524/us-east-1/s3tables/aws4_request, \
SignedHeaders=host;x-amz-date, Signature=768743d888ef4c4390f103f3067b2fd8c8a6eaf05a1428a32661e371c6067661

{}";
    let tables = signer("s3tables", None);
    assert!(is_verified(&tables, NOW_MS, request));
    assert!(!is_verified(&tables, NOW_MS, &request.replace("{}", "[]")));
}

/// The checksums are the algorithms' check values, which are those of `123456789`.
#[test]
fn trailing_checksum_is_verified_and_becomes_a_header() {
    let s3 = signer("s3", None);
    for (algorithm, checksum) in [
        ("crc32", "y/Q5Jg=="),
        ("crc32c", "4waSgw=="),
        ("crc64nvme", "rosUhgp5mIg="),
        ("sha1", "98O8HYCOBHMq32eZZczDTKeuNEE="),
        ("sha256", "FeKw08M4keuw8e9gnsQZQgwg4yDOlMZfvIwzEkSOsiU="),
        ("unknown", "AAAA"),
    ] {
        let request = CHUNKED_PUT
            .replace("crc32", algorithm)
            .replace("y/Q5Jg==", checksum);
        let (head, body) = accept(&s3, NOW_MS, &request).unwrap();
        assert_eq!(body, "123456789");
        assert_eq!(
            head.headers[format!("x-amz-checksum-{algorithm}")],
            checksum
        );
        assert_eq!(head.headers["content-encoding"], "gzip");
        assert_eq!(head.headers["content-length"], "9");
        assert_eq!(head.headers.len(), 3);
        let damaged = accept(&s3, NOW_MS, &request.replace("1234", "4321"));
        assert_eq!(damaged.is_ok(), algorithm == "unknown", "{algorithm}");
    }
}

#[test]
fn malformed_framing_is_refused() {
    let head_bytes = CHUNKED_PUT.find("\n\n").unwrap() + 2;
    // The line break after the checksum already ends the trailer.
    let truncated = (head_bytes..CHUNKED_PUT.len() - 2).map(|end| CHUNKED_PUT[..end].to_owned());
    let edits = [
        ("4\r\n1234", "3\r\n1234"),
        ("4\r\n1234", "+4\r\n1234"),
        ("4\r\n1234", "ffffffffffffffff\r\n1234"),
        ("length: 9", "length: 8"),
        ("x-amz-checksum-crc32:y/Q5Jg==\r\n", ""),
        ("x-amz-trailer: x-amz-checksum-crc32\n", ""),
        ("x-amz-checksum-crc32", "x-amz-copy-source"),
        ("==\r\n", "==\r\nx-amz-acl:public-read\r\n"),
        ("==\r\n\r\n", "==\r\n\r\n1\r\na\r\n"),
    ];
    let s3 = signer("s3", None);
    for request in truncated.chain(edits.map(|(old, new)| CHUNKED_PUT.replace(old, new))) {
        assert!(accept(&s3, NOW_MS, &request).is_err(), "{request}");
    }
}

/// The seeds with signed chunks are the examples in S3's API reference.
#[test]
fn fuzz_seeds() {
    replay("aws_request", aws_request);
}
