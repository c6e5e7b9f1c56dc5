//! Tests of the rows, the summary and the JSON that report the outcomes.

use super::*;

/// These private use characters are also the internal escapes for the two bytes of "é".
#[test]
fn private_use_characters_in_output_are_unchanged() {
    const TEXT: &str = "\u{10fec3}\u{10fea9}";
    let handler_flag = deploy_handler_flag(&format!("printf {TEXT}"));
    let agent = Agent::start(AgentKind::Serfling, &[&handler_flag]);
    let (stdout, _) = run_request(&agent, &["-format=json", "-timeout=60s", "deploy"]);
    let result: Value = serde_json::from_str(&stdout).unwrap();
    assert_eq!(result["Responses"]["n1"], TEXT);
    assert_eq!(result["Outcomes"][0]["Output"], TEXT);
}

/// A member that acks probes and ignores everything else. Unlike a suspended agent, it is never
/// declared failed.
struct ProbeOnlyMember {
    /// The only lasting strong reference to the socket. Dropping it stops the thread that acks
    /// probes.
    _socket: Arc<UdpSocket>,
}

impl ProbeOnlyMember {
    /// Announces the member to `agent`, and waits until the agent lists it.
    fn join(agent: &Agent, name: &str) -> Self {
        let socket = Arc::new(UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap());
        socket
            .set_read_timeout(Some(Duration::from_secs(1)))
            .unwrap();
        let weak_socket = Arc::downgrade(&socket);
        std::thread::spawn(move || Self::ack_probes(&weak_socket));
        let alive_update = GossipMessage::Update(MembershipUpdate {
            incarnation: 1,
            node: name.into(),
            addr: Some(Ipv4Addr::LOCALHOST.into()),
            port: socket.local_addr().unwrap().port(),
            // Serf's magic byte for tags, followed by an empty map.
            meta: b"\xff\x80",
            versions: Some(ProtocolVersions::CURRENT),
            ..MembershipUpdate::default()
        });
        let client = agent.connect();
        wait_for("the member is listed", || {
            let gossip_addr = (Ipv4Addr::LOCALHOST, agent.gossip_port);
            socket
                .send_to(&alive_update.to_bytes(), gossip_addr)
                .unwrap();
            client
                .members()
                .wait()
                .unwrap()
                .iter()
                .any(|member| member.name() == name)
        });
        Self { _socket: socket }
    }

    /// Acks every ping until the member is dropped. The socket's read timeout lets the loop notice
    /// the drop.
    fn ack_probes(socket: &Weak<UdpSocket>) {
        let codec = EnvelopeCodec::new(EnvelopeConfig::default());
        let mut buffer = vec![0; 65536];
        let mut scratch = PacketScratch::default();
        while let Some(socket) = socket.upgrade() {
            let Ok((len, prober_addr)) = socket.recv_from(&mut buffer) else {
                continue;
            };
            for message in codec.open_packet(&buffer[..len], &mut scratch).unwrap() {
                if let Ok(GossipMessage::Ping(ping)) = GossipMessage::decode(message) {
                    let ack = GossipMessage::Ack(Ack::new(ping.seq, b""));
                    socket.send_to(&ack.to_bytes(), prober_addr).unwrap();
                }
            }
        }
    }
}

#[test]
#[ignore = "slow"]
fn each_outcome_is_reported_in_text_json_and_terminal() {
    let initiator = Agent::start(
        AgentKind::Serfling,
        &[&deploy_handler_flag("echo deployed $(cat)")],
    );
    let join_peer = |name, arguments: &[&str]| {
        Agent::join_with(AgentKind::Serfling, &initiator, name, arguments)
    };
    let down_peer = join_peer("n6", &[]);
    down_peer.signal(Signal::KILL);
    let client = initiator.connect();
    wait_for("n6 is declared failed", || {
        let members = client.members().wait().unwrap();
        members
            .iter()
            .any(|member| member.status() == MemberStatus::Failed)
    });
    let _failing_peer = join_peer(
        "n2",
        &[&deploy_handler_flag("echo No space left >&2; exit 2")],
    );
    let _handlerless_peer = join_peer("n3", &[]);
    // This handler outlasts every query, but exits with its agent so that the test leaves no
    // process behind.
    let _slow_peer = join_peer(
        "n4",
        &[&deploy_handler_flag(
            "while kill -0 $PPID; do sleep 1; done",
        )],
    );
    let _unreachable_peer = ProbeOnlyMember::join(&initiator, "n5");

    let arguments = ["-timeout=8s", "deploy", "v2"];
    let json_arguments = [&["-format=json"][..], &arguments].concat();
    let (stdout, exit_code) = run_request(&initiator, &arguments);
    let expected_lines = [
        "Total: 6 nodes, 1 ok, 1 failed (n2), 1 no-handler (n3), 1 timed-out (n4), 1 unreachable (n5), 1 down (n6)",
        "n1  ok           deployed v2",
        "n2  failed       exit status 2: No space left",
        "n3  no-handler   add an event handler for this name: request:deploy=COMMAND",
        "n4  timed-out    acknowledged, but no result before the timeout",
        "n5  unreachable  no reply before the timeout",
        "n6  down         the member failed",
    ];
    assert_eq!(
        (sorted_lines(&stdout), exit_code),
        (expected_lines.to_vec(), Some(2))
    );

    let (stdout, exit_code) = run_request(&initiator, &json_arguments);
    let json_row = |node, status, ran, code: Option<u8>, reason, output| json!({"Node": node, "Status": status, "Ran": ran, "ExitCode": code, "Reason": reason, "Output": output, "Truncated": false});
    let timed_out_reason = "acknowledged, but no result before the timeout";
    let expected_rows = json!([
        json_row("n1", "ok", "yes", Some(0), "", "deployed v2\n"),
        json_row(
            "n2",
            "failed",
            "yes",
            Some(2),
            "exit status 2",
            "No space left\n"
        ),
        json_row(
            "n3",
            "no-handler",
            "no",
            None,
            "add an event handler for this name: request:deploy=COMMAND",
            ""
        ),
        json_row("n4", "timed-out", "maybe", None, timed_out_reason, ""),
        json_row(
            "n5",
            "unreachable",
            "maybe",
            None,
            "no reply before the timeout",
            ""
        ),
        json_row("n6", "down", "no", None, "the member failed", ""),
    ]);
    let mut json: Value = serde_json::from_str(&stdout).unwrap();
    for row in json["Outcomes"].as_array_mut().unwrap() {
        let seconds = row.as_object_mut().unwrap().remove("Seconds").unwrap();
        // The command starts its clock later than the agent does.
        assert!(
            row["Status"] != "timed-out" || seconds.as_f64() >= Some(4.0),
            "{seconds}"
        );
    }
    assert_eq!((&json["Outcomes"], exit_code), (&expected_rows, Some(2)));
    assert_eq!(json["Responses"], json!({"n1": "deployed v2\n"}));
    let retry_command = json["Retry"].as_str().unwrap();
    assert!(
        retry_command.ends_with("8s -node=n2 -node=n3 -node=n6 deploy v2"),
        "{retry_command}"
    );

    // On a terminal, rows and progress appear while the query is still running.
    let long_query_command = ["request", "-timeout=1h", "deploy", "v2"];
    let mut terminal = Terminal::spawn(&long_query_command, initiator.rpc_port);
    terminal.wait_for_text(&[
        // The rows of n1, n2 and n6, whose outcomes are known before the timeout.
        "s  deployed v2",
        "s  exit status 2: No space left",
        "s  the member failed",
        "4 of 6 nodes finished, waiting for n4, n5",
    ]);
    terminal.signal(Signal::TERM);
    // On n4, the request has waited behind the first one, and its withdrawal may be confirmed.
    terminal.wait_for_text(&["n5  unfinished", "The handler may have run on these nodes"]);
    assert_eq!(
        terminal.wait_for_exit().signal(),
        Some(Signal::TERM.as_raw())
    );
}

#[test]
fn json_lists_unfinished_node_if_agent_is_lost() {
    // The handler's parent is the agent. The handler may start before the agent has listed the
    // targets to the command.
    let agent = Agent::start(
        AgentKind::Serfling,
        &[&deploy_handler_flag("kill -KILL $PPID")],
    );
    let arguments = [
        "-format=json",
        "-batch=1",
        "-node=n1",
        "-timeout=1m",
        "deploy",
    ];
    let (stdout, exit_code) = run_request(&agent, &arguments);
    let json: Value = serde_json::from_str(&stdout).unwrap();
    assert_eq!(
        (&json["Outcomes"][0]["Status"], exit_code),
        (&json!("unfinished"), Some(1))
    );
}

#[test]
fn success_exits_early_with_zero_regardless_of_output_size() {
    let initiator = Agent::start(AgentKind::Serfling, &[&deploy_handler_flag("true")]);
    let _verbose_peer = Agent::join_with(
        AgentKind::Serfling,
        &initiator,
        "n2",
        &[&deploy_handler_flag("seq 5000")],
    );
    let (stdout, exit_code) = run_request(&initiator, &["-timeout=1h", "deploy"]);
    assert_eq!(exit_code, Some(0), "{stdout}");
    for expected in [
        "n1  ok\n",
        "n2  ok           ...",
        " 5000\n",
        "\nTotal: 2 nodes, 2 ok\n",
    ] {
        assert!(stdout.contains(expected), "{expected}: {stdout}");
    }
    // A filter that matches no node is an error, not a vacuous success.
    assert_eq!(
        run_request(&initiator, &["-tag=role=wbe", "deploy"]),
        (String::new(), Some(1))
    );
}

#[test]
fn output_within_the_response_limit_is_whole() {
    let initiator = Agent::start(AgentKind::Serfling, &[]);
    let handler_flag = deploy_handler_flag("seq 5000 | tr -d '\\n'; exit $(cat)");
    let dir = tempfile::tempdir().unwrap();
    let config_path = dir.path().join("config.json");
    std::fs::write(&config_path, r#"{"query_response_size_limit": 32768}"#).unwrap();
    let flags = [
        &*handler_flag,
        &format!("-config-file={}", config_path.display()),
    ];
    let _peer = Agent::join_with(AgentKind::Serfling, &initiator, "n2", &flags);
    let response = String::from_iter((1..=5000).map(|number| number.to_string()));
    let expected = format!("n2  ok           {response}\n\nTotal: 1 node, 1 ok\n");
    assert_eq!(
        run_request(&initiator, &["-node=n2", "deploy", "0"]),
        (expected, Some(0))
    );
    let (stdout, _) = run_request(&initiator, &["-node=n2", "deploy", "3"]);
    assert!(
        stdout.contains(&format!("exit status 3: {response}\n")),
        "{stdout}"
    );
}

#[test]
#[ignore = "needs serf"]
fn serf_agents_run_handler_once_and_show_ok_or_unknown() {
    let dir = tempfile::tempdir().unwrap();
    let invocation_log = dir.path().join("runs");
    let logging_handler_flag = |script| {
        deploy_handler_flag(&format!(
            "echo $SERF_SELF_NAME >> {}; {script}",
            invocation_log.display()
        ))
    };
    // Long suspicion timeouts keep n2 a member while it is suspended, even on a busy machine.
    let config = r#"{"suspicion_mult": 1000}"#;
    let initiator = Agent::start_with_config(AgentKind::Serfling, &[], Some(config));
    let succeeding_peer = Agent::join_with(
        AgentKind::GoSerf,
        &initiator,
        "n2",
        &["-profile=wan", &logging_handler_flag("echo deployed")],
    );
    let failing_peer = Agent::join_with(
        AgentKind::GoSerf,
        &initiator,
        "n3",
        &["-profile=wan", &logging_handler_flag("exit 2")],
    );

    // A request needs a serfling agent as the initiator.
    let rejected_output = run(
        AgentKind::Serfling,
        succeeding_peer.rpc_port,
        &["request", "deploy"],
    );
    assert_eq!(rejected_output.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&rejected_output.stderr).contains("requires a serfling agent"));

    // While n2 is suspended, retransmissions of the query pile up in its socket. It must still run
    // the handler only once.
    succeeding_peer.signal(Signal::STOP);
    let (stdout, exit_code) = std::thread::scope(|scope| {
        let arguments = ["-timeout=10s", "-node=n2", "-node=n3", "deploy"];
        let initiator = &initiator;
        let query_thread = scope.spawn(move || run_request(initiator, &arguments));
        wait_for("n3 runs the handler", || invocation_log.exists());
        std::thread::sleep(Duration::from_millis(500));
        succeeding_peer.signal(Signal::CONT);
        query_thread.join().unwrap()
    });
    let expected = [
        "Total: 2 nodes, 1 ok, 1 unknown (n3)",
        "n2  ok           deployed",
        "n3  unknown      acknowledged by a Serf agent, which reports only successes with output",
    ];
    assert_eq!(
        (sorted_lines(&stdout), exit_code),
        (expected.to_vec(), Some(2))
    );
    assert_eq!(std::fs::read_to_string(invocation_log).unwrap(), "n3\nn2\n");
    for log in [succeeding_peer.log(), failing_peer.log()] {
        assert!(!log.contains("Error decoding"), "{log}");
    }
}

#[test]
#[ignore = "slow"]
fn awaited_nodes_are_printed_without_a_terminal() {
    let gate = Gate::new();
    let agent = Agent::start(AgentKind::Serfling, &[&deploy_handler_flag(&gate.script())]);
    let mut request = spawn_request(&agent, &["-timeout=30s", "deploy"]);
    let mut lines = BufReader::new(request.stderr.take().unwrap()).lines();
    let line = lines.next().unwrap().unwrap();
    assert!(
        line.starts_with("0 of 1 nodes finished, waiting for n1 ("),
        "{line}"
    );
    gate.open();
    assert!(request.wait().unwrap().success());
}

#[test]
fn mistyped_name_gets_no_retry_command() {
    let agent = Agent::start(AgentKind::Serfling, &[&deploy_handler_flag("true")]);
    for arguments in [
        ["request", "-node=typo", "deploy"],
        ["request", "-node=n1", "depoly"],
    ] {
        let (stdout, exit_code) =
            stdout_and_code(&run(AgentKind::Serfling, agent.rpc_port, &arguments));
        assert!(!stdout.contains(RETRY_HEADING), "{stdout}");
        assert_eq!(exit_code, Some(2));
    }
}

#[test]
fn sender_and_target_log_the_request() {
    let sender = Agent::start(AgentKind::Serfling, &["-log-level=info"]);
    let flags = ["-log-level=info", &deploy_handler_flag("exit $(cat)")];
    let target = Agent::join_with(AgentKind::Serfling, &sender, "n2", &flags);
    for exit_code in ["0", "3"] {
        run_request(&sender, &["-batch=1", "-node=n2", "deploy", exit_code]);
    }
    for (agent, line) in [
        (&sender, "Sending request 'deploy' to n2"),
        (&target, "Received event: request: deploy from n1"),
        (&target, "Request 'deploy' from n1: ok in "),
        (
            &target,
            "Request 'deploy' from n1: failed (exit status 3) in ",
        ),
    ] {
        wait_for(line, || agent.log().contains(line));
    }
}

#[test]
fn truncated_output_is_explained() {
    let agent = Agent::start(AgentKind::Serfling, &[&deploy_handler_flag("seq $(cat)")]);
    for (count, is_truncated) in [("5", false), ("5000", true)] {
        let (_, stderr, _) = run_with_stderr(&agent, &["deploy", count]);
        for advice in ["-follow", "query_response_size_limit"] {
            assert_eq!(stderr.contains(advice), is_truncated, "{stderr}");
        }
    }
}

#[test]
fn retry_command_has_sudo_if_the_command_had() {
    let agent = Agent::start(AgentKind::Serfling, &[&deploy_handler_flag("false")]);
    let output = new_command(AgentKind::Serfling.binary())
        .env("SUDO_USER", "admin")
        .env("SERF_RPC_ADDR", format!("127.0.0.1:{}", agent.rpc_port))
        .args(["request", "deploy"])
        .output();
    let (stdout, _) = stdout_and_code(&output.unwrap());
    assert!(
        stdout.ends_with("  sudo serfling request -node=n1 deploy\n"),
        "{stdout}"
    );
}
