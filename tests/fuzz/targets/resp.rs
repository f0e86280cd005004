//! Fuzzes the RESP parser and the arguments of Redis commands.

#![no_main]

const HEAP_MIB: usize = 64;

libfuzzer_sys::fuzz_target!(|input| holdfast_fuzz::run(
    holdfast_redis::fuzz::resp,
    HEAP_MIB,
    input
));
