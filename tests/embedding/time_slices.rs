//! Checks fair scheduling in the event loop: each input source gets a time slice of every iteration, and its excess
//! work waits for the next one instead of blocking other sources.

use std::io::{Read, Write};
use std::net::{TcpStream, UdpSocket};
use std::sync::Arc;
use std::time::{Duration, Instant};

use serfling::gossip::internals::{GossipMessage, Ping};
use serfling::log_ring::LogRing;
use serfling::node::Server;
use serfling::reactor::{GossipPort, system_random};
use serfling::rpc::Config;
use serfling::serf::{Serf, SerfConfig};

/// `{"Command": "handshake", "Seq": 0} {"Version": 1}` in MessagePack.
const HANDSHAKE: &[u8] = b"\x82\xa7Command\xa9handshake\xa3Seq\x00\x81\xa7Version\x01";
/// Number of datagrams in the flood. Each takes longer than one time slice to process.
const DATAGRAM_COUNT: u64 = 40;
/// Timeout for the whole test, generous enough for a busy machine.
const TEST_TIMEOUT: Duration = Duration::from_secs(20);

/// A compound datagram with the maximum number of pings, each of which needs an ack.
fn compound_pings() -> Vec<u8> {
    let (seq, node, defaults) = (7, "", Ping::default());
    let ping = GossipMessage::Ping(Ping {
        seq,
        node: node.into(),
        ..defaults
    })
    .to_bytes();
    // A compound message is type 7, the number of parts, each part's length, and then the parts.
    let mut datagram = vec![7, 255];
    for _ in 0..255 {
        datagram.extend_from_slice(&(ping.len() as u16).to_be_bytes());
    }
    for _ in 0..255 {
        datagram.extend_from_slice(&ping);
    }
    datagram
}

/// Creates a server with a gossip port. Returns the server, its RPC address and its gossip address.
fn bind_server() -> (Server<Serf>, String, std::net::SocketAddr) {
    let gossip_port = GossipPort::bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let gossip_addr = gossip_port.local_addr();
    let cluster = Serf::new(
        Instant::now(),
        SerfConfig::new("host", gossip_addr),
        system_random(),
    )
    .unwrap();
    let mut server = Server::new(Config::default(), cluster, Arc::new(LogRing::new())).unwrap();
    server.open_gossip_port(gossip_port).unwrap();
    let rpc_address = server.listen(&"127.0.0.1:0".parse().unwrap()).unwrap();
    let rpc_address = rpc_address
        .to_string()
        .trim_start_matches("tcp://")
        .to_owned();
    (server, rpc_address, gossip_addr)
}

#[test]
fn datagram_flood_does_not_starve_rpc_clients() {
    let (mut server, rpc_address, gossip_addr) = bind_server();
    let packets_in = |server: &Server<Serf>| {
        let counters = server.node().cluster().gossip().stats();
        counters.packets_in
    };
    let mut client = TcpStream::connect(rpc_address).unwrap();
    client.write_all(HANDSHAKE).unwrap();
    let attacker = UdpSocket::bind("127.0.0.1:0").unwrap();
    let datagram = compound_pings();
    for _ in 0..DATAGRAM_COUNT {
        attacker.send_to(&datagram, gossip_addr).unwrap();
    }
    let started = Instant::now();
    client.set_nonblocking(true).unwrap();
    let mut buffer = [0; 256];
    let mut packets_before_response = None;
    let mut iteration_count = 0;
    while packets_in(&server) < DATAGRAM_COUNT || packets_before_response.is_none() {
        let packets_before = packets_in(&server);
        server.turn(Some(Duration::from_millis(20))).unwrap();
        let packets_read = packets_in(&server) - packets_before;
        assert!(
            packets_read <= 2,
            "{packets_read} expensive datagrams in one iteration"
        );
        if (1..DATAGRAM_COUNT).contains(&packets_in(&server)) {
            let timeout = server.poll_timeout();
            assert_eq!(
                timeout,
                Some(Duration::ZERO),
                "the server must not sleep while datagrams are queued"
            );
        }
        iteration_count += 1;
        if packets_before_response.is_none()
            && matches!(client.read(&mut buffer), Ok(len) if len > 0)
        {
            packets_before_response = Some(packets_in(&server));
        }
        assert!(
            started.elapsed() < TEST_TIMEOUT,
            "timed out after {iteration_count} iterations"
        );
    }
    let packet_count = packets_before_response.unwrap();
    assert!(
        packet_count < DATAGRAM_COUNT / 2,
        "the client got its response only after {packet_count} datagrams"
    );
}
