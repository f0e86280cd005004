//! Admits values at the disk quota and at the quotas of key classes, on the leader.
//!
//! A write that finds a quota full waits while eviction or compaction may make room. After that, a
//! new key is refused unless eviction is in progress but slow. Such keys and replacements are
//! accepted up to a margin above the quota. Commands that store no value, such as deletes and
//! revalidations, are always accepted. A transaction is refused if any value of either branch is. A
//! rename counts as a replacement, unless it moves the value into another class.

use std::time::Duration;

use arc_swap::ArcSwapOption;
use bytes::Bytes;
use holdfast_proto::{
    Key,
    peer::{Command, HashAction, TxnOp, command::Op, commit_fetch, txn_modify::Change, txn_op},
};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::replica::Replica;
use crate::{
    error::WriteError,
    state::usage::{ClassQuota, Quotas, RowKind},
};

/// Replacements are accepted up to this share of a quota.
pub(crate) const REPLACE_PERCENT: u64 = 120;
/// How long a full disk gets to reclaim space before writes stop waiting for it.
const RECLAIM_TIME: Duration = Duration::from_secs(3);
/// How long an eviction counts as in progress. Its commit and the compaction may be slow.
const EVICTION_COUNTS_FOR: Duration = Duration::from_secs(10);
/// How long a write waits for eviction in its class.
const CLASS_WAIT: Duration = Duration::from_secs(2);
/// New leases are refused at this multiple of their allowance. They cannot be retired early.
const LEASE_ALLOWANCES: u64 = 4;
const POLL_EVERY: Duration = Duration::from_millis(5);

/// The quotas of one replica, and its progress in making room.
#[derive(Default)]
pub(crate) struct QuotaState {
    pub(crate) classes: ArcSwapOption<Quotas>,
    pub(crate) classes_changed: Notify,
    disk: Mutex<DiskRelief>,
}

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

impl Replica {
    /// Returns true if this node has refused a write at the quota of a class of [`Quotas`], and the
    /// class has been full since. All of a node's replicas give the same answer.
    pub fn quota_refuses(&self, class: usize) -> bool {
        let quotas = self.quota.classes.load();
        quotas.as_deref().is_some_and(|it| it.refuses(class))
    }

    /// Returns the error for each command that a quota refuses, or nothing if all are admitted. Waits
    /// for room for at most `patience`.
    pub(crate) async fn check_quotas(
        &self,
        commands: &[Command],
        patience: Duration,
    ) -> Vec<Option<WriteError>> {
        let quotas = self.quota.classes.load_full();
        let mut values = Vec::new();
        for (index, command) in commands.iter().enumerate() {
            each_value(command, |value| values.push((index, value)));
        }
        let classes: Vec<Option<&ClassQuota>> = values
            .iter()
            .map(|(_, value)| Some(quotas.as_ref()?.class_of(value.key)?.1))
            .collect();
        let began = self.clock.monotonic();
        // Only a quota that was still full when the wait ended refuses. Another write may fill one
        // just after that, which is no sign that eviction has failed.
        let (was_disk_full, full_classes) = loop {
            let was_disk_full = self.disk_full();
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
            if waited >= patience || !waits_for_class && !self.expects_disk_space() {
                break (was_disk_full, full_classes);
            }
            if let Some(quotas) = quotas.as_ref().filter(|_| waits_for_class) {
                quotas.signal_pressure();
            }
            tokio::time::sleep(POLL_EVERY).await;
        };

        let is_disk_full = was_disk_full && self.disk_full();
        let (takes_replacements, now) = (self.takes_replacements(), self.clock.monotonic());
        let is_evicting = self.quota.disk.lock().is_evicting(now);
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
            let fits_disk = (is_replacement || is_evicting) && takes_replacements;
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

    /// Returns whether a command stores a value while some quota is full, or takes a lease too many.
    pub(crate) fn is_at_a_quota(&self, commands: &[Command]) -> bool {
        let quotas = self.quota.classes.load();
        commands.iter().any(stores_value)
            && (quotas.as_deref().is_some_and(Quotas::has_full_class) || self.disk_full())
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
    pub(crate) fn expects_disk_space(&self) -> bool {
        let (is_full, now) = (self.disk_full(), self.clock.monotonic());
        let mut disk = self.quota.disk.lock();
        if disk.observe(is_full, self.state.evicted_entries(), now)
            && let Some(quotas) = &*self.quota.classes.load()
        {
            quotas.observe_evictions(now + EVICTION_COUNTS_FOR);
        }
        disk.expects_space(now)
    }

    /// Records that these keys are being evicted, which makes room on disk and in their classes.
    pub(crate) fn note_eviction<'k>(&self, keys: impl Iterator<Item = &'k Key>) {
        let until = self.clock.monotonic() + EVICTION_COUNTS_FOR;
        self.quota.disk.lock().evicting_until = until;
        if let Some(quotas) = &*self.quota.classes.load() {
            for (_, class) in keys.filter_map(|key| quotas.class_of(key)) {
                class.set_evicting_until(until);
            }
        }
    }

    async fn stored_size(&self, key: &Bytes) -> Option<u64> {
        let key = Key::new(key.clone()).ok()?;
        Some(self.peek(&key).await.ok()??.size_bytes())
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
        Some(Op::CompleteLease(lease)) => each(NewValue::new(&lease.key, lease.value.len())),
        Some(Op::CommitFetch(commit)) => match &commit.result {
            Some(commit_fetch::Result::Fetched(fetched)) => {
                each(NewValue::new(&commit.key, fetched.value.len()));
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
    use super::*;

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
