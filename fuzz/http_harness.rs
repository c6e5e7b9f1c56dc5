//! Fuzzes the HTTP server with arbitrary client input.

use std::time::Instant;

use serfling::http::{Config, HttpServer};
use serfling::rpc::Service;

use super::harness::conversation;

/// Like `harness::session`, but over HTTP. The lowest bit of the first byte selects the API or the metrics endpoint.
pub(crate) fn http(data: &[u8]) {
    let service = match data.first() {
        Some(how) if how & 1 != 0 => Service::Metrics,
        _ => Service::Http,
    };
    conversation(data, service, |node| {
        let http = HttpServer::new(Instant::now(), Config::default());
        node.set_http(http.expect("it starts"));
    });
}
