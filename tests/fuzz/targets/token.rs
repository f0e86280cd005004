//! Fuzzes session tokens and scan cursors.

#![no_main]

const HEAP_MIB: usize = 4;

libfuzzer_sys::fuzz_target!(|input| holdfast_fuzz::run(
    holdfast_cache::fuzz::token,
    HEAP_MIB,
    input
));
