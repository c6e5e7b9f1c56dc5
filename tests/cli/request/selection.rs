//! Tests of the arguments, and of which members a request selects.

use super::*;

#[test]
fn agent_that_has_not_joined_refuses_rollout() {
    let agent = Agent::start(
        AgentKind::Serfling,
        &["-retry-join=127.0.0.1:1", &deploy_handler_flag("true")],
    );
    for flag in ["-timeout=1m", "-batch=1", "-dry-run"] {
        let output = run(
            AgentKind::Serfling,
            agent.rpc_port,
            &["request", flag, "deploy"],
        );
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(
            stderr.contains("has not joined its cluster"),
            "{flag}: {stderr}"
        );
        assert_eq!(stdout_and_code(&output), (String::new(), Some(1)));
    }
    wait_for("the seed's error is a problem", || {
        let (stdout, exit_code) =
            stdout_and_code(&run(AgentKind::Serfling, agent.rpc_port, &["why"]));
        stdout.contains("connection refused") && exit_code == Some(2)
    });
}

#[test]
fn remembered_member_gets_a_row() {
    let dir = tempfile::tempdir().unwrap();
    let snapshot_flag = format!("-snapshot={}", dir.path().join("snapshot").display());
    let handler_flag = deploy_handler_flag("true");
    let flags = [&*snapshot_flag, &handler_flag, "-tag=ring=main"];
    let mut sender = Agent::start(AgentKind::Serfling, &flags);
    let absent = Agent::join_with(AgentKind::Serfling, &sender, "n2", &flags[1..]);
    sender.signal(Signal::TERM);
    sender.wait_for_exit();
    drop(absent);
    // The sender becomes ready through a node that has never heard of n2.
    let sender = Agent::start(AgentKind::Serfling, &flags);
    let _newcomer = Agent::join(AgentKind::Serfling, &sender, "n3");
    for flag in ["-batch=1", "-timeout=1m"] {
        let (stdout, exit_code) = run_request(&sender, &[flag, "-tag=ring=main", "deploy"]);
        assert!(stdout.ends_with("1 ok, 1 down (n2)\n"), "{flag}: {stdout}");
        assert_eq!(exit_code, Some(2));
    }
}

#[test]
fn request_selects_the_members_that_members_lists() {
    let handler_flag = deploy_handler_flag("true");
    let initiator = Agent::start(AgentKind::Serfling, &[&handler_flag, "-tag=role=db"]);
    let _peer = Agent::join_with(
        AgentKind::Serfling,
        &initiator,
        "n2",
        &[&handler_flag, "-tag=role=redis"],
    );
    for flag in ["-batch=1", "-timeout=1m"] {
        let expected = "n1  ok\n\nTotal: 1 node, 1 ok\n".to_owned();
        assert_eq!(
            run_request(&initiator, &[flag, "-tag=role=db*", "deploy"]),
            (expected, Some(0))
        );
    }
}

#[test]
fn misplaced_empty_or_repeated_filter_is_rejected() {
    let agent = Agent::start(AgentKind::Serfling, &["-tag=role=web"]);
    let mut observer = observe(&agent, "user,query");
    let run_command = |command_line: &str| {
        run(
            AgentKind::Serfling,
            agent.rpc_port,
            &Vec::from_iter(command_line.split(' ')),
        )
    };
    for (command_line, expected_error) in [
        ("query deploy -tag=role=db", "follows an argument"),
        ("query deploy --node=n2", "follows an argument"),
        ("query deploy -tags=role=db", "follows an argument"),
        ("query deploy v2 -tag role=db", "follows an argument"),
        ("request deploy -btach=1", "follows an argument"),
        ("query deploy -btach=1", "follows an argument"),
        ("request -timeout=25h deploy", "at most 24h"),
        (
            "request -dry-run -node=n1 -node=typo deploy",
            "no member is named typo",
        ),
        ("request -tag=role=we deploy", "no member matches"),
        ("event deploy -dry-run", "follows an argument"),
        ("request -batch=0 deploy", "invalid value for flag -batch"),
        ("request -max-failures=1 deploy", "not provided: -batch"),
        ("event deploy -tag=role=db", "follows an argument"),
        ("request -tag=role= deploy", "is empty"),
        ("request -tag=role!= deploy", "is empty"),
        (
            "request -tag=role=db -tag=role!=web deploy",
            "no member matches",
        ),
        ("request -wait-request=deploy deploy", "another name"),
        ("request -wait-request= deploy", "the name of a request"),
        ("request -by=zone=east deploy", "the name of a tag"),
        ("request -cancel -by=zone deploy", "cannot be used with"),
        ("request -tag=role!=( deploy", "invalid value for flag -tag"),
        ("query -tag=role!=db deploy", "cannot negate"),
        ("request -wait-tag=version!=v1 deploy", "exact value"),
        ("request -status deploy v2", "cannot be used with"),
        ("request -stop -batch=1 deploy", "cannot be used with"),
        ("request -follow -cancel deploy", "cannot be used with"),
        ("request -cancel deploy v2", "cannot be used with"),
        ("request -node= deploy", "is empty"),
        ("query -tag=role=( deploy", "invalid filter"),
        (r"query -tag=role=^[\pL\d-]{1,63}$ deploy", "too large"),
        ("request -tag=role=db -tag=role=web deploy", "only the last"),
    ] {
        let output = run_command(command_line);
        assert_eq!(output.status.code(), Some(1), "{command_line}");
        assert!(
            String::from_utf8_lossy(&output.stderr).contains(expected_error),
            "{output:?}"
        );
    }
    // After `--`, the flag is deliberately sent as the payload. These must be the first records on
    // the stream, which shows that the rejected commands sent nothing.
    for command_line in [
        "query -timeout=100ms -- literal -tag=role=db",
        "query -timeout=100ms literal -- -tag=role=db",
    ] {
        let output = run_command(command_line);
        assert!(
            output.status.success() && output.stderr.is_empty(),
            "{output:?}"
        );
        let query = next_observed(&mut observer);
        assert_eq!(str_field(&query, "Event"), "query");
        assert_eq!(str_field(&query, "Name"), "literal");
        assert_eq!(query["Payload"].as_slice().unwrap(), b"-tag=role=db");
    }
}

#[test]
fn retagged_node_gets_a_row_and_the_rollout_continues() {
    for batch_flag in ["-batch=1", "-batch=2"] {
        let gate = Gate::new();
        let flags = [&*deploy_handler_flag(&gate.script()), "-tag=role=web"];
        let initiator = Agent::start(AgentKind::Serfling, &flags);
        let peers = ["n2", "n3", "n4"]
            .map(|name| Agent::join_with(AgentKind::Serfling, &initiator, name, &flags));
        let rollout = spawn_request(
            &initiator,
            &[batch_flag, "-tag=role=web", "-format=json", "deploy"],
        );
        gate.wait_until_reached();
        run(
            AgentKind::Serfling,
            peers[1].rpc_port,
            &["tags", "-set=role=spare"],
        );
        run(
            AgentKind::Serfling,
            initiator.rpc_port,
            &["members", "-tag=role=spare", "-wait=1", "-timeout=1m"],
        );
        gate.open();
        let output = rollout.wait_with_output().unwrap();
        let json: Value = serde_json::from_slice(&output.stdout).unwrap();
        let ran = [0, 1, 2, 3].map(|index| &json["Outcomes"][index]["Ran"]);
        assert_eq!(ran, ["yes", "yes", "no", "yes"], "{json}");
        assert_eq!(
            (&json["Retry"], output.status.code()),
            (&Value::Null, Some(2))
        );
    }
}

#[test]
fn dash_reads_the_payload_from_standard_input() {
    let agent = Agent::start(
        AgentKind::Serfling,
        &[&deploy_handler_flag("echo got $(cat)")],
    );
    for (input, expected_text, expected_code) in [
        ("a\nb", "got a b", 0),
        ("", "standard input is empty", 1),
        (&"x".repeat(2000), "the request exceeds the limit", 1),
    ] {
        let mut request = spawn_request(&agent, &["deploy", "-"]);
        request
            .stdin
            .take()
            .unwrap()
            .write_all(input.as_bytes())
            .unwrap();
        let output = request.wait_with_output().unwrap();
        assert!(format!("{output:?}").contains(expected_text), "{output:?}");
        assert_eq!(output.status.code(), Some(expected_code));
    }
}

#[test]
fn fleet_that_only_a_negated_filter_excludes_is_done() {
    let (agent, _peer) = &start_pair(&["-tag=version=v2"]);
    for flag in ["-batch=1", "-timeout=1m", "-dry-run"] {
        let arguments = [flag, "-node=n2", "-tag=version!=v2", "deploy"];
        let (stdout, stderr, exit_code) = run_with_stderr(agent, &arguments);
        assert!(stdout.starts_with("Total: 0 nodes"), "{stdout}");
        assert!(stderr.contains("left out 1 node, unchecked"), "{stderr}");
        assert_eq!(exit_code, Some(0));
    }
}
