//! Fuzzes the DNS server. Run with `fuzz/run SECONDS dns`.

#![no_main]

#[path = "../dns_harness.rs"]
mod dns_harness;
#[path = "../session_harness.rs"]
mod session_harness;

libfuzzer_sys::fuzz_target!(|input: &[u8]| dns_harness::dns(input));
