use super::*;
use crate::model::{Member, MemberEvent, MemberEventKind, QueryEvent, UserEvent};

const MAX_DELAY: Duration = Duration::from_secs(10);

fn scripts(texts: &[&str]) -> Vec<EventScript> {
    texts.iter().map(|text| text.parse().unwrap()).collect()
}

/// A handler scheduler with a simulated clock.
struct Scene {
    now: Instant,
    handlers: Handlers,
}

impl Scene {
    fn new(texts: &[&str]) -> Self {
        Self::with(texts, None)
    }

    fn with(texts: &[&str], timeout: Option<Duration>) -> Self {
        let now = Instant::now();
        let handlers = Handlers::new(&scripts(texts), MAX_DELAY, timeout);
        Self { now, handlers }
    }

    fn user(&mut self, name: &str) {
        self.hear(Event::User(UserEvent {
            ltime: 1,
            name: name.into(),
            payload: Vec::new(),
            coalesce: false,
        }));
    }

    fn hear(&mut self, event: Event) {
        self.handlers.handle_event(self.now, event);
    }

    /// Delivers a query with a deadline in ten seconds.
    fn query(&mut self) {
        self.named_query("load");
    }

    fn named_query(&mut self, name: &str) {
        self.hear(Event::Query(QueryEvent {
            id: QUERY,
            name: name.into(),
            payload: b"?".to_vec(),
            deadline: self.now + Duration::from_secs(10),
        }));
    }

    /// The commands that were started since the last call, with the name of their event: `COMMAND EVENT`.
    fn started(&mut self) -> Vec<String> {
        let name = |script: &str, event: &Event| match event {
            Event::User(event) => format!("{script} {}", event.name),
            _ => script.to_owned(),
        };
        let launches = self
            .commands()
            .into_iter()
            .filter_map(|command| match command {
                HandlerCommand::Launch { script, event, .. } => Some(name(&script, &event)),
                _ => None,
            });
        launches.collect()
    }

    /// The query responses since the last call.
    fn answers(&mut self) -> Vec<String> {
        let answers = self
            .commands()
            .into_iter()
            .filter_map(|command| match command {
                HandlerCommand::Answer { query, payload, .. } => {
                    assert_eq!(query, QUERY);
                    Some(String::from_utf8(payload).unwrap())
                }
                _ => None,
            });
        answers.collect()
    }

    /// The outcomes since the last call.
    fn outcomes(&mut self) -> Vec<QueryOutcome> {
        let commands = self.commands().into_iter();
        let outcomes = commands.filter_map(|command| match command {
            HandlerCommand::Outcome(QUERY, outcome) => Some(outcome),
            _ => None,
        });
        outcomes.collect()
    }

    fn commands(&mut self) -> Vec<HandlerCommand> {
        std::iter::from_fn(|| self.handlers.poll_command()).collect()
    }

    fn print(&mut self, job: u64, text: &str) {
        let event = ChildEvent::Output(text.into());
        self.handlers.handle_child(self.now, job, event);
    }

    /// The command's process exits while background jobs keep its output open.
    fn exit(&mut self, job: u64) {
        self.handlers.handle_exit(self.now, job, Ok(()));
    }

    fn end(&mut self, job: u64) {
        self.exit(job);
        self.handlers.handle_closed(self.now, job);
    }

    fn wait(&mut self, time: Duration) {
        self.now += time;
        self.handlers.handle_timeout(self.now);
    }
}

const QUERY: QueryId = QueryId { ltime: 3, id: 4 };

#[test]
fn handlers_run_sequentially_in_event_order() {
    let mut scene = Scene::new(&["user=all", "user:b=some", "user=last"]);
    for name in ["a", "b"] {
        scene.user(name);
    }
    for (job, expected) in ["all a", "last a", "all b", "some b", "last b"]
        .into_iter()
        .enumerate()
    {
        assert_eq!(scene.started(), [expected]);
        scene.end(job as u64);
    }
    let counters = scene.handlers.figures();
    assert_eq!(
        (counters.running, counters.queued, counters.started),
        (0, 0, 5)
    );
    assert_eq!(scene.handlers.poll_timeout(), None);
}

#[test]
fn slow_handler_never_overtakes_itself() {
    let mut scene = Scene::new(&["user,member-join=deploy"]);
    scene.user("v1");
    scene.wait(Duration::from_secs(5));
    scene.user("v2");
    scene.user("v3");
    scene.wait(10 * MAX_DELAY);
    assert_eq!(scene.started(), ["deploy v1"]);
    for (job, next) in [(0, "deploy v2"), (1, "deploy v3")] {
        scene.end(job);
        scene.wait(10 * MAX_DELAY);
        assert_eq!(scene.started(), [next]);
    }
}

#[test]
fn slow_handler_delays_other_handlers_once_and_then_catches_up() {
    let mut scene = Scene::new(&["user=slow", "user:b=quick"]);
    scene.user("a");
    scene.user("a");
    scene.user("b");
    assert_eq!(scene.started(), ["slow a"]);
    scene.wait(MAX_DELAY - Duration::from_millis(1));
    assert_eq!(scene.started(), [""; 0]);
    scene.wait(Duration::from_millis(1));
    assert_eq!(scene.started(), ["quick b"]);
    scene.end(1);
    scene.end(0);
    assert_eq!(scene.started(), ["slow a"]);
    scene.user("b");
    assert_eq!(scene.started(), ["quick b"]);
    scene.end(3);
    for job in [2, 4] {
        scene.end(job);
        assert_eq!(scene.started(), ["slow b"]);
    }
}

#[test]
fn backlog_of_a_hung_handler_does_not_block_others() {
    let mut scene = Scene::new(&["user=hung", "user:b=quick"]);
    scene.user("a");
    scene.wait(MAX_DELAY);
    for _ in 0..=QUEUE_MAX {
        scene.user("a");
    }
    scene.user("b");
    assert_eq!(scene.started(), ["hung a", "quick b"]);
}

#[test]
fn query_starts_beside_a_slow_handler_before_its_deadline() {
    let now = Instant::now();
    let handlers = Handlers::new(&scripts(&["router", "user:b=other"]), 6 * MAX_DELAY, None);
    let mut scene = Scene { now, handlers };
    scene.user("a");
    scene.user("b");
    scene.query();
    assert_eq!(scene.started(), ["router a"]);
    scene.wait(SLOW);
    let starts = now + Duration::from_secs(10) - QUERY_RESERVE;
    assert_eq!(scene.handlers.poll_timeout(), Some(starts));
    scene.wait(starts - scene.now);
    assert_eq!(scene.started(), ["router"]);
    scene.end(1);
    assert_eq!(scene.started(), [""; 0]);
}

#[test]
fn queries_with_one_name_run_sequentially_and_others_up_to_a_limit() {
    let mut scene = Scene::new(&["query=hung"]);
    for number in 0..=CONCURRENT_QUERIES_MAX {
        for _ in 0..2 {
            scene.named_query(&number.to_string());
            scene.wait(MAX_DELAY);
        }
        let expected = usize::from(number < CONCURRENT_QUERIES_MAX);
        assert_eq!(scene.started().len(), expected, "query {number}");
    }
    scene.end(0);
    assert_eq!(scene.started(), ["hung"]);
}

#[test]
fn background_jobs_delay_queue_only_briefly() {
    let mut scene = Scene::new(&["user=server"]);
    for name in ["a", "b", "c"] {
        scene.user(name);
    }
    assert_eq!(scene.started(), ["server a"]);
    scene.exit(0);
    assert_eq!(scene.started(), [""; 0]);
    scene.wait(BACKGROUND_WAIT);
    assert_eq!(scene.started(), ["server b"]);
    scene.exit(1);
    scene.wait(BACKGROUND_WAIT / 2);
    assert_eq!(scene.started(), ["server c"]);
    // Background jobs that finish in time are awaited.
    scene.end(2);
    scene.wait(BACKGROUND_WAIT);
    for job in [0, 1] {
        assert!(scene.handlers.jobs.contains_key(&job));
        scene.print(job, "x");
        scene.handlers.handle_closed(scene.now, job);
    }
    assert!(scene.handlers.jobs.is_empty());
}

#[test]
fn successful_handler_responds_with_output_tail() {
    let mut scene = Scene::new(&["query=answer"]);
    let long = ["x".repeat(5000), "y".repeat(5000)];
    for (job, (printed, result, answer)) in [
        (["0.", "7"], Ok(()), Some("0.7".to_owned())),
        (["", ""], Ok(()), None),
        (["0.7", ""], Err(ChildError::Status(1)), None),
        (
            [&*long[0], &*long[1]],
            Ok(()),
            Some(long.concat()[10_000 - OUTPUT_BYTES_MAX..].to_owned()),
        ),
    ]
    .into_iter()
    .enumerate()
    {
        scene.query();
        assert_eq!(scene.started(), ["answer"]);
        // The exit may be reported before the last output.
        scene.print(job as u64, printed[0]);
        scene.handlers.handle_exit(scene.now, job as u64, result);
        scene.print(job as u64, printed[1]);
        assert_eq!(scene.commands(), []);
        scene.handlers.handle_closed(scene.now, job as u64);
        assert_eq!(scene.answers(), Vec::from_iter(answer));
    }
    assert_eq!(scene.handlers.figures().failed, 1);
}

#[test]
fn first_handler_with_output_responds_before_deadline() {
    let mut scene = Scene::new(&["query=silent", "query=slow", "query=quick"]);
    scene.query();
    scene.exit(0);
    scene.wait(BACKGROUND_WAIT);
    scene.print(1, "started");
    scene.exit(1);
    scene.wait(BACKGROUND_WAIT);
    scene.print(2, "quick");
    scene.end(2);
    assert_eq!(scene.answers(), [""; 0]);
    scene.print(1, ", ready");
    scene.wait(Duration::from_millis(9_400) - 2 * BACKGROUND_WAIT);
    assert_eq!(scene.answers(), [""; 0]);
    scene.wait(Duration::from_millis(100));
    assert_eq!(scene.answers(), ["started, ready"]);
}

#[test]
fn a_slow_handler_is_terminated_and_then_killed() {
    let timeout = Some(Duration::from_secs(10));
    let mut scene = Scene::with(&["user=slow"], timeout);
    scene.user("a");
    scene.started();
    scene.wait(Duration::from_secs(9));
    assert_eq!(scene.commands(), []);
    scene.wait(Duration::from_secs(1));
    assert_eq!(scene.commands(), [HandlerCommand::Signal(0, SIGTERM)]);
    scene.wait(GRACE);
    assert_eq!(scene.commands(), [HandlerCommand::Signal(0, SIGKILL)]);
    scene
        .handlers
        .handle_exit(scene.now, 0, Err(ChildError::Signal(SIGKILL)));
    scene.handlers.handle_closed(scene.now, 0);
    scene.user("b");
    assert_eq!(scene.started(), ["slow b"]);
    scene.end(1);
    scene.wait(Duration::from_secs(60));
    assert_eq!(scene.commands(), []);
    let counters = scene.handlers.figures();
    assert_eq!(
        (counters.timeouts, counters.failed, counters.running),
        (1, 1, 0)
    );
}

#[test]
fn full_handler_queue_drops_and_counts_oldest_events() {
    let mut scene = Scene::new(&["user=hung"]);
    for number in 0..QUEUE_MAX + 3 {
        scene.user(&number.to_string());
    }
    let counters = scene.handlers.figures();
    assert_eq!((counters.queued, counters.dropped), (QUEUE_MAX as u64, 2));
    assert_eq!(scene.started(), ["hung 0"]);
    scene.end(0);
    assert_eq!(scene.started(), ["hung 3"]);
    let payload = vec![0; MemoryBudget::UNLIMITED.handler_queue_bytes() / 2];
    for ltime in 1..4 {
        scene.hear(Event::User(UserEvent {
            ltime,
            name: "large".into(),
            payload: payload.clone(),
            coalesce: false,
        }));
    }
    assert_eq!(scene.handlers.figures().queued, 1);
    scene.end(1);
    assert_eq!(scene.handlers.queued_bytes(), 0);
}

#[test]
fn reloaded_handlers_receive_queued_events() {
    let mut scene = Scene::new(&["user=old", "user=second"]);
    scene.user("a");
    scene.user("b");
    scene.handlers.set_scripts(&scripts(&["user=new"]));
    assert_eq!(scene.started(), ["old a"]);
    scene.end(0);
    // An event whose handlers have started keeps the old handlers.
    assert_eq!(scene.started(), ["second a"]);
    scene.end(1);
    assert_eq!(scene.started(), ["new b"]);
    scene.handlers.set_scripts(&[]);
    scene.user("c");
    scene.end(2);
    assert_eq!(scene.started(), [""; 0]);
}

#[test]
fn queued_event_size_includes_names_and_tags() {
    let member = |name: &str, tags: &[(&str, &str)]| {
        let member = Member::alive(name, [127, 0, 0, 1].into(), 7946);
        let member = member.with_tags(tags.iter().copied().collect());
        queue::event_bytes(&Event::Member(MemberEvent {
            kind: MemberEventKind::Join,
            members: vec![member],
        }))
    };
    let least = member("a", &[]);
    assert_eq!(member("a-long-name", &[]), least + 10);
    assert_eq!(member("a-long-name", &[("role", "web")]), least + 17);
}

#[test]
fn query_outcome_is_the_first_failure_once_all_handlers_have_finished() {
    let mut scene = Scene::new(&["query=first", "query=second", "query=third"]);
    scene.query();
    scene.print(0, "fetched");
    scene.end(0);
    for (job, code, output) in [(1, 2, "No space left"), (2, 3, "skipped")] {
        assert_eq!(scene.outcomes(), []);
        scene.print(job, output);
        let result = Err(ChildError::Status(code));
        scene.handlers.handle_exit(scene.now, job, result);
        scene.handlers.handle_closed(scene.now, job);
    }
    let failure = QueryOutcome::failed("exit status 2").with_exit_code(2);
    assert_eq!(scene.outcomes(), [failure.with_output(b"No space left")]);
}

#[test]
fn query_outcome_does_not_wait_for_a_daemon_that_the_handler_started() {
    let mut scene = Scene::new(&["query=start-server"]);
    scene.query();
    scene.exit(0);
    scene.wait(BACKGROUND_WAIT);
    assert_eq!(scene.outcomes(), [QueryOutcome::ok().with_exit_code(0)]);
    scene.handlers.handle_closed(scene.now, 0);
    assert_eq!(scene.outcomes(), []);
}

#[test]
fn query_outcome_mentions_the_handler_timeout() {
    let mut scene = Scene::with(&["query=hang"], Some(SLOW));
    scene.query();
    scene.wait(SLOW);
    let result = Err(ChildError::Signal(SIGTERM));
    scene.handlers.handle_exit(scene.now, 0, result);
    scene.handlers.handle_closed(scene.now, 0);
    let expected = QueryOutcome::failed("signal 15 after exceeding handler_timeout");
    assert_eq!(scene.outcomes(), [expected]);
}

#[test]
fn restored_events_run_only_the_handlers_that_have_not_started() {
    let mut before = Scene::new(&["user=twice", "user=twice", "user=last"]);
    before.user("a");
    before.user("b");
    before.handlers.start_draining();
    let unhandled = before.handlers.take_unhandled();
    assert_eq!(before.handlers.queued_bytes(), 0);
    assert!(!before.handlers.is_drained());
    before.end(0);
    assert_eq!(before.started(), ["twice a"]);
    assert!(before.handlers.is_drained());

    // The order of the configuration has changed meanwhile.
    let mut after = Scene::new(&["user=last", "user=twice", "user=twice"]);
    after.handlers.restore(after.now, unhandled);
    after.user("c");
    (0..5).for_each(|job| after.end(job));
    let expected = [
        "last a", "twice a", "last b", "twice b", "twice b", "last c",
    ];
    assert_eq!(after.started(), expected);
}
