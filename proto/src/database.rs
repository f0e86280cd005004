//! Numbered databases, which the Redis protocol selects with `SELECT`.
//!
//! Database 0 stores its keys as they are. Any other database stores them behind a reserved prefix.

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
    fn stored_form_is_frozen() {
        let name = Bytes::from_static(b"k");
        assert_eq!(Database::DEFAULT.stored(&name), name);
        assert_eq!(Database(3).stored(&name), &b"\xff\xffhfdb\xff\x03k"[..]);
    }
}
