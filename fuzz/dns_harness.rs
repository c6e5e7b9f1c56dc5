//! Fuzzes the DNS server with arbitrary client input.

use rand::SeedableRng;
use rand::rngs::StdRng;
use serfling::dns::{AMPLIFICATION_MAX, Dns, PACKET_BYTES_MAX, Source};
use serfling::rpc::Service;

use super::harness::conversation;

/// Like `harness::session`, but over DNS. The input is also sent as a single packet from a remote host, for which the response
/// size is limited.
pub(crate) fn dns(data: &[u8]) {
    conversation(data, Service::Dns, |node| {
        let dns = Dns::new("serf", 1, StdRng::seed_from_u64(5));
        node.set_dns(dns.expect("a domain"));
        let answer = node.answer_packet(Source::Elsewhere, data);
        let bytes = answer.map_or(0, |answer| answer.len());
        assert!(bytes <= PACKET_BYTES_MAX.min(AMPLIFICATION_MAX * data.len()));
    });
}
