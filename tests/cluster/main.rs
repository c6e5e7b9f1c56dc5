//! Integration tests with real clusters of Serf and serfling agents.

#![allow(
    clippy::expect_used,
    clippy::panic,
    clippy::unwrap_used,
    reason = "a test fails by panicking"
)]

mod addresses;
mod bytes;
mod cluster;
#[path = "../common/mod.rs"]
mod common;
mod delivery;
#[cfg(feature = "mdns")]
mod discovery;
mod disk;
mod encryption;
mod events;
mod faults;
mod golden;
mod large;
mod membership;
mod operators;
mod paths;
mod recordings;
mod slow_disk;
mod storage;
mod upgrade;
