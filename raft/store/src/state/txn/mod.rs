//! The evaluator of transaction operations. Apply runs it to commit a transaction, and a node runs it
//! to predict one. It is pure: it sees only its operations, the loaded entries and a timestamp.

mod hashes;
mod numbers;
mod overlay;
pub(super) mod records;

use bytes::Bytes;
use holdfast_proto::peer::{Set, TxnOp, txn_op::Op};

pub(super) use self::overlay::{Interrupt, KeyWrite, TxnCost};
pub use self::{
    numbers::{is_decimal, parse_integer},
    overlay::Overlay,
};

/// Returns the keys that an operation names. The source of a copy comes first.
pub fn keys(op: &TxnOp) -> impl Iterator<Item = &Bytes> {
    let mut sets: &[Set] = &[];
    let (first, second) = match &op.op {
        Some(Op::Get(get)) => (Some(&get.key), None),
        Some(Op::Set(set)) => (set.set.as_ref().map(|set| &set.key), None),
        Some(Op::Delete(delete)) => (Some(&delete.key), None),
        Some(Op::Invalidate(invalidate)) => (Some(&invalidate.key), None),
        Some(Op::Touch(touch)) => (touch.touch.as_ref().map(|touch| &touch.key), None),
        Some(Op::Modify(modify)) => (Some(&modify.key), None),
        Some(Op::Copy(copy)) => (Some(&copy.from), Some(&copy.to)),
        Some(Op::SetAll(all)) => {
            sets = &all.sets;
            (None, None)
        }
        None => (None, None),
    };
    let named = first.into_iter().chain(second);
    named.chain(sets.iter().map(|set| &set.key))
}

/// Returns the tags of a written value: those of its key's policy, followed by its other ones.
pub fn policy_tags_first(of_policy: &[String], mut own: Vec<String>) -> Vec<String> {
    if of_policy.is_empty() {
        return own;
    }
    own.retain(|tag| !of_policy.contains(tag));
    // Repeated copies would pile up the tags of earlier policies. A client's tags come last, and stay.
    own.drain(..own.len().saturating_sub(holdfast_proto::limits::TAGS_MAX));
    of_policy.iter().cloned().chain(own).collect()
}
