//! Fuzzes the DNS server. Run with `fuzz/run SECONDS dns`.

#![no_main]

#[path = "../dns_harness.rs"]
mod dns_harness;
#[path = "../harness.rs"]
mod harness;

libfuzzer_sys::fuzz_target!(|data: &[u8]| dns_harness::dns(data));
