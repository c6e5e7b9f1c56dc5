//! Replay attacks: captured traffic has no effect when it is resent by an attacker without the
//! encryption key, even from a former member's address.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use rustix::process::Signal;
use serfling::Event;
use serfling::internal::cluster::gossip::internals::{
    EncryptionKey, EnvelopeCodec, EnvelopeConfig, Extensions, GossipMessage, Keyring,
    MembershipUpdate, ProtocolVersions, StreamRole, encode_push_pull,
};
use serfling::internal::cluster::serf::internals::{
    NodeKeyRequest, PushPullMessage, QueryMessage, UserEventMessage,
};
use serfling::internal::model::KeyOperation;
use serfling::internal::reactor::system_random;

use crate::cluster::{
    Node, WAN_PROFILE, sleep_until_events_are_stale, wait_for_convergence, wait_until,
};
use crate::common::agent::{AgentKind, reserve_port};
use crate::common::{next_event, tempdir_in_memory};

use AgentKind::{GoSerf, Serfling};

/// Time limit for delivery. It is shorter than the push/pull interval, so gossip alone must deliver
/// the event.
const GOSSIP_TIMEOUT: Duration = Duration::from_secs(25);
const PRIMARY_KEY: [u8; 16] = [1; 16];
const SECONDARY_KEY: [u8; 16] = [2; 16];

/// Returns a codec with the cluster's encryption key, to produce the ciphertext that an attacker
/// would have captured.
fn cluster_codec() -> EnvelopeCodec {
    let mut config = EnvelopeConfig::default();
    config.keyring = Some(Keyring::new(EncryptionKey::new(&PRIMARY_KEY).unwrap()));
    EnvelopeCodec::new(config)
}

/// Encrypts a TCP message, as it would have been captured from a node in the role `sender`.
fn seal_stream(sender: StreamRole, message: &[u8]) -> Vec<u8> {
    cluster_codec().seal_stream(sender, message, &mut system_random())
}

/// Encrypts a Serf message and sends it to `target` over UDP, as if replaying a captured packet.
fn replay_packet(message: &[u8], target: &Node) {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    let message = GossipMessage::User(message).to_bytes();
    let send = |packet: Vec<u8>| assert!(socket.send_to(&packet, target.gossip_addr()).is_ok());
    // Protocol version 0 omits the checksum.
    cluster_codec()
        .seal_packets(&[message], 0, &mut system_random(), send)
        .unwrap();
}

/// Encodes a join push/pull with zero Lamport clocks, as a member would have sent it before any
/// event.
fn encode_stale_push_pull(members: &[(&str, SocketAddr)]) -> Vec<u8> {
    let mut user_state = Vec::new();
    let mut push_pull = Vec::new();
    PushPullMessage::default().encode(&mut user_state);
    let updates = members.iter().map(|(name, addr)| MembershipUpdate {
        node: (*name).into(),
        addr: Some(addr.ip()),
        port: addr.port(),
        incarnation: 1,
        versions: Some(ProtocolVersions::CURRENT),
        ..MembershipUpdate::default()
    });
    encode_push_pull(true, updates, &user_state, &mut push_pull);
    push_pull
}

/// A new node learns from a push/pull which events predate it. A replayed push/pull with low clocks
/// must not make old events look new.
#[test]
#[ignore = "needs serf"]
fn replayed_response_of_former_member_does_not_revive_old_events() {
    let encrypt_flag = format!(
        "-encrypt={}",
        EncryptionKey::new(&PRIMARY_KEY).unwrap().to_base64()
    );
    for kind in [Serfling, GoSerf] {
        let member = Node::start(kind, "member", &[&encrypt_flag]);
        for index in 0..5 {
            let payload = [index];
            member.client.broadcast("before", payload).wait().unwrap();
        }
        sleep_until_events_are_stale();
        let newcomer = Node::start(Serfling, "new", &[&encrypt_flag]);
        let mut event_stream = newcomer.subscribe("user");

        let former_member = TcpListener::bind("127.0.0.1:0").unwrap();
        let members = [
            ("former", former_member.local_addr().unwrap()),
            ("member", member.gossip_addr().parse().unwrap()),
        ];
        let response = seal_stream(StreamRole::Acceptor, &encode_stale_push_pull(&members));
        // The attacker listens at the former member's address and replays its push/pull response to
        // every connection.
        std::thread::spawn(move || {
            for stream in former_member.incoming() {
                let mut stream = stream.unwrap();
                let _ = stream.read(&mut [0; 4096]);
                let _ = stream.write_all(&response);
            }
        });
        // A replayed request makes the newcomer aware of both addresses.
        let request = seal_stream(StreamRole::Initiator, &encode_stale_push_pull(&members));
        let mut stream = TcpStream::connect(newcomer.gossip_addr()).unwrap();
        stream.write_all(&request).unwrap();
        stream.read_to_end(&mut Vec::new()).unwrap();

        let mut old_event = Vec::new();
        UserEventMessage {
            ltime: 3,
            name: "before".into(),
            ..UserEventMessage::default()
        }
        .encode(&mut old_event);
        // Keep replaying the old event and sending new ones. The newcomer starts delivering once it
        // has found the real member.
        let first_delivered = loop {
            replay_packet(&old_event, &newcomer);
            member.client.broadcast("after", b"").wait().unwrap();
            let record = next_event(&mut event_stream, Duration::from_millis(500));
            if let Some(Event::User(event)) = record {
                break event.name().to_owned();
            }
        };
        assert_eq!(first_delivered, "after", "{kind:?}");
    }
}

/// Without snapshots, a full restart resets the query clock, so the Lamport time of a captured
/// query looks new.
#[test]
fn replayed_key_operation_is_ignored_after_full_restart() {
    let dir = tempdir_in_memory();
    let keys =
        [PRIMARY_KEY, SECONDARY_KEY].map(|key| EncryptionKey::new(&key).unwrap().to_base64());
    let keyring_flag = |name: &str| {
        let path = dir.path().join(name);
        std::fs::write(&path, format!("{keys:?}")).unwrap();
        format!("-keyring-file={}", path.display())
    };
    let target = Node::start(Serfling, "target", &[&keyring_flag("target"), WAN_PROFILE]);
    let initiator = Node::start_and_join(
        Serfling,
        "initiator",
        &target,
        &[&keyring_flag("initiator"), WAN_PROFILE],
    );
    let mut nodes = [target, initiator];
    wait_for_convergence(&mut nodes, 2);

    let mut payload = Vec::new();
    let mut query = Vec::new();
    NodeKeyRequest {
        key: &SECONDARY_KEY,
    }
    .encode(&mut payload);
    let initiator_addr: SocketAddr = nodes[1].gossip_addr().parse().unwrap();
    QueryMessage {
        addr: initiator_addr.ip(),
        filters: Vec::new(),
        flags: 0,
        id: 77,
        ltime: 50,
        name: "_serf_remove-key".into(),
        payload: &payload,
        port: initiator_addr.port(),
        relay_factor: 0,
        source_node: "initiator".into(),
        timeout: 60_000_000_000, // One minute, in nanoseconds.
        extensions: Extensions::EMPTY,
    }
    .encode(&mut query);
    replay_packet(&query, &nodes[0]);
    wait_until("both nodes ignore the query", &mut nodes, |nodes| {
        let expected_log = "Ignoring a remove-key query that initiator";
        nodes
            .iter()
            .all(|node| node.agent.log().contains(expected_log))
    });
    let list_keys = |node: &mut Node| {
        node.client
            .rpc()
            .keys(&KeyOperation::List)
            .wait()
            .unwrap()
            .report
            .keys
            .unwrap()
    };
    assert!(
        list_keys(&mut nodes[0])
            .iter()
            .all(|(_, node_count)| *node_count == 2)
    );
    // A fresh request from a member is executed.
    let remove_key = KeyOperation::Remove(keys[1].clone());
    let error = nodes[1]
        .client
        .rpc()
        .keys(&remove_key)
        .wait()
        .unwrap()
        .error;
    assert_eq!((error, list_keys(&mut nodes[0]).len()), (None, 1));
}

#[test]
fn replayed_events_are_ignored_after_full_restart_with_snapshots() {
    let dir = tempfile::tempdir().unwrap();
    let encrypt_flag = format!(
        "-encrypt={}",
        EncryptionKey::new(&PRIMARY_KEY).unwrap().to_base64()
    );
    let ports = [
        (reserve_port(), reserve_port()),
        (reserve_port(), reserve_port()),
    ];
    let start_node = |index: usize| {
        let name = format!("n{index}");
        let snapshot_flag = format!("-snapshot={}", dir.path().join(&name).display());
        Node::start_on_ports(
            Serfling,
            &name,
            ports[index],
            &[&encrypt_flag, &snapshot_flag],
        )
    };
    let mut nodes = [start_node(0), start_node(1)];
    let peer_addr = nodes[1].gossip_addr();
    assert_eq!(nodes[0].join(&[peer_addr]).0, 1);
    wait_for_convergence(&mut nodes, 2);
    for index in 0..5 {
        let client = &mut nodes[0].client;
        client.broadcast("before", [index]).wait().unwrap();
    }
    wait_until("both snapshots have the event clock", &mut nodes, |_| {
        let snapshots = ["n0", "n1"].map(|name| std::fs::read_to_string(dir.path().join(name)));
        let mut snapshots = snapshots.into_iter().map(Result::unwrap);
        snapshots.all(|snapshot| snapshot.contains("\nevent-clock: 5\n"))
    });
    for node in &mut nodes {
        node.agent.signal(Signal::KILL);
        node.agent.wait_for_exit();
    }

    let mut nodes = [start_node(0), start_node(1)];
    let mut event_stream = nodes[0].subscribe("user");
    wait_for_convergence(&mut nodes, 2);
    for ltime in 1..=5 {
        let mut old_event = Vec::new();
        UserEventMessage {
            ltime,
            name: "before".into(),
            ..UserEventMessage::default()
        }
        .encode(&mut old_event);
        replay_packet(&old_event, &nodes[0]);
    }
    nodes[1].client.broadcast("after", b"").wait().unwrap();
    match next_event(&mut event_stream, GOSSIP_TIMEOUT) {
        Some(Event::User(event)) => assert_eq!(event.name(), "after"),
        record => panic!("expected a user event, got {record:?}"),
    }
}
