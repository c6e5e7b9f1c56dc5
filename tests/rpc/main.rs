//! Tests of the client protocols (RPC, HTTP and DNS), compared with Serf where applicable.

#![allow(
    clippy::expect_used,
    clippy::panic,
    clippy::unwrap_used,
    reason = "a test fails by panicking"
)]

mod applications;
#[path = "../common/mod.rs"]
mod common;
mod differential;
mod expressions;
mod http;
mod python_clients;
mod reference_page;
mod server;
mod third_party;
