//! Fuzzes `Cache-Control` and the other caching headers.

#![no_main]

const HEAP_MIB: usize = 32;

libfuzzer_sys::fuzz_target!(|input| holdfast_fuzz::run(
    holdfast_node::fuzz::cache_control,
    HEAP_MIB,
    input
));
