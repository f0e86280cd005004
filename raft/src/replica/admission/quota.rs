//! Admits values at the disk quota and at the quotas of key classes, on the leader.
//!
//! A write that finds a quota full waits while eviction or compaction may make room. After that, a
//! new key is refused unless eviction is in progress but slow. Such keys and replacements are
//! accepted up to a margin above the quota. Commands that store no value, such as deletes and
//! revalidations without a large patch, are always accepted. A transaction is refused if any value of
//! either branch is. A rename counts as a replacement, unless it moves the value into another class.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use arc_swap::{ArcSwapOption, Guard};
use bytes::Bytes;
use holdfast_proto::{
    Key,
    peer::{
        Command, CompleteLease, HashAction, TxnOp, command::Op, commit_fetch, txn_modify::Change,
        txn_op,
    },
};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::disk::{REPLACE_PERCENT, VoterDisks};
use crate::{
    error::WriteError,
    replica::{Throttles, Wiring, leader::Leadership},
    runtime::{clock::Clock, task::blocking_io},
    state::{
        State,
        usage::{ClassQuota, Quotas, RowKind},
    },
};

/// How long a full disk gets to reclaim space before writes stop waiting for it.
const RECLAIM_TIME: Duration = Duration::from_secs(3);
/// How long an eviction counts as in progress. Its commit and the compaction may be slow.
const EVICTION_COUNTS_FOR: Duration = Duration::from_secs(10);
/// How long a write waits for eviction in its class.
const CLASS_WAIT: Duration = Duration::from_secs(2);
/// New leases are refused at this multiple of their allowance. They cannot be retired early.
const LEASE_ALLOWANCES: u64 = 4;
/// Each kind of row may take this fraction of the disk limit, and of the smallest voter's capacity.
const LIMIT_SHARE: u64 = 32;
const CAPACITY_SHARE: u64 = 16;
const ALLOWANCE_BYTES_MIN: u64 = 64 << 10;
pub(super) const POLL_EVERY: Duration = Duration::from_millis(5);

/// In monotonic time.
#[derive(Default)]
struct DiskRelief {
    full_since: Option<Duration>,
    evicting_until: Duration,
    /// The number of entries that this replica had evicted when it last looked.
    evicted_entries: u64,
}

/// A value that a command may store.
struct NewValue<'c> {
    key: &'c Bytes,
    size: usize,
    /// The key that loses the value, in a rename.
    moved_from: Option<&'c Bytes>,
}

impl<'c> NewValue<'c> {
    fn new(key: &'c Bytes, size: usize) -> Self {
        Self {
            key,
            size,
            moved_from: None,
        }
    }
}

impl DiskRelief {
    fn is_evicting(&self, now: Duration) -> bool {
        now < self.evicting_until
    }

    /// Takes the number of evictions that have been applied, and returns whether it has grown.
    fn observe(&mut self, is_full: bool, evicted_entries: u64, now: Duration) -> bool {
        self.full_since = is_full.then(|| self.full_since.unwrap_or(now));
        let has_evicted =
            std::mem::replace(&mut self.evicted_entries, evicted_entries) < evicted_entries;
        if has_evicted {
            self.evicting_until = now + EVICTION_COUNTS_FOR;
        }
        has_evicted
    }

    fn expects_space(&self, now: Duration) -> bool {
        self.full_since
            .is_some_and(|since| now < since + RECLAIM_TIME || self.is_evicting(now))
    }
}

/// The quotas of one replica, and its progress in making room.
pub(crate) struct QuotaGate {
    clock: Clock,
    state: Arc<State>,
    leadership: Arc<Leadership>,
    throttles: Arc<Throttles>,
    pub(crate) disks: VoterDisks,
    classes: ArcSwapOption<Quotas>,
    count_due: Notify,
    relief: Mutex<DiskRelief>,
    /// The leader's latest decision on full disks, made here or received in a heartbeat.
    refuses_values: Arc<AtomicBool>,
}

impl QuotaGate {
    pub(crate) fn new(wiring: &Wiring) -> Self {
        Self {
            clock: wiring.parts.clock.clone(),
            state: wiring.state.clone(),
            leadership: wiring.leadership.clone(),
            throttles: wiring.parts.throttles.clone(),
            disks: VoterDisks::new(wiring),
            classes: ArcSwapOption::empty(),
            count_due: Notify::new(),
            relief: Mutex::default(),
            refuses_values: wiring.network.refuses_values.clone(),
        }
    }

    pub(crate) fn classes(&self) -> Guard<Option<Arc<Quotas>>> {
        self.classes.load()
    }

    pub(crate) fn set_classes(&self, quotas: Option<Arc<Quotas>>) {
        self.classes.store(quotas);
        self.count_due.notify_one();
    }

    /// Wakes `count_usage` unless the entries are counted. A snapshot replaces the counted state.
    pub(crate) fn wake_if_due(&self) {
        if !self.state.is_counted(self.classes.load().as_ref()) {
            self.count_due.notify_one();
        }
    }

    /// Counts the entries after a start, a snapshot or a change of quotas.
    pub(crate) async fn count_usage(self: Arc<Self>) {
        loop {
            let (state, quotas) = (self.state.clone(), self.classes.load_full());
            if !state.is_counted(quotas.as_ref())
                && let Err(error) = blocking_io(move || state.count_usage(quotas)).await
            {
                tracing::warn!(%error, shard = self.state.shard(), "cannot count the stored entries; eviction waits for that");
            }
            self.count_due.notified().await;
        }
    }

    /// Derives the shard's allowance from the node's disk limit.
    pub(crate) fn update_allowance(&self, limit_bytes: u64, shards: u64) {
        let capacity = self.disks.capacity().unwrap_or(u64::MAX);
        let bytes = (limit_bytes / LIMIT_SHARE).min(capacity / CAPACITY_SHARE) / shards.max(1);
        self.state.set_allowance(bytes.max(ALLOWANCE_BYTES_MIN));
    }

    pub(crate) fn refuses_values(&self) -> bool {
        self.refuses_values.load(Ordering::Relaxed)
    }

    /// Recomputes `refuses_values`, unless another node leads.
    pub(crate) fn update_disk_decision(&self) {
        let expects_space = self.expects_disk_space();
        if self.leadership.leader().is_none_or(|leader| leader.is_self) {
            let refuses = !expects_space && self.disks.are_full();
            self.refuses_values.store(refuses, Ordering::Relaxed);
        }
    }

    /// Returns the error for each command that a quota refuses, or nothing if all are admitted. Waits
    /// for room for at most `timeout`.
    pub(super) async fn check(
        &self,
        commands: &[Command],
        timeout: Duration,
    ) -> Vec<Option<WriteError>> {
        let quotas = self.classes.load_full();
        let mut values = Vec::new();
        for (index, command) in commands.iter().enumerate() {
            each_value(command, |value| values.push((index, value)));
        }
        let classes: Vec<Option<&ClassQuota>> = values
            .iter()
            .map(|(_, value)| Some(quotas.as_ref()?.class_of(value.key)?.1))
            .collect();
        let (was_disk_full, full_classes) = self
            .wait_for_room(quotas.as_deref(), &classes, timeout)
            .await;

        let is_disk_full = was_disk_full && self.disks.are_full();
        let (has_margin, now) = (self.disks.accept_replacements(), self.clock.monotonic());
        let is_evicting = self.relief.lock().is_evicting(now);
        let overloaded = |command: &Command| {
            self.refuses_lease(command)
                .then_some(WriteError::Overloaded)
        };
        let mut refusals: Vec<Option<WriteError>> = commands.iter().map(overloaded).collect();
        for ((index, value), class) in values.into_iter().zip(full_classes) {
            let class = class.filter(|class| class.is_at(100));
            if refusals[index].is_some() || !is_disk_full && class.is_none() {
                continue;
            }
            let old = self.stored_size(value.key).await;
            let source = value.moved_from.zip(quotas.as_deref());
            let source_class = source.and_then(|(from, quotas)| quotas.class_of(from));
            let fits = |class: &ClassQuota| {
                let is_replacement = old.is_some()
                    || source_class.is_some_and(|(_, source)| std::ptr::eq(source, class));
                old.is_some_and(|old| value.size as u64 <= old)
                    || (is_replacement || class.is_evicting(now)) && !class.is_at(REPLACE_PERCENT)
            };
            let is_replacement = old.is_some() || value.moved_from.is_some();
            let fits_disk = (is_replacement || is_evicting) && has_margin;
            refusals[index] = if is_disk_full && !fits_disk {
                Some(WriteError::DiskFull)
            } else if let Some(class) = class.filter(|&class| !fits(class)) {
                class.note_refusal();
                Some(WriteError::quota_exceeded())
            } else {
                None
            };
        }
        refusals
    }

    /// Waits while eviction or compaction may make room. Returns whether the disks, and which of
    /// `classes`, were still full when the wait ended. Only those refuse: another write may fill a quota
    /// just after that, which is no sign that eviction has failed.
    async fn wait_for_room<'q>(
        &self,
        quotas: Option<&Quotas>,
        classes: &[Option<&'q ClassQuota>],
        timeout: Duration,
    ) -> (bool, Vec<Option<&'q ClassQuota>>) {
        let began = self.clock.monotonic();
        loop {
            let was_disk_full = self.disks.are_full();
            let full_classes: Vec<_> = classes
                .iter()
                .map(|class| class.filter(|class| class.is_at(100)))
                .collect();
            let now = self.clock.monotonic();
            let waited = now.saturating_sub(began);
            let mut waits_for_class = false;
            for class in full_classes.iter().flatten() {
                if waited >= CLASS_WAIT && !class.is_evicting(now) {
                    class.set_stuck();
                }
                waits_for_class |= class.is_evicting(now) || !class.is_stuck();
            }
            let expects_room = || waits_for_class || self.expects_disk_space();
            if waited >= timeout || !self.is_leader() || !expects_room() {
                return (was_disk_full, full_classes);
            }
            if let Some(quotas) = quotas.filter(|_| waits_for_class) {
                quotas.signal_pressure();
            }
            tokio::time::sleep(POLL_EVERY).await;
        }
    }

    /// Returns whether this node may judge a write. Any other may see no eviction, or have an old state.
    pub(super) fn is_leader(&self) -> bool {
        self.leadership
            .leader()
            .is_some_and(|leader| leader.is_self)
    }

    /// Returns whether a command stores a value while some quota is full, or takes a lease too many.
    pub(super) fn is_reached(&self, commands: &[Command]) -> bool {
        let quotas = self.classes.load();
        commands.iter().any(stores_value)
            && (quotas.as_deref().is_some_and(Quotas::has_full_class) || self.disks.are_full())
            || commands.iter().any(|command| self.refuses_lease(command))
    }

    /// Returns whether the command would add a lease to far too many.
    fn refuses_lease(&self, command: &Command) -> bool {
        let Some(Op::AcquireLease(acquire)) = &command.op else {
            return false;
        };
        let limit = self.state.allowance().saturating_mul(LEASE_ALLOWANCES);
        self.state.bytes_of(RowKind::Lease) > limit
            && Key::new(acquire.key.clone()).is_ok_and(|key| self.state.lease(&key, None).is_none())
    }

    /// Returns true if the disks are full, but compaction or eviction is likely to change that soon.
    /// Also tracks how long they have been full and when entries were evicted, so call it regularly.
    /// A follower does too, and therefore knows of its predecessor's eviction when it is elected.
    fn expects_disk_space(&self) -> bool {
        let (is_full, now) = (self.disks.are_full(), self.clock.monotonic());
        let mut disk = self.relief.lock();
        if disk.observe(is_full, self.state.evicted_entries(), now)
            && let Some(quotas) = &*self.classes.load()
        {
            quotas.observe_evictions(now + EVICTION_COUNTS_FOR);
        }
        disk.expects_space(now)
    }

    /// Records that these keys are being evicted, which makes room on disk and in their classes.
    pub(crate) fn record_eviction<'k>(&self, keys: impl Iterator<Item = &'k Key>) {
        let until = self.clock.monotonic() + EVICTION_COUNTS_FOR;
        self.relief.lock().evicting_until = until;
        if let Some(quotas) = &*self.classes.load() {
            for (_, class) in keys.filter_map(|key| quotas.class_of(key)) {
                class.set_evicting_until(until);
            }
        }
    }

    async fn stored_size(&self, key: &Bytes) -> Option<u64> {
        let key = Key::new(key.clone()).ok()?;
        let view = self.throttles.peek(&self.state, &key).await;
        Some(view.ok()??.size_bytes())
    }
}

fn stores_value(command: &Command) -> bool {
    let mut stores = false;
    each_value(command, |_| stores = true);
    stores
}

/// Visits each value that the command may store.
fn each_value<'c>(command: &'c Command, mut each: impl FnMut(NewValue<'c>)) {
    match &command.op {
        Some(Op::Set(set)) => each(NewValue::new(&set.key, set.value.len())),
        Some(Op::CompleteLease(lease)) if !is_removal(lease) => {
            each(NewValue::new(&lease.key, lease.value.len()));
        }
        Some(Op::CommitFetch(commit)) => match &commit.result {
            Some(commit_fetch::Result::Fetched(fetched)) => {
                each(NewValue::new(&commit.key, fetched.value.len()));
            }
            Some(commit_fetch::Result::Revalidated(revalidated)) => {
                if let Some(patch) = revalidated.patch.as_deref()
                    && !patch.fits_record()
                {
                    let kept = patch.prefix_bytes.saturating_add(patch.suffix_bytes) as usize;
                    let size = kept.saturating_add(patch.middle.len());
                    each(NewValue::new(&commit.key, size));
                }
            }
            Some(commit_fetch::Result::NotFound(_)) => each(NewValue::new(&commit.key, 0)),
            _ => {}
        },
        Some(Op::Txn(txn)) => {
            for op in txn.then.iter().chain(&txn.otherwise) {
                each_txn_value(op, &mut each);
            }
        }
        _ => {}
    }
}

/// Returns whether a holder only removes the key's old value, which a full disk must not prevent.
fn is_removal(lease: &CompleteLease) -> bool {
    /// Clients date a removal at most this long after the epoch.
    const EXPIRES_AT_MS_MAX: u64 = 1_000;
    let lifetime = lease.lifetime.unwrap_or_default();
    lease.value.is_empty()
        && lease
            .expires_at_ms
            .is_some_and(|at| at <= EXPIRES_AT_MS_MAX)
        && lifetime.stale_while_revalidate_ms == 0
        && lifetime.stale_if_error_ms == 0
}

/// Like `each_value`. A size that only apply knows counts as growth, except that of a counter.
/// Deleting fields of a hash stores no new value.
fn each_txn_value<'c>(op: &'c TxnOp, each: &mut impl FnMut(NewValue<'c>)) {
    let sets = match &op.op {
        Some(txn_op::Op::Set(op)) => op.set.as_slice(),
        Some(txn_op::Op::SetAll(all)) => all.sets.as_slice(),
        Some(txn_op::Op::Modify(modify)) => {
            let size = match &modify.change {
                Some(Change::EditHash(edit)) if edit.action() == HashAction::Delete => return,
                Some(Change::Add(_)) => 0,
                _ => usize::MAX,
            };
            each(NewValue::new(&modify.key, size));
            return;
        }
        Some(txn_op::Op::Copy(copy)) => {
            each(NewValue {
                key: &copy.to,
                size: usize::MAX,
                moved_from: copy.deletes_source.then_some(&copy.from),
            });
            return;
        }
        _ => return,
    };
    for set in sets {
        each(NewValue::new(&set.key, set.value.len()));
    }
}

#[cfg(test)]
mod tests {
    use holdfast_proto::peer::{CommitFetch, Revalidated, ValuePatch};

    use super::*;

    #[test]
    fn only_a_large_patch_stores_a_value() {
        for (middle_bytes, expected) in [(100, None), (20_000, Some(20_003))] {
            let patch = ValuePatch {
                prefix_bytes: 1,
                suffix_bytes: 2,
                middle: vec![7_u8; middle_bytes].into(),
            };
            let revalidated = Revalidated {
                patch: Some(Box::new(patch)),
                ..Revalidated::default()
            };
            let commit = CommitFetch {
                result: Some(commit_fetch::Result::Revalidated(revalidated)),
                ..CommitFetch::default()
            };
            let command = Command {
                op: Some(Op::CommitFetch(commit)),
                ..Command::default()
            };
            let mut size = None;
            each_value(&command, |value| size = Some(value.size));
            assert_eq!(size, expected);
        }
    }

    #[test]
    fn applied_evictions_count_as_progress_without_leading() {
        let (mut disk, at) = (DiskRelief::default(), Duration::from_secs);
        disk.observe(true, 0, at(0));
        assert!(disk.expects_space(at(1)) && !disk.expects_space(at(5)));
        assert!(disk.observe(true, 7, at(5)));
        assert!(!disk.observe(true, 7, at(6)));
        assert!(disk.expects_space(at(6)));
        assert!(!disk.expects_space(at(5) + EVICTION_COUNTS_FOR));
    }
}
