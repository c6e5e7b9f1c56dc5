//! Fuzzes for inputs that stall the event loop. Run with `fuzz/run SECONDS cost`.

#![no_main]

#[path = "../cost_harness.rs"]
mod cost_harness;

libfuzzer_sys::fuzz_target!(|data: &[u8]| cost_harness::run(data));
