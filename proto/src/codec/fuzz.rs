//! Fuzzes bounded request decoding, with prost's own decoder as the reference.

use bytes::Bytes;
use prost::Message;

use super::bounded;
use crate::{
    limits::{BATCH_KEYS_MAX, EXCHANGE_CALLS_MAX, EXCHANGE_KEYS_MAX, TAGS_MAX, TXN_ITEMS_MAX},
    peer,
    v1::{self, exchange_call::Call, txn_op::Op},
};

/// A shorter input exceeds no limit, so the bounded decoder skips none of it.
const SHORT_BYTES: usize = 2 * TAGS_MAX;

/// Decodes a request. The first byte selects its type.
pub fn request(input: &[u8]) -> bool {
    let Some((kind, input)) = input.split_first() else {
        return false;
    };
    let tags = |tags: &[String]| tags.len().saturating_sub(TAGS_MAX);
    let keys = |keys: &[Bytes]| keys.len().saturating_sub(BATCH_KEYS_MAX);
    match kind % 9 {
        0 => compare(input, |set: &v1::SetRequest| tags(&set.tags)),
        1 => compare(input, |lease: &v1::CompleteLeaseRequest| tags(&lease.tags)),
        2 => compare(input, |get: &v1::BatchGetRequest| keys(&get.keys)),
        3 => compare(input, |get: &v1::AtomicGetRequest| keys(&get.keys)),
        4 => compare(input, |read: &peer::ReadRequest| keys(&read.keys)),
        5 => compare(input, |forward: &peer::ForwardSetRequest| {
            forward.set.as_ref().map_or(0, |set| tags(&set.tags))
        }),
        6 => compare(input, |exchange: &v1::ExchangeRequest| {
            let in_calls = exchange.calls.iter().map(|call| match &call.call {
                Some(Call::Set(set)) => tags(&set.tags),
                _ => call.listed_keys().saturating_sub(BATCH_KEYS_MAX),
            });
            let calls = exchange.calls.len().saturating_sub(EXCHANGE_CALLS_MAX);
            // The call that crosses this limit is kept whole.
            let has_too_many_keys = exchange.listed_keys() > EXCHANGE_KEYS_MAX;
            in_calls.fold(calls.max(has_too_many_keys.into()), usize::max)
        }),
        7 => compare(input, |txn: &v1::TxnRequest| {
            let ops = txn.then.iter().chain(&txn.otherwise);
            let in_ops = ops.map(|op| match &op.op {
                Some(Op::Set(set)) => tags(&set.tags),
                _ => 0,
            });
            let items = txn.compare.len() + txn.then.len() + txn.otherwise.len();
            in_ops.fold(items.saturating_sub(TXN_ITEMS_MAX), usize::max)
        }),
        _ => append(input),
    }
}

/// `excess` returns by how many items the message's worst list exceeds its limit.
fn compare<M>(input: &[u8], excess: impl Fn(&M) -> usize) -> bool
where
    M: Message + Default + PartialEq + 'static,
{
    let decoded = bounded::decode::<M>(Bytes::copy_from_slice(input)).ok();
    let decoded_excess = decoded.as_ref().map(&excess);
    match M::decode(input) {
        Ok(full) if excess(&full) == 0 => assert!(decoded == Some(full), "the messages differ"),
        // Validation needs one item too many to reject the request.
        Ok(_) => assert_eq!(decoded_excess, Some(1)),
        Err(_) if input.len() < SHORT_BYTES => assert_eq!(decoded_excess, None),
        Err(_) => assert!(decoded_excess <= Some(1)),
    }
    decoded_excess == Some(0)
}

fn append(input: &[u8]) -> bool {
    if bounded::has_too_many_items::<peer::AppendRequest>(input) {
        return false;
    }
    let Ok(request) = bounded::decode::<peer::AppendRequest>(Bytes::copy_from_slice(input)) else {
        return false;
    };
    assert!(request.entries.len() <= bounded::PEER_FIELDS_MAX);
    true
}
