//! Fuzzes the multicast DNS querier and responder with arbitrary packets.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use serfling::mdns::{Mdns, SocketKind};

/// Upper bound on a response, which holds only a few echoed questions and this node's records.
const RESPONSE_BYTES_MAX: usize = 512;

/// Entry point of the `mdns` fuzz target. Delivers the input as a packet on both sockets. The node's responses must
/// be limited in number and size, and every discovered address must be joinable.
pub(crate) fn mdns(data: &[u8]) {
    let start = Instant::now();
    let local_addr: SocketAddr = ([10, 0, 0, 1], 7946).into();
    let mut mdns =
        Mdns::new(start, "zz", "web", local_addr, [9; 32]).expect("the cluster name is valid");
    mdns.handle_timeout(start);
    assert!(
        mdns.poll_transmit().is_some(),
        "the first query is sent immediately"
    );
    let from: SocketAddr = ([10, 0, 0, 2], 40_000).into();
    mdns.handle_packet(start, SocketKind::Group, from, data);
    mdns.handle_packet(start, SocketKind::Query, from, data);
    let mut sent_count = 0;
    let mut now = start;
    // Run the timers until just before the next round, so that only packets caused by the input are counted.
    while now <= start + Duration::from_millis(900) {
        mdns.handle_timeout(now);
        while let Some(transmit) = mdns.poll_transmit() {
            assert!(transmit.payload.len() <= RESPONSE_BYTES_MAX);
            sent_count += 1;
        }
        let deadline = mdns.poll_timeout().expect("there is always a next round");
        now = deadline.max(now + Duration::from_millis(1));
    }
    assert!(
        sent_count <= 3,
        "sent {sent_count} packets after receiving two"
    );
    for addr in std::iter::from_fn(|| mdns.poll_discovered()).flatten() {
        assert!(addr.port() != 0 && !addr.ip().is_unspecified() && !addr.ip().is_multicast());
    }
}
