//! The target of an Invalidate, Delete, Refresh, Preview or Watch: one key, or a scope of keys.

use bytes::Bytes;
use holdfast_error::Error;
use holdfast_policy::glob::{Glob, GlobError};
use holdfast_proto::{
    InvalidScope, Key, Scope,
    v1::{delete_request, invalidate_request, preview_request, refresh_request, watch_request},
};

use crate::checked_key;

#[derive(Debug, Clone)]
pub(crate) enum Target {
    Key(Key),
    Many(Scope),
}

/// The target of a Preview, which may also be a policy's pattern.
#[derive(Debug)]
pub(crate) enum PreviewTarget {
    Target(Target),
    Match(Glob),
}

/// A target before validation.
enum RawTarget {
    Key(Bytes),
    Tag(String),
    Prefix(Bytes),
    All(bool),
}

impl Target {
    fn check(raw: RawTarget) -> Result<Self, Error> {
        let many = |field, scope: Result<Scope, InvalidScope>| {
            scope
                .map(Self::Many)
                .map_err(|invalid| Error::field(field, invalid))
        };
        match raw {
            RawTarget::Key(key) => checked_key(key).map(Self::Key),
            RawTarget::Tag(tag) => many("tag", Scope::tag(tag)),
            RawTarget::Prefix(prefix) => many("prefix", Scope::prefix(prefix)),
            RawTarget::All(true) => Ok(Self::Many(Scope::All)),
            RawTarget::All(false) => Err(Error::field("all", "must be true when set")),
        }
    }

    /// Returns whether the target includes an entry with this key and these tags.
    pub(crate) fn has<T: AsRef<str>>(&self, key: &[u8], tags: impl IntoIterator<Item = T>) -> bool {
        match self {
            Self::Key(own) => **own == *key,
            Self::Many(scope) => scope.has(key, tags),
        }
    }

    /// Returns the prefix that all matching keys share.
    pub(crate) fn prefix(&self) -> Bytes {
        match self {
            Self::Key(key) => key.as_bytes().clone(),
            Self::Many(Scope::Prefix(prefix)) => prefix.clone(),
            Self::Many(Scope::All | Scope::Tag(_)) => Bytes::new(),
        }
    }
}

/// Implements the conversion from each request's `target`. Protobuf generates a type per request.
macro_rules! target_from {
    ($($request:ident),+) => {$(
        impl TryFrom<Option<$request::Target>> for Target {
            type Error = Error;

            fn try_from(target: Option<$request::Target>) -> Result<Self, Error> {
                Self::check(match target.ok_or_else(missing)? {
                    $request::Target::Key(key) => RawTarget::Key(key),
                    $request::Target::Tag(tag) => RawTarget::Tag(tag),
                    $request::Target::Prefix(prefix) => RawTarget::Prefix(prefix),
                    $request::Target::All(all) => RawTarget::All(all),
                })
            }
        }
    )+};
}

target_from! { delete_request, invalidate_request, refresh_request, watch_request }

impl TryFrom<Option<preview_request::Target>> for PreviewTarget {
    type Error = Error;

    fn try_from(target: Option<preview_request::Target>) -> Result<Self, Error> {
        use preview_request::Target as From;
        let target = match target.ok_or_else(missing)? {
            From::Key(key) => RawTarget::Key(key),
            From::Tag(tag) => RawTarget::Tag(tag),
            From::Prefix(prefix) => RawTarget::Prefix(prefix),
            From::All(all) => RawTarget::All(all),
            From::Match(text) => {
                let invalid = |error: GlobError| Error::field("match", error);
                return Glob::parse(&text).map(Self::Match).map_err(invalid);
            }
        };
        Target::check(target).map(Self::Target)
    }
}

fn missing() -> Error {
    Error::field(
        "key",
        "no target given; specify a key, a tag, a prefix or all",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_target_names_its_field() {
        use delete_request::Target as From;
        let field = |target: Option<From>| {
            let error = Target::try_from(target).err()?;
            error.metadata("field").map(str::to_owned)
        };
        assert_eq!(field(None).as_deref(), Some("key"));
        for (target, wanted) in [
            (From::Key("".into()), Some("key")),
            (From::Key("k".into()), None),
            (From::Tag("".into()), Some("tag")),
            (From::Tag("t".repeat(257)), Some("tag")),
            (From::Tag("t".into()), None),
            (From::Prefix("".into()), Some("prefix")),
            (From::Prefix(vec![0; 1025].into()), Some("prefix")),
            (From::Prefix("p".into()), None),
            (From::All(false), Some("all")),
            (From::All(true), None),
        ] {
            assert_eq!(field(Some(target.clone())).as_deref(), wanted, "{target:?}");
        }
    }

    #[test]
    fn preview_validates_its_glob_and_target() {
        use preview_request::Target as From;
        let error = PreviewTarget::try_from(Some(From::Match("a[".into()))).unwrap_err();
        assert_eq!(error.metadata("field"), Some("match"));
        assert!(PreviewTarget::try_from(Some(From::Match("a/*".into()))).is_ok());
        let error = PreviewTarget::try_from(Some(From::All(false))).unwrap_err();
        assert_eq!(error.metadata("field"), Some("all"));
    }
}
