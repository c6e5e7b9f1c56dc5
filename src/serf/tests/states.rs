//! Tests that merging a large state does not delay other work.

use super::*;

/// Runs event loop iterations until no work is pending. Returns their number.
fn turns(scene: &mut Scene) -> usize {
    let mut turns = 0;
    while scene.serf.poll_timeout().is_some_and(|at| at <= scene.now) {
        scene.serf.handle_timeout(scene.now);
        turns += 1;
    }
    turns
}

/// Receives a push/pull without processing it.
fn begin(scene: &mut Scene, stream: StreamId, state: &PushPullMessage<'_>) {
    let mut user = Vec::new();
    state.encode(&mut user);
    let mut message = Vec::new();
    encode_push_pull(true, [].into_iter(), &user, &mut message);
    let now = scene.now;
    let bytes = &message;
    scene
        .serf
        .handle_network(now, NetworkEvent::Received { stream, bytes });
}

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
    let mut scene = Scene::new();
    scene.meet("n2", 2);
    let (stream, from) = (StreamId::accepted(0), addr(50));
    let accepted = NetworkEvent::Accepted { stream, from };
    scene.serf.handle_network(scene.now, accepted);
    begin(&mut scene, stream, &large_state(&names));
    // During the merge, other requests are answered.
    while scene.serf.merging.is_none() {
        scene.serf.handle_timeout(scene.now);
    }
    scene.outputs();
    scene.sent();
    scene.hear_query(&query("load", b"?", FLAG_ACK));
    assert_eq!(scene.outputs().len(), 1);
    assert!(!scene.sent().is_empty() && scene.serf.merging.is_some());
    let turns = turns(&mut scene);
    assert!(turns > 50, "{turns}");
    let heard = scene.user_events();
    assert_eq!(heard.len(), 500);
    assert!(heard.is_sorted());
    assert_eq!(figure(&scene, "member_time"), 70_000);
    assert!(scene.serf.merging.is_none());
}

#[test]
fn join_completes_after_merge_and_honors_replay() {
    let names: Vec<String> = (0..20_000).map(|number| format!("node-{number}")).collect();
    for replay in [false, true] {
        let mut scene = Scene::new();
        let addresses = vec!["10.0.0.9".to_owned()];
        let operation_id = scene.start(Operation::Join { addresses, replay });
        let stream = StreamId::opened(0);
        let connected = NetworkEvent::Connected { stream };
        scene.serf.handle_network(scene.now, connected);
        begin(&mut scene, stream, &large_state(&names));
        while scene.serf.merging.is_none() {
            scene.serf.handle_timeout(scene.now);
            assert_eq!(scene.outcome(operation_id), None);
        }
        let mut told = 0;
        let mut joined = false;
        while !joined && scene.serf.poll_timeout().is_some_and(|at| at <= scene.now) {
            let merging = scene.serf.merging.is_some();
            scene.serf.handle_timeout(scene.now);
            for output in scene.outputs() {
                match output {
                    Output::Event(Event::User(_)) => told += 1,
                    Output::Completed { .. } => {
                        assert!(merging && scene.serf.merging.is_none());
                        joined = true;
                    }
                    _ => {}
                }
            }
        }
        assert!(joined);
        assert_eq!(told, if replay { 500 } else { 0 });
    }
}

#[test]
fn states_are_merged_sequentially() {
    let names: Vec<String> = (0..20_000).map(|number| format!("node-{number}")).collect();
    let mut scene = Scene::new();
    for number in 0..2 {
        let (stream, from) = (StreamId::accepted(number), addr(50));
        let accepted = NetworkEvent::Accepted { stream, from };
        scene.serf.handle_network(scene.now, accepted);
        begin(&mut scene, stream, &large_state(&names));
    }
    turns(&mut scene);
    assert_eq!(scene.user_events().len(), 500);
    // The fixture performs one push/pull during setup.
    assert_eq!(scene.serf.gossip().counters().push_pulls, 1 + 2);
    assert_eq!(scene.serf.gossip().held_bytes(), 0);
}

#[test]
fn an_outage_lasts_until_most_are_back() {
    let mut scene = Scene::new();
    for last in 2..=4 {
        let name = format!("n{last}");
        scene.meet(&name, last);
        scene.verify(&name);
    }
    let mut outage = vec![figure(&scene, "outage")];
    for node in ["n2", "n3"] {
        scene.fail(node);
        outage.push(figure(&scene, "outage"));
    }
    for last in 2..=3 {
        scene.handle_alive(&format!("n{last}"), last, 2);
        outage.push(figure(&scene, "outage"));
    }
    assert_eq!(outage, [0, 0, 1, 0, 0]);
}

#[test]
fn state_carries_all_lamport_clocks() {
    let mut scene = Scene::new();
    scene.hear_query(&query("load", b"", 0));
    let (ltime, name) = (20, "deploy".into());
    scene.hear(|out| {
        UserEventMessage {
            ltime,
            name,
            payload: b"",
            coalesce: false,
            ..UserEventMessage::default()
        }
        .encode(out);
    });
    scene.hear_leave("n2", 30, false);
    let mut newcomer = Scene::new();
    newcomer.compare_encoded(false, &scene.state());
    let times = ["query_time", "event_time", "member_time"];
    assert_eq!(times.map(|time| figure(&newcomer, time)), [10, 21, 31]);
}
