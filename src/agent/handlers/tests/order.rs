//! The order in which scripts start, and when they overlap.

use super::*;

#[test]
fn handlers_run_sequentially_in_event_order() {
    let mut fixture = Fixture::new(&["user=all", "user:b=some", "user=last"]);
    for name in ["a", "b"] {
        fixture.receive_user_event(name);
    }
    for (invocation_id, expected) in ["all a", "last a", "all b", "some b", "last b"]
        .into_iter()
        .enumerate()
    {
        assert_eq!(fixture.take_started_scripts(), [expected]);
        fixture.complete(invocation_id as u64);
    }
    let stats = fixture.scheduler.stats();
    assert_eq!((stats.running, stats.queued, stats.started), (0, 0, 5));
    assert_eq!(fixture.scheduler.poll_timeout(), None);
}

#[test]
fn slow_handler_never_overtakes_itself() {
    let mut fixture = Fixture::new(&["user,member-join=deploy"]);
    fixture.receive_user_event("v1");
    fixture.advance_clock(Duration::from_secs(5));
    fixture.receive_user_event("v2");
    fixture.receive_user_event("v3");
    fixture.advance_clock(10 * DELAY_MAX);
    assert_eq!(fixture.take_started_scripts(), ["deploy v1"]);
    for (invocation_id, next) in [(0, "deploy v2"), (1, "deploy v3")] {
        fixture.complete(invocation_id);
        fixture.advance_clock(10 * DELAY_MAX);
        assert_eq!(fixture.take_started_scripts(), [next]);
    }
}

#[test]
fn handlers_of_user_events_never_overtake_each_other() {
    let mut fixture = Fixture::new(&["user:deploy=deploy", "user=log", "user:rollback=rollback"]);
    fixture.receive_user_event("deploy");
    fixture.receive_user_event("rollback");
    for (invocation_id, expected) in (0..).zip([
        "deploy deploy",
        "log deploy",
        "log rollback",
        "rollback rollback",
    ]) {
        fixture.advance_clock(10 * DELAY_MAX);
        assert_eq!(fixture.take_started_scripts(), [expected]);
        fixture.complete(invocation_id);
    }
}

#[test]
fn handlers_of_member_events_never_overtake_each_other() {
    let mut fixture = Fixture::new(&["member-join=add", "member-leave=remove", "user=other"]);
    fixture.receive_member_event(MemberEventKind::Join);
    fixture.receive_member_event(MemberEventKind::Leave);
    fixture.receive_user_event("a");
    fixture.advance_clock(10 * DELAY_MAX);
    assert_eq!(fixture.take_started_scripts(), ["add", "other a"]);
    fixture.complete(1);
    assert_eq!(fixture.take_started_scripts(), [""; 0]);
    fixture.complete(0);
    assert_eq!(fixture.take_started_scripts(), ["remove"]);
}

#[test]
fn hung_handler_delays_other_kinds_by_at_most_the_limit() {
    for receive_other_kind in [Fixture::receive_query, |fixture: &mut Fixture| {
        fixture.receive_user_event("a")
    }] {
        let mut fixture = Fixture::new(&["user,query=hung", "member-failed=failover"]);
        receive_other_kind(&mut fixture);
        fixture.receive_member_event(MemberEventKind::Failed);
        fixture.advance_clock(DELAY_MAX - Duration::from_millis(1));
        assert_eq!(fixture.take_started_scripts().len(), 1);
        fixture.advance_clock(Duration::from_millis(1));
        assert_eq!(fixture.take_started_scripts(), ["failover"]);
    }
}

#[test]
fn quick_scripts_together_delay_other_kinds_by_at_most_the_limit() {
    let receive_user: fn(&mut Fixture) = |fixture| fixture.receive_user_event("a");
    let receive_member: fn(&mut Fixture) =
        |fixture| fixture.receive_member_event(MemberEventKind::Failed);
    let receive_query: fn(&mut Fixture) = |fixture| {
        let mut query = fixture.query("load");
        query.deadline += 100 * QUERY_TIMEOUT;
        fixture.receive(ClusterEvent::Query(query));
    };
    let kinds = [
        (receive_user, "on-user a"),
        (receive_member, "on-member"),
        (receive_query, "on-query"),
    ];
    let step = DELAY_MAX * 2 / 7;
    for (receive_quick, quick) in kinds {
        for (receive_other, other) in kinds.into_iter().filter(|(_, other)| *other != quick) {
            let mut fixture =
                Fixture::new(&["user=on-user", "member-failed=on-member", "query=on-query"]);
            for _ in 0..10 {
                receive_quick(&mut fixture);
            }
            receive_other(&mut fixture);
            receive_other(&mut fixture);
            let overdue_at = fixture.now + DELAY_MAX;
            for invocation_id in 0..3 {
                fixture.advance_clock(step);
                fixture.complete(invocation_id);
            }
            fixture.advance_clock(SLOW_HANDLER_THRESHOLD);
            assert_eq!(fixture.take_started_scripts(), [quick; 4]);
            assert_eq!(fixture.scheduler.poll_timeout(), Some(overdue_at));
            fixture.advance_clock(overdue_at - fixture.now);
            assert_eq!(fixture.take_started_scripts(), [other]);
            // Each kind goes on by itself, one script at a time.
            fixture.complete(3);
            assert_eq!(fixture.take_started_scripts(), [quick]);
            fixture.complete(4);
            assert_eq!(fixture.take_started_scripts(), [other]);
        }
    }
}

#[test]
fn script_for_both_kinds_takes_an_overdue_event_between_two_runs() {
    let mut fixture = Fixture::new(&["router"]);
    for name in ["a", "b", "c", "d"] {
        fixture.receive_user_event(name);
    }
    fixture.receive_member_event(MemberEventKind::Failed);
    let expected = ["router a", "router b", "router", "router c", "router d"];
    for (invocation_id, script) in (0..).zip(expected) {
        fixture.advance_clock(DELAY_MAX * 3 / 4);
        assert_eq!(fixture.take_started_scripts(), [script]);
        fixture.complete(invocation_id);
    }
}

#[test]
fn slow_handler_delays_other_kinds_once_and_then_catches_up() {
    let mut fixture = Fixture::new(&["user=slow", "member-join=quick"]);
    fixture.receive_user_event("a");
    fixture.receive_user_event("b");
    fixture.receive_member_event(MemberEventKind::Join);
    fixture.advance_clock(DELAY_MAX);
    assert_eq!(fixture.take_started_scripts(), ["slow a", "quick"]);
    fixture.complete(1);
    fixture.complete(0);
    // The slow handler now works through its backlog, which no longer blocks the quick handler.
    assert_eq!(fixture.take_started_scripts(), ["slow b"]);
    fixture.receive_member_event(MemberEventKind::Join);
    assert_eq!(fixture.take_started_scripts(), ["quick"]);
}

#[test]
fn full_queue_behind_hung_handler_does_not_block_other_kinds() {
    let mut fixture = Fixture::with_small_queue(&["user=hung", "member-join=quick"]);
    fixture.receive_user_event("a");
    fixture.advance_clock(DELAY_MAX);
    while fixture.scheduler.stats().dropped == 0 {
        fixture.receive_user_event("a");
    }
    fixture.receive_member_event(MemberEventKind::Join);
    assert_eq!(fixture.take_started_scripts(), ["hung a", "quick"]);
}

#[test]
fn script_for_both_kinds_overlaps_itself_only_to_unblock_another_script() {
    let mut fixture = Fixture::new(&["router", "member-failed=failover"]);
    fixture.receive_user_event("a");
    fixture.receive_member_event(MemberEventKind::Join);
    fixture.advance_clock(10 * DELAY_MAX);
    assert_eq!(fixture.take_started_scripts(), ["router a"]);

    fixture.receive_member_event(MemberEventKind::Failed);
    for (invocation_id, expected) in (1..).zip(["router", "router", "failover"]) {
        assert_eq!(fixture.take_started_scripts(), [expected]);
        fixture.complete(invocation_id);
    }
}

#[test]
fn script_that_works_through_a_backlog_overlaps_itself_only_after_the_limit() {
    let mut fixture = Fixture::new(&["router", "member-failed=failover"]);
    fixture.receive_user_event("a");
    fixture.receive_user_event("b");
    fixture.receive_member_event(MemberEventKind::Failed);
    fixture.advance_clock(DELAY_MAX);
    for invocation_id in [1, 2, 0] {
        fixture.complete(invocation_id);
    }
    let expected = ["router a", "router", "failover", "router b"];
    assert_eq!(fixture.take_started_scripts(), expected);

    fixture.receive_member_event(MemberEventKind::Failed);
    fixture.advance_clock(DELAY_MAX - Duration::from_millis(1));
    assert_eq!(fixture.take_started_scripts(), [""; 0]);
    let limit = fixture.now + Duration::from_millis(1);
    assert_eq!(fixture.scheduler.poll_timeout(), Some(limit));
    fixture.advance_clock(Duration::from_millis(1));
    assert_eq!(fixture.take_started_scripts(), ["router"]);
}

#[test]
fn query_bypasses_slow_handler_before_deadline() {
    let now = Instant::now();
    let scheduler = HandlerScheduler::new(
        &parse_handlers(&["router", "user:b=other"]),
        6 * DELAY_MAX,
        None,
    );
    let mut fixture = Fixture { now, scheduler };
    fixture.receive_user_event("a");
    fixture.receive_user_event("b");
    fixture.receive_query();
    assert_eq!(fixture.take_started_scripts(), ["router a"]);
    fixture.advance_clock(SLOW_HANDLER_THRESHOLD);
    let start_at = now + QUERY_TIMEOUT - QUERY_START_MARGIN;
    assert_eq!(fixture.scheduler.poll_timeout(), Some(start_at));
    fixture.advance_clock(start_at - fixture.now);
    assert_eq!(fixture.take_started_scripts(), ["router"]);
    fixture.complete(1);
    assert_eq!(fixture.take_started_scripts(), [""; 0]);
}

#[test]
fn query_bypasses_slow_handler_behind_queries_with_longer_timeouts() {
    let mut fixture = Fixture::new(&["user=slow", "query:a=a", "query:b=b", "query:c=c"]);
    fixture.receive_user_event("1");
    for name in ["a", "b"] {
        let mut query = fixture.query(name);
        query.deadline += 10 * QUERY_TIMEOUT;
        fixture.receive(ClusterEvent::Query(query));
    }
    fixture.receive_named_query("c");
    assert_eq!(fixture.take_started_scripts(), ["slow 1"]);
    fixture.advance_clock(QUERY_TIMEOUT - QUERY_START_MARGIN);
    assert_eq!(fixture.take_started_scripts(), ["a", "b", "c"]);
}

#[test]
fn queued_query_starts_after_deadline_only_without_outcome_request() {
    for (requests_outcome, expected_starts) in [(false, 1), (true, 0)] {
        let mut fixture = Fixture::new(&["query=deploy"]);
        fixture.receive_query();
        let mut started = fixture.take_commands().into_iter();
        let Some(HandlerCommand::Start { event, .. }) = started.next() else {
            panic!("the first query starts");
        };
        let ClusterEvent::Query(mut query) = (*event).clone() else {
            panic!("{event:?}");
        };
        query.id.ltime += 1;
        query.requests_outcome = requests_outcome;
        fixture.receive(ClusterEvent::Query(query));
        fixture.advance_clock(QUERY_TIMEOUT);
        fixture.complete(0);
        assert_eq!(fixture.take_started_scripts().len(), expected_starts);
        assert_eq!(fixture.scheduler.stats().queued, 0);
    }
}

#[test]
fn request_neither_waits_for_other_scripts_nor_holds_them_up() {
    let mut fixture = Fixture::new(&["query:a=a", "query:b=b", "query:c=c", "user=on-event"]);
    fixture.receive_request("a", 0);
    fixture.receive_request("b", 1);
    fixture.receive_user_event("1");
    fixture.receive_named_query("c");
    fixture.receive_request("c", 2);
    assert_eq!(
        fixture.take_started_scripts(),
        ["a", "b", "on-event 1", "c"]
    );
}

#[test]
fn queries_run_sequentially_per_name_and_concurrently_up_to_limit() {
    let mut fixture = Fixture::new(&["query=hung"]);
    for index in 0..=CONCURRENT_QUERIES_MAX {
        for _ in 0..2 {
            fixture.receive_named_query(&index.to_string());
            fixture.advance_clock(DELAY_MAX);
        }
        let expected = if index < CONCURRENT_QUERIES_MAX { 1 } else { 0 };
        assert_eq!(
            fixture.take_started_scripts().len(),
            expected,
            "query {index}"
        );
    }
    fixture.complete(0);
    assert_eq!(fixture.take_started_scripts(), ["hung"]);
}
