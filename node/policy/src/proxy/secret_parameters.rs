//! Keeps the values of query parameters that may be secrets out of a proxy's keys and stored requests.
//!
//! These are the values that the log masks. Each gives way to a short digest, as in `api/map?key=~1f0c93ab`, so
//! that a write still finds the responses for its own URL. The response is encrypted as a caller's own is, and
//! that entry's name depends on the whole values.

use holdfast_telemetry::masking::secret_values;
use ring::digest::{SHA256, digest};

use super::ProxySettings;

/// The mark and the digest are part of keys, and so a stored format.
const MARK: u8 = b'~';
const DIGEST_CHARS: usize = 8;

impl ProxySettings {
    /// Returns a target with digests in place of its secret values, or `None` if it has none.
    pub fn hide_secrets(&self, target: &str) -> Option<String> {
        let mut values = self.secret_values(target.as_bytes()).peekable();
        values.peek()?;
        // A digest of the value alone would show which URLs one caller has read.
        let digest = digest(&SHA256, target.as_bytes());
        let start = u32::from_be_bytes(*digest.as_ref().first_chunk()?);
        let stand_in = format!("{}{start:0DIGEST_CHARS$x}", char::from(MARK));
        let (mut hidden, mut copied) = (String::with_capacity(target.len()), 0);
        for value in values {
            hidden.extend([&target[copied..value.start], &stand_in]);
            copied = value.end;
        }
        Some(hidden + &target[copied..])
    }

    /// Returns whether a key or a target has a secret value that is not hidden. A long key may end within a digest.
    pub fn shows_secret(&self, url: &[u8]) -> bool {
        self.secret_values(url).any(|value| {
            let digits = url[value.clone()].strip_prefix(&[MARK]);
            let is_cut = url[value.end..].starts_with(b"#~");
            !digits.is_some_and(|digits| {
                (digits.len() == DIGEST_CHARS || is_cut) && digits.iter().all(u8::is_ascii_hexdigit)
            })
        })
    }

    fn secret_values(&self, url: &[u8]) -> impl Iterator<Item = std::ops::Range<usize>> {
        let is_plain = |name: &[u8]| {
            let mut names = url::form_urlencoded::parse(name);
            names.any(|(name, _)| self.plain_parameters.matches(&name))
        };
        secret_values(url, is_plain).filter(|value| !value.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use holdfast_upstream::http::reverse::key;

    use super::*;

    #[test]
    fn stored_keys_do_not_change() {
        let hidden = ProxySettings::example().hide_secrets("/a?key=é&q=2&token=&b=/c?sig=3");
        assert_eq!(
            hidden.unwrap(),
            "/a?key=~fc6181b8&q=2&token=&b=/c?sig=~fc6181b8"
        );
    }

    #[test]
    fn hidden_values_are_told_from_plain_ones_in_keys_of_any_length() {
        let settings = ProxySettings::example();
        assert_eq!(settings.hide_secrets("/key=1?keyword=2&key"), None);
        for length in 0..2000 {
            let target = format!("/a?key=~1&q={}&token=2", "a".repeat(length));
            assert!(settings.shows_secret(&key::of_target("api", &target)));
            let hidden = key::of_target("api", &settings.hide_secrets(&target).unwrap());
            assert!(!settings.shows_secret(&hidden), "{length}");
        }
    }
}
