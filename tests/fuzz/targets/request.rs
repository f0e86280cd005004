//! Fuzzes bounded request decoding.

#![no_main]

const HEAP_MIB: usize = 128;

libfuzzer_sys::fuzz_target!(|input| holdfast_fuzz::run(
    holdfast_proto::fuzz::request,
    HEAP_MIB,
    input
));
