//! Tests of withdrawing, canceling and rejecting requests.

use serfling::{Config, Node, Ran};

use super::*;

fn wait_for_load(agent: &Agent, expected: &str) {
    let client = agent.connect();
    wait_for(expected, || {
        let stats = client.stats().wait().unwrap();
        let load = stats["requests"].get("deploy");
        load.map_or("", String::as_str).starts_with(expected)
    });
}

fn finish(request: Child) -> (String, Option<i32>) {
    stdout_and_code(&request.wait_with_output().unwrap())
}

/// A member that is slow to confirm the withdrawal is `unfinished`.
fn interrupt(request: Child) {
    kill_process(Pid::from_child(&request), Signal::TERM).unwrap();
    let output = request.wait_with_output().unwrap();
    let (stdout, _) = stdout_and_code(&output);
    assert!(
        stdout.contains("withdrawn before it started") || stdout.contains("unfinished"),
        "{stdout}"
    );
    assert_eq!(output.status.signal(), Some(Signal::TERM.as_raw()));
}

/// An agent whose `deploy` handlers append the payload to a log. The first blocks for `hang`.
struct Recorder {
    agent: Agent,
    gate: Gate,
    dir: tempfile::TempDir,
}

impl Recorder {
    fn start() -> Self {
        let gate = Gate::new();
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("log");
        let first = format!(
            "read -r p; echo $p >>{}; [ $p != hang ] || {{ {}; }}",
            log.display(),
            gate.script()
        );
        let second = format!("echo then $(cat) >>{}", log.display());
        let flags = [first, second].map(|script| deploy_handler_flag(&script));
        let agent = Agent::start(AgentKind::Serfling, &[&flags[0], &flags[1]]);
        Self { agent, gate, dir }
    }
}

#[test]
fn signal_withdraws_the_requests_that_wait_for_a_script() {
    let Recorder { agent, gate, dir } = Recorder::start();
    let running = spawn_request(&agent, &["deploy", "hang"]);
    gate.wait_until_reached();
    let waiting = spawn_request(&agent, &["deploy", "withdrawn"]);
    wait_for_load(&agent, "running=1 waiting=1");
    interrupt(waiting);
    wait_for_load(&agent, "running=1 waiting=0");
    gate.open();
    assert_eq!(finish(running).1, Some(0));
    assert_eq!(run_request(&agent, &["deploy", "next"]).1, Some(0));
    let log = std::fs::read_to_string(dir.path().join("log")).unwrap();
    assert_eq!(log, "hang\nthen hang\nnext\nthen next\n");
}

#[test]
fn cancel_ends_the_running_script_but_not_the_rollback_that_waits() {
    let Recorder { agent, gate, dir } = Recorder::start();
    let nothing = "n1  ok           nothing is running\n\nTotal: 1 node, 1 ok\n".to_owned();
    assert_eq!(
        run_request(&agent, &["-cancel", "deploy"]),
        (nothing, Some(0))
    );

    let running = spawn_request(&agent, &["deploy", "hang"]);
    gate.wait_until_reached();
    let rollback = spawn_request(&agent, &["deploy", "rollback"]);
    wait_for_load(&agent, "running=1 waiting=1");
    let (stdout, exit_code) = run_request(&agent, &["-cancel", "deploy"]);
    assert!(
        stdout.contains("ended the handler of the request from n1 after"),
        "{stdout}"
    );
    assert_eq!(exit_code, Some(0));

    let (stdout, _) = finish(running);
    assert!(
        stdout.contains("after the request was canceled"),
        "{stdout}"
    );
    assert_eq!(finish(rollback).1, Some(0));
    let log = std::fs::read_to_string(dir.path().join("log")).unwrap();
    assert_eq!(log, "hang\nrollback\nthen rollback\n");
}

/// Sends one of the two reserved requests of a cancellation, and returns the response.
fn send_cancel(agent: &Agent, node: &str, token: &[u8]) -> Vec<u8> {
    send_reserved(agent, node, "_serf_cancel:deploy", token)
}

pub(super) fn send_reserved(agent: &Agent, node: &str, name: &str, payload: &[u8]) -> Vec<u8> {
    let mut request = QueryParams::new(name);
    request.filter_nodes = vec![node.to_owned()];
    request.request_outcomes = true;
    request.payload = Some(payload.to_vec());
    request.timeout = Some(TEST_TIMEOUT);
    let mut replies = agent.connect().query_replies(&request).wait().unwrap();
    loop {
        if let QueryReply::Outcome { outcome, .. } =
            next_record(&mut replies, TEST_TIMEOUT).unwrap()
        {
            return outcome.output;
        }
    }
}

#[test]
fn delayed_cancel_spares_a_later_request_of_the_same_name() {
    let Recorder { agent, gate, dir } = Recorder::start();
    let first = spawn_request(&agent, &["deploy", "hang"]);
    gate.wait_until_reached();
    let token = send_cancel(&agent, "n1", b"");
    assert!(send_cancel(&agent, "n1", &token).starts_with(b"ended"));
    assert_eq!(finish(first).1, Some(2));

    let rollback = spawn_request(&agent, &["deploy", "hang"]);
    wait_for_load(&agent, "running=1");
    assert_eq!(
        send_cancel(&agent, "n1", &token),
        b"the request has ended by itself"
    );
    gate.open();
    assert_eq!(finish(rollback).1, Some(0));
    let log = std::fs::read_to_string(dir.path().join("log")).unwrap();
    assert_eq!(log, "hang\nhang\nthen hang\n");
}

/// Runs a test with a responder that is a client of the agent `n1`, and then with one that is a
/// node. It gets the agent, the responder's `-node` flag, and its requests. The closure tells how
/// many requests the responder holds.
pub(super) fn with_each_responder(test: impl Fn(&Agent, &str, Requests, &dyn Fn(usize))) {
    let agent = Agent::start(AgentKind::Serfling, &[]);
    let wait_until_held = |client: serfling::client::Client| {
        move |count: usize| {
            wait_for("the responder holds its requests", || {
                let stats = client.stats().wait().unwrap();
                let load = stats["requests"]
                    .get("deploy")
                    .map_or("running=0 ", String::as_str);
                load.starts_with(&format!("running={count} "))
            });
        }
    };
    let client = agent.connect();
    let requests = client.serve("deploy").wait().unwrap();
    test(
        &agent,
        "-node=n1",
        requests,
        &wait_until_held(agent.connect()),
    );

    let config = Config::new("app")
        .bind(([127, 0, 0, 1], 0).into())
        .rpc_addr("127.0.0.1:0".parse().unwrap())
        .seeds([format!("127.0.0.1:{}", agent.gossip_port)]);
    let (node, _events) = Node::start(config).unwrap();
    let requests = node.serve("deploy").wait().unwrap();
    wait_for("the node has joined", || {
        client.members().wait().unwrap().len() == 2
    });
    let node_client = serfling::client::ClientOptions::new(node.rpc_addr().unwrap().clone());
    test(
        &agent,
        "-node=app",
        requests,
        &wait_until_held(node_client.connect().wait().unwrap()),
    );
}

#[test]
fn responder_never_reads_a_withdrawn_request() {
    with_each_responder(|agent, node_flag, mut requests, wait_until_held| {
        let running = spawn_request(agent, &[node_flag, "deploy", "running"]);
        let request = next_request(&mut requests);
        let unread = spawn_request(agent, &[node_flag, "deploy", "withdrawn"]);
        wait_until_held(2);
        interrupt(unread);
        wait_until_held(1);
        request.respond("").unwrap();
        assert_eq!(finish(running).1, Some(0));

        let next = spawn_request(agent, &[node_flag, "deploy", "next"]);
        assert_eq!(next_request(&mut requests).payload(), b"next");
        finish(next);
    });
}

#[test]
fn responder_can_tell_that_its_running_request_was_canceled() {
    with_each_responder(|agent, node_flag, mut requests, wait_until_held| {
        let running = spawn_request(agent, &[node_flag, "deploy"]);
        let request = next_request(&mut requests);
        let rollback = spawn_request(agent, &[node_flag, "deploy"]);
        wait_until_held(2);
        assert!(!request.is_canceled());
        let (stdout, exit_code) = run_request(agent, &["-cancel", node_flag, "deploy"]);
        assert!(stdout.contains("told the responder"), "{stdout}");
        assert_eq!(exit_code, Some(0));
        wait_for("the request is canceled", || request.is_canceled());
        request.fail("canceled");
        assert_eq!(finish(running).1, Some(2));

        let request = next_request(&mut requests);
        assert!(!request.is_canceled());
        request.respond("").unwrap();
        assert_eq!(finish(rollback).1, Some(0));
    });
}

#[test]
fn delayed_cancel_spares_a_prefetched_rollback_that_has_started_meanwhile() {
    with_each_responder(|agent, node_flag, mut requests, wait_until_held| {
        let node = node_flag.trim_start_matches("-node=");
        let first_caller = spawn_request(agent, &[node_flag, "deploy"]);
        let running = next_request(&mut requests);
        let second_caller = spawn_request(agent, &[node_flag, "deploy"]);
        wait_until_held(2);
        let token = send_cancel(agent, node, b"");
        // The responder has handled the announcement once it has rejected a later withdrawal.
        let later = spawn_request(agent, &[node_flag, "deploy"]);
        wait_until_held(3);
        interrupt(later);
        wait_until_held(2);

        let rollback = next_request(&mut requests);
        send_cancel(agent, node, &token);
        wait_for("the request is canceled", || running.is_canceled());
        assert!(!rollback.is_canceled());
        drop((running, rollback));
        finish(first_caller);
        finish(second_caller);
    });
}

#[test]
#[ignore = "slow"]
fn responder_can_tell_that_its_expired_request_was_canceled() {
    with_each_responder(|agent, node_flag, mut requests, wait_until_held| {
        let caller = spawn_request(agent, &[node_flag, "-timeout=5s", "deploy"]);
        let request = next_request(&mut requests);
        assert_eq!(finish(caller).1, Some(2));
        wait_until_held(0);
        assert_eq!(
            run_request(agent, &["-cancel", node_flag, "deploy"]).1,
            Some(0)
        );
        wait_for("the request is canceled", || request.is_canceled());
    });
}

#[test]
fn rejected_request_has_not_run() {
    with_each_responder(|agent, node_flag, mut requests, _| {
        let client = agent.connect();
        let call = client.request(node_flag.trim_start_matches("-node="), "deploy", "");
        let caller = std::thread::spawn(|| call.timeout(TEST_TIMEOUT).wait().unwrap_err());
        next_request(&mut requests).reject("moved to n7");
        let error = caller.join().unwrap();
        assert_eq!(
            (error.status(), error.ran(), error.reason()),
            (OutcomeStatus::Rejected, Ran::No, "moved to n7")
        );
    });
}

#[test]
fn cancel_fails_for_a_responder_that_cannot_be_told() {
    let agent = Agent::start(AgentKind::Serfling, &[]);
    let mut responder = agent.raw_client();
    responder.call_ok("stream", Some(map([("Type", "query:deploy".into())])));
    let running = spawn_request(&agent, &["deploy"]);
    next_observed(&mut responder);
    let (stdout, exit_code) = run_request(&agent, &["-cancel", "deploy"]);
    assert!(stdout.contains("cannot be told to stop"), "{stdout}");
    assert_eq!(exit_code, Some(2));
    drop(responder);
    finish(running);
}

#[test]
#[ignore = "needs serf"]
fn cancel_runs_no_handler_of_a_serf_agent() {
    let initiator = Agent::start(AgentKind::Serfling, &[]);
    let log = initiator.dir().join("names");
    let flag = format!(
        "-event-handler=query=echo $SERF_QUERY_NAME >>{}; echo ok",
        log.display()
    );
    let _peer = Agent::join_with(AgentKind::GoSerf, &initiator, "n2", &[&flag]);
    let (stdout, exit_code) = run_request(&initiator, &["-cancel", "deploy"]);
    assert!(
        stdout.contains("n2  no-handler   the member runs Serf"),
        "{stdout}"
    );
    assert_eq!(exit_code, Some(2));
    assert_eq!(run_request(&initiator, &["-node=n2", "later"]).1, Some(0));
    assert_eq!(std::fs::read_to_string(log).unwrap(), "later\n");
}

#[test]
fn request_is_not_sent_after_a_signal() {
    static COMMAND_PID: OnceLock<Pid> = OnceLock::new();
    let port = spawn_server(|command, seq, stream| {
        let body = match command {
            "stats" => map([("gossip", map([]))]),
            "query-targets" => map([("Targets", rmpv::Value::Array(vec!["n1".into()]))]),
            "members" => {
                kill_process(*COMMAND_PID.wait(), Signal::TERM).unwrap();
                map([("Members", vec![encode_member("n1", &[])].into())])
            }
            _ => return send_response(stream, seq, &format!("received {command}"), None),
        };
        send_response(stream, seq, "", Some(&body));
    });
    let command = new_command(AgentKind::Serfling.binary())
        .args(["request", &format!("-rpc-addr=127.0.0.1:{port}"), "reboot"])
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    COMMAND_PID.set(Pid::from_child(&command)).unwrap();
    let output = command.wait_with_output().unwrap();
    assert_eq!(String::from_utf8_lossy(&output.stderr), "Interrupted\n");
    assert_eq!(output.status.signal(), Some(Signal::TERM.as_raw()));
}

#[test]
fn rows_go_to_standard_error_if_their_reader_dies_from_the_same_signal() {
    let Recorder { agent, gate, .. } = &Recorder::start();
    let mut request = spawn_request(agent, &["deploy", "hang"]);
    gate.wait_until_reached();
    drop(request.stdout.take());
    kill_process(Pid::from_child(&request), Signal::TERM).unwrap();
    let (_, stderr, _) = collect(request);
    assert!(stderr.contains("n1  unfinished"), "{stderr}");
    assert!(stderr.ends_with("  -node=n1\nInterrupted\n"), "{stderr}");
}
