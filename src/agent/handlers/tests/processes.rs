//! What the scheduler does with the output and the exit of a script, and with its timeout.

use super::*;

#[test]
fn background_processes_delay_queue_only_briefly() {
    let mut fixture = Fixture::new(&["user=server"]);
    for name in ["a", "b", "c"] {
        fixture.receive_user_event(name);
    }
    assert_eq!(fixture.take_started_scripts(), ["server a"]);
    fixture.exit_leaving_output_open(0);
    assert_eq!(fixture.take_started_scripts(), [""; 0]);
    fixture.advance_clock(OUTPUT_CLOSE_TIMEOUT);
    assert_eq!(fixture.take_started_scripts(), ["server b"]);
    fixture.exit_leaving_output_open(1);
    // The wait is halved, because the background processes of the first invocation are still alive.
    fixture.advance_clock(OUTPUT_CLOSE_TIMEOUT / 2);
    assert_eq!(fixture.take_started_scripts(), ["server c"]);
    // Background processes that finish in time are awaited.
    fixture.complete(2);
    fixture.advance_clock(OUTPUT_CLOSE_TIMEOUT);
    for invocation_id in [0, 1] {
        assert!(fixture.scheduler.invocations.contains_key(&invocation_id));
        fixture.receive_stdout(invocation_id, "x");
        fixture
            .scheduler
            .handle_output_closed(fixture.now, invocation_id);
    }
    assert!(fixture.scheduler.invocations.is_empty());
}

#[test]
fn handler_responds_with_output_tail_only_on_success() {
    let mut fixture = Fixture::new(&["query=respond"]);
    // Together, these chunks exceed `OUTPUT_BYTES_MAX`.
    let long_chunks = ["x".repeat(5000), "y".repeat(5000)];
    for (invocation_id, (output_chunks, exit_result, response)) in [
        (["0.", "7"], Ok(()), Some("0.7".to_owned())),
        (["", ""], Ok(()), None),
        (["0.7", ""], Err(ChildError::NonZeroExit(1)), None),
        (
            [&*long_chunks[0], &*long_chunks[1]],
            Ok(()),
            Some(long_chunks.concat()[10_000 - OUTPUT_BYTES_MAX..].to_owned()),
        ),
    ]
    .into_iter()
    .enumerate()
    {
        fixture.receive_query();
        assert_eq!(fixture.take_started_scripts(), ["respond"]);
        // The exit may be reported before the last output.
        fixture.receive_stdout(invocation_id as u64, output_chunks[0]);
        fixture
            .scheduler
            .handle_exit(fixture.now, invocation_id as u64, exit_result);
        fixture.receive_stdout(invocation_id as u64, output_chunks[1]);
        assert_eq!(fixture.take_commands(), []);
        fixture
            .scheduler
            .handle_output_closed(fixture.now, invocation_id as u64);
        assert_eq!(fixture.take_responses(), Vec::from_iter(response));
    }
    assert_eq!(fixture.scheduler.stats().failed, 1);
}

#[test]
fn first_handler_with_output_responds_before_deadline() {
    let mut fixture = Fixture::new(&["query=silent", "query=slow", "query=quick"]);
    fixture.receive_query();
    fixture.exit_leaving_output_open(0);
    fixture.advance_clock(OUTPUT_CLOSE_TIMEOUT);
    fixture.receive_stdout(1, "started");
    fixture.exit_leaving_output_open(1);
    fixture.advance_clock(OUTPUT_CLOSE_TIMEOUT);
    fixture.receive_stdout(2, "quick");
    fixture.complete(2);
    assert_eq!(fixture.take_responses(), [""; 0]);
    fixture.receive_stdout(1, ", ready");
    // The response is due at 9.5 s, which is `QUERY_RESPONSE_MARGIN` before the deadline. Stop just
    // short of that.
    fixture.advance_clock(Duration::from_millis(9_400) - 2 * OUTPUT_CLOSE_TIMEOUT);
    assert_eq!(fixture.take_responses(), [""; 0]);
    fixture.advance_clock(Duration::from_millis(100));
    assert_eq!(fixture.take_responses(), ["started, ready"]);
}

#[test]
fn timed_out_handler_is_terminated_once() {
    let timeout = Some(Duration::from_secs(10));
    let mut fixture = Fixture::with_timeout(&["user=slow"], timeout);
    fixture.receive_user_event("a");
    fixture.take_started_scripts();
    fixture.advance_clock(Duration::from_secs(9));
    assert_eq!(fixture.take_commands(), []);
    fixture.advance_clock(Duration::from_secs(1));
    assert_eq!(
        fixture.take_commands(),
        [HandlerCommand::Terminate { invocation_id: 0 }]
    );
    fixture.advance_clock(Duration::from_secs(60));
    assert_eq!(fixture.take_commands(), []);
    fixture
        .scheduler
        .handle_exit(fixture.now, 0, Err(ChildError::Signal(SIGTERM)));
    fixture.scheduler.handle_output_closed(fixture.now, 0);
    fixture.receive_user_event("b");
    assert_eq!(fixture.take_started_scripts(), ["slow b"]);
    fixture.complete(1);
    fixture.advance_clock(Duration::from_secs(60));
    assert_eq!(fixture.take_commands(), []);
    let stats = fixture.scheduler.stats();
    assert_eq!((stats.timeouts, stats.failed, stats.running), (1, 1, 0));
}
