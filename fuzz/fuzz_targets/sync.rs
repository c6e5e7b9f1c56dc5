//! Fuzzes event syncs, which repair missed user events over TCP. Run with `fuzz/run SECONDS sync`.

#![no_main]

#[path = "../gossip_harness.rs"]
mod gossip_harness;

libfuzzer_sys::fuzz_target!(|input: &[u8]| gossip_harness::sync(input));
