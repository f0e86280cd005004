//! Fuzzes `Cache-Control` and the other caching headers.

#![no_main]

const HEAP_MIB: usize = 32;

libfuzzer_sys::fuzz_target!(|input| holdfast_fuzz::run(
    holdfast_api::fuzz::cache_control,
    HEAP_MIB,
    input
));
