//! The validated scope of a bulk invalidation or delete.

use std::fmt;

use bytes::Bytes;

use crate::{
    database,
    limits::{KEY_BYTES_MAX, TAG_BYTES_MAX},
    peer,
};

/// The keys that a bulk Invalidate or Delete applies to.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Scope {
    /// Every key of database 0.
    All,
    /// The keys with this prefix, which has 1 to 1,024 bytes.
    Prefix(Bytes),
    /// The keys with this tag, which has 1 to 256 bytes.
    Tag(String),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum InvalidScope {
    #[error("no key, prefix, tag or `all` was given")]
    Missing,
    #[error("the prefix is empty; `all` means every key")]
    EmptyPrefix,
    #[error("the prefix has {0} bytes, more than {KEY_BYTES_MAX}")]
    LongPrefix(usize),
    #[error("the tag has {0} bytes; a tag has 1 to {TAG_BYTES_MAX}")]
    TagLength(usize),
}

impl Scope {
    pub fn prefix(prefix: impl Into<Bytes>) -> Result<Self, InvalidScope> {
        let prefix = prefix.into();
        match prefix.len() {
            0 => Err(InvalidScope::EmptyPrefix),
            n if n > KEY_BYTES_MAX => Err(InvalidScope::LongPrefix(n)),
            _ => Ok(Self::Prefix(prefix)),
        }
    }

    pub fn tag(tag: impl Into<String>) -> Result<Self, InvalidScope> {
        let tag = tag.into();
        match tag.len() {
            1..=TAG_BYTES_MAX => Ok(Self::Tag(tag)),
            n => Err(InvalidScope::TagLength(n)),
        }
    }

    /// Returns whether the scope lies outside [database 0](database).
    pub fn is_reserved(&self) -> bool {
        matches!(self, Self::Prefix(prefix) if database::is_reserved(prefix))
    }

    /// Returns whether the scope contains an entry with this key and these tags.
    pub fn has<T: AsRef<str>>(&self, key: &[u8], tags: impl IntoIterator<Item = T>) -> bool {
        database::is_reserved(key) == self.is_reserved() && self.has_in_any_database(key, tags)
    }

    /// Like [`has`](Self::has), but ignores databases, as clusters below feature level 10 do.
    pub fn has_in_any_database<T: AsRef<str>>(
        &self,
        key: &[u8],
        tags: impl IntoIterator<Item = T>,
    ) -> bool {
        match self {
            Self::All => true,
            Self::Prefix(prefix) => key.starts_with(prefix),
            Self::Tag(tag) => tags.into_iter().any(|other| other.as_ref() == &**tag),
        }
    }
}

/// Describes the scope in human-readable form.
impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::All => f.write_str("every key"),
            Self::Prefix(prefix) => write!(f, "keys that begin with {}", prefix.escape_ascii()),
            Self::Tag(tag) => write!(f, "keys with the tag {tag}"),
        }
    }
}

impl From<Scope> for peer::Scope {
    fn from(scope: Scope) -> Self {
        use peer::scope::Of;
        let of = match scope {
            Scope::All => Of::All(true),
            Scope::Prefix(prefix) => Of::Prefix(prefix),
            Scope::Tag(tag) => Of::Tag(tag),
        };
        Self { of: Some(of) }
    }
}

impl TryFrom<&peer::Scope> for Scope {
    type Error = InvalidScope;

    fn try_from(scope: &peer::Scope) -> Result<Self, InvalidScope> {
        use peer::scope::Of;
        match &scope.of {
            Some(Of::All(true)) => Ok(Self::All),
            Some(Of::Prefix(prefix)) => Self::prefix(prefix.clone()),
            Some(Of::Tag(tag)) => Self::tag(tag.clone()),
            Some(Of::All(false)) | None => Err(InvalidScope::Missing),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_and_tag_lengths_are_validated() {
        assert_eq!(Scope::prefix(""), Err(InvalidScope::EmptyPrefix));
        assert!(Scope::prefix(vec![b'k'; 1024]).is_ok());
        assert_eq!(
            Scope::prefix(vec![b'k'; 1025]),
            Err(InvalidScope::LongPrefix(1025))
        );
        assert_eq!(Scope::tag(""), Err(InvalidScope::TagLength(0)));
        assert!(Scope::tag("t".repeat(256)).is_ok());
        assert_eq!(
            Scope::tag("t".repeat(257)),
            Err(InvalidScope::TagLength(257))
        );
    }

    #[test]
    fn scope_round_trips_through_protobuf() {
        for scope in [
            Scope::All,
            Scope::prefix(&b"user/\xff"[..]).unwrap(),
            Scope::tag("user:1").unwrap(),
        ] {
            assert_eq!(
                Scope::try_from(&peer::Scope::from(scope.clone())),
                Ok(scope)
            );
        }
        let invalid = peer::Scope {
            of: Some(peer::scope::Of::All(false)),
        };
        assert_eq!(Scope::try_from(&invalid), Err(InvalidScope::Missing));
    }
}
