//! Tests of joins by clients and by the node itself, and of canceled operations.

use super::*;

fn join(addresses: &[&str]) -> Operation {
    Operation::Join {
        addresses: addresses
            .iter()
            .map(|&address| address.to_owned())
            .collect(),
        replay: false,
    }
}

#[test]
fn cancel_stops_joins_and_queued_key_operations() {
    let mut scene = encrypted(false);
    scene.meet("n2", 2);
    scene.outputs();
    let addresses: Vec<String> = (1..200).map(|last| format!("10.9.9.{last}")).collect();
    let replay = false;
    let large = scene.start(Operation::Join { addresses, replay });
    let small = scene.start(join(&["10.0.0.8"]));
    let keys = scene.start(Operation::Key(KeyOperation::List));
    let [waiting, given_up] = [(); 2].map(|()| scene.start(Operation::Key(KeyOperation::List)));
    scene.serf.cancel(scene.now, large);
    scene.serf.cancel(scene.now, given_up);
    // An operation that has begun continues.
    scene.serf.cancel(scene.now, keys);
    let held = scene.serf.gauges();
    assert_eq!((held.gossip.joins, held.gossip.join_attempts), (1, 1));
    scene.wait(Duration::from_secs(30));
    let completed = |output: &Output| match output {
        Output::Completed { operation_id, .. } => Some(*operation_id),
        _ => None,
    };
    let mut ended: Vec<OperationId> = scene.outputs().iter().filter_map(completed).collect();
    ended.sort_unstable();
    assert_eq!(ended, [small, keys, waiting]);
    // Canceling again has no effect.
    scene.serf.cancel(scene.now, large);
    scene.serf.cancel(scene.now, small);
}

#[test]
fn old_events_before_first_state_are_not_delivered() {
    // Another peer's state may arrive before the state of the joined node.
    for is_join in [true, false] {
        check_first_state(is_join);
    }
}

fn check_first_state(is_join: bool) {
    let seed = "10.0.0.50:7946";
    let mut scene = Scene::alone(|config| config.gossip.seeds = vec![seed.to_owned()]);
    let event = |ltime| UserEventMessage {
        ltime,
        name: "deploy".into(),
        ..UserEventMessage::default()
    };
    scene.serf.start_own(scene.now, join(&[seed]));
    scene.hear(|out| event(4).encode(out));
    let state = PushPullMessage {
        event_ltime: 5,
        ..PushPullMessage::default()
    };
    scene.compare(is_join, &state);
    scene.hear(|out| event(4).encode(out));
    scene.hear(|out| event(5).encode(out));
    assert_eq!(scene.user_events(), [(5, "deploy".to_owned())]);
}

#[test]
fn failed_join_broadcasts_no_intent() {
    let mut scene = Scene::new();
    scene.meet("n2", 2);
    let operation_id = scene.start(join(&["10.0.0.8:77"]));
    for (stream, _) in dialled(&mut scene) {
        let error = Some("connection refused".to_owned());
        let ended = NetworkEvent::Ended { stream, error };
        scene.serf.handle_network(scene.now, ended);
    }
    let Some(Outcome::Joined { count: 0, failures }) = scene.outcome(operation_id) else {
        panic!("the join has not failed");
    };
    assert_eq!(failures.map(|failures| failures.0.len()), Some(1));
    assert_eq!(scene.serf.gossip().queued(Queue::Intents), 0);
}

#[test]
fn client_joins_do_not_starve_own_joins() {
    let mut scene = Scene::new();
    for client in 0..60 {
        let addresses: Vec<String> = (1..50)
            .map(|last| format!("10.9.{client}.{last}"))
            .collect();
        let replay = false;
        scene.start(Operation::Join { addresses, replay });
    }
    dialled(&mut scene);
    scene.serf.start_own(scene.now, join(&["10.0.0.8:77"]));
    let ports: Vec<u16> = dialled(&mut scene)
        .into_iter()
        .map(|(_, port)| port)
        .collect();
    assert_eq!(ports, [77]);
}

#[test]
fn seed_failure_and_first_response_are_reported_once() {
    let [seed, own] = ["10.0.0.2:7946", "10.0.0.1:7946"];
    let mut scene = Scene::with(|config| {
        assert_eq!(config.advertise.to_string(), own);
        config.gossip.seeds = vec![seed.to_owned(), own.to_owned()];
    });
    let news = |scene: &mut Scene| {
        let outputs = scene.outputs().into_iter();
        let news = outputs.filter(|output| {
            matches!(
                output,
                Output::SeedAnswered { .. } | Output::SeedFailed { .. }
            )
        });
        news.collect::<Vec<_>>()
    };
    let mut told = Vec::new();
    for _ in 0..10 {
        scene.wait(Duration::from_secs(3));
        for (stream, _) in dialled(&mut scene) {
            let error = Some("connection refused".to_owned());
            let ended = NetworkEvent::Ended { stream, error };
            scene.serf.handle_network(scene.now, ended);
        }
        told.extend(news(&mut scene));
    }
    let [
        Output::SeedFailed {
            seed: silent,
            reason,
        },
    ] = &told[..]
    else {
        panic!("{told:?}");
    };
    assert_eq!(**silent, *seed);
    assert!(reason.contains("connection refused"), "{reason}");
    // The seed contacts this node first, so it is a member and need not be dialed.
    scene.meet("n2", 2);
    scene.wait(Duration::from_secs(5));
    let answered = Output::SeedAnswered { seed: seed.into() };
    assert_eq!(news(&mut scene), [answered]);
}
