//! Keeps the process's resident memory close to the memory in use. Small Rust objects come from
//! mimalloc. Large ones, and all of RocksDB's, come from the C library's `malloc`.
//!
//! Both allocators keep freed memory for reuse, which saves page faults, and release it only in the
//! course of later calls. One thread therefore releases it for them: at once when the process grows
//! near its limit, and otherwise every few seconds.

use std::{
    alloc::{GlobalAlloc, Layout, System},
    io, thread,
    time::Duration,
};

use holdfast_net::resources;
use holdfast_raft::Clock;
use mimalloc::MiMalloc;

/// How often the process's size is checked near the limit.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Further from the limit, the next check comes before the process could have reached it at this rate.
const GROWTH_BYTES_PER_MS: u64 = 1 << 20;
/// How often memory is released far from the limit.
const RELEASE_INTERVAL: Duration = Duration::from_secs(5);
/// Near the limit, memory is released whenever the process has grown by this much.
const GROWTH_BYTES: u64 = 2 << 20;
/// A release walks the free lists under their locks. The pause after it is this many times as long.
const PAUSE_FACTOR: u32 = 30;

/// The largest allocation that mimalloc serves.
const SMALL_BYTES: usize = 8 << 10;

/// The global allocator of the server's programs.
///
/// mimalloc is faster, but gives each thread pages of its own, and a freed block stays resident
/// until its whole page is free. Values are allocated on many threads and evicted in any order, so
/// with large blocks that multiplies the memory in use. `malloc` shares and merges free space.
#[derive(Debug, Clone, Copy, Default)]
pub struct Allocator;

#[allow(unsafe_code, reason = "`GlobalAlloc` is an unsafe trait")]
// SAFETY: Each call is passed on with the caller's guarantees. A block's size selects its allocator,
// and callers must free a block with the size that it has.
unsafe impl GlobalAlloc for Allocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        if layout.size() > SMALL_BYTES {
            unsafe { System.alloc(layout) }
        } else if layout.align() <= size_of::<usize>() {
            // Every block has this alignment. `MiMalloc` would ask for it, which is slow above 1 KiB.
            ffi::mi_malloc(layout.size()).cast()
        } else {
            unsafe { MiMalloc.alloc(layout) }
        }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        if layout.size() <= SMALL_BYTES {
            unsafe { MiMalloc.alloc_zeroed(layout) }
        } else {
            unsafe { System.alloc_zeroed(layout) }
        }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        if layout.size() <= SMALL_BYTES {
            unsafe { MiMalloc.dealloc(block, layout) }
        } else {
            unsafe { System.dealloc(block, layout) }
        }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        match (layout.size() <= SMALL_BYTES, new_size <= SMALL_BYTES) {
            (true, true) => unsafe { MiMalloc.realloc(block, layout, new_size) },
            (false, false) => unsafe { System.realloc(block, layout, new_size) },
            // SAFETY: The caller guarantees that the new size is valid with the old alignment.
            _ => unsafe {
                let moved = self.alloc(Layout::from_size_align_unchecked(new_size, layout.align()));
                if !moved.is_null() {
                    moved.copy_from_nonoverlapping(block, layout.size().min(new_size));
                    self.dealloc(block, layout);
                }
                moved
            },
        }
    }
}

/// Sets the allocators' options. Call it before any thread starts.
pub(super) fn configure() {
    // One byte in use keeps a whole 2 MiB page resident. A kernel that refuses costs only memory.
    #[cfg(target_os = "linux")]
    let _ = rustix::thread::disable_transparent_huge_pages(true);
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    glibc::configure();
}

/// Starts the thread that releases freed memory. It runs until the process exits.
pub(super) fn start_releasing(limit: usize) -> io::Result<()> {
    let releasing = thread::Builder::new().name("allocators".into());
    let detached = releasing.spawn(move || keep_releasing(limit as u64));
    detached.map(drop)
}

fn keep_releasing(limit: u64) {
    let clock = Clock::system();
    let (mut due, mut lowest) = (clock.monotonic() + RELEASE_INTERVAL, 0);
    let mut pause = CHECK_INTERVAL;
    loop {
        thread::sleep(pause);
        // This allocates, without which mimalloc would ignore this thread's calls.
        let resident = resources::resident_bytes().unwrap_or(0);
        lowest = resident.min(lowest);
        let now = clock.monotonic();
        if now < due && !is_urgent(resident, lowest, limit) {
            pause = check_pause(resident, limit).min(due - now);
            continue;
        }
        release();
        let took = clock.monotonic().saturating_sub(now);
        due = now + RELEASE_INTERVAL;
        lowest = resources::resident_bytes().unwrap_or(0);
        pause = (took * PAUSE_FACTOR).clamp(check_pause(lowest, limit), RELEASE_INTERVAL);
    }
}

/// Returns whether the process is near `limit` and has grown from `lowest`, its smallest size since
/// the last release.
fn is_urgent(resident: u64, lowest: u64, limit: u64) -> bool {
    resident > near(limit) && resident >= lowest + GROWTH_BYTES
}

fn check_pause(resident: u64, limit: u64) -> Duration {
    let headroom = near(limit).saturating_sub(resident);
    Duration::from_millis(headroom / GROWTH_BYTES_PER_MS).clamp(CHECK_INTERVAL, RELEASE_INTERVAL)
}

/// Returns the size from which a process is near `limit`.
fn near(limit: u64) -> u64 {
    limit / 4 * 3
}

fn release() {
    ffi::mi_collect(true);
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    ffi::malloc_trim(0);
}

#[cfg(all(target_os = "linux", target_env = "gnu"))]
mod glibc {
    use std::{env, ffi::c_int, thread};

    const M_TRIM_THRESHOLD: c_int = -1;
    const M_MMAP_THRESHOLD: c_int = -3;
    const M_ARENA_MAX: c_int = -8;

    /// Sets each option unless the operator has set its environment variable.
    pub(super) fn configure() {
        let processors = thread::available_parallelism().map_or(1, usize::from);
        let arenas = (processors / 2).clamp(2, 8) as c_int;
        for (variable, option, value) in [
            // An arena reuses only its own free memory. The default is eight per processor.
            ("MALLOC_ARENA_MAX", M_ARENA_MAX, arenas),
            // Above RocksDB's 1 MiB write buffer blocks, which are reused all the time. By default
            // this threshold rises to 32 MiB, and the next to 64 MiB per arena.
            ("MALLOC_MMAP_THRESHOLD_", M_MMAP_THRESHOLD, 2 << 20),
            ("MALLOC_TRIM_THRESHOLD_", M_TRIM_THRESHOLD, 4 << 20),
        ] {
            if env::var_os(variable).is_none() {
                super::ffi::mallopt(option, value);
            }
        }
    }
}

#[allow(
    unsafe_code,
    reason = "no crate offers these functions without an `unsafe` call"
)]
mod ffi {
    // SAFETY: The signatures are those of `mimalloc.h` and `malloc.h`. The functions take no
    // pointers, accept any argument, lock what they change and leave memory in use alone.
    unsafe extern "C" {
        pub(super) safe fn mi_malloc(size: usize) -> *mut std::ffi::c_void;
        pub(super) safe fn mi_collect(force: bool);
        #[cfg(all(target_os = "linux", target_env = "gnu"))]
        pub(super) safe fn malloc_trim(pad: usize) -> std::ffi::c_int;
        #[cfg(all(target_os = "linux", target_env = "gnu"))]
        pub(super) safe fn mallopt(
            option: std::ffi::c_int,
            value: std::ffi::c_int,
        ) -> std::ffi::c_int;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn release_is_urgent_only_while_growing_near_the_limit() {
        let urgent =
            |resident: u64, lowest: u64| is_urgent(resident << 20, lowest << 20, 256 << 20);
        assert!(urgent(200, 190));
        assert!(!urgent(200, 200), "an idle process has nothing new to free");
        assert!(!urgent(150, 50));
    }

    #[test]
    fn checks_are_frequent_only_near_the_limit() {
        let pause = |resident: u64, limit: u64| check_pause(resident << 20, limit << 20);
        assert_eq!(pause(200, 256), CHECK_INTERVAL);
        assert_eq!(pause(100, 256), CHECK_INTERVAL);
        assert_eq!(pause(536, 2_048), Duration::from_secs(1));
        assert_eq!(pause(100, 16_384), RELEASE_INTERVAL);
    }

    #[test]
    #[allow(unsafe_code, reason = "`GlobalAlloc` has only unsafe methods")]
    fn block_keeps_its_bytes_when_it_changes_allocator() {
        let mut layout = Layout::from_size_align(100, 64).unwrap();
        // SAFETY: The block is always passed with its layout, and is read within its first 100 bytes.
        unsafe {
            let mut block = Allocator.alloc_zeroed(layout);
            block.add(99).write(7);
            for size in [SMALL_BYTES, SMALL_BYTES + 1, 4 << 20, 100] {
                block = Allocator.realloc(block, layout, size);
                layout = Layout::from_size_align(size, 64).unwrap();
                assert_eq!(block.addr() % 64, 0);
                assert_eq!((block.read(), block.add(99).read()), (0, 7));
            }
            Allocator.dealloc(block, layout);
        }
    }

    #[test]
    fn release_keeps_memory_in_use() {
        let kept = vec![7_u8; 1 << 20];
        drop(vec![1_u8; 1 << 20]);
        release();
        assert!(kept.iter().all(|byte| *byte == 7));
    }
}
