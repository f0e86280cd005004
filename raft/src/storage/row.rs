//! Keys and records on their way into a state store. Many never reach the engine, because they are
//! overwritten or deleted first (`behind.rs`), so they cost as little as possible until they do: a short one
//! needs no allocation, and one that can be derived from something else is not encoded yet.

use std::{borrow::Borrow, fmt, hash::Hash, ops::Deref};

use bytes::Bytes;
use smallvec::SmallVec;
use triomphe::ThinArc;

/// Enough for a request's id or outcome, and for many a client's keys.
pub(crate) type ShortBytes = SmallVec<[u8; 32]>;

/// A copy: a slice would keep the whole log entry alive that the key came in.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct RowKey(ShortBytes);

/// What is stored under a key.
#[derive(Clone)]
pub(crate) enum Record {
    Encoded(Bytes),
    Short(ShortBytes),
    /// Encoded when somebody reads it, or when the engine gets it.
    Deferred {
        source: ThinArc<(), u8>,
        encode: fn(ThinArc<(), u8>) -> Bytes,
        /// What it counts for against a bound on memory.
        size_bytes: usize,
    },
}

impl From<&[u8]> for RowKey {
    fn from(key: &[u8]) -> Self {
        Self(ShortBytes::from_slice(key))
    }
}

impl Deref for RowKey {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.0
    }
}

impl Borrow<[u8]> for RowKey {
    fn borrow(&self) -> &[u8] {
        self
    }
}

impl fmt::Debug for RowKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "b\"{}\"", self.escape_ascii())
    }
}

impl Record {
    pub(super) fn into_bytes(self) -> Bytes {
        match self {
            Self::Encoded(bytes) => bytes,
            Self::Short(bytes) => Bytes::copy_from_slice(&bytes),
            Self::Deferred { source, encode, .. } => encode(source),
        }
    }

    pub(super) fn size_bytes(&self) -> usize {
        match self {
            Self::Encoded(bytes) => bytes.len(),
            Self::Short(bytes) => bytes.len(),
            Self::Deferred { size_bytes, .. } => *size_bytes,
        }
    }
}

impl From<Bytes> for Record {
    fn from(bytes: Bytes) -> Self {
        Self::Encoded(bytes)
    }
}

/// Without what is stored.
impl fmt::Debug for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.size_bytes())
    }
}
