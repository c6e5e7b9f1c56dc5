//! Fuzzes with `gossip_harness::sync`: `cargo fuzz run sync fuzz/corpus/sync fuzz/seeds/sync`.

#![no_main]

#[path = "../gossip_harness.rs"]
mod gossip_harness;

libfuzzer_sys::fuzz_target!(|data: &[u8]| gossip_harness::sync(data));
