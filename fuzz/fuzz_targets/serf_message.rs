//! Fuzzes the codecs of Serf's gossip messages. Run with `fuzz/run SECONDS serf_message`.

#![no_main]

#[path = "../decode_harness.rs"]
mod decode_harness;

libfuzzer_sys::fuzz_target!(|input: &[u8]| decode_harness::serf_message(input));
