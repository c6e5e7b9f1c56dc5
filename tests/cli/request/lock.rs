//! Tests of the lock that keeps rollouts of one name from overlapping.

use super::*;

#[test]
fn rollout_warns_about_live_member_that_cannot_be_asked_for_the_lock() {
    // The suspended member stays alive, because its failure would take several probes.
    let config = r#"{"probe_interval": "10m"}"#;
    let agent = Agent::start_with_config(AgentKind::Serfling, &[], Some(config));
    let peer = Agent::join(AgentKind::Serfling, &agent, "n2");
    wait_for("the peer takes requests", || {
        let (stdout, _) = run_request(&agent, &["-timeout=60s", "deploy"]);
        stdout.contains("2 no-handler")
    });
    peer.signal(Signal::STOP);
    let arguments = ["request", "-batch=1", "-timeout=1s", "deploy"];
    let output = run(AgentKind::Serfling, agent.rpc_port, &arguments);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(
        stderr.contains("a member that does not respond: n2"),
        "{stderr}"
    );
    // The check has waited for a quarter of the timeout, and that is part of the total.
    let (stdout, _) = stdout_and_code(&output);
    assert!(
        !stdout.contains(" in 0.0s") && !stdout.contains(" in 0.1s"),
        "{stdout}"
    );
}

#[test]
fn of_two_rollouts_that_start_together_the_one_on_the_lower_agent_goes_ahead() {
    let handler_flag = deploy_handler_flag("true");
    let lower = Agent::start(AgentKind::Serfling, &[&handler_flag]);
    let higher = Agent::join_with(AgentKind::Serfling, &lower, "n2", &[&handler_flag]);
    for (agent, rival_agent, expected_code) in [(&lower, &higher, 0), (&higher, &lower, 1)] {
        wait_for("both members take requests", || {
            let (stdout, _) = run_request(agent, &["-timeout=60s", "deploy"]);
            stdout.contains("2 ok")
        });
        let rival = rival_agent.connect();
        let mut stream = None;
        wait_for("the previous rollout has released the lock", || {
            stream = rival.serve("_serf_rollout:deploy").wait().ok();
            stream.is_some()
        });
        let mut stream = stream.unwrap();
        std::thread::scope(|scope| {
            let rollout = scope.spawn(|| run_request(agent, &["-batch=1", "deploy"]));
            let request = next_request(&mut stream);
            // The rival answers only once, so a rollout that asks again goes ahead.
            stream.stop();
            assert!(stream.next().wait().is_none());
            request.respond(b"starting").unwrap();
            assert_eq!(rollout.join().unwrap().1, Some(expected_code));
        });
    }
}

#[test]
#[ignore = "slow"]
fn unknown_response_counts_as_a_rival_that_does_not_respond() {
    let (agent, peer) = start_pair(&[]);
    let rival = peer.connect();
    let mut checks = rival.serve("_serf_rollout:deploy").wait().unwrap();
    std::thread::spawn(move || {
        while let Some(check) = checks.next().wait() {
            // The command may have stopped waiting.
            let _ = check.respond(b"running");
        }
    });

    wait_for("-status has found the rival", || {
        let (stdout, _) = run_request(&agent, &["-status", "deploy"]);
        stdout.contains("through the agent n2 (not responding) holds the lock")
    });
    let (stdout, stderr, exit_code) = run_with_stderr(&agent, &["-batch=1", "deploy"]);
    assert!(
        stderr.contains("already running through the agent n2"),
        "{stderr}"
    );
    assert_eq!((&*stdout, exit_code), ("", Some(1)));

    let (stdout, exit_code) = run_request(&agent, &["-stop", "deploy"]);
    assert!(stdout.starts_with("Could not stop the rollout"), "{stdout}");
    assert_eq!(exit_code, Some(2));
}

#[test]
fn forced_rollout_takes_over_the_lock_of_its_agent() {
    let agent = Agent::start(AgentKind::Serfling, &[]);
    let client = agent.connect();
    let mut stream = client.serve("deploy").wait().unwrap();
    std::thread::scope(|scope| {
        let first = scope.spawn(|| run_request(&agent, &["-batch=1", "-node=n1", "deploy"]));
        let first_request = next_request(&mut stream);
        let forced =
            scope.spawn(|| run_request(&agent, &["-batch=1", "-node=n1", "-force", "deploy"]));
        let forced_request = next_request(&mut stream);
        first_request.respond(b"").unwrap();
        assert_eq!(first.join().unwrap().1, Some(0));
        // An agent allows one subscriber to a lock.
        wait_for("the forced rollout holds the lock", || {
            let rival = agent.connect();
            let attempt = rival.serve("_serf_rollout:deploy").wait();
            attempt.is_err()
        });
        forced_request.respond(b"").unwrap();
        assert_eq!(forced.join().unwrap().1, Some(0));
    });
}

#[test]
fn hint_and_forced_rollout_say_that_the_other_rollout_continues() {
    let gate = Gate::new();
    let first = Agent::start(AgentKind::Serfling, &[&deploy_handler_flag(&gate.script())]);
    let _second = Agent::join_with(
        AgentKind::Serfling,
        &first,
        "n2",
        &[&deploy_handler_flag("true")],
    );
    let mut rollout = spawn_request(&first, &["-batch=1", "deploy"]);
    gate.wait_until_reached();
    for (force_flag, exit_code) in [("-force=false", 1), ("-force", 0)] {
        let rollback = spawn_request(&first, &[force_flag, "-batch=1", "-node=n2", "deploy"]);
        let output = rollback.wait_with_output().unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(
            stderr.contains("does not stop the other rollout"),
            "{stderr}"
        );
        assert_eq!(output.status.code(), Some(exit_code));
    }
    gate.open();
    assert!(rollout.wait().unwrap().success());
}

#[test]
fn second_rollout_is_refused_unless_forced() {
    let dir = tempfile::tempdir().unwrap();
    let log = dir.path().join("names");
    let first = Agent::start(AgentKind::Serfling, &[]);
    let catch_all_flag = format!(
        "-event-handler=query,query:deploy,query:other=echo $SERF_QUERY_NAME >>{}",
        log.display()
    );
    let second = Agent::join_with(AgentKind::Serfling, &first, "n2", &[&catch_all_flag]);
    let client = first.connect();
    let mut stream = client.serve("deploy").wait().unwrap();
    wait_for("n2 has joined", || {
        second.connect().members().wait().unwrap().len() == 2
    });
    let mut observer = observe(&second, "query");
    let hotfix = ["-batch=1", "-node=n2", "deploy"];
    std::thread::scope(|scope| {
        let rollout = scope.spawn(|| run_request(&first, &["-batch=1", "-node=n1", "deploy"]));
        let request = next_request(&mut stream);
        for (agent, arguments) in [
            (&first, &hotfix[..]),
            (&second, &hotfix),
            (&second, &["deploy"]),
        ] {
            let output = run(
                AgentKind::Serfling,
                agent.rpc_port,
                &[&["request"], arguments].concat(),
            );
            assert_eq!(stdout_and_code(&output), (String::new(), Some(1)));
            let stderr = String::from_utf8_lossy(&output.stderr);
            assert!(
                stderr.contains("already running through the agent n1"),
                "{stderr}"
            );
        }
        assert_eq!(
            run_request(&first, &["-batch=1", "-node=n2", "other"]).1,
            Some(0)
        );
        assert_eq!(
            run_request(&first, &[&["-force"][..], &hotfix].concat()).1,
            Some(0)
        );
        request.respond(b"").unwrap();
        assert_eq!(rollout.join().unwrap().1, Some(0));
    });
    assert_eq!(run_request(&second, &hotfix).1, Some(0));
    assert_eq!(
        std::fs::read_to_string(log).unwrap(),
        "other\ndeploy\ndeploy\n"
    );
    assert_eq!(str_field(&next_observed(&mut observer), "Name"), "other");
}

#[test]
fn suspended_rollout_keeps_its_lock_against_many_checks() {
    let gate = Gate::new();
    let agent = Agent::start(AgentKind::Serfling, &[&deploy_handler_flag(&gate.script())]);
    let mut rollout = spawn_request(&agent, &["-batch=1", "-node=n1", "deploy"]);
    gate.wait_until_reached();
    kill_process(Pid::from_child(&rollout), Signal::STOP).unwrap();
    let client = agent.connect();
    let mut check = QueryParams::new("_serf_rollout:deploy");
    check.request_outcomes = true;
    // When the first checks expire, the others have used up half of their time.
    let timeouts_millis = [[1000; 16], [1500; 16]].concat();
    let checks = Vec::from_iter(timeouts_millis.into_iter().map(|millis| {
        check.timeout = Some(Duration::from_millis(millis));
        client.query_replies(&check).wait().unwrap()
    }));
    let statuses = Vec::from_iter(checks.into_iter().map(|mut replies| {
        loop {
            if let QueryReply::Outcome { outcome, .. } =
                next_record(&mut replies, TEST_TIMEOUT).unwrap()
            {
                break outcome.status;
            }
        }
    }));
    rollout.kill().unwrap();
    rollout.wait().unwrap();
    assert!(!statuses.contains(&OutcomeStatus::Rejected), "{statuses:?}");
}
