//! Fuzzes the gossip packet codec. Run with `fuzz/run SECONDS packet`.

#![no_main]

#[path = "../decode_harness.rs"]
mod decode_harness;

libfuzzer_sys::fuzz_target!(|input: &[u8]| decode_harness::packet(input));
