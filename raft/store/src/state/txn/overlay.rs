//! Runs operations on a private copy of the entries that they name.
//!
//! An operation checks everything before it writes, so one that fails or is interrupted changes
//! nothing. Its cost comes from the records alone, and is the same whichever values are loaded.

use bytes::Bytes;
use holdfast_proto::{
    Revision, content_hash, feature_level,
    limits::{TXN_BYTES_MAX, VALUE_BYTES_MAX},
    peer::{
        EntryRecord, HashAction, HashEdit, Set, TxnCopy, TxnError, TxnGet, TxnModify, TxnOp,
        TxnOpResult, TxnSet, TxnSetAll, TxnTouch, txn_modify::Change, txn_op::Op,
    },
    redis_hash,
    timeline::{FOREVER, Millis, Timeline},
    v1::{ChangeCause, Origin},
};
use holdfast_runtime::HashMap;
use prost::Message as _;

use super::{
    hashes,
    numbers::{DECIMAL_BYTES_MAX, Decimal, INTEGER_BYTES_MAX, parse_integer},
    records::{self, Stamp},
};
use crate::state::rules::ApplyRule;

/// An upper bound on the encoded size of a result, without the contents of its entry and value.
const RESULT_BYTES: u64 = 32;

/// The entries that a transaction has loaded, with the effects of its operations so far.
#[derive(Debug, Clone)]
pub struct Overlay {
    stamp: Stamp,
    feature_level: u32,
    entries: HashMap<Bytes, OverlayEntry>,
    cost: TxnCost,
    cost_max: TxnCost,
    /// A Get omits a larger value, because no client will receive it.
    get_bytes_max: u64,
    has_omitted_value: bool,
    /// The last operation was a Get that guards the next one, and found a hash.
    refuses_next: bool,
}

/// The memory that a transaction needs beyond its own command.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct TxnCost {
    /// An upper bound on the encoded size of the results.
    pub(crate) result_bytes: u64,
    /// The size of the values that Modify and Copy produce.
    pub(crate) value_bytes: u64,
}

/// Why an operation has no result.
#[derive(Debug)]
pub(crate) enum Interrupt {
    /// The operation can run once this key's value is loaded.
    NeedsValue(Bytes),
    Failed(TxnError),
    /// The operation or one of its parts is missing, as when a later version wrote it.
    Unknown,
}

/// The net effect of a transaction on one key.
pub(crate) struct KeyWrite {
    pub(crate) cause: ChangeCause,
    /// `None` if the key has no entry afterwards.
    pub(crate) record: Option<EntryRecord>,
    /// `None` if only the record changed.
    pub(crate) value: Option<Bytes>,
}

#[derive(Debug, Clone, Default)]
struct OverlayEntry {
    record: Option<EntryRecord>,
    /// `None` until it is loaded.
    value: Option<Bytes>,
    /// Modify produced the value. Its size is in the cost already, and its hash is not in the record
    /// yet, so that a series of appends takes linear time.
    is_modified: bool,
    /// `None` if the entry is unchanged.
    cause: Option<ChangeCause>,
}

impl TxnCost {
    /// The limits of one transaction. Results have room for the largest value with its record.
    pub(crate) const MAX: Self = Self {
        result_bytes: TXN_BYTES_MAX as u64 + (32 << 10),
        value_bytes: 4 * VALUE_BYTES_MAX as u64,
    };

    pub(crate) fn plus(self, other: Self) -> Self {
        Self {
            result_bytes: self.result_bytes.saturating_add(other.result_bytes),
            value_bytes: self.value_bytes.saturating_add(other.value_bytes),
        }
    }

    pub(crate) fn exceeds(self, limit: Self) -> bool {
        self.result_bytes > limit.result_bytes || self.value_bytes > limit.value_bytes
    }
}

impl Overlay {
    /// Creates an overlay that predicts a transaction at time `now`. The values that it writes have
    /// the highest version. The caller bounds the results that it keeps.
    pub fn new(now: Millis) -> Self {
        let revision = Revision::MAX;
        let cost_max = TxnCost {
            result_bytes: u64::MAX,
            ..TxnCost::MAX
        };
        Self::with_limits(
            Stamp { revision, now },
            feature_level::LATEST,
            cost_max,
            u64::MAX,
        )
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        self.entries.contains_key(key)
    }

    /// Loads a key, unless it is loaded already. `stored` is the entry after barriers, servable or
    /// not, with its value.
    pub fn load(&mut self, key: Bytes, stored: Option<(EntryRecord, Bytes)>) {
        let (record, value) = stored.unzip();
        self.entries.entry(key).or_insert(OverlayEntry {
            record,
            value,
            ..OverlayEntry::default()
        });
    }

    /// Runs one operation. A failed operation changes nothing.
    ///
    /// # Panics
    ///
    /// Panics if the operation is incomplete, or one of its keys is not loaded.
    pub fn run(&mut self, op: &TxnOp) -> TxnOpResult {
        assert!(
            super::keys(op).all(|key| self.contains(key)),
            "an operation's keys must be loaded before it runs"
        );
        self.try_run(op)
            .expect("the operation is complete and its values are loaded")
    }

    pub(crate) fn with_limits(
        stamp: Stamp,
        feature_level: u32,
        cost_max: TxnCost,
        get_bytes_max: u64,
    ) -> Self {
        Self {
            stamp,
            feature_level,
            entries: HashMap::default(),
            cost: TxnCost::default(),
            cost_max,
            get_bytes_max,
            has_omitted_value: false,
            refuses_next: false,
        }
    }

    /// Loads a key without its value, which `try_run` asks for if it needs it.
    pub(crate) fn load_record(&mut self, key: Bytes, record: Option<EntryRecord>) {
        let entry = OverlayEntry {
            record,
            ..OverlayEntry::default()
        };
        self.entries.insert(key, entry);
    }

    pub(crate) fn load_value(&mut self, key: &[u8], value: Bytes) {
        if let Some(entry) = self.entries.get_mut(key) {
            entry.value = Some(value);
        }
    }

    /// Runs one operation. A failure is reported in the result, never as `Interrupt::Failed`.
    pub(crate) fn try_run(&mut self, op: &TxnOp) -> Result<TxnOpResult, Interrupt> {
        let before = self.cost;
        match self.evaluate(op) {
            Err(Interrupt::Failed(error)) => {
                self.cost = before;
                // A failure has a result too, which must fit.
                let fits = self.charge(RESULT_BYTES, 0).is_ok();
                let error = if fits { error } else { TxnError::TxnTooLarge };
                let key = super::keys(op).next();
                Ok(TxnOpResult {
                    error: error.into(),
                    existed: key.is_some_and(|key| self.live(key).is_some()),
                    ..TxnOpResult::default()
                })
            }
            Err(interrupt) => {
                self.cost = before;
                Err(interrupt)
            }
            Ok(result) => Ok(result),
        }
    }

    pub(crate) fn cost(&self) -> TxnCost {
        self.cost
    }

    pub(crate) fn has_omitted_value(&self) -> bool {
        self.has_omitted_value
    }

    /// Removes a key, and returns its change if it has one.
    pub(crate) fn take_write(&mut self, key: &[u8]) -> Option<KeyWrite> {
        let mut entry = self.entries.remove(key)?;
        let cause = entry.cause?;
        if let (true, Some(record), Some(value)) =
            (entry.is_modified, &mut entry.record, &entry.value)
        {
            record.content_hash = content_hash(value);
        }
        Some(KeyWrite {
            cause,
            record: entry.record,
            value: entry.value.filter(|_| cause == ChangeCause::Set),
        })
    }
}

// ---- operations ----

impl Overlay {
    fn evaluate(&mut self, op: &TxnOp) -> Result<TxnOpResult, Interrupt> {
        if std::mem::take(&mut self.refuses_next) {
            return Err(Interrupt::Failed(TxnError::WrongType));
        }
        self.charge(RESULT_BYTES, 0)?;
        match op.op.as_ref().ok_or(Interrupt::Unknown)? {
            Op::Get(get) => self.get(get),
            Op::Set(set) => self.set(set),
            Op::Delete(delete) => Ok(self.delete(&delete.key)),
            Op::Invalidate(invalidate) => Ok(self.invalidate(&invalidate.key)),
            Op::Touch(touch) => self.touch(touch),
            Op::Modify(modify) => self.modify(modify),
            Op::Copy(copy) => self.copy(copy),
            Op::SetAll(all) => Ok(self.set_all(all)),
        }
    }

    fn get(&mut self, get: &TxnGet) -> Result<TxnOpResult, Interrupt> {
        if get.guards_next && self.is_hash(&get.key) {
            self.refuses_next = true;
            return Err(Interrupt::Failed(TxnError::WrongType));
        }
        let Some(live) = self.live(&get.key) else {
            return Ok(TxnOpResult::default());
        };
        // Replicas may differ in these fields, but must agree on the size of the result.
        let mut record = EntryRecord {
            fetched_by: 0,
            swept_at_ms: 0,
            patch: None,
            ..live.clone()
        };
        let value_bytes = if get.with_value { record.size_bytes } else { 0 };
        self.charge(record.encoded_len() as u64 + value_bytes, 0)?;
        let mut value = None;
        if value_bytes > self.get_bytes_max {
            self.has_omitted_value = true;
        } else if get.with_value {
            let loaded = self.value(&get.key)?;
            if self.is_modified(&get.key) {
                record.content_hash = content_hash(loaded);
            }
            value = Some(loaded.clone());
        }
        Ok(TxnOpResult {
            value,
            entry: Some(Box::new(record)),
            ..result(true, false)
        })
    }

    fn set(&mut self, op: &TxnSet) -> Result<TxnOpResult, Interrupt> {
        let set = op.set.as_ref().ok_or(Interrupt::Unknown)?;
        let live = self.live(&set.key);
        let existed = live.is_some();
        let is_allowed = records::may_set(set, live.map_or(0, |live| live.version))
            && (existed || !op.if_present);
        if is_allowed {
            self.store(set);
        }
        Ok(result(existed, is_allowed))
    }

    fn set_all(&mut self, all: &TxnSetAll) -> TxnOpResult {
        let existed = all.sets.iter().any(|set| self.live(&set.key).is_some());
        if !existed {
            for set in &all.sets {
                self.store(set);
            }
        }
        result(existed, !existed)
    }

    fn delete(&mut self, key: &Bytes) -> TxnOpResult {
        let existed = self.live(key).is_some();
        *self.entry_mut(key) = OverlayEntry {
            cause: Some(ChangeCause::Delete),
            ..OverlayEntry::default()
        };
        result(existed, true)
    }

    fn invalidate(&mut self, key: &Bytes) -> TxnOpResult {
        let existed = self.live(key).is_some();
        let record = self.record(key).map(|old| self.stamp.invalidate(old));
        self.put_record(key, record, ChangeCause::Invalidate);
        result(existed, true)
    }

    fn touch(&mut self, op: &TxnTouch) -> Result<TxnOpResult, Interrupt> {
        let touch = op.touch.as_ref().ok_or(Interrupt::Unknown)?;
        let Some(live) = self.live(&touch.key) else {
            return Ok(result(false, false));
        };
        let record = self.stamp.touch(touch, live);
        let [old, new] = [live, &record].map(|record| Timeline::from(record).expires_at());
        let conditions = [
            (op.if_persistent, old == FOREVER),
            (op.if_expiring, old != FOREVER),
            (op.if_later, new > old),
            (op.if_earlier, new < old),
        ];
        let is_allowed = records::may_touch(touch, live.version)
            && conditions.iter().all(|&(is_set, holds)| holds || !is_set);
        if is_allowed {
            self.put_record(&touch.key, Some(record), ChangeCause::Touch);
        }
        Ok(result(true, is_allowed))
    }

    fn copy(&mut self, copy: &TxnCopy) -> Result<TxnOpResult, Interrupt> {
        let Some(source) = self.live(&copy.from) else {
            return Ok(result(false, false));
        };
        if copy.from == copy.to || copy.if_absent && self.live(&copy.to).is_some() {
            return Ok(result(true, false));
        }
        check_size(source.size_bytes, copy.max_value_bytes)?;
        let mut record = EntryRecord {
            origin: copy.origin,
            content_hash: source.content_hash,
            tags: super::policy_tags_first(&copy.tags, source.tags.clone()),
            // Only a value with validators is worth keeping after it expires.
            keep_ms: 0,
            ..self.successor(source)
        };
        if copy.origin() == Origin::Plain {
            record.refresh_at_ms = FOREVER;
        }
        self.charge(0, record.size_bytes)?;
        let value = self.value(&copy.from)?.clone();
        let is_modified = self.is_modified(&copy.from);
        self.put_value(&copy.to, record, value, is_modified);
        if copy.deletes_source {
            self.delete(&copy.from);
        }
        Ok(result(true, true))
    }

    fn modify(&mut self, modify: &TxnModify) -> Result<TxnOpResult, Interrupt> {
        let key = &modify.key;
        let old_size = self.live(key).map(|live| live.size_bytes);
        let mut done = result(old_size.is_some(), true);
        let value = match modify.change.as_ref().ok_or(Interrupt::Unknown)? {
            Change::EditHash(edit) => return self.edit_hash(modify, edit, old_size),
            _ if self.is_hash(key) => return Err(Interrupt::Failed(TxnError::WrongType)),
            Change::Add(delta) => {
                let text = self.number_text(key, old_size, INTEGER_BYTES_MAX)?;
                let old = text.and_then(parse_integer);
                let old = old.ok_or(Interrupt::Failed(TxnError::NotInteger))?;
                let sum = old.checked_add(*delta);
                done.number = sum.ok_or(Interrupt::Failed(TxnError::Overflow))?;
                self.accept_number(done.number.to_string(), modify)?
            }
            Change::AddDecimal(delta) => {
                let text = self.number_text(key, old_size, DECIMAL_BYTES_MAX)?;
                let operands = text.and_then(Decimal::parse).zip(Decimal::parse(delta));
                let (old, delta) = operands.ok_or(Interrupt::Failed(TxnError::NotDecimal))?;
                let sum = old.sum(delta);
                let sum = sum.ok_or(Interrupt::Failed(TxnError::Overflow))?;
                self.charge(sum.len() as u64, 0)?;
                let value = self.accept_number(sum, modify)?;
                done.value = Some(value.clone());
                value
            }
            Change::Append(bytes) => {
                let value = self.overwrite(modify, old_size, old_size.unwrap_or(0), bytes)?;
                done.number = value.len() as i64;
                value
            }
            Change::Overwrite(part) if part.bytes.is_empty() => {
                done.number = old_size.unwrap_or(0) as i64;
                done.written = false;
                return Ok(done);
            }
            Change::Overwrite(part) => {
                let value = self.overwrite(modify, old_size, part.offset, &part.bytes)?;
                done.number = value.len() as i64;
                value
            }
        };
        let record = self.modified_record(modify, &value);
        self.put_value(key, record, value, true);
        Ok(done)
    }

    fn edit_hash(
        &mut self,
        modify: &TxnModify,
        edit: &HashEdit,
        old_size: Option<u64>,
    ) -> Result<TxnOpResult, Interrupt> {
        let (key, action, existed) = (&modify.key, edit.action(), old_size.is_some());
        if action == HashAction::Unspecified {
            return Err(Interrupt::Unknown);
        }
        if existed && !self.is_hash(key) {
            return Err(Interrupt::Failed(TxnError::WrongType));
        }
        let sum_bytes = match action {
            HashAction::AddDecimal => DECIMAL_BYTES_MAX,
            _ => 0,
        };
        self.charge(sum_bytes, old_size.unwrap_or(0) + edit.fields.len() as u64)?;
        let old = if existed { &self.value(key)?[..] } else { &[] };
        // `Interrupt::Failed` would refund the cost, although a failed edit reads the whole hash too.
        let failed = |error: TxnError| TxnOpResult {
            error: error.into(),
            ..result(existed, false)
        };
        let edited = match hashes::edit(old, action, &edit.fields) {
            Ok(edited) => edited,
            Err(error) => return Ok(failed(error)),
        };
        let done = TxnOpResult {
            number: edited.number,
            value: edited.decimal,
            ..result(existed, edited.value.is_some())
        };
        let Some(value) = edited.value else {
            return Ok(done);
        };
        if value.is_empty() {
            self.delete(key);
            return Ok(done);
        }
        // A hash can still shrink after its limit was lowered.
        let size_max = modify.max_value_bytes.max(old_size.unwrap_or(0));
        if check_size(value.len() as u64, size_max).is_err() {
            return Ok(failed(TxnError::ValueTooLarge));
        }
        let mut record = self.modified_record(modify, &value);
        redis_hash::CONTENT_TYPE.clone_into(&mut record.content_type);
        self.put_value(key, record, value.into_boxed_slice().into(), true);
        Ok(done)
    }

    /// Returns the record for the value that a Modify has produced.
    fn modified_record(&self, modify: &TxnModify, value: &[u8]) -> EntryRecord {
        let live = self.live(&modify.key);
        let old_tags = live.map_or(&[][..], |live| &live.tags[..]);
        let mut record = match live {
            Some(live) => self.successor(live),
            None => {
                let timeline = self.stamp.new_timeline(modify.lifetime, None);
                self.stamp.new_value(timeline)
            }
        };
        record.origin = modify.origin;
        record.tags = super::policy_tags_first(&modify.tags, old_tags.to_vec());
        record.size_bytes = value.len() as u64;
        record
    }

    /// Returns the text of a counter: `0` if it has no value, and `None` if it exceeds `bytes_max`.
    fn number_text(
        &self,
        key: &Bytes,
        size: Option<u64>,
        bytes_max: u64,
    ) -> Result<Option<&[u8]>, Interrupt> {
        Ok(match size {
            None => Some(&b"0"[..]),
            Some(size) if size > bytes_max => None,
            Some(_) => Some(&self.value(key)?[..]),
        })
    }

    fn accept_number(&mut self, text: String, modify: &TxnModify) -> Result<Bytes, Interrupt> {
        check_size(text.len() as u64, modify.max_value_bytes)?;
        self.charge(0, text.len() as u64)?;
        Ok(text.into())
    }

    /// Takes the key's value out of the overlay, and returns it with `bytes` written at `offset`.
    fn overwrite(
        &mut self,
        modify: &TxnModify,
        old_size: Option<u64>,
        offset: u64,
        bytes: &[u8],
    ) -> Result<Bytes, Interrupt> {
        let key = &modify.key;
        let end = offset.saturating_add(bytes.len() as u64);
        let size = end.max(old_size.unwrap_or(0));
        check_size(size, modify.max_value_bytes)?;
        let charged = old_size.filter(|_| self.is_modified(key));
        self.charge(0, size - charged.unwrap_or(0))?;
        let mut value = Vec::new();
        if old_size.is_some() {
            let old = self.entry_mut(key).value.take();
            // Reuses the buffer of an earlier Modify, unless a Get or Copy shares it.
            value = Vec::from(old.ok_or_else(|| Interrupt::NeedsValue(key.clone()))?);
        }
        value.resize(size as usize, 0);
        value[offset as usize..end as usize].copy_from_slice(bytes);
        Ok(value.into())
    }
}

// ---- entries ----

impl Overlay {
    fn record(&self, key: &[u8]) -> Option<&EntryRecord> {
        self.entries.get(key)?.record.as_ref()
    }

    fn live(&self, key: &[u8]) -> Option<&EntryRecord> {
        self.record(key)
            .filter(|record| records::is_live(record, self.stamp.now))
    }

    fn value(&self, key: &Bytes) -> Result<&Bytes, Interrupt> {
        let value = self.entries.get(key).and_then(|entry| entry.value.as_ref());
        value.ok_or_else(|| Interrupt::NeedsValue(key.clone()))
    }

    fn is_hash(&self, key: &[u8]) -> bool {
        let is_hash = |live: &EntryRecord| live.content_type == redis_hash::CONTENT_TYPE;
        ApplyRule::RedisHashes.holds_at(self.feature_level) && self.live(key).is_some_and(is_hash)
    }

    fn is_modified(&self, key: &[u8]) -> bool {
        self.entries.get(key).is_some_and(|entry| entry.is_modified)
    }

    /// Returns the record of a new value with the expiry, size and content type of `old`.
    fn successor(&self, old: &EntryRecord) -> EntryRecord {
        EntryRecord {
            size_bytes: old.size_bytes,
            content_type: old.content_type.clone(),
            ..self.stamp.new_value(self.stamp.kept_timeline(old))
        }
    }

    fn entry_mut(&mut self, key: &Bytes) -> &mut OverlayEntry {
        self.entries.entry(key.clone()).or_default()
    }

    fn store(&mut self, set: &Set) {
        let kept = self.live(&set.key).filter(|_| set.keep_ttl);
        let record = self.stamp.set(set, kept);
        self.put_value(&set.key, record, set.value.clone(), false);
    }

    fn put_value(&mut self, key: &Bytes, record: EntryRecord, value: Bytes, is_modified: bool) {
        *self.entry_mut(key) = OverlayEntry {
            record: Some(record),
            value: Some(value),
            is_modified,
            cause: Some(ChangeCause::Set),
        };
    }

    /// Changes only the record. An earlier Set or Delete stays the cause of the key's change.
    fn put_record(&mut self, key: &Bytes, record: Option<EntryRecord>, cause: ChangeCause) {
        let entry = self.entry_mut(key);
        entry.record = record;
        if !matches!(entry.cause, Some(ChangeCause::Set | ChangeCause::Delete)) {
            entry.cause = Some(cause);
        }
    }

    fn charge(&mut self, result_bytes: u64, value_bytes: u64) -> Result<(), Interrupt> {
        let cost = self.cost.plus(TxnCost {
            result_bytes,
            value_bytes,
        });
        if cost.exceeds(self.cost_max) {
            return Err(Interrupt::Failed(TxnError::TxnTooLarge));
        }
        self.cost = cost;
        Ok(())
    }
}

fn result(existed: bool, written: bool) -> TxnOpResult {
    TxnOpResult {
        existed,
        written,
        ..TxnOpResult::default()
    }
}

fn check_size(size: u64, max_value_bytes: u64) -> Result<(), Interrupt> {
    if size > max_value_bytes.min(VALUE_BYTES_MAX as u64) {
        return Err(Interrupt::Failed(TxnError::ValueTooLarge));
    }
    Ok(())
}
