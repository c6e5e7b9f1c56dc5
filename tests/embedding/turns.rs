//! Checks that each input source gets a time slice of every event loop iteration, and that excess work waits without blocking
//! other sources.

use std::io::{Read, Write};
use std::net::{TcpStream, UdpSocket};
use std::sync::Arc;
use std::time::{Duration, Instant};

use serfling::gossip::internals::{Message, Ping};
use serfling::log_ring::LogRing;
use serfling::node::Server;
use serfling::reactor::{GossipPort, system_random};
use serfling::rpc::Config;
use serfling::serf::{Serf, SerfConfig};

const HANDSHAKE: &[u8] = b"\x82\xa7Command\xa9handshake\xa3Seq\x00\x81\xa7Version\x01";
/// Number of datagrams. Each takes longer than one time slice to process.
const DATAGRAMS: u64 = 40;
/// A timeout that is generous even on a busy machine.
const FAR: Duration = Duration::from_secs(20);

/// A compound datagram with the maximum number of pings, each of which needs an ack.
fn pings() -> Vec<u8> {
    let (seq, node, source) = (7, "", Ping::default());
    let ping = Message::Ping(Ping {
        seq,
        node: node.into(),
        ..source
    })
    .to_bytes();
    let mut out = vec![7, 255];
    for _ in 0..255 {
        out.extend_from_slice(&(ping.len() as u16).to_be_bytes());
    }
    for _ in 0..255 {
        out.extend_from_slice(&ping);
    }
    out
}

fn server() -> (Server<Serf>, String, std::net::SocketAddr) {
    let port = GossipPort::bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let gossip = port.local_addr();
    let cluster = Serf::new(
        Instant::now(),
        SerfConfig::new("host", gossip),
        system_random(),
    )
    .unwrap();
    let mut server = Server::new(Config::default(), cluster, Arc::new(LogRing::new())).unwrap();
    server.open_gossip_port(port).unwrap();
    let rpc = server.listen(&"127.0.0.1:0".parse().unwrap()).unwrap();
    let rpc = rpc.to_string().trim_start_matches("tcp://").to_owned();
    (server, rpc, gossip)
}

#[test]
fn datagram_flood_does_not_starve_rpc_clients() {
    let (mut server, rpc, gossip) = server();
    let packets_in = |server: &Server<Serf>| {
        let counters = server.node().cluster().gossip().counters();
        counters.packets_in
    };
    let mut client = TcpStream::connect(rpc).unwrap();
    client.write_all(HANDSHAKE).unwrap();
    let flood = UdpSocket::bind("127.0.0.1:0").unwrap();
    let datagram = pings();
    for _ in 0..DATAGRAMS {
        flood.send_to(&datagram, gossip).unwrap();
    }
    let began = Instant::now();
    client.set_nonblocking(true).unwrap();
    let mut bytes = [0; 256];
    let mut answered_after = None;
    let mut turns = 0;
    while packets_in(&server) < DATAGRAMS || answered_after.is_none() {
        let before = packets_in(&server);
        server.turn(Some(Duration::from_millis(20))).unwrap();
        let read = packets_in(&server) - before;
        assert!(read <= 2, "{read} costly datagrams in one turn");
        if (1..DATAGRAMS).contains(&packets_in(&server)) {
            let sleeps = server.poll_timeout();
            assert_eq!(sleeps, Some(Duration::ZERO), "while datagrams wait");
        }
        turns += 1;
        if answered_after.is_none() && matches!(client.read(&mut bytes), Ok(count) if count > 0) {
            answered_after = Some(packets_in(&server));
        }
        assert!(began.elapsed() < FAR, "after {turns} turns");
    }
    let after = answered_after.unwrap();
    assert!(after < DATAGRAMS / 2, "answered after {after} datagrams");
}
