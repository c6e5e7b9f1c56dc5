//! Fuzzes the HTTP server. Run with `fuzz/run SECONDS http`.

#![no_main]

#[path = "../http_harness.rs"]
mod http_harness;
#[path = "../session_harness.rs"]
mod session_harness;

libfuzzer_sys::fuzz_target!(|input: &[u8]| http_harness::http(input));
