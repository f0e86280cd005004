//! Hides the values of query parameters that may be secrets, such as `key` and `token`.
//!
//! Such a parameter may as well name a resource or a page, so it stays in the cache key.

use std::borrow::Cow;

use holdfast_proto::content_hash;
use percent_encoding::percent_decode;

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
pub(crate) fn logged_key(key: &[u8], is_redacted: bool) -> String {
    if is_redacted {
        format!("xxh3:{:016x}", content_hash(key))
    } else {
        mask_parameters(key).escape_ascii().to_string()
    }
}

/// Returns a key or a URL with `***` in place of each value that may be a secret.
pub(crate) fn mask_parameters(key: &[u8]) -> Cow<'_, [u8]> {
    let Some(mark) = key.iter().position(|byte| *byte == b'?') else {
        return Cow::Borrowed(key);
    };
    let (path, query) = key.split_at(mark + 1);
    let mut masked = path.to_vec();
    let is_separator = |byte: &u8| matches!(byte, b'&' | b'#');
    for pair in query.split_inclusive(is_separator) {
        match secret_start(pair) {
            Some(start) => {
                masked.extend_from_slice(&pair[..start]);
                masked.extend_from_slice(MASK);
                masked.extend(pair.last().copied().filter(is_separator));
            }
            None => masked.extend_from_slice(pair),
        }
    }
    Cow::Owned(masked)
}

/// Returns whether the value of a parameter may be a secret. `name` may be percent-encoded.
pub(crate) fn is_secret_parameter(name: &[u8]) -> bool {
    let letters: String = percent_decode(name)
        .filter(u8::is_ascii_alphabetic)
        .map(|letter| char::from(letter.to_ascii_lowercase()))
        .collect();
    SECRET_NAMES.contains(&letters.as_str())
        || SECRET_ENDINGS.iter().any(|end| letters.ends_with(end))
}

/// Returns where a pair's secret begins. Its value may hold more pairs, after a `;` or in another URL.
fn secret_start(pair: &[u8]) -> Option<usize> {
    let mut name_start = 0;
    for (index, byte) in pair.iter().enumerate() {
        match byte {
            b'=' if is_secret_parameter(&pair[name_start..index]) => return Some(index + 1),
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
