//! A count that all readers add to without passing a cache line between their cores.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

/// More threads than this share some.
const STRIPES: usize = 32;

static THREADS: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    static STRIPE: usize = THREADS.fetch_add(1, Ordering::Relaxed) % STRIPES;
}

#[derive(Default)]
pub(super) struct Hits(Box<[Stripe; STRIPES]>);

/// Processors fetch cache lines in pairs.
#[derive(Default)]
#[repr(align(128))]
struct Stripe(AtomicU64);

impl Hits {
    pub(super) fn add_one(&self) {
        STRIPE.with(|&stripe| self.0[stripe].0.fetch_add(1, Ordering::Relaxed));
    }

    pub(super) fn total(&self) -> u64 {
        self.0
            .iter()
            .map(|stripe| stripe.0.load(Ordering::Relaxed))
            .sum()
    }
}
