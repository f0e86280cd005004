//! Fuzzes the reader of snapshot images.

#![no_main]

const HEAP_MIB: usize = 64;

libfuzzer_sys::fuzz_target!(|input| holdfast_fuzz::run(
    holdfast_proto::fuzz::image,
    HEAP_MIB,
    input
));
