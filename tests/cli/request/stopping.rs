//! Tests of `-stop`, and of what a rollout does about the handlers that an earlier one has left.

use super::*;

/// The members `n2` and `n3` log their payloads, and hang for the payload `hang`.
struct Fleet {
    initiator: Agent,
    peers: [Agent; 2],
    gate: Gate,
}

impl Fleet {
    fn start() -> Self {
        let gate = Gate::new();
        let initiator = Agent::start(AgentKind::Serfling, &[]);
        let handler_flag = deploy_handler_flag(&format!(
            "read -r p; echo $SERF_SELF_NAME $p >>{}/runs; [ $p != hang ] || {{ {}; }}",
            initiator.dir().display(),
            gate.script()
        ));
        let flags = [&*handler_flag, "-tag=role=web"];
        let join = |name| Agent::join_with(AgentKind::Serfling, &initiator, name, &flags);
        let peers = ["n2", "n3"].map(join);
        let client = peers[1].connect();
        wait_for("n3 knows all", || {
            client.members().wait().unwrap().len() == 3
        });
        Self {
            initiator,
            peers,
            gate,
        }
    }

    fn roll_out(&self, arguments: &[&str]) -> Child {
        let arguments = [&["-batch=1", "-batch-wait=0s"], arguments].concat();
        spawn_request(&self.initiator, &arguments)
    }

    fn runs(&self) -> String {
        std::fs::read_to_string(self.initiator.dir().join("runs")).unwrap_or_default()
    }

    /// Leaves a handler running on `n2`, as a canceled CI job does.
    fn abandon_rollout(&self) {
        let mut rollout = self.roll_out(&["-tag=role=web", "deploy", "hang"]);
        self.gate.wait_until_reached();
        kill_process(Pid::from_child(&rollout), Signal::TERM).unwrap();
        rollout.wait().unwrap();
    }
}

#[test]
fn stop_from_another_member_ends_the_rollout_and_combines_with_cancel() {
    let fleet = Fleet::start();
    let operator = &fleet.peers[1];
    let nothing = "No rollout of 'deploy' is running\n".to_owned();
    assert_eq!(
        run_request(operator, &["-stop", "deploy"]),
        (nothing, Some(0))
    );

    let rollout = fleet.roll_out(&["-max-failures=9", "-tag=role=web", "deploy", "hang"]);
    fleet.gate.wait_until_reached();
    let (stdout, exit_code) = run_request(operator, &["-stop", "-cancel", "-node=n2", "deploy"]);
    assert!(stdout.starts_with("Stopped the rollout of 'deploy' through the agent n1"));
    assert!(stdout.contains("ended the handler"), "{stdout}");
    assert_eq!(exit_code, Some(0));

    let (stdout, stderr, exit_code) = collect(rollout);
    assert!(
        stdout.contains("1 unfinished (n2), 1 skipped (n3)"),
        "{stdout}"
    );
    assert!(
        stderr.contains("stopped by `request -stop` through the agent n3"),
        "{stderr}"
    );
    assert_eq!((exit_code, &*fleet.runs()), (Some(1), "n2 hang\n"));
}

#[test]
fn stop_does_not_depend_on_the_filters_of_the_cancel() {
    let fleet = Fleet::start();
    let rollout = fleet.roll_out(&["-tag=role=web", "deploy", "hang"]);
    fleet.gate.wait_until_reached();
    let arguments = ["-stop", "-cancel", "-tag=version=v2", "deploy"];
    let (stdout, stderr, _) = run_with_stderr(&fleet.initiator, &arguments);
    assert!(stdout.starts_with("Stopped the rollout"), "{stdout}");
    assert!(stderr.contains("no member matches"), "{stderr}");
    assert_eq!(collect(rollout).2, Some(1));
}

#[test]
fn stop_that_finds_no_rollout_names_the_members_that_it_could_not_ask() {
    // No member fails during the test.
    let config = Some(r#"{"profile": "metered"}"#);
    let operator = Agent::start_with_config(AgentKind::Serfling, &[], config);
    let peer = Agent::join_with(AgentKind::Serfling, &operator, "n2", &["-profile=metered"]);
    assert_eq!(run_request(&operator, &["-stop", "deploy"]).1, Some(0));
    peer.signal(Signal::STOP);
    let (stdout, stderr, exit_code) = run_with_stderr(&operator, &["-stop", "deploy"]);
    peer.signal(Signal::CONT);
    assert!(stdout.contains("members that have responded"), "{stdout}");
    assert!(stderr.contains("does not respond: n2"), "{stderr}");
    assert_eq!(exit_code, Some(2));

    peer.connect().leave().wait().unwrap();
    wait_for("the departed member is named", || {
        let (_, stderr, exit_code) = run_with_stderr(&operator, &["-stop", "deploy"]);
        stderr.contains("continues if that returns: n2") && exit_code == Some(0)
    });
}

#[test]
fn delayed_stop_spares_a_later_rollout() {
    let fleet = Fleet::start();
    let mut first = fleet.roll_out(&["-node=n2", "deploy", "hang"]);
    fleet.gate.wait_until_reached();
    let (stdout, _) = run_request(&fleet.initiator, &["-stop", "-format=json", "deploy"]);
    let json: Value = serde_json::from_str(&stdout).unwrap();
    let order = format!("stop {}", json["Rollouts"][0]["ID"].as_str().unwrap());
    first.wait().unwrap();

    let rollback = fleet.roll_out(&["-node=n2", "deploy", "v1"]);
    wait_for("the rollback has answered the old order", || {
        let response = steering::send_reserved(
            &fleet.initiator,
            "n1",
            "_serf_rollout:deploy",
            order.as_bytes(),
        );
        response.starts_with(b"running ")
    });
    fleet.gate.open();
    assert_eq!(collect(rollback).2, Some(0));
}

#[test]
fn cancel_names_the_rollout_that_continues() {
    let fleet = Fleet::start();
    let rollout = fleet.roll_out(&["-batch-wait=1h", "-tag=role=web", "deploy", "v2"]);
    wait_for("the first batch has run", || !fleet.runs().is_empty());
    let (_, stderr, _) = run_with_stderr(&fleet.peers[1], &["-cancel", "-node=n3", "deploy"]);
    assert!(
        stderr.contains("rollout of 'deploy' through the agent n1"),
        "{stderr}"
    );

    let command = Vec::from_iter(stderr.lines().last().unwrap().split_whitespace());
    assert_eq!(command[..3], ["serfling", "request", "-stop"]);
    assert_eq!(run_request(&fleet.peers[1], &command[2..]).1, Some(0));
    assert_eq!((collect(rollout).2, &*fleet.runs()), (Some(1), "n2 v2\n"));
}

#[test]
fn rollout_waits_for_a_handler_on_a_member_that_it_does_not_target() {
    let fleet = Fleet::start();
    fleet.abandon_rollout();
    let mut rollback = fleet.roll_out(&["-node=n3", "deploy", "v1"]);
    let mut lines = BufReader::new(rollback.stderr.as_mut().unwrap()).lines();
    assert!(
        lines
            .next()
            .unwrap()
            .unwrap()
            .contains("still running on n2")
    );
    let command = lines.next().unwrap().unwrap();
    assert!(command.contains("request -cancel") && command.ends_with(" -node=n2 deploy"));
    assert_eq!(fleet.runs(), "n2 hang\n");
    fleet.gate.open();
    assert_eq!(collect(rollback).2, Some(0));
}

#[test]
#[ignore = "slow"]
fn rollout_sends_nothing_if_a_handler_outlasts_its_timeout_unless_forced() {
    let fleet = Fleet::start();
    fleet.abandon_rollout();
    let (stdout, stderr, exit_code) =
        collect(fleet.roll_out(&["-timeout=6s", "-node=n3", "deploy", "v1"]));
    assert!(stderr.contains("The request was not sent"), "{stderr}");
    assert_eq!((&*stdout, exit_code), ("", Some(1)));
    assert_eq!(
        collect(fleet.roll_out(&["-force", "-node=n3", "deploy", "forced"])).2,
        Some(0)
    );
    assert_eq!(fleet.runs(), "n2 hang\nn3 forced\n");
}

#[test]
fn rollout_names_a_handler_that_has_outlived_its_request_without_waiting() {
    let fleet = Fleet::start();
    wait_for("a handler is overdue", || {
        run_request(
            &fleet.initiator,
            &["-timeout=500ms", "-node=n2", "deploy", "hang"],
        );
        !fleet.runs().is_empty()
    });
    let (_, stderr, exit_code) = collect(fleet.roll_out(&["-node=n3", "deploy", "v1"]));
    assert!(
        stderr.contains("been canceled, but are still running on n2"),
        "{stderr}"
    );
    assert_eq!(exit_code, Some(0));
}

#[test]
fn rollout_selects_its_targets_after_the_wait() {
    let fleet = Fleet::start();
    let set_version = |version: &str| {
        fleet.peers[0]
            .connect()
            .set_tag("version", version)
            .wait()
            .unwrap();
        let filter = format!("-tag=version={version}");
        run(
            AgentKind::Serfling,
            fleet.initiator.rpc_port,
            &["members", &filter, "-wait=1"],
        );
    };
    set_version("v1");
    fleet.abandon_rollout();
    let mut rollback = fleet.roll_out(&["-node=n2", "-tag=version!=v1", "deploy", "v1"]);
    let mut lines = BufReader::new(rollback.stderr.as_mut().unwrap()).lines();
    assert!(
        lines
            .next()
            .unwrap()
            .unwrap()
            .contains("still running on n2")
    );
    set_version("v2");
    fleet.gate.open();
    let (stdout, _, exit_code) = collect(rollback);
    assert!(
        stdout.starts_with("n2  ok") && exit_code == Some(0),
        "{stdout}"
    );
}

#[test]
fn rollout_waits_for_an_operators_request_to_a_responder_but_not_for_a_call() {
    let agent = Agent::start(AgentKind::Serfling, &[]);
    let client = agent.connect();
    let mut requests = client.serve("deploy").wait().unwrap();
    let call = client.request("n1", "deploy", "call").timeout(TEST_TIMEOUT);
    let caller = std::thread::spawn(|| call.wait().unwrap());
    let held_call = next_request(&mut requests);
    let earlier = spawn_request(&agent, &["deploy", "v2"]);
    let held_update = next_request(&mut requests);

    let mut rollout = spawn_request(
        &agent,
        &["-batch=1", "-batch-wait=0s", "-node=n1", "deploy", "v1"],
    );
    let mut lines = BufReader::new(rollout.stderr.as_mut().unwrap()).lines();
    assert!(
        lines
            .next()
            .unwrap()
            .unwrap()
            .contains("still running on n1")
    );
    held_update.respond("").unwrap();
    next_request(&mut requests).respond("").unwrap();
    assert_eq!((collect(rollout).2, collect(earlier).2), (Some(0), Some(0)));
    held_call.respond("").unwrap();
    caller.join().unwrap();
}

#[test]
fn rollout_waits_for_a_responders_job_whose_sender_has_given_up_and_names_a_canceled_one() {
    let (initiator, peer) = &start_pair(&[]);
    let client = peer.connect();
    let mut requests = client.serve("deploy").wait().unwrap();
    let arguments = ["-batch=1", "-batch-wait=0s", "-node=n2", "deploy"];
    let earlier = spawn_request(initiator, &arguments);
    let _job = next_request(&mut requests);
    assert_eq!(run_request(initiator, &["-stop", "deploy"]).1, Some(0));
    assert_eq!(collect(earlier).2, Some(1));

    let mut rollback = spawn_request(initiator, &["-batch=1", "-node=n1", "deploy"]);
    let mut lines = BufReader::new(rollback.stderr.as_mut().unwrap()).lines();
    let line = lines.next().unwrap().unwrap();
    assert!(line.starts_with("Waiting for the handlers"), "{line}");
    run_with_stderr(initiator, &["-cancel", "-node=n2", "deploy"]);
    assert!(lines.any(|line| {
        line.unwrap()
            .contains("canceled, but are still running on n2")
    }));
    rollback.wait().unwrap();
}

#[test]
fn handler_can_roll_out_its_own_name() {
    let target = Agent::start(AgentKind::Serfling, &[&deploy_handler_flag("true")]);
    let handler_flag = deploy_handler_flag(&format!(
        "'{}' request -rpc-addr=127.0.0.1:{} -batch=1 -batch-wait=0s -node=n1 deploy",
        AgentKind::Serfling.binary(),
        target.rpc_port
    ));
    let _bastion = Agent::join_with(AgentKind::Serfling, &target, "n2", &[&handler_flag]);
    let (stdout, exit_code) = run_request(&target, &["-timeout=60s", "-node=n2", "deploy"]);
    assert_eq!(exit_code, Some(0), "{stdout}");
}

#[test]
#[ignore = "needs setsid"]
fn cancel_answers_at_once_if_a_daemon_holds_the_output_open() {
    let daemon = Gate::new();
    let script = format!("setsid sh -c '{}' & sleep 600", daemon.script());
    let agent = Agent::start(AgentKind::Serfling, &[&deploy_handler_flag(&script)]);
    let running = spawn_request(&agent, &["deploy"]);
    daemon.wait_until_reached();
    for _ in 0..2 {
        let (stdout, exit_code) = run_request(&agent, &["-timeout=60s", "-cancel", "deploy"]);
        assert!(stdout.contains("has left it is still running"), "{stdout}");
        assert_eq!(exit_code, Some(2));
    }
    daemon.open();
    collect(running);
}

#[test]
fn cancel_reaches_a_responders_job_from_before_the_restart_of_its_agent() {
    let agent = Agent::start(AgentKind::Serfling, &[]);
    let address = format!("127.0.0.1:{}", agent.rpc_port).parse().unwrap();
    let client = serfling::client::ClientOptions::new(address)
        .connect()
        .wait()
        .unwrap();
    let mut requests = client.serve("deploy").wait().unwrap();
    let caller = spawn_request(&agent, &["deploy"]);
    let job = next_request(&mut requests);
    let ports = (agent.rpc_port, agent.gossip_port);
    drop(agent);
    collect(caller);

    let agent = Agent::start_on_ports(AgentKind::Serfling, &[], ports);
    wait_for("the responder has returned", || {
        run_request(&agent, &["-status", "deploy"])
            .0
            .contains("n1  responder")
    });
    assert!(!job.is_canceled());
    let (stdout, _) = run_request(&agent, &["-cancel", "deploy"]);
    assert!(stdout.contains("told the responders"), "{stdout}");
    wait_for("the job is canceled", || job.is_canceled());
}

#[test]
fn rollout_whose_output_is_blocked_stops_and_sends_nothing_once_it_continues() {
    let fleet = Fleet::start();
    let (mut reader, mut writer) = std::os::unix::net::UnixStream::pair().unwrap();
    writer.set_nonblocking(true).unwrap();
    while writer.write(b"\n").is_ok() {}
    writer.set_nonblocking(false).unwrap();
    let mut rollout = new_command(AgentKind::Serfling.binary())
        .env(
            "SERF_RPC_ADDR",
            format!("127.0.0.1:{}", fleet.initiator.rpc_port),
        )
        .args(["request", "-batch=1", "-tag=role=web", "deploy", "v2"])
        .stdout(std::os::fd::OwnedFd::from(writer))
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    // The command blocks on the row that this result causes.
    wait_for("the first handler has ended", || {
        let arguments = ["-status", "-node=n2", "deploy"];
        run_request(&fleet.initiator, &arguments)
            .0
            .starts_with("n2  ok")
    });

    let (stdout, exit_code) = run_request(&fleet.peers[1], &["-stop", "deploy"]);
    assert!(stdout.starts_with("Stopped the rollout"), "{stdout}");
    assert_eq!(exit_code, Some(0));
    let rollback = fleet.roll_out(&["-tag=role=web", "deploy", "v1"]);
    assert_eq!(collect(rollback).2, Some(0));

    std::io::copy(&mut reader, &mut std::io::sink()).unwrap();
    assert_eq!(rollout.wait().unwrap().code(), Some(1));
    assert_eq!(fleet.runs(), "n2 v2\nn2 v1\nn3 v1\n");
}
