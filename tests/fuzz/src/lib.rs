//! Turns the fuzz entry points of the other crates into libFuzzer targets with a bounded heap.
//!
//! libFuzzer's `-malloc_limit_mb` needs a sanitizer, and stable Rust has none. This allocator
//! aborts instead, even if the memory is never touched.

#![forbid(unsafe_code)]

use std::{alloc::System, panic, sync::Once};

use cap::Cap;

#[global_allocator]
static ALLOCATOR: Cap<System> = Cap::new(System, usize::MAX);

/// Runs one input. The limit is on the whole heap, so it also catches leaks.
pub fn run(entry_point: fn(&[u8]) -> bool, heap_mib: usize, input: &[u8]) {
    static HOOK: Once = Once::new();
    HOOK.call_once(lift_limit_on_panic);
    let limited = ALLOCATOR.set_limit(heap_mib << 20);
    assert!(limited.is_ok(), "the heap already exceeds {heap_mib} MiB");
    entry_point(&holdfast_proto::fuzz::expand(input));
}

/// Printing a backtrace can exceed the limit, and deadlocks if an allocation fails.
fn lift_limit_on_panic() {
    let report = panic::take_hook();
    panic::set_hook(Box::new(move |panic| {
        _ = ALLOCATOR.set_limit(usize::MAX);
        report(panic);
    }));
}
