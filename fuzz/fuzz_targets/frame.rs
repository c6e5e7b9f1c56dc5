//! Fuzzes incremental MessagePack framing. Run with `fuzz/run SECONDS frame`.

#![no_main]

#[path = "../session_harness.rs"]
mod session_harness;

libfuzzer_sys::fuzz_target!(|input: &[u8]| session_harness::frame(input));
