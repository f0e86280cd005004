//! Assigns each thread a stripe, so that counters which change with every read do not share a cache line.

use std::sync::atomic::{AtomicUsize, Ordering};

/// Threads beyond this number share stripes.
pub(crate) const STRIPES: usize = 32;

static THREADS: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    static THREAD: usize = THREADS.fetch_add(1, Ordering::Relaxed);
}

/// Returns the current thread's stripe.
#[inline]
pub(crate) fn own<T>(stripes: &[T; STRIPES]) -> &T {
    &stripes[THREAD.with(|thread| *thread) % STRIPES]
}
