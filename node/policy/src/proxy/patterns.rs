//! The lists of paths and names in a proxy's settings.

use crate::glob::Glob;

/// The pattern for the names of the query parameters that [`is_bare_number`] accepts.
pub const BARE_NUMBER: &str = "[0-9]*";

/// Patterns for paths, or for the names of query parameters.
#[derive(Debug, Clone, Default)]
pub struct Patterns(pub Vec<Glob>);

/// Names of headers or parameters, and patterns for them. All are in lower case, and match in any case.
#[derive(Debug, Clone, Default)]
pub struct NameSet {
    pub exact: Vec<String>,
    pub patterns: Patterns,
}

/// Returns whether a query parameter is only a number, as in `?1799151957702` or `?0.5814`.
pub fn is_bare_number(name: &str, value: &str) -> bool {
    value.is_empty()
        && name.starts_with(|first: char| first.is_ascii_digit())
        && name
            .bytes()
            .all(|byte| byte.is_ascii_digit() || byte == b'.')
}

impl Patterns {
    pub fn matches(&self, text: &[u8]) -> bool {
        self.0.iter().any(|pattern| pattern.matches(text))
    }

    /// Matches the path of a request target, so that no query can supply the end of a pattern.
    pub fn matches_path(&self, target: impl AsRef<[u8]>) -> bool {
        let mut parts = target.as_ref().split(|byte| matches!(byte, b'?' | b'#'));
        !self.0.is_empty() && parts.next().is_some_and(|path| self.matches(path))
    }
}

impl NameSet {
    pub(crate) fn is_empty(&self) -> bool {
        self.exact.is_empty() && self.patterns.0.is_empty()
    }

    /// Returns whether the name is written out, and not only matched by a pattern.
    pub fn lists(&self, name: &str) -> bool {
        self.exact.iter().any(|own| own.eq_ignore_ascii_case(name))
    }

    pub fn matches(&self, name: &str) -> bool {
        self.lists(name)
            || (!self.patterns.0.is_empty()
                && self.patterns.matches(name.to_ascii_lowercase().as_bytes()))
    }
}
