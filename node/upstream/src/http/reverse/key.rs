//! Maps request targets to keys.
//!
//! ```text
//! api/users?page=2            the first response for a URL, whose `Vary` selects among the others
//! api/users?page=2#DIGEST     the response for other values of the varied headers
//! api/search#pDIGEST          the response to one body of a POST
//! api/user#uDIGEST            the encrypted response to one caller's own credentials
//! api/search?q=aaa…#~DIGEST   a URL that is too long for a key
//! ```
//! No target contains `#`, so no caller can name a digest.

use std::cell::RefCell;

use holdfast_proto::{Key, limits::KEY_BYTES_MAX};
use percent_encoding::percent_decode;
use ring::digest::{Digest, SHA256, digest};
use xxhash_rust::xxh3::xxh3_64;

const DIGEST_CHARS: usize = 32;
/// Leaves room for both digests.
const PLAIN_BYTES_MAX: usize = KEY_BYTES_MAX - 2 * DIGEST_CHARS - 3;

/// These take the place of a digest's first character, which is otherwise hexadecimal.
pub(super) const POST_MARK: u8 = b'p';
pub(super) const CALLER_MARK: u8 = b'u';

const KEPT_DIGESTS: usize = 64;
const KEPT_SELECTION_BYTES_MAX: usize = 512;

/// A selection and its digest.
type KeptDigest = Option<(Box<[u8]>, Digest)>;

thread_local! {
    /// All URLs share a few selections, whose SHA-256 costs more than a lookup on many processors.
    static DIGESTS: RefCell<[KeptDigest; KEPT_DIGESTS]> =
        const { RefCell::new([const { None }; KEPT_DIGESTS]) };
}

/// Removes the `.` segments of a target's path, as an origin would (RFC 3986 §5.2.4).
pub fn without_dots(target: String) -> String {
    if !target.as_bytes().windows(2).any(|pair| pair == b"/.") {
        return target;
    }
    let (path, query) = target.split_at(target.find('?').unwrap_or(target.len()));
    let mut segments: Vec<&str> = path.split('/').filter(|it| *it != ".").collect();
    if path.ends_with("/.") {
        segments.push("");
    }
    segments.join("/") + query
}

/// Refuses a target that an origin could resolve to a place outside the base path.
pub fn check_target(target: &str) -> Result<(), &'static str> {
    let is_invalid = |byte: &u8| matches!(byte, 0..=b' ' | b'#' | 0x7f);
    if !target.starts_with('/') || target.as_bytes().iter().any(is_invalid) {
        return Err("expected a path that begins with `/`, without spaces or a fragment");
    }
    let path = target.as_bytes().split(|byte| *byte == b'?').next();
    let path = path.unwrap_or_default();
    let climbs = if !path.iter().any(|byte| matches!(byte, b'.' | b'%')) {
        false
    } else if path.contains(&b'%') {
        // A gateway and the server behind it may each decode the path.
        let once: Vec<u8> = percent_decode(path).collect();
        has_dot_segment(&percent_decode(&once).collect::<Vec<u8>>())
    } else {
        has_dot_segment(path)
    };
    if climbs {
        return Err("a path cannot contain a `.` or `..` segment; resolve it before the request");
    }
    Ok(())
}

/// Returns the key of a checked target.
pub fn of_target(proxy: &str, target: &str) -> Key {
    let mut key = String::with_capacity(proxy.len() + target.len());
    key.extend([proxy, target]);
    if key.len() > PLAIN_BYTES_MAX {
        key.truncate(key.floor_char_boundary(PLAIN_BYTES_MAX));
        key.push_str("#~");
        key.extend(hex(digest(&SHA256, target.as_bytes()).as_ref()).map(char::from));
    }
    Key::new(key).expect("a target is not empty, and was cut to fit")
}

/// Returns the key of a variant that all callers share, for a GET with this selection.
pub(crate) fn of_variant(url: &Key, selection: &[u8]) -> Key {
    let digest = DIGESTS.with_borrow_mut(|digests| {
        let slot = &mut digests[xxh3_64(selection) as usize % KEPT_DIGESTS];
        if let Some((kept, digest)) = slot
            && **kept == *selection
        {
            return *digest;
        }
        let digest = digest(&SHA256, selection);
        if selection.len() <= KEPT_SELECTION_BYTES_MAX {
            *slot = Some((selection.into(), digest));
        }
        digest
    });
    of_digest(url, None, digest.as_ref())
}

/// Returns the key of a variant. `url` is the result of [`of_target`].
pub(super) fn of_digest(url: &Key, mark: Option<u8>, digest: &[u8]) -> Key {
    let (mark, hex) = (mark.as_slice(), hex(digest));
    let key = [&url[..], b"#", mark, &hex[..DIGEST_CHARS - mark.len()]].concat();
    Key::new(key).expect("the key of a URL leaves room for a digest")
}

/// Returns whether a proxy's key belongs to one caller.
pub fn is_callers(key: &[u8]) -> bool {
    mark(key) == Some(CALLER_MARK)
}

pub(super) fn mark(key: &[u8]) -> Option<u8> {
    let first = key[url_of_variant(key)?.len() + 1];
    [POST_MARK, CALLER_MARK].contains(&first).then_some(first)
}

/// Returns the prefix of all variants of a URL.
pub fn variant_prefix(url: &Key) -> Vec<u8> {
    [url.as_bytes(), b"#".as_slice()].concat()
}

/// Returns the key of a variant's URL, or `None` if `key` is not a variant's.
#[inline]
pub fn url_of_variant(key: &[u8]) -> Option<&[u8]> {
    key[..key.len().checked_sub(DIGEST_CHARS)?].strip_suffix(b"#")
}

/// Some servers take `\` for `/`, and end a segment's name at `;`, at a decoded delimiter or at white space.
fn has_dot_segment(path: &[u8]) -> bool {
    path.split(|byte| matches!(byte, b'/' | b'\\'))
        .any(|segment| {
            let name = segment
                .split(|byte| matches!(byte, b';' | b'?' | b'#' | 0))
                .next();
            matches!(name.unwrap_or_default().trim_ascii(), b"." | b"..")
        })
}

fn hex(digest: &[u8]) -> [u8; DIGEST_CHARS] {
    let digit = |number: u8| b"0123456789abcdef"[usize::from(number & 0xf)];
    let mut hex = [0; DIGEST_CHARS];
    for (pair, byte) in hex.as_chunks_mut().0.iter_mut().zip(digest) {
        *pair = [digit(byte >> 4), digit(*byte)];
    }
    hex
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn targets_cannot_climb() {
        for target in [
            "/..",
            "/a/../b",
            "/%2e%2E/b",
            "/a%2f..%2fb",
            "/%252e%252e/b",
            "/..;x/b",
            "/a\\..\\b",
            "/..%00/b",
            "/./a",
            "*",
            "@host/",
            "/a#b",
            "/a b",
        ] {
            assert!(check_target(target).is_err(), "{target}");
        }
        for target in [
            "/",
            "//a",
            "/@a%2Fb",
            "/a...b",
            "/.well-known",
            "/a?b=/../",
            "/%",
        ] {
            assert_eq!(check_target(target), Ok(()), "{target}");
        }
    }

    #[test]
    fn single_dots_are_resolved() {
        for (target, expected) in [
            ("/a/./././b?c=/./", "/a/b?c=/./"),
            ("/./a/.?b", "/a/?b"),
            ("/.", "/"),
            ("/.well-known/.././a", "/.well-known/../a"),
        ] {
            assert_eq!(without_dots(target.to_owned()), expected);
        }
    }

    #[test]
    fn long_targets_and_their_variants_have_distinct_keys() {
        let long = |end: &str| of_target("api", &format!("/?q={}{end}", "é".repeat(2000)));
        assert_ne!(long("a"), long("b"));
        assert_eq!(url_of_variant(&long("a")), None);
        let variant = of_variant(&long("a"), b"de");
        assert_eq!(url_of_variant(&variant), Some(&long("a")[..]));
    }

    #[test]
    fn kept_digests_give_the_same_keys() {
        let url = of_target("api", "/a");
        for length in (0..2 * KEPT_SELECTION_BYTES_MAX).flat_map(|length| [length; 2]) {
            let selection = vec![b'a'; length];
            let expected = of_digest(&url, None, digest(&SHA256, &selection).as_ref());
            assert_eq!(of_variant(&url, &selection), expected);
        }
    }

    #[test]
    fn stored_keys_do_not_change() {
        let variant = of_variant(&of_target("api", "/users?page=2"), b"abc");
        assert_eq!(
            &variant[..],
            b"api/users?page=2#ba7816bf8f01cfea414140de5dae2223"
        );
    }
}
