//! Keys and records in a state batch. Many are overwritten or deleted before they reach the engine
//! (`write_behind`), so short ones are stored inline and derived ones are encoded lazily.

use std::{borrow::Borrow, fmt, hash::Hash, ops::Deref};

use bytes::Bytes;
use smallvec::SmallVec;
use triomphe::ThinArc;

/// Inline capacity for a request ID, an outcome, or a typical short key.
pub(crate) type ShortBytes = SmallVec<u8, 32>;

/// A copy of a key. A slice would keep the whole log entry alive.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct RowKey(ShortBytes);

/// The value stored under a key.
#[derive(Clone)]
pub(crate) enum Record {
    Encoded(Bytes),
    Short(ShortBytes),
    /// Encoded only when it is read or reaches the engine.
    Deferred {
        source: ThinArc<(), u8>,
        encode: fn(ThinArc<(), u8>) -> Bytes,
        /// The bytes charged to the write buffer.
        size_bytes: usize,
    },
}

impl From<&[u8]> for RowKey {
    fn from(key: &[u8]) -> Self {
        Self(ShortBytes::from(key))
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

/// Omits the stored data.
impl fmt::Debug for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.size_bytes())
    }
}
