//! Packets for a host without power wait for ARP, and fill the sender's socket buffer meanwhile.

use crate::common::agent::AgentKind::Serfling;
use crate::testbed::{Network, Node, TEST_TIMEOUT, wait_for_cluster, wait_until};

/// The bytes in the send buffer of the only IPv4 UDP socket on the node's host.
fn unsent_bytes(node: &Node<'_>) -> usize {
    let table = std::fs::read_to_string(format!("/proc/{}/net/udp", node.agent.pid())).unwrap();
    let socket = table.lines().nth(1).unwrap();
    let queues = socket.split_whitespace().nth(4).unwrap();
    let (send_queue, _) = queues.split_once(':').unwrap();
    usize::from_str_radix(send_queue, 16).unwrap()
}

#[test]
#[ignore = "needs namespaces"]
fn request_reaches_live_member_while_events_wait_for_arp() {
    let net = Network::new();
    let [sender_host, live_host, first_host, second_host] = net.hosts();
    // With this profile, the lost hosts stay members while the buffer fills.
    let sender = sender_host.start(Serfling, "sender", "-profile=wan -bind=10.0.0.1");
    let flags = "-profile=wan -join=10.0.0.1 -event-handler=request:hello=true";
    let live = live_host.start(Serfling, "live", flags);
    let first = first_host.start(Serfling, "first", flags);
    let second = second_host.start(Serfling, "second", flags);
    wait_for_cluster(TEST_TIMEOUT, &[&sender, &live, &first, &second]);
    sender.run_cli("request -node=live -timeout=30s hello");

    net.partition(&[&first_host, &second_host]);
    let namespace = &sender_host.namespace;
    // By default, ARP gives up and frees the buffer every three seconds.
    namespace.ip("ntable change name arp_cache dev eth0 retrans 600000");
    namespace.ip("neighbor flush dev eth0");
    // Without this, the request would eventually fall back to TCP. The protocol is given by number,
    // because a minimal system has no `/etc/protocols`.
    namespace.ip("rule add to 10.0.0.2 ipproto 6 prohibit");
    wait_until("the send buffer is full", TEST_TIMEOUT, &[&sender], || {
        let bytes_before = unsent_bytes(&sender);
        for _ in 0..10 {
            sender.run_cli("event tick");
        }
        bytes_before > 0 && unsent_bytes(&sender) == bytes_before
    });
    sender.run_cli("request -node=live -timeout=30s hello");
}
