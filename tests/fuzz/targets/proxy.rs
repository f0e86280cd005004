//! Fuzzes the requests, stored responses and GraphQL bodies of an HTTP proxy.

#![no_main]

const HEAP_MIB: usize = 64;

libfuzzer_sys::fuzz_target!(|input| holdfast_fuzz::run(
    holdfast_proxy::fuzz::proxy,
    HEAP_MIB,
    input
));
