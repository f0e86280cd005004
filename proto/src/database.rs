//! Numbered databases, which the Redis protocol selects with `SELECT`.
//!
//! Database 0 stores its keys as they are. Any other database stores them behind a reserved prefix.
//! Only a prefix that begins with the whole [`MARKER`] reaches those keys. Shorter prefixes, tags and
//! `all` cover database 0.

use bytes::Bytes;

/// The start of every stored key outside database 0. It is not valid UTF-8, and sorts after all text.
pub const MARKER: &[u8; 7] = b"\xff\xffhfdb\xff";
/// The number of databases, as in Redis's default configuration.
pub const DATABASES: u8 = 16;

/// A database number below [`DATABASES`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Database(u8);

impl Database {
    /// Database 0, which the other protocols use.
    pub const DEFAULT: Self = Self(0);

    pub fn new(number: u8) -> Option<Self> {
        (number < DATABASES).then_some(Self(number))
    }

    pub fn number(self) -> u8 {
        self.0
    }

    /// Splits a stored key or prefix into its database and the name within it.
    #[inline]
    pub fn split(stored: &[u8]) -> (Self, &[u8]) {
        match stored.strip_prefix(MARKER) {
            Some([number @ 1..DATABASES, name @ ..]) => (Self(*number), name),
            _ => (Self::DEFAULT, stored),
        }
    }

    /// Returns the stored form of a key or prefix in this database.
    pub fn stored(self, name: &Bytes) -> Bytes {
        if self == Self::DEFAULT {
            return name.clone();
        }
        [&MARKER[..], &[self.0], name].concat().into()
    }
}

/// Returns whether a stored key or prefix lies outside database 0.
#[inline]
pub fn is_reserved(stored: &[u8]) -> bool {
    stored.starts_with(MARKER)
}

/// Returns whether a request for `prefix` covers `key`. Both are in stored form.
#[inline]
pub fn is_under(key: &[u8], prefix: &[u8]) -> bool {
    key.starts_with(prefix) && is_reserved(key) == is_reserved(prefix)
}

/// Returns a stored key or prefix without its database, which is the part that grants match.
#[inline]
pub fn name(stored: &[u8]) -> &[u8] {
    match stored.strip_prefix(MARKER) {
        Some([_, name @ ..]) => name,
        Some([]) => &[],
        None => stored,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_key_splits_into_database_and_name() {
        let name = Bytes::from_static(b"user:1");
        for number in 0..DATABASES {
            let database = Database::new(number).unwrap();
            let stored = database.stored(&name);
            assert_eq!(Database::split(&stored), (database, &name[..]));
        }
        assert_eq!(Database::new(DATABASES), None);
    }

    #[test]
    fn only_the_whole_marker_reaches_other_databases() {
        let key = Database(1).stored(&Bytes::from_static(b"k"));
        for length in 0..=key.len() {
            assert_eq!(is_under(&key, &key[..length]), length >= MARKER.len());
        }
        assert!(is_under(b"\xff\xffhfdc", b"\xff"));
        assert_eq!(name(&key), b"k");
        assert_eq!(name(MARKER), b"");
        assert_eq!(name(b"\xffk"), b"\xffk");
    }

    #[test]
    fn stored_form_is_frozen() {
        let name = Bytes::from_static(b"k");
        assert_eq!(Database::DEFAULT.stored(&name), name);
        assert_eq!(Database(3).stored(&name), &b"\xff\xffhfdb\xff\x03k"[..]);
    }
}
