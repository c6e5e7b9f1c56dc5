//! Tests of a node that has just started: the cluster's past events and replayed messages are not delivered.

use super::*;

fn event(ltime: u64) -> impl FnOnce(&mut Vec<u8>) {
    move |out| {
        UserEventMessage {
            ltime,
            name: "deploy".into(),
            ..UserEventMessage::default()
        }
        .encode(out);
    }
}

fn ask(scene: &mut Scene, ltime: u64) -> usize {
    let query = QueryMessage {
        ltime,
        ..query("load", b"", 0)
    };
    scene.hear_query(&query);
    let is_query = |output: &Output| matches!(output, Output::Event(Event::Query(_)));
    scene.outputs().into_iter().filter(is_query).count()
}

#[test]
fn only_local_messages_are_delivered_before_first_state() {
    let mut scene = Scene::alone(|_| {});
    scene.hear(event(4));
    assert_eq!(ask(&mut scene, 4), 0);
    let now = scene.now;
    scene.serf.user_event(now, "own", b"", false).unwrap();
    assert_eq!(scene.user_events(), [(1, "own".to_owned())]);
    scene.serf.query(now, request("own")).unwrap();
    assert_eq!(scene.outputs().len(), 1);
    let state = PushPullMessage {
        event_ltime: 5,
        query_ltime: 5,
        ..PushPullMessage::default()
    };
    scene.compare(false, &state);
    for (ltime, is_news) in [(4, false), (5, true)] {
        scene.hear(event(ltime));
        assert_eq!(scene.user_events().len(), usize::from(is_news), "{ltime}");
        assert_eq!(ask(&mut scene, ltime), usize::from(is_news), "{ltime}");
    }
}

fn state_listing<'a>(names: &[&'a str], clock: u64) -> PushPullMessage<'a> {
    PushPullMessage {
        event_ltime: clock,
        query_ltime: clock,
        status_ltimes: names.iter().map(|name| ((*name).into(), 1)).collect(),
        ..PushPullMessage::default()
    }
}

fn accepts_event(scene: &mut Scene, ltime: u64) -> bool {
    scene.hear(event(ltime));
    !scene.user_events().is_empty()
}

fn start_join(scene: &mut Scene) {
    let (addresses, replay) = (vec!["10.0.0.9".to_owned()], false);
    scene.start(Operation::Join { addresses, replay });
}

#[test]
fn encrypted_node_that_cannot_verify_its_floors_delivers_after_the_quarantine() {
    let mut scene = Scene::alone(|config| {
        config.gossip.envelope.keyring = Some(Keyring::new(key(1)));
    });
    scene.compare(true, &state_listing(&["n2"], 5));
    scene.hear(event(4));
    scene.hear(event(5));
    assert_eq!(ask(&mut scene, 5), 0);
    scene.wait(quarantine::HOLD_MAX);
    let delivered = scene.outputs();
    assert!(matches!(
        &delivered[..],
        [Output::Event(Event::User(event)), Output::Event(Event::Query(_))] if event.ltime == 5
    ));
    assert_eq!(ask(&mut scene, 6), 1);
}

#[test]
fn query_that_arrives_before_the_first_state_is_delivered_if_it_is_current() {
    let mut member = Scene::new();
    ask(&mut member, 4);
    member.wait(Duration::from_secs(10));
    ask(&mut member, 5);
    let mut restarted = Scene::alone(|config| config.name = "n3".into());
    assert_eq!(ask(&mut restarted, 4) + ask(&mut restarted, 5), 0);
    restarted.compare_encoded(false, &member.state());
    let delivered = restarted.outputs();
    assert!(matches!(&delivered[..], [Output::Event(Event::Query(query))] if query.id.ltime == 5));
}

#[test]
fn joining_oneself_sets_no_floor() {
    let mut scene = Scene::alone(|_| {});
    scene.compare_encoded(true, &scene.state());
    scene.compare(false, &state_listing(&["n2"], 5));
    assert_eq!(
        [4, 5].map(|ltime| accepts_event(&mut scene, ltime)),
        [false, true]
    );
}

#[test]
fn join_skips_events_only_of_a_cluster_that_does_not_list_this_node() {
    for (names, accepts) in [(["n2", "me"], true), (["n2", "n3"], false)] {
        let mut scene = Scene::new();
        start_join(&mut scene);
        scene.compare(true, &state_listing(&names, 9));
        assert_eq!(accepts_event(&mut scene, 8), accepts, "{names:?}");
    }
}

#[test]
fn join_after_a_start_from_a_snapshot_skips_no_missed_events() {
    let file = b"alive: me 10.0.0.1:7946\nalive: n2 10.0.0.2:7946\nevent-clock: 4\n";
    let snapshot = Snapshot::new(Instant::now(), file, AfterLeave::StayAway);
    let mut scene = Scene::alone(|config| config.snapshot = Some(snapshot));
    start_join(&mut scene);
    scene.compare(true, &state_listing(&["n2", "n3"], 9));
    assert_eq!(
        [4, 5].map(|ltime| accepts_event(&mut scene, ltime)),
        [false, true]
    );
}

#[test]
fn snapshot_keeps_the_floor_of_a_join() {
    let snapshot = Snapshot::new(Instant::now(), b"", AfterLeave::StayAway);
    let mut scene = Scene::alone(|config| config.snapshot = Some(snapshot));
    scene.compare(true, &state_listing(&["n2"], 9));
    let snapshot = scene.serf.files.snapshot.as_ref().unwrap();
    assert_eq!(snapshot.recovered().clocks.event, 8);
}

#[test]
fn a_replay_brings_old_events_and_no_old_queries() {
    for by_client in [false, true] {
        let mut scene = Scene::alone(|config| config.replay = !by_client);
        if by_client {
            let (addresses, replay) = (vec!["10.0.0.9".to_owned()], true);
            scene.start(Operation::Join { addresses, replay });
        }
        let state = PushPullMessage {
            event_ltime: 5,
            query_ltime: 5,
            ..PushPullMessage::default()
        };
        scene.compare(false, &state);
        scene.hear(event(4));
        assert_eq!(scene.user_events().len(), 1);
        assert_eq!(ask(&mut scene, 4), 0);
    }
}

#[test]
fn replayed_key_operation_changes_no_key() {
    let with_keys = |config: &mut SerfConfig| {
        let mut ring = Keyring::new(key(1));
        ring.install(key(2)).unwrap();
        config.gossip.envelope.keyring = Some(ring);
    };
    for (mut scene, keys) in [(Scene::alone(with_keys), 2), (Scene::with(with_keys), 1)] {
        let answer = key_answer(&mut scene, "remove-key", key(2).as_bytes(), 1);
        assert_eq!(answer.is_some(), keys == 1);
        let ring = scene.serf.gossip().keyring().unwrap();
        assert_eq!(ring.keys().len(), keys);
    }
}
