//! The limits of the queues, and waiting events across a reload or a hold.

use super::*;

#[test]
fn number_of_queued_events_is_not_limited() {
    let mut fixture = Fixture::new(&["user=hung"]);
    for _ in 0..=20_000 {
        fixture.receive_user_event("a");
    }
    let stats = fixture.scheduler.stats();
    assert_eq!((stats.queued, stats.dropped), (20_000, 0));
}

#[test]
fn flood_displaces_only_its_own_events() {
    let mut fixture = Fixture::with_small_queue(&["user=on", "member-failed=failover"]);
    let mut expected = Vec::new();
    // These fill more than half of the queue.
    for index in 0..300 {
        fixture.receive_user_event(&index.to_string());
        expected.push(format!("on {index}"));
    }
    fixture.receive_member_event(MemberEventKind::Failed);
    expected.push("failover".to_owned());
    for round in 0..3 {
        for _ in 0..1000 {
            fixture.receive_user_event("flood");
        }
        fixture.receive_user_event("deploy");
        expected.push("on deploy".to_owned());
        assert!(fixture.scheduler.stats().dropped > round * 1000);
    }
    assert!(fixture.scheduler.queued_bytes() <= MemoryBudget::MIN.handler_queue_bytes_max());
    let mut scripts = fixture.run_all_scripts();
    let dropped_count = fixture.scheduler.stats().dropped as usize;
    assert_eq!(scripts.len() + dropped_count, expected.len() + 3000);
    scripts.retain(|script| script != "on flood");
    assert_eq!(scripts, expected);
}

#[test]
fn flood_of_member_events_displaces_no_other_kind_of_them() {
    let mut fixture = Fixture::with_small_queue(&["member-update=update", "member-failed=failed"]);
    fixture.receive_member_event(MemberEventKind::Update);
    fixture.receive_member_event(MemberEventKind::Failed);
    while fixture.scheduler.stats().dropped < 100 {
        fixture.receive_member_event(MemberEventKind::Update);
    }
    assert_eq!(fixture.run_all_scripts()[..2], ["update", "failed"]);
}

#[test]
fn flood_with_varying_names_displaces_only_events_of_its_sender() {
    let mut fixture = Fixture::with_small_queue(&["user=on", "member-failed=failover"]);
    fixture.receive_user_event("running");
    fixture.receive(ClusterEvent::User(UserEvent {
        ltime: 1,
        name: "deploy".into(),
        payload: Vec::new(),
        coalesce: false,
        sender: Some("ci".into()),
        is_local: false,
    }));
    fixture.receive_member_event(MemberEventKind::Failed);
    for index in 0..2000 {
        fixture.receive_user_event(&format!("invalidate-{index}"));
    }
    assert!(fixture.scheduler.stats().dropped > 0);
    let scripts = fixture.run_all_scripts();
    assert_eq!(scripts[..3], ["on running", "on deploy", "failover"]);
}

#[test]
fn queue_without_a_flood_drops_its_oldest_events() {
    let mut fixture = Fixture::with_small_queue(&["user=on"]);
    for index in 0..2000 {
        fixture.receive_user_event(&index.to_string());
    }
    // Event 0 is running.
    let first_kept = 1 + fixture.scheduler.stats().dropped;
    assert!(first_kept > 1000);
    let kept = [0].into_iter().chain(first_kept..2000);
    let expected = Vec::from_iter(kept.map(|index| format!("on {index}")));
    assert_eq!(fixture.run_all_scripts(), expected);
}

#[test]
fn queue_is_limited_in_bytes() {
    let mut fixture = Fixture::new(&["user=hung"]);
    fixture.receive_user_event("a");
    // With its overhead, each of these events takes more than half of the byte limit, so only one
    // fits.
    let payload = vec![0; MemoryBudget::UNLIMITED.handler_queue_bytes_max() / 2];
    for ltime in 1..4 {
        fixture.receive(ClusterEvent::User(UserEvent {
            ltime,
            name: "large".into(),
            payload: payload.clone(),
            coalesce: false,
            sender: None,
            is_local: false,
        }));
    }
    assert_eq!(fixture.scheduler.stats().queued, 1);
    fixture.complete(0);
    assert_eq!(fixture.scheduler.queued_bytes(), 0);
}

#[test]
fn reloaded_handlers_receive_queued_events() {
    let mut fixture = Fixture::new(&["user=old", "user=second"]);
    fixture.receive_user_event("a");
    fixture.receive_user_event("b");
    fixture
        .scheduler
        .set_handlers(fixture.now, &parse_handlers(&["user=new"]));
    assert_eq!(fixture.take_started_scripts(), ["old a"]);
    fixture.complete(0);
    // An event whose handlers have started keeps the old handlers.
    assert_eq!(fixture.take_started_scripts(), ["second a"]);
    fixture.complete(1);
    assert_eq!(fixture.take_started_scripts(), ["new b"]);
    fixture.scheduler.set_handlers(fixture.now, &[]);
    fixture.receive_user_event("c");
    fixture.complete(2);
    assert_eq!(fixture.take_started_scripts(), [""; 0]);
}

#[test]
fn reload_that_edits_and_reorders_handlers_skips_and_repeats_no_event() {
    let mut fixture = Fixture::new(&["user=slow", "user=quick"]);
    for name in ["a", "b"] {
        fixture.receive_user_event(name);
    }
    fixture.advance_clock(DELAY_MAX);
    let handlers = parse_handlers(&["user=quick2", "user=slow2"]);
    fixture.scheduler.set_handlers(fixture.now, &handlers);
    for invocation_id in 0..4 {
        fixture.complete(invocation_id);
    }
    let expected = ["slow a", "quick a", "quick2 b", "slow2 b"];
    assert_eq!(fixture.take_started_scripts(), expected);
    assert!(fixture.scheduler.is_idle());
}

#[test]
fn backlog_of_slow_handler_does_not_block_other_kinds_after_a_hold() {
    let mut fixture = Fixture::new(&["user:a=slow", "member-join=quick"]);
    fixture.receive_user_event("a");
    fixture.receive_user_event("a");
    fixture.receive_member_event(MemberEventKind::Join);
    fixture.advance_clock(DELAY_MAX);
    fixture.complete(1);
    assert_eq!(fixture.take_started_scripts(), ["slow a", "quick"]);

    fixture.scheduler.set_hold(fixture.now, Hold::UserEvents);
    fixture.scheduler.set_hold(fixture.now, Hold::Nothing);
    fixture.complete(0);
    fixture.receive_member_event(MemberEventKind::Join);
    assert_eq!(fixture.take_started_scripts(), ["slow a", "quick"]);
}

#[test]
fn queued_event_size_includes_names_and_tags() {
    let event_size = |name: &str, tags: &[(&str, &str)]| {
        let member = Member::alive(name, ([127, 0, 0, 1], 7946));
        let member = member.with_tags(tags.iter().copied().collect());
        queue::queued_event_bytes(&ClusterEvent::Member(MemberEvent {
            kind: MemberEventKind::Join,
            members: vec![member],
        }))
    };
    let base_size = event_size("a", &[]);
    assert_eq!(
        event_size("a-long-name", &[]),
        base_size + "-long-name".len()
    );
    assert_eq!(
        event_size("a-long-name", &[("role", "web")]),
        base_size + "-long-name".len() + "role".len() + "web".len()
    );
}

#[test]
fn restored_events_run_only_unstarted_handlers() {
    let mut before_restart = Fixture::new(&["user=twice", "user=twice", "user=last"]);
    before_restart.receive_user_event("a");
    before_restart.receive_user_event("b");
    assert_eq!(before_restart.take_started_scripts(), ["twice a"]);

    // The order of the configuration has changed meanwhile.
    let mut after_restart = Fixture::new(&["user=last", "user=twice", "user=twice"]);
    for (event, started_ids) in before_restart.scheduler.user_events.take_all() {
        let now = after_restart.now;
        after_restart.scheduler.enqueue(now, event, started_ids);
    }
    after_restart.receive_user_event("c");
    for invocation_id in 0..5 {
        after_restart.complete(invocation_id);
    }
    let expected = [
        "last a", "twice a", "last b", "twice b", "twice b", "last c",
    ];
    assert_eq!(after_restart.take_started_scripts(), expected);
}
