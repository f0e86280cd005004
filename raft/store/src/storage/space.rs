//! Tracks disk usage and reserves space, so that a node rejects values with a clear error before
//! the engine fails, and deletes, log writes, flushes and compactions can continue.
//!
//! ```text
//! free      |    available for values    |     reserve      |   the file `ballast`   |
//!                                 full: values are refused ─┘
//! reserve half used: `ballast` is deleted; under half of its size free after that: out of space
//! ```
//! The tighter of two limits applies: `storage.max_bytes` for the log and states, and the file
//! system's free space, whichever process uses it.

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
};

use parking_lot::Mutex;

use super::{
    copies::{self, KeptCopies, OtherHolders},
    durable, permissions,
};
#[cfg(holdfast_sim)]
pub use holdfast_runtime::sim::{free_bytes, total_bytes};

const FILE: &str = "ballast";
/// 1/64 of the file system is kept free. It must hold the engine's write buffers, which also scale
/// with the file system's size.
const RESERVE_SHARE: u64 = 64;
const RESERVE_BYTES_MIN: u64 = 8 << 20;
const RESERVE_BYTES_MAX: u64 = 256 << 20;
const BALLAST_BYTES_MAX: u64 = 64 << 20;
/// The share of a limit for live data. The rest is for the log, garbage and compactions.
const LIVE_SHARE: f64 = 0.62;
/// Kept copies are deleted when less than this fraction of the limit is free, which compactions need.
const FREE_SHARE_MIN: u64 = 8;
/// Copies below this fraction of the limit stay, because deleting them would not help.
const COPIES_SHARE_MIN: u64 = 64;
/// A database's manifest, options and own log, and the unused ends of its files' last blocks.
pub const DATABASE_BYTES: u64 = 384 << 10;
/// The default for `storage.max_bytes`, as a share of the file system.
pub const DISK_SHARE_PERCENT: u64 = 80;

/// How many logical bytes (keys, values and an overhead per entry) a node can hold before eviction
/// must start. Zero means unknown.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct DiskCapacity {
    /// Under `storage.max_bytes`.
    pub quota_bytes: u64,
    /// Under the space that the file system has for this node.
    pub file_system_bytes: u64,
}

impl DiskCapacity {
    /// Returns the smaller of the known capacities.
    pub fn least(self) -> Option<u64> {
        let both = [self.quota_bytes, self.file_system_bytes].into_iter();
        both.filter(|&bytes| bytes > 0).min()
    }
}

/// Returns the largest capacity that a quorum of the voters has. 0 stands for an unknown one.
pub fn quorum_capacity(mut capacities: Vec<u64>) -> Option<u64> {
    capacities.retain(|&bytes| bytes > 0);
    capacities.sort_unstable();
    capacities
        .get(capacities.len().checked_sub(1)? / 2)
        .copied()
}

/// A measurement of disk usage.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct DiskUsage {
    /// The size of the log and the states.
    pub used_bytes: u64,
    /// Usage in thousandths of the tighter limit; 1,000 or more is full.
    pub used_permille: u32,
    /// Whether the file system has no space left for values.
    pub file_system_is_full: bool,
    /// The tighter limit.
    pub limit_bytes: u64,
    pub capacity: DiskCapacity,
}

/// The disk space tracker of one node.
pub struct DiskSpace {
    /// `None` for the memory engine, which has no file system.
    ballast: Option<Ballast>,
    max_bytes: AtomicU64,
    used_bytes: AtomicU64,
    is_out_of_space: AtomicBool,
    density: Mutex<Option<Density>>,
    /// The space that only copies take. They are temporary, so they do not lower the capacity.
    copies_bytes: AtomicU64,
    pub other_holders: OtherHolders,
}

/// How the node's entries take up disk space.
#[derive(Debug, Clone, Copy)]
pub struct Density {
    /// Logical bytes per byte on disk, without garbage.
    pub logical_per_byte: f64,
    pub shards: u64,
    /// The logical size of the rows besides the entries.
    pub bookkeeping_bytes: u64,
}

impl Density {
    fn capacity(self, limit_bytes: u64) -> u64 {
        let logical = (live_bytes(limit_bytes, self.shards) * self.logical_per_byte) as u64;
        // Those rows expire within minutes, which is no reason to empty the cache.
        (logical - self.bookkeeping_bytes.min(logical / 2)).max(1)
    }
}

fn live_bytes(limit_bytes: u64, shards: u64) -> f64 {
    let limit = limit_bytes as f64;
    (limit * LIVE_SHARE - (shards * DATABASE_BYTES) as f64).max(limit / 8.0)
}

/// Returns the disk space that the entries of a new node in `directory` can take before it evicts.
pub fn room_for_entries(directory: &Path, quota: Option<u64>, shards: u64) -> io::Result<u64> {
    let total = total_bytes(directory)?;
    let quota = quota.unwrap_or(total / 100 * DISK_SHARE_PERCENT);
    let (reserve, ballast) = reserve_and_ballast(total);
    let free = free_bytes(directory)?.saturating_sub(reserve + ballast);
    Ok(live_bytes(quota.min(free), shards) as u64)
}

fn reserve_and_ballast(total_bytes: u64) -> (u64, u64) {
    let reserve = (total_bytes / RESERVE_SHARE).clamp(RESERVE_BYTES_MIN, RESERVE_BYTES_MAX);
    (reserve, reserve.min(BALLAST_BYTES_MAX))
}

struct Ballast {
    directory: PathBuf,
    reserve_bytes: u64,
    ballast_bytes: u64,
    held: Mutex<bool>,
}

impl DiskSpace {
    /// Call this before opening anything else in the directory: on a full disk it releases the
    /// ballast, so that the stores can open.
    pub fn open(directory: Option<&Path>, max_bytes: u64) -> io::Result<Self> {
        let ballast = directory.map(Ballast::open).transpose()?;
        Ok(Self {
            ballast,
            max_bytes: AtomicU64::new(max_bytes),
            used_bytes: AtomicU64::new(0),
            is_out_of_space: AtomicBool::new(false),
            density: Mutex::new(None),
            copies_bytes: AtomicU64::new(0),
            other_holders: OtherHolders::default(),
        })
    }

    /// Returns the quota for the log and the states.
    pub fn max_bytes(&self) -> u64 {
        self.max_bytes.load(Ordering::Relaxed)
    }

    /// Changes the quota, from the next measurement on.
    pub fn set_max_bytes(&self, bytes: u64) {
        self.max_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Records the latest total size of the log and the states.
    pub fn set_used(&self, bytes: u64) {
        self.used_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Records the latest estimate, from which the next measurement derives the capacity.
    pub fn set_density(&self, density: Density) {
        *self.density.lock() = Some(density);
    }

    /// Measures free space. Deletes the ballast if the disk is full, and recreates it when there is
    /// space again. Blocks, so call it off the async threads.
    pub fn measure(&self) -> io::Result<DiskUsage> {
        let used_bytes = self.used_bytes.load(Ordering::Relaxed);
        let room = self.ballast.as_ref().map(Ballast::adjust).transpose()?;
        self.is_out_of_space
            .store(room.is_some_and(FreeSpace::is_out), Ordering::Relaxed);
        let density = *self.density.lock();
        let capacity = density.map_or_else(DiskCapacity::default, |density| DiskCapacity {
            quota_bytes: density.capacity(self.max_bytes()),
            file_system_bytes: room.map_or(0, |room| {
                let taken = used_bytes + self.copies_bytes.load(Ordering::Relaxed);
                density.capacity(taken.saturating_add(room.for_values()))
            }),
        });
        Ok(DiskUsage {
            capacity,
            ..usage(used_bytes, self.max_bytes(), room)
        })
    }

    /// Returns whether the ballast is gone and less than half of its space remains.
    pub fn is_out_of_space(&self) -> bool {
        self.is_out_of_space.load(Ordering::Relaxed)
    }

    /// Returns the bytes available for a second copy of a state: on the file system, or under the quota
    /// of the memory engine.
    pub fn room_bytes(&self) -> io::Result<u64> {
        let Some(ballast) = &self.ballast else {
            let usage = self.measure()?;
            return Ok(usage.limit_bytes.saturating_sub(usage.used_bytes));
        };
        if let Some(room) = small_volume::room_bytes(&ballast.directory) {
            return room;
        }
        let held = *ballast.held.lock();
        Ok(ballast.room(held)?.for_values())
    }

    /// Returns the data directory, or `None` for the memory engine.
    pub fn directory(&self) -> Option<&Path> {
        Some(&self.ballast.as_ref()?.directory)
    }

    /// Measures the [`copies`]. If `may_delete`, because this node holds the data, deletes a kept one
    /// when the cache needs its space. An epoch stays unless another member holds the data too.
    /// Blocks, so call it off the async threads.
    pub fn limit_copies(&self, limit_bytes: u64, may_delete: bool) -> io::Result<()> {
        let Some(directory) = self.directory() else {
            return Ok(());
        };
        let found = KeptCopies::find(directory)?;
        let kept = found.all();
        let mut kept_bytes = copies::freed_by(&kept)?;
        let transit_bytes = copies::freed_by(&[directory.join(copies::SNAPSHOTS_DIR)])?;
        if let Some(first) = kept.first()
            && may_delete
            && kept_bytes > limit_bytes / COPIES_SHARE_MIN
            && self.room_bytes()?.saturating_add(transit_bytes) < limit_bytes / FREE_SHARE_MIN
        {
            let holders = self.other_holders.request();
            if found.diverged.is_some() || holders.is_some_and(|count| count.members > 0) {
                copies::delete(first)?;
            } else if holders.is_some() {
                // The epochs must stay, so eviction has to make the room.
                kept_bytes = 0;
            }
        }
        self.copies_bytes
            .store(kept_bytes + transit_bytes, Ordering::Relaxed);
        Ok(())
    }
}

/// The file system's free space, and the reservations against it.
#[derive(Debug, Clone, Copy)]
struct FreeSpace {
    free_bytes: u64,
    reserve_bytes: u64,
    ballast_bytes: u64,
    ballast_is_held: bool,
}

impl FreeSpace {
    /// Returns the bytes available for values. A deleted ballast's space is reserved for recreating
    /// it.
    fn for_values(self) -> u64 {
        let held_back = if self.ballast_is_held {
            self.reserve_bytes
        } else {
            self.reserve_bytes + self.ballast_bytes
        };
        self.free_bytes.saturating_sub(held_back)
    }

    fn is_out(self) -> bool {
        !self.ballast_is_held && self.free_bytes < self.ballast_bytes / 2
    }
}

fn usage(used_bytes: u64, max_bytes: u64, room: Option<FreeSpace>) -> DiskUsage {
    let of_bound = |bound: u64| match bound {
        0 => 1000,
        bound => {
            u32::try_from(u128::from(used_bytes) * 1000 / u128::from(bound)).unwrap_or(u32::MAX)
        }
    };
    let for_values = room.map_or(u64::MAX, FreeSpace::for_values);
    let by_file_system = match for_values {
        0 => 1000,
        left => of_bound(used_bytes.saturating_add(left)),
    };
    DiskUsage {
        used_bytes,
        used_permille: of_bound(max_bytes).max(by_file_system),
        file_system_is_full: for_values == 0,
        limit_bytes: max_bytes.min(used_bytes.saturating_add(for_values)),
        capacity: DiskCapacity::default(),
    }
}

impl Ballast {
    fn open(directory: &Path) -> io::Result<Self> {
        durable::create_directory(directory)?;
        let (reserve_bytes, ballast_bytes) = reserve_and_ballast(total_bytes(directory)?);
        let held = match fs::metadata(directory.join(FILE)) {
            Ok(file) => file.len() == ballast_bytes,
            Err(_) => false,
        };
        let ballast = Self {
            directory: directory.to_owned(),
            reserve_bytes,
            ballast_bytes,
            held: Mutex::new(held),
        };
        ballast.adjust()?;
        Ok(ballast)
    }

    fn adjust(&self) -> io::Result<FreeSpace> {
        let mut held = self.held.lock();
        let free = free_bytes(&self.directory)?;
        if *held && free < self.reserve_bytes / 2 {
            remove(&self.directory)?;
            *held = false;
            tracing::error!(
                target: "holdfast_raft::storage::space",
                free_bytes = free,
                "the disk is full; values are refused until space is freed"
            );
        } else if !*held && free > self.reserve_bytes + 2 * self.ballast_bytes {
            match allocate(&self.directory, self.ballast_bytes) {
                Ok(()) => *held = true,
                // Another process took the space, or the file system is not writable. Go on
                // without.
                Err(error) => {
                    tracing::debug!(target: "holdfast_raft::storage::space", %error, "cannot reserve disk space");
                    remove(&self.directory)?;
                }
            }
        }
        self.room(*held)
    }

    fn room(&self, ballast_is_held: bool) -> io::Result<FreeSpace> {
        Ok(FreeSpace {
            free_bytes: free_bytes(&self.directory)?,
            reserve_bytes: self.reserve_bytes,
            ballast_bytes: self.ballast_bytes,
            ballast_is_held,
        })
    }
}

fn allocate(directory: &Path, bytes: u64) -> io::Result<()> {
    let path = directory.join(FILE);
    let file =
        permissions::create_file(&path).map_err(|error| durable::named(error, "create", &path))?;
    rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, bytes)?;
    Ok(())
}

fn remove(directory: &Path) -> io::Result<()> {
    let path = directory.join(FILE);
    match fs::remove_file(&path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(durable::named(error, "remove", &path))
        }
        _ => Ok(()),
    }
}

/// Returns the bytes available to unprivileged users.
#[cfg(not(holdfast_sim))]
pub fn free_bytes(directory: &Path) -> io::Result<u64> {
    let stat = rustix::fs::statvfs(directory)
        .map_err(|error| durable::named(error.into(), "check disk usage of", directory))?;
    Ok(stat.f_bavail.saturating_mul(stat.f_frsize))
}

/// The size of the file system.
#[cfg(not(holdfast_sim))]
pub(super) fn total_bytes(directory: &Path) -> io::Result<u64> {
    let stat = rustix::fs::statvfs(directory)
        .map_err(|error| durable::named(error.into(), "check disk usage of", directory))?;
    Ok(stat.f_blocks.saturating_mul(stat.f_frsize))
}

/// Lets a test limit the room for copies, as a small volume would.
pub mod small_volume {
    use std::collections::BTreeMap;

    use super::*;

    static SIZES: Mutex<BTreeMap<PathBuf, u64>> = Mutex::new(BTreeMap::new());

    /// Makes the volume of `directory` as large as its present files and `room_bytes`.
    pub fn leave(directory: &Path, room_bytes: u64) {
        let used = used_bytes(directory).expect("it can be listed");
        SIZES.lock().insert(directory.to_owned(), used + room_bytes);
    }

    pub(super) fn room_bytes(directory: &Path) -> Option<io::Result<u64>> {
        let size = *SIZES.lock().get(directory)?;
        Some(used_bytes(directory).map(|used| size.saturating_sub(used)))
    }

    /// Leaves out the log, whose purged entries a compaction may free at any moment.
    fn used_bytes(directory: &Path) -> io::Result<u64> {
        let paths = fs::read_dir(directory)?.map(|entry| Ok(entry?.path()));
        let mut paths: Vec<PathBuf> = paths.collect::<io::Result<_>>()?;
        paths.retain(|path| path.is_dir() && !path.ends_with("log"));
        copies::freed_by(&paths)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn room(free: u64, ballast_is_held: bool) -> Option<FreeSpace> {
        Some(FreeSpace {
            free_bytes: free * MIB,
            reserve_bytes: 10 * MIB,
            ballast_bytes: 10 * MIB,
            ballast_is_held,
        })
    }

    #[test]
    fn usage_follows_the_tighter_limit() {
        let permille = |used: u64, max: u64, room| usage(used * MIB, max * MIB, room).used_permille;
        assert_eq!(permille(50, 100, None), 500);
        assert_eq!(
            permille(50, 100, room(60, true)),
            500,
            "as much is left by either"
        );
        assert_eq!(
            permille(50, 100, room(35, true)),
            666,
            "25 MiB are left for values"
        );
        assert_eq!(permille(150, 100, room(1000, true)), 1500);
        assert_eq!(
            permille(0, 100, room(10, true)),
            1000,
            "nothing is left, nothing is used"
        );
        assert_eq!(permille(0, 100, room(1000, true)), 0);
        assert_eq!(permille(1, 0, None), 1000);
    }

    #[test]
    fn file_system_reports_full_before_exhaustion() {
        let fill = |free, held| {
            let room = room(free, held);
            let fill = usage(0, u64::MAX, room);
            (
                fill.file_system_is_full,
                room.is_some_and(FreeSpace::is_out),
            )
        };
        assert_eq!(fill(11, true), (false, false));
        assert_eq!(fill(10, true), (true, false));
        assert_eq!(
            fill(20, false),
            (true, false),
            "the ballast goes back first"
        );
        assert_eq!(fill(5, false), (true, false));
        assert_eq!(fill(4, false), (true, true));
        assert_eq!(fill(21, false), (false, false));
    }

    #[test]
    fn capacity_is_unknown_until_estimated_and_follows_compression() {
        let space = DiskSpace::open(None, 1000 * MIB).unwrap();
        assert_eq!(space.measure().unwrap().capacity, DiskCapacity::default());
        for (logical_per_byte, expected) in [(1.0, 600..650), (10.0, 6000..6500)] {
            space.set_density(Density {
                logical_per_byte,
                shards: 1,
                bookkeeping_bytes: 0,
            });
            let capacity = space.measure().unwrap().capacity;
            assert!(
                expected.contains(&(capacity.quota_bytes / MIB)),
                "{capacity:?}"
            );
            assert_eq!(capacity.file_system_bytes, 0);
        }
    }

    #[test]
    fn kept_copy_is_deleted_only_when_the_cache_needs_its_space() {
        let home = tempfile::tempdir().unwrap();
        let space = DiskSpace::open(Some(home.path()), u64::MAX).unwrap();
        let kept = home.path().join("epoch-7");
        fs::create_dir(home.path().join(copies::SNAPSHOTS_DIR)).unwrap();
        fs::create_dir(&kept).unwrap();
        fs::write(kept.join("file"), [0; 1000]).unwrap();
        for (room_bytes, limit_bytes, may_delete, holders, stays) in [
            (1000, 8000, true, Some(1), true),
            (999, 8000, false, Some(1), true),
            (0, 64_000, true, Some(1), true),
            (999, 8000, true, None, true),
            (999, 8000, true, Some(0), true),
            (999, 8000, true, Some(1), false),
        ] {
            let count = holders.map(|members| copies::HolderCount {
                members,
                is_next: true,
            });
            space.other_holders.set(count);
            small_volume::leave(home.path(), room_bytes);
            space.limit_copies(limit_bytes, may_delete).unwrap();
            assert_eq!(kept.exists(), stays, "{room_bytes} of {limit_bytes}");
        }
        assert_eq!(space.room_bytes().unwrap(), 1999);
    }

    #[test]
    fn ballast_file_reserves_space() {
        let home = tempfile::tempdir().unwrap();
        let space = DiskSpace::open(Some(home.path()), u64::MAX).unwrap();
        let fill = space.measure().unwrap();
        let aside = fs::metadata(home.path().join(FILE)).unwrap().len();
        assert!(aside >= RESERVE_BYTES_MIN, "{aside}");
        assert!(!fill.file_system_is_full && !space.is_out_of_space());
        assert!(space.room_bytes().unwrap() > 0);
    }
}
