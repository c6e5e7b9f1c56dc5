//! Tests of push/pulls: the choice of peers, incremental merging, overload, and stalled or invalid
//! streams.

use std::collections::HashSet;

use super::stream_helpers::{
    accept_stream, ack_nonce_challenge, advance_and_collect_push_pull_peers, alive_node,
    connect_and_check_state_requested, decode_stream, receive_bytes, run_until_event,
    sealed_push_pull, sealed_push_pull_with_exact_nodes, written_bytes,
};
use super::*;
use crate::cluster::gossip::action::{GossipAction, PushPullKind, StreamPurpose};
use crate::cluster::gossip::anti_entropy::merge::{
    INBOUND_PUSH_PULLS_MAX, MEMBER_EVENTS_PER_ITERATION_MAX,
};
use crate::cluster::gossip::challenge::ChallengePurpose;
use crate::cluster::gossip::codec::message::{
    META_BYTES_MAX, MembershipUpdate, MessageType, NodeState, PushPullHeader,
};
use crate::cluster::gossip::codec::stream::{StreamMessage, StreamReader, StreamRole};
use crate::cluster::gossip::transport::streams::INBOUND_STREAMS_MAX;
use crate::model::StreamId;
use crate::util::time_slice::{Clock, slow_clock};

/// One second longer than the stream timeout of the LAN profile.
const PAST_STREAM_TIMEOUT: Duration = Duration::from_secs(11);
/// The type byte of a push/pull. A stream that has sent only this byte is active, but incomplete.
const PUSH_PULL_TYPE_BYTE: u8 = MessageType::PushPull as u8;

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
    let mut peak_alive_count = 0;
    let mut total_alive_count = 0;
    while fixture.gossip.poll_timeout() == Some(fixture.now) {
        fixture.gossip.handle_timeout(fixture.now);
        let is_alive = |event: &GossipEvent| {
            matches!(
                event,
                GossipEvent::Member(MemberChange {
                    kind: MemberEventKind::Join,
                    ..
                })
            )
        };
        let alive_count = fixture.drain_events().into_iter().filter(is_alive).count();
        peak_alive_count = peak_alive_count.max(alive_count);
        total_alive_count += alive_count;
    }
    assert_eq!(
        (peak_alive_count, total_alive_count),
        (MEMBER_EVENTS_PER_ITERATION_MAX, 3000)
    );
    assert_eq!(
        (
            fixture.gossip.members().live_count(),
            fixture.gossip.buffered_bytes()
        ),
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
        fixture
            .gossip
            .members
            .get_by_name("n2")
            .unwrap()
            .node_state(),
        NodeState::Suspect
    );
}

#[test]
fn stalled_stream_is_reset_and_invalid_stream_gets_error() {
    let mut fixture = Fixture::new();
    let stream = accept_stream(&mut fixture, 0);
    receive_bytes(&mut fixture, stream, &[PUSH_PULL_TYPE_BYTE]);
    fixture.advance(PAST_STREAM_TIMEOUT);
    assert_eq!(fixture.drain_commands(), [NetworkCommand::Reset { stream }]);
    assert_eq!(fixture.gossip.stats().streams_failed, 1);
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
    fixture.advance(PAST_STREAM_TIMEOUT);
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
        fixture.advance(PAST_STREAM_TIMEOUT);
        let mut broken_paths = fixture.gossip.paths().describe_broken_paths();
        assert_eq!(broken_paths.any(|path| path == "no TCP to n2"), is_alive);
    }
}

#[test]
fn join_clears_broken_tcp_path() {
    let mut fixture = Fixture::with_unprobed_peers(1);
    fixture.gossip.paths.mark_tcp_blocked(&"n2".into(), addr(2));
    fixture.join(&["10.0.0.2"]);
    let (stream, _) = fixture.ack_pings_and_drain_connects()[0];
    assert!(connect_and_check_state_requested(&mut fixture, stream));
    fixture.gossip.send_state(fixture.now, stream, b"");
    let response = sealed_push_pull(&fixture, StreamRole::Acceptor, true, &[]);
    receive_bytes(&mut fixture, stream, &response);
    fixture.advance(Duration::ZERO);
    assert!(!fixture.gossip.paths().has_broken_path());
}

#[test]
fn periodic_push_pull_over_broken_tcp_path_is_not_skipped() {
    for is_blocked in [false, true] {
        let mut fixture = Fixture::with_unprobed_peers(0);
        let mut peer = alive("n2", 2, 1);
        peer.extensions.is_serfling = true;
        fixture.receive(&GossipMessage::Update(peer));
        let gossip = &mut fixture.gossip;
        if is_blocked {
            gossip.paths.mark_tcp_blocked(&"n2".into(), addr(2));
        }
        gossip
            .push_pull_scheduler
            .handle_timeout(&mut gossip.cx, &gossip.members);
        let digest = gossip.responder.digest(&gossip.members);
        let comparison = GossipAction::CompareDigest("n2".into(), addr(2), Some(digest));
        gossip.cx.queue_action(comparison);
        gossip.execute_actions();
        assert_eq!(gossip.stats().streams_opened > 0, is_blocked);
    }
}

#[test]
fn stream_limit_evicts_idle_streams_first() {
    // If only stream 0 has sent data, the oldest idle stream is evicted. If all have, the oldest
    // stream is.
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
        let new_stream = StreamId::inbound(1000);
        fixture.handle_network(NetworkEvent::Accepted {
            stream: new_stream,
            from: addr(51),
        });
        let stream = StreamId::inbound(evicted_index);
        assert_eq!(fixture.drain_commands(), [NetworkCommand::Reset { stream }]);
        assert_eq!(fixture.gossip.stats().streams_refused, 1);
        let rejections = fixture.gossip.rejections().iter();
        let rejected_peers: Vec<_> = rejections.map(|rejection| rejection.source).collect();
        assert_eq!(rejected_peers, [addr(50).ip()]);
        let bytes = sealed_push_pull(&fixture, StreamRole::Initiator, false, &[]);
        receive_bytes(&mut fixture, new_stream, &bytes);
        assert_eq!(
            fixture.drain_events(),
            [GossipEvent::LocalStateRequested(new_stream)]
        );
    }
}

/// The node under test has taken over the address of a failed node, whose former cluster still
/// sends push/pulls there.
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

/// The address of an unresponsive member may have been reassigned to another cluster, so it must
/// not receive this node's state.
#[test]
fn push_pull_targets_only_responsive_members() {
    let mut fixture = Fixture::with_peers(2);
    let peers = advance_and_collect_push_pull_peers(&mut fixture, Duration::from_secs(120), |to| {
        to == addr(2)
    });
    assert!(peers.len() >= 4 && peers.iter().all(|to| *to == addr(2)));
}

/// After a stall, the sender's address may have been reassigned, and a Serf agent there would merge
/// this node's state. Each trigger starts one push/pull without a stall, and none after a stall of
/// five seconds.
#[test]
fn ack_delayed_by_local_stall_starts_no_push_pull() {
    let start_verification = |fixture: &mut Fixture, stall: Duration| {
        // An implausibly high incarnation makes the node verify the update with a push/pull.
        fixture.receive(&GossipMessage::Update(alive("n2", 2, 9_000)));
        fixture.advance(Duration::ZERO);
        fixture.now += stall;
    };
    let start_periodic_push_pull = |fixture: &mut Fixture, stall: Duration| {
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
        fixture.remember("n9", 9);
        let gossip = &mut fixture.gossip;
        while gossip
            .cx
            .challenges
            .count_with_purpose(&ChallengePurpose::Reconnect)
            == 0
        {
            fixture.now = gossip.poll_timeout().unwrap().max(fixture.now);
            gossip.handle_timeout(fixture.now);
        }
        fixture.now += stall;
    };
    let triggers: [Trigger<'_>; 3] = [
        &start_verification,
        &start_periodic_push_pull,
        &start_reconnect,
    ];
    let push_pull_counts = triggers.map(|trigger| {
        [0, 5].map(|stall_secs| {
            let mut fixture = Fixture::with_unprobed_peers(1);
            trigger(&mut fixture, Duration::from_secs(stall_secs));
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
    let request_count = INBOUND_PUSH_PULLS_MAX as u64 + 5;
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
    let stream = StreamId::inbound(request_count - 2);
    let error = None;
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
    let served_streams: Vec<StreamId> = fixture
        .drain_commands()
        .into_iter()
        .filter_map(written_stream)
        .collect();
    assert_eq!(served_streams.len(), INBOUND_PUSH_PULLS_MAX);
    let expected_first_served = [0, request_count - 1, request_count - 3].map(StreamId::inbound);
    assert_eq!(served_streams[..3], expected_first_served);
    fixture.advance(Duration::ZERO);
    assert_eq!(
        fixture.gossip.stats().push_pulls,
        INBOUND_PUSH_PULLS_MAX as u64 + 1
    );
    // One request was being served and the queue was full, so four of the five extra requests
    // caused an eviction.
    assert_eq!(fixture.gossip.stats().streams_failed, 4);
}

#[test]
fn large_encrypted_state_is_decoded_after_peer_closes() {
    let key = EncryptionKey::new(&[5; 16]).unwrap();
    let mut fixture = Fixture::with_envelope(EnvelopeConfig {
        keyring: Some(Keyring::new(key)),
        ..EnvelopeConfig::default()
    });
    let names: Vec<String> = (0..10_000).map(|index| format!("x{index}")).collect();
    let nodes: Vec<MembershipUpdate<'_>> = names.iter().map(|name| alive_node(name, 9)).collect();
    fixture.join(&["10.0.0.9"]);
    let stream = ack_nonce_challenge(&mut fixture, StreamId::outbound(0), 0);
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
    assert_eq!(fixture.gossip.members().live_count(), 10_001);
    assert_eq!(fixture.gossip.buffered_bytes(), 0);
}

/// A few kilobytes of compressed input can expand to megabytes of oversized nodes.
#[test]
fn oversized_nodes_are_merged_over_many_iterations() {
    let mut fixture = Fixture::new();
    // A MessagePack map of 10,000 entries, each with the key "?" and a nil value.
    let mut oversized_node = b"\xde\x27\x10".to_vec();
    oversized_node.extend(b"\xa1?\xc0".repeat(10_000));

    let mut bytes = Vec::new();
    PushPullHeader {
        nodes: 100,
        join: true,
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
    let mut iteration_count = 0;
    while fixture.gossip.gauges().merges > 0 {
        fixture.gossip.handle_timeout(fixture.now);
        iteration_count += 1;
    }
    assert!(iteration_count >= 10, "{iteration_count}");
    // The malformed nodes do not affect the valid node.
    assert_eq!(
        (
            fixture.gossip.members().live_count(),
            fixture.gossip.stats().malformed
        ),
        (2, 99)
    );
}

#[test]
#[ignore = "slow"]
fn outbound_state_stays_within_peer_limit() {
    let mut fixture = Fixture::with_config(|config| config.envelope.compress = false);
    // With names of 1,300 bytes and the largest metadata, the 8,000 nodes exceed the limit for the
    // node list.
    let meta = [9; META_BYTES_MAX];
    for index in 0..8_000u32 {
        let name = format!("{index:01300}");
        let alive = MembershipUpdate {
            meta: &meta,
            ..alive(&name, 9, 1)
        };
        fixture.receive(&GossipMessage::Update(alive));
    }
    fixture.drain_events();
    let stream = accept_stream(&mut fixture, 0);
    let bytes = sealed_push_pull(&fixture, StreamRole::Initiator, false, &[]);
    receive_bytes(&mut fixture, stream, &bytes);
    let user_state = vec![7; codec::stream::OUTBOUND_USER_STATE_BYTES_MAX];
    fixture.gossip.send_state(fixture.now, stream, &user_state);
    let sent = written_bytes(&fixture.drain_commands(), stream);
    // Leave a margin for the encryption overhead.
    assert!(sent.len() + 100 < codec::stream::INBOUND_STATE_BYTES_MAX);
    let mut reader = StreamReader::new(StreamRole::Acceptor);
    let mut message = reader.handle_received(&fixture.envelope, &sent).unwrap();
    while message.is_none() {
        message = reader.handle_received(&fixture.envelope, &[]).unwrap();
    }
    let Some(StreamMessage::PushPull(sent_state)) = message else {
        panic!("expected a push/pull");
    };
    // The local node is always included.
    assert!(sent_state.nodes().any(|node| node.unwrap().node == "me"));
    assert_eq!(sent_state.user_state().len(), user_state.len());
}
