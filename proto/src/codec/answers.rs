//! A fast encoder for `ExchangeResponse` and `BatchGetResponse`, which carry many answers. It
//! copies each value directly from its entry into the transport's buffer, and computes each
//! answer's length once instead of once per enclosing message.
//!
//! The output is identical to prost's. Only the fields on the path to a value are encoded by hand.

use std::{any::Any, mem};

use bytes::{BufMut, Bytes};
use prost::{
    Message,
    encoding::{WireType, encode_key, encode_varint, encoded_len_varint, key_len, uint64},
};
use tonic::codec::EncodeBuf;

use crate::v1::{self, batch_get_result::Result as KeyResult, exchange_reply::Reply};

// Field numbers from `cache.proto`.
/// `ExchangeResponse.replies` and `BatchGetResponse.results`.
const ITEMS: u32 = 1;
const REPLY_ID: u32 = 1;
const REPLY_ANSWER: u32 = 3;
const RESULT_ANSWER: u32 = 1;
const VALUE: u32 = 1;

/// The longest prefix of a value: four field keys, each followed by a length or an ID.
const HEAD_BYTES_MAX: usize = 4 * (1 + 10);
/// The typical size of an item, excluding its value.
const ITEM_OVERHEAD_BYTES: usize = 64;

/// Removes and encodes the items of an `ExchangeResponse` or `BatchGetResponse` that contains
/// values. The items are the first field, so the caller can append the rest of the message.
pub(super) fn put_leading(message: &mut dyn Any, out: &mut EncodeBuf<'_>) {
    fn put<I: Item>(items: &mut Vec<I>, out: &mut EncodeBuf<'_>) {
        let answers = items.iter_mut().filter_map(I::answer);
        let values = answers.filter_map(|(_, answer)| answer.value.as_ref());
        let bytes: usize = values.map(Bytes::len).sum();
        if bytes > 0 {
            out.reserve(bytes + items.len() * ITEM_OVERHEAD_BYTES);
            put_items(mem::take(items), out);
        }
    }
    if let Some(v1::ExchangeResponse { replies, .. }) = message.downcast_mut() {
        put(replies, out);
    } else if let Some(v1::BatchGetResponse { results, .. }) = message.downcast_mut() {
        put(results, out);
    }
}

/// A list item that may contain an answer.
trait Item: Message {
    const ANSWER: u32;

    /// Returns the item's ID (0 if it has none) and its answer, unless it has other fields set.
    fn answer(&mut self) -> Option<(u64, &mut v1::Answer)>;
}

impl Item for v1::ExchangeReply {
    const ANSWER: u32 = REPLY_ANSWER;

    fn answer(&mut self) -> Option<(u64, &mut v1::Answer)> {
        // No `..` in the pattern, so that a new field causes a compile error instead of being lost.
        let Self {
            id,
            reply,
            leader,
            keep_ms,
        } = self;
        match reply {
            Some(Reply::Answer(answer)) if leader.is_empty() && keep_ms.is_empty() => {
                Some((*id, answer))
            }
            _ => None,
        }
    }
}

impl Item for v1::BatchGetResult {
    const ANSWER: u32 = RESULT_ANSWER;

    fn answer(&mut self) -> Option<(u64, &mut v1::Answer)> {
        let Self { result } = self;
        match result {
            Some(KeyResult::Answer(answer)) => Some((0, answer)),
            _ => None,
        }
    }
}

fn put_items<I: Item>(mut items: Vec<I>, out: &mut impl BufMut) {
    let mut rest = Vec::new();
    for item in &mut items {
        if let Some((id, answer)) = item.answer()
            && let Some(value) = answer.value.take()
        {
            rest.resize(answer.encoded_len(), 0);
            answer.encode_raw(&mut rest.as_mut_slice());
            put_head::<I>(id, value.len(), rest.len(), out);
            out.put_slice(&value);
            out.put_slice(&rest);
        } else {
            let len = item.encoded_len();
            begin_field(ITEMS, len, out);
            super::put(len, item, out);
        }
    }
}

/// Encodes everything that precedes a value. `rest_len` is the size of the answer's other fields.
fn put_head<I: Item>(id: u64, value_len: usize, rest_len: usize, out: &mut impl BufMut) {
    let id = (id != 0).then_some(id);
    let id_len = id.map_or(0, |id| uint64::encoded_len(REPLY_ID, &id));
    let answer_len = field_len(VALUE, value_len) + rest_len;

    let mut head = [0; HEAD_BYTES_MAX];
    let mut free = head.as_mut_slice();
    begin_field(ITEMS, id_len + field_len(I::ANSWER, answer_len), &mut free);
    if let Some(id) = id {
        uint64::encode(REPLY_ID, &id, &mut free);
    }
    begin_field(I::ANSWER, answer_len, &mut free);
    begin_field(VALUE, value_len, &mut free);
    let used = HEAD_BYTES_MAX - free.len();
    out.put_slice(&head[..used]);
}

fn begin_field(field: u32, len: usize, out: &mut impl BufMut) {
    encode_key(field, WireType::LengthDelimited, out);
    encode_varint(len as u64, out);
}

fn field_len(field: u32, len: usize) -> usize {
    key_len(field) + encoded_len_varint(len as u64) + len
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, option, prelude::*};

    use super::*;

    /// Generates answers with sizes near the boundaries at which a varint length grows.
    fn answer() -> impl Strategy<Value = v1::Answer> {
        let len = prop_oneof![Just(0), 1..140usize, 16_300..16_400usize, Just(70_000)];
        let fields = (option::of(len), any::<Option<i64>>(), ".{0,40}");
        fields.prop_map(|(len, ttl_ms, content_type)| v1::Answer {
            value: len.map(|len| vec![7; len].into()),
            ttl_ms,
            content_type,
            ..Default::default()
        })
    }

    fn reply() -> impl Strategy<Value = v1::ExchangeReply> {
        let id = prop_oneof![Just(0), 1..300u64, any::<u64>()];
        let set = Just(Reply::Set(v1::SetResponse::default()));
        let reply = prop_oneof![answer().prop_map(Reply::Answer), set];
        let fields = (id, option::of(reply), "a?", vec(any::<u32>(), 0..2));
        fields.prop_map(|(id, reply, leader, keep_ms)| v1::ExchangeReply {
            id,
            reply,
            leader,
            keep_ms,
        })
    }

    fn result() -> impl Strategy<Value = v1::BatchGetResult> {
        let error = Just(KeyResult::Error(v1::KeyError::default()));
        let result = prop_oneof![answer().prop_map(KeyResult::Answer), error];
        option::of(result).prop_map(|result| v1::BatchGetResult { result })
    }

    proptest! {
        #[test]
        fn reply_encoding_matches_prost(replies in vec(reply(), 0..20)) {
            let mut written = Vec::new();
            put_items(replies.clone(), &mut written);
            let message = v1::ExchangeResponse { replies, ..Default::default() };
            prop_assert!(written == message.encode_to_vec());
        }

        #[test]
        fn result_encoding_matches_prost(results in vec(result(), 0..20)) {
            let mut written = Vec::new();
            put_items(results.clone(), &mut written);
            let message = v1::BatchGetResponse { results, ..Default::default() };
            prop_assert!(written == message.encode_to_vec());
        }
    }
}
