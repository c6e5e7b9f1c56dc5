//! Tests of the journal entries for degraded probes.

use super::probes::next_probe;
use super::*;
use crate::gossip::diagnostics::journal::{AckPath, Observation, TcpOutcome};

/// The recorded UDP and TCP outcomes of the probes of a node.
fn remembered(scene: &Scene, at: SocketAddr) -> Vec<(AckPath, TcpOutcome)> {
    let node = scene.nodes().iter();
    let mut node = node.filter(|node| node.info.socket_addr() == at);
    let name = node.next().unwrap().info.name.clone();
    let entries = scene.gossip.journal().entries(&name);
    let probes = entries.filter_map(|entry| match &entry.observation {
        Observation::DegradedProbe(probe) => Some((probe.ack, probe.tcp)),
        _ => None,
    });
    probes.collect()
}

fn sealed(scene: &Scene, message: &[u8]) -> Vec<u8> {
    let answerer = codec::stream::StreamEnd::Accepter;
    scene.envelope.seal_stream(answerer, message, &mut rng())
}

#[test]
fn journal_records_tcp_outcome_of_probe() {
    type Act = fn(&mut Scene, StreamId);
    let connect: Act = |scene, stream| scene.tell(NetworkEvent::Connected { stream });
    let cases: [(Act, TcpOutcome); 6] = [
        (|_, _| {}, TcpOutcome::ConnectFailed),
        (
            |scene, stream| scene.tell(NetworkEvent::Refused { stream }),
            TcpOutcome::Refused,
        ),
        (connect, TcpOutcome::NoResponse),
        (
            |scene, stream| {
                scene.tell(NetworkEvent::Connected { stream });
                let error = None;
                scene.tell(NetworkEvent::Ended { stream, error });
            },
            TcpOutcome::Closed,
        ),
        (
            |scene, stream| {
                scene.tell(NetworkEvent::Connected { stream });
                let bytes = b"\x0a\0\0\0\x40 encrypted with another key".as_slice();
                let bytes = &[bytes, &[0; 64]].concat();
                scene.tell(NetworkEvent::Received { stream, bytes });
            },
            TcpOutcome::KeyMismatch,
        ),
        (
            |scene, stream| {
                scene.tell(NetworkEvent::Connected { stream });
                let mut message = Vec::new();
                let error = "go away".into();
                codec::message::ErrorMessage { error }.encode(&mut message);
                let bytes = &sealed(scene, &message);
                scene.tell(NetworkEvent::Received { stream, bytes });
            },
            TcpOutcome::Rejected,
        ),
    ];
    for (act, tcp) in cases {
        let mut scene = Scene::among(1);
        let (target, _) = next_probe(&mut scene);
        scene.wait(Duration::from_millis(500));
        act(&mut scene, StreamId::opened(0));
        scene.wait(Duration::from_millis(500));
        assert_eq!(remembered(&scene, target), [(AckPath::None, tcp)]);
    }
}

#[test]
fn journal_records_late_and_relayed_acks() {
    let mut scene = Scene::among(6);
    for (after, from, answer) in [
        (300, None, None),
        (600, None, Some(AckPath::Late)),
        (600, Some(addr(9)), Some(AckPath::Relayed)),
        (1100, None, Some(AckPath::Late)),
    ] {
        let (target, seq) = next_probe(&mut scene);
        let before = remembered(&scene, target).len();
        scene.wait(Duration::from_millis(after));
        let payload = &Message::Ack(Ack::new(seq, b"")).to_bytes();
        scene.handle_packet_from(from.unwrap_or(target), payload);
        let last = remembered(&scene, target).into_iter().skip(before).last();
        assert_eq!(last.map(|(answer, _)| answer), answer, "{after} ms");
        scene.packets();
    }
}

#[test]
fn push_pull_with_target_requires_direct_ack() {
    for (from, compares) in [(None, true), (Some(addr(9)), false)] {
        let mut scene = Scene::among(6);
        let (target, seq) = next_probe(&mut scene);
        scene.wait(Duration::from_millis(600));
        scene.dialled();
        let gossip = &mut scene.gossip;
        gossip
            .scheduler
            .handle_timeout(&mut gossip.cx, &gossip.members);
        let payload = &Message::Ack(Ack::new(seq, b"")).to_bytes();
        scene.handle_packet_from(from.unwrap_or(target), payload);
        let dialled = scene.dialled();
        assert_eq!(dialled.iter().any(|(_, at)| *at == target), compares);
    }
}
