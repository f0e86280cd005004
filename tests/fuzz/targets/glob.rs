//! Fuzzes policy patterns and Redis patterns.

#![no_main]

const HEAP_MIB: usize = 4;

libfuzzer_sys::fuzz_target!(|input| holdfast_fuzz::run(
    holdfast_redis::fuzz::glob,
    HEAP_MIB,
    input
));
