//! Fuzzes for inputs that stall the event loop. Run with `fuzz/run SECONDS cost`.

#![no_main]

#[path = "../cost_harness.rs"]
mod cost_harness;

libfuzzer_sys::fuzz_target!(|input: &[u8]| cost_harness::cost(input));
