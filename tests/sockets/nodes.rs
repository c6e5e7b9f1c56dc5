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
/// Raises the nodes' limit, so that they accept the large payload.
const USER_EVENT_BYTES_MAX: usize = 9000;

fn gossip_address(server: &Server<Serf>) -> String {
    let local_member = server.node().cluster().local_member();
    local_member.socket_addr().to_string()
}

/// Creates a node on a free port, which joins `seeds` once its event loop runs.
fn new_node(name: &str, seeds: &[String]) -> Server<Serf> {
    let mut config = SerfConfig::new(name, "127.0.0.1:0".parse().unwrap());
    config.gossip.seeds = seeds.to_vec();
    config.user_event_bytes_max = USER_EVENT_BYTES_MAX;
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
    let started_at = Instant::now();
    loop {
        assert!(started_at.elapsed() < TEST_TIMEOUT, "{description}");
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
    // Nothing listens on this port. The receiver must report this seed as failed, and still join through the
    // sender.
    let closed_address = "127.0.0.1:1";
    let mut sender = new_node("sender", &[]);
    let seed_address = gossip_address(&sender);
    let mut receiver = new_node("receiver", &[closed_address.into(), seed_address]);
    turn_until_event(
        &mut [&mut receiver],
        "the unreachable seed fails",
        |event| matches!(event, NodeEvent::Output(Output::SeedFailed { seed, .. }) if &**seed == closed_address),
    );
    let started_at = Instant::now();
    let is_alone = |node: &Server<Serf>| node.node().cluster().member_count() == 1;
    while is_alone(&sender) || is_alone(&receiver) {
        assert!(
            started_at.elapsed() < TEST_TIMEOUT,
            "the nodes did not join in time"
        );
        for node in [&mut sender, &mut receiver] {
            node.turn(Some(Duration::from_millis(5))).unwrap();
        }
    }
    sender.with_cluster(|serf, now| {
        let payload = vec![b'x'; LARGE_PAYLOAD_BYTES];
        serf.user_event(now, "large", &payload, false).unwrap();
    });
    let is_large_event = |event: &NodeEvent| matches!(event, NodeEvent::Event(Event::User(event)) if event.payload.len() == LARGE_PAYLOAD_BYTES);
    // The sender delivers the event too, so the receiver's copy is the second one.
    for description in ["the sender's large event", "the receiver's large event"] {
        turn_until_event(
            &mut [&mut sender, &mut receiver],
            description,
            is_large_event,
        );
    }
    receiver.leave();
    let started_at = Instant::now();
    let sees_left_member = |node: &Server<Serf>| {
        let members = node.node().cluster().members();
        members
            .iter()
            .any(|member| member.status == MemberStatus::Left)
    };
    while !receiver.is_stopped() || !sees_left_member(&sender) {
        assert!(
            started_at.elapsed() < TEST_TIMEOUT,
            "the node did not leave in time"
        );
        for node in [&mut sender, &mut receiver] {
            node.turn(Some(Duration::from_millis(5))).unwrap();
        }
    }
}

/// A join with `replay` transfers past events in the push/pull. These exceed 64 KiB, so helper threads encrypt and
/// decrypt the transfer.
#[test]
fn large_encrypted_history_is_replayed_on_join() {
    const EVENT_COUNT: usize = 20;
    let [mut sender, mut receiver] = ["sender", "receiver"].map(|name| {
        let mut config = SerfConfig::new(name, "127.0.0.1:0".parse().unwrap());
        config.gossip.envelope.keyring = Some(Keyring::new(EncryptionKey::new(&[7; 16]).unwrap()));
        // The repetitive payloads would compress to far less than 64 KiB.
        config.gossip.envelope.compress = false;
        config.user_event_bytes_max = USER_EVENT_BYTES_MAX;
        Server::serf(config, Default::default()).unwrap()
    });
    sender.with_cluster(|serf, now| {
        for index in 0..EVENT_COUNT {
            serf.user_event(now, "large", &[index as u8; LARGE_PAYLOAD_BYTES], false)
                .unwrap();
        }
    });
    receiver.enable_events();
    let addresses = vec![gossip_address(&sender)];
    receiver.with_cluster(|serf, now| {
        serf.start(
            now,
            Operation::Join {
                addresses,
                replay: true,
            },
        )
    });
    let received_count = Cell::new(0);
    turn_until_event(
        &mut [&mut sender, &mut receiver],
        "all events are replayed",
        |event| {
            let is_user_event = matches!(event, NodeEvent::Event(Event::User(_)));
            received_count.set(received_count.get() + usize::from(is_user_event));
            received_count.get() == EVENT_COUNT
        },
    );
}
