//! Tests of graceful leaves, and of leave intents from other nodes.

use super::*;

/// The push/pull of a node that lists `node` as left since `ltime`.
fn left_elsewhere(node: &str, ltime: u64) -> PushPullMessage<'_> {
    PushPullMessage {
        ltime: ltime + 1,
        status_ltimes: vec![(node.into(), ltime)],
        left_members: vec![node.into()],
        ..PushPullMessage::default()
    }
}

#[test]
fn leave_intent_about_local_node_is_refuted() {
    let mut scene = Scene::new();
    scene.meet("n2", 2);
    scene.hear_leave("me", 30, false);
    assert_eq!(scene.status("me"), Some(MemberStatus::Alive));
    scene.wait(Duration::from_secs(1));
    let mut refutation = Vec::new();
    JoinMessage {
        ltime: 31,
        node: "me".into(),
        ..JoinMessage::default()
    }
    .encode(&mut refutation);
    assert!(scene.sent().iter().any(|(_, sent)| *sent == refutation));
    let operation_id = scene.start(Operation::Leave);
    let second = scene.start(Operation::Leave);
    let in_progress = Outcome::Done(Err(ClusterError::LeaveInProgress));
    assert_eq!(scene.outcome(second), Some(in_progress));
    assert_eq!(scene.status("me"), Some(MemberStatus::Leaving));
    scene.wait(Duration::from_secs(12));
    assert_eq!(scene.outcome(operation_id), Some(Outcome::Left));
    assert_eq!(scene.status("me"), Some(MemberStatus::Left));
    let operation_id = scene.start(Operation::Leave);
    assert_eq!(scene.outcome(operation_id), Some(Outcome::Left));
    let (addresses, replay) = (vec!["10.0.0.9".to_owned()], false);
    let operation_id = scene.start(Operation::Join { addresses, replay });
    let failures = Some(JoinFailures(vec![
        "Serf can't Join after Leave or Shutdown".into(),
    ]));
    let count = 0;
    assert_eq!(
        scene.outcome(operation_id),
        Some(Outcome::Joined { count, failures })
    );
}

#[test]
fn leave_intent_applies_after_leaving_nodes_state() {
    let mut leaves = Scene::new();
    leaves.meet("n2", 2);
    leaves.start(Operation::Leave);
    let state = leaves.state();
    leaves.wait(Duration::ZERO);
    let sent = leaves.sent();
    let intent = sent
        .iter()
        .find_map(|(_, message)| LeaveMessage::decode(message).ok());
    let ltime = intent.expect("it is told").ltime;
    let mut other = Scene::with(|config| config.name = "n2".to_owned());
    other.meet("me", 9);
    other.compare_encoded(false, &state);
    other.hear_leave("me", ltime, false);
    assert_eq!(other.status("me"), Some(MemberStatus::Leaving));
}

#[test]
fn a_lone_node_leaves_at_once_and_emits_its_coalesced_events() {
    let mut scene = Scene::with(|config| {
        config.coalescer = Some(Coalescer::default());
    });
    let operation_id = scene.start(Operation::Leave);
    scene.wait(Duration::from_millis(5));
    let outputs = scene.outputs();
    let leave = outputs.iter().position(|output| {
        matches!(output, Output::Event(Event::Member(event)) if event.kind == MemberEventKind::Leave)
    });
    let outcome = Outcome::Left;
    let done = Output::Completed {
        operation_id,
        outcome,
    };
    assert_eq!(
        outputs.iter().position(|output| *output == done),
        Some(outputs.len() - 1)
    );
    assert!(leave.is_some());
}

#[test]
fn force_leave_bypasses_backlog_and_scales_timeout() {
    for (others, seconds) in [(2, 5), (20, 10)] {
        let mut scene = Scene::new();
        for last in 2..2 + others {
            scene.meet(&format!("n{last}"), last);
        }
        for number in 0..4000u32 {
            let filler = [number.to_be_bytes(), [9; 4]].concat().repeat(20);
            let (now, options) = (scene.now, BroadcastOptions::default());
            let gossip = scene.gossip();
            gossip.broadcast(now, Queue::Intents, &filler, options);
        }
        let (node, prune) = ("n2".to_owned(), false);
        let operation_id = scene.start(Operation::ForceLeave { node, prune });
        assert_eq!(
            scene.serf.cx.broadcast_timeout(),
            Duration::from_secs(seconds)
        );
        scene.wait(Duration::from_secs(seconds) - Duration::from_millis(1));
        assert_eq!(scene.outcome(operation_id), Some(Outcome::Done(Ok(()))));
    }
}

#[test]
fn only_latest_intent_per_node_is_queued() {
    let mut scene = Scene::new();
    scene.meet("n2", 2);
    scene.meet("n3", 3);
    for ltime in 10..30 {
        let node = if ltime % 2 == 0 { "n2" } else { "n3" };
        scene.hear(|out| {
            JoinMessage {
                ltime,
                node: node.into(),
                ..JoinMessage::default()
            }
            .encode(out)
        });
    }
    assert_eq!(scene.serf.gossip().queued(Queue::Intents), 2);
}

#[test]
fn a_live_member_is_not_seen_as_leaving() {
    let mut scene = Scene::new();
    scene.meet("n2", 2);
    scene.compare(false, &left_elsewhere("n2", 7));
    assert_eq!(scene.status("n2"), Some(MemberStatus::Alive));
    // This node refutes its own leave.
    scene.sent();
    scene.compare(false, &left_elsewhere("me", 9));
    scene.wait(Duration::from_secs(1));
    let join = |(_, message): &(SocketAddr, Vec<u8>)| matches!(JoinMessage::decode(message), Ok(join) if join.node == "me");
    assert!(scene.sent().iter().any(join));
}

#[test]
fn repeated_push_pull_does_not_advance_member_clock() {
    let mut scene = Scene::new();
    scene.meet("n2", 2);
    scene.fail("n2");
    assert_eq!(scene.status("n2"), Some(MemberStatus::Failed));
    scene.compare(false, &left_elsewhere("n2", 7));
    assert_eq!(scene.status("n2"), Some(MemberStatus::Left));
    let time = |scene: &Scene| figure(scene, "member_time");
    let before = time(&scene);
    // Simulate a peer that learned the status from this node.
    for _ in 0..3 {
        let ltime = before - 1;
        scene.compare(false, &left_elsewhere("n2", ltime));
    }
    assert_eq!(time(&scene), before);
}
