//! Tests of user events: delivery, ordering, size limits and retention.

use super::*;
use crate::gossip::codec::stream::USER_STATE_BYTES_MAX;

fn user_event<'a>(ltime: u64, name: &'a str) -> UserEventMessage<'a> {
    let (coalesce, payload) = (false, &b"x"[..]);
    UserEventMessage {
        coalesce,
        ltime,
        name: name.into(),
        payload,
        ..UserEventMessage::default()
    }
}

#[test]
fn event_is_delivered_and_rebroadcast_once() {
    let mut scene = Scene::new();
    scene.meet("n2", 2);
    scene.outputs();
    for _ in 0..3 {
        scene.hear(|out| user_event(5, "deploy").encode(out));
    }
    assert_eq!(scene.user_events(), [(5, "deploy".to_owned())]);
    scene.wait(Duration::from_secs(3));
    let mut expected = Vec::new();
    user_event(5, "deploy").encode(&mut expected);
    let passed_on = scene
        .sent()
        .into_iter()
        .filter(|(_, sent)| *sent == expected);
    // The retransmit limit of a two-node cluster, plus possibly one copy piggybacked on a ping.
    assert!((4..=5).contains(&passed_on.count()));
}

#[test]
fn events_in_one_packet_are_delivered_in_send_order() {
    let mut scene = Scene::new();
    // Senders put the newest message first.
    let names = [(13, "deploy 10"), (12, "deploy 9"), (11, "deploy 8")];
    let messages = names.map(|(ltime, name)| {
        let mut message = Vec::new();
        user_event(ltime, name).encode(&mut message);
        Message::User(&message).to_bytes()
    });
    scene.handle_together(addr(2), &messages);
    let told: Vec<u64> = scene.user_events().iter().map(|event| event.0).collect();
    assert_eq!(told, [11, 12, 13]);
}

/// Exchanges packets between two nodes for a few seconds. Returns the names of the events that `other` delivers.
fn talk(one: &mut Scene, other: &mut Scene) -> Vec<String> {
    let mut told = Vec::new();
    for _ in 0..1000 {
        for from in [addr(1), addr(2)] {
            let (sender, receiver) = if from == addr(1) {
                (&mut *one, &mut *other)
            } else {
                (&mut *other, &mut *one)
            };
            while let Some(command) = sender.serf.poll_network() {
                if let NetworkCommand::SendPacket { payload, .. } = command {
                    let (now, payload) = (receiver.now, &payload);
                    let packet = NetworkEvent::Packet { from, payload };
                    receiver.serf.handle_network(now, packet);
                }
            }
            sender.wait(Duration::from_millis(5));
        }
        told.extend(other.user_events().into_iter().map(|event| event.1));
    }
    told
}

/// Two nodes that know each other.
fn two_nodes() -> (Scene, Scene) {
    let mut one = Scene::new();
    let mut other = Scene::with(|config| {
        config.name = "n2".into();
        config.advertise = addr(2);
    });
    one.meet("n2", 2);
    other.meet("me", 1);
    talk(&mut one, &mut other);
    (one, other)
}

#[test]
fn event_burst_arrives_complete_and_ordered() {
    let (mut one, mut other) = two_nodes();
    // More events than fit in Serf's Lamport window.
    let numbers = 0..3000;
    let now = one.now;
    for number in numbers.clone() {
        let name = format!("deploy {number}");
        one.serf.user_event(now, &name, b"", false).unwrap();
    }
    let told = talk(&mut one, &mut other);
    let expected: Vec<String> = numbers.map(|number| format!("deploy {number}")).collect();
    assert_eq!(told, expected);
}

#[test]
fn backpressure_rejects_events_instead_of_dropping() {
    let (mut one, mut other) = two_nodes();
    let (mut accepted, mut told) = (Vec::new(), Vec::new());
    for _ in 0..2 {
        while one.serf.has_room_for_event() {
            let name = format!("deploy {}", accepted.len());
            one.serf.user_event(one.now, &name, b"", false).unwrap();
            accepted.push(name);
        }
        let refused = one.serf.user_event(one.now, "no", b"", false);
        assert_eq!(refused, Err(ClusterError::TooManyEvents));
        told.extend(talk(&mut one, &mut other));
    }
    assert!(accepted.len() > 5000);
    while told.len() < accepted.len() {
        let more = talk(&mut one, &mut other);
        assert!(!more.is_empty(), "{} are lost", accepted.len() - told.len());
        told.extend(more);
    }
    assert_eq!(told, accepted);
}

#[test]
fn event_from_push_pull_is_rebroadcast_once() {
    let mut scene = Scene::new();
    scene.meet("n2", 2);
    let state = PushPullMessage {
        events: vec![user_event(3, "missed")],
        ..PushPullMessage::default()
    };
    let mut expected = Vec::new();
    user_event(3, "missed").encode(&mut expected);
    for passed_on in [true, false] {
        scene.compare(false, &state);
        scene.wait(Duration::from_secs(3));
        let sent = scene.sent();
        assert_eq!(sent.iter().any(|(_, sent)| *sent == expected), passed_on);
    }
}

#[test]
fn push_pull_events_are_ordered_and_skipped_on_join() {
    let state = |events| PushPullMessage {
        event_ltime: 10,
        events,
        ..PushPullMessage::default()
    };
    let mut scene = Scene::new();
    scene.compare(
        false,
        &state(vec![
            user_event(7, "c"),
            user_event(3, "a"),
            user_event(5, "b"),
        ]),
    );
    let told: Vec<_> = scene.user_events().into_iter().map(|(at, _)| at).collect();
    assert_eq!(told, [3, 5, 7]);
    // A joining node does not want old events, whichever end opens the stream.
    let mut scene = Scene::new();
    let addresses = vec!["10.0.0.9".to_owned()];
    let replay = false;
    scene.start(Operation::Join { addresses, replay });
    scene.compare(true, &state(vec![user_event(3, "a")]));
    assert_eq!(scene.user_events(), []);
    scene.hear(|out| user_event(9, "before").encode(out));
    scene.hear(|out| user_event(10, "after").encode(out));
    assert_eq!(scene.user_events(), [(10, "after".to_owned())]);
}

#[test]
fn oversized_event_error_includes_limit() {
    let mut scene = Scene::new();
    let now = scene.now;
    let event = |serf: &mut Serf, length| serf.user_event(now, "x", &vec![0; length], false);
    let limit = 512;
    assert_eq!(
        event(&mut scene.serf, 512),
        Err(ClusterError::EventTooLarge(limit))
    );
    assert_eq!(
        event(&mut scene.serf, 500),
        Err(ClusterError::EncodedEventTooLarge(limit))
    );
    assert_eq!(event(&mut scene.serf, 400), Ok(()));
    assert_eq!(figure(&scene, "event_time"), 2);
}

#[test]
fn events_and_queries_survive_extreme_lamport_times() {
    use crate::serf::events::{LTIME_MAX, REACH};
    for ltime in [LTIME_MAX, LTIME_MAX + REACH, u64::MAX] {
        let mut scene = Scene::new();
        scene.meet("n2", 2);
        let far = QueryMessage {
            ltime,
            ..query("far", b"", 0)
        };
        scene.hear(|out| user_event(ltime, "far").encode(out));
        scene.hear_query(&far);
        scene.outputs();
        let now = scene.now;
        scene.serf.user_event(now, "ours", b"", false).unwrap();
        assert_eq!(scene.user_events().len(), 1, "{ltime}");
        let mut ask = || scene.serf.query(now, QueryRequest::default()).unwrap();
        let asked = [ask(), ask()];
        scene.wait(Duration::from_secs(60));
        let done = |query: &QueryId| Output::QueryDone { query: *query };
        let outputs = scene.outputs();
        assert!(
            asked.iter().all(|query| outputs.contains(&done(query))),
            "{ltime}"
        );
    }
}

/// Receives 15 MB of events, each with its own Lamport time.
fn flood(scene: &mut Scene, number: u64) {
    let payload = vec![b'x'; 50_000];
    let name = format!("flood-{number}");
    let first = 1 + number * 300;
    let events = (first..first + 300).map(|ltime| UserEventMessage {
        payload: &payload,
        ..user_event(ltime, &name)
    });
    let events = events.collect();
    scene.compare(
        false,
        &PushPullMessage {
            event_ltime: first + 300,
            events,
            ..PushPullMessage::default()
        },
    );
}

#[test]
#[ignore = "slow"]
fn event_flood_keeps_history_bounded_and_recent() {
    let mut scene = Scene::new();
    for number in 0..8 {
        flood(&mut scene, number);
        scene.outputs();
        let kept = figure(&scene, "event_history_bytes") as usize;
        assert!(kept <= SerfConfig::new("me", addr(1)).event_history_bytes_max);
    }
    scene.hear(|out| user_event(2401, "late").encode(out));
    let state = scene.state();
    assert!(state.len() < USER_STATE_BYTES_MAX, "{}", state.len());
    let mut newcomer = Scene::new();
    newcomer.compare_encoded(false, &state);
    let heard = newcomer.user_events();
    assert_eq!(heard.last().map(|(_, name)| &**name), Some("late"));
    assert!(heard.len() > 20);
    // Dropped events are not new again.
    flood(&mut scene, 7);
    scene.outputs();
    flood(&mut scene, 7);
    assert_eq!(scene.user_events(), []);
}

#[test]
fn event_above_udp_limit_is_dropped() {
    let mut scene = Scene::new();
    let payload = vec![0; 70_000];
    let huge = UserEventMessage {
        payload: &payload,
        ..user_event(5, "huge")
    };
    scene.compare(
        false,
        &PushPullMessage {
            event_ltime: 6,
            events: vec![huge, user_event(5, "small")],
            ..PushPullMessage::default()
        },
    );
    assert_eq!(scene.user_events(), [(5, "small".to_owned())]);
    assert_eq!(figure(&scene, "invalid_messages"), 1);
}

#[test]
fn query_larger_than_a_datagram_is_rejected_whatever_the_configured_limit() {
    let mut scene = Scene::with(|config| config.query_bytes_max = 100_000);
    scene.meet("n2", 2);
    let request = QueryRequest {
        name: "huge".to_owned(),
        payload: Some(vec![8; 70_000]),
        ..QueryRequest::default()
    };
    let result = scene.serf.query(scene.now, request);
    assert_eq!(result, Err(ClusterError::QueryTooLarge(65_507)));
}
