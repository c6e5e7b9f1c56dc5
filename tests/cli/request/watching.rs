//! Tests of `-status` and `-follow`.

use super::*;

fn status_json(agent: &Agent, arguments: &[&str]) -> Value {
    let arguments = [&["-status", "-format=json"], arguments].concat();
    serde_json::from_str(&run_with_stderr(agent, &arguments).0).unwrap()
}

/// The lines that `-follow` has printed for a member's handler.
fn followed_lines<'a>(stderr: &'a str, node: &str) -> Vec<&'a str> {
    let prefix = format!("{node} | ");
    Vec::from_iter(stderr.lines().filter_map(|line| line.strip_prefix(&prefix)))
}

#[test]
fn status_outlasts_the_command_that_has_sent_the_request() {
    let gate = Gate::new();
    let script = format!(
        "echo from $SERF_SENDER; {}; echo full >&2; exit 3",
        gate.script()
    );
    let (initiator, peer) = &start_pair(&[&deploy_handler_flag(&script)]);
    let (stdout, _, exit_code) = run_with_stderr(initiator, &["-status", "deploy"]);
    assert_eq!(
        stdout.matches("none since the agent started at 2").count(),
        2
    );
    assert_eq!(exit_code, Some(0));

    let mut rollout = spawn_request(initiator, &["-batch=1", "-node=n2", "deploy", "v2"]);
    gate.wait_until_reached();
    let arguments = ["-status", "-node=n2", "deploy"];
    wait_for("the output has arrived", || {
        let (stdout, ..) = run_with_stderr(peer, &arguments);
        stdout.starts_with("n2  running")
            && stdout.contains("from n1, payload 'v2': from n1\n")
            && stdout.contains("The rollout of 'deploy' through the agent n1 (ID ")
    });

    rollout.kill().unwrap();
    rollout.wait().unwrap();
    gate.open();
    wait_for("the handler has failed", || {
        status_json(initiator, &["deploy"])["Members"][1]["Status"] == "failed"
    });
    let json = status_json(initiator, &["-node=n2", "deploy"]);
    assert_eq!(json["Rollouts"], json!([]));
    for (key, value) in [
        ("Sender", "n1"),
        ("Payload", "v2"),
        ("Reason", "exit status 3"),
        ("LastLine", "full"),
    ] {
        assert_eq!(json["Members"][0][key], value, "{json}");
    }
}

#[test]
fn status_of_a_responder_has_no_record() {
    steering::with_each_responder(|agent, node_flag, mut requests, _| {
        let caller = spawn_request(agent, &[node_flag, "deploy", "secret"]);
        let request = next_request(&mut requests);
        let row = &status_json(agent, &[node_flag, "deploy"])["Members"][0];
        assert_eq!(
            (&row["Status"], &row["Payload"]),
            (&json!("responder"), &Value::Null)
        );
        assert!(row["Reason"].as_str().unwrap().ends_with("unanswered: 1"));
        drop(request);
        collect(caller);
    });
}

#[test]
fn follow_prints_lines_while_the_handler_runs_and_attaches_with_status() {
    let gate = Gate::new();
    let script = format!(
        "echo $(cat); {}; echo 'n2  ok' >&2; printf end",
        gate.script()
    );
    let (initiator, peer) = &start_pair(&[&deploy_handler_flag(&script), "-handler-stdout-only"]);
    let read_first_line = |command: &mut Child| {
        let mut lines = BufReader::new(command.stderr.as_mut().unwrap()).lines();
        let line = lines.find(|line| line.as_ref().unwrap().contains('|'));
        assert_eq!(line.unwrap().unwrap(), "n2 | v2");
    };
    let arguments = ["-follow", "-format=json", "-node=n2", "deploy", "v2"];
    let mut request = spawn_request(initiator, &arguments);
    read_first_line(&mut request);
    let mut watcher = spawn_request(peer, &["-status", "-follow", "deploy"]);
    read_first_line(&mut watcher);

    gate.open();
    let (stdout, stderr, exit_code) = collect(request);
    let json: Value = serde_json::from_str(&stdout).unwrap();
    assert_eq!(
        (&json["Outcomes"][0]["Output"], exit_code),
        (&json!("v2\nend"), Some(0))
    );
    // The two streams are separate pipes, so their order is open.
    assert!(
        stderr.contains("n2  ok\n") && stderr.contains("end"),
        "{stderr}"
    );
    let (stdout, stderr, _) = collect(watcher);
    assert!(
        stdout.contains("\nn2  ok") && stderr.contains("end"),
        "{stdout}{stderr}"
    );
}

#[test]
fn status_after_following_includes_what_an_idle_member_has_run_meanwhile() {
    let gate = Gate::new();
    let initiator = Agent::start(AgentKind::Serfling, &[&deploy_handler_flag("false")]);
    let flag = deploy_handler_flag(&format!("echo started; {}", gate.script()));
    let _peer = Agent::join_with(AgentKind::Serfling, &initiator, "n2", &[&flag]);
    let request = spawn_request(&initiator, &["-node=n2", "deploy"]);
    gate.wait_until_reached();
    let mut watcher = spawn_request(&initiator, &["-status", "-follow", "deploy"]);
    let mut lines = BufReader::new(watcher.stderr.as_mut().unwrap()).lines();
    assert!(lines.any(|line| line.unwrap() == "n2 | started"));

    assert_eq!(run_request(&initiator, &["-node=n1", "deploy"]).1, Some(2));
    gate.open();
    let (stdout, ..) = collect(watcher);
    assert!(stdout.starts_with("n1  failed"), "{stdout}");
    collect(request);
}

#[test]
fn carriage_returns_are_applied_only_in_followed_lines() {
    let (initiator, _peer) = &start_pair(&[&deploy_handler_flag(r"printf '1/2\r2/2\n'")]);
    let arguments = ["-follow", "-format=json", "-node=n2", "deploy"];
    let (stdout, stderr, _) = run_with_stderr(initiator, &arguments);
    assert_eq!(followed_lines(&stderr, "n2"), ["2/2"]);
    let json: Value = serde_json::from_str(&stdout).unwrap();
    assert_eq!(json["Outcomes"][0]["Output"], "1/2\r2/2\n");
}

#[test]
fn follow_delivers_more_than_a_response_and_marks_what_it_misses() {
    let (initiator, _peer) = &start_pair(&[&deploy_handler_flag("seq $(cat)")]);
    let follow = |count: &str| {
        let arguments = [
            "-follow",
            "-batch=1",
            "-batch-wait=0s",
            "-node=n2",
            "deploy",
            count,
        ];
        let (stdout, stderr, exit_code) = run_with_stderr(initiator, &arguments);
        assert!(stdout.starts_with("n2  ok"), "{stdout}");
        assert!(
            !stderr.contains("Warning") && exit_code == Some(0),
            "{stderr}"
        );
        stderr
    };
    let expected = Vec::from_iter((1..=10_000).map(|number| number.to_string()));
    assert_eq!(followed_lines(&follow("10000"), "n2"), expected);

    let stderr = follow("1000000");
    assert_eq!(followed_lines(&stderr, "n2").last(), Some(&"1000000"));
    assert!(stderr.contains("n2 ! missed "));
}

#[test]
fn follower_whose_output_is_not_read_holds_up_no_handler_and_can_be_stopped() {
    stop_unread_follower("seq 20000");
}

#[test]
fn follower_can_be_stopped_within_a_long_line_that_is_not_read() {
    // Each zero byte takes four when it is escaped.
    stop_unread_follower("echo first; head -c 30000 /dev/zero; echo");
}

fn stop_unread_follower(print_command: &str) {
    let first = Gate::new();
    let second = Gate::new();
    let script = format!(
        "{print_command}; {}; seq 200000; {}",
        first.script(),
        second.script()
    );
    let (initiator, peer) = &start_pair(&[&deploy_handler_flag(&script)]);
    let mut rollout = spawn_request(initiator, &["-follow", "-batch=1", "-node=n2", "deploy"]);
    // The lines exceed the capacity of the pipe.
    let mut stderr = BufReader::new(rollout.stderr.as_mut().unwrap()).lines();
    assert!(stderr.any(|line| line.unwrap().starts_with("n2 | ")));
    first.open();
    second.wait_until_reached();
    let (stdout, _, exit_code) = run_with_stderr(peer, &["-stop", "deploy"]);
    assert!(stdout.starts_with("Stopped the rollout"), "{stdout}");
    assert_eq!((exit_code, collect(rollout).2), (Some(0), Some(1)));
}

#[test]
#[ignore = "needs serf"]
fn serf_agent_runs_no_handler_for_an_inspection_and_its_row_says_so() {
    let initiator = Agent::start(AgentKind::Serfling, &[]);
    let log = initiator.dir().join("names");
    let flag = format!(
        "-event-handler=query=echo $SERF_QUERY_NAME >>{}; sleep 1; echo done",
        log.display()
    );
    let _peer = Agent::join_with(AgentKind::GoSerf, &initiator, "n2", &[&flag]);
    let (stdout, _, exit_code) = run_with_stderr(&initiator, &["-status", "deploy"]);
    assert!(stdout.contains("runs Serf, which cannot"), "{stdout}");
    assert_eq!(exit_code, Some(2));
    assert_eq!(run_request(&initiator, &["-stop", "deploy"]).1, Some(0));

    let arguments = [
        "-follow",
        "-batch=1",
        "-batch-wait=0s",
        "-node=n2",
        "deploy",
    ];
    wait_for("a poll has been answered before the outcome", || {
        let (stdout, exit_code) = run_request(&initiator, &arguments);
        assert_eq!(exit_code, Some(0));
        stdout.contains("not followed, because the member runs Serf: done")
    });
    let names = std::fs::read_to_string(log).unwrap();
    assert!(names.lines().all(|name| name == "deploy"), "{names}");
}

#[test]
fn why_lists_the_hung_handler_of_another_member() {
    let gate = Gate::new();
    let failing_flag = "-event-handler=request:other=false";
    let (initiator, _peer) = &start_pair(&[&deploy_handler_flag(&gate.script()), failing_flag]);
    run_request(initiator, &["-node=n2", "other"]);
    wait_for("why lists both problems", || {
        run_request(initiator, &["-timeout=500ms", "-node=n2", "deploy"]);
        let why = run(AgentKind::Serfling, initiator.rpc_port, &["why", "n2"]);
        let (stdout, exit_code) = stdout_and_code(&why);
        assert_eq!(exit_code, Some(0));
        stdout.contains("blocking further requests: deploy")
            && stdout.contains("failed in their latest run")
    });
}

#[test]
fn read_only_token_sees_no_payload_or_output() {
    let config = r#"{"rpc_auth": "full-token", "rpc_read_auth": "read-token"}"#;
    let flags = [&*deploy_handler_flag("cat")];
    let agent = Agent::start_with_config(AgentKind::Serfling, &flags, Some(config));
    assert_eq!(
        run_request(&agent, &["-rpc-auth=full-token", "deploy", "secret"]).1,
        Some(0)
    );
    for flag in ["-status", "-stop"] {
        let (stdout, stderr, exit_code) =
            run_with_stderr(&agent, &["-rpc-auth=read-token", flag, "deploy"]);
        assert!(stderr.contains("read-only"), "{stderr}");
        assert_eq!((&*stdout, exit_code), ("", Some(1)));
    }
}
