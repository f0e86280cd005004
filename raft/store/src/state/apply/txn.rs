//! Applies a transaction: evaluates its comparisons, runs one branch on an overlay, and commits the
//! overlay at one revision or discards it.

use bytes::Bytes;
use holdfast_proto::{
    Key,
    limits::TXN_RETAINED_BYTES_MAX,
    peer::{
        LogId, Outcome, Txn, TxnError, TxnOp, TxnOpResult, TxnOutcome, outcome, txn_modify::Change,
        txn_op::Op,
    },
    v1::{TxnCompare, txn_compare::Condition},
};
use prost::Message as _;
use smallvec::SmallVec;

use super::{
    batch::{ApplyBatch, ExistingEntry},
    error::ApplyError,
    fence::Overtaken,
    key,
};
use crate::state::{
    feed::{ChangeKind, KeyChange},
    txn::{Interrupt, KeyWrite, Overlay, TxnCost, keys},
};

/// The keys of a transaction in the order of their first use, with their entries before it.
type LoadedKeys = SmallVec<(Key, Option<ExistingEntry>), 1>;

impl ApplyBatch<'_> {
    /// Applies a transaction. Returns its outcome, and a smaller one if that is too large to retain.
    pub(super) fn txn(
        &mut self,
        log_id: LogId,
        txn: &Txn,
        is_retained: bool,
    ) -> Result<(Outcome, Option<Outcome>), ApplyError> {
        let mut done = TxnOutcome {
            succeeded: self.all_hold(log_id, &txn.compare)?,
            at_ms: self.applied.log_time_ms,
            ..TxnOutcome::default()
        };
        let ops = if done.succeeded {
            &txn.then
        } else {
            &txn.otherwise
        };
        let get_bytes_max = match (self.is_awaited, is_retained) {
            (true, _) => u64::MAX,
            (false, true) => TXN_RETAINED_BYTES_MAX as u64,
            (false, false) => 0,
        };
        let cost_max = self.entry_budget.cost_max();
        let (stamp, level) = (self.next_stamp(), self.applied.feature_level);
        let mut overlay = Overlay::with_limits(stamp, level, cost_max, get_bytes_max);
        let mut loaded = LoadedKeys::new();
        done.results.reserve_exact(ops.len());
        for (index, op) in ops.iter().enumerate() {
            let result = self.run(log_id, op, &mut overlay, &mut loaded)?;
            let error = result.error();
            let is_fatal = error == TxnError::TxnTooLarge || !txn.continue_on_error;
            if error != TxnError::Unspecified && is_fatal {
                done.results = Vec::new();
                done.aborted = error.into();
                done.aborted_at = index as u32;
                break;
            }
            done.results.push(result);
        }
        self.spend(overlay.cost());
        if done.aborted() == TxnError::TxnTooLarge && cost_max != TxnCost::MAX {
            return Ok((self.entry_budget.defer(txn), None));
        }
        if done.aborted() == TxnError::Unspecified {
            self.commit(&mut overlay, &loaded)?;
        }
        done.revision = self.applied.revision;

        // A value that a replica omits from a retained outcome exceeds the limit by itself.
        let is_large = is_retained
            && (overlay.has_omitted_value() || done.encoded_len() > TXN_RETAINED_BYTES_MAX);
        let summary = (is_large && !done.results.is_empty()).then(|| {
            Outcome::from(outcome::Result::Txn(TxnOutcome {
                results: Vec::new(),
                results_dropped: true,
                ..done
            }))
        });
        Ok((outcome::Result::Txn(done).into(), summary))
    }

    /// Returns the retained outcome of a retried transaction, which counts against the entry's budget.
    pub(super) fn repeat_txn(&mut self, txn: &Txn, outcome: Outcome) -> Outcome {
        let cost = TxnCost {
            result_bytes: outcome.encoded_len() as u64,
            value_bytes: 0,
        };
        if cost.exceeds(self.entry_budget.cost_max()) {
            return self.entry_budget.defer(txn);
        }
        self.spend(cost);
        outcome
    }

    fn spend(&mut self, cost: TxnCost) {
        self.entry_budget.spend(cost);
        self.txn_cost = self.txn_cost.plus(cost);
    }

    fn all_hold(&mut self, log_id: LogId, compares: &[TxnCompare]) -> Result<bool, ApplyError> {
        let index = log_id.index;
        for compare in compares {
            let key = key(log_id, &compare.key)?;
            let old = self.entry(&key)?;
            let live = self.live(old.as_ref());
            let version = live.map_or(0, |live| live.version);
            let condition = compare.condition.as_ref();
            let holds = match condition.ok_or(ApplyError::UnknownCommand { index })? {
                Condition::VersionEquals(other) => version == *other,
                Condition::VersionNotEquals(other) => version != *other,
                Condition::VersionLess(other) => version < *other,
                Condition::VersionGreater(other) => version > *other,
                Condition::Exists(exists) => live.is_some() == *exists,
                Condition::ValueEquals(value) => {
                    live.is_some_and(|live| live.size_bytes == value.len() as u64)
                        && self.value(&key, old.as_ref())? == *value
                }
                Condition::UnchangedSince(revision) => {
                    *revision <= self.applied.revision
                        && self.overtaken(&key, old.as_ref(), *revision, &[])? == Overtaken::No
                }
            };
            if !holds {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Runs one operation, loading its records and any value that it needs.
    fn run(
        &mut self,
        log_id: LogId,
        op: &TxnOp,
        overlay: &mut Overlay,
        loaded: &mut LoadedKeys,
    ) -> Result<TxnOpResult, ApplyError> {
        for bytes in keys(op) {
            if !overlay.contains(bytes) {
                let key = key(log_id, bytes)?;
                let old = self.entry(&key)?;
                overlay.load_record(bytes.clone(), old.as_ref().map(|old| old.record.clone()));
                loaded.push((key, old));
            }
        }
        let mut result = overlay.try_run(op);
        // No operation reads more than one value.
        if let Err(Interrupt::NeedsValue(bytes)) = &result {
            let value = match loaded.last() {
                Some((key, old)) if key.as_bytes() == bytes => self.value(key, old.as_ref())?,
                _ => self.stored_value(log_id, bytes)?,
            };
            overlay.load_value(bytes, value);
            result = overlay.try_run(op);
        }
        let index = log_id.index;
        result.map_err(|_| ApplyError::UnknownCommand { index })
    }

    fn stored_value(&mut self, log_id: LogId, bytes: &Bytes) -> Result<Bytes, ApplyError> {
        let key = key(log_id, bytes)?;
        let old = self.entry(&key)?;
        self.value(&key, old.as_ref())
    }

    /// Writes the overlay's changes, if it has any, at the next revision.
    fn commit(&mut self, overlay: &mut Overlay, loaded: &LoadedKeys) -> Result<(), ApplyError> {
        let revision = self.applied.revision + 1;
        let mut changes = SmallVec::<KeyChange, 1>::new();
        for (key, old) in loaded {
            let Some(KeyWrite {
                cause,
                record,
                value,
            }) = overlay.take_write(key)
            else {
                continue;
            };
            self.applied.revision = revision;
            changes.push(self.write_key(key, old.as_ref(), record, value.as_ref(), cause)?);
        }
        let Some(cause) = changes.first().map(KeyChange::cause) else {
            return Ok(());
        };
        let what = match changes.into_inner() {
            Ok([change]) => ChangeKind::Key(change),
            Err(changes) => {
                self.multi_key_revision = Some(revision);
                ChangeKind::Keys(changes.into_boxed_slice())
            }
        };
        self.emit_change(cause, what);
        Ok(())
    }
}

/// Returns whether a transaction reads no tombstone and copies no stored value. With every entry in
/// memory, each of its items then costs about as much as a Set.
pub(super) fn is_light(txn: &Txn) -> bool {
    let reads_tombstone =
        |compare: &TxnCompare| matches!(compare.condition, Some(Condition::UnchangedSince(_)));
    let is_light = |op: &TxnOp| match &op.op {
        Some(Op::Get(_) | Op::Set(_)) => true,
        Some(Op::Modify(modify)) => matches!(modify.change, Some(Change::Add(_))),
        _ => false,
    };
    !txn.compare.iter().any(reads_tombstone) && txn.then.iter().chain(&txn.otherwise).all(is_light)
}
