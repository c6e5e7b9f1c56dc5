//! Fuzzes the DNS server with arbitrary client input.

use rand::SeedableRng;
use rand::rngs::StdRng;
use serfling::internal::server::connections::Service;
use serfling::internal::server::dns::{
    AMPLIFICATION_FACTOR_MAX, DnsQuerySource, DnsServer, PACKET_BYTES_MAX,
};
use serfling::internal::util::time_slice::{Clock, PHASE_SLICE_DURATION};

use super::session_harness::run_session;

/// Entry point of the `dns` fuzz target. Sends the input as a DNS client over a stream, with the
/// checks of `run_session`. The input is also sent as a single UDP packet from a remote host, and
/// the response must stay within the amplification limit, which protects against DNS reflection
/// attacks.
pub(crate) fn dns(input: &[u8]) {
    run_session(input, Service::Dns, |node| {
        let new_server =
            || DnsServer::new("serf", 1, StdRng::seed_from_u64(5)).expect("the domain is valid");
        node.set_dns(new_server());
        // The same three steps as in the event loop.
        let mut server = new_server();
        let cluster = node.cluster();
        let Some(mut lookup) = server.begin_lookup(input, DnsQuerySource::RemoteUdp, cluster)
        else {
            return;
        };
        let slice = Clock::Simulated.new_slice(PHASE_SLICE_DURATION);
        while server.advance_lookup(&mut lookup, &slice).is_pending() {}
        let response_len = server.finish_lookup(lookup, cluster).len();
        assert!(response_len <= PACKET_BYTES_MAX.min(AMPLIFICATION_FACTOR_MAX * input.len()));
    });
}
