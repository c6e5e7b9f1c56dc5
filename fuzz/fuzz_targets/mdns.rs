//! Fuzzes the multicast DNS querier and responder. Run with `fuzz/run SECONDS mdns`.

#![no_main]

#[path = "../mdns_harness.rs"]
mod mdns_harness;

libfuzzer_sys::fuzz_target!(|input: &[u8]| mdns_harness::mdns(input));
