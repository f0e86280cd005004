//! Estimates how much of a state's files is garbage, and decides when removing it is worth the
//! writes. The fuller the disk, the smaller the share of garbage that is; without any, nothing is
//! compacted.
//!
//! The engine cannot tell which records are obsolete until a merge has found them. The state
//! machine counts the logical bytes that it stores and removes, which gives bounds:
//!
//! ```text
//! files / (stored + removed since the last merge)  ≤  disk bytes per logical byte  ≤  (files + unflushed) / stored
//! ```
//! The estimate moves only when it falls outside them, so flushes and compactions do not shake it.

use std::time::Duration;

const MIB: u64 = 1 << 20;
/// Tables up to this size are merged after a start without any sign of garbage.
const CHEAP_MERGE_BYTES: u64 = 64 * MIB;
/// Each flush adds a blob file. Beyond this many, small ones are combined.
const BLOB_FILES_MAX: u64 = 20_000;
const SMALL_BLOB_FILE_BYTES: u64 = 8 * MIB;
/// The pause between steps while the disk has room.
const RELAXED_PAUSE: Duration = Duration::from_secs(2);
/// A pass over all blob files takes fewer steps than this. If as many free nothing, compactions are
/// failing.
const FRUITLESS_STEPS_MAX: u32 = 12;
const FRUITLESS_PAUSE: Duration = Duration::from_secs(60);

/// The disk space that a state's records take.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Footprint {
    /// Changes when a snapshot replaces the state.
    pub(super) generation: u64,
    pub(super) table_bytes: u64,
    /// The part of `table_bytes` that deletions appear to have made obsolete.
    pub(super) deleted_row_bytes: u64,
    pub(super) blob_files: u64,
    /// Excludes `blob_garbage_bytes`.
    pub(super) blob_bytes: u64,
    /// The obsolete blobs that merges have found.
    pub(super) blob_garbage_bytes: u64,
}

/// A unit of work that returns disk space.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReclaimStep {
    /// Merges deletions and overwrites with the records that they replace.
    Merge,
    /// Copies the live values out of the oldest blob files.
    CollectBlobs,
}

/// One observation of a state.
#[derive(Debug, Clone, Copy, Default)]
pub struct StateSample {
    pub footprint: Footprint,
    /// The logical size of the entries and the other rows.
    pub stored_bytes: u64,
    /// The logical bytes that were overwritten or removed so far.
    pub removed_bytes: u64,
}

/// The disk as one state sees it.
#[derive(Debug, Clone, Copy)]
pub struct DiskShare {
    /// The node's limit, divided by its shard count.
    pub(crate) limit_bytes: u64,
    /// Less garbage than this is never worth a step.
    pub(crate) garbage_bytes_min: u64,
    /// The node's use of its limit.
    pub(crate) used_permille: u32,
}

/// The estimates for one state.
#[derive(Debug)]
pub struct GarbageLedger {
    sample: StateSample,
    /// The sample before the last merge, or else the first one.
    merged: StateSample,
    /// Whether the files may hold garbage from before the first sample.
    is_inherited: bool,
    /// Disk bytes per logical byte.
    ratio: f64,
    /// The monotonic time at which the last step ended.
    stepped_at: Duration,
    /// The steps since the files last shrank or entries were removed.
    fruitless_steps: u32,
}

impl Footprint {
    /// Returns the bytes that are not known to be garbage.
    fn net_bytes(&self) -> u64 {
        self.table_bytes + self.blob_bytes
    }

    fn total_bytes(&self) -> u64 {
        self.net_bytes() + self.blob_garbage_bytes
    }
}

impl DiskShare {
    pub fn new(limit_bytes: u64, used_permille: u32, shards: u64) -> Self {
        let shards = shards.max(1);
        Self {
            limit_bytes: limit_bytes / shards,
            garbage_bytes_min: (limit_bytes / 256).clamp(MIB / 16, 16 * MIB) / shards,
            used_permille,
        }
    }

    /// Returns the bytes of assumed incompressible data that steady the ratio of a small state.
    pub fn prior_bytes(&self) -> f64 {
        (self.limit_bytes / 128).clamp(1, 16 * MIB) as f64
    }

    fn is_relaxed(&self) -> bool {
        self.used_permille < 850
    }

    /// Returns the garbage that justifies rewriting a state of `total_bytes`.
    fn tolerated_bytes(&self, total_bytes: u64) -> u64 {
        let divisor = match self.used_permille {
            _ if self.is_relaxed() => 3,
            ..970 => 10,
            _ => 64,
        };
        (total_bytes / divisor).max(self.garbage_bytes_min)
    }
}

impl GarbageLedger {
    pub fn new(sample: StateSample, disk: DiskShare) -> Self {
        let mut ledger = Self {
            sample,
            merged: sample,
            is_inherited: sample.footprint.net_bytes() > disk.garbage_bytes_min,
            ratio: 1.0,
            stepped_at: Duration::ZERO,
            fruitless_steps: 0,
        };
        ledger.bound_ratio(disk);
        ledger
    }

    pub fn sample(&self) -> StateSample {
        self.sample
    }

    pub fn observe(&mut self, sample: StateSample, disk: DiskShare) {
        let before = self.sample;
        if sample.footprint.generation != before.footprint.generation
            || sample.removed_bytes < before.removed_bytes
        {
            *self = Self::new(sample, disk);
            return;
        }
        let shrunk = before.footprint.total_bytes() - before.footprint.total_bytes() / 128;
        if sample.removed_bytes > before.removed_bytes || sample.footprint.total_bytes() < shrunk {
            self.fruitless_steps = 0;
        }
        self.sample = sample;
        self.bound_ratio(disk);
    }

    /// Estimates what the entries would take on disk without any garbage. Errs low while inherited
    /// garbage is unmeasured, so that a restart evicts nothing.
    pub fn live_bytes(&self) -> f64 {
        let discount = if self.is_inherited { 0.7 } else { 1.0 };
        self.sample.stored_bytes as f64 * self.ratio * discount
    }

    /// Returns the step that is due, if any, and the garbage that it addresses.
    pub fn due(&self, disk: DiskShare, now: Duration) -> Option<(ReclaimStep, u64)> {
        let pause = if self.fruitless_steps >= FRUITLESS_STEPS_MAX {
            FRUITLESS_PAUSE
        } else if disk.is_relaxed() {
            RELAXED_PAUSE
        } else {
            Duration::ZERO
        };
        if now < self.stepped_at + pause {
            return None;
        }
        let files = self.sample.footprint;
        let is_cheap = files.table_bytes <= files.blob_bytes.max(CHEAP_MERGE_BYTES);
        let is_near_capacity = files.net_bytes() > disk.limit_bytes / 2 || !disk.is_relaxed();
        if self.is_inherited && (is_cheap || is_near_capacity) {
            return Some((ReclaimStep::Merge, files.net_bytes()));
        }
        let (unmerged, in_blobs) = (self.unmerged_bytes(), files.blob_garbage_bytes);
        let garbage = unmerged + in_blobs;
        if garbage > disk.tolerated_bytes(files.total_bytes()) {
            // Merging comes first unless little is unmerged: it may free whole files.
            let step = if unmerged >= in_blobs / 2 {
                ReclaimStep::Merge
            } else {
                ReclaimStep::CollectBlobs
            };
            return Some((step, garbage));
        }
        let is_fragmented = files.blob_files > BLOB_FILES_MAX
            && files.blob_bytes / files.blob_files < SMALL_BLOB_FILE_BYTES;
        is_fragmented.then_some((ReclaimStep::CollectBlobs, 0))
    }

    /// Records a step that began after the latest sample and has ended.
    pub fn stepped(&mut self, step: ReclaimStep, succeeded: bool, now: Duration) {
        self.stepped_at = now;
        self.fruitless_steps = if succeeded {
            self.fruitless_steps.saturating_add(1)
        } else {
            FRUITLESS_STEPS_MAX
        };
        if succeeded && step == ReclaimStep::Merge {
            self.merged = self.sample;
            self.is_inherited = false;
        }
    }

    fn removed_since_merge(&self) -> u64 {
        self.sample.removed_bytes - self.merged.removed_bytes
    }

    /// Estimates the garbage that a merge would find.
    fn unmerged_bytes(&self) -> u64 {
        let (files, removed) = (self.sample.footprint, self.removed_since_merge());
        let share = removed as f64 / (self.sample.stored_bytes + removed).max(1) as f64;
        ((files.net_bytes() as f64 * share) as u64).max(files.deleted_row_bytes)
    }

    fn bound_ratio(&mut self, disk: DiskShare) {
        let (stored, prior) = (self.sample.stored_bytes, disk.prior_bytes());
        let files = self.sample.footprint.net_bytes();
        let written = stored + self.removed_since_merge();
        // A merge flushes, and so does each purge of the log. Replay leaves the first sample
        // unflushed, which the lower bound corrects later.
        let added = written.saturating_sub(self.merged.stored_bytes);
        let unflushed = added.min(disk.limit_bytes / 16);
        let ratio =
            |physical: u64, logical: u64| (physical as f64 + prior) / (logical as f64 + prior);
        if !self.is_inherited {
            self.ratio = self.ratio.max(ratio(files, written));
        }
        self.ratio = self.ratio.min(ratio(files + unflushed, stored));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LATER: Duration = Duration::from_secs(10);

    /// A disk of 1,000 MiB.
    fn disk(used_permille: u32) -> DiskShare {
        DiskShare::new(1000 * MIB, used_permille, 1)
    }

    fn sample(table_mib: u64, stored_mib: u64, removed_mib: u64) -> StateSample {
        StateSample {
            footprint: Footprint {
                table_bytes: table_mib * MIB,
                ..Footprint::default()
            },
            stored_bytes: stored_mib * MIB,
            removed_bytes: removed_mib * MIB,
        }
    }

    fn grown_to(sample: StateSample) -> GarbageLedger {
        let mut ledger = GarbageLedger::new(StateSample::default(), disk(0));
        ledger.observe(sample, disk(0));
        ledger
    }

    fn step(ledger: &GarbageLedger, used_permille: u32) -> Option<ReclaimStep> {
        let due = ledger.due(disk(used_permille), LATER);
        due.map(|(step, _)| step)
    }

    fn live_mib(ledger: &GarbageLedger) -> u64 {
        ledger.live_bytes() as u64 / MIB
    }

    #[test]
    fn full_disk_without_garbage_is_left_alone() {
        assert_eq!(step(&grown_to(sample(1000, 1000, 0)), 1000), None);
    }

    #[test]
    fn fuller_disk_tolerates_less_garbage() {
        let merges = |removed: u64| {
            let ledger = grown_to(sample(600, 600 - removed, removed));
            [600, 900, 1000].map(|used| step(&ledger, used).is_some())
        };
        assert_eq!(merges(30), [false, false, true]);
        assert_eq!(merges(100), [false, true, true]);
        assert_eq!(merges(300), [true, true, true]);
    }

    #[test]
    fn garbage_is_not_live() {
        let mut ledger = grown_to(sample(600, 600, 0));
        ledger.observe(sample(800, 600, 200), disk(800));
        assert!((595..=605).contains(&live_mib(&ledger)), "{ledger:?}");
    }

    #[test]
    fn compressible_values_count_with_their_size_on_disk() {
        let ledger = grown_to(sample(300, 30_000, 0));
        assert!((300..400).contains(&live_mib(&ledger)), "{ledger:?}");
    }

    #[test]
    fn inherited_garbage_is_measured_once_and_not_counted_before() {
        let mut ledger = GarbageLedger::new(sample(800, 2000, 0), disk(800));
        assert!(live_mib(&ledger) < 600, "{ledger:?}");
        assert_eq!(step(&ledger, 800), Some(ReclaimStep::Merge));
        ledger.stepped(ReclaimStep::Merge, true, Duration::ZERO);
        ledger.observe(sample(600, 2000, 0), disk(600));
        assert!((595..=610).contains(&live_mib(&ledger)), "{ledger:?}");
        assert_eq!(step(&ledger, 1000), None);
    }

    #[test]
    fn steps_that_free_nothing_are_paused() {
        let mut stuck = sample(0, 500, 0);
        stuck.footprint.blob_bytes = 500 * MIB;
        stuck.footprint.blob_garbage_bytes = 400 * MIB;
        let mut ledger = grown_to(stuck);
        for _ in 0..FRUITLESS_STEPS_MAX {
            assert_eq!(step(&ledger, 900), Some(ReclaimStep::CollectBlobs));
            ledger.stepped(ReclaimStep::CollectBlobs, true, LATER);
            ledger.observe(stuck, disk(900));
        }
        assert_eq!(step(&ledger, 900), None);
        assert!(ledger.due(disk(900), LATER + FRUITLESS_PAUSE).is_some());
    }
}
