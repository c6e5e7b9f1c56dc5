//! Tests of the failure detector: direct, indirect and TCP probes, suspicion timeouts, and the
//! local health score.
//!
//! The health score is Lifeguard's local health multiplier: 0 is healthy, and a higher score
//! lengthens the probes. With the LAN profile, a ping times out after 500 ms, and a probe fails
//! after one second.

use std::io::ErrorKind;

use super::*;
use crate::cluster::gossip::codec::message::{NodeState, Ping};
use crate::cluster::gossip::diagnostics::observations::TcpOutcome;
use crate::model::StreamId;

/// Returns the receiver and sequence number of each ping among these messages.
fn extract_pings(messages: &[(SocketAddr, Vec<u8>)]) -> Vec<(SocketAddr, u32)> {
    let as_ping = |(to, message): &(SocketAddr, Vec<u8>)| match GossipMessage::decode(message) {
        Ok(GossipMessage::Ping(ping)) => Some((*to, ping.seq)),
        _ => None,
    };
    messages.iter().filter_map(as_ping).collect()
}

/// Advances to the next probe. Returns its receiver and sequence number.
pub(super) fn advance_to_next_probe(fixture: &mut Fixture) -> (SocketAddr, u32) {
    for _ in 0..40 {
        fixture.advance(Duration::from_millis(50));
        if let [ping, ..] = extract_pings(&fixture.drain_messages())[..] {
            return ping;
        }
    }
    panic!("no probe within two seconds");
}

fn receive_ack(fixture: &mut Fixture, seq: u32, payload: &[u8]) {
    fixture.receive(&GossipMessage::Ack(Ack::new(seq, payload)));
}

fn node_state(fixture: &Fixture, host: u8) -> NodeState {
    let name = format!("n{host}");
    fixture
        .gossip
        .members
        .get_by_name(&name)
        .unwrap()
        .node_state()
}

/// The last octet of an address, which is also the number in the peer's name.
fn host_of(addr: SocketAddr) -> u8 {
    match addr {
        SocketAddr::V4(addr) => addr.ip().octets()[3],
        SocketAddr::V6(_) => 0,
    }
}

#[test]
fn member_that_leaves_during_probe_has_no_broken_path() {
    for has_left in [false, true] {
        let mut fixture = Fixture::with_peers(1);
        let (_, seq) = advance_to_next_probe(&mut fixture);
        fixture.advance(Timing::LAN.probe_timeout);
        if has_left {
            fixture.receive(&dead("n2", "n2", 1));
        }
        let gossip = &mut fixture.gossip;
        gossip
            .prober
            .handle_tcp_outcome(&gossip.cx, seq, TcpOutcome::Acked);
        fixture.advance(Timing::LAN.probe_timeout);
        assert_eq!(fixture.gossip.paths().has_broken_path(), !has_left);
    }
}

#[test]
fn acked_probe_reports_rtt_once() {
    let mut fixture = Fixture::with_peers(1);
    let (to, seq) = advance_to_next_probe(&mut fixture);
    assert_eq!(to, addr(2));
    fixture.advance(Duration::from_millis(30));
    receive_ack(&mut fixture, seq, b"coordinate");
    let events = fixture.drain_events();
    let [
        GossipEvent::ProbeAcked {
            name, rtt, payload, ..
        },
    ] = &events[..]
    else {
        panic!("{events:?}");
    };
    assert_eq!((&**name, &payload[..]), ("n2", &b"coordinate"[..]));
    assert!(*rtt >= Duration::from_millis(30) && *rtt < Duration::from_millis(90));
    let stats = fixture.gossip.stats();
    let total_ack_micros = u128::from(stats.probe_ack_micros);
    assert_eq!((stats.probe_acks, total_ack_micros), (1, rtt.as_micros()));
    // A repeated ack and an unknown sequence number have no effect.
    receive_ack(&mut fixture, seq, b"again");
    receive_ack(&mut fixture, 12345, b"");
    assert_eq!(fixture.drain_events(), []);
}

#[test]
fn unresponsive_node_is_probed_indirectly_then_suspected() {
    for (nack_count, expected_score) in [(0, 3), (2, 1), (3, 0), (9, 0)] {
        let mut fixture = Fixture::with_peers(6);
        let (target, seq) = advance_to_next_probe(&mut fixture);
        fixture.advance(Timing::LAN.probe_timeout);
        let commands = fixture.drain_commands();
        let is_connect = |command: &&NetworkCommand| matches!(command, NetworkCommand::Connect { to, .. } if *to == target);
        assert_eq!(commands.iter().filter(is_connect).count(), 1);
        let mut relay_count = 0;
        let mut scratch = PacketScratch::default();
        for command in &commands {
            if let NetworkCommand::SendPacket { to, payload, .. } = command {
                for message in fixture.envelope.open_packet(payload, &mut scratch).unwrap() {
                    if let Ok(GossipMessage::IndirectPing(ping)) = GossipMessage::decode(message) {
                        assert_eq!((ping.seq, ping.target), (seq, Some(target.ip())));
                        assert!(ping.nack && *to != target && *to != addr(1));
                        relay_count += 1;
                    }
                }
            }
        }
        assert_eq!(relay_count, 3);
        // Each relay that sends no nack suggests that this node is the one at fault, and worsens
        // its health score by one (Lifeguard).
        for _ in 0..nack_count {
            fixture.receive(&GossipMessage::Nack(seq));
        }
        assert_eq!(node_state(&fixture, host_of(target)), NodeState::Alive);
        fixture.advance(Duration::from_millis(600));
        assert_eq!(node_state(&fixture, host_of(target)), NodeState::Suspect);
        assert_eq!(fixture.gossip.health_score(), expected_score);
        assert_eq!(fixture.gossip.stats().probes_failed, 1);
    }
}

#[test]
fn next_probe_starts_immediately_after_overrun() {
    let mut fixture = Fixture::with_peers(2);
    // Refuting a suspicion worsens the health score, which lengthens the probe.
    fixture.receive(&suspect("me", 1));
    advance_to_next_probe(&mut fixture);
    for (millis, probe_count) in [(1900, 1), (100, 2)] {
        fixture.advance(Duration::from_millis(millis));
        assert_eq!(fixture.gossip.stats().probes, probe_count);
    }
}

#[test]
fn indirect_ack_completes_probe() {
    let mut fixture = Fixture::with_peers(6);
    let (target, seq) = advance_to_next_probe(&mut fixture);
    fixture.advance(Duration::from_millis(550));
    receive_ack(&mut fixture, seq, b"");
    // An indirect ack yields no round-trip sample.
    assert_eq!(fixture.drain_events(), []);
    fixture.advance(Duration::from_millis(600));
    assert_eq!(node_state(&fixture, host_of(target)), NodeState::Alive);
}

#[test]
fn tcp_ack_completes_probe_and_switches_events_to_streams() {
    let mut fixture = Fixture::with_peers(1);
    let (target, seq) = advance_to_next_probe(&mut fixture);
    fixture.advance(Timing::LAN.probe_timeout);
    let stream = StreamId::outbound(0);
    assert!(
        fixture
            .drain_commands()
            .contains(&NetworkCommand::Connect { stream, to: target })
    );
    fixture.handle_network(NetworkEvent::Connected { stream });
    assert!(matches!(
        &fixture.drain_commands()[..],
        [NetworkCommand::Write { .. }]
    ));

    let ack_bytes = GossipMessage::Ack(Ack::new(seq, b"")).to_bytes();
    let bytes =
        &fixture
            .envelope
            .seal_stream(codec::stream::StreamRole::Acceptor, &ack_bytes, &mut rng())[..];
    fixture.handle_network(NetworkEvent::Received { stream, bytes });
    fixture.advance(Duration::from_millis(700));
    assert_eq!(node_state(&fixture, host_of(target)), NodeState::Alive);
    assert_eq!(fixture.gossip.health_score(), 0);
    assert_eq!(fixture.gossip.stats().probes_tcp, 1);
    // The member is reachable only over TCP, so even a forwarded event is now sent to it on a
    // stream.
    fixture.drain_commands();
    let options = BroadcastOptions::default();
    fixture
        .gossip
        .broadcast(fixture.now, BroadcastKind::Events, b"event", options);
    fixture.advance(Duration::from_millis(200));
    let commands = fixture.drain_commands();
    let is_connect = |command: &&NetworkCommand| matches!(command, NetworkCommand::Connect { to, .. } if *to == target);
    assert_eq!(
        commands.iter().filter(is_connect).count(),
        1,
        "{commands:?}"
    );
}

#[test]
fn send_failure_starts_indirect_probes_immediately() {
    let mut fixture = Fixture::with_peers(6);
    let (to, _) = advance_to_next_probe(&mut fixture);
    let error = ErrorKind::NetworkUnreachable.into();
    fixture.handle_network(NetworkEvent::PacketFailed { to, error });
    let indirect_pings = fixture.drain_messages().into_iter().filter(|(_, message)| {
        matches!(
            GossipMessage::decode(message),
            Ok(GossipMessage::IndirectPing(_))
        )
    });
    assert_eq!(indirect_pings.count(), 3);
    fixture.advance(Duration::from_secs(1));
    assert_eq!(node_state(&fixture, host_of(to)), NodeState::Suspect);
}

#[test]
fn local_stall_suspects_no_member() {
    let mut fixture = Fixture::with_peers(3);
    let (target, _) = advance_to_next_probe(&mut fixture);
    // The process was suspended, so all timers are overdue.
    fixture.now += Duration::from_secs(100);
    fixture.gossip.handle_timeout(fixture.now);
    assert_eq!(node_state(&fixture, host_of(target)), NodeState::Alive);
    assert_eq!(fixture.gossip.stats().loop_stalls, 1);
    // A stall this long raises the health score to its worst value.
    assert_eq!(fixture.gossip.health_score(), 7);
}

/// A timer that is late by a quarter of the probe timeout, 125 ms, counts as a sign of overload.
#[test]
fn small_lag_worsens_health_score() {
    let mut fixture = Fixture::with_unprobed_peers(3);
    for (lag_millis, expected_score) in [(100, 0), (130, 1), (130, 2)] {
        let deadline = fixture.gossip.poll_timeout().unwrap();
        fixture.now = deadline + Duration::from_millis(lag_millis);
        fixture.gossip.handle_timeout(fixture.now);
        assert_eq!(fixture.gossip.health_score(), expected_score);
    }
}

/// With the LAN profile, the suspicion timeout is 24 seconds without confirmations, and 4 seconds
/// with two.
#[test]
fn suspicion_expires_sooner_when_confirmed() {
    for (is_confirmed, timeout_secs) in [(false, 24), (true, 4)] {
        let mut fixture = Fixture::with_unprobed_peers(5);
        fixture.receive(&suspect("n2", 1));
        if is_confirmed {
            for from in ["a", "b", "b", "c"] {
                let confirmation = MembershipUpdate::suspect("n2", 1, from);
                fixture.receive(&GossipMessage::Update(confirmation));
            }
        }
        fixture.advance(Duration::from_millis(timeout_secs * 1000 - 100));
        assert_eq!(node_state(&fixture, 2), NodeState::Suspect);
        fixture.advance(Duration::from_millis(200));
        assert_eq!(node_state(&fixture, 2), NodeState::Dead);
    }
}

/// The confirmations shorten the timeout to less than the time that has passed.
#[test]
fn late_confirmation_ends_suspicion_without_reporting_stall() {
    let mut fixture = Fixture::with_unprobed_peers(5);
    fixture.receive(&suspect("n2", 1));
    fixture.advance(Duration::from_millis(10_100));
    for from in ["a", "b"] {
        let confirmation = MembershipUpdate::suspect("n2", 1, from);
        fixture.receive(&GossipMessage::Update(confirmation));
    }
    fixture.advance(Duration::from_millis(10));
    assert_eq!(fixture.gossip.stats().loop_stalls, 0);
    assert_eq!(fixture.gossip.last_stall(), None);
    assert_eq!(node_state(&fixture, 2), NodeState::Dead);
}

#[test]
fn local_stall_extends_suspicions() {
    let mut fixture = Fixture::with_peers(3);
    fixture.receive(&suspect("n2", 1));
    // Stall the node for longer than the suspicion timeout.
    fixture.now += Duration::from_secs(100);
    fixture.gossip.handle_timeout(fixture.now);
    assert_eq!(node_state(&fixture, 2), NodeState::Suspect);
    // The suspicion expires only after the member has had time to refute.
    fixture.advance(Duration::from_millis(4100));
    assert_eq!(node_state(&fixture, 2), NodeState::Dead);
}

#[test]
fn ack_goes_to_reply_address_with_payload_only_for_members() {
    let mut fixture = Fixture::with_peers(1);
    fixture.gossip.set_ack_payload(b"payload".to_vec());
    fixture.receive(&GossipMessage::Update(alive("n5", 5, 1)));
    fixture.drain_messages();
    let source = Ping {
        source_addr: Some(addr(5).ip()),
        source_port: 1234,
        source_node: "n5".into(),
        ..Ping::default()
    };
    let member_source = Ping {
        source_port: GOSSIP_PORT,
        ..source.clone()
    };
    let other_port = SocketAddr::new(addr(5).ip(), 1234);
    // The ack carries the payload only if the reply address belongs to a member. A ping for another
    // node gets no ack.
    for (target_name, source, to, payload) in [
        ("me", Ping::default(), Some(addr(1)), &b""[..]),
        ("", source.clone(), Some(other_port), b""),
        ("", member_source, Some(addr(5)), b"payload"),
        ("other", source, None, b""),
    ] {
        fixture.receive(&ping(target_name, source));
        let first_messages: Vec<_> = fixture.drain_messages().into_iter().take(1).collect();
        let expected = to.map(|to| {
            (
                to,
                GossipMessage::Ack(Ack::new(PING_SEQ, payload)).to_bytes(),
            )
        });
        assert_eq!(first_messages, Vec::from_iter(expected));
    }
}

#[test]
fn indirect_ping_relays_ack_or_sends_nack() {
    const REQUEST_SEQ: u32 = 70;
    let assert_no_response = |fixture: &mut Fixture| {
        let sent_messages = fixture.drain_messages();
        assert!(sent_messages.iter().all(|(to, _)| *to != addr(5)));
    };
    // `n5` asks this node to ping `n2`.
    let mut fixture = Fixture::with_peers(1);
    let request = GossipMessage::IndirectPing(Ping {
        seq: REQUEST_SEQ,
        target: Some(addr(2).ip()),
        port: GOSSIP_PORT,
        node: "n2".into(),
        nack: true,
        source_addr: Some(addr(5).ip()),
        source_port: GOSSIP_PORT,
        source_node: "n5".into(),
        ..Ping::default()
    });
    // Delivers the request, and returns the sequence number of the ping that this node sends to
    // `n2`.
    let request_relay = |fixture: &mut Fixture| {
        fixture.receive(&request);
        let sent_pings = extract_pings(&fixture.drain_messages());
        assert_eq!((sent_pings.len(), sent_pings[0].0), (1, addr(2)));
        sent_pings[0].1
    };
    let seq = request_relay(&mut fixture);
    receive_ack(&mut fixture, seq, b"ignored");

    let ack_bytes = GossipMessage::Ack(Ack::new(REQUEST_SEQ, b"")).to_bytes();
    assert!(fixture.drain_messages().contains(&(addr(5), ack_bytes)));
    fixture.advance(Duration::from_millis(600));
    assert_no_response(&mut fixture);
    let seq = request_relay(&mut fixture);
    // The target gets the full probe timeout to ack.
    fixture.advance(Timing::LAN.probe_timeout - Duration::from_millis(10));
    assert_no_response(&mut fixture);
    fixture.advance(Duration::from_millis(20));
    let nack = GossipMessage::Nack(REQUEST_SEQ).to_bytes();
    assert!(fixture.drain_messages().contains(&(addr(5), nack)));
    // An ack after the timeout is not relayed.
    receive_ack(&mut fixture, seq, b"");
    assert_no_response(&mut fixture);
}

#[test]
fn address_change_is_accepted_once_old_address_stops_acking() {
    for (old_address_acks, expected_addr) in [(false, addr(7)), (true, addr(2))] {
        let mut fixture = Fixture::with_unprobed_peers(2);
        fixture.receive(&GossipMessage::Update(alive("n2", 7, 2)));
        fixture.advance(Duration::ZERO);
        let current_addr = |fixture: &Fixture| {
            fixture
                .gossip
                .members
                .get_by_name("n2")
                .unwrap()
                .info
                .socket_addr()
        };
        for _ in 0..9 {
            assert_eq!(current_addr(&fixture), addr(2));
            fixture.advance(Duration::from_millis(100));
            for (to, seq) in extract_pings(&fixture.drain_messages()) {
                if to == addr(7) || old_address_acks {
                    receive_ack(&mut fixture, seq, b"");
                }
            }
        }
        assert_eq!(current_addr(&fixture), expected_addr);
    }
}

#[test]
fn lone_node_sets_no_timers_and_defers_broadcasts() {
    let mut fixture = Fixture::new();
    assert_eq!(fixture.gossip.poll_timeout(), None);
    fixture.broadcast(BroadcastKind::Intents, b"x");
    assert_eq!(fixture.gossip.poll_timeout(), None);
    // Queued broadcasts are sent as soon as there is another member.
    fixture.receive(&GossipMessage::Update(alive("n2", 2, 1)));
    fixture.advance(Duration::from_secs(3));
    assert!(
        fixture
            .drain_messages()
            .iter()
            .any(|(_, message)| message[..] == *b"\x08x")
    );
}

#[test]
fn probe_carries_source_and_pending_suspicion() {
    for is_suspected in [false, true] {
        let mut fixture = Fixture::with_peers(1);
        if is_suspected {
            fixture.receive(&suspect("n2", 1));
        }
        let mut sources = Vec::new();
        let mut has_suspicion = false;
        fixture.advance(Timing::LAN.probe_interval);
        for (_, message) in fixture.drain_messages() {
            match GossipMessage::decode(&message) {
                Ok(GossipMessage::Ping(ping)) => {
                    sources.push((ping.source_node.to_string(), ping.source_addr));
                }
                Ok(GossipMessage::Update(update)) if update.from == "me" => has_suspicion = true,
                _ => {}
            }
        }
        assert_eq!(sources, [("me".to_owned(), Some(addr(1).ip()))]);
        assert_eq!(has_suspicion, is_suspected);
    }
}
