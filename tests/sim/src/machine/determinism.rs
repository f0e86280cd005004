//! Makes one thread a function of a seed. This binary defines the C library's `clock_gettime` and
//! `getrandom`, so that `Instant`, `SystemTime`, `rand` and the order of hash maps are simulated in
//! every crate. Other threads get the real calls.
//!
//! Time moves only between two steps of the scheduler, so all hosts agree on true time.

#![allow(unsafe_code, reason = "replaces functions of the C library")]

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    hash::RandomState,
    task::Waker,
    time::{Duration, UNIX_EPOCH},
};

use anyhow::{Context as _, anyhow, ensure};
use libc::{c_int, c_uint, c_void, clockid_t, size_t, ssize_t, timespec};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::clocks::Offsets;

/// The true wall time at the start of every run.
pub(crate) const EPOCH_MS: u64 = 1_800_000_000_000;
pub(super) const TICK: Duration = Duration::from_millis(1);
/// Lightly optimized futures need more than the default.
const STACK_BYTES: usize = 64 << 20;

thread_local! {
    /// `None` on the threads that are not simulated.
    static NOW: Cell<Option<Duration>> = const { Cell::new(None) };
    /// The clocks of the machine whose turn it is.
    static OFFSETS: Cell<Option<Offsets>> = const { Cell::new(None) };
    /// The seed, and the number of words drawn from it.
    static ENTROPY: Cell<(u64, u64)> = const { Cell::new((0, 0)) };
    static ALARMS: RefCell<BTreeMap<Duration, Vec<Waker>>> = const { RefCell::new(BTreeMap::new()) };
}

/// Runs `simulation` on a simulated thread, in a temporary working directory. Call it once per
/// process, because statics and the working directory would carry over.
pub(crate) fn run<T: Send + 'static>(
    seed: u64,
    simulation: impl FnOnce() -> T + Send + 'static,
) -> anyhow::Result<T> {
    // Relative paths keep the directory's random name out of messages.
    let directory = tempfile::tempdir().context("cannot create a working directory")?;
    std::env::set_current_dir(&directory)?;
    let thread = std::thread::Builder::new()
        .name("simulation".into())
        .stack_size(STACK_BYTES)
        .spawn(move || simulate_this_thread(seed).map(|()| simulation()))?;
    thread
        .join()
        .map_err(|_| anyhow!("the simulation panicked"))?
}

/// Advances true time by one tick.
pub(super) fn advance() {
    let next = now() + TICK;
    NOW.set(Some(next));
    while let Some(wakers) = ALARMS.with_borrow_mut(|alarms| {
        let due = alarms.first_entry().filter(|first| *first.key() <= next)?;
        Some(due.remove())
    }) {
        wakers.into_iter().for_each(Waker::wake);
    }
}

/// Runs `work` with the clocks of a machine.
pub(super) fn with_offsets<T>(offsets: Offsets, work: impl FnOnce() -> T) -> T {
    let outer = OFFSETS.replace(Some(offsets));
    let result = work();
    OFFSETS.set(outer);
    result
}

/// Reads a clock that is `offset_ms` ahead of true time. The monotonic clocks have the wall clock's
/// origin, which leaves room to subtract from an `Instant`.
pub(super) fn reading(offset_ms: i64) -> Duration {
    Duration::from_millis(EPOCH_MS.saturating_add_signed(offset_ms)) + now()
}

/// Returns the true time since the start.
pub(crate) fn now() -> Duration {
    NOW.get().unwrap_or_default()
}

/// Wakes a task of any host at the true time `at`.
pub(super) fn wake_at(at: Duration, waker: Waker) {
    if at <= now() {
        waker.wake();
    } else {
        ALARMS.with_borrow_mut(|alarms| alarms.entry(at).or_default().push(waker));
    }
}

/// Fails if a library bypasses the replaced functions, since no run would then replay.
#[expect(clippy::disallowed_methods, reason = "checks the replaced clock")]
fn simulate_this_thread(seed: u64) -> anyhow::Result<()> {
    NOW.set(Some(Duration::ZERO));
    ENTROPY.set((seed, 0));
    let wall = std::time::SystemTime::now().duration_since(UNIX_EPOCH)?;
    ensure!(
        wall == Duration::from_millis(EPOCH_MS),
        "the clock is not simulated"
    );
    let _ = RandomState::new();
    let drawn = ENTROPY.get();
    ensure!(drawn.1 > 0, "the order of hash maps is not simulated");
    let _: u64 = rand::random();
    ensure!(ENTROPY.get() != drawn, "`rand` is not simulated");
    Ok(())
}

#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: clockid_t, time: *mut timespec) -> c_int {
    if NOW.get().is_none() {
        // SAFETY: the system call has the same contract as this function.
        return unsafe { libc::syscall(libc::SYS_clock_gettime, clock, time) } as c_int;
    }
    let offsets = OFFSETS.get().unwrap_or_default();
    let now = reading(match clock {
        libc::CLOCK_REALTIME | libc::CLOCK_REALTIME_COARSE => offsets.wall_ms,
        libc::CLOCK_BOOTTIME => offsets.boot_ms,
        _ => offsets.monotonic_ms,
    });
    // SAFETY: the caller passes a pointer that is valid for writes.
    unsafe {
        (*time).tv_sec = now.as_secs().cast_signed();
        (*time).tv_nsec = now.subsec_nanos().into();
    }
    0
}

#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut c_void, length: size_t, flags: c_uint) -> ssize_t {
    if NOW.get().is_none() {
        // SAFETY: the system call has the same contract as this function.
        return unsafe { libc::syscall(libc::SYS_getrandom, buffer, length, flags) } as ssize_t;
    }
    for offset in (0..length).step_by(size_of::<u64>()) {
        let (seed, drawn) = ENTROPY.get();
        ENTROPY.set((seed, drawn + 1));
        let word = xxh3_64_with_seed(&drawn.to_le_bytes(), seed).to_le_bytes();
        let bytes = word.len().min(length - offset);
        // SAFETY: the caller passes `length` writable bytes, and `offset + bytes <= length`.
        unsafe {
            let target = buffer.cast::<u8>().add(offset);
            target.copy_from_nonoverlapping(word.as_ptr(), bytes);
        }
    }
    length.cast_signed()
}

/// Skips the sync on the simulated thread. Its few real files need not outlive the process.
#[unsafe(no_mangle)]
extern "C" fn fsync(descriptor: c_int) -> c_int {
    if NOW.get().is_some() {
        return 0;
    }
    // SAFETY: the system call accesses no memory of this process.
    unsafe { libc::syscall(libc::SYS_fsync, descriptor) as c_int }
}
