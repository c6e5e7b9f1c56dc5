//! Scripts that cannot start for lack of tasks, memory or descriptors.

use super::*;

#[test]
fn script_that_could_not_start_runs_after_the_shortage_despite_the_timeout() {
    let timeout = Some(PROBE_INTERVAL);
    let mut fixture = Fixture::with_timeout(&["user=first", "user=second"], timeout);
    fixture.receive_user_event("a");
    fixture.receive_user_event("b");
    fixture.complete(0);
    assert_eq!(fixture.take_started_scripts(), ["first a", "second a"]);
    fixture.fail_to_start(1);
    for _ in 0..3 {
        let probe_id = fixture.await_probe();
        fixture.fail_to_start(probe_id);
    }
    assert_eq!(fixture.scheduler.blocking_handlers().count(), 0);

    fixture.end_shortage(RECOVERY_DELAY);
    assert_eq!(
        fixture.run_all_scripts(),
        ["second a", "first b", "second b"]
    );
}

#[test]
fn shortage_that_returns_during_the_delay_gets_no_second_delay() {
    let mut fixture = Fixture::new(&["member-join=add"]);
    fixture.receive_member_event(MemberEventKind::Join);
    for (invocation_id, delay) in [(0, RECOVERY_DELAY), (2, Duration::ZERO)] {
        assert_eq!(fixture.take_started_scripts(), ["add"]);
        fixture.fail_to_start(invocation_id);
        fixture.end_shortage(delay);
    }
    fixture
        .scheduler
        .handle_child_event(fixture.now, 4, ChildEvent::Spawned(100));
    assert_eq!(fixture.run_all_scripts(), ["add"]);

    // The queue has drained since, so this is a new shortage.
    fixture.receive_member_event(MemberEventKind::Join);
    assert_eq!(fixture.take_started_scripts(), ["add"]);
    fixture.fail_to_start(5);
    fixture.end_shortage(RECOVERY_DELAY);
}

#[test]
fn shortage_that_returns_before_the_queue_has_drained_gets_no_second_delay() {
    let mut fixture = Fixture::new(&["user=job"]);
    fixture.receive_user_event("a");
    fixture.receive_user_event("b");
    assert_eq!(fixture.take_started_scripts(), ["job a"]);
    fixture.fail_to_start(0);
    fixture.end_shortage(RECOVERY_DELAY);
    fixture
        .scheduler
        .handle_child_event(fixture.now, 2, ChildEvent::Spawned(100));
    fixture.complete(2);
    assert_eq!(fixture.take_started_scripts(), ["job a", "job b"]);

    fixture.fail_to_start(3);
    fixture.end_shortage(Duration::ZERO);
    assert_eq!(fixture.run_all_scripts(), ["job b"]);
}

#[test]
fn query_does_not_wait_for_a_shortage() {
    let mut fixture = Fixture::new(&["user=deploy", "query=load"]);
    fixture.receive_user_event("a");
    fixture.fail_to_start(0);
    fixture.receive_query();
    assert_eq!(fixture.take_started_scripts(), ["deploy a", "load"]);
    fixture.fail_to_start(1);
    let failure = QueryOutcome::failed("failed to start /bin/sh: no free task");
    assert_eq!(
        fixture.take_outcomes(),
        [failure.with_ran(crate::model::Ran::No)]
    );
    assert_eq!(fixture.scheduler.stats().queued, 1);
}
