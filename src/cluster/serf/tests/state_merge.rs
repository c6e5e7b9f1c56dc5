//! Tests of merging the state that a peer sends in a push/pull, the anti-entropy exchange over TCP.
//!
//! A large state is merged in time slices over many event loop iterations, and must not delay other
//! work.

use super::*;

/// Runs event loop iterations until no work is pending. Returns the number of iterations.
fn run_until_idle(fixture: &mut Fixture) -> usize {
    let mut iteration_count = 0;
    while fixture
        .serf
        .poll_timeout()
        .is_some_and(|deadline| deadline <= fixture.now)
    {
        fixture.serf.handle_timeout(fixture.now);
        iteration_count += 1;
    }
    iteration_count
}

/// Receives a peer's state on an open stream, without running the event loop iterations that would
/// merge it.
fn receive_state_without_merging(
    fixture: &mut Fixture,
    stream: StreamId,
    state: &PushPullMessage<'_>,
) {
    let mut user_state = Vec::new();
    state.encode(&mut user_state);
    let mut message = Vec::new();
    encode_push_pull(true, [].into_iter(), &user_state, &mut message);
    let now = fixture.now;
    let bytes = &message;
    fixture
        .serf
        .handle_network(now, NetworkEvent::Received { stream, bytes });
}

/// Builds a state that lists `names` as members, half of them as left, and that contains 500 user
/// events.
fn large_state(names: &[String]) -> PushPullMessage<'_> {
    let event = |ltime| UserEventMessage {
        ltime,
        name: "e".into(),
        payload: &[7; 400],
        coalesce: false,
        ..UserEventMessage::default()
    };
    PushPullMessage {
        ltime: 70_000,
        event_ltime: 600,
        query_ltime: 5,
        status_ltimes: (1..)
            .zip(names)
            .map(|(ltime, name)| ((&**name).into(), ltime))
            .collect(),
        left_members: names
            .iter()
            .step_by(2)
            .map(|name| (&**name).into())
            .collect(),
        events: (100..600).map(event).collect(),
        ..PushPullMessage::default()
    }
}

#[test]
fn large_state_is_merged_over_many_iterations() {
    let names: Vec<String> = (0..50_000).map(|number| format!("node-{number}")).collect();
    let mut fixture = Fixture::new();
    fixture.add_member("n2", 2);
    let stream = StreamId::inbound(0);
    let from = addr(50);
    let accepted = NetworkEvent::Accepted { stream, from };
    fixture.serf.handle_network(fixture.now, accepted);
    receive_state_without_merging(&mut fixture, stream, &large_state(&names));
    // Queries are still handled during the merge.
    while fixture.serf.active_merge.is_none() {
        fixture.serf.handle_timeout(fixture.now);
    }
    fixture.drain_outputs();
    fixture.drain_sent_messages();
    fixture.receive_query(&query_message("load", b"?", FLAG_ACK));
    assert_eq!(fixture.drain_outputs().len(), 1);
    assert!(!fixture.drain_sent_messages().is_empty() && fixture.serf.active_merge.is_some());
    let iteration_count = run_until_idle(&mut fixture);
    assert!(iteration_count > 50, "{iteration_count}");
    let delivered = fixture.drain_user_events();
    assert_eq!(delivered.len(), 500);
    assert!(delivered.is_sorted());
    assert_eq!(read_stat(&fixture, "member_time"), 70_000);
    assert!(fixture.serf.active_merge.is_none());
}

#[test]
fn join_completes_after_merge_and_honors_replay() {
    let names: Vec<String> = (0..20_000).map(|number| format!("node-{number}")).collect();
    for replay in [false, true] {
        let mut fixture = Fixture::new();
        let addresses = vec!["10.0.0.9".to_owned()];
        let operation_id = fixture.start(Operation::Join { addresses, replay });
        let stream = StreamId::outbound(0);
        let connected = NetworkEvent::Connected { stream };
        fixture.serf.handle_network(fixture.now, connected);
        receive_state_without_merging(&mut fixture, stream, &large_state(&names));
        while fixture.serf.active_merge.is_none() {
            fixture.serf.handle_timeout(fixture.now);
            assert_eq!(fixture.drain_outcome(operation_id), None);
        }
        let mut delivered_count = 0;
        let mut has_joined = false;
        while !has_joined
            && fixture
                .serf
                .poll_timeout()
                .is_some_and(|deadline| deadline <= fixture.now)
        {
            let was_merging = fixture.serf.active_merge.is_some();
            fixture.serf.handle_timeout(fixture.now);
            for output in fixture.drain_outputs() {
                match output {
                    Output::Event(ClusterEvent::User(_)) => delivered_count += 1,
                    Output::Completed { .. } => {
                        assert!(was_merging && fixture.serf.active_merge.is_none());
                        has_joined = true;
                    }
                    _ => {}
                }
            }
        }
        assert!(has_joined);
        assert_eq!(delivered_count, if replay { 500 } else { 0 });
    }
}

#[test]
fn states_are_merged_sequentially() {
    let names: Vec<String> = (0..20_000).map(|number| format!("node-{number}")).collect();
    let mut fixture = Fixture::new();
    for number in 0..2 {
        let stream = StreamId::inbound(number);
        let from = addr(50);
        let accepted = NetworkEvent::Accepted { stream, from };
        fixture.serf.handle_network(fixture.now, accepted);
        receive_state_without_merging(&mut fixture, stream, &large_state(&names));
    }
    run_until_idle(&mut fixture);
    assert_eq!(fixture.drain_user_events().len(), 500);
    // The fixture performs one push/pull during setup.
    assert_eq!(fixture.serf.gossip().stats().push_pulls, 1 + 2);
    assert_eq!(fixture.serf.gossip().buffered_bytes(), 0);
}

#[test]
fn outage_lasts_while_half_of_members_are_failed() {
    let mut fixture = Fixture::new();
    for last_octet in 2..=4 {
        let name = format!("n{last_octet}");
        fixture.add_member(&name, last_octet);
        fixture.mark_verified(&name);
    }
    let mut outage_samples = vec![read_stat(&fixture, "outage")];
    for node in ["n2", "n3"] {
        fixture.receive_dead(node);
        outage_samples.push(read_stat(&fixture, "outage"));
    }
    for last_octet in 2..=3 {
        fixture.receive_alive(&format!("n{last_octet}"), last_octet, 2);
        outage_samples.push(read_stat(&fixture, "outage"));
    }
    // The outage starts when two of the four members have failed, and ends when one of them
    // recovers.
    assert_eq!(outage_samples, [0, 0, 1, 0, 0]);
}

#[test]
fn state_carries_all_lamport_clocks() {
    let mut fixture = Fixture::new();
    fixture.receive_query(&query_message("load", b"", 0));
    let ltime = 20;
    let name = "deploy".into();
    fixture.receive(|out| {
        UserEventMessage {
            ltime,
            name,
            payload: b"",
            coalesce: false,
            ..UserEventMessage::default()
        }
        .encode(out);
    });
    fixture.receive_leave("n2", 30, false);
    let mut new_node = Fixture::new();
    new_node.receive_encoded_state(false, &fixture.encode_local_state());
    let clock_stats = ["query_time", "event_time", "member_time"];
    // Each clock is one past the last time witnessed: 9 for the query, 20 for the event and 30 for
    // the intent.
    assert_eq!(
        clock_stats.map(|name| read_stat(&new_node, name)),
        [10, 21, 31]
    );
}
