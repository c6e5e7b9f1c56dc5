//! Runs `serfling bench` against serfling and Serf agents. `faults` runs it against a fake agent with known behavior.

mod faults;

use std::io::Write;
use std::net::TcpListener;
use std::process::{Command, Output, Stdio};

use crate::common::agent::{Agent, Kind, free_port, signal};
use crate::common::lone::{lone_config, lone_node};
use crate::common::wait_for;
use rustix::process::Signal;
use serde_json::Value;
use serfling::bench::Workload;

fn bench(address: &str, arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_serfling"))
        .arg("bench")
        .arg(format!("-rpc-addr={address}"))
        .args(arguments)
        .env_remove("SERF_RPC_AUTH")
        .stdin(Stdio::null())
        .output()
        .expect("it runs")
}

fn address(agent: &Agent) -> String {
    format!("127.0.0.1:{}", agent.rpc_port)
}

/// The report of a successful run.
fn report(address: &str, arguments: &[&str]) -> Value {
    let output = bench(address, &[&["-format=json"], arguments].concat());
    assert!(output.status.success(), "{arguments:?}: {output:?}");
    // A busy machine causes warnings.
    let stderr = String::from_utf8_lossy(&output.stderr);
    let is_warning = |line: &str| line.starts_with("Warning: ");
    assert!(stderr.lines().all(is_warning), "{output:?}");
    serde_json::from_slice(&output.stdout).expect("JSON")
}

/// The error of a failed run.
fn failure(address: &str, arguments: &[&str]) -> String {
    let output = bench(address, arguments);
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    assert!(output.stdout.is_empty(), "{output:?}");
    String::from_utf8(output.stderr).expect("text")
}

fn count(report: &Value, key: &str) -> u64 {
    report[key]
        .as_u64()
        .unwrap_or_else(|| panic!("{key} in {report}"))
}

const WORKLOADS: [Workload; 11] = [
    Workload::Members,
    Workload::MembersFiltered,
    Workload::Stats,
    Workload::GetCoordinate,
    Workload::Event,
    Workload::Query,
    Workload::FanOut,
    Workload::Tags,
    Workload::Join,
    Workload::Connect,
    Workload::Idle,
];

#[test]
#[ignore = "needs serf"]
fn every_workload_runs_against_both_agents() {
    for kind in Kind::BOTH {
        let agent = Agent::start(kind, &["-tag=role=web"]);
        for workload in WORKLOADS {
            let mut arguments = vec![
                "-clients=4",
                "-depth=3",
                "-requests=200",
                "-duration=10s",
                "-idle=5",
                "-idle-streams=2",
            ];
            match workload {
                // At this rate Serf drops few events.
                Workload::FanOut => arguments.extend(["-subscribers=3", "-rate=200"]),
                Workload::MembersFiltered => arguments.extend(["-tag=role=w.*", "-name=n."]),
                Workload::Idle => arguments.extend(["-duration=50ms"]),
                _ => {}
            }
            let name = workload.to_string();
            arguments.push(&name);
            let report = report(&address(&agent), &arguments);
            assert_eq!(report["workload"], name);
            // Serf loses query responses, which are UDP packets, and drops bursts of events for subscribers.
            let loses = matches!(workload, Workload::Query | Workload::FanOut);
            let may_lose = kind == Kind::Reference && loses;
            let lost = count(&report, "lost");
            assert!(lost == 0 || may_lose, "{kind:?}: {report}");
            if workload == Workload::Idle {
                assert_eq!(count(&report, "sent"), 0);
                continue;
            }
            assert_eq!(count(&report, "sent"), 200, "{kind:?}: {report}");
            let answered = count(&report, "answered");
            let delivered = count(&report, "delivered");
            if workload == Workload::FanOut {
                assert_eq!(answered, 200, "{kind:?}: {report}");
                assert_eq!(delivered + lost, 600, "{kind:?}: {report}");
            } else {
                assert_eq!(answered + lost, 200, "{kind:?}: {report}");
                assert_eq!(delivered, 0, "{kind:?}: {report}");
            }
            let times = &report["response"];
            let at = |key: &str| times[key].as_f64().expect("a time");
            assert!(at("min") > 0.0 && at("min") <= at("p50") && at("p50") <= at("max"));
        }
    }
}

#[test]
#[ignore = "needs serf"]
fn workloads_are_mixed_and_the_log_is_followed() {
    for kind in Kind::BOTH {
        let agent = Agent::start(kind, &["-log-level=debug"]);
        let mix = "members:6,fan-out:2,query:1,tags:1,join:2";
        let load = [
            "-requests=300",
            "-rate=600",
            "-subscribers=2",
            "-monitors=3",
        ];
        let report = report(&address(&agent), &[&load[..], &[mix]].concat());
        assert_eq!(report["workload"], mix);
        let parts = report["parts"].as_array().expect("a part for each");
        let answered: Vec<u64> = parts.iter().map(|part| count(part, "answered")).collect();
        assert_eq!(answered.len(), 5);
        assert!(answered.iter().all(|answered| *answered > 0), "{report}");
        assert!(answered[0] > 2 * answered[1], "{report}");
        assert_eq!(answered.iter().sum::<u64>(), count(&report, "answered"));
        let delivered = count(&report, "delivered");
        match kind {
            Kind::Serfling => {
                assert_eq!(count(&report, "answered"), 300, "{report}");
                assert_eq!(delivered, answered[1] * 2, "{report}");
            }
            // Serf loses some query responses and some events.
            Kind::Reference => assert!((1..=answered[1] * 2).contains(&delivered), "{report}"),
        }
        assert!(count(&report, "log_lines") > 0, "{report}");
    }
}

#[test]
#[ignore = "needs serf"]
fn events_and_queries_are_measured_across_agents() {
    for kind in Kind::BOTH {
        let agents = ["a", "b"].map(|name| Agent::start(kind, &[&format!("-node={name}")]));
        let [first, second] = &agents;
        let seed = format!("127.0.0.1:{}", first.gossip_port);
        second.connect().join(&[seed], false).expect("a join");
        wait_for("both agents know each other", || {
            first.connect().members().expect("members").len() == 2
        });
        let (first, second) = (address(first), address(second));
        let load = [
            &format!("-send={second}"),
            &format!("-listen={first},{second}"),
            "-threads=2",
            "-rate=20",
            "-requests=20",
        ];
        let events = report(&first, &load);
        let (delivered, lost) = (count(&events, "delivered"), count(&events, "lost"));
        assert_eq!(delivered + lost, 40, "{kind:?}: {events}");
        // Each sender delivers its own events, so anything above 20 has crossed the network.
        assert!(delivered > 20, "{kind:?}: {events}");
        assert!(lost == 0 || kind == Kind::Reference, "{events}");

        let options = ["-query-timeout=5s", "query"];
        let queries = report(&first, &[&load[..], &options].concat());
        let (answered, lost) = (count(&queries, "answered"), count(&queries, "lost"));
        assert!(answered > 0 && answered + lost >= 20, "{kind:?}: {queries}");
    }
}

#[test]
#[ignore = "needs serf"]
fn joins_reach_the_given_agent_or_fail() {
    let (agent, other) = (
        Agent::start(Kind::Serfling, &[]),
        Agent::start(Kind::Reference, &[]),
    );
    let join = format!("-join=127.0.0.1:{}", other.gossip_port);
    let report = report(&address(&agent), &["-requests=3", &join, "join"]);
    assert_eq!(count(&report, "answered"), 3);
    let text = failure(&address(&agent), &["-join=127.0.0.1:1", "join"]);
    assert!(
        text.starts_with("Error: 1 error occurred:") && text.contains("refused"),
        "{text}"
    );
}

/// Under a load at which Serf drops events, deliveries and losses must add up to the number of events due.
#[test]
#[ignore = "needs serf"]
fn losses_are_counted() {
    let agent = Agent::start(Kind::Reference, &[]);
    let arguments = [
        "-clients=16",
        "-depth=16",
        "-subscribers=50",
        "-requests=20000",
        "-duration=60s",
        "fan-out",
    ];
    let report = report(&address(&agent), &arguments);
    let (delivered, lost) = (count(&report, "delivered"), count(&report, "lost"));
    assert_eq!(count(&report, "answered"), 20_000);
    assert_eq!(delivered + lost, 20_000 * 50, "{report}");
    assert!(
        lost > 0,
        "the reference loses events under such a load: {report}"
    );
    // serfling loses none.
    let agent = Agent::start(Kind::Serfling, &["-log-level=err"]);
    let report = self::report(&address(&agent), &arguments);
    assert_eq!(
        (count(&report, "delivered"), count(&report, "lost")),
        (20_000 * 50, 0)
    );
}

#[test]
fn response_times_count_from_when_a_request_was_due() {
    let agent = Agent::start(Kind::Serfling, &[]);
    // The only client has one request in flight, so later requests wait although they are due.
    let arguments = ["-clients=1", "-rate=1000000", "-requests=2000", "members"];
    let report = report(&address(&agent), &arguments);
    let max = |key: &str| report[key]["max"].as_f64().expect("a time");
    assert!(max("response") > max("service"), "{report}");
    assert!(report["response"]["p50"].as_f64() > report["service"]["p50"].as_f64());
}

#[test]
fn bench_supports_unix_sockets_and_auth_tokens() {
    let folder = tempfile::tempdir().expect("a folder");
    let path = format!("unix:{}/rpc", folder.path().display());
    let config = r#"{"rpc_auth": "secret"}"#;
    let agent = Agent::start_with(Kind::Serfling, &[], Some(config));
    let key = ["-requests=50", "-rpc-auth=secret", "stats"];
    assert_eq!(count(&report(&address(&agent), &key), "answered"), 50);
    let wrong = failure(&address(&agent), &["-rpc-auth=other", "stats"]);
    assert_eq!(
        wrong,
        "Error: Invalid authentication token\n\
         Hint: set SERF_RPC_AUTH or -rpc-auth to the agent's rpc_auth; if the agent has none, leave both out\n"
    );
    let none = failure(&address(&agent), &["stats"]);
    assert_eq!(
        none,
        "Error: Authentication required\n\
         Hint: set SERF_RPC_AUTH or -rpc-auth to the agent's rpc_auth\n"
    );

    let mut server = serfling::node::Server::new(
        serfling::rpc::Config::default(),
        lone_node(std::time::Instant::now(), lone_config("n1")),
        std::sync::Arc::default(),
    )
    .expect("a server");
    server
        .listen(&path.parse().expect("an address"))
        .expect("it listens");
    let stopper = server.handle();
    let serving = std::thread::spawn(move || server.run());
    for workload in ["members", "connect"] {
        let report = report(&path, &["-clients=300", "-requests=1000", workload]);
        assert_eq!(count(&report, "answered"), 1000);
    }
    stopper.stop();
    serving.join().expect("no panic").expect("it stops");
}

#[test]
fn bench_failures_report_a_reason() {
    let nobody = format!("127.0.0.1:{}", free_port());
    let text = failure(&nobody, &["members"]);
    assert!(
        text.starts_with(&format!("Error: cannot connect to the agent at {nobody}: "))
            && text.contains("\nHint: no agent listens there"),
        "{text}"
    );
    for (arguments, start) in [
        (
            &["nonsense"][..],
            "unknown workload `nonsense`, expected one of `members`, ",
        ),
        (&["members", "stats"], "Too many command line arguments."),
        (&["members:x"], "invalid weight \"x\": write NAME:NUMBER"),
        (&["members,idle"], "connect and idle cannot be mixed"),
        (
            &["-clients=-1"],
            "invalid value for flag -clients: the number must not be negative",
        ),
        (&["-clients=0"], "-clients must be at least 1"),
        (&["-clients=x"], "invalid value \"x\" for flag -clients"),
        (&["-depth=70000"], "-depth must be between 1 and 65536"),
        (&["-plot=chart.svg"], "-plot needs -sweep"),
        (
            &["-sweep=1ms", "-repeat=2"],
            "-sweep cannot be combined with -repeat",
        ),
        (
            &["-listen=127.0.0.1:1", "stats"],
            "-listen needs the workload",
        ),
        (&["-threshold=lost"], "invalid value for flag -threshold"),
        (&["-idle-streams=1"], "-idle-streams must not exceed -idle"),
        (&["-duration=5"], "invalid value for flag -duration"),
        (&["-format=xml"], "Encoding error"),
        (
            &["-histogram=/nonexistent/file"],
            "Error writing /nonexistent/file: ",
        ),
    ] {
        let text = failure(&nobody, arguments);
        let last = text.lines().last().unwrap_or_default();
        assert!(last.starts_with(start), "{arguments:?}: {text}");
    }
    let agent = Agent::start(Kind::Serfling, &[]);
    let text = failure(&address(&agent), &["-payload=2000", "event"]);
    assert!(
        text.starts_with("Error: user event exceeds") && text.contains("\nHint: send less"),
        "{text}"
    );
    let text = failure(&address(&agent), &["-name=(", "members-filtered"]);
    assert!(text.starts_with("Error: Failed to compile regex"), "{text}");
}

/// A server that sends these bytes to every client.
fn impostor(says: &'static [u8]) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("an address").to_string();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            // The run may have ended already.
            let _ = stream.write_all(says);
            let _ = stream.shutdown(std::net::Shutdown::Write);
            let _ = std::io::copy(&mut stream, &mut std::io::sink());
        }
    });
    address
}

#[test]
fn invalid_responses_fail_the_run() {
    for (says, start) in [
        (
            &b"HTTP/1.1 400 Bad Request\r\n\r\n"[..],
            "Error: invalid RPC response: ",
        ),
        (b"\x82\xa5Error\xa2no\xa3Seq\x00", "Error: no"),
        (b"", "Error: client closed: "),
        // The handshake response, followed by an unsolicited response.
        (
            b"\x82\xa5Error\xa0\xa3Seq\x00\x82\xa5Error\xa0\xa3Seq\xce\x00\x01\x00\x07",
            "Error: invalid RPC response: a response with Seq 65543",
        ),
    ] {
        let text = failure(&impostor(says), &["-clients=1", "members"]);
        assert!(text.starts_with(start), "{text}");
        // An unrecognized agent error gets no hint.
        assert!(
            text.contains("\nHint: ") || text.ends_with(": no\n"),
            "{text}"
        );
    }
}

#[test]
fn text_report_has_expected_lines() {
    let agent = Agent::start(Kind::Serfling, &[]);
    let output = bench(
        &address(&agent),
        &["-requests=100", "-rate=2000", "members"],
    );
    let text = String::from_utf8(output.stdout).expect("text");
    for line in [
        "16 clients with 1 in flight, 2000/s",
        "µs from when due (response) and from when sent (service)",
        "\nanswered               100\n",
        "\nlost                   0\n",
        "\nresponse.p99           ",
    ] {
        assert!(text.contains(line), "{line:?} in:\n{text}");
    }
}

/// The output of a successful run.
fn printed(address: &str, arguments: &[&str]) -> String {
    let output = bench(address, arguments);
    assert!(output.status.success(), "{arguments:?}: {output:?}");
    String::from_utf8(output.stdout).expect("text")
}

#[test]
#[ignore = "needs serf"]
fn runs_are_repeated_compared_and_cut_into_intervals() {
    let (a, b) = (
        Agent::start(Kind::Serfling, &[]),
        Agent::start(Kind::Reference, &[]),
    );
    let (first, second) = (address(&a), format!("-compare={}", address(&b)));
    let text = printed(
        &first,
        &["-requests=50", "-repeat=3", "-warmup=20ms", "stats"],
    );
    assert!(text.starts_with("3 runs at "), "{text}");
    assert!(
        text.contains("stats") && text.contains("median  lowest  highest"),
        "{text}"
    );
    let text = printed(&first, &["-requests=50", &second, "get-coordinate"]);
    assert!(text.contains("medians of 3 rounds"), "{text}");
    assert!(text.contains("A / B  lowest  highest\nanswered "), "{text}");
    let answered = text.lines().find(|line| line.starts_with("answered "));
    let ratio = answered.and_then(|row| row.split_whitespace().nth(3)?.parse::<f64>().ok());
    assert_eq!(ratio, Some(1.0), "{text}");

    let folder = tempfile::tempdir().expect("a folder");
    let path = folder.path().join("times.hgrm");
    let histogram = format!("-histogram={}", path.display());
    let load = ["-duration=1s", "-interval=100ms", "-rate=500", "-poisson"];
    let rows = printed(&first, &[&load[..], &["-format=csv", &histogram]].concat());
    let rows: Vec<&str> = rows.lines().collect();
    assert!(
        rows[0].starts_with("agent,workload,run,") && rows.len() >= 3,
        "{rows:?}"
    );
    assert!(
        rows.iter()
            .all(|row| row.split(',').count() == rows[0].split(',').count()),
        "{rows:?}"
    );
    let histogram = std::fs::read_to_string(path).expect("the distribution");
    assert!(histogram.trim_start().starts_with("Value ") && histogram.lines().count() > 10);
    let text = printed(&first, &load);
    // The first interval lasts longer if the machine is busy.
    let (time, _) = text.trim_start().split_once(" s  ").expect("an interval");
    assert!(matches!(time.parse(), Ok(0.1..=1.0)), "{text}");
}

/// Starts a long run, and returns when the measurement has begun.
fn long_run(agent: &Agent, workload: &str) -> std::process::Child {
    let mut command = Command::new(env!("CARGO_BIN_EXE_serfling"));
    command.args(["bench", "-duration=60s", "-interval=50ms"]);
    command.arg(format!("-rpc-addr={}", address(agent)));
    let command = command
        .arg(workload)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut run = command.spawn().expect("it runs");
    let mut first = [0];
    let stdout = run.stdout.as_mut().expect("a pipe");
    std::io::Read::read_exact(stdout, &mut first).expect("an interval");
    run
}

#[test]
fn interrupted_run_reports_and_deletes_its_tag() {
    let agent = Agent::start(Kind::Serfling, &[]);
    let tags = || agent.connect().members().unwrap()[0].tags.clone();
    let run = long_run(&agent, "tags");
    wait_for("the tag is set", || !tags().is_empty());
    // `timeout` signals both the command and its process group.
    for _ in 0..2 {
        signal(run.id(), Signal::TERM);
    }
    let output = run.wait_with_output().expect("it ends");
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(
        output.status.success() && text.contains("\nanswered "),
        "{output:?}"
    );
    assert!(tags().is_empty());
}

#[test]
fn an_agent_that_dies_midway_leaves_a_report() {
    let mut agent = Agent::start(Kind::Serfling, &[]);
    let run = long_run(&agent, "members");
    agent.child.kill().expect("it is killed");
    agent.wait_exit();
    let output = run.wait_with_output().expect("it ends");
    assert_eq!(output.status.code(), Some(1));
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(
        text.contains("\nanswered ") && text.contains("closed loop"),
        "{text}"
    );
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(errors.contains("Error: the run ended early: "), "{errors}");
}

#[test]
fn agent_client_limit_is_reported() {
    let agent = Agent::start(Kind::Serfling, &["-rpc-max-clients=3"]);
    let text = failure(&address(&agent), &["-clients=8"]);
    assert!(
        text.contains("the limit of 3 is reached") && text.contains("rpc_max_clients"),
        "{text}"
    );
}
