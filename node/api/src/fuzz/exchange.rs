//! Fuzzes the frames of an upgraded connection, with a plain splitter as the reference.

use std::io::Cursor;

use futures::{FutureExt as _, StreamExt as _};
use holdfast_proto::{
    codec::Codec,
    limits::{CLIENT_MESSAGE_BYTES_MAX, TAGS_MAX},
    v1,
};
use prost::Message as _;
use tokio::io::AsyncReadExt as _;
use tonic::{Streaming, codec::Codec as _};

use crate::grpc::upgrade::request_body;

/// A shorter message exceeds no limit on its lists. The target `request` covers the others.
const SHORT_BYTES: usize = 2 * TAGS_MAX;

/// Decodes the bytes after the first, which says where they are cut into two reads. Returns whether all of them
/// belong to valid messages.
pub fn exchange(input: &[u8]) -> bool {
    let Some((&cut, input)) = input.split_first() else {
        return false;
    };
    let (first, second) = input.split_at(usize::from(cut).min(input.len()));
    let reader = Cursor::new(first.to_vec()).chain(Cursor::new(second.to_vec()));
    let body = request_body(async { Ok(reader) });
    let decoder = Codec::<v1::ExchangeResponse, v1::ExchangeRequest>::default().decoder();
    let mut messages = Streaming::new_request(decoder, body, None, Some(CLIENT_MESSAGE_BYTES_MAX));
    let mut rest = input;
    loop {
        let next = messages.next().now_or_never();
        let next = next.expect("every byte has arrived");
        let frame = take_frame(&mut rest);
        let Some(Ok(message)) = next else {
            let valid = frame.and_then(|frame| v1::ExchangeRequest::decode(frame).ok());
            assert!(valid.is_none(), "a valid message was lost");
            return next.is_none() && frame.is_none() && rest.is_empty();
        };
        let frame = frame.expect("a message needs a whole frame");
        if frame.len() < SHORT_BYTES {
            assert_eq!(v1::ExchangeRequest::decode(frame), Ok(message));
        }
    }
}

fn take_frame<'a>(input: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (length, rest) = input.strip_prefix(&[0])?.split_first_chunk()?;
    let (frame, rest) = rest.split_at_checked(u32::from_be_bytes(*length) as usize)?;
    *input = rest;
    Some(frame)
}
