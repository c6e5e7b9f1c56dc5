//! Fuzzes the configuration file parser. Run with `fuzz/run SECONDS config`.

#![no_main]

#[path = "../decode_harness.rs"]
mod decode_harness;

libfuzzer_sys::fuzz_target!(|input: &[u8]| decode_harness::config(input));
