//! Fuzzes a node's gossip layer with arbitrary bytes. Run with `fuzz/run SECONDS gossip`.

#![no_main]

#[path = "../gossip_harness.rs"]
mod gossip_harness;

libfuzzer_sys::fuzz_target!(|input: &[u8]| gossip_harness::gossip(input));
