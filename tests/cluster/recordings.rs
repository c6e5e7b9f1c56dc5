//! Replay attacks: captured traffic has no effect when it is resent by an attacker without the encryption key, even from a
//! former member's address.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use rustix::process::Signal;
use serfling::client::StreamEvent;
use serfling::gossip::internals::{
    Claim, Envelope, EnvelopeConfig, Extensions, Key, Keyring, Message, StreamEnd, Versions,
    encode_push_pull,
};
use serfling::model::KeyOperation;
use serfling::reactor::system_random;
use serfling::serf::internals::{NodeKeyRequest, PushPullMessage, QueryMessage, UserEventMessage};

use crate::cluster::{Node, let_events_age, wait_for_agreement, wait_until};
use crate::common::agent::{Kind, free_port};

use Kind::{Reference, Serfling};

/// Shorter than the push/pull interval.
const PATIENCE: Duration = Duration::from_secs(25);
const KEY: [u8; 16] = [1; 16];
const SECOND: [u8; 16] = [2; 16];

/// The envelope that produces the ciphertext that an attacker would have captured.
fn envelope() -> Envelope {
    let mut config = EnvelopeConfig::default();
    config.keyring = Some(Keyring::new(Key::new(&KEY).unwrap()));
    Envelope::new(config)
}

fn seal_stream(speaker: StreamEnd, message: &[u8]) -> Vec<u8> {
    envelope().seal_stream(speaker, message, &mut system_random())
}

/// Replays a captured user message in a packet.
fn replay(message: &[u8], to: &Node) {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    let message = Message::User(message).to_bytes();
    let send = |packet: Vec<u8>| assert!(socket.send_to(&packet, to.gossip_addr()).is_ok());
    let sealed = envelope().seal_packets(&[message], 0, &mut system_random(), send);
    sealed.unwrap();
}

/// A member's push/pull state from before any event was sent.
fn early_state(members: &[(&str, SocketAddr)]) -> Vec<u8> {
    let (mut state, mut push_pull) = (Vec::new(), Vec::new());
    PushPullMessage::default().encode(&mut state);
    let claims = members.iter().map(|(name, at)| Claim {
        node: (*name).into(),
        addr: Some(at.ip()),
        port: at.port(),
        incarnation: 1,
        versions: Some(Versions::CURRENT),
        ..Claim::default()
    });
    encode_push_pull(true, claims, &state, &mut push_pull);
    push_pull
}

#[test]
#[ignore = "needs serf"]
fn replayed_response_of_former_member_does_not_revive_old_events() {
    let encrypt = format!("-encrypt={}", Key::new(&KEY).unwrap().to_base64());
    for kind in [Serfling, Reference] {
        let mut member = Node::start(kind, "member", &[&encrypt]);
        for number in 0..5 {
            let payload = [number];
            member.client.user_event("before", &payload, false).unwrap();
        }
        let_events_age();
        let mut new = Node::start(Serfling, "new", &[&encrypt]);
        let events = new.stream("user");

        let former = TcpListener::bind("127.0.0.1:0").unwrap();
        let members = [
            ("former", former.local_addr().unwrap()),
            ("member", member.gossip_addr().parse().unwrap()),
        ];
        let answer = seal_stream(StreamEnd::Accepter, &early_state(&members));
        std::thread::spawn(move || {
            for stream in former.incoming() {
                let mut stream = stream.unwrap();
                let _ = stream.read(&mut [0; 4096]);
                let _ = stream.write_all(&answer);
            }
        });
        let request = seal_stream(StreamEnd::Opener, &early_state(&members));
        let mut stream = TcpStream::connect(new.gossip_addr()).unwrap();
        stream.write_all(&request).unwrap();
        stream.read_to_end(&mut Vec::new()).unwrap();

        let mut event = Vec::new();
        UserEventMessage {
            ltime: 3,
            name: "before".into(),
            ..UserEventMessage::default()
        }
        .encode(&mut event);
        // The node delivers new events once it has found the real member.
        let heard = loop {
            replay(&event, &new);
            member.client.user_event("after", &[], false).unwrap();
            let next = new.client.next(&events, Some(Duration::from_millis(500)));
            if let Some(StreamEvent::User(event)) = next.unwrap() {
                break event.name;
            }
        };
        assert_eq!(heard, "after", "{kind:?}");
    }
}

#[test]
fn replayed_key_operation_is_ignored_after_full_restart() {
    let folder = tempfile::tempdir().unwrap();
    let keys = [KEY, SECOND].map(|key| Key::new(&key).unwrap().to_base64());
    let keyring = |name: &str| {
        let path = folder.path().join(name);
        std::fs::write(&path, format!("{keys:?}")).unwrap();
        format!("-keyring-file={}", path.display())
    };
    let a = Node::start(Serfling, "a", &[&keyring("a")]);
    let b = Node::joining(Serfling, "b", &a, &[&keyring("b")]);
    let mut nodes = [a, b];
    wait_for_agreement(&mut nodes, 2);

    let (mut payload, mut query) = (Vec::new(), Vec::new());
    NodeKeyRequest { key: &SECOND }.encode(&mut payload);
    let asker: SocketAddr = nodes[1].gossip_addr().parse().unwrap();
    QueryMessage {
        addr: asker.ip(),
        filters: Vec::new(),
        flags: 0,
        id: 77,
        ltime: 50,
        name: "_serf_remove-key".into(),
        payload: &payload,
        port: asker.port(),
        relay_factor: 0,
        source_node: "b".into(),
        timeout: 60_000_000_000,
        extensions: Extensions::EMPTY,
    }
    .encode(&mut query);
    replay(&query, &nodes[0]);
    wait_until("both nodes ignore the query", &mut nodes, |nodes| {
        let ignored = "Ignoring a remove-key query that b";
        nodes.iter().all(|node| node.agent.log().contains(ignored))
    });
    let list = |node: &mut Node| {
        node.client
            .keys(&KeyOperation::List)
            .unwrap()
            .0
            .keys
            .unwrap()
    };
    assert!(list(&mut nodes[0]).iter().all(|(_, count)| *count == 2));
    // A fresh request from a member is executed.
    let remove = KeyOperation::Remove(keys[1].clone());
    let (_, error) = nodes[1].client.keys(&remove).unwrap();
    assert_eq!((error, list(&mut nodes[0]).len()), (None, 1));
}

#[test]
fn replayed_events_are_ignored_after_full_restart_with_snapshots() {
    let folder = tempfile::tempdir().unwrap();
    let encrypt = format!("-encrypt={}", Key::new(&KEY).unwrap().to_base64());
    let ports = [(free_port(), free_port()), (free_port(), free_port())];
    let start = |number: usize| {
        let name = format!("n{number}");
        let snapshot = format!("-snapshot={}", folder.path().join(&name).display());
        Node::start_at(Serfling, &name, ports[number], &[&encrypt, &snapshot])
    };
    let mut nodes = [start(0), start(1)];
    let other = nodes[1].gossip_addr();
    assert_eq!(nodes[0].join(&[other]).0, 1);
    wait_for_agreement(&mut nodes, 2);
    for number in 0..5 {
        let client = &mut nodes[0].client;
        client.user_event("before", &[number], false).unwrap();
    }
    wait_until("all have noted it", &mut nodes, |_| {
        let snapshots = ["n0", "n1"].map(|name| std::fs::read_to_string(folder.path().join(name)));
        let mut snapshots = snapshots.into_iter().map(Result::unwrap);
        snapshots.all(|snapshot| snapshot.contains("\nevent-clock: 5\n"))
    });
    for node in &mut nodes {
        node.agent.signal(Signal::KILL);
        node.agent.wait_exit();
    }

    let mut nodes = [start(0), start(1)];
    let events = nodes[0].stream("user");
    wait_for_agreement(&mut nodes, 2);
    for ltime in 1..=5 {
        let mut event = Vec::new();
        UserEventMessage {
            ltime,
            name: "before".into(),
            ..UserEventMessage::default()
        }
        .encode(&mut event);
        replay(&event, &nodes[0]);
    }
    nodes[1].client.user_event("after", &[], false).unwrap();
    match nodes[0].client.next(&events, Some(PATIENCE)).unwrap() {
        Some(StreamEvent::User(event)) => assert_eq!(event.name, "after"),
        other => panic!("{other:?}"),
    }
}
