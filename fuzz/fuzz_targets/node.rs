//! Fuzzes a node with sequences of valid messages and API calls. Run with `fuzz/run SECONDS node`.

#![no_main]

#[path = "../node_harness.rs"]
mod node_harness;

libfuzzer_sys::fuzz_target!(|input: &[u8]| node_harness::node(input));
