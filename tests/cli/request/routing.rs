//! Tests of which handlers run for a request, including those of the example router.

use super::*;

#[test]
fn subscribed_client_counts_as_handler() {
    let agent = Agent::start(AgentKind::Serfling, &[]);
    let client = agent.connect();
    let mut stream = client.serve("deploy").wait().unwrap();
    std::thread::scope(|scope| {
        let query_thread = scope.spawn(|| run_request(&agent, &["-timeout=1m", "deploy"]));
        let request = next_request(&mut stream);
        request.respond(b"done").unwrap();
        let expected = "n1  ok           done\n\nTotal: 1 node, 1 ok\n";
        assert_eq!(query_thread.join().unwrap(), (expected.to_owned(), Some(0)));
    });
}

#[test]
fn handler_without_the_name_neither_runs_nor_decides_the_outcome() {
    let flags = [
        "-event-handler=echo logged",
        "-event-handler=query=exit 1",
        &deploy_handler_flag("true"),
    ];
    let agent = Agent::start(AgentKind::Serfling, &flags);
    assert_eq!(
        run_request(&agent, &["deploy"]).0,
        "n1  ok\n\nTotal: 1 node, 1 ok\n"
    );
    let (stdout, _) = run_request(&agent, &["depoly"]);
    assert!(
        stdout.starts_with("n1  no-handler") && stdout.contains("request:depoly=COMMAND"),
        "{stdout}"
    );
}

/// Sends the plain query `deploy` to an agent, and waits until its handlers have run.
fn run_plain_query(agent: &Agent) {
    let client = agent.connect();
    let mut query = QueryParams::new("deploy");
    query.payload = Some(b"mistake".to_vec());
    let _replies = client.query_replies(&query).wait().unwrap();
    wait_for("the query has arrived", || {
        agent.log().contains("Received event: query: deploy")
    });
    wait_for("no handler is left", || {
        let stats = &client.stats().wait().unwrap()["handlers"];
        stats["queued"] == "0" && stats["running"] == "0"
    });
}

#[test]
fn request_filter_from_a_reload_matches_requests_but_no_query() {
    let agent = Agent::start_with_config(AgentKind::Serfling, &[], Some("{}"));
    let runs_path = agent.dir().join("runs");
    let script = format!("cat >>{}", runs_path.display());
    let config = json!({"event_handlers": [format!("request:deploy={script}")]});
    std::fs::write(agent.dir().join("config.json"), config.to_string()).unwrap();
    agent.signal(Signal::HUP);
    wait_for("info lists the handler", || {
        let (info, _) = stdout_and_code(&run(AgentKind::Serfling, agent.rpc_port, &["info"]));
        info.contains(&format!("request:deploy = {script}"))
    });

    run_plain_query(&agent);
    assert_eq!(run_request(&agent, &["deploy", "v1"]).1, Some(0));
    assert_eq!(
        run_request(&agent, &["-batch=1", "-node=n1", "deploy", "v2"]).1,
        Some(0)
    );
    assert!(run_request(&agent, &["other"]).0.contains("no-handler"));
    assert_eq!(std::fs::read_to_string(runs_path).unwrap(), "v1\nv2\n");
}

/// Starts an agent whose handler is the example router, with the executables in `dir`.
fn start_agent_with_router(dir: &Path) -> Agent {
    let router = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/examples/handler-router/router.sh"
    );
    let flag = format!(
        "-event-handler=*,request:deploy=HANDLERS={} sh '{router}'",
        dir.display()
    );
    // An agent has this variable if the handler of a request has started the agent.
    let options = LaunchOptions {
        shell_prelude: "export SERF_REQUEST=1",
        ..LaunchOptions::default()
    };
    Agent::start_with_launch_options(AgentKind::Serfling, &[&flag], options)
}

/// Writes a shell script from another process. If this one opened the file, a concurrent test's
/// child could inherit the file descriptor, and make the script fail with `ETXTBSY`.
fn install_script(path: &Path, script: &str) {
    let status = new_command("sh")
        .args([
            "-c",
            r#"printf '#!/bin/sh\n%s\n' "$1" >"$0"; chmod +x "$0""#,
        ])
        .arg(path)
        .arg(script)
        .status();
    assert!(status.unwrap().success());
}

#[test]
fn router_runs_request_executable_only_for_requests() {
    let dir = tempfile::tempdir().unwrap();
    let runs_path = dir.path().join("runs");
    let script = format!("cat >>{}", runs_path.display());
    install_script(&dir.path().join("request-deploy"), &script);
    let agent = start_agent_with_router(dir.path());
    run_plain_query(&agent);
    assert_eq!(run_request(&agent, &["deploy", "v1"]).1, Some(0));
    assert_eq!(std::fs::read_to_string(runs_path).unwrap(), "v1\n");
}

#[test]
fn router_fails_request_whose_executable_is_missing() {
    let dir = tempfile::tempdir().unwrap();
    let agent = start_agent_with_router(dir.path());
    let (stdout, _) = run_request(&agent, &["deploy"]);
    assert!(
        stdout.starts_with("n1  failed") && stdout.contains("request-deploy"),
        "{stdout}"
    );
    install_script(&dir.path().join("query-deploy"), "true");
    assert_eq!(run_request(&agent, &["deploy"]).1, Some(0));
}

#[test]
fn call_fails_if_a_later_handler_fails_or_the_response_is_cut() {
    let gate = Gate::new();
    let oversized = format!("printf %2000s x; ({}) &", gate.script());
    for scripts in [["echo downloaded", "exit 3"], ["true", &oversized]] {
        let [first, second] = scripts.map(deploy_handler_flag);
        let agent = Agent::start(AgentKind::Serfling, &[&first, &second]);
        let client = agent.connect();
        let call = client.request("n1", "deploy", "").timeout(TEST_TIMEOUT);
        assert_eq!(call.wait().unwrap_err().status(), OutcomeStatus::Failed);
    }
}
