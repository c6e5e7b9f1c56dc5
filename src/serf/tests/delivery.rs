//! Tests of event delivery under input that no simulated cluster produces: replays, clones and forgeries.

use std::cell::Cell;

use super::*;
use crate::gossip::codec::extension::RecordType;
use crate::gossip::codec::stream::encode_request;
use crate::serf::message::records::{push_numbers, read_numbers};
use crate::serf::message::{StateItem, StateReader};

const LONGER_THAN_ANY_GAP: Duration = Duration::from_secs(31);

fn hear_event(scene: &mut Scene, [origin, seq]: [u64; 2], ltime: u64) {
    let mut records = Vec::new();
    push_numbers(&mut records, RecordType::EventId, &[origin, seq]);
    let event = UserEventMessage {
        ltime,
        name: "deploy".into(),
        extensions: Extensions::new(&records),
        ..UserEventMessage::default()
    };
    scene.hear(|out| event.encode(out));
}

fn delivered(scene: &mut Scene) -> Vec<u64> {
    scene
        .user_events()
        .into_iter()
        .map(|(ltime, _)| ltime)
        .collect()
}

/// Sends an event, and returns its origin and sequence number.
fn send_event(scene: &mut Scene) -> [u64; 2] {
    scene.serf.user_event(scene.now, "own", b"", false).unwrap();
    let events = scene.serf.delivery.events_since(0, true);
    let last = events.max_by_key(|event| event.ltime).unwrap();
    read_numbers(last.extensions.get(RecordType::EventId).unwrap()).unwrap()
}

#[test]
fn state_for_a_serf_agent_has_events_without_ids_that_serfling_ignores() {
    let mut sender = Scene::new();
    send_event(&mut sender);
    let state = sender.state();
    let mut reader = StateReader::new(state.clone()).unwrap();
    let mut events = Vec::new();
    while !reader.is_done() {
        if let Some(StateItem::Event(event)) = reader.step().unwrap() {
            events.push((event.name.into_owned(), event.extensions.is_present()));
        }
    }
    assert_eq!(events, [("own".to_owned(), false)]);

    let mut receiver = Scene::with(|config| config.name = "n3".into());
    receiver.compare_encoded(false, &state);
    assert_eq!(delivered(&mut receiver), [0; 0]);
}

#[test]
fn lamport_window_does_not_apply_to_a_sender_with_a_cursor() {
    let mut scene = Scene::new();
    hear_event(&mut scene, [7, 1], 1);
    hear_event(&mut scene, [8, 1], 50_000);
    hear_event(&mut scene, [7, 2], 2);
    assert_eq!(delivered(&mut scene), [1, 50_000, 2]);
}

#[test]
fn two_senders_may_send_identical_events() {
    let mut scene = Scene::new();
    for origin in [7, 8, 7, 8] {
        hear_event(&mut scene, [origin, 1], 1);
    }
    assert_eq!(delivered(&mut scene), [1, 1]);
}

#[test]
fn replayed_events_of_an_unknown_sender_are_neither_delivered_nor_reported() {
    let mut scene = Scene::alone(|_| {});
    let state = PushPullMessage {
        event_ltime: 100,
        ..PushPullMessage::default()
    };
    scene.compare(false, &state);
    for seq in [1, 2, 5] {
        hear_event(&mut scene, [7, seq], seq);
    }
    scene.wait(LONGER_THAN_ANY_GAP);
    assert_eq!(scene.user_events(), []);
    let figures = [
        "events_lost",
        "event_gaps",
        "event_senders",
        "event_history_bytes",
    ];
    assert_eq!(figures.map(|name| figure(&scene, name)), [0; 4]);
}

#[test]
fn response_without_a_matching_nonce_moves_no_cursor() {
    let mut scene = Scene::new();
    // From n2, to me: a response that has passed event 9 of origin 7, which is 127 ms old.
    let response =
        b"\x01\xa3\xa2n2\x02\xa3\xa2me\x05\xa4\x01\x00\x00\x00\x06\xa6\x07\x09\x0a\x09\x7f\xa0";
    let (now, stream, from) = (scene.now, StreamId::accepted(0), addr(2));
    let bytes = &encode_request(response);
    scene
        .serf
        .handle_network(now, NetworkEvent::Accepted { stream, from });
    scene
        .serf
        .handle_network(now, NetworkEvent::Received { stream, bytes });
    assert_eq!(figure(&scene, "invalid_messages"), 0);
    hear_event(&mut scene, [7, 1], 1);
    assert_eq!(delivered(&mut scene), [1]);
}

#[test]
fn sender_that_sees_its_own_origin_with_a_higher_number_draws_a_new_one() {
    let mut scene = Scene::new();
    let [origin, _] = send_event(&mut scene);
    assert_eq!(send_event(&mut scene), [origin, 2]);
    hear_event(&mut scene, [origin, 3], 3);
    let [new_origin, seq] = send_event(&mut scene);
    assert!(new_origin != origin && seq == 1);
}

#[test]
fn forged_gaps_take_bounded_memory() {
    let mut scene = Scene::with(|config| config.event_history_bytes_max = 100_000);
    for origin in 0..5000 {
        hear_event(&mut scene, [origin, u64::MAX / 2], 1);
    }
    assert_eq!(figure(&scene, "event_senders"), 1024);
    assert!(figure(&scene, "event_history_bytes") <= 100_000);
    scene.wait(LONGER_THAN_ANY_GAP);
    assert_eq!(figure(&scene, "event_gaps"), 0);
}

#[test]
fn events_after_shutdown_are_left_for_the_next_run() {
    let snapshot = Snapshot::new(Instant::now(), b"", AfterLeave::StayAway);
    let mut scene = Scene::alone(|config| config.snapshot = Some(snapshot));
    scene.compare_encoded(false, &first_state());
    hear_event(&mut scene, [7, 1], 1);
    scene.serf.shutdown(scene.now);
    hear_event(&mut scene, [7, 2], 2);
    assert_eq!(delivered(&mut scene), [1]);
    let snapshot = scene.serf.files.snapshot.as_ref().unwrap();
    assert_eq!(snapshot.recovered().cursors[&7].seq, 1);
}

#[test]
fn query_that_may_have_expired_during_a_stall_is_dropped() {
    for (stall, is_delivered) in [(4, true), (7, false)] {
        let mut scene = Scene::new();
        scene.meet("n2", 2);
        scene.outputs();
        scene.now += Duration::from_secs(stall);
        // Its timeout is 5 s.
        scene.hear_query(&query("load", b"", 0));
        assert_eq!(!scene.outputs().is_empty(), is_delivered, "after {stall} s");
    }
}

/// A laptop joins and sends an event as soon as it wakes up, before any timer or packet has revealed the suspend.
#[test]
fn horizon_and_event_times_count_a_suspend() {
    thread_local!(static SUSPENDED: Cell<Duration> = const { Cell::new(Duration::ZERO) });
    for joins in [false, true] {
        SUSPENDED.set(Duration::ZERO);
        let mut scene = Scene::alone(|config| {
            config.snapshot = Some(Snapshot::new(Instant::now(), b"", AfterLeave::StayAway));
            config.wall_clock = Some(Duration::from_secs(1000));
            config.suspended_time = Some(|| SUSPENDED.get());
        });
        scene.serf.handle_timeout(scene.now);
        SUSPENDED.set(Duration::from_secs(3600));
        scene.now += Duration::from_millis(1);
        let saved = |scene: &Scene| {
            scene
                .serf
                .files
                .snapshot
                .as_ref()
                .unwrap()
                .recovered()
                .clone()
        };
        if joins {
            let (addresses, replay) = (vec!["10.0.0.9".to_owned()], false);
            scene.start(Operation::Join { addresses, replay });
            scene.compare_encoded(true, &first_state());
            assert_eq!(saved(&scene).horizon, Some(4_600_001));
        } else {
            let [origin, _] = send_event(&mut scene);
            assert_eq!(saved(&scene).cursors[&origin].unix_seconds, 4600);
        }
    }
}
