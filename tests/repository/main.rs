//! Checks of the repository itself: module layering, documentation, recipes, packaging and
//! generated files.

#![allow(
    clippy::expect_used,
    clippy::panic,
    clippy::unwrap_used,
    reason = "a test fails by panicking"
)]

#[path = "../common/mod.rs"]
mod common;
mod configuration_page;
mod deployments;
mod documentation;
mod draining;
mod handler_guide;
mod installed_agent;
mod layers;
mod printed_keys;
mod recipes;
mod reference_pages;
mod release;
mod small_hosts_page;
