//! Tests of the agent as a daemon: configuration, handlers, logging, signals and startup.

#![allow(
    clippy::expect_used,
    clippy::panic,
    clippy::unwrap_used,
    reason = "a test fails by panicking"
)]

#[path = "../common/mod.rs"]
mod common;
mod configuration;
mod configuration_files;
mod disks;
mod handlers;
mod journal;
mod local_users;
mod log_lines;
mod lost_wakeups;
mod observability;
mod pauses;
mod planted_files;
mod released_formats;
mod secret_delivery;
mod security;
mod seeds;
mod service_discovery;
mod shutdown;
mod signals;
mod start_scripts;
mod state_files;
mod typed_input;
