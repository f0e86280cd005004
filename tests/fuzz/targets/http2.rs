//! Fuzzes the rewriting of address lists in an HTTP/2 connection.

#![no_main]

const HEAP_MIB: usize = 64;

libfuzzer_sys::fuzz_target!(|input| holdfast_fuzz::run(holdfast_net::fuzz::http2, HEAP_MIB, input));
