//! Fuzzes the frames of an upgraded Exchange connection.

#![no_main]

const HEAP_MIB: usize = 32;

libfuzzer_sys::fuzz_target!(|input| holdfast_fuzz::run(
    holdfast_api::fuzz::exchange,
    HEAP_MIB,
    input
));
