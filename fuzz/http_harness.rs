//! Fuzzes the HTTP server with arbitrary client input.

use std::time::Instant;

use serfling::internal::server::connections::Service;
use serfling::internal::server::http::{Config, HttpServer};

use super::session_harness::run_session;

/// Entry point of the `http` fuzz target. Sends the input as an HTTP client, with the checks of
/// `run_session`. The lowest bit of the first byte selects the API or the metrics endpoint.
pub(crate) fn http(input: &[u8]) {
    let service = match input.first() {
        Some(flags) if flags & 1 != 0 => Service::Metrics,
        _ => Service::Http,
    };
    run_session(input, service, |node| {
        let server = HttpServer::new(Instant::now(), Config::default());
        node.set_http(server.expect("the configuration is valid"));
    });
}
