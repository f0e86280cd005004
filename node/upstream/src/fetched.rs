//! The result of a fetch: a complete value, "not modified", or a failure.

use std::{fmt, time::Duration};

use bytes::Bytes;
use holdfast_proto::{
    peer::{Directives, Validators},
    v1::FailureClass,
};

/// The complete, validated result of a successful fetch.
#[derive(Debug, Clone, PartialEq)]
pub struct Fetched {
    pub content: Content,
    pub said: CacheDirectives,
    /// The directives of an HTTP response, which are more detailed than `said`. Other sources have none.
    pub http_directives: Option<Directives>,
    /// Validators for a later conditional fetch.
    pub validators: Option<Validators>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Content {
    Value(Value),
    /// The cached value is still current.
    Unchanged,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Value {
    pub body: Bytes,
    /// At most `CONTENT_TYPE_BYTES_MAX` bytes; empty if the upstream sent none.
    pub content_type: String,
}

/// Caching instructions that an upstream returns with a value. The default has none.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct CacheDirectives {
    pub lifetime: Option<Duration>,
    /// The value's age when it was sent.
    pub age: Duration,
    pub stale_while_revalidate: Option<Duration>,
    pub stale_if_error: Option<Duration>,
    /// Time until the value expires at the upstream. After that it is not served, even stale.
    pub ends_in: Option<Duration>,
    /// The value goes only to readers already waiting for it, and is not stored.
    pub no_store: bool,
    /// Tags in addition to the policy's. An unchanged value keeps its existing tags.
    pub tags: Vec<String>,
}

/// A failed fetch. Every field is safe to store, log and show.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FetchFailed {
    pub class: FailureClass,
    /// The upstream's status for class `Status`, otherwise 0.
    pub status: u32,
    /// The delay that the upstream requested with status 403, 429 or 503.
    pub retry_after: Option<Duration>,
}

impl FetchFailed {
    /// The key does not exist at the upstream. Every kind reports this as HTTP 404.
    pub const NOT_FOUND: Self = Self::from_status(404, None);

    /// Returns the failure for an HTTP status, or for the status that stands for another error.
    pub const fn from_status(status: u32, retry_after: Option<Duration>) -> Self {
        Self {
            class: FailureClass::Status,
            status,
            retry_after,
        }
    }
}

impl Fetched {
    /// Returns the value, or `None` if it is unchanged.
    pub fn into_value(self) -> Option<Value> {
        match self.content {
            Content::Value(value) => Some(value),
            Content::Unchanged => None,
        }
    }
}

impl From<FailureClass> for FetchFailed {
    fn from(class: FailureClass) -> Self {
        Self {
            class,
            status: 0,
            retry_after: None,
        }
    }
}

impl fmt::Display for FetchFailed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let class = self.class.as_str_name();
        let class = class.strip_prefix("FAILURE_CLASS_").unwrap_or(class);
        f.write_str(&class.to_ascii_lowercase())?;
        if self.status != 0 {
            write!(f, " {}", self.status)?;
        }
        Ok(())
    }
}

impl std::error::Error for FetchFailed {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_shows_its_class_and_status() {
        assert_eq!(
            FetchFailed::from(FailureClass::MissingField).to_string(),
            "missing_field"
        );
        let failed = FetchFailed {
            class: FailureClass::Status,
            status: 503,
            retry_after: None,
        };
        assert_eq!(failed.to_string(), "status 503");
    }
}
