//! Tests of the command-line interface, run as a real process. Where Serf has the same command, its
//! accepted arguments, output and exit codes are the reference.

#![allow(
    clippy::expect_used,
    clippy::panic,
    clippy::unwrap_used,
    reason = "a test fails by panicking"
)]

mod acceptance;
#[cfg(feature = "tools")]
mod bench;
mod check;
mod check_before_restart;
mod commands;
#[path = "../common/mod.rs"]
mod common;
mod completions;
mod hostile_server;
mod keys;
mod members_watch;
mod pipes;
mod request;
mod terminal;
#[cfg(feature = "tools")]
mod top;
mod usage_errors;
mod warnings;
