//! Tests of the limits on relay messages, whose sender chooses both the content and the
//! destination.

use super::*;
use crate::cluster::gossip::EnvelopeConfig;

/// Receives one compressed packet that asks `copy_count` times to relay a response of `payload_len`
/// zeros. Returns the size of that packet, and the number of responses that the node sends.
fn request_relays(
    fixture: &mut Fixture,
    (name, to): (&str, SocketAddr),
    payload_len: usize,
    copy_count: usize,
) -> (usize, usize) {
    let mut message = Vec::new();
    let mut relay = Vec::new();
    reply_encoder("n2", QueryId { ltime: 1, id: 1 }, &vec![0; payload_len], 0)(&mut message);
    RelayMessage {
        to,
        to_name: name.into(),
        message: &message,
    }
    .encode(&mut relay);
    let envelope = EnvelopeCodec::new(EnvelopeConfig {
        packet_bytes: 60_000,
        ..EnvelopeConfig::default()
    });
    let messages = vec![GossipMessage::User(&relay).to_bytes(); copy_count];
    let mut payload = Vec::new();
    let mut rng = StdRng::seed_from_u64(1);
    envelope
        .seal_packets(&messages, 5, &mut rng, |packet| payload = packet)
        .unwrap();
    fixture.drain_sent_messages();
    let from = addr(99);
    let payload = &payload[..];
    let packet = NetworkEvent::Packet { from, payload };
    fixture.serf.handle_network(fixture.now, packet);
    let sent_count = std::iter::from_fn(|| fixture.serf.poll_network()).count();
    (payload.len(), sent_count)
}

#[test]
fn only_packet_sized_messages_for_live_members_are_relayed() {
    let mut fixture = Fixture::new();
    for (name, last_octet) in [("n3", 3), ("failed", 4)] {
        fixture.add_member(name, last_octet);
        fixture.mark_verified(name);
    }
    fixture.receive_dead("failed");
    for (destination, payload_len, expected_count) in [
        (("n3", addr(3)), 1000, 1),
        (("n3", addr(3)), 2000, 0),
        (("n3", addr(5)), 10, 0),
        (("unknown", addr(3)), 10, 0),
        (("failed", addr(4)), 10, 0),
    ] {
        let (_, sent_count) = request_relays(&mut fixture, destination, payload_len, 1);
        assert_eq!(sent_count, expected_count, "{destination:?} {payload_len}");
    }
}

#[test]
fn relaying_to_unverified_member_at_most_doubles_traffic() {
    let mut fixture = Fixture::new();
    fixture.add_member("n3", 3);
    let destination = ("n3", addr(3));
    assert_eq!(request_relays(&mut fixture, destination, 10, 1).1, 1);
    let (packet_len, sent_count) = request_relays(&mut fixture, destination, 1000, 50);
    assert!(packet_len < 5000 && sent_count * 1000 <= 2 * packet_len);
}

#[test]
fn relay_to_failed_member_is_dropped_without_a_warning() {
    let mut fixture = Fixture::new();
    fixture.add_member("failed", 4);
    fixture.receive_dead("failed");
    for (destination, expected_count) in [
        (("failed", addr(4)), 0),
        (("failed", addr(5)), 1),
        (("unknown", addr(4)), 1),
    ] {
        let warnings = warnings::capture_warnings(|| {
            assert_eq!(request_relays(&mut fixture, destination, 10, 1).1, 0);
        });
        assert_eq!(
            warnings.len(),
            expected_count,
            "{destination:?}: {warnings:?}"
        );
    }
}
