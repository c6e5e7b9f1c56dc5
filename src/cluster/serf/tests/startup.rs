//! Tests that a node that has just started delivers neither the cluster's past events nor replayed
//! messages.
//!
//! A node rejects messages below a *minimum Lamport time*. It has one minimum for events and one
//! for queries, both taken from the clocks in a peer's push/pull state. Until the minimums are
//! known, received messages are held in the *startup buffer*.

use super::warnings::capture_warnings;
use super::*;
use crate::cluster::gossip::codec::message::NodeState;
use crate::cluster::serf::startup::HOLD_DURATION_MAX;

fn event_encoder(ltime: u64) -> impl FnOnce(&mut Vec<u8>) {
    move |out| {
        UserEventMessage {
            ltime,
            name: "deploy".into(),
            ..UserEventMessage::default()
        }
        .encode(out);
    }
}

/// Receives a query at `ltime`, and returns how many queries the node delivers as a result.
fn receive_query_and_count_deliveries(fixture: &mut Fixture, ltime: u64) -> usize {
    let query = QueryMessage {
        ltime,
        ..query_message("load", b"", 0)
    };
    fixture.receive_query(&query);
    let is_query = |output: &Output| matches!(output, Output::Event(ClusterEvent::Query(_)));
    fixture.drain_outputs().into_iter().filter(is_query).count()
}

#[test]
fn only_local_messages_are_delivered_before_first_state() {
    let mut fixture = Fixture::isolated(|_| {});
    fixture.receive(event_encoder(4));
    assert_eq!(receive_query_and_count_deliveries(&mut fixture, 4), 0);
    let now = fixture.now;
    fixture.serf.user_event(now, "local", b"", false).unwrap();
    assert_eq!(fixture.drain_user_events(), [(1, "local".to_owned())]);
    fixture
        .serf
        .send(now, QueryKind::Query, query_request("local"))
        .unwrap();
    assert_eq!(fixture.drain_outputs().len(), 1);
    let state = PushPullMessage {
        event_ltime: 5,
        query_ltime: 5,
        ..PushPullMessage::default()
    };
    fixture.receive_state(false, &state);
    for (ltime, delivered_count) in [(4, 0), (5, 1)] {
        fixture.receive(event_encoder(ltime));
        assert_eq!(
            fixture.drain_user_events().len(),
            delivered_count,
            "{ltime}"
        );
        assert_eq!(
            receive_query_and_count_deliveries(&mut fixture, ltime),
            delivered_count,
            "{ltime}"
        );
    }
}

/// Builds a peer's state that lists the members `names`, with its event and query clocks at
/// `ltime`.
fn state_with_members<'a>(names: &[&'a str], ltime: u64) -> PushPullMessage<'a> {
    PushPullMessage {
        event_ltime: ltime,
        query_ltime: ltime,
        status_ltimes: names.iter().map(|name| ((*name).into(), 1)).collect(),
        ..PushPullMessage::default()
    }
}

/// Receives a user event at `ltime`, and returns whether the node delivers it.
fn try_deliver_event(fixture: &mut Fixture, ltime: u64) -> bool {
    fixture.receive(event_encoder(ltime));
    !fixture.drain_user_events().is_empty()
}

fn start_join(fixture: &mut Fixture) {
    let addresses = vec!["10.0.0.9".to_owned()];
    let replay = false;
    fixture.start(Operation::Join { addresses, replay });
}

#[test]
fn unverified_min_ltimes_delay_delivery_until_startup_buffer_expires() {
    let mut fixture = Fixture::isolated(|config| {
        config.gossip.envelope.keyring = Some(Keyring::new(test_key(1)));
    });
    // In an encrypted cluster, an unsolicited state may be a replay, so it does not release the
    // startup buffer.
    fixture.receive_state(true, &state_with_members(&["n2"], 5));
    fixture.receive(event_encoder(4));
    fixture.receive(event_encoder(5));
    assert_eq!(receive_query_and_count_deliveries(&mut fixture, 5), 0);
    fixture.advance(HOLD_DURATION_MAX);
    let delivered = fixture.drain_outputs();
    assert!(matches!(
        &delivered[..],
        [Output::Event(ClusterEvent::User(user_event)), Output::Event(ClusterEvent::Query(_))] if user_event.ltime == 5
    ));
    assert_eq!(receive_query_and_count_deliveries(&mut fixture, 6), 1);
}

#[test]
fn recent_buffered_query_is_delivered_after_first_state() {
    let mut member = Fixture::new();
    // At the member, query 4 is ten seconds old and query 5 is recent. The restarted node receives
    // both before the member's state.
    receive_query_and_count_deliveries(&mut member, 4);
    member.advance(Duration::from_secs(10));
    receive_query_and_count_deliveries(&mut member, 5);
    let mut restarted = Fixture::isolated(|config| config.name = "n3".into());
    assert_eq!(
        receive_query_and_count_deliveries(&mut restarted, 4)
            + receive_query_and_count_deliveries(&mut restarted, 5),
        0
    );
    restarted.receive_encoded_state(false, &member.encode_local_state());
    let delivered = restarted.drain_outputs();
    assert!(
        matches!(&delivered[..], [Output::Event(ClusterEvent::Query(query))] if query.id.ltime == 5)
    );
}

#[test]
fn self_join_sets_no_min_ltime() {
    let mut fixture = Fixture::isolated(|_| {});
    fixture.receive_encoded_state(true, &fixture.encode_local_state());
    fixture.receive_state(false, &state_with_members(&["n2"], 5));
    assert_eq!(
        [4, 5].map(|ltime| try_deliver_event(&mut fixture, ltime)),
        [false, true]
    );
}

#[test]
fn join_skips_old_events_unless_cluster_lists_local_node() {
    for (names, is_delivered) in [(["n2", "me"], true), (["n2", "n3"], false)] {
        let mut fixture = Fixture::new();
        start_join(&mut fixture);
        fixture.receive_state(true, &state_with_members(&names, 9));
        assert_eq!(
            try_deliver_event(&mut fixture, 8),
            is_delivered,
            "{names:?}"
        );
    }
}

#[test]
fn join_after_snapshot_restart_delivers_missed_events() {
    let snapshot_contents = b"alive: me 10.0.0.1:7946\nalive: n2 10.0.0.2:7946\nevent-clock: 4\n";
    let snapshot = Snapshot::new(Instant::now(), snapshot_contents, RejoinPolicy::DoNotRejoin);
    let mut fixture = Fixture::isolated(|config| config.snapshot = Some(snapshot));
    start_join(&mut fixture);
    fixture.receive_state(true, &state_with_members(&["n2", "n3"], 9));
    assert_eq!(
        [4, 5].map(|ltime| try_deliver_event(&mut fixture, ltime)),
        [false, true]
    );
}

#[test]
fn min_event_ltime_from_join_is_saved_in_snapshot() {
    let snapshot = Snapshot::new(Instant::now(), b"", RejoinPolicy::DoNotRejoin);
    let mut fixture = Fixture::isolated(|config| config.snapshot = Some(snapshot));
    fixture.receive_state(true, &state_with_members(&["n2"], 9));
    let snapshot = fixture.serf.file_writes.snapshot.as_ref().unwrap();
    // The minimum is 9, and the snapshot stores the last time that must not be delivered.
    assert_eq!(snapshot.state().clocks.event, 8);
}

#[test]
fn replay_delivers_old_events_but_not_old_queries() {
    for is_requested_by_client in [false, true] {
        let mut fixture = Fixture::isolated(|config| config.replay = !is_requested_by_client);
        if is_requested_by_client {
            let addresses = vec!["10.0.0.9".to_owned()];
            let replay = true;
            fixture.start(Operation::Join { addresses, replay });
        }
        let state = PushPullMessage {
            event_ltime: 5,
            query_ltime: 5,
            ..PushPullMessage::default()
        };
        fixture.receive_state(false, &state);
        fixture.receive(event_encoder(4));
        assert_eq!(fixture.drain_user_events().len(), 1);
        assert_eq!(receive_query_and_count_deliveries(&mut fixture, 4), 0);
    }
}

#[test]
fn replayed_key_operation_changes_no_key() {
    let configure_keys = |config: &mut SerfConfig| {
        let mut keyring = Keyring::new(test_key(1));
        keyring.install(test_key(2)).unwrap();
        config.gossip.envelope.keyring = Some(keyring);
    };
    // A node without minimum Lamport times cannot rule out a replay and keeps both keys. A node
    // past its startup removes the key.
    for (mut fixture, expected_key_count) in [
        (Fixture::isolated(configure_keys), 2),
        (Fixture::with_config(configure_keys), 1),
    ] {
        let response = run_key_query(&mut fixture, "remove-key", test_key(2).as_bytes(), 1);
        assert_eq!(response.is_some(), expected_key_count == 1);
        let keyring = fixture.serf.gossip().keyring().unwrap();
        assert_eq!(keyring.keys().len(), expected_key_count);
    }
}

#[test]
fn replay_flood_does_not_release_startup_buffer() {
    let mut fixture = Fixture::isolated(|_| {});
    for _ in 0..10_000 {
        fixture.receive(event_encoder(4));
    }
    fixture.receive(event_encoder(5));
    assert_eq!(fixture.drain_user_events(), []);
    assert!(fixture.serf.clocks.startup_buffer.len() < 10_000);
    fixture.receive_state(false, &state_with_members(&["n2"], 5));
    assert_eq!(fixture.drain_user_events(), [(5, "deploy".to_owned())]);
}

#[test]
fn encrypted_node_with_unreachable_seed_runs_no_replayed_message() {
    let mut fixture = Fixture::isolated(|config| {
        config.gossip.envelope.keyring = Some(Keyring::new(test_key(1)));
        config.gossip.seeds = vec![addr(9).to_string().into()];
    });
    fixture.receive_state(true, &state_with_members(&["n2"], 4));
    fixture.receive(event_encoder(4));
    fixture.receive(event_encoder(9));
    fixture.advance(10 * HOLD_DURATION_MAX);
    assert_eq!(fixture.drain_user_events(), []);
    assert_eq!(receive_query_and_count_deliveries(&mut fixture, 4), 0);
    let min_ltimes = challenge_payload::MinLamportTimes {
        event: 9,
        query: 9,
        ..Default::default()
    };
    let response = NonceChallengePayload {
        min_ltimes: Some(min_ltimes),
        ..NonceChallengePayload::default()
    };
    fixture.respond_to_challenge(None, response);
    assert!(matches!(
        &fixture.drain_outputs()[..],
        [Output::Event(ClusterEvent::User(event))] if event.ltime == 9
    ));
}

#[test]
fn held_events_that_only_the_verified_minimum_excludes_are_logged() {
    let mut fixture = Fixture::isolated(configure_key_and_seed);
    fixture.receive_state(true, &state_with_members(&["n2"], 4));
    // One event precedes the unverified minimum, and gossip has repeated another.
    for ltime in [3, 4, 4, 8, 9] {
        fixture.receive(event_encoder(ltime));
    }
    let min_ltimes = challenge_payload::MinLamportTimes {
        event: 9,
        ..Default::default()
    };
    let response = NonceChallengePayload {
        min_ltimes: Some(min_ltimes),
        ..NonceChallengePayload::default()
    };
    let warnings = capture_warnings(|| fixture.respond_to_challenge(None, response));
    assert!(
        matches!(&warnings[..], [warning] if warning.contains("Dropped 2 user events")),
        "{warnings:?}"
    );
    assert_eq!(fixture.drain_user_events().len(), 1);
}

/// Connects a stream that the node has opened to the node itself, and passes the data in both
/// directions. Returns the streams that the node opens meanwhile.
fn reflect_stream(fixture: &mut Fixture, outbound: StreamId) -> Vec<StreamId> {
    let inbound = StreamId::inbound(fixture.next_stream_number);
    fixture.next_stream_number += 1;
    let now = fixture.now;
    let accepted = NetworkEvent::Accepted {
        stream: inbound,
        from: addr(1),
    };
    fixture.serf.handle_network(now, accepted);
    fixture
        .serf
        .handle_network(now, NetworkEvent::Connected { stream: outbound });

    let mut opened = Vec::new();
    while let Some(command) = fixture.serf.poll_network() {
        match command {
            NetworkCommand::Connect { stream, .. } => opened.push(stream),
            NetworkCommand::Write { stream, bytes } => {
                let stream = if stream == outbound {
                    inbound
                } else {
                    outbound
                };
                let bytes = &bytes;
                fixture
                    .serf
                    .handle_network(now, NetworkEvent::Received { stream, bytes });
            }
            _ => {}
        }
        fixture.advance(Duration::ZERO);
    }
    opened
}

/// Starts a join, and lets the node answer its own nonce challenge. Returns the stream of the
/// push/pull that follows.
fn reflect_challenge(fixture: &mut Fixture) -> StreamId {
    drain_opened_streams(fixture);
    start_join(fixture);
    let (challenge, _) = drain_opened_streams(fixture)[0];
    reflect_stream(fixture, challenge)[0]
}

fn join_self(fixture: &mut Fixture) {
    let push_pull = reflect_challenge(fixture);
    reflect_stream(fixture, push_pull);
    assert_eq!(fixture.serf.operations.join_count(), 0);
}

fn configure_key_and_seed(config: &mut SerfConfig) {
    config.gossip.envelope.keyring = Some(Keyring::new(test_key(1)));
    config.gossip.seeds = vec![addr(8).to_string().into()];
}

fn assert_runs_no_replay(fixture: &mut Fixture) {
    fixture.advance(2 * HOLD_DURATION_MAX);
    assert!(!try_deliver_event(fixture, 4));
    assert_eq!(receive_query_and_count_deliveries(fixture, 4), 0);
}

#[test]
fn self_join_does_not_make_replayed_state_trusted() {
    let mut fixture = Fixture::isolated(configure_key_and_seed);
    join_self(&mut fixture);
    fixture.receive_state(true, &state_with_members(&["n2"], 4));
    assert_runs_no_replay(&mut fixture);
}

#[test]
fn self_join_does_not_confirm_replayed_clocks() {
    let mut fixture = Fixture::isolated(configure_key_and_seed);
    fixture.receive_state(true, &state_with_members(&["n2"], 4));
    // This member is suspect, so that the node does not wait for a first contact with it.
    fixture.add_member("n2", 2);
    fixture.receive_gossip(&GossipMessage::Update(MembershipUpdate {
        state: NodeState::Suspect,
        ..MembershipUpdate::dead("n2", 1, "n9")
    }));
    join_self(&mut fixture);
    assert_runs_no_replay(&mut fixture);
}

#[test]
fn reflected_challenge_does_not_make_replayed_response_trusted() {
    let mut fixture = Fixture::isolated(configure_key_and_seed);
    let stream = reflect_challenge(&mut fixture);
    let mut state = Vec::new();
    state_with_members(&["n2"], 4).encode(&mut state);
    let mut message = Vec::new();
    encode_push_pull(true, [].into_iter(), &state, &mut message);
    let mut rng = StdRng::seed_from_u64(6);
    let bytes = &fixture
        .envelope
        .seal_stream(StreamRole::Acceptor, &message, &mut rng);
    fixture
        .serf
        .handle_network(fixture.now, NetworkEvent::Connected { stream });
    fixture
        .serf
        .handle_network(fixture.now, NetworkEvent::Received { stream, bytes });
    assert_runs_no_replay(&mut fixture);
}

#[test]
fn self_join_and_rumor_of_a_member_do_not_make_node_ready() {
    let mut fixture = Fixture::isolated(configure_key_and_seed);
    join_self(&mut fixture);
    fixture.add_member("n2", 2);
    assert!(!fixture.serf.is_ready());
}

#[test]
fn restarted_node_wants_missed_events_even_after_self_join() {
    let snapshot_contents = b"alive: me 10.0.0.1:7946\nalive: n2 10.0.0.2:7946\nevent-clock: 4\n";
    let snapshot = Snapshot::new(Instant::now(), snapshot_contents, RejoinPolicy::DoNotRejoin);
    let mut fixture = Fixture::isolated(|config| {
        configure_key_and_seed(config);
        config.snapshot = Some(snapshot);
    });
    join_self(&mut fixture);
    start_join(&mut fixture);
    fixture.receive_state(true, &state_with_members(&["n2", "n3"], 9));
    assert!(try_deliver_event(&mut fixture, 5));
}

#[test]
fn replayed_state_of_an_earlier_run_causes_no_sync_with_self() {
    let mut earlier_run = Fixture::isolated(configure_key_and_seed);
    earlier_run.add_member("n2", 2);
    let mut fixture = Fixture::isolated(configure_key_and_seed);
    fixture.add_member("n2", 2);
    fixture.receive_encoded_state(true, &earlier_run.encode_local_state());
    fixture.advance(Duration::from_secs(1));
    while let Some(command) = fixture.serf.poll_network() {
        assert!(!matches!(command, NetworkCommand::Connect { to, .. } if to == addr(1)));
    }
}
