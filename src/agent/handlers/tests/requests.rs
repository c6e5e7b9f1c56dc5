//! The outcomes of queries and requests, and when a request starts.

use super::*;

#[test]
fn query_outcome_is_first_failure_once_all_handlers_complete() {
    let mut fixture = Fixture::new(&["query=first", "query:load=second", "query=third"]);
    fixture.receive_query();
    fixture.receive_stdout(0, "fetched");
    fixture.complete(0);
    for (invocation_id, exit_code, output) in [(1, 2, "No space left"), (2, 3, "skipped")] {
        assert_eq!(fixture.take_outcomes(), []);
        fixture.receive_stdout(invocation_id, output);
        let exit_result = Err(ChildError::NonZeroExit(exit_code));
        fixture
            .scheduler
            .handle_exit(fixture.now, invocation_id, exit_result);
        fixture
            .scheduler
            .handle_output_closed(fixture.now, invocation_id);
    }
    let failure = QueryOutcome::failed("exit status 2").with_exit_code(2);
    assert_eq!(
        fixture.take_outcomes(),
        [failure.with_output(b"No space left")]
    );
}

#[test]
fn failure_has_no_output_unless_a_filter_names_the_query() {
    for definition in ["notify", "query=notify", "*,request:load=notify"] {
        let mut fixture = Fixture::new(&[definition, "query:other=notify"]);
        fixture.receive_query();
        fixture.receive_stdout(0, "cannot post to a secret URL");
        let exit_result = Err(ChildError::NonZeroExit(2));
        fixture.scheduler.handle_exit(fixture.now, 0, exit_result);
        fixture.scheduler.handle_output_closed(fixture.now, 0);
        let failure = QueryOutcome::failed("exit status 2").with_exit_code(2);
        assert_eq!(fixture.take_outcomes(), [failure], "{definition}");
    }
}

#[test]
fn query_outcome_does_not_wait_for_background_processes() {
    let mut fixture = Fixture::new(&["query=start-server"]);
    fixture.receive_query();
    fixture.exit_leaving_output_open(0);
    fixture.advance_clock(OUTPUT_CLOSE_TIMEOUT);
    assert_eq!(
        fixture.take_outcomes(),
        [QueryOutcome::ok().with_exit_code(0)]
    );
    fixture.scheduler.handle_output_closed(fixture.now, 0);
    assert_eq!(fixture.take_outcomes(), []);
}

#[test]
fn query_outcome_mentions_handler_timeout() {
    let mut fixture = Fixture::with_timeout(&["query=hang"], Some(SLOW_HANDLER_THRESHOLD));
    fixture.receive_query();
    fixture.advance_clock(SLOW_HANDLER_THRESHOLD);
    let exit_result = Err(ChildError::Signal(SIGTERM));
    fixture.scheduler.handle_exit(fixture.now, 0, exit_result);
    fixture.scheduler.handle_output_closed(fixture.now, 0);
    let expected = QueryOutcome::failed("signal 15 after exceeding handler_timeout");
    assert_eq!(fixture.take_outcomes(), [expected]);
}

#[test]
fn abandoned_request_does_not_start_after_the_running_script() {
    let mut fixture = Fixture::new(&["query:deploy=first", "query:deploy=second"]);
    for number in [1, 2] {
        fixture.receive_request("deploy", number);
        fixture.scheduler.withdraw_request(Ticket(number));
    }
    fixture.complete(0);
    fixture.complete(1);
    assert_eq!(fixture.take_started_scripts(), ["first", "second"]);
}

#[test]
fn requests_are_exempt_from_the_limit_on_concurrent_queries() {
    let names = Vec::from_iter((0..=CONCURRENT_QUERIES_MAX).map(|index| index.to_string()));
    let mut fixture = Fixture::new(&[&format!("query,query:{}=router", names.join(",query:"))]);
    for (number, name) in (10..).zip(&names) {
        fixture.receive_request(name, number);
    }
    fixture.receive_query();
    assert_eq!(fixture.take_started_scripts().len(), names.len() + 1);
}

#[test]
fn request_takes_turns_with_plain_queries_only_for_its_own_script() {
    let mut fixture = Fixture::new(&["query=log", "query:deploy=deploy"]);
    fixture.receive_named_query("deploy");
    fixture.receive_request("deploy", 1);
    fixture.complete(0);
    assert_eq!(fixture.take_started_scripts(), ["log", "deploy"]);
    fixture.complete(1);
    fixture.receive_request("deploy", 2);
    assert_eq!(fixture.take_started_scripts(), ["deploy"]);
    fixture.complete(2);
    assert_eq!(fixture.take_started_scripts(), ["deploy"]);
}

#[test]
fn request_behind_a_hung_script_expires_or_gets_the_reloaded_handler() {
    let mut fixture = Fixture::new(&["query:deploy=old"]);
    for number in 0..3 {
        fixture.advance_clock(QUERY_TIMEOUT);
        assert!(fixture.scheduler.requests.is_empty());
        fixture.receive_request("deploy", number);
    }
    fixture
        .scheduler
        .set_handlers(fixture.now, &parse_handlers(&["query:deploy=new"]));
    fixture.complete(0);
    fixture.complete(1);
    assert_eq!(fixture.take_started_scripts(), ["old", "new"]);
}
