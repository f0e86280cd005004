//! Fuzzes URL, header, path and body templates.

#![no_main]

const HEAP_MIB: usize = 32;

libfuzzer_sys::fuzz_target!(|input| holdfast_fuzz::run(
    holdfast_policy::fuzz::template,
    HEAP_MIB,
    input
));
