//! CLI tests, compared with Serf: accepted arguments, output and exit codes.

#![allow(
    clippy::expect_used,
    clippy::panic,
    clippy::unwrap_used,
    reason = "a test fails by panicking"
)]

mod acceptance;
#[cfg(feature = "bench")]
mod bench;
mod check;
mod command_lines;
mod commands;
#[path = "../common/mod.rs"]
mod common;
mod completions;
mod hostile_server;
mod members_watch;
mod outcomes;
mod terminal;
#[cfg(feature = "top")]
mod top;
