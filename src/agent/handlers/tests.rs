//! Tests of the handler scheduler's ordering, timeouts and queue limits, with simulated processes.
//!
//! Jobs are numbered from 0 in the order in which they start.

use super::invocations::CONCURRENT_QUERIES_MAX;
use super::*;
use crate::model::{Member, MemberEvent, MemberEventKind, QueryEvent, UserEvent};

const MAX_DELAY: Duration = Duration::from_secs(10);

fn scripts(definitions: &[&str]) -> Vec<EventHandler> {
    definitions
        .iter()
        .map(|text| text.parse().unwrap())
        .collect()
}

/// A handler scheduler with a simulated clock.
struct Fixture {
    now: Instant,
    handlers: HandlerScheduler,
}

impl Fixture {
    fn new(definitions: &[&str]) -> Self {
        Self::with_timeout(definitions, None)
    }

    fn with_timeout(definitions: &[&str], timeout: Option<Duration>) -> Self {
        let now = Instant::now();
        let handlers = HandlerScheduler::new(&scripts(definitions), MAX_DELAY, timeout);
        Self { now, handlers }
    }

    fn receive_user_event(&mut self, name: &str) {
        self.receive(Event::User(UserEvent {
            ltime: 1,
            name: name.into(),
            payload: Vec::new(),
            coalesce: false,
        }));
    }

    fn receive(&mut self, event: Event) {
        self.handlers.handle_event(self.now, event);
    }

    /// Delivers a query with a deadline in ten seconds.
    fn receive_query(&mut self) {
        self.receive_named_query("load");
    }

    fn receive_named_query(&mut self, name: &str) {
        self.receive(Event::Query(QueryEvent {
            id: QUERY_ID,
            name: name.into(),
            payload: b"?".to_vec(),
            deadline: self.now + Duration::from_secs(10),
        }));
    }

    /// The commands that were started since the last call, with the name of their event: `COMMAND EVENT`.
    fn take_launches(&mut self) -> Vec<String> {
        let describe = |script: &str, event: &Event| match event {
            Event::User(event) => format!("{script} {}", event.name),
            _ => script.to_owned(),
        };
        let launches = self
            .take_commands()
            .into_iter()
            .filter_map(|command| match command {
                HandlerCommand::Start { script, event, .. } => Some(describe(&script, &event)),
                _ => None,
            });
        launches.collect()
    }

    /// The query responses since the last call.
    fn take_responses(&mut self) -> Vec<String> {
        let responses = self
            .take_commands()
            .into_iter()
            .filter_map(|command| match command {
                HandlerCommand::Respond { query, payload, .. } => {
                    assert_eq!(query, QUERY_ID);
                    Some(String::from_utf8(payload).unwrap())
                }
                _ => None,
            });
        responses.collect()
    }

    /// The outcomes since the last call.
    fn take_outcomes(&mut self) -> Vec<QueryOutcome> {
        let commands = self.take_commands().into_iter();
        let outcomes = commands.filter_map(|command| match command {
            HandlerCommand::ReportOutcome(QUERY_ID, outcome) => Some(outcome),
            _ => None,
        });
        outcomes.collect()
    }

    fn take_commands(&mut self) -> Vec<HandlerCommand> {
        std::iter::from_fn(|| self.handlers.poll_command()).collect()
    }

    fn emit_stdout(&mut self, job: u64, text: &str) {
        let event = ChildEvent::Stdout(text.into());
        self.handlers.handle_child_event(self.now, job, event);
    }

    /// The command's process exits while background jobs keep its output open.
    fn exit_leaving_output_open(&mut self, job: u64) {
        self.handlers.handle_exit(self.now, job, Ok(()));
    }

    /// The command's process exits successfully and its output closes.
    fn finish(&mut self, job: u64) {
        self.exit_leaving_output_open(job);
        self.handlers.handle_output_closed(self.now, job);
    }

    fn advance(&mut self, duration: Duration) {
        self.now += duration;
        self.handlers.handle_timeout(self.now);
    }
}

const QUERY_ID: QueryId = QueryId { ltime: 3, id: 4 };

#[test]
fn handlers_run_sequentially_in_event_order() {
    let mut fixture = Fixture::new(&["user=all", "user:b=some", "user=last"]);
    for name in ["a", "b"] {
        fixture.receive_user_event(name);
    }
    for (job, expected) in ["all a", "last a", "all b", "some b", "last b"]
        .into_iter()
        .enumerate()
    {
        assert_eq!(fixture.take_launches(), [expected]);
        fixture.finish(job as u64);
    }
    let stats = fixture.handlers.stats();
    assert_eq!((stats.running, stats.queued, stats.started), (0, 0, 5));
    assert_eq!(fixture.handlers.poll_timeout(), None);
}

#[test]
fn slow_handler_never_overtakes_itself() {
    let mut fixture = Fixture::new(&["user,member-join=deploy"]);
    fixture.receive_user_event("v1");
    fixture.advance(Duration::from_secs(5));
    fixture.receive_user_event("v2");
    fixture.receive_user_event("v3");
    fixture.advance(10 * MAX_DELAY);
    assert_eq!(fixture.take_launches(), ["deploy v1"]);
    for (job, next) in [(0, "deploy v2"), (1, "deploy v3")] {
        fixture.finish(job);
        fixture.advance(10 * MAX_DELAY);
        assert_eq!(fixture.take_launches(), [next]);
    }
}

#[test]
fn slow_handler_delays_other_handlers_once_and_then_catches_up() {
    let mut fixture = Fixture::new(&["user=slow", "user:b=quick"]);
    fixture.receive_user_event("a");
    fixture.receive_user_event("a");
    fixture.receive_user_event("b");
    assert_eq!(fixture.take_launches(), ["slow a"]);
    fixture.advance(MAX_DELAY - Duration::from_millis(1));
    assert_eq!(fixture.take_launches(), [""; 0]);
    fixture.advance(Duration::from_millis(1));
    assert_eq!(fixture.take_launches(), ["quick b"]);
    fixture.finish(1);
    fixture.finish(0);
    assert_eq!(fixture.take_launches(), ["slow a"]);
    fixture.receive_user_event("b");
    assert_eq!(fixture.take_launches(), ["quick b"]);
    fixture.finish(3);
    for job in [2, 4] {
        fixture.finish(job);
        assert_eq!(fixture.take_launches(), ["slow b"]);
    }
}

#[test]
fn backlog_of_a_hung_handler_does_not_block_others() {
    let mut fixture = Fixture::new(&["user=hung", "user:b=quick"]);
    fixture.receive_user_event("a");
    fixture.advance(MAX_DELAY);
    for _ in 0..=QUEUED_EVENTS_MAX {
        fixture.receive_user_event("a");
    }
    fixture.receive_user_event("b");
    assert_eq!(fixture.take_launches(), ["hung a", "quick b"]);
}

#[test]
fn query_starts_beside_a_slow_handler_before_its_deadline() {
    let now = Instant::now();
    let handlers =
        HandlerScheduler::new(&scripts(&["router", "user:b=other"]), 6 * MAX_DELAY, None);
    let mut fixture = Fixture { now, handlers };
    fixture.receive_user_event("a");
    fixture.receive_user_event("b");
    fixture.receive_query();
    assert_eq!(fixture.take_launches(), ["router a"]);
    fixture.advance(SLOW_HANDLER_THRESHOLD);
    let start_at = now + Duration::from_secs(10) - QUERY_START_MARGIN;
    assert_eq!(fixture.handlers.poll_timeout(), Some(start_at));
    fixture.advance(start_at - fixture.now);
    assert_eq!(fixture.take_launches(), ["router"]);
    fixture.finish(1);
    assert_eq!(fixture.take_launches(), [""; 0]);
}

#[test]
fn queries_with_one_name_run_sequentially_and_others_up_to_a_limit() {
    let mut fixture = Fixture::new(&["query=hung"]);
    for number in 0..=CONCURRENT_QUERIES_MAX {
        for _ in 0..2 {
            fixture.receive_named_query(&number.to_string());
            fixture.advance(MAX_DELAY);
        }
        let expected = usize::from(number < CONCURRENT_QUERIES_MAX);
        assert_eq!(fixture.take_launches().len(), expected, "query {number}");
    }
    fixture.finish(0);
    assert_eq!(fixture.take_launches(), ["hung"]);
}

#[test]
fn background_jobs_delay_queue_only_briefly() {
    let mut fixture = Fixture::new(&["user=server"]);
    for name in ["a", "b", "c"] {
        fixture.receive_user_event(name);
    }
    assert_eq!(fixture.take_launches(), ["server a"]);
    fixture.exit_leaving_output_open(0);
    assert_eq!(fixture.take_launches(), [""; 0]);
    fixture.advance(OUTPUT_CLOSE_TIMEOUT);
    assert_eq!(fixture.take_launches(), ["server b"]);
    fixture.exit_leaving_output_open(1);
    // The wait is halved, because the background jobs of the first run are still alive.
    fixture.advance(OUTPUT_CLOSE_TIMEOUT / 2);
    assert_eq!(fixture.take_launches(), ["server c"]);
    // Background jobs that finish in time are awaited.
    fixture.finish(2);
    fixture.advance(OUTPUT_CLOSE_TIMEOUT);
    for job in [0, 1] {
        assert!(fixture.handlers.invocations.contains_key(&job));
        fixture.emit_stdout(job, "x");
        fixture.handlers.handle_output_closed(fixture.now, job);
    }
    assert!(fixture.handlers.invocations.is_empty());
}

#[test]
fn successful_handler_responds_with_output_tail() {
    let mut fixture = Fixture::new(&["query=respond"]);
    let long_chunks = ["x".repeat(5000), "y".repeat(5000)];
    for (job, (output_chunks, result, response)) in [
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
        assert_eq!(fixture.take_launches(), ["respond"]);
        // The exit may be reported before the last output.
        fixture.emit_stdout(job as u64, output_chunks[0]);
        fixture
            .handlers
            .handle_exit(fixture.now, job as u64, result);
        fixture.emit_stdout(job as u64, output_chunks[1]);
        assert_eq!(fixture.take_commands(), []);
        fixture
            .handlers
            .handle_output_closed(fixture.now, job as u64);
        assert_eq!(fixture.take_responses(), Vec::from_iter(response));
    }
    assert_eq!(fixture.handlers.stats().failed, 1);
}

#[test]
fn first_handler_with_output_responds_before_deadline() {
    let mut fixture = Fixture::new(&["query=silent", "query=slow", "query=quick"]);
    fixture.receive_query();
    fixture.exit_leaving_output_open(0);
    fixture.advance(OUTPUT_CLOSE_TIMEOUT);
    fixture.emit_stdout(1, "started");
    fixture.exit_leaving_output_open(1);
    fixture.advance(OUTPUT_CLOSE_TIMEOUT);
    fixture.emit_stdout(2, "quick");
    fixture.finish(2);
    assert_eq!(fixture.take_responses(), [""; 0]);
    fixture.emit_stdout(1, ", ready");
    // The response is due at 9.5 s, which is `QUERY_RESPONSE_MARGIN` before the deadline. Stop just short of that.
    fixture.advance(Duration::from_millis(9_400) - 2 * OUTPUT_CLOSE_TIMEOUT);
    assert_eq!(fixture.take_responses(), [""; 0]);
    fixture.advance(Duration::from_millis(100));
    assert_eq!(fixture.take_responses(), ["started, ready"]);
}

#[test]
fn timed_out_handler_is_terminated_and_then_killed() {
    let timeout = Some(Duration::from_secs(10));
    let mut fixture = Fixture::with_timeout(&["user=slow"], timeout);
    fixture.receive_user_event("a");
    fixture.take_launches();
    fixture.advance(Duration::from_secs(9));
    assert_eq!(fixture.take_commands(), []);
    fixture.advance(Duration::from_secs(1));
    assert_eq!(
        fixture.take_commands(),
        [HandlerCommand::Signal(0, SIGTERM)]
    );
    fixture.advance(KILL_GRACE_PERIOD);
    assert_eq!(
        fixture.take_commands(),
        [HandlerCommand::Signal(0, SIGKILL)]
    );
    fixture
        .handlers
        .handle_exit(fixture.now, 0, Err(ChildError::Signal(SIGKILL)));
    fixture.handlers.handle_output_closed(fixture.now, 0);
    fixture.receive_user_event("b");
    assert_eq!(fixture.take_launches(), ["slow b"]);
    fixture.finish(1);
    fixture.advance(Duration::from_secs(60));
    assert_eq!(fixture.take_commands(), []);
    let stats = fixture.handlers.stats();
    assert_eq!((stats.timeouts, stats.failed, stats.running), (1, 1, 0));
}

#[test]
fn queue_drops_oldest_events_at_count_and_byte_limits() {
    let mut fixture = Fixture::new(&["user=hung"]);
    for number in 0..QUEUED_EVENTS_MAX + 3 {
        fixture.receive_user_event(&number.to_string());
    }
    let stats = fixture.handlers.stats();
    assert_eq!((stats.queued, stats.dropped), (QUEUED_EVENTS_MAX as u64, 2));
    assert_eq!(fixture.take_launches(), ["hung 0"]);
    fixture.finish(0);
    assert_eq!(fixture.take_launches(), ["hung 3"]);
    // With its overhead, each of these events takes more than half of the byte limit, so only one fits.
    let payload = vec![0; MemoryBudget::UNLIMITED.handler_queue_bytes_max() / 2];
    for ltime in 1..4 {
        fixture.receive(Event::User(UserEvent {
            ltime,
            name: "large".into(),
            payload: payload.clone(),
            coalesce: false,
        }));
    }
    assert_eq!(fixture.handlers.stats().queued, 1);
    fixture.finish(1);
    assert_eq!(fixture.handlers.queued_bytes(), 0);
}

#[test]
fn reloaded_handlers_receive_queued_events() {
    let mut fixture = Fixture::new(&["user=old", "user=second"]);
    fixture.receive_user_event("a");
    fixture.receive_user_event("b");
    fixture.handlers.set_handlers(&scripts(&["user=new"]));
    assert_eq!(fixture.take_launches(), ["old a"]);
    fixture.finish(0);
    // An event whose handlers have started keeps the old handlers.
    assert_eq!(fixture.take_launches(), ["second a"]);
    fixture.finish(1);
    assert_eq!(fixture.take_launches(), ["new b"]);
    fixture.handlers.set_handlers(&[]);
    fixture.receive_user_event("c");
    fixture.finish(2);
    assert_eq!(fixture.take_launches(), [""; 0]);
}

#[test]
fn queued_event_size_includes_names_and_tags() {
    let event_size = |name: &str, tags: &[(&str, &str)]| {
        let member = Member::alive(name, [127, 0, 0, 1].into(), 7946);
        let member = member.with_tags(tags.iter().copied().collect());
        queue::queued_event_bytes(&Event::Member(MemberEvent {
            kind: MemberEventKind::Join,
            members: vec![member],
        }))
    };
    let base_size = event_size("a", &[]);
    assert_eq!(event_size("a-long-name", &[]), base_size + 10);
    assert_eq!(
        event_size("a-long-name", &[("role", "web")]),
        base_size + 17
    );
}

#[test]
fn query_outcome_is_the_first_failure_once_all_handlers_have_finished() {
    let mut fixture = Fixture::new(&["query=first", "query=second", "query=third"]);
    fixture.receive_query();
    fixture.emit_stdout(0, "fetched");
    fixture.finish(0);
    for (job, code, output) in [(1, 2, "No space left"), (2, 3, "skipped")] {
        assert_eq!(fixture.take_outcomes(), []);
        fixture.emit_stdout(job, output);
        let result = Err(ChildError::NonZeroExit(code));
        fixture.handlers.handle_exit(fixture.now, job, result);
        fixture.handlers.handle_output_closed(fixture.now, job);
    }
    let failure = QueryOutcome::failed("exit status 2").with_exit_code(2);
    assert_eq!(
        fixture.take_outcomes(),
        [failure.with_output(b"No space left")]
    );
}

#[test]
fn query_outcome_does_not_wait_for_a_daemon_that_the_handler_started() {
    let mut fixture = Fixture::new(&["query=start-server"]);
    fixture.receive_query();
    fixture.exit_leaving_output_open(0);
    fixture.advance(OUTPUT_CLOSE_TIMEOUT);
    assert_eq!(
        fixture.take_outcomes(),
        [QueryOutcome::ok().with_exit_code(0)]
    );
    fixture.handlers.handle_output_closed(fixture.now, 0);
    assert_eq!(fixture.take_outcomes(), []);
}

#[test]
fn query_outcome_mentions_the_handler_timeout() {
    let mut fixture = Fixture::with_timeout(&["query=hang"], Some(SLOW_HANDLER_THRESHOLD));
    fixture.receive_query();
    fixture.advance(SLOW_HANDLER_THRESHOLD);
    let result = Err(ChildError::Signal(SIGTERM));
    fixture.handlers.handle_exit(fixture.now, 0, result);
    fixture.handlers.handle_output_closed(fixture.now, 0);
    let expected = QueryOutcome::failed("signal 15 after exceeding handler_timeout");
    assert_eq!(fixture.take_outcomes(), [expected]);
}

#[test]
fn restored_events_run_only_the_handlers_that_have_not_started() {
    let mut before_restart = Fixture::new(&["user=twice", "user=twice", "user=last"]);
    before_restart.receive_user_event("a");
    before_restart.receive_user_event("b");
    before_restart.handlers.start_draining();
    let unhandled = before_restart.handlers.take_unhandled_events();
    assert_eq!(before_restart.handlers.queued_bytes(), 0);
    assert!(!before_restart.handlers.is_drained());
    before_restart.finish(0);
    assert_eq!(before_restart.take_launches(), ["twice a"]);
    assert!(before_restart.handlers.is_drained());

    // The order of the configuration has changed meanwhile.
    let mut after_restart = Fixture::new(&["user=last", "user=twice", "user=twice"]);
    after_restart
        .handlers
        .restore_unhandled_events(after_restart.now, unhandled);
    after_restart.receive_user_event("c");
    (0..5).for_each(|job| after_restart.finish(job));
    let expected = [
        "last a", "twice a", "last b", "twice b", "twice b", "last c",
    ];
    assert_eq!(after_restart.take_launches(), expected);
}
