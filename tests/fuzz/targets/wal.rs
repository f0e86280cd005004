//! Fuzzes the reader of write-ahead files.

#![no_main]

const HEAP_MIB: usize = 16;

libfuzzer_sys::fuzz_target!(|input| holdfast_fuzz::run(holdfast_raft::fuzz::wal, HEAP_MIB, input));
