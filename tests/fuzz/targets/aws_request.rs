//! Fuzzes the AWS signatures and `aws-chunked` bodies that a proxy receives.

#![no_main]

const HEAP_MIB: usize = 4;

libfuzzer_sys::fuzz_target!(|input| holdfast_fuzz::run(
    holdfast_upstream::http::auth::aws_request,
    HEAP_MIB,
    input
));
