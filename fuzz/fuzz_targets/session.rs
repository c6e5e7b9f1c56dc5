//! Fuzzes an RPC client session. Run with `fuzz/run SECONDS session`.

#![no_main]

#[path = "../session_harness.rs"]
mod session_harness;

libfuzzer_sys::fuzz_target!(|input: &[u8]| session_harness::session(input));
