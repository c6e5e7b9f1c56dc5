//! Checks gossip's extension records against the test vectors in `docs/protocol.md`.

use super::exchanges::{accept, node, push_pull, receive, written};
use super::*;
use crate::gossip::anti_entropy::digest::Digest;
use crate::gossip::codec::extension::{Extensions, test_vector};
use crate::gossip::codec::message::ClaimExtensions;
use crate::gossip::codec::stream::StreamEnd;
use crate::gossip::diagnostics::journal::TcpOutcome;

#[test]
fn ping_is_answered_with_the_documented_digest() {
    let mut scene = Scene::quietly_among(1);
    scene.gossip.set_state_digest(0x0003_0005);
    let source = Ping {
        source_node: "n2".into(),
        extensions: Extensions::EMPTY,
        ..Ping::default()
    };
    assert_eq!(ping("me", source).to_bytes(), test_vector("ping"));
    scene.handle_packet_from(addr(2), &test_vector("ping"));
    assert_eq!(scene.packets()[0].1, test_vector("ack"));
}

#[test]
fn unknown_records_and_trailing_bytes_are_skipped() {
    let [current, future] = ["ack", "future-ack"].map(|name| {
        let bytes = test_vector(name);
        let Ok(Message::Ack(ack)) = Message::decode(&bytes) else {
            panic!("expected an ack");
        };
        Digest::read(ack.extensions).unwrap()
    });
    assert_eq!(current, future);
}

#[test]
fn suspicion_carries_the_tcp_outcome() {
    let message = Message::Claim(Claim {
        extensions: ClaimExtensions {
            tcp: TcpOutcome::Refused,
            is_serfling: false,
        },
        ..Claim::suspect("n2", 1, "me")
    });
    let bytes = test_vector("suspect");
    assert_eq!(message.to_bytes(), bytes);
    assert_eq!(Message::decode(&bytes).unwrap(), message);
}

#[test]
fn first_contact_sends_a_pull_only_request() {
    let mut scene = Scene::drawing(|config| config.envelope.compress = false, rng());
    let caller = accept(&mut scene, 0);
    let request = push_pull(&scene, StreamEnd::Opener, true, &[node("n50", 50)]);
    receive(&mut scene, caller, &request);
    let stream = StreamId::opened(0);
    scene.tell(NetworkEvent::Connected { stream });
    assert_eq!(written(&scene.commands(), stream), test_vector("pull"));
}
