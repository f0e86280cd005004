//! A striped counter, so that concurrent readers do not contend for one cache line.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

/// Threads beyond this number share stripes.
const STRIPES: usize = 32;

static THREADS: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    static STRIPE: usize = THREADS.fetch_add(1, Ordering::Relaxed) % STRIPES;
}

#[derive(Default)]
pub(super) struct HitCounter(Box<[Stripe; STRIPES]>);

/// Processors fetch cache lines in pairs.
#[derive(Default)]
#[repr(align(128))]
struct Stripe(AtomicU64);

impl HitCounter {
    pub(super) fn add(&self, count: u64) {
        STRIPE.with(|&stripe| self.0[stripe].0.fetch_add(count, Ordering::Relaxed));
    }

    pub(super) fn total(&self) -> u64 {
        self.0
            .iter()
            .map(|stripe| stripe.0.load(Ordering::Relaxed))
            .sum()
    }
}
