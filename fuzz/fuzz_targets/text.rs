//! Fuzzes the parsers for durations, addresses, filters and encryption keys. Run with
//! `fuzz/run SECONDS text`.

#![no_main]

#[path = "../decode_harness.rs"]
mod decode_harness;

libfuzzer_sys::fuzz_target!(|input: &[u8]| decode_harness::text(input));
