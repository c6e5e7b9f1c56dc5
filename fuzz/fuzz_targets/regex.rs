//! Fuzzes the compilation and matching of regular expressions. Run with `fuzz/run SECONDS regex`.

#![no_main]

#[path = "../regex_harness.rs"]
mod regex_harness;

libfuzzer_sys::fuzz_target!(|input: &[u8]| regex_harness::regex(input));
