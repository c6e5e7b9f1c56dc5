//! Smoke test of the gossip transport on each platform: two embedded nodes join, exchange events
//! and leave over real UDP and TCP sockets.

use serfling::client::ClientOptions;
use serfling::{Config, Event, Events, MemberStatus, Node};

use super::TEST_TIMEOUT;

/// A payload size that is too large for a UDP packet, so that the event is sent over TCP.
const LARGE_PAYLOAD_BYTES: usize = 5000;

fn config(name: &str) -> Config {
    let config = Config::new(name).bind(([127, 0, 0, 1], 0).into());
    config.user_event_size_limit(9000)
}

fn assert_large_event_arrives(events: &mut Events) {
    let event = events.next().wait_timeout(TEST_TIMEOUT).unwrap();
    assert!(
        matches!(event, Some(Event::User(event)) if event.payload().len() == LARGE_PAYLOAD_BYTES)
    );
}

#[test]
fn nodes_join_exchange_large_event_and_leave() {
    let (sender, _) = Node::start(config("sender")).unwrap();
    // Nothing listens at the first seed.
    let seeds = [([127, 0, 0, 1], 1).into(), sender.addr()];
    let (receiver, mut events) = Node::start(config("receiver").seeds(seeds)).unwrap();
    let mut watch = sender.watch_members();
    let mut wait_for_status = |status| loop {
        let members = watch.next().wait_timeout(TEST_TIMEOUT).unwrap().unwrap();
        if members.get("receiver").map(|member| member.status()) == Some(status) {
            break;
        }
    };
    wait_for_status(MemberStatus::Alive);
    let payload = [b'x'; LARGE_PAYLOAD_BYTES];
    sender.broadcast("large", payload).wait().unwrap();
    assert_large_event_arrives(&mut events);
    receiver.leave().wait().unwrap();
    std::net::UdpSocket::bind(receiver.addr()).expect("the port is free");
    wait_for_status(MemberStatus::Left);
}

/// A join with `replay` transfers past events. These exceed 64 KiB, so helper threads encrypt and
/// decrypt the transfer.
#[test]
fn large_encrypted_history_is_replayed_on_join() {
    const EVENT_COUNT: usize = 20;
    let start = |name| {
        let config = config(name).encryption_key("BwcHBwcHBwcHBwcHBwcHBw==");
        Node::start(config.rpc_addr("127.0.0.1:0".parse().unwrap())).unwrap()
    };
    let (sender, _) = start("sender");
    let (receiver, mut events) = start("receiver");
    // A linear congruential generator, because repetitive payloads would compress to far less than
    // 64 KiB.
    let mut state = 1_u32;
    for _ in 0..EVENT_COUNT {
        let mut payload = Vec::new();
        for _ in 0..LARGE_PAYLOAD_BYTES {
            payload.push(state.to_be_bytes()[0]);
            state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        }
        sender.broadcast("large", payload).wait().unwrap();
    }
    let options = ClientOptions::new(receiver.rpc_addr().unwrap().clone());
    let client = options.connect().wait().unwrap();
    client
        .join_with_replay([sender.addr().to_string()])
        .wait()
        .unwrap();
    for _ in 0..EVENT_COUNT {
        assert_large_event_arrives(&mut events);
    }
}
