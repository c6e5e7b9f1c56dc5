//! Checks gossip's extension records against the test vectors in `docs/contributing/protocol.md`.

use super::stream_helpers::{
    accept_stream, alive_node, receive_bytes, sealed_push_pull, written_bytes,
};
use super::*;
use crate::cluster::gossip::anti_entropy::digest::StateDigest;
use crate::cluster::gossip::codec::extension::{Extensions, test_vector};
use crate::cluster::gossip::codec::message::UpdateExtensions;
use crate::cluster::gossip::codec::stream::StreamRole;
use crate::cluster::gossip::diagnostics::journal::TcpOutcome;

#[test]
fn ping_and_ack_match_vectors() {
    let mut fixture = Fixture::with_unprobed_peers(1);
    // The `ack` vector assumes a member clock of 3 and an event clock of 5, which Serf packs into
    // this hash.
    fixture.gossip.set_delegate_hash(0x0003_0005);
    let source = Ping {
        source_node: "n2".into(),
        extensions: Extensions::EMPTY,
        ..Ping::default()
    };
    assert_eq!(ping("me", source).to_bytes(), test_vector("ping"));
    fixture.handle_packet_from(addr(2), &test_vector("ping"));
    assert_eq!(fixture.drain_messages()[0].1, test_vector("ack"));
}

/// The `future-ack` vector is the `ack` vector as a later protocol version might extend it.
#[test]
fn unknown_records_and_trailing_bytes_are_skipped() {
    let [current_digest, future_digest] = ["ack", "future-ack"].map(|name| {
        let bytes = test_vector(name);
        let Ok(GossipMessage::Ack(ack)) = GossipMessage::decode(&bytes) else {
            panic!("expected an ack");
        };
        StateDigest::decode(ack.extensions).unwrap()
    });
    assert_eq!(current_digest, future_digest);
}

#[test]
fn suspect_message_with_tcp_outcome_matches_vector() {
    let message = GossipMessage::Update(MembershipUpdate {
        extensions: UpdateExtensions {
            tcp_outcome: TcpOutcome::Refused,
            is_serfling: false,
        },
        ..MembershipUpdate::suspect("n2", 1, "me")
    });
    let bytes = test_vector("suspect");
    assert_eq!(message.to_bytes(), bytes);
    assert_eq!(GossipMessage::decode(&bytes).unwrap(), message);
}

/// Before a freshly started node serves its first push/pull, it pulls the peer's state without
/// pushing its own.
#[test]
fn first_contact_request_matches_vector() {
    let mut fixture =
        Fixture::before_first_contact(|config| config.envelope.compress = false, rng());
    let inbound_stream = accept_stream(&mut fixture, 0);
    let request = sealed_push_pull(
        &fixture,
        StreamRole::Initiator,
        true,
        &[alive_node("n50", 50)],
    );
    receive_bytes(&mut fixture, inbound_stream, &request);
    let pull_stream = StreamId::outbound(0);
    fixture.handle_network(NetworkEvent::Connected {
        stream: pull_stream,
    });
    assert_eq!(
        written_bytes(&fixture.drain_commands(), pull_stream),
        test_vector("pull")
    );
}
