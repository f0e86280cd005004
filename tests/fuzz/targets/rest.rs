//! Fuzzes REST paths, queries and JSON bodies.

#![no_main]

const HEAP_MIB: usize = 64;

libfuzzer_sys::fuzz_target!(|input| holdfast_fuzz::run(holdfast_api::fuzz::rest, HEAP_MIB, input));
