//! The effect of a command on each of its keys, which decides the clients that must drop a cached copy.

use bytes::Bytes;
use holdfast_cache::{Mutation, TxnOp, WriteResult};
use holdfast_proto::peer::{TxnError, TxnOpResult};
use smallvec::SmallVec;

/// Of several effects on one key, the greatest applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum KeyEffect {
    Read,
    /// The command did not change the key for certain, but its reply may reveal another client's change.
    MaybeChanged,
    Changed,
}

/// The keys that some operations try to write.
pub(crate) struct WriteTargets(SmallVec<WriteTarget, 1>);

struct WriteTarget {
    key: Bytes,
    /// The index of the operation.
    op: usize,
    /// The operation also succeeds on a missing key, and then changes nothing.
    needs_value: bool,
}

impl WriteTargets {
    pub(crate) fn of_ops(ops: &[TxnOp]) -> Self {
        let mut targets = SmallVec::new();
        for (index, op) in ops.iter().enumerate().filter(|(_, op)| op.is_write()) {
            let keeps_source = matches!(op, TxnOp::Copy { deletes_source, .. } if !deletes_source);
            let keys = op.keys().skip(usize::from(keeps_source));
            targets.extend(keys.map(|key| WriteTarget {
                key: key.clone(),
                op: index,
                needs_value: matches!(op, TxnOp::Delete(_)),
            }));
        }
        Self(targets)
    }

    pub(super) fn of_mutation(mutation: &Mutation) -> Self {
        if let Mutation::Txn(txn) = mutation {
            return Self::of_ops(&txn.then);
        }
        let target = mutation.key().map(|key| WriteTarget {
            key: key.clone(),
            op: 0,
            needs_value: !matches!(mutation, Mutation::Set(_)),
        });
        Self(target.into_iter().collect())
    }

    /// Returns the effect on each key, given one result for each operation.
    pub(crate) fn after_ops(
        self,
        results: &[TxnOpResult],
    ) -> impl Iterator<Item = (Bytes, KeyEffect)> {
        self.0.into_iter().map(move |target| {
            let written = results.get(target.op).filter(|result| result.written);
            target.effect(written.map(|result| result.existed))
        })
    }

    /// Returns the effect on each key, given the result of a mutation that has not failed.
    pub(super) fn after_mutation(
        self,
        result: Option<&WriteResult>,
    ) -> impl Iterator<Item = (Bytes, KeyEffect)> {
        self.0.into_iter().map(move |target| {
            let existed = result.and_then(|result| match &result.txn {
                None => Some(result.existed),
                Some(txn) if txn.succeeded && txn.aborted() == TxnError::Unspecified => {
                    let written = txn.results.get(target.op).filter(|op| op.written);
                    written.map(|op| op.existed)
                }
                Some(_) => None,
            });
            target.effect(existed)
        })
    }
}

impl WriteTarget {
    /// `existed` is `None` unless the operation was applied.
    fn effect(self, existed: Option<bool>) -> (Bytes, KeyEffect) {
        if existed.is_some_and(|existed| existed || !self.needs_value) {
            (self.key, KeyEffect::Changed)
        } else {
            (self.key, KeyEffect::MaybeChanged)
        }
    }
}
