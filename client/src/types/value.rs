//! The value type, which accepts owned or borrowed bytes. `Bytes` itself cannot be built from
//! borrowed text.

use bytes::{Bytes, BytesMut};
use tonic::metadata::{
    AsciiMetadataKey, AsciiMetadataValue, BinaryMetadataKey, BinaryMetadataValue,
};

/// The bytes of a value. Made by `into()` from text, byte slices, vectors, [`Bytes`] and
/// [`BytesMut`].
///
/// Convert any other `T: Into<Bytes>` to [`Bytes`] first. A blanket conversion would overlap with
/// those from `&str` and `&[u8]`, which `Bytes` accepts only when they are `'static`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Value(Bytes);

impl Value {
    pub(crate) fn into_bytes(self) -> Bytes {
        self.0
    }
}

impl From<Bytes> for Value {
    fn from(bytes: Bytes) -> Self {
        Self(bytes)
    }
}

macro_rules! from_owned {
    ($($source:ty),+) => {$(
        impl From<$source> for Value {
            fn from(owned: $source) -> Self {
                Self(owned.into())
            }
        }
    )+};
}

from_owned!(Vec<u8>, String, Box<[u8]>, BytesMut);
from_owned!(
    AsciiMetadataKey,
    AsciiMetadataValue,
    BinaryMetadataKey,
    BinaryMetadataValue
);

impl From<&[u8]> for Value {
    fn from(bytes: &[u8]) -> Self {
        Self(Bytes::copy_from_slice(bytes))
    }
}

impl From<&str> for Value {
    fn from(text: &str) -> Self {
        text.as_bytes().into()
    }
}

impl From<&String> for Value {
    fn from(text: &String) -> Self {
        text.as_bytes().into()
    }
}

impl From<&Vec<u8>> for Value {
    fn from(bytes: &Vec<u8>) -> Self {
        bytes.as_slice().into()
    }
}

impl<const N: usize> From<&[u8; N]> for Value {
    fn from(bytes: &[u8; N]) -> Self {
        bytes.as_slice().into()
    }
}

impl<const N: usize> From<[u8; N]> for Value {
    fn from(bytes: [u8; N]) -> Self {
        bytes.as_slice().into()
    }
}

impl From<&Bytes> for Value {
    fn from(bytes: &Bytes) -> Self {
        Self(bytes.clone())
    }
}
