//! Fuzzes incremental MessagePack framing. Run with `fuzz/run SECONDS frame`.

#![no_main]

#[path = "../harness.rs"]
mod harness;

libfuzzer_sys::fuzz_target!(|data: &[u8]| harness::frame(data));
