//! The gRPC codec. It produces the same bytes as prost, but works on contiguous memory. tonic's
//! buffers handle varints byte by byte at ten times the cost, and responses consist mostly of small
//! integers.

mod answers;
mod bounded;
#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;

use std::marker::PhantomData;

use bytes::{Buf as _, BufMut};
use prost::Message;
use tonic::{
    Status,
    codec::{self, DecodeBuf, EncodeBuf},
};

/// The largest message that is encoded through a temporary buffer. Larger ones consist mostly of
/// values, which should not be copied twice.
const BUFFERED_BYTES_MAX: usize = 64 << 10;

/// A codec that encodes messages of type `T` and decodes messages of type `U`.
#[derive(Debug, Clone)]
pub struct Codec<T, U>(PhantomData<(T, U)>);

impl<T, U> Default for Codec<T, U> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<T, U> codec::Codec for Codec<T, U>
where
    T: Message + Send + 'static,
    U: Message + Default + Send + 'static,
{
    type Encode = T;
    type Decode = U;
    type Encoder = Encoder<T>;
    type Decoder = Decoder<U>;

    fn encoder(&mut self) -> Encoder<T> {
        Encoder(PhantomData)
    }

    fn decoder(&mut self) -> Decoder<U> {
        Decoder(PhantomData)
    }
}

/// Returns `head` followed by the encoded message. The buffer is allocated at its exact size,
/// because writing varints to a growable buffer is several times slower.
pub fn encoded(head: &[u8], message: &impl Message) -> Vec<u8> {
    encoded_with_len(message.encoded_len(), head, message)
}

/// Like `encoded`, with a known length. Computing the length takes half as long as encoding.
fn encoded_with_len(len: usize, head: &[u8], message: &impl Message) -> Vec<u8> {
    let mut out = vec![0; head.len() + len];
    let (prefix, mut rest) = out.split_at_mut(head.len());
    prefix.copy_from_slice(head);
    message.encode_raw(&mut rest);
    out
}

/// Writes a message of `len` bytes.
fn put(len: usize, message: &impl Message, out: &mut impl BufMut) {
    match len {
        0..=BUFFERED_BYTES_MAX => out.put_slice(&encoded_with_len(len, b"", message)),
        _ => message.encode_raw(out),
    }
}

#[derive(Debug, Clone)]
pub struct Encoder<T>(PhantomData<T>);

impl<T: Message + 'static> codec::Encoder for Encoder<T> {
    type Item = T;
    type Error = Status;

    fn encode(&mut self, mut message: T, out: &mut EncodeBuf<'_>) -> Result<(), Status> {
        answers::put_leading(&mut message, out);
        let len = message.encoded_len();
        out.reserve(len);
        put(len, &message, out);
        Ok(())
    }
}

#[derive(Debug, Clone)]
pub struct Decoder<U>(PhantomData<U>);

impl<U: Message + Default + 'static> codec::Decoder for Decoder<U> {
    type Item = U;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<U>, Status> {
        // This splits the buffer without copying.
        let input = buffer.copy_to_bytes(buffer.remaining());
        if bounded::has_too_many_items::<U>(&input) {
            return Err(Status::invalid_argument("the message has too many items"));
        }
        bounded::decode::<U>(input)
            .map(Some)
            .map_err(|error| Status::internal(error.to_string()))
    }
}
