//! Helpers that build push/pulls, deliver them on streams, and decode what the node under test
//! writes.

use super::*;
use crate::cluster::gossip::codec::message::{MembershipUpdate, NodeState};
use crate::cluster::gossip::codec::stream::{
    StreamMessage, StreamReader, StreamRole, encode_push_pull,
};
use crate::model::StreamId;

/// An alive node at 10.0.0.`host`, as a peer lists it in a push/pull.
pub(super) fn alive_node(name: &str, host: u8) -> MembershipUpdate<'_> {
    MembershipUpdate {
        node: name.into(),
        addr: Some(addr(host).ip()),
        port: GOSSIP_PORT,
        meta: b"theirs",
        incarnation: 1,
        state: NodeState::Alive,
        versions: Some(ProtocolVersions::CURRENT),
        ..MembershipUpdate::default()
    }
}

/// Encodes a push/pull for a stream. A non-empty periodic request also lists the node under test,
/// which would otherwise reject the request as meant for another cluster.
pub(super) fn sealed_push_pull(
    fixture: &Fixture,
    sender: StreamRole,
    is_join: bool,
    nodes: &[MembershipUpdate<'_>],
) -> Vec<u8> {
    let lists_local_node = sender == StreamRole::Initiator && !is_join && !nodes.is_empty();
    let mut nodes = nodes.to_vec();
    if lists_local_node {
        nodes.push(MembershipUpdate {
            incarnation: 0,
            ..alive_node("me", 1)
        });
    }
    sealed_push_pull_with_exact_nodes(fixture, sender, is_join, &nodes)
}

/// Encodes a push/pull that lists exactly these nodes.
pub(super) fn sealed_push_pull_with_exact_nodes(
    fixture: &Fixture,
    sender: StreamRole,
    is_join: bool,
    nodes: &[MembershipUpdate<'_>],
) -> Vec<u8> {
    let mut message = Vec::new();
    encode_push_pull(is_join, nodes.iter().cloned(), b"state", &mut message);
    fixture.envelope.seal_stream(sender, &message, &mut rng())
}

/// Delivers bytes from the peer to the node.
pub(super) fn receive_bytes(fixture: &mut Fixture, stream: StreamId, bytes: &[u8]) {
    let event = NetworkEvent::Received { stream, bytes };
    fixture.handle_network(event);
}

/// Accepts the inbound stream with this index, from 10.0.0.50.
pub(super) fn accept_stream(fixture: &mut Fixture, index: u64) -> StreamId {
    let stream = StreamId::inbound(index);
    let from = addr(50);
    fixture.handle_network(NetworkEvent::Accepted { stream, from });
    stream
}

/// Concatenates the bytes that these commands write to one stream.
pub(super) fn written_bytes(commands: &[NetworkCommand], wanted_stream: StreamId) -> Vec<u8> {
    let chunks = commands.iter().filter_map(|command| match command {
        NetworkCommand::Write { stream, bytes } if *stream == wanted_stream => Some(bytes.clone()),
        _ => None,
    });
    chunks.flatten().collect()
}

/// Decodes the complete message that `sender` wrote on a stream. Panics if the message is invalid
/// or incomplete.
pub(super) fn decode_stream(fixture: &Fixture, sender: StreamRole, bytes: &[u8]) -> StreamMessage {
    let mut reader = StreamReader::new(sender);
    let mut message = reader.handle_received(&fixture.envelope, bytes).unwrap();
    while message.is_none() && reader.has_pending_work() {
        message = reader.handle_received(&fixture.envelope, &[]).unwrap();
    }
    message.unwrap()
}

/// Runs event loop iterations until an event is emitted.
pub(super) fn run_until_event(fixture: &mut Fixture) -> GossipEvent {
    loop {
        fixture.gossip.handle_timeout(fixture.now);
        if let Some(event) = fixture.gossip.poll_event() {
            return event;
        }
    }
}

/// Connects an outbound stream. Returns whether the node wants to send its state on the stream.
pub(super) fn connect_and_check_state_requested(fixture: &mut Fixture, stream: StreamId) -> bool {
    fixture.handle_network(NetworkEvent::Connected { stream });
    let state_requested = GossipEvent::LocalStateRequested(stream);
    fixture.drain_events().contains(&state_requested)
}

/// Advances the clock while the peers that `is_responsive` selects ack pings. Returns the addresses
/// with which the node starts a push/pull.
pub(super) fn advance_and_collect_push_pull_peers(
    fixture: &mut Fixture,
    duration: Duration,
    is_responsive: impl Fn(SocketAddr) -> bool,
) -> Vec<SocketAddr> {
    let target_time = fixture.now + duration;
    let mut peers = Vec::new();
    while fixture.now < target_time {
        fixture.advance(Duration::from_millis(100));
        for command in fixture.drain_commands() {
            match command {
                NetworkCommand::SendPacket { to, payload, .. } if is_responsive(to) => {
                    fixture.ack_pings(&payload);
                }
                NetworkCommand::Connect { stream, to } => {
                    peers.extend(connect_and_check_state_requested(fixture, stream).then_some(to));
                }
                _ => {}
            }
        }
    }
    peers
}

/// Acks the nonce challenge (a TCP ping with a random sequence number) on the node's first outbound
/// stream. A nonzero `nonce_offset` makes the ack wrong. Returns the stream on which the push/pull
/// follows a correct ack.
pub(super) fn ack_nonce_challenge(
    fixture: &mut Fixture,
    stream: StreamId,
    nonce_offset: u32,
) -> StreamId {
    fixture.handle_network(NetworkEvent::Connected { stream });
    let request = written_bytes(&fixture.drain_commands(), stream);
    let StreamMessage::Ping { seq, .. } = decode_stream(fixture, StreamRole::Initiator, &request)
    else {
        panic!("expected a ping");
    };
    let ack = GossipMessage::Ack(Ack::new(seq.wrapping_add(nonce_offset), b"now"));
    let sealed = fixture
        .envelope
        .seal_stream(StreamRole::Acceptor, ack.to_bytes(), &mut rng());
    receive_bytes(fixture, stream, &sealed);
    StreamId::outbound(1)
}
