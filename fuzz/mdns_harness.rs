//! Fuzzes the multicast DNS querier and responder with arbitrary packets.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use serfling::internal::cluster::mdns::{Destination, Mdns, SocketKind};

/// Upper bound on a response, which holds only a few echoed questions and this node's records.
const RESPONSE_BYTES_MAX: usize = 512;
/// Upper bound on a follow-up query, which repeats instance names from the input. It must fit in
/// one Ethernet frame.
const QUERY_BYTES_MAX: usize = 1440;
/// Upper bound on the packets that the node sends after it has received the input on both sockets.
const SENT_PACKETS_MAX: usize = 3;
/// How long the timers run. This ends before the next round of queries, so every packet is caused
/// by the input.
const OBSERVATION_PERIOD: Duration = Duration::from_millis(900);

/// Entry point of the `mdns` fuzz target. Delivers the input as a packet on both sockets. The
/// node's responses must be limited in number and size, and every discovered address must be
/// joinable.
pub(crate) fn mdns(input: &[u8]) {
    let started_at = Instant::now();
    let local_addr: SocketAddr = ([10, 0, 0, 1], 7946).into();
    let mut mdns =
        Mdns::new(started_at, "zz", "web", local_addr, [9; 32]).expect("the cluster name is valid");
    mdns.handle_timeout(started_at);
    assert!(
        mdns.poll_transmit().is_some(),
        "the first query is sent immediately"
    );
    let from: SocketAddr = ([10, 0, 0, 2], 40_000).into();
    mdns.handle_packet(started_at, SocketKind::Group, from, input);
    mdns.handle_packet(started_at, SocketKind::Query, from, input);
    let mut sent_count = 0;
    let mut now = started_at;
    while now <= started_at + OBSERVATION_PERIOD {
        mdns.handle_timeout(now);
        while let Some(transmit) = mdns.poll_transmit() {
            let bytes_max = match transmit.to {
                Destination::MulticastQuery => QUERY_BYTES_MAX,
                Destination::Unicast(_) => RESPONSE_BYTES_MAX,
            };
            assert!(transmit.payload.len() <= bytes_max, "{transmit:?}");
            sent_count += 1;
        }
        let deadline = mdns.poll_timeout().expect("there is always a next round");
        now = deadline.max(now + Duration::from_millis(1));
    }
    assert!(
        sent_count <= SENT_PACKETS_MAX,
        "sent {sent_count} packets after receiving two"
    );
    while let Some(addrs) = mdns.poll_discovered() {
        for addr in addrs {
            assert!(addr.port() != 0 && !addr.ip().is_unspecified() && !addr.ip().is_multicast());
        }
    }
}
