//! Fuzzes the configuration file and variables.

#![no_main]

const HEAP_MIB: usize = 256;

libfuzzer_sys::fuzz_target!(|input| holdfast_fuzz::run(
    holdfast_config::fuzz::config,
    HEAP_MIB,
    input
));
