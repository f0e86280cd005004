//! Fuzzes `cjson`, `cmsgpack` and Lua patterns.

#![no_main]

const HEAP_MIB: usize = 64;

libfuzzer_sys::fuzz_target!(|input| holdfast_fuzz::run(holdfast_redis::fuzz::lua, HEAP_MIB, input));
