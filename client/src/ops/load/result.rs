//! A loader's result, and the entry or error that its callers get.

use std::time::Duration;

use bytes::Bytes;

use crate::{Answer, Error, LastError, Revision, State, Value};

/// The result of a loader: a value or "not found", with a TTL and tags of its own.
#[derive(Debug, Clone)]
#[must_use]
pub struct Loaded {
    pub(crate) value: Option<Bytes>,
    pub(crate) ttl: Option<Duration>,
    pub(crate) tags: Vec<String>,
}

/// The result of [`Client::load`](crate::Client::load).
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct LoadEntry {
    /// The value, or `None` for "not found".
    pub value: Option<Bytes>,
    /// [`State::Fresh`], [`State::Stale`], [`State::StaleOnError`] or [`State::Negative`].
    pub state: State,
    /// The age of a value from the cluster, or zero if this client has just loaded it.
    pub age: Duration,
    /// The version, or 0 if the result was not stored.
    pub version: Revision,
    /// The result includes every write acknowledged more than this long ago. `None` if no bound is
    /// proven, as for a result that this client has just loaded.
    pub verified_within: Option<Duration>,
    /// Whether the [near cache](crate::Builder::near_cache) served the result from this process.
    pub is_near: bool,
}

/// The error returned by [`Client::load`](crate::Client::load) and
/// [`Client::get_or_load`](crate::Client::get_or_load).
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum LoadError<E> {
    /// The load function failed.
    #[error("{0}")]
    Load(E),
    /// Another caller's attempt to compute the value failed, and its error is not available.
    #[error("the last load failed; retry later")]
    Failing(LastError),
    #[error(transparent)]
    Call(#[from] Error),
}

impl Loaded {
    pub fn value(value: impl Into<Value>) -> Self {
        Self {
            value: Some(value.into().into_bytes()),
            ..Self::not_found()
        }
    }

    /// Reports that the key has no value. That replaces a stored value, and is cached for this result's
    /// [`ttl`](Self::ttl), or else for the policy's `negative_ttl`.
    pub fn not_found() -> Self {
        Self {
            value: None,
            ttl: None,
            tags: Vec::new(),
        }
    }

    /// Replaces the TTL of the call's options. It counts from the start of the load. With zero, the
    /// callers get the result, and the key is left without a value.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = Some(ttl);
        self
    }

    /// Adds a tag to those of the call's options. An entry can have at most 64 tags.
    pub fn tag(mut self, tag: impl Into<String>) -> Self {
        self.tags.push(tag.into());
        self
    }
}

impl LoadEntry {
    pub(super) fn unstored(value: Option<Bytes>) -> Self {
        Self {
            state: value.as_ref().map_or(State::Negative, |_| State::Fresh),
            value,
            age: Duration::ZERO,
            version: 0,
            verified_within: None,
            is_near: false,
        }
    }

    /// Returns the entry that the cluster has. A placeholder is none.
    pub(super) fn cached(answer: Answer) -> Option<Self> {
        let is_entry = matches!(
            answer.state,
            State::Fresh | State::Stale | State::StaleOnError | State::Negative
        );
        is_entry.then_some(Self {
            value: answer.value,
            state: answer.state,
            age: answer.age,
            version: answer.version,
            verified_within: answer.verified_within,
            is_near: answer.is_near,
        })
    }
}
