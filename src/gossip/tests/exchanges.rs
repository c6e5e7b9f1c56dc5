//! Tests of the exchanges on TCP streams: joins, push/pulls, nonce challenges and invalid input. The other test
//! modules share the stream helpers defined here.

use std::collections::HashSet;

use super::*;
use crate::gossip::action::{PushPullKind, StreamPurpose};
use crate::gossip::anti_entropy::merge::{MEMBER_EVENTS_PER_ITERATION_MAX, PUSH_PULLS_MAX};
use crate::gossip::challenge::ChallengeGoal;
use crate::gossip::codec::message::{MembershipUpdate, NodeState, PushPullHeader};
use crate::gossip::codec::stream::{StreamMessage, StreamReader, StreamRole, encode_push_pull};
use crate::gossip::transport::streams::INBOUND_STREAMS_MAX;
use crate::model::StreamId;
use crate::util::time_slice::{Clock, slow_clock};

/// The type byte of a push/pull. A stream that has sent only this byte is active, but incomplete.
const PUSH_PULL_TYPE_BYTE: u8 = 6;

/// An alive node at 10.0.0.`host`, as a peer lists it in a push/pull.
pub(super) fn alive_node(name: &str, host: u8) -> MembershipUpdate<'_> {
    MembershipUpdate {
        node: name.into(),
        addr: Some(addr(host).ip()),
        port: 7946,
        meta: b"theirs",
        incarnation: 1,
        state: NodeState::Alive,
        versions: Some(Versions::CURRENT),
        ..MembershipUpdate::default()
    }
}

/// Encodes a push/pull for a stream. A non-empty periodic request also lists the node under test, which would
/// otherwise reject the request as meant for another cluster.
pub(super) fn sealed_push_pull(
    fixture: &Fixture,
    sender: StreamRole,
    is_join: bool,
    nodes: &[MembershipUpdate<'_>],
) -> Vec<u8> {
    let lists_local_node = sender == StreamRole::Initiator && !is_join && !nodes.is_empty();
    let local_entry = lists_local_node.then(|| MembershipUpdate {
        incarnation: 0,
        ..alive_node("me", 1)
    });
    let nodes: Vec<_> = nodes.iter().cloned().chain(local_entry).collect();
    sealed_push_pull_with_exact_nodes(fixture, sender, is_join, &nodes)
}

/// Encodes a push/pull that lists exactly these nodes.
fn sealed_push_pull_with_exact_nodes(
    fixture: &Fixture,
    sender: StreamRole,
    is_join: bool,
    nodes: &[MembershipUpdate<'_>],
) -> Vec<u8> {
    let mut message = Vec::new();
    encode_push_pull(is_join, nodes.iter().cloned(), b"state", &mut message);
    fixture.envelope.seal_stream(sender, &message, &mut rng())
}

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
pub(super) fn written_bytes(commands: &[NetworkCommand], id: StreamId) -> Vec<u8> {
    let bytes = commands.iter().filter_map(|command| match command {
        NetworkCommand::Write { stream, bytes } if *stream == id => Some(bytes.clone()),
        _ => None,
    });
    bytes.flatten().collect()
}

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

#[test]
fn join_runs_push_pull_and_reports_result() {
    let mut fixture = Fixture::new();
    let join_id = fixture.join(&["n9/10.0.0.9", "bad:port"]);
    let stream = StreamId::outbound(0);
    assert_eq!(
        fixture.drain_commands(),
        [NetworkCommand::Connect {
            stream,
            to: addr(9)
        }]
    );
    fixture.handle_network(NetworkEvent::Connected { stream });
    assert_eq!(
        fixture.drain_events(),
        [GossipEvent::LocalStateRequested(stream)]
    );
    fixture.gossip.send_state(fixture.now, stream, b"my state");
    let sent = written_bytes(&fixture.drain_commands(), stream);
    let StreamMessage::PushPull(local_state) =
        decode_stream(&fixture, StreamRole::Initiator, &sent)
    else {
        panic!("expected a push/pull");
    };
    assert!(local_state.is_join());
    assert_eq!(local_state.user_state(), b"my state");
    assert_eq!(local_state.nodes().count(), 1);
    let remote_state = sealed_push_pull(
        &fixture,
        StreamRole::Acceptor,
        true,
        &[alive_node("n9", 9), alive_node("n8", 8)],
    );
    // Deliver the state in fragments, as TCP may.
    for bytes in remote_state.chunks(7) {
        receive_bytes(&mut fixture, stream, bytes);
    }
    assert_eq!(fixture.drain_commands(), [NetworkCommand::Close { stream }]);
    fixture.advance(Duration::ZERO);
    let events = fixture.drain_events();
    assert!(
        matches!(&events[..2], [GossipEvent::Alive(first), GossipEvent::Alive(second)]
        if &*first.name == "n9" && &*second.name == "n8")
    );
    assert_eq!(
        events[2..],
        [
            GossipEvent::RemoteState { state: b"state".to_vec(), join: true, is_unsolicited: false },
            GossipEvent::Joined {
                join: join_id,
                joined_count: 1,
                failures: vec![
                    "Failed to resolve bad:port: invalid port \"port\" in address \"bad:port\"; the port must be a number from 0 to 65535".into()
                ],
            },
        ]
    );
    fixture.handle_network(NetworkEvent::Closed {
        stream,
        error: None,
    });
    assert_eq!(fixture.gossip.buffered_bytes(), 0);
}

/// Joins `n9` and merges its state, which contains `n9` and `n8`.
fn join_two_node_cluster(fixture: &mut Fixture, stream_index: u64) {
    fixture.join(&["n9/10.0.0.9"]);
    let stream = StreamId::outbound(stream_index);
    let connected = NetworkEvent::Connected { stream };
    fixture.handle_network(connected);
    fixture.gossip.send_state(fixture.now, stream, b"mine");
    let nodes = [alive_node("n9", 9), alive_node("n8", 8)];
    let remote_state = sealed_push_pull(fixture, StreamRole::Acceptor, true, &nodes);
    receive_bytes(fixture, stream, &remote_state);
    fixture.advance(Duration::ZERO);
    assert!(fixture.gossip.live_count() >= 3);
}

#[test]
fn newcomer_does_not_rebroadcast_joined_members() {
    let mut fixture = Fixture::new();
    join_two_node_cluster(&mut fixture, 0);
    assert_eq!(fixture.gossip.queue_len(BroadcastKind::Membership), 0);
    // Later updates are rebroadcast.
    fixture.receive(&Message::Update(alive("n7", 7, 1)));
    assert_eq!(fixture.gossip.queue_len(BroadcastKind::Membership), 1);
}

#[test]
fn established_node_rebroadcasts_joined_members() {
    let mut fixture = Fixture::with_unprobed_peers(1);
    fixture.advance(Duration::from_secs(5));
    assert_eq!(fixture.gossip.queue_len(BroadcastKind::Membership), 0);
    join_two_node_cluster(&mut fixture, 0);
    assert_eq!(fixture.gossip.queue_len(BroadcastKind::Membership), 2);
    // A peer that has already received this node's state may not know the new members yet.
    let mut fixture = Fixture::new();
    let stream = accept_stream(&mut fixture, 0);
    let remote_state = sealed_push_pull(&fixture, StreamRole::Initiator, true, &[]);
    receive_bytes(&mut fixture, stream, &remote_state);
    fixture.gossip.send_state(fixture.now, stream, b"mine");
    join_two_node_cluster(&mut fixture, 0);
    assert_eq!(fixture.gossip.queue_len(BroadcastKind::Membership), 2);
}

#[test]
fn seed_broadcasts_the_newcomer() {
    // A joining peer is new to the cluster, so this node broadcasts it. A periodic push/pull means that the peer is
    // an established member, so there is nothing to broadcast.
    for (is_join, expected_queued) in [(true, 1), (false, 0)] {
        let mut fixture = Fixture::new();
        let stream = accept_stream(&mut fixture, 0);
        let remote_state = sealed_push_pull(
            &fixture,
            StreamRole::Initiator,
            is_join,
            &[alive_node("n9", 9)],
        );
        receive_bytes(&mut fixture, stream, &remote_state);
        fixture.gossip.send_state(fixture.now, stream, b"mine");
        fixture.advance(Duration::ZERO);
        assert_eq!(
            (
                fixture.gossip.queue_len(BroadcastKind::Membership),
                fixture.gossip.live_count()
            ),
            (expected_queued, 2)
        );
    }
}

#[test]
fn resolved_addresses_are_dialed_concurrently() {
    let mut fixture = Fixture::new();
    fixture.join(&["db.example:80"]);
    let host = "db.example".into();
    assert_eq!(
        fixture.drain_commands(),
        [NetworkCommand::Resolve { request: 0, host }]
    );
    let result = Ok(vec![addr(7).ip(), addr(8).ip()]);
    fixture.handle_network(NetworkEvent::Resolved { request: 0, result });
    // The first address may never respond, so the second does not wait for it.
    let connect = |(index, host)| NetworkCommand::Connect {
        stream: StreamId::outbound(index),
        to: SocketAddr::new(addr(host).ip(), 80),
    };
    assert_eq!(fixture.drain_commands(), [(0, 7), (1, 8)].map(connect));
    fixture.handle_network(NetworkEvent::Closed {
        stream: StreamId::outbound(0),
        error: Some("connection refused".to_owned()),
    });
    // The second address accepts the connection but does not respond.
    let stream = StreamId::outbound(1);
    fixture.handle_network(NetworkEvent::Connected { stream });
    let error = None;
    fixture.handle_network(NetworkEvent::Closed { stream, error });
    let events = fixture.drain_events();
    let Some(GossipEvent::Joined {
        join: 0,
        joined_count: 0,
        failures,
    }) = events.last()
    else {
        panic!("{events:?}");
    };
    let refused = "Failed to join 10.0.0.7: dial tcp 10.0.0.7:80: connect: connection refused";
    assert_eq!(failures[0], refused);
    assert!(
        failures[1].starts_with("Failed to join 10.0.0.8: EOF: the peer closed the connection")
    );
}

#[test]
fn lookups_and_dials_time_out() {
    let mut fixture = Fixture::new();
    fixture.join(&["db.example", "10.0.0.9"]);
    fixture.advance(Duration::from_secs(11));
    let events = fixture.drain_events();
    let [
        GossipEvent::Joined {
            joined_count: 0,
            failures,
            ..
        },
    ] = &events[..]
    else {
        panic!("{events:?}");
    };
    assert_eq!(
        failures[..],
        [
            "Failed to resolve db.example: i/o timeout",
            "Failed to join 10.0.0.9: dial tcp 10.0.0.9:7946: i/o timeout",
        ]
    );
    // The late result has no effect.
    let result = Ok(vec![addr(7).ip()]);
    fixture.handle_network(NetworkEvent::Resolved { request: 0, result });
    fixture.drain_commands();
    fixture.advance(Duration::from_secs(1));
    assert_eq!(
        (fixture.drain_commands(), fixture.drain_events()),
        (vec![], vec![])
    );
}

#[test]
fn large_push_pull_gets_response_then_merges_incrementally() {
    let mut fixture = Fixture::new();
    let names: Vec<String> = (0..3000).map(|index| format!("x{index}")).collect();
    let nodes: Vec<MembershipUpdate<'_>> = names.iter().map(|name| alive_node(name, 9)).collect();
    let stream = accept_stream(&mut fixture, 0);
    let bytes = sealed_push_pull(&fixture, StreamRole::Initiator, false, &nodes);
    receive_bytes(&mut fixture, stream, &bytes);
    // A large request gets its response in a separate iteration.
    assert_eq!(fixture.drain_events(), []);
    assert_eq!(
        run_until_event(&mut fixture),
        GossipEvent::LocalStateRequested(stream)
    );
    fixture.gossip.send_state(fixture.now, stream, b"mine");
    let commands = fixture.drain_commands();
    assert_eq!(commands.last(), Some(&NetworkCommand::Close { stream }));
    let response = decode_stream(
        &fixture,
        StreamRole::Acceptor,
        &written_bytes(&commands, stream),
    );
    assert!(matches!(response, StreamMessage::PushPull(response) if !response.is_join()));
    let mut max_per_iteration = 0;
    let mut total_count = 0;
    while fixture.gossip.poll_timeout() == Some(fixture.now) {
        fixture.gossip.handle_timeout(fixture.now);
        let is_alive = |event: &GossipEvent| matches!(event, GossipEvent::Alive(_));
        let alive_count = fixture.drain_events().into_iter().filter(is_alive).count();
        max_per_iteration = max_per_iteration.max(alive_count);
        total_count += alive_count;
    }
    assert_eq!(
        (max_per_iteration, total_count),
        (MEMBER_EVENTS_PER_ITERATION_MAX, 3000)
    );
    assert_eq!(
        (fixture.gossip.live_count(), fixture.gossip.buffered_bytes()),
        (3001, 0)
    );
    // Merging the same state again changes nothing.
    let stream = accept_stream(&mut fixture, 1);
    receive_bytes(&mut fixture, stream, &bytes);
    assert_eq!(
        run_until_event(&mut fixture),
        GossipEvent::LocalStateRequested(stream)
    );
    fixture.gossip.send_state(fixture.now, stream, b"mine");
    // A large state is compressed in the next iteration.
    fixture.gossip.handle_timeout(fixture.now);
    let response = written_bytes(&fixture.drain_commands(), stream);
    let StreamMessage::PushPull(response) =
        decode_stream(&fixture, StreamRole::Acceptor, &response)
    else {
        panic!("expected a push/pull");
    };
    let sent_names: HashSet<String> = response
        .nodes()
        .map(|node| node.unwrap().node.into())
        .collect();
    assert_eq!(sent_names.len(), 3001);
    fixture.advance(Duration::ZERO);
    assert!(matches!(
        &fixture.drain_events()[..],
        [GossipEvent::RemoteState { .. }]
    ));
}

#[test]
fn dead_node_in_push_pull_is_only_suspected() {
    let mut fixture = Fixture::with_peers(1);
    let mut dead = alive_node("n2", 2);
    dead.state = NodeState::Dead;
    let stream = accept_stream(&mut fixture, 0);
    let bytes = sealed_push_pull(&fixture, StreamRole::Initiator, false, &[dead]);
    receive_bytes(&mut fixture, stream, &bytes);
    fixture.gossip.send_state(fixture.now, stream, b"");
    fixture.advance(Duration::ZERO);
    assert_eq!(
        fixture.gossip.members.get_by_name("n2").unwrap().state,
        NodeState::Suspect
    );
}

#[test]
fn stalled_stream_is_reset_and_invalid_stream_gets_error() {
    let mut fixture = Fixture::new();
    let stream = accept_stream(&mut fixture, 0);
    receive_bytes(&mut fixture, stream, &[PUSH_PULL_TYPE_BYTE]);
    fixture.advance(Duration::from_secs(11));
    assert_eq!(fixture.drain_commands(), [NetworkCommand::Reset { stream }]);
    assert_eq!(fixture.gossip.counters().streams_failed, 1);
    let stream = accept_stream(&mut fixture, 1);
    // 99 is not a valid message type.
    receive_bytes(&mut fixture, stream, &[99]);
    let commands = fixture.drain_commands();
    let response = decode_stream(
        &fixture,
        StreamRole::Acceptor,
        &written_bytes(&commands, stream),
    );
    assert!(matches!(response, StreamMessage::Error(_)));
    // A peer that does not read the response is reset at the deadline.
    fixture.advance(Duration::from_secs(11));
    assert_eq!(fixture.drain_commands(), [NetworkCommand::Reset { stream }]);
}

#[test]
fn stream_timeout_to_live_member_marks_path_broken() {
    for is_alive in [true, false] {
        let mut fixture = Fixture::with_unprobed_peers(2);
        let purpose = StreamPurpose::PushPull(PushPullKind::AntiEntropy("n2".into()));
        fixture.gossip.cx.open_stream(addr(2), purpose);
        fixture.gossip.execute_actions();
        if !is_alive {
            fixture.receive(&dead("n2", "n3", 1));
        }
        fixture.advance(Duration::from_secs(11));
        let mut paths = fixture.gossip.broken_paths();
        assert_eq!(paths.any(|path| path == "no TCP to n2"), is_alive);
    }
}

#[test]
fn stream_limit_evicts_idle_streams_first() {
    for (active_count, evicted_index) in [(1, 1), (INBOUND_STREAMS_MAX as u64, 0)] {
        let mut fixture = Fixture::new();
        for index in 0..INBOUND_STREAMS_MAX as u64 {
            // Give each stream a distinct age, so that the eviction order is deterministic.
            fixture.now += Duration::from_micros(1);
            let stream = accept_stream(&mut fixture, index);
            if index < active_count {
                receive_bytes(&mut fixture, stream, &[PUSH_PULL_TYPE_BYTE]);
            }
        }
        assert_eq!(fixture.drain_commands(), []);
        let new_stream = accept_stream(&mut fixture, 1000);
        let stream = StreamId::inbound(evicted_index);
        assert_eq!(fixture.drain_commands(), [NetworkCommand::Reset { stream }]);
        assert_eq!(fixture.gossip.counters().streams_refused, 1);
        let bytes = sealed_push_pull(&fixture, StreamRole::Initiator, false, &[]);
        receive_bytes(&mut fixture, new_stream, &bytes);
        assert_eq!(
            fixture.drain_events(),
            [GossipEvent::LocalStateRequested(new_stream)]
        );
    }
}

/// The node under test has taken over the address of a failed node, whose former cluster still sends push/pulls
/// there.
#[test]
fn push_pull_that_omits_local_node_is_rejected() {
    for (is_join, is_rejected) in [(false, true), (true, false)] {
        let mut fixture = Fixture::with_peers(1);
        let stream = accept_stream(&mut fixture, 0);
        let bytes = sealed_push_pull_with_exact_nodes(
            &fixture,
            StreamRole::Initiator,
            is_join,
            &[alive_node("n9", 9)],
        );
        receive_bytes(&mut fixture, stream, &bytes);
        let requests_state = fixture.drain_events() == [GossipEvent::LocalStateRequested(stream)];
        assert_eq!(requests_state, !is_rejected);
        fixture.gossip.send_state(fixture.now, stream, b"mine");
        fixture.advance(Duration::ZERO);
        assert_eq!(
            fixture.gossip.members.get_by_name("n9").is_none(),
            is_rejected
        );
    }
}

/// Connects an outbound stream. Returns whether the node wants to send its state on the stream.
pub(super) fn connect_and_check_state_requested(fixture: &mut Fixture, stream: StreamId) -> bool {
    fixture.handle_network(NetworkEvent::Connected { stream });
    let state_request = GossipEvent::LocalStateRequested(stream);
    fixture.drain_events().contains(&state_request)
}

/// Advances the clock while the matching nodes ack pings. Returns the addresses with which the node starts a
/// push/pull.
pub(super) fn advance_and_collect_push_pull_peers(
    fixture: &mut Fixture,
    duration: Duration,
    is_responsive: impl Fn(SocketAddr) -> bool,
) -> Vec<SocketAddr> {
    let (end, mut peers) = (fixture.now + duration, Vec::new());
    while fixture.now < end {
        fixture.advance(Duration::from_millis(100));
        for command in fixture.drain_commands() {
            match command {
                NetworkCommand::SendPacket { to, payload } if is_responsive(to) => {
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

/// The address of an unresponsive member may have been reassigned to another cluster, so it must not receive this
/// node's state.
#[test]
fn push_pull_targets_only_responsive_members() {
    let mut fixture = Fixture::with_peers(2);
    let peers = advance_and_collect_push_pull_peers(&mut fixture, Duration::from_secs(120), |to| {
        to == addr(2)
    });
    assert!(peers.len() >= 4 && peers.iter().all(|to| *to == addr(2)));
}

/// After a stall, the sender's address may have been reassigned, and a Serf agent there would merge this node's
/// state. Each trigger starts one push/pull without a stall, and none after a stall of five seconds.
#[test]
fn ack_that_waited_during_a_stall_starts_no_push_pull() {
    let start_verification = |fixture: &mut Fixture, stall: Duration| {
        // An implausibly high incarnation makes the node verify the update with a push/pull.
        fixture.receive(&Message::Update(alive("n2", 2, 9_000)));
        fixture.advance(Duration::ZERO);
        fixture.now += stall;
    };
    let start_probe = |fixture: &mut Fixture, stall: Duration| {
        let gossip = &mut fixture.gossip;
        gossip
            .push_pull_scheduler
            .handle_timeout(&mut gossip.cx, &gossip.members);
        gossip
            .prober
            .handle_probe_timer(&mut gossip.cx, &mut gossip.members);
        gossip.execute_actions();
        fixture.now += stall;
    };
    type Trigger<'a> = &'a dyn Fn(&mut Fixture, Duration);
    let start_reconnect = |fixture: &mut Fixture, stall: Duration| {
        let gossip = &mut fixture.gossip;
        gossip.start_reconnecting(fixture.now, "n9".into(), addr(9), false, Some(true));
        while gossip
            .cx
            .challenges
            .count_with_goal(&ChallengeGoal::Reconnect)
            == 0
        {
            fixture.now = gossip.poll_timeout().unwrap().max(fixture.now);
            gossip.handle_timeout(fixture.now);
        }
        fixture.now += stall;
    };
    let triggers: [Trigger<'_>; 3] = [&start_verification, &start_probe, &start_reconnect];
    let push_pull_counts = triggers.map(|trigger| {
        [0, 5].map(|seconds| {
            let mut fixture = Fixture::with_unprobed_peers(1);
            trigger(&mut fixture, Duration::from_secs(seconds));
            let mut commands = fixture.drain_commands();
            for command in &commands {
                if let NetworkCommand::SendPacket { payload, .. } = command {
                    fixture.ack_pings(payload);
                }
            }
            commands.extend(fixture.drain_commands());
            let is_connect = |command: &&_| matches!(command, NetworkCommand::Connect { .. });
            commands.iter().filter(is_connect).count()
        })
    });
    assert_eq!(push_pull_counts, [[1, 0]; 3]);
}

#[test]
fn push_pull_overload_serves_newest_first() {
    let mut fixture = Fixture::new();
    let bytes = sealed_push_pull(
        &fixture,
        StreamRole::Initiator,
        false,
        &[alive_node("n9", 9)],
    );
    let request_count = PUSH_PULLS_MAX as u64 + 5;
    for index in 0..request_count {
        let stream = accept_stream(&mut fixture, index);
        receive_bytes(&mut fixture, stream, &bytes);
    }
    // The oldest waiting request is evicted with an error.
    let response = written_bytes(&fixture.drain_commands(), StreamId::inbound(1));
    let response = String::from_utf8_lossy(&response);
    assert!(
        response.contains("too many pending push/pull requests"),
        "{response}"
    );
    // This requester disconnects.
    let (stream, error) = (StreamId::inbound(request_count - 2), None);
    fixture.handle_network(NetworkEvent::Closed { stream, error });
    // All requests share one encoded state.
    let first_stream = StreamId::inbound(0);
    assert_eq!(
        fixture.drain_events(),
        [GossipEvent::LocalStateRequested(first_stream)]
    );
    fixture
        .gossip
        .send_state(fixture.now, first_stream, b"mine");
    let written_stream = |command| match command {
        NetworkCommand::Write { stream, .. } => Some(stream),
        _ => None,
    };
    let served: Vec<StreamId> = fixture
        .drain_commands()
        .into_iter()
        .filter_map(written_stream)
        .collect();
    assert_eq!(served.len(), PUSH_PULLS_MAX);
    let expected_first_served = [0, request_count - 1, request_count - 3].map(StreamId::inbound);
    assert_eq!(served[..3], expected_first_served);
    fixture.advance(Duration::ZERO);
    assert_eq!(
        fixture.gossip.counters().push_pulls,
        PUSH_PULLS_MAX as u64 + 1
    );
    assert_eq!(fixture.gossip.counters().streams_failed, 4);
}

/// Acks the challenge on this stream, adding `nonce_offset` to the nonce. Returns the ID of the stream that the node
/// opens for the push/pull if the nonce is correct.
fn ack_challenge(fixture: &mut Fixture, stream: StreamId, nonce_offset: u32) -> StreamId {
    fixture.handle_network(NetworkEvent::Connected { stream });
    let request = written_bytes(&fixture.drain_commands(), stream);
    let StreamMessage::Ping { seq, .. } = decode_stream(fixture, StreamRole::Initiator, &request)
    else {
        panic!("expected a ping");
    };
    let ack = Message::Ack(Ack::new(seq.wrapping_add(nonce_offset), b"now"));
    let sealed = fixture
        .envelope
        .seal_stream(StreamRole::Acceptor, ack.to_bytes(), &mut rng());
    receive_bytes(fixture, stream, &sealed);
    StreamId::outbound(1)
}

/// An ack with the correct nonce starts the push/pull; an ack with any other nonce fails the join.
#[test]
fn encrypted_join_requires_nonce_challenge() {
    for nonce_offset in [0, 1] {
        let mut fixture = Fixture::with_envelope(EnvelopeConfig {
            keyring: Some(Keyring::new(Key::new(&[5; 16]).unwrap())),
            ..EnvelopeConfig::default()
        });
        let join_id = fixture.join(&["10.0.0.9"]);
        let push_pull_stream = ack_challenge(&mut fixture, StreamId::outbound(0), nonce_offset);
        if nonce_offset == 0 {
            let (id, payload) = (None, Some(b"now".to_vec()));
            assert_eq!(
                fixture.drain_events(),
                [GossipEvent::ChallengeCompleted { id, payload }]
            );
            assert_eq!(
                fixture.ack_pings_and_drain_connects(),
                [(push_pull_stream, addr(9))]
            );
        } else {
            assert!(matches!(
                fixture.drain_events()[..],
                [GossipEvent::Joined { join: completed_id, joined_count: 0, .. }] if completed_id == join_id
            ));
        }
    }
}

/// Some firewalls allow inbound TCP but block all outbound connections. A node behind one can never pull a state.
#[test]
fn unsolicited_state_is_trusted_after_failed_pulls() {
    let mut fixture = Fixture::with_envelope(EnvelopeConfig {
        keyring: Some(Keyring::new(Key::new(&[5; 16]).unwrap())),
        ..EnvelopeConfig::default()
    });
    let mut receive_unsolicited_state = |index| {
        let inbound = accept_stream(&mut fixture, index);
        let request = sealed_push_pull(
            &fixture,
            StreamRole::Initiator,
            false,
            &[alive_node("n50", 50)],
        );
        receive_bytes(&mut fixture, inbound, &request);
        let mut last_unsolicited = None;
        for _ in 0..20 {
            for command in fixture.drain_commands() {
                match command {
                    NetworkCommand::Connect { stream, .. } => {
                        fixture.handle_network(NetworkEvent::Refused { stream });
                    }
                    NetworkCommand::SendPacket { payload, .. } => fixture.ack_pings(&payload),
                    _ => {}
                }
            }
            fixture.advance(Duration::from_secs(1));
            for event in fixture.drain_events() {
                match event {
                    GossipEvent::LocalStateRequested(id) => {
                        fixture.gossip.send_state(fixture.now, id, b"mine");
                    }
                    GossipEvent::RemoteState { is_unsolicited, .. } => {
                        last_unsolicited = Some(is_unsolicited)
                    }
                    _ => {}
                }
            }
        }
        last_unsolicited
    };
    assert_eq!(
        [receive_unsolicited_state(0), receive_unsolicited_state(1)],
        [Some(true), Some(false)]
    );
}

#[test]
fn large_encrypted_state_is_decoded_after_peer_closes() {
    let key = Key::new(&[5; 16]).unwrap();
    let mut fixture = Fixture::with_envelope(EnvelopeConfig {
        keyring: Some(Keyring::new(key)),
        ..EnvelopeConfig::default()
    });
    let names: Vec<String> = (0..10_000).map(|index| format!("x{index}")).collect();
    let nodes: Vec<MembershipUpdate<'_>> = names.iter().map(|name| alive_node(name, 9)).collect();
    fixture.join(&["10.0.0.9"]);
    let stream = ack_challenge(&mut fixture, StreamId::outbound(0), 0);
    fixture.handle_network(NetworkEvent::Connected { stream });
    fixture.gossip.send_state(fixture.now, stream, b"");
    let bytes = sealed_push_pull(&fixture, StreamRole::Acceptor, true, &nodes);
    receive_bytes(&mut fixture, stream, &bytes);
    let error = None;
    fixture.handle_network(NetworkEvent::Closed { stream, error });
    let Some(NetworkCommand::Compute(task)) = fixture.drain_commands().pop() else {
        panic!("expected a decryption task");
    };
    fixture.handle_network(NetworkEvent::Computed(task.run()));
    // The state is not decoded in a single iteration.
    assert!(
        fixture.gossip.poll_timeout() == Some(fixture.now) && fixture.gossip.gauges().merges == 0
    );
    fixture.advance(Duration::ZERO);
    assert_eq!(fixture.gossip.live_count(), 10_001);
    assert_eq!(fixture.gossip.buffered_bytes(), 0);
}

/// A few kilobytes of compressed input can expand to megabytes of oversized nodes.
#[test]
fn oversized_nodes_are_merged_over_many_iterations() {
    let mut fixture = Fixture::new();
    // A MessagePack map of 10,000 entries, each with the key "?" and a nil value.
    let mut oversized_node = b"\xde\x27\x10".to_vec();
    oversized_node.extend(b"\xa1?\xc0".repeat(10_000));
    let (nodes, user_state_len, join) = (100, 0, true);
    let mut bytes = Vec::new();
    PushPullHeader {
        nodes,
        user_state_len,
        join,
        ..PushPullHeader::default()
    }
    .encode(&mut bytes);
    bytes.extend(oversized_node.repeat(99));
    alive_node("n9", 9).encode_push_pull_node(&mut bytes);
    let stream = accept_stream(&mut fixture, 0);
    receive_bytes(&mut fixture, stream, &bytes);
    while fixture.gossip.gauges().merges == 0 {
        fixture.gossip.handle_timeout(fixture.now);
        if fixture
            .drain_events()
            .contains(&GossipEvent::LocalStateRequested(stream))
        {
            fixture.gossip.send_state(fixture.now, stream, b"");
        }
    }
    fixture.gossip.set_clock(Clock::Real(slow_clock));
    let mut iterations = 0;
    while fixture.gossip.gauges().merges > 0 {
        fixture.gossip.handle_timeout(fixture.now);
        iterations += 1;
    }
    assert!(iterations >= 10, "{iterations}");
    // The malformed nodes do not affect the valid node.
    assert_eq!(
        (
            fixture.gossip.live_count(),
            fixture.gossip.counters().malformed
        ),
        (2, 99)
    );
}

#[test]
#[ignore = "slow"]
fn outbound_state_stays_within_peer_limit() {
    let mut fixture = Fixture::with_config(|config| config.envelope.compress = false);
    let meta = [9; 512];
    for index in 0..8_000u32 {
        let name = format!("{index:01300}");
        let alive = MembershipUpdate {
            meta: &meta,
            ..alive(&name, 9, 1)
        };
        fixture.receive(&Message::Update(alive));
    }
    fixture.drain_events();
    let stream = accept_stream(&mut fixture, 0);
    let bytes = sealed_push_pull(&fixture, StreamRole::Initiator, false, &[]);
    receive_bytes(&mut fixture, stream, &bytes);
    let state = vec![7; codec::stream::OUTBOUND_USER_STATE_BYTES_MAX];
    fixture.gossip.send_state(fixture.now, stream, &state);
    let sent = written_bytes(&fixture.drain_commands(), stream);
    // Leave a margin for the encryption overhead.
    assert!(sent.len() + 100 < codec::stream::INBOUND_STATE_BYTES_MAX);
    let mut reader = StreamReader::new(StreamRole::Acceptor);
    let mut message = reader.handle_received(&fixture.envelope, &sent).unwrap();
    while message.is_none() {
        message = reader.handle_received(&fixture.envelope, &[]).unwrap();
    }
    let Some(StreamMessage::PushPull(sent)) = message else {
        panic!("expected a push/pull");
    };
    // The local node is always included.
    assert!(sent.nodes().any(|node| node.unwrap().node == "me"));
    assert_eq!(sent.user_state().len(), state.len());
}

/// An attacker can capture a state and replay it to a new node, so that node pulls a fresh state before it responds.
#[test]
fn new_node_pulls_state_before_first_response() {
    for is_responsive in [true, false] {
        let mut fixture = Fixture::before_first_contact(|_| {}, StdRng::seed_from_u64(1));
        let inbound = accept_stream(&mut fixture, 0);
        let nodes = [alive_node("n9", 9), alive_node("n50", 50)];
        let request = sealed_push_pull(&fixture, StreamRole::Initiator, true, &nodes);
        receive_bytes(&mut fixture, inbound, &request);
        let pull_stream = StreamId::outbound(0);
        let to = addr(50);
        assert_eq!(
            fixture.drain_commands(),
            [NetworkCommand::Connect {
                stream: pull_stream,
                to
            }]
        );
        fixture.handle_network(NetworkEvent::Connected {
            stream: pull_stream,
        });
        let pull_request = written_bytes(&fixture.drain_commands(), pull_stream);
        let StreamMessage::PushPull(pull_request) =
            decode_stream(&fixture, StreamRole::Initiator, &pull_request)
        else {
            panic!("expected a push/pull");
        };
        assert_eq!(
            (pull_request.is_join(), pull_request.nodes_left()),
            (false, 0)
        );
        fixture.advance(Duration::from_millis(500));
        assert_eq!(fixture.drain_events(), []);
        if is_responsive {
            let response = sealed_push_pull(&fixture, StreamRole::Acceptor, false, &nodes);
            receive_bytes(&mut fixture, pull_stream, &response);
            let state = b"state".to_vec();
            let expected_event = GossipEvent::RemoteState {
                state,
                join: false,
                is_unsolicited: false,
            };
            while run_until_event(&mut fixture) != expected_event {}
            // The other members already know these nodes.
            assert_eq!(fixture.gossip.queue_len(BroadcastKind::Membership), 0);
            assert_eq!(
                run_until_event(&mut fixture),
                GossipEvent::LocalStateRequested(inbound)
            );
        } else {
            fixture.advance(Duration::from_millis(500));
            assert_eq!(
                fixture.drain_events(),
                [GossipEvent::LocalStateRequested(inbound)]
            );
        }
    }
}
