//! Fuzzes the HTTP server. Run with `fuzz/run SECONDS http`.

#![no_main]

#[path = "../harness.rs"]
mod harness;
#[path = "../http_harness.rs"]
mod http_harness;

libfuzzer_sys::fuzz_target!(|data: &[u8]| http_harness::http(data));
