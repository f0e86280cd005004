//! Runs operations on a local copy of their keys, and builds the transaction that repeats their writes
//! if those keys are unchanged.
//!
//! The copy may be stale or inconsistent, so no result is valid until that transaction has succeeded.
//! It commits later than the operations ran, and three rules keep its effect the same:
//!
//! - A value that was read must keep its version, which detects expiry and eviction, and must be
//!   unchanged since the read, which detects a Touch or a barrier. A missing value must still be missing.
//!   A value that was only deleted must still exist.
//! - Only operations that wrote are repeated, and without their conditions.
//! - An absolute expiry that an operation set may pass before the commit. A later operation that builds
//!   on that value is therefore replaced by its result.

use std::{
    collections::HashMap,
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::Bytes;
use holdfast_error::Error;
use holdfast_policy::rules::Rules;
use holdfast_proto::{
    Revision,
    limits::{REDIS_TXN_ITEMS_MAX, TXN_BYTES_MAX},
    peer::{self, LoadEntries, LoadedEntry, TxnError, TxnOpResult},
    reason,
    timeline::{Millis, timestamp},
    v1::{self, txn_compare::Condition},
};
use holdfast_raft::{Deadline, txn::Overlay};

use super::{EntryLoader, ExpiryCondition, Txn, TxnOp, cross_slot, load::too_much_data, resolve};
use crate::{
    checked_key,
    relay::lag_bound,
    router::Router,
    times::{INSTANT_MAX, duration},
};

/// The stored keys and values that one speculation may hold.
const LOADED_BYTES_MAX: usize = 2 * TXN_BYTES_MAX;
/// An upper bound on what a comparison or operation adds to the command, besides its key and value.
const ITEM_OVERHEAD_BYTES: usize = 96;

/// Operations that have run locally, and the stored entries that they ran on.
pub struct Speculation {
    loader: Weak<EntryLoader>,
    rules: Arc<Rules>,
    /// The session token that loads must satisfy.
    token: Bytes,
    /// The [`lag_bound`] of the loads, which may run on another thread. Defaults to the current task's.
    pub max_lag: Option<Duration>,
    now: Millis,
    overlay: Overlay,
    keys: HashMap<Bytes, LoadedKey>,
    loaded_bytes: usize,
    /// No transaction was published during the latest load.
    is_load_atomic: bool,
    compare: Vec<v1::TxnCompare>,
    compare_size: CommandSize,
    writes: Vec<SpeculativeWrite>,
    writes_size: CommandSize,
}

/// A position among the writes of a [`Speculation`].
#[derive(Debug, Clone, Copy)]
pub struct Savepoint {
    writes: usize,
    size: CommandSize,
}

struct LoadedKey {
    stored: LoadedEntry,
    /// `stored` reflects every change to the key up to this revision.
    read_at: Revision,
    /// The strongest dependency on `stored` that the commit already checks.
    compared: Dependency,
    /// The index of the first write. Later operations no longer depend on the stored entry.
    first_write: Option<usize>,
    /// The index of the first write that gave the key an absolute expiry.
    first_absolute_expiry: Option<usize>,
}

/// How much of a stored entry a result depends on.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Dependency {
    Nothing,
    Existence,
    Entry,
}

struct SpeculativeWrite {
    /// The operation as it ran, to rebuild the overlay after a rollback.
    record: peer::TxnOp,
    /// The operations that have the same effect at commit.
    repeat: Vec<TxnOp>,
}

/// An upper bound on the size of a part of the command.
#[derive(Debug, Clone, Copy, Default)]
struct CommandSize {
    items: usize,
    bytes: usize,
}

impl EntryLoader {
    /// Starts a speculation whose reads reflect the session `token`, which may be empty.
    pub fn speculate(self: &Arc<Self>, token: Bytes) -> Speculation {
        let first = self.router.first();
        let now = first.map_or(0, |replica| replica.now());
        Speculation {
            loader: Arc::downgrade(self),
            rules: self.rules.load_full(),
            token,
            max_lag: lag_bound::current(),
            now,
            overlay: Overlay::new(now),
            keys: HashMap::new(),
            loaded_bytes: 0,
            is_load_atomic: true,
            compare: Vec::new(),
            compare_size: CommandSize::default(),
            writes: Vec::new(),
            writes_size: CommandSize::default(),
        }
    }
}

impl Speculation {
    /// Reads the stored entries of the keys that are not loaded yet. Never calls an upstream.
    pub async fn load(&mut self, keys: &[Bytes], deadline: &Deadline) -> Result<(), Error> {
        let loader = self.loader.upgrade();
        let loader = loader.ok_or_else(|| Error::not_ready(None))?;
        let keys = self.missing_keys(&loader.router, keys)?;
        let Some(first) = keys.first() else {
            return Ok(());
        };
        let is_first = self.keys.is_empty();
        let load = LoadEntries {
            keys: keys.clone(),
            token: self.token.clone(),
            at_ms: (!is_first).then_some(self.now),
            value_bytes_max: LOADED_BYTES_MAX.saturating_sub(self.loaded_bytes) as u64,
        };
        let route = loader.router.route_of(first)?;
        let loaded =
            lag_bound::scope(self.max_lag, loader.load_entries(route, load, deadline)).await?;
        if is_first {
            self.now = loaded.at_ms;
            self.overlay = Overlay::new(self.now);
        }
        self.is_load_atomic = loaded.is_atomic;
        for (key, entry) in keys.into_iter().zip(loaded.entries) {
            self.insert(key, entry, loaded.revision)?;
        }
        Ok(())
    }

    /// Returns whether the latest load shows each transaction entirely or not at all.
    pub fn is_load_atomic(&self) -> bool {
        self.is_load_atomic
    }

    /// Returns the revision up to which a loaded key reflects every change.
    pub fn read_at(&self, key: &[u8]) -> Option<Revision> {
        Some(self.keys.get(key)?.read_at)
    }

    pub fn is_loaded(&self, key: &[u8]) -> bool {
        self.keys.contains_key(key)
    }

    /// Runs operations whose keys are loaded, and returns one result for each. An error leaves none of
    /// their writes behind. The `existed` of an unconditional Set is not confirmed at commit.
    pub fn run(&mut self, ops: Vec<TxnOp>) -> Result<Vec<TxnOpResult>, Error> {
        let mut records = Vec::with_capacity(ops.len());
        for op in &ops {
            records.push(resolve::operation(op.clone(), &self.rules, self.now)?);
            if !op.keys().all(|key| self.is_loaded(key)) {
                let message = "an operation ran before its key was loaded";
                return Err(Error::internal(message, "the key is missing"));
            }
        }
        let start = self.savepoint();
        let results: Result<Vec<_>, _> = ops
            .into_iter()
            .zip(records)
            .map(|(op, record)| self.run_one(op, record))
            .collect();
        if results.is_err() {
            self.roll_back(start);
        }
        results
    }

    /// Returns an upper bound on the size of the transaction so far.
    pub fn command_bytes(&self) -> usize {
        self.compare_size.bytes + self.writes_size.bytes
    }

    pub fn savepoint(&self) -> Savepoint {
        Savepoint {
            writes: self.writes.len(),
            size: self.writes_size,
        }
    }

    /// Undoes the writes after a savepoint. The reads stay, because the caller has acted on them.
    pub fn roll_back(&mut self, to: Savepoint) {
        self.writes.truncate(to.writes);
        self.writes_size = to.size;
        self.overlay = Overlay::new(self.now);
        for (key, loaded) in &mut self.keys {
            loaded.load_into(&mut self.overlay, key);
            loaded.first_write.take_if(|index| *index >= to.writes);
            loaded
                .first_absolute_expiry
                .take_if(|index| *index >= to.writes);
        }
        for write in &self.writes {
            self.overlay.run(&write.record);
        }
    }

    /// Returns the time at which the operations run. It is fixed from the first load on.
    pub fn now(&self) -> Millis {
        self.now
    }

    /// Returns the transaction that confirms the reads and repeats the writes, or `None` if there were
    /// neither. Its comparisons fail if a result may have been wrong.
    pub fn into_txn(self) -> Option<Txn> {
        let writes = self.writes.into_iter();
        let then: Vec<_> = writes.flat_map(|write| write.repeat).collect();
        (!self.compare.is_empty() || !then.is_empty()).then_some(Txn {
            compare: self.compare,
            then,
            ..Txn::default()
        })
    }

    /// Returns the Set that stores a loaded key's current value and times, if it has a value.
    pub(crate) fn current(&mut self, key: &Bytes) -> Result<Option<v1::SetRequest>, Error> {
        let get = peer::txn_op::Op::Get(peer::TxnGet {
            key: key.clone(),
            with_value: true,
            guards_next: false,
        });
        let result = self.overlay.run(&peer::TxnOp { op: Some(get) });
        if result.error() != TxnError::Unspecified {
            return Err(too_much_data());
        }
        let Some(entry) = result.entry else {
            return Ok(None);
        };
        let fresh_until = entry.fresh_until_ms;
        let (expires_at, ttl) = if fresh_until <= INSTANT_MAX {
            (timestamp(fresh_until), None)
        } else {
            (None, Some(duration(fresh_until.saturating_sub(self.now))))
        };
        Ok(Some(v1::SetRequest {
            key: key.clone(),
            value: result.value.unwrap_or_default(),
            ttl,
            expires_at,
            stale_while_revalidate: Some(duration(entry.stale_while_revalidate_ms)),
            stale_if_error: Some(duration(entry.stale_if_error_ms)),
            tags: entry.tags,
            content_type: entry.content_type,
            ..Default::default()
        }))
    }

    /// Validates the keys that are not loaded, and returns each once.
    fn missing_keys(&self, router: &Router, keys: &[Bytes]) -> Result<Vec<Bytes>, Error> {
        let mut missing = Vec::new();
        for key in keys.iter().filter(|key| !self.is_loaded(key)) {
            missing.push(Bytes::from(checked_key(key.clone())?));
        }
        missing.sort_unstable();
        missing.dedup();
        check_items(self.keys.len() + missing.len())?;
        let all = self.keys.keys().take(1).chain(keys);
        if !router.can_combine_keys(all) {
            return Err(cross_slot());
        }
        Ok(missing)
    }

    fn insert(&mut self, key: Bytes, stored: LoadedEntry, applied: Revision) -> Result<(), Error> {
        let bytes = self.loaded_bytes + key.len() + stored.value.len();
        if bytes > LOADED_BYTES_MAX {
            return Err(too_much_data());
        }
        self.loaded_bytes = bytes;
        let loaded = LoadedKey {
            read_at: applied.max(stored.record.as_ref().map_or(0, |record| record.changed)),
            stored,
            compared: Dependency::Nothing,
            first_write: None,
            first_absolute_expiry: None,
        };
        loaded.load_into(&mut self.overlay, &key);
        self.keys.insert(key, loaded);
        Ok(())
    }

    fn run_one(&mut self, op: TxnOp, record: peer::TxnOp) -> Result<TxnOpResult, Error> {
        for key in op.keys() {
            self.depend_on(key, Dependency::of(&op))?;
        }
        let result = self.overlay.run(&record);
        if result.error() == TxnError::TxnTooLarge {
            return Err(too_much_data());
        }
        if result.written {
            let repeat = self.repeat(op)?;
            self.push_write(SpeculativeWrite { record, repeat })?;
        }
        Ok(result)
    }

    /// Makes the commit conditional on a key's stored entry, unless a write has replaced that.
    fn depend_on(&mut self, key: &Bytes, needed: Dependency) -> Result<(), Error> {
        let is_unconfirmed =
            |loaded: &&mut LoadedKey| loaded.compared < needed && loaded.first_write.is_none();
        let Some(loaded) = self.keys.get_mut(key).filter(is_unconfirmed) else {
            return Ok(());
        };
        let (conditions, compared) = match &loaded.stored.record {
            Some(_) if needed == Dependency::Existence => (vec![Condition::Exists(true)], needed),
            Some(record) => {
                let version = Condition::VersionEquals(record.version);
                (
                    vec![version, Condition::UnchangedSince(loaded.read_at)],
                    needed,
                )
            }
            None => (vec![Condition::Exists(false)], Dependency::Entry),
        };
        let size = self
            .compare_size
            .plus(conditions.len(), conditions.len() * key.len());
        size.check_with(self.writes_size)?;
        self.compare_size = size;
        loaded.compared = compared;
        self.compare
            .extend(conditions.into_iter().map(|condition| v1::TxnCompare {
                key: key.clone(),
                condition: Some(condition),
            }));
        Ok(())
    }

    /// Returns the operations that repeat the write that `op` has just made.
    fn repeat(&mut self, op: TxnOp) -> Result<Vec<TxnOp>, Error> {
        let builds_on_value = match &op {
            TxnOp::Set { keep_ttl, .. } => *keep_ttl,
            TxnOp::Touch { .. } | TxnOp::Modify { .. } | TxnOp::Copy { .. } => true,
            _ => false,
        };
        let source = op.keys().next().and_then(|key| self.keys.get(key));
        let may_expire = source.is_some_and(|loaded| loaded.first_absolute_expiry.is_some());
        if !builds_on_value || !may_expire {
            return Ok(unconditional(op));
        }
        let keeps_source = matches!(&op, TxnOp::Copy { deletes_source, .. } if !deletes_source);
        let mut repeat = Vec::new();
        for key in op.keys().skip(usize::from(keeps_source)) {
            repeat.push(match self.current(key)? {
                Some(request) => plain_set(request, false),
                None => TxnOp::Delete(key.clone()),
            });
        }
        Ok(repeat)
    }

    fn push_write(&mut self, write: SpeculativeWrite) -> Result<(), Error> {
        let bytes = write.repeat.iter().map(TxnOp::bytes).sum();
        let size = self.writes_size.plus(write.repeat.len(), bytes);
        size.check_with(self.compare_size)?;
        let index = self.writes.len();
        for op in &write.repeat {
            for key in op.keys() {
                let Some(loaded) = self.keys.get_mut(key) else {
                    continue;
                };
                loaded.first_write.get_or_insert(index);
                if sets_absolute_expiry(op) {
                    loaded.first_absolute_expiry.get_or_insert(index);
                }
            }
        }
        self.writes_size = size;
        self.writes.push(write);
        Ok(())
    }
}

impl LoadedKey {
    fn load_into(&self, overlay: &mut Overlay, key: &Bytes) {
        let LoadedEntry { record, value } = self.stored.clone();
        let stored = record.map(|record| (record, value));
        overlay.load(key.clone(), stored);
    }
}

impl Dependency {
    fn of(op: &TxnOp) -> Self {
        match op {
            TxnOp::Delete(_) => Self::Existence,
            _ if is_blind_write(op) => Self::Nothing,
            _ => Self::Entry,
        }
    }
}

impl CommandSize {
    fn plus(self, items: usize, bytes: usize) -> Self {
        Self {
            items: self.items + items,
            bytes: self.bytes + bytes + items * ITEM_OVERHEAD_BYTES,
        }
    }

    /// Checks the limits of a command that consists of this part and `other`.
    fn check_with(self, other: Self) -> Result<(), Error> {
        check_items(self.items + other.items)?;
        resolve::check_bytes(self.bytes + other.bytes)
    }
}

/// Returns whether an operation's effect is independent of the stored entry.
fn is_blind_write(op: &TxnOp) -> bool {
    matches!(op, TxnOp::Set { request, if_present: false, keep_ttl: false }
        if !request.if_absent && request.if_version.is_none())
}

fn sets_absolute_expiry(op: &TxnOp) -> bool {
    match op {
        TxnOp::Set { request, .. } => request.expires_at.is_some(),
        TxnOp::Touch { request, .. } => request.expires_at.is_some(),
        _ => false,
    }
}

/// Removes the conditions of an operation that met them. Those on expiry times could fail at commit.
fn unconditional(op: TxnOp) -> Vec<TxnOp> {
    let op = match op {
        TxnOp::Set {
            request, keep_ttl, ..
        } => plain_set(*request, keep_ttl),
        TxnOp::SetAll(sets) => return sets.into_iter().map(|set| plain_set(set, false)).collect(),
        TxnOp::Touch { mut request, .. } => {
            request.if_version = None;
            TxnOp::Touch {
                request,
                when: ExpiryCondition::default(),
            }
        }
        TxnOp::Copy {
            from,
            to,
            deletes_source,
            ..
        } => TxnOp::Copy {
            from,
            to,
            if_absent: false,
            deletes_source,
        },
        op => op,
    };
    vec![op]
}

fn plain_set(request: v1::SetRequest, keep_ttl: bool) -> TxnOp {
    TxnOp::Set {
        request: Box::new(v1::SetRequest {
            if_absent: false,
            if_version: None,
            ..request
        }),
        if_present: false,
        keep_ttl,
    }
}

/// Reports too many items as a limit, because no single operation is at fault.
fn check_items(items: usize) -> Result<(), Error> {
    let checked = resolve::check_items(items, REDIS_TXN_ITEMS_MAX);
    checked.map_err(|error| Error::new(reason::TOO_LARGE, error.to_string()))
}
