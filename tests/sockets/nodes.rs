//! Smoke test of the gossip transport on each platform: two embedded nodes join, exchange an event and leave over
//! real UDP and TCP sockets.

use std::cell::Cell;
use std::time::{Duration, Instant};

use serfling::cluster::{Cluster, Output};
use serfling::gossip::{EncryptionKey, Keyring};
use serfling::model::{Event, MemberStatus, Operation};
use serfling::node::{NodeEvent, Server};
use serfling::serf::{Serf, SerfConfig};

use super::TEST_TIMEOUT;

/// A payload size that is too large for a UDP packet, so that the event is sent over TCP.
const LARGE_PAYLOAD_BYTES: usize = 5000;

fn start_node(name: &str, seeds: &[String]) -> Server<Serf> {
    let mut config = SerfConfig::new(name, "127.0.0.1:0".parse().unwrap());
    config.gossip.seeds = seeds.to_vec();
    config.user_event_bytes_max = 9000;
    let mut server = Server::serf(config, Default::default()).unwrap();
    server.enable_events();
    server
}

/// Runs the nodes' event loops in turn until one of them emits a matching event. Panics with `description` on
/// timeout.
fn turn_until_event(
    nodes: &mut [&mut Server<Serf>],
    description: &str,
    is_match: impl Fn(&NodeEvent) -> bool,
) {
    let started = Instant::now();
    loop {
        assert!(started.elapsed() < TEST_TIMEOUT, "{description}");
        for node in &mut *nodes {
            node.turn(Some(Duration::from_millis(5))).unwrap();
            while let Some(event) = node.poll_event() {
                if is_match(&event) {
                    return;
                }
            }
        }
    }
}

#[test]
fn nodes_join_exchange_large_event_and_leave() {
    // Nothing listens on this port. The second node must report that seed as failed, and still join through the
    // other.
    let closed_address = "127.0.0.1:1";
    let mut first = start_node("first", &[]);
    let seed_address = first
        .node()
        .cluster()
        .local_member()
        .socket_addr()
        .to_string();
    let mut second = start_node("second", &[closed_address.into(), seed_address]);
    turn_until_event(
        &mut [&mut second],
        "a dead seed fails",
        |event| matches!(event, NodeEvent::Output(Output::SeedFailed { seed, .. }) if &**seed == closed_address),
    );
    let started = Instant::now();
    let is_alone = |node: &Server<Serf>| node.node().cluster().member_count() == 1;
    while is_alone(&first) || is_alone(&second) {
        assert!(
            started.elapsed() < TEST_TIMEOUT,
            "the nodes did not join in time"
        );
        for node in [&mut first, &mut second] {
            node.turn(Some(Duration::from_millis(5))).unwrap();
        }
    }
    first.with_cluster(|serf, now| {
        let payload = vec![b'x'; LARGE_PAYLOAD_BYTES];
        serf.user_event(now, "large", &payload, false).unwrap();
    });
    let is_large_event = |event: &NodeEvent| matches!(event, NodeEvent::Event(Event::User(event)) if event.payload.len() == LARGE_PAYLOAD_BYTES);
    // The sender delivers the event too, so the receiver's copy is the second one.
    for description in ["the sender's large event", "the receiver's large event"] {
        turn_until_event(&mut [&mut first, &mut second], description, is_large_event);
    }
    second.leave();
    let started = Instant::now();
    let sees_left_member = |node: &Server<Serf>| {
        let members = node.node().cluster().members();
        members
            .iter()
            .any(|member| member.status == MemberStatus::Left)
    };
    while !second.is_stopped() || !sees_left_member(&first) {
        assert!(
            started.elapsed() < TEST_TIMEOUT,
            "the node did not leave in time"
        );
        for node in [&mut first, &mut second] {
            node.turn(Some(Duration::from_millis(5))).unwrap();
        }
    }
}

/// The history exceeds 64 KiB, so helper threads encrypt and decrypt it.
#[test]
fn large_encrypted_history_is_replayed_to_a_joining_node() {
    const EVENT_COUNT: usize = 20;
    let [mut first, mut second] = ["first", "second"].map(|name| {
        let mut config = SerfConfig::new(name, "127.0.0.1:0".parse().unwrap());
        config.gossip.envelope.keyring = Some(Keyring::new(EncryptionKey::new(&[7; 16]).unwrap()));
        config.gossip.envelope.compress = false;
        config.user_event_bytes_max = 9000;
        Server::serf(config, Default::default()).unwrap()
    });
    first.with_cluster(|serf, now| {
        for index in 0..EVENT_COUNT {
            serf.user_event(now, "large", &[index as u8; LARGE_PAYLOAD_BYTES], false)
                .unwrap();
        }
    });
    second.enable_events();
    let addresses = vec![
        first
            .node()
            .cluster()
            .local_member()
            .socket_addr()
            .to_string(),
    ];
    second.with_cluster(|serf, now| {
        serf.start(
            now,
            Operation::Join {
                addresses,
                replay: true,
            },
        )
    });
    let received = Cell::new(0);
    turn_until_event(
        &mut [&mut first, &mut second],
        "all events are replayed",
        |event| {
            let is_user_event = matches!(event, NodeEvent::Event(Event::User(_)));
            received.set(received.get() + usize::from(is_user_event));
            received.get() == EVENT_COUNT
        },
    );
}
