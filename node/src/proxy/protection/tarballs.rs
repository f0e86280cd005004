//! Recognizes npm metadata whose download URLs lead past the proxy.

use std::io::Read as _;

use flate2::read::GzDecoder;
use http::{
    HeaderMap,
    header::{CONTENT_ENCODING, HOST, USER_AGENT},
};

use crate::upstream::http::reverse::StoredResponse;

const CLIENTS: [&str; 4] = ["npm/", "pnpm/", "yarn/", "Bun/"];
/// npm replaces this host with that of its configured registry.
const DEFAULT_REGISTRY: &str = "registry.npmjs.org";
const SEARCHED_BYTES_MAX: usize = 64 << 10;

/// Returns the host at which a package manager reached the proxy, if the first tarball is on another one.
pub(super) fn bypassed_host<'a>(
    request: &'a HeaderMap,
    response: &StoredResponse,
) -> Option<&'a str> {
    let agent = request.get(USER_AGENT)?.to_str().ok()?;
    if !CLIENTS.iter().any(|client| agent.starts_with(client)) {
        return None;
    }
    let mut decoded = Vec::new();
    let body = if response.headers.contains_key(CONTENT_ENCODING) {
        let mut decoder = GzDecoder::new(&response.body[..]).take(SEARCHED_BYTES_MAX as u64);
        decoder.read_to_end(&mut decoded).ok()?;
        &decoded[..]
    } else {
        &response.body[..response.body.len().min(SEARCHED_BYTES_MAX)]
    };
    let text = String::from_utf8_lossy(body);
    let url = text.split_once("\"tarball\":")?.1.split('"').nth(1)?;
    let (linked, _) = url.split_once("://")?.1.split_once('/')?;
    let host = request.get(HOST)?.to_str().ok()?;
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-._:[]".contains(&byte);
    let is_valid = host.len() <= 255 && host.bytes().all(is_plain);
    (is_valid && linked != DEFAULT_REGISTRY && !linked.eq_ignore_ascii_case(host)).then_some(host)
}
