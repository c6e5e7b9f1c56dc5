//! Fuzzes the RPC codecs. Run with `fuzz/run SECONDS request`.

#![no_main]

#[path = "../decode_harness.rs"]
mod decode_harness;

libfuzzer_sys::fuzz_target!(|input: &[u8]| decode_harness::request(input));
