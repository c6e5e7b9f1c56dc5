//! Fuzzes the DNS server with arbitrary client input.

use rand::SeedableRng;
use rand::rngs::StdRng;
use serfling::internal::dns::{
    AMPLIFICATION_FACTOR_MAX, DnsQuerySource, DnsServer, PACKET_BYTES_MAX,
};
use serfling::internal::rpc::Service;

use super::session_harness::run_session;

/// Entry point of the `dns` fuzz target. Sends the input as a DNS client over a stream, with the checks of
/// `run_session`. The input is also sent as a single UDP packet from a remote host, and the response must stay
/// within the amplification limit, which protects against DNS reflection attacks.
pub(crate) fn dns(input: &[u8]) {
    run_session(input, Service::Dns, |node| {
        let server = DnsServer::new("serf", 1, StdRng::seed_from_u64(5));
        node.set_dns(server.expect("the domain is valid"));
        let response = node.handle_dns_packet(DnsQuerySource::RemoteUdp, input);
        let response_len = response.map_or(0, |response| response.len());
        assert!(response_len <= PACKET_BYTES_MAX.min(AMPLIFICATION_FACTOR_MAX * input.len()));
    });
}
