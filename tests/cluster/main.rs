//! Integration tests with real clusters of Serf and serfling agents.

#![allow(
    clippy::expect_used,
    clippy::panic,
    clippy::unwrap_used,
    reason = "a test fails by panicking"
)]

mod addresses;
mod broken_paths;
mod cluster;
#[path = "../common/mod.rs"]
mod common;
mod delivery;
mod diagnostics;
#[cfg(feature = "cli")]
mod discovery;
mod disk;
mod encryption;
mod events;
mod faults;
mod golden;
mod large_messages;
mod membership;
mod non_utf8;
mod protected_mode;
mod replay_attacks;
mod slow_disk;
mod storage;
mod upgrade;
