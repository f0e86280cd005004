//! Finds the values of query parameters that may be secrets, such as `key` and `token`. Logs mask them, and a
//! proxy does not store them.

use std::{borrow::Cow, ops::Range};

use holdfast_proto::content_hash;
use percent_encoding::percent_decode;
use smallvec::SmallVec;

const MASK: &[u8] = b"***";
/// These match the end of a name, as in `subscription-key` and `accessToken`.
const SECRET_ENDINGS: [&str; 16] = [
    "appid",
    "assertion",
    "auth",
    "authorization",
    "credential",
    "credentials",
    "jwt",
    "key",
    "passwd",
    "password",
    "pwd",
    "secret",
    "session",
    "sessionid",
    "signature",
    "token",
];
/// These match only a whole name, because many harmless ones end like them.
const SECRET_NAMES: [&str; 5] = ["code", "hmac", "otp", "pass", "sig"];

/// Formats a key for the log.
pub fn logged_key(key: &[u8], is_redacted: bool) -> String {
    if is_redacted {
        format!("xxh3:{:016x}", content_hash(key))
    } else {
        mask_parameters(key).escape_ascii().to_string()
    }
}

/// Returns a key or a URL with `***` in place of each value that may be a secret.
pub fn mask_parameters(key: &[u8]) -> Cow<'_, [u8]> {
    let (mut masked, mut copied) = (Vec::new(), 0);
    for value in secret_values(key, |_| false) {
        masked.extend_from_slice(&key[copied..value.start]);
        masked.extend_from_slice(MASK);
        copied = value.end;
    }
    if masked.is_empty() {
        return Cow::Borrowed(key);
    }
    masked.extend_from_slice(&key[copied..]);
    Cow::Owned(masked)
}

/// Returns the positions of the values in a key or a URL that may be secrets, unless `is_exempt` accepts their names.
pub fn secret_values(
    url: &[u8],
    is_exempt: impl Fn(&[u8]) -> bool,
) -> impl Iterator<Item = Range<usize>> {
    let mut next = memchr::memchr(b'?', url).map_or(url.len(), |mark| mark + 1);
    let pairs = url[next..].split(|byte| matches!(byte, b'&' | b'#'));
    pairs.filter_map(move |pair| {
        let start = next;
        next += pair.len() + 1;
        let is_secret = |name: &[u8]| is_secret_parameter(name) && !is_exempt(name);
        Some(start + secret_start(pair, is_secret)?..start + pair.len())
    })
}

/// Returns whether the value of a parameter may be a secret. `name` may be percent-encoded.
fn is_secret_parameter(name: &[u8]) -> bool {
    let letters: SmallVec<u8, 32> = percent_decode(name)
        .filter(u8::is_ascii_alphabetic)
        .map(|letter| letter.to_ascii_lowercase())
        .collect();
    SECRET_NAMES.iter().any(|name| *letters == *name.as_bytes())
        || SECRET_ENDINGS
            .iter()
            .any(|end| letters.ends_with(end.as_bytes()))
}

/// Returns where a pair's secret begins. Its value may hold more pairs, after a `;` or in another URL.
fn secret_start(pair: &[u8], is_secret: impl Fn(&[u8]) -> bool) -> Option<usize> {
    let mut name_start = 0;
    for (index, byte) in pair.iter().enumerate() {
        match byte {
            b'=' if is_secret(&pair[name_start..index]) => return Some(index + 1),
            b'=' | b';' | b'?' => name_start = index + 1,
            _ => {}
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_secret_values_are_masked() {
        for (key, expected) in [
            ("user/key=1", "user/key=1"),
            ("a?keyword=1&zipcode=2&key", "a?keyword=1&zipcode=2&key"),
            ("a?key=1&q=2&Token=3==#p0", "a?key=***&q=2&Token=***#p0"),
            ("a?%6Bey=1&auth[token]=2", "a?%6Bey=***&auth[token]=***"),
            ("a?q=1;sig=2;3&to=/b?code=4", "a?q=1;sig=***&to=/b?code=***"),
        ] {
            assert_eq!(&*mask_parameters(key.as_bytes()), expected.as_bytes());
        }
    }
}
