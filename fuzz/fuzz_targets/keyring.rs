//! Fuzzes the keyring file parser. Run with `fuzz/run SECONDS keyring`.

#![no_main]

#[path = "../gossip_harness.rs"]
mod gossip_harness;

libfuzzer_sys::fuzz_target!(|input: &[u8]| gossip_harness::keyring(input));
