//! Tests that a peer cannot make the node write chosen bytes to a TCP service that is not a gossip
//! port.

use super::stream_helpers::{ack_nonce_challenge, receive_bytes, written_bytes};
use super::*;

/// What the attacker wants the service to receive. It is also the name of the spoofed member.
const COMMAND: &str = "\r\nFLUSHALL\r\n";
/// The attacker is the member `n2`, and has listed the service as a member at this host.
const SERVICE_HOST: u8 = 66;

fn fixture_with_spoofed_member() -> Fixture {
    let mut fixture = Fixture::with_config(|config| config.envelope.compress = false).add_peers(1);
    fixture.receive(&GossipMessage::Update(alive(COMMAND, SERVICE_HOST, 1)));
    fixture
}

fn contains_command(bytes: &[u8]) -> bool {
    String::from_utf8_lossy(bytes).contains(COMMAND)
}

/// Acks all pings in a packet for the attacker, including those that the attacker was only asked to
/// relay.
fn ack_as_attacker(fixture: &mut Fixture, packet: &[u8]) {
    let mut scratch = PacketScratch::default();
    let messages = fixture.envelope.open_packet(packet, &mut scratch).unwrap();
    for message in messages {
        if let Ok(GossipMessage::Ping(ping) | GossipMessage::IndirectPing(ping)) =
            GossipMessage::decode(message)
        {
            let ack = GossipMessage::Ack(Ack::new(ping.seq, b""));
            fixture.handle_packet_from(addr(SERVICE_HOST), &ack.to_bytes());
        }
    }
}

#[test]
fn service_receives_no_peer_data_even_if_relay_vouches_for_it() {
    let mut fixture = fixture_with_spoofed_member();
    let service = addr(SERVICE_HOST);
    let oversized = COMMAND.repeat(200).into_bytes();
    let mut service_streams = Vec::new();
    let mut received = Vec::new();
    // Two minutes cover probes with their TCP fallback, and periodic push/pulls.
    for tick in 0..1200 {
        if tick % 50 == 0 {
            let now = fixture.now;
            fixture.broadcast(BroadcastKind::Queries, &oversized);
            fixture.send_direct(&oversized);
            let gossip = &mut fixture.gossip;
            gossip.send_user_message(now, service, COMMAND, &oversized);
            gossip.open_sync(now, service);
        }
        fixture.advance(Duration::from_millis(100));
        while let Some(command) = fixture.gossip.poll_network() {
            match command {
                NetworkCommand::SendPacket { to, payload, .. } if to == addr(2) => {
                    ack_as_attacker(&mut fixture, &payload);
                }
                NetworkCommand::Connect { stream, to } if to == service => {
                    service_streams.push(stream);
                    fixture.handle_network(NetworkEvent::Connected { stream });
                }
                NetworkCommand::Write { stream, bytes } if service_streams.contains(&stream) => {
                    received.extend(bytes);
                    receive_bytes(&mut fixture, stream, b"-ERR unknown command\r\n");
                }
                _ => {}
            }
        }
        for event in fixture.drain_events() {
            assert!(!matches!(
                event,
                GossipEvent::LocalStateRequested(_) | GossipEvent::Sync(_, SyncEvent::Connected)
            ));
        }
    }
    assert!(fixture.gossip.members().is_verified(COMMAND));
    assert!(!received.is_empty() && !contains_command(&received));
}

#[test]
fn stream_follows_once_address_acks_tcp_ping() {
    let mut fixture = fixture_with_spoofed_member();
    let to = addr(SERVICE_HOST);
    let oversized = COMMAND.repeat(200).into_bytes();
    for is_validated in [false, true] {
        let now = fixture.now;
        fixture
            .gossip
            .send_user_message(now, to, COMMAND, &oversized);
        let mut stream = drain_connect(&mut fixture);
        if !is_validated {
            ack_nonce_challenge(&mut fixture, stream, 0);
            stream = drain_connect(&mut fixture);
        }
        fixture.handle_network(NetworkEvent::Connected { stream });
        let commands = fixture.drain_commands();
        assert!(contains_command(&written_bytes(&commands, stream)));
    }
}

#[test]
fn failed_validation_is_reported_for_waiting_stream() {
    let mut fixture = fixture_with_spoofed_member();
    let now = fixture.now;
    let request = fixture.gossip.open_sync(now, addr(SERVICE_HOST));
    let stream = drain_connect(&mut fixture);
    fixture.handle_network(NetworkEvent::Refused { stream });
    let failure = GossipEvent::Sync(request, SyncEvent::Failed);
    assert!(fixture.drain_events().contains(&failure));
}

/// Drains the network commands, and returns the first stream that the node has opened.
fn drain_connect(fixture: &mut Fixture) -> StreamId {
    let mut commands = fixture.drain_commands().into_iter();
    let stream = commands.find_map(|command| match command {
        NetworkCommand::Connect { stream, .. } => Some(stream),
        _ => None,
    });
    stream.unwrap()
}
