//! Fuzzes the compilation and matching of regular expressions. Run with `fuzz/run SECONDS expression`.

#![no_main]

#[path = "../expression_harness.rs"]
mod expression_harness;

libfuzzer_sys::fuzz_target!(|data: &[u8]| expression_harness::expression(data));
