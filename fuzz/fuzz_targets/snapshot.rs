//! Fuzzes snapshot recovery. Run with `fuzz/run SECONDS snapshot`.

#![no_main]

#[path = "../gossip_harness.rs"]
mod gossip_harness;

libfuzzer_sys::fuzz_target!(|input: &[u8]| gossip_harness::snapshot(input));
