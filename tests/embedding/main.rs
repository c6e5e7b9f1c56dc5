//! Tests of the library embedded in a host application.

#![allow(
    clippy::duplicate_mod,
    clippy::expect_used,
    clippy::panic,
    clippy::unwrap_used,
    reason = "a test fails by panicking, and examples share files"
)]

mod apart;
#[path = "../common/mod.rs"]
mod common;
mod examples;
mod nested;
mod programs;
mod serf_commands;
mod server;
mod turns;
mod values;
