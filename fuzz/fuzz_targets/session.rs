//! Fuzzes an RPC client session. Run with `fuzz/run SECONDS session`.

#![no_main]

#[path = "../harness.rs"]
mod harness;

libfuzzer_sys::fuzz_target!(|data: &[u8]| harness::session(data));
