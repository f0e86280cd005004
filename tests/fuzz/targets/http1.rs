//! Fuzzes the encoding of queries in an HTTP/1 connection.

#![no_main]

const HEAP_MIB: usize = 64;

libfuzzer_sys::fuzz_target!(|input| holdfast_fuzz::run(holdfast_net::fuzz::http1, HEAP_MIB, input));
