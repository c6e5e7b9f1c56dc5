//! Fuzzes persistent connections, which carry batches of user messages. Run with
//! `fuzz/run SECONDS batches`.

#![no_main]

#[path = "../gossip_harness.rs"]
mod gossip_harness;

libfuzzer_sys::fuzz_target!(|input: &[u8]| gossip_harness::batches(input));
