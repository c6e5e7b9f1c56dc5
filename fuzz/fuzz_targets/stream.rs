//! Fuzzes the gossip stream codec. Run with `fuzz/run SECONDS stream`.

#![no_main]

#[path = "../decode_harness.rs"]
mod decode_harness;

libfuzzer_sys::fuzz_target!(|input: &[u8]| decode_harness::stream(input));
