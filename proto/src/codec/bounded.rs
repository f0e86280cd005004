//! Decodes requests without building lists longer than the API allows.
//!
//! An empty list item takes two bytes on the wire and hundreds in memory, so counts cannot wait until
//! after decoding. Decoding of a message stops at the first item over a limit. That item is kept, so
//! request validation rejects the message as usual, and one bad call of an Exchange fails alone.

use std::any::{Any, TypeId};

use bytes::{Buf as _, Bytes};
use prost::{
    DecodeError, Message,
    encoding::{DecodeContext, WireType, decode_key, decode_varint, merge_loop, skip_field},
};

use crate::{
    Token,
    limits::{BATCH_KEYS_MAX, EXCHANGE_CALLS_MAX, EXCHANGE_KEYS_MAX, TAGS_MAX, TXN_ITEMS_MAX},
    peer,
    v1::{self, exchange_call::Call, txn_op::Op},
};

const EXCHANGE_CALLS_FIELD: u32 = 1;
const CALL_SET_FIELD: u32 = 5;
const CALL_BATCH_GET_FIELD: u32 = 9;
const CALL_SYNC_FIELD: u32 = 10;
const FORWARDED_SET_FIELD: u32 = 2;
const TXN_THEN_FIELD: u32 = 2;
const TXN_OTHERWISE_FIELD: u32 = 3;
const OP_SET_FIELD: u32 = 2;
const PLAN_SHARDS_FIELD: u32 = 1;
const RECOVERY_IMAGE_FIELD: u32 = 2;

const SHARDS_MAX: usize = Token::SHARDS_MAX as usize;

/// Above what any node sends: 1,024 entries or commands, 10,024 fetches or 8,000 reported keys.
pub(super) const PEER_FIELDS_MAX: usize = 1 << 14;

/// Returns whether a peer request has more fields than any node sends, without decoding them. Such a
/// request must be refused as a whole, because its handler would apply a shortened list.
pub(super) fn has_too_many_items<M: 'static>(mut input: &[u8]) -> bool {
    let with_lists = [
        TypeId::of::<peer::AppendRequest>(),
        TypeId::of::<peer::BeatRequest>(),
        TypeId::of::<peer::StreamAppendRequest>(),
        TypeId::of::<peer::ProposeManyRequest>(),
        TypeId::of::<peer::StreamProposeRequest>(),
        TypeId::of::<peer::FetchRequest>(),
        TypeId::of::<peer::ReportReadsRequest>(),
        TypeId::of::<peer::FlushFillsRequest>(),
        TypeId::of::<peer::PurgeRequest>(),
    ];
    // A field takes at least two bytes.
    if input.len() <= 2 * PEER_FIELDS_MAX || !with_lists.contains(&TypeId::of::<M>()) {
        return false;
    }
    let mut skip = || {
        let (tag, wire_type) = decode_key(&mut input)?;
        skip_field(wire_type, tag, &mut input, DecodeContext::default())
    };
    (0..=PEER_FIELDS_MAX).all(|_| skip().is_ok())
}

/// Decodes a message, applying list limits if it is a request that has any.
pub(super) fn decode<M: Message + Default + 'static>(mut input: Bytes) -> Result<M, DecodeError> {
    let mut message = M::default();
    let any: &mut dyn Any = &mut message;
    if let Some(request) = any.downcast_mut::<v1::ExchangeRequest>() {
        merge(request, &mut input)?;
    } else if let Some(request) = any.downcast_mut::<v1::BatchGetRequest>() {
        merge(request, &mut input)?;
    } else if let Some(request) = any.downcast_mut::<v1::SetRequest>() {
        merge(request, &mut input)?;
    } else if let Some(request) = any.downcast_mut::<v1::CompleteLeaseRequest>() {
        merge(request, &mut input)?;
    } else if let Some(request) = any.downcast_mut::<v1::TxnRequest>() {
        merge(request, &mut input)?;
    } else if let Some(request) = any.downcast_mut::<v1::AtomicGetRequest>() {
        merge(request, &mut input)?;
    } else if let Some(request) = any.downcast_mut::<v1::PlanRecoveryRequest>() {
        merge(request, &mut input)?;
    } else if let Some(request) = any.downcast_mut::<v1::RecoverShardRequest>() {
        merge(request, &mut input)?;
    } else if let Some(request) = any.downcast_mut::<peer::ReadRequest>() {
        merge(request, &mut input)?;
    } else if let Some(request) = any.downcast_mut::<peer::ForwardSetRequest>() {
        merge(request, &mut input)?;
    } else {
        message.merge(input)?;
    }
    Ok(message)
}

/// A message that contains a limited list, directly or in a nested message.
trait Bounded: Message + Sized {
    fn is_over_limit(&self) -> bool {
        false
    }

    /// Decodes field `tag` if it is a nested `Bounded` message. Returns `None` for other fields.
    fn merge_child(&mut self, _tag: u32, _input: &mut Bytes) -> Option<Result<(), DecodeError>> {
        None
    }
}

fn merge(message: &mut impl Bounded, input: &mut Bytes) -> Result<(), DecodeError> {
    while input.has_remaining() && !message.is_over_limit() {
        merge_field(message, input, DecodeContext::default())?;
    }
    Ok(())
}

fn merge_nested(message: &mut impl Bounded, input: &mut Bytes) -> Result<(), DecodeError> {
    merge_loop(message, input, DecodeContext::default(), merge_field)
}

#[inline]
fn merge_field(
    message: &mut impl Bounded,
    input: &mut Bytes,
    context: DecodeContext,
) -> Result<(), DecodeError> {
    let (tag, wire_type) = decode_key(input)?;
    if message.is_over_limit() {
        return skip_field(wire_type, tag, input, context);
    }
    if wire_type == WireType::LengthDelimited
        && let Some(result) = message.merge_child(tag, input)
    {
        return result;
    }
    message.merge_field(tag, wire_type, input, context)
}

impl Bounded for v1::ExchangeRequest {
    fn is_over_limit(&self) -> bool {
        self.calls.len() > EXCHANGE_CALLS_MAX
    }

    fn merge_child(&mut self, tag: u32, input: &mut Bytes) -> Option<Result<(), DecodeError>> {
        (tag == EXCHANGE_CALLS_FIELD).then(|| {
            let mut call = v1::ExchangeCall::default();
            merge_nested(&mut call, input)?;
            let has_keys = call.listed_keys() > 0;
            self.calls.push(call);
            if has_keys && self.listed_keys() > EXCHANGE_KEYS_MAX {
                input.clear();
            }
            Ok(())
        })
    }
}

impl Bounded for v1::ExchangeCall {
    fn merge_child(&mut self, tag: u32, input: &mut Bytes) -> Option<Result<(), DecodeError>> {
        // Protobuf merges repeated occurrences of a message field, so their lists add up.
        let empty = match (tag, &mut self.call) {
            (CALL_SET_FIELD, Some(Call::Set(set))) => return Some(merge_nested(set, input)),
            (CALL_BATCH_GET_FIELD, Some(Call::BatchGet(batch))) => {
                return Some(merge_nested(batch, input));
            }
            (CALL_SYNC_FIELD, Some(Call::Sync(sync))) => return Some(merge_nested(sync, input)),
            (CALL_SET_FIELD, _) => Call::Set(v1::SetRequest::default()),
            (CALL_BATCH_GET_FIELD, _) => Call::BatchGet(v1::BatchGetRequest::default()),
            (CALL_SYNC_FIELD, _) => Call::Sync(v1::SyncRequest::default()),
            _ => return None,
        };
        self.call = Some(empty);
        self.merge_child(tag, input)
    }
}

impl v1::ExchangeRequest {
    /// Returns the number of keys that count against [`EXCHANGE_KEYS_MAX`].
    pub fn listed_keys(&self) -> usize {
        self.calls.iter().map(v1::ExchangeCall::listed_keys).sum()
    }
}

impl v1::ExchangeCall {
    /// Returns the number of keys in a batch or a sync, and 0 for other calls.
    #[inline]
    pub fn listed_keys(&self) -> usize {
        match &self.call {
            Some(Call::BatchGet(batch)) => batch.keys.len(),
            Some(Call::Sync(sync)) => sync.read_keys.len(),
            _ => 0,
        }
    }
}

impl Bounded for v1::SyncRequest {
    fn is_over_limit(&self) -> bool {
        self.read_keys.len() > BATCH_KEYS_MAX
    }
}

impl Bounded for v1::BatchGetRequest {
    fn is_over_limit(&self) -> bool {
        self.keys.len() > BATCH_KEYS_MAX
    }
}

impl Bounded for v1::SetRequest {
    fn is_over_limit(&self) -> bool {
        self.tags.len() > TAGS_MAX
    }
}

impl Bounded for v1::CompleteLeaseRequest {
    fn is_over_limit(&self) -> bool {
        self.tags.len() > TAGS_MAX
    }
}

impl Bounded for v1::TxnRequest {
    fn is_over_limit(&self) -> bool {
        self.compare.len() + self.then.len() + self.otherwise.len() > TXN_ITEMS_MAX
    }

    fn merge_child(&mut self, tag: u32, input: &mut Bytes) -> Option<Result<(), DecodeError>> {
        let branch = match tag {
            TXN_THEN_FIELD => &mut self.then,
            TXN_OTHERWISE_FIELD => &mut self.otherwise,
            _ => return None,
        };
        let mut op = v1::TxnOp::default();
        let merged = merge_nested(&mut op, input);
        branch.push(op);
        Some(merged)
    }
}

impl Bounded for v1::TxnOp {
    fn merge_child(&mut self, tag: u32, input: &mut Bytes) -> Option<Result<(), DecodeError>> {
        (tag == OP_SET_FIELD).then(|| {
            if let Some(Op::Set(set)) = &mut self.op {
                return merge_nested(set, input);
            }
            let mut set = v1::TxnSet::default();
            merge_nested(&mut set, input)?;
            self.op = Some(Op::Set(set));
            Ok(())
        })
    }
}

impl Bounded for v1::TxnSet {
    fn is_over_limit(&self) -> bool {
        self.tags.len() > TAGS_MAX
    }
}

impl Bounded for v1::AtomicGetRequest {
    fn is_over_limit(&self) -> bool {
        self.keys.len() > BATCH_KEYS_MAX
    }
}

impl Bounded for v1::PlanRecoveryRequest {
    fn is_over_limit(&self) -> bool {
        self.shards.len() > SHARDS_MAX
    }

    fn merge_child(&mut self, tag: u32, input: &mut Bytes) -> Option<Result<(), DecodeError>> {
        // Numbers are packed, so one field can hold any number of them.
        let push = |request: &mut Self, input: &mut Bytes, _| {
            let shard = decode_varint(input)? as u32;
            if !request.is_over_limit() {
                request.shards.push(shard);
            }
            Ok(())
        };
        match tag {
            PLAN_SHARDS_FIELD => Some(merge_loop(self, input, DecodeContext::default(), push)),
            RECOVERY_IMAGE_FIELD => Some(merge_nested(self.image.get_or_insert_default(), input)),
            _ => None,
        }
    }
}

impl Bounded for v1::RecoverShardRequest {
    fn merge_child(&mut self, tag: u32, input: &mut Bytes) -> Option<Result<(), DecodeError>> {
        (tag == RECOVERY_IMAGE_FIELD)
            .then(|| merge_nested(self.image.get_or_insert_default(), input))
    }
}

impl Bounded for v1::RecoveryImage {
    fn is_over_limit(&self) -> bool {
        self.shards.len() > SHARDS_MAX
    }
}

impl Bounded for peer::ReadRequest {
    fn is_over_limit(&self) -> bool {
        self.keys.len() > BATCH_KEYS_MAX
    }
}

impl Bounded for peer::ForwardSetRequest {
    fn merge_child(&mut self, tag: u32, input: &mut Bytes) -> Option<Result<(), DecodeError>> {
        (tag == FORWARDED_SET_FIELD).then(|| merge_nested(self.set.get_or_insert_default(), input))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeSet, HashMap};

    use prost_types::{FileDescriptorSet, field_descriptor_proto::Label};

    use super::*;

    fn round_trip<M: Message + Default + 'static>(message: &M) -> M {
        decode(message.encode_to_vec().into()).unwrap()
    }

    fn set(tags: usize) -> v1::SetRequest {
        v1::SetRequest {
            key: "key".into(),
            tags: vec!["tag".into(); tags],
            ..Default::default()
        }
    }

    fn exchange(tag_counts: &[usize]) -> v1::ExchangeRequest {
        let call = |&tags| v1::ExchangeCall {
            id: 7,
            call: Some(Call::Set(set(tags))),
            ..Default::default()
        };
        v1::ExchangeRequest {
            calls: tag_counts.iter().map(call).collect(),
        }
    }

    fn assert_limit<M>(limit: usize, with_items: impl Fn(usize) -> M)
    where
        M: Message + Default + PartialEq + 'static,
    {
        assert!(round_trip(&with_items(limit)) == with_items(limit));
        assert!(round_trip(&with_items(limit * 3)) == with_items(limit + 1));
    }

    #[test]
    fn lists_stop_one_item_over_their_limit() {
        assert_limit(TAGS_MAX, set);
        assert_limit(TAGS_MAX, |tags| exchange(&[1, tags, 2]));
        assert_limit(EXCHANGE_CALLS_MAX, |calls| exchange(&vec![1; calls]));
        assert_limit(TAGS_MAX, |tags| v1::CompleteLeaseRequest {
            tags: set(tags).tags,
            ..Default::default()
        });
        assert_limit(TAGS_MAX, |tags| peer::ForwardSetRequest {
            set: Some(set(tags)),
            ..Default::default()
        });
        assert_limit(BATCH_KEYS_MAX, |keys| v1::BatchGetRequest {
            keys: vec!["key".into(); keys],
            ..Default::default()
        });
        assert_limit(BATCH_KEYS_MAX, |keys| peer::ReadRequest {
            keys: vec!["key".into(); keys],
            ..Default::default()
        });
    }

    #[test]
    fn batches_and_syncs_of_a_message_share_one_limit() {
        let of_calls = |calls: Vec<Call>| {
            let calls = calls.into_iter().map(|call| v1::ExchangeCall {
                call: Some(call),
                ..Default::default()
            });
            v1::ExchangeRequest {
                calls: calls.collect(),
            }
        };
        let batch = |keys| {
            Call::BatchGet(v1::BatchGetRequest {
                keys: vec!["key".into(); keys],
                ..Default::default()
            })
        };
        let sync = |keys| {
            let read_keys = vec!["key".into(); keys];
            Call::Sync(v1::SyncRequest { read_keys })
        };
        assert_limit(BATCH_KEYS_MAX, |keys| {
            of_calls(vec![batch(keys), sync(keys)])
        });
        assert_limit(EXCHANGE_KEYS_MAX / 16, |calls| {
            of_calls(vec![batch(16); calls])
        });
    }

    #[test]
    fn recovery_lists_stop_one_item_over_the_most_shards() {
        let image = |shards| v1::RecoveryImage {
            shards: vec![v1::RecoveryImageShard::default(); shards],
            ..Default::default()
        };
        assert_limit(SHARDS_MAX, |shards| v1::PlanRecoveryRequest {
            shards: vec![1; shards],
            ..Default::default()
        });
        assert_limit(SHARDS_MAX, |shards| v1::PlanRecoveryRequest {
            image: Some(image(shards)),
            allows_empty: true,
            ..Default::default()
        });
        assert_limit(SHARDS_MAX, |shards| v1::RecoverShardRequest {
            image: Some(image(shards)),
            upload_id: 7,
            ..Default::default()
        });
    }

    #[test]
    fn transaction_lists_share_one_limit() {
        let op = |tags: usize| v1::TxnOp {
            op: Some(Op::Set(v1::TxnSet {
                tags: set(tags).tags,
                ..Default::default()
            })),
        };
        assert_limit(TXN_ITEMS_MAX, |items| v1::TxnRequest {
            compare: vec![v1::TxnCompare::default(); items],
            ..Default::default()
        });
        assert_limit(TXN_ITEMS_MAX, |items| v1::TxnRequest {
            compare: vec![v1::TxnCompare::default(); 10],
            then: vec![op(1); 10],
            otherwise: vec![op(1); items - 20],
            ..Default::default()
        });
        assert_limit(TAGS_MAX, |tags| v1::TxnRequest {
            then: vec![op(tags), op(1)],
            otherwise: vec![op(tags)],
            ..Default::default()
        });
        assert_limit(BATCH_KEYS_MAX, |keys| v1::AtomicGetRequest {
            keys: vec!["key".into(); keys],
            ..Default::default()
        });
    }

    #[test]
    fn split_message_shares_one_limit() {
        let call = exchange(&[1]).calls[0].encode_to_vec().repeat(1000);
        let mut input = Vec::new();
        prost::encoding::bytes::encode(EXCHANGE_CALLS_FIELD, &call, &mut input);
        assert_eq!(decode(input.into()), Ok(exchange(&[TAGS_MAX + 1])));
    }

    #[test]
    fn corrupted_input_decodes_as_with_prost() {
        let valid = exchange(&[2, 0]).encode_to_vec();
        for position in 0..valid.len() {
            for byte in 0..=u8::MAX {
                let mut input = valid.clone();
                input[position] = byte;
                let expected = v1::ExchangeRequest::decode(input.as_slice()).ok();
                assert_eq!(decode(input.into()).ok(), expected, "{byte} at {position}");
            }
        }
    }

    #[test]
    fn every_list_in_a_client_request_is_bounded() {
        let files = FileDescriptorSet::decode(crate::DESCRIPTORS).unwrap().file;
        let (mut messages, mut pending) = (HashMap::new(), Vec::new());
        for file in files.iter().filter(|file| file.package() == "holdfast.v1") {
            for message in &file.message_type {
                messages.insert(format!(".holdfast.v1.{}", message.name()), message);
            }
            if !file.name().ends_with("loader.proto") {
                let methods = file.service.iter().flat_map(|service| &service.method);
                pending.extend(methods.map(|rpc| (rpc.name().to_owned(), rpc.input_type())));
            }
        }
        let mut lists = BTreeSet::new();
        while let Some((path, name)) = pending.pop() {
            for field in messages
                .get(name)
                .into_iter()
                .flat_map(|found| &found.field)
            {
                let path = format!("{path}.{}", field.name());
                if field.label() == Label::Repeated {
                    lists.insert(path.clone());
                }
                pending.push((path, field.type_name()));
            }
        }
        let bounded = [
            "AtomicGet.keys",
            "BatchGet.keys",
            "CompleteLease.tags",
            "Exchange.calls",
            "Exchange.calls.batch_get.keys",
            "Exchange.calls.set.tags",
            "Exchange.calls.sync.read_keys",
            "PlanRecovery.image.shards",
            "PlanRecovery.shards",
            "RecoverShard.image.shards",
            "Set.tags",
            "Txn.compare",
            "Txn.otherwise",
            "Txn.otherwise.set.tags",
            "Txn.then",
            "Txn.then.set.tags",
        ];
        assert_eq!(Vec::from_iter(lists), bounded, "a new list needs a limit");
    }
}
