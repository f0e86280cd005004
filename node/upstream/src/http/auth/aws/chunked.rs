//! Decodes an `aws-chunked` upload into an ordinary one, whose checksum is a header.
//!
//! ```text
//! SIZE[;chunk-signature=HEX] CRLF DATA CRLF     any number of times
//! 0[;chunk-signature=HEX] CRLF
//! [x-amz-checksum-NAME:BASE64 CRLF [x-amz-trailer-signature:HEX CRLF]] CRLF
//! ```
//! The checksum is verified here, because some stores verify it only in a trailer.

use aws_sigv4::sign::v4::calculate_signature;
use bytes::Bytes;
use http::header::{
    CONTENT_ENCODING, CONTENT_LENGTH, HeaderMap, HeaderName, HeaderValue, TRANSFER_ENCODING,
};
use subtle::ConstantTimeEq as _;

use super::{
    PAYLOAD_HASH,
    checksum::{self, sha256_hex},
};
use crate::http::headers::members;

pub(super) const CHECKSUM_PREFIX: &str = "x-amz-checksum-";
const DECODED_LENGTH: &str = "x-amz-decoded-content-length";
const TRAILER: &str = "x-amz-trailer";
/// Several times the longest checksum and its signature.
const TRAILER_BYTES_MAX: usize = 1024;

const BAD_CHUNK: &str = "the `aws-chunked` body is truncated, or a chunk has the wrong size";
const BAD_TRAILER: &str =
    "the `aws-chunked` body must end with the one checksum that `x-amz-trailer` names, if any";

/// The signatures of an upload's chunks. Each covers the one before it, and the first the request's.
pub(super) struct SignatureChain {
    pub(super) key: Vec<u8>,
    /// The request's time and credential scope, on two lines.
    pub(super) scope: String,
    pub(super) previous: String,
}

pub(super) fn is_framed(headers: &HeaderMap) -> bool {
    members(headers, PAYLOAD_HASH).any(|hash| hash.starts_with(b"STREAMING-"))
        || members(headers, CONTENT_ENCODING).any(is_aws_chunked)
}

/// Returns the content, and makes `headers` describe it. Without `chain`, signatures are ignored.
pub(super) fn decode(
    headers: &mut HeaderMap,
    mut rest: &[u8],
    mut chain: Option<SignatureChain>,
) -> Result<Bytes, &'static str> {
    let mut content = Vec::with_capacity(rest.len());
    loop {
        let (data, signature) = chunk(&mut rest).ok_or(BAD_CHUNK)?;
        if let Some(chain) = &mut chain {
            let hashes = format!("{}\n{}", sha256_hex(b""), sha256_hex(data));
            chain.verify("PAYLOAD", &hashes, signature)?;
        }
        if data.is_empty() {
            break;
        }
        content.extend_from_slice(data);
    }
    let declared = headers.get(DECODED_LENGTH);
    if declared.is_some_and(|length| *length != content.len().to_string()) {
        return Err(
            "the `aws-chunked` content differs in length from `x-amz-decoded-content-length`",
        );
    }
    let mut fields = trailer(rest).ok_or(BAD_TRAILER)?;
    let signature = fields.pop_if(|(name, _)| name == "x-amz-trailer-signature");
    match (&fields[..], headers.get(TRAILER)) {
        ([], None) => {}
        ([(name, value)], Some(named)) if named.as_bytes().eq_ignore_ascii_case(name.as_ref()) => {
            let algorithm = name
                .as_str()
                .strip_prefix(CHECKSUM_PREFIX)
                .ok_or(BAD_TRAILER)?;
            if let Some(chain) = &mut chain {
                let hash = sha256_hex(format!("{name}:{value}\n").as_bytes());
                chain.verify("TRAILER", &hash, signature.map_or("", |(_, it)| it))?;
            }
            if checksum::of(algorithm, &content).is_some_and(|own| own != *value) {
                return Err("the `aws-chunked` content does not match the checksum in its trailer");
            }
            headers.insert(name, HeaderValue::from_str(value).map_err(|_| BAD_TRAILER)?);
        }
        _ => return Err(BAD_TRAILER),
    }
    describe_content(headers, content.len());
    Ok(content.into())
}

impl SignatureChain {
    fn verify(&mut self, kind: &str, hashes: &str, signature: &str) -> Result<(), &'static str> {
        let text = format!(
            "AWS4-HMAC-SHA256-{kind}\n{}\n{}\n{hashes}",
            self.scope, self.previous
        );
        self.previous = calculate_signature(&self.key, text.as_bytes());
        if self.previous.as_bytes().ct_eq(signature.as_bytes()).into() {
            Ok(())
        } else {
            Err("a signature in the `aws-chunked` body is missing or wrong")
        }
    }
}

/// Takes one chunk, and returns its data and signature. Only the last one has no data.
fn chunk<'a>(rest: &mut &'a [u8]) -> Option<(&'a [u8], &'a str)> {
    let (line, after) = rest.split_at(rest.iter().position(|byte| *byte == b'\n')? + 1);
    let line = str::from_utf8(line).ok()?.strip_suffix("\r\n")?;
    let (size, signature) = line.split_once(";chunk-signature=").unwrap_or((line, ""));
    let size = usize::from_str_radix(size, 16)
        .ok()
        .filter(|_| !size.starts_with('+'))?;
    let (data, after) = after.split_at_checked(size)?;
    *rest = if size == 0 {
        after
    } else {
        after.strip_prefix(b"\r\n")?
    };
    Some((data, signature))
}

/// Parses the fields after the last chunk. MinIO's SDK puts a bare LF and empty lines between them.
fn trailer(text: &[u8]) -> Option<Vec<(HeaderName, &str)>> {
    if text.len() > TRAILER_BYTES_MAX || !text.ends_with(b"\r\n") {
        return None;
    }
    let lines = str::from_utf8(text).ok()?.lines();
    let fields = lines.filter(|line| !line.is_empty()).map(|line| {
        let (name, value) = line.split_once(':')?;
        Some((name.parse().ok()?, value.trim_ascii()))
    });
    fields.collect()
}

fn describe_content(headers: &mut HeaderMap, length: usize) {
    let codings = members(headers, CONTENT_ENCODING).filter(|coding| !is_aws_chunked(coding));
    match HeaderValue::try_from(codings.collect::<Vec<_>>().join(&b", "[..])) {
        Ok(codings) if !codings.is_empty() => headers.insert(CONTENT_ENCODING, codings),
        _ => headers.remove(CONTENT_ENCODING),
    };
    for name in [PAYLOAD_HASH, DECODED_LENGTH, TRAILER] {
        headers.remove(name);
    }
    headers.remove(TRANSFER_ENCODING);
    headers.insert(CONTENT_LENGTH, length.into());
}

fn is_aws_chunked(coding: &[u8]) -> bool {
    coding.eq_ignore_ascii_case(b"aws-chunked")
}
