//! Tests of a node's first streams: dialing, the nonce challenge, the push/pull of a join, and the
//! first contact.
//!
//! A *nonce challenge* is a TCP ping with a random sequence number, whose ack cannot be a replay.
//! The *first contact* is the pull that a freshly started node makes before it serves its first
//! push/pull.

use std::io::ErrorKind;

use super::stream_helpers::{
    accept_stream, ack_nonce_challenge, alive_node, decode_stream, receive_bytes, run_until_event,
    sealed_push_pull, written_bytes,
};
use super::*;
use crate::cluster::gossip::codec::stream::{StreamMessage, StreamRole};
use crate::model::StreamId;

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
    let sent_bytes = written_bytes(&fixture.drain_commands(), stream);
    let StreamMessage::PushPull(local_state) =
        decode_stream(&fixture, StreamRole::Initiator, &sent_bytes)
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
    let member_events = Vec::from_iter(events[..2].iter().filter_map(describe_member_event));
    assert_eq!(member_events, ["member-join n9", "member-join n8"]);
    assert_eq!(
        events[2..],
        [
            GossipEvent::RemoteState { state: b"state".to_vec(), is_join: true, may_be_replay: false, is_first_contact: false },
            GossipEvent::JoinCompleted {
                join_id,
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
fn join_two_node_cluster(fixture: &mut Fixture) {
    fixture.join(&["n9/10.0.0.9"]);
    let stream = StreamId::outbound(0);
    let connected = NetworkEvent::Connected { stream };
    fixture.handle_network(connected);
    fixture.gossip.send_state(fixture.now, stream, b"mine");
    let nodes = [alive_node("n9", 9), alive_node("n8", 8)];
    let remote_state = sealed_push_pull(fixture, StreamRole::Acceptor, true, &nodes);
    receive_bytes(fixture, stream, &remote_state);
    fixture.advance(Duration::ZERO);
    assert!(fixture.gossip.members().live_count() >= 3);
}

#[test]
fn newcomer_does_not_rebroadcast_joined_members() {
    let mut fixture = Fixture::new();
    join_two_node_cluster(&mut fixture);
    assert_eq!(fixture.queued_update_count(), 0);
    // Later updates are rebroadcast.
    fixture.receive(&GossipMessage::Update(alive("n7", 7, 1)));
    assert_eq!(fixture.queued_update_count(), 1);
}

#[test]
fn established_node_rebroadcasts_joined_members() {
    let mut fixture = Fixture::with_unprobed_peers(1);
    fixture.advance(Duration::from_secs(5));
    assert_eq!(fixture.queued_update_count(), 0);
    join_two_node_cluster(&mut fixture);
    assert_eq!(fixture.queued_update_count(), 2);
}

/// A peer that has already received this node's state may not know the new members yet.
#[test]
fn node_that_served_push_pull_rebroadcasts_joined_members() {
    let mut fixture = Fixture::new();
    let stream = accept_stream(&mut fixture, 0);
    let remote_state = sealed_push_pull(&fixture, StreamRole::Initiator, true, &[]);
    receive_bytes(&mut fixture, stream, &remote_state);
    fixture.gossip.send_state(fixture.now, stream, b"mine");
    join_two_node_cluster(&mut fixture);
    assert_eq!(fixture.queued_update_count(), 2);
}

#[test]
fn seed_broadcasts_newcomer() {
    // A joining peer is new to the cluster, so this node broadcasts it. A periodic push/pull means
    // that the peer is an established member, so there is nothing to broadcast.
    for (is_join, expected_update_count) in [(true, 1), (false, 0)] {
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
                fixture.queued_update_count(),
                fixture.gossip.members().live_count()
            ),
            (expected_update_count, 2)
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
        [NetworkCommand::Resolve {
            request_id: 0,
            host
        }]
    );
    let result = Ok(vec![addr(7).ip(), addr(8).ip()]);
    fixture.handle_network(NetworkEvent::Resolved {
        request_id: 0,
        result,
    });
    // The first address may never respond, so the second does not wait for it.
    let connect = |(index, host)| NetworkCommand::Connect {
        stream: StreamId::outbound(index),
        to: SocketAddr::new(addr(host).ip(), 80),
    };
    assert_eq!(fixture.drain_commands(), [(0, 7), (1, 8)].map(connect));
    fixture.handle_network(NetworkEvent::Closed {
        stream: StreamId::outbound(0),
        error: Some(ErrorKind::ConnectionRefused.into()),
    });
    // The second address accepts the connection but does not respond.
    let stream = StreamId::outbound(1);
    fixture.handle_network(NetworkEvent::Connected { stream });
    let error = None;
    fixture.handle_network(NetworkEvent::Closed { stream, error });
    let events = fixture.drain_events();
    let Some(GossipEvent::JoinCompleted {
        join_id: 0,
        joined_count: 0,
        failures,
    }) = events.last()
    else {
        panic!("{events:?}");
    };
    let refused_message =
        "Failed to join 10.0.0.7: dial tcp 10.0.0.7:80: connect: connection refused";
    assert_eq!(failures[0], refused_message);
    assert!(
        failures[1].starts_with("Failed to join 10.0.0.8: EOF: the peer closed the connection")
    );
}

#[test]
fn lookups_and_dials_time_out() {
    let mut fixture = Fixture::new();
    fixture.join(&["db.example", "10.0.0.9"]);
    fixture.advance(Duration::from_secs(121));
    let events = fixture.drain_events();
    let [
        GossipEvent::JoinCompleted {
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
    fixture.handle_network(NetworkEvent::Resolved {
        request_id: 0,
        result,
    });
    fixture.drain_commands();
    fixture.advance(Duration::from_secs(1));
    assert_eq!(
        (fixture.drain_commands(), fixture.drain_events()),
        (vec![], vec![])
    );
}

/// An ack with the correct nonce starts the push/pull; an ack with any other nonce fails the join.
#[test]
fn encrypted_join_requires_nonce_challenge() {
    for nonce_offset in [0, 1] {
        let mut fixture = Fixture::with_envelope(EnvelopeConfig {
            keyring: Some(Keyring::new(EncryptionKey::new(&[5; 16]).unwrap())),
            ..EnvelopeConfig::default()
        });
        let join_id = fixture.join(&["10.0.0.9"]);
        let push_pull_stream =
            ack_nonce_challenge(&mut fixture, StreamId::outbound(0), nonce_offset);
        if nonce_offset == 0 {
            let id = None;
            let payload = Some(b"now".to_vec());
            assert_eq!(
                fixture.drain_events(),
                [GossipEvent::NonceChallengeCompleted { id, payload }]
            );
            assert_eq!(
                fixture.ack_pings_and_drain_connects(),
                [(push_pull_stream, addr(9))]
            );
        } else {
            assert!(matches!(
                fixture.drain_events()[..],
                [GossipEvent::JoinCompleted { join_id: completed_id, joined_count: 0, .. }] if completed_id == join_id
            ));
        }
    }
}

/// Some firewalls allow inbound TCP but block all outbound connections. A node behind one can never
/// pull a state.
#[test]
fn unsolicited_state_is_trusted_after_failed_pulls() {
    let mut fixture = Fixture::with_envelope(EnvelopeConfig {
        keyring: Some(Keyring::new(EncryptionKey::new(&[5; 16]).unwrap())),
        ..EnvelopeConfig::default()
    });
    // Delivers an inbound push/pull, and then refuses every connection for 20 seconds. Returns the
    // `may_be_replay` flag of the resulting event, if there is one.
    let mut receive_unsolicited_state = |index| {
        let inbound_stream = accept_stream(&mut fixture, index);
        let request = sealed_push_pull(
            &fixture,
            StreamRole::Initiator,
            false,
            &[alive_node("n50", 50)],
        );
        receive_bytes(&mut fixture, inbound_stream, &request);
        let mut reported_may_be_replay = None;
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
                    GossipEvent::RemoteState { may_be_replay, .. } => {
                        reported_may_be_replay = Some(may_be_replay)
                    }
                    _ => {}
                }
            }
        }
        reported_may_be_replay
    };
    assert_eq!(
        [receive_unsolicited_state(0), receive_unsolicited_state(1)],
        [Some(true), Some(false)]
    );
}

/// An attacker can capture a state and replay it to a new node, so that node pulls a fresh state
/// before it responds.
#[test]
fn new_node_pulls_state_before_first_response() {
    for is_responsive in [true, false] {
        let mut fixture = Fixture::before_first_contact(|_| {}, StdRng::seed_from_u64(1));
        let inbound_stream = accept_stream(&mut fixture, 0);
        let nodes = [alive_node("n9", 9), alive_node("n50", 50)];
        let request = sealed_push_pull(&fixture, StreamRole::Initiator, true, &nodes);
        receive_bytes(&mut fixture, inbound_stream, &request);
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
            (pull_request.is_join(), pull_request.remaining_node_count()),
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
                is_join: false,
                may_be_replay: false,
                is_first_contact: true,
            };
            while run_until_event(&mut fixture) != expected_event {}
            // The other members already know these nodes.
            assert_eq!(fixture.queued_update_count(), 0);
            assert_eq!(
                run_until_event(&mut fixture),
                GossipEvent::LocalStateRequested(inbound_stream)
            );
        } else {
            fixture.advance(Duration::from_millis(500));
            assert_eq!(
                fixture.drain_events(),
                [GossipEvent::LocalStateRequested(inbound_stream)]
            );
        }
    }
}
