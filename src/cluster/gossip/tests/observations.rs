//! Tests of the observations of degraded probes, which are probes that got no
//! direct ack in time.

use super::probes::advance_to_next_probe;
use super::*;
use crate::cluster::gossip::diagnostics::observations::{AckPath, Observation, TcpOutcome};

/// The recorded UDP and TCP outcomes of the degraded probes of the node at `addr`.
fn probe_outcomes(fixture: &Fixture, addr: SocketAddr) -> Vec<(AckPath, TcpOutcome)> {
    let nodes = fixture.nodes().iter();
    let mut matching_nodes = nodes.filter(|node| node.info.socket_addr() == addr);
    let name = matching_nodes.next().unwrap().info.name.clone();
    let entries = fixture.gossip.observations().entries(&name);
    let probes = entries.filter_map(|entry| match &entry.observation {
        Observation::DegradedProbe(probe) => Some((probe.ack, probe.tcp)),
        _ => None,
    });
    probes.collect()
}

/// Frames `message` as a response from the peer that accepted the stream.
fn seal_response(fixture: &Fixture, message: &[u8]) -> Vec<u8> {
    let sender = codec::stream::StreamRole::Acceptor;
    fixture.envelope.seal_stream(sender, message, &mut rng())
}

#[test]
fn observations_record_tcp_outcome_of_probe() {
    // What the probed peer does with the stream of the TCP ping.
    type PeerBehavior = fn(&mut Fixture, StreamId);
    let accept_silently: PeerBehavior =
        |fixture, stream| fixture.handle_network(NetworkEvent::Connected { stream });
    let cases: [(PeerBehavior, TcpOutcome); 6] = [
        (|_, _| {}, TcpOutcome::ConnectFailed),
        (
            |fixture, stream| fixture.handle_network(NetworkEvent::Refused { stream }),
            TcpOutcome::Refused,
        ),
        (accept_silently, TcpOutcome::NoResponse),
        (
            |fixture, stream| {
                fixture.handle_network(NetworkEvent::Connected { stream });
                let error = None;
                fixture.handle_network(NetworkEvent::Closed { stream, error });
            },
            TcpOutcome::Closed,
        ),
        (
            |fixture, stream| {
                fixture.handle_network(NetworkEvent::Connected { stream });
                // The header of an encrypted message (type 10) of 64 bytes.
                let prefix = b"\x0a\0\0\0\x40 encrypted with another key".as_slice();
                let bytes = &[prefix, &[0; 64]].concat();
                fixture.handle_network(NetworkEvent::Received { stream, bytes });
            },
            TcpOutcome::KeyMismatch,
        ),
        (
            |fixture, stream| {
                fixture.handle_network(NetworkEvent::Connected { stream });
                let mut message = Vec::new();
                let error = "request rejected".into();
                codec::message::ErrorMessage { error }.encode(&mut message);
                let bytes = &seal_response(fixture, &message);
                fixture.handle_network(NetworkEvent::Received { stream, bytes });
            },
            TcpOutcome::Rejected,
        ),
    ];
    for (behavior, expected_outcome) in cases {
        // The TCP ping starts when the UDP ping times out, and the probe completes one more timeout
        // later.
        let mut fixture = Fixture::with_peers(1);
        let (target, _) = advance_to_next_probe(&mut fixture);
        fixture.advance(Timing::LAN.probe_timeout);
        behavior(&mut fixture, StreamId::outbound(0));
        fixture.advance(Timing::LAN.probe_timeout);
        assert_eq!(
            probe_outcomes(&fixture, target),
            [(AckPath::None, expected_outcome)]
        );
    }
}

#[test]
fn observations_record_late_and_relayed_acks() {
    let mut fixture = Fixture::with_peers(6);
    // Each case holds the ack's delay, the relay that forwards the ack (if any), and the expected
    // observation. The UDP ping times out after 500 ms, and the probe completes after 1,000 ms.
    for (delay_millis, relay, expected_path) in [
        (300, None, None),
        (600, None, Some(AckPath::Late)),
        (600, Some(addr(9)), Some(AckPath::Relayed)),
        (1100, None, Some(AckPath::Late)),
    ] {
        let (target, seq) = advance_to_next_probe(&mut fixture);
        let previous_count = probe_outcomes(&fixture, target).len();
        fixture.advance(Duration::from_millis(delay_millis));
        let payload = &GossipMessage::Ack(Ack::new(seq, b"")).to_bytes();
        fixture.handle_packet_from(relay.unwrap_or(target), payload);
        let latest_outcome = probe_outcomes(&fixture, target)
            .into_iter()
            .skip(previous_count)
            .last();
        assert_eq!(
            latest_outcome.map(|(ack_path, _)| ack_path),
            expected_path,
            "{delay_millis} ms"
        );
        fixture.drain_messages();
    }
}

/// A push/pull that is due waits for a direct ack from the probe target. A relayed ack does not
/// start it.
#[test]
fn push_pull_with_target_requires_direct_ack() {
    for (relay, expects_push_pull) in [(None, true), (Some(addr(9)), false)] {
        let mut fixture = Fixture::with_peers(6);
        let (target, seq) = advance_to_next_probe(&mut fixture);
        fixture.advance(Duration::from_millis(600));
        fixture.ack_pings_and_drain_connects();
        // Make a periodic push/pull due.
        let gossip = &mut fixture.gossip;
        gossip
            .push_pull_scheduler
            .handle_timeout(&mut gossip.cx, &gossip.members);
        let payload = &GossipMessage::Ack(Ack::new(seq, b"")).to_bytes();
        fixture.handle_packet_from(relay.unwrap_or(target), payload);
        let connects = fixture.ack_pings_and_drain_connects();
        assert_eq!(
            connects.iter().any(|(_, to)| *to == target),
            expects_push_pull
        );
    }
}

#[test]
fn ping_is_recorded_from_failed_member_but_not_from_one_that_has_left() {
    for (reporter, is_recorded) in [("n3", true), ("n2", false)] {
        let mut fixture = Fixture::with_unprobed_peers(2);
        fixture.receive(&dead("n2", reporter, 1));
        let source = Ping {
            source_node: "n2".into(),
            ..Ping::default()
        };
        fixture.handle_packet_from(addr(2), &ping("me", source).to_bytes());
        let mut entries = fixture.gossip.observations().entries("n2");
        let heard_from = Observation::HeardFrom(addr(2));
        assert_eq!(
            entries.any(|entry| entry.observation == heard_from),
            is_recorded
        );
    }
}
