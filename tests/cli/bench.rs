//! End-to-end tests of `serfling bench` against real serfling and Serf agents.
//!
//! These tests check that the report's counts add up and that errors are explained. The `faults`
//! module checks the measurements themselves, against a fake agent with known behavior.

mod baseline;
mod content;
mod distance;
mod faults;
mod open_queries;
mod output_files;
mod periods;
mod preflight;
mod proxy;
mod rounds;

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::process::{Output, Stdio};
use std::time::Duration;

use self::proxy::{Proxy, ProxyOptions};
use crate::common::agent::{Agent, AgentKind, reserve_port, signal};
use crate::common::process::new_command;
use crate::common::wait_for;
use rustix::process::Signal;
use serde_json::Value;
use serfling::internal::tools::bench::Workload;

fn run_bench(address: &str, arguments: &[&str]) -> Output {
    let mut command = new_command(AgentKind::Serfling.binary());
    command.args(["bench", &format!("-rpc-addr={address}")]);
    // On a slow machine, the default duration could end the run before the command limit does.
    if arguments.iter().any(|flag| flag.starts_with("-commands=")) {
        command.arg("-duration=1m");
    }
    command
        .args(arguments)
        .output()
        .expect("failed to start the benchmark")
}

fn rpc_address(agent: &Agent) -> String {
    format!("127.0.0.1:{}", agent.rpc_port)
}

/// Runs a benchmark that must succeed and returns its JSON report.
fn run_for_json_report(address: &str, arguments: &[&str]) -> Value {
    let output = run_bench(address, &[&["-format=json"], arguments].concat());
    assert!(output.status.success(), "{arguments:?}: {output:?}");
    // Tolerate warnings, such as a missed rate on a busy machine, but nothing else.
    let stderr = String::from_utf8_lossy(&output.stderr);
    let is_warning = |line: &str| line.starts_with("Warning: ");
    assert!(stderr.lines().all(is_warning), "{output:?}");
    serde_json::from_slice(&output.stdout).expect("the report is valid JSON")
}

/// Runs a benchmark that must fail without a report, and returns its standard error.
fn run_expecting_failure(address: &str, arguments: &[&str]) -> String {
    let output = run_bench(address, arguments);
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    assert!(output.stdout.is_empty(), "{output:?}");
    String::from_utf8(output.stderr).expect("output is UTF-8")
}

/// Reads a counter, such as `sent` or `lost`, from a JSON report.
fn read_counter(report: &Value, counter_name: &str) -> u64 {
    report[counter_name]
        .as_u64()
        .unwrap_or_else(|| panic!("{counter_name} in {report}"))
}

const WORKLOADS: [Workload; 12] = [
    Workload::Members,
    Workload::MembersFiltered,
    Workload::Stats,
    Workload::GetCoordinate,
    Workload::Event,
    Workload::Query,
    Workload::Request,
    Workload::FanOut,
    Workload::Tags,
    Workload::Join,
    Workload::Connect,
    Workload::Idle,
];

#[test]
#[ignore = "needs serf"]
fn every_workload_runs_against_both_agents() {
    for kind in AgentKind::BOTH {
        let agent = Agent::start(kind, &["-tag=role=web"]);
        for workload in WORKLOADS {
            if kind == AgentKind::GoSerf && workload == Workload::Request {
                continue;
            }
            let mut arguments = vec![
                "-clients=4",
                "-depth=3",
                "-commands=200",
                "-duration=10s",
                "-idle=5",
                "-idle-streams=2",
            ];
            match workload {
                // Limit the rate, so that Serf drops few events.
                Workload::FanOut => arguments.extend(["-subscribers=3", "-rate=200"]),
                Workload::MembersFiltered => arguments.extend(["-tag=role=w.*", "-name=n."]),
                Workload::Request => arguments.push("-query-timeout=1m"),
                Workload::Idle => arguments.extend(["-duration=50ms"]),
                _ => {}
            }
            let workload_name = workload.to_string();
            arguments.push(&workload_name);
            let report = run_for_json_report(&rpc_address(&agent), &arguments);
            assert_eq!(report["workload"], workload_name);
            // Serf loses query responses, which are UDP packets, and drops bursts of events for
            // subscribers.
            let is_lossy = matches!(workload, Workload::Query | Workload::FanOut);
            let is_loss_allowed = kind == AgentKind::GoSerf && is_lossy;
            let lost_count = read_counter(&report, "lost");
            assert!(lost_count == 0 || is_loss_allowed, "{kind:?}: {report}");
            if workload == Workload::Idle {
                assert_eq!(read_counter(&report, "sent"), 0);
                continue;
            }
            assert_eq!(read_counter(&report, "sent"), 200, "{kind:?}: {report}");
            let response_count = read_counter(&report, "answered");
            let delivered_count = read_counter(&report, "delivered");
            if workload == Workload::FanOut {
                assert_eq!(response_count, 200, "{kind:?}: {report}");
                // Each of the 200 events should be delivered to 3 subscribers.
                assert_eq!(delivered_count + lost_count, 600, "{kind:?}: {report}");
            } else {
                assert_eq!(response_count + lost_count, 200, "{kind:?}: {report}");
                assert_eq!(delivered_count, 0, "{kind:?}: {report}");
            }
            let latencies = &report["response"];
            let latency =
                |statistic: &str| latencies[statistic].as_f64().expect("latency is a number");
            assert!(
                latency("min") > 0.0
                    && latency("min") <= latency("p50")
                    && latency("p50") <= latency("max")
            );
        }
    }
}

#[test]
#[ignore = "needs serf"]
fn mixed_workload_reports_each_part_and_counts_log_lines() {
    for kind in AgentKind::BOTH {
        let agent = Agent::start(kind, &["-log-level=debug"]);
        let workload_mix = "members:6,fan-out:2,query:1,tags:1,join:2";
        let load_flags = [
            "-commands=300",
            "-rate=600",
            "-subscribers=2",
            "-monitors=3",
        ];
        let report = run_for_json_report(
            &rpc_address(&agent),
            &[&load_flags[..], &[workload_mix]].concat(),
        );
        assert_eq!(report["workload"], workload_mix);
        let workload_reports = report["parts"].as_array().expect("one part per workload");
        let response_counts: Vec<u64> = workload_reports
            .iter()
            .map(|workload_report| read_counter(workload_report, "answered"))
            .collect();
        assert_eq!(response_counts.len(), 5);
        assert!(response_counts.iter().all(|count| *count > 0), "{report}");
        let members_count = response_counts[0];
        let fan_out_count = response_counts[1];
        // The weights are 6 to 2; the lower ratio leaves room for chance.
        assert!(members_count > 2 * fan_out_count, "{report}");
        assert_eq!(
            response_counts.iter().sum::<u64>(),
            read_counter(&report, "answered")
        );
        let delivered_count = read_counter(&report, "delivered");
        match kind {
            AgentKind::Serfling => {
                assert_eq!(read_counter(&report, "answered"), 300, "{report}");
                assert_eq!(delivered_count, fan_out_count * 2, "{report}");
            }
            // Serf loses some query responses and some events.
            AgentKind::GoSerf => assert!(
                (1..=fan_out_count * 2).contains(&delivered_count),
                "{report}"
            ),
        }
        assert!(read_counter(&report, "log_lines") > 0, "{report}");
    }
}

#[test]
#[ignore = "needs serf"]
fn events_and_queries_are_measured_across_agents() {
    for kind in AgentKind::BOTH {
        let agents = ["a", "b"].map(|name| Agent::start(kind, &[&format!("-node={name}")]));
        let [receiver, sender] = &agents;
        let seed_address = format!("127.0.0.1:{}", receiver.gossip_port);
        sender
            .connect()
            .join([seed_address])
            .wait()
            .expect("failed to join");
        wait_for("both agents know each other", || {
            receiver.connect().members().wait().expect("members").len() == 2
        });
        let receiver_address = rpc_address(receiver);
        let sender_address = rpc_address(sender);
        let load_flags = [
            &format!("-send={sender_address}"),
            &format!("-listen={receiver_address},{sender_address}"),
            "-threads=2",
            "-rate=20",
            "-commands=20",
        ];
        let event_report = run_for_json_report(&receiver_address, &load_flags);
        let delivered_count = read_counter(&event_report, "delivered");
        let lost_count = read_counter(&event_report, "lost");
        // Each of the 20 events should be delivered to both listeners.
        assert_eq!(delivered_count + lost_count, 40, "{kind:?}: {event_report}");
        // The sending agent delivers all 20 events to its own listener, so any further delivery has
        // crossed the network.
        assert!(delivered_count > 20, "{kind:?}: {event_report}");
        assert!(
            lost_count == 0 || kind == AgentKind::GoSerf,
            "{event_report}"
        );

        let query_arguments = ["-query-timeout=5s", "query"];
        let query_report = run_for_json_report(
            &receiver_address,
            &[&load_flags[..], &query_arguments].concat(),
        );
        let response_count = read_counter(&query_report, "answered");
        let lost_count = read_counter(&query_report, "lost");
        assert!(
            response_count > 0 && response_count + lost_count >= 20,
            "{kind:?}: {query_report}"
        );
    }
}

#[test]
fn requests_go_to_first_listener_and_can_be_mixed_with_ordered_commands() {
    let sender = Agent::start(AgentKind::Serfling, &[]);
    let receiver = Agent::join(AgentKind::Serfling, &sender, "n2");
    let listen_flag = format!("-listen={}", rpc_address(&receiver));
    let load_flags = [
        &listen_flag,
        "-commands=200",
        "-duration=1m",
        "-depth=16",
        "-query-timeout=1m",
    ];
    let report = run_for_json_report(
        &rpc_address(&sender),
        &[&load_flags[..], &["request,stats"]].concat(),
    );
    assert_eq!(read_counter(&report, "answered"), 200, "{report}");
    assert!(
        read_counter(&report["parts"][0], "answered") > 50,
        "{report}"
    );
    wait_for("the listener has logged a request", || {
        receiver.log().contains("request: serfling-bench")
    });
    assert!(!sender.log().contains("request: serfling-bench"));
    let stderr = run_expecting_failure(&rpc_address(&sender), &["-node=nobody", "request"]);
    assert!(stderr.contains("nobody"), "{stderr}");
}

#[test]
#[ignore = "needs serf"]
fn join_workload_reaches_target_or_fails() {
    let agent = Agent::start(AgentKind::Serfling, &[]);
    let peer = Agent::start(AgentKind::GoSerf, &[]);
    let join_flag = format!("-join=127.0.0.1:{}", peer.gossip_port);
    let report = run_for_json_report(&rpc_address(&agent), &["-commands=3", &join_flag, "join"]);
    assert_eq!(read_counter(&report, "answered"), 3);
    let stderr = run_expecting_failure(&rpc_address(&agent), &["-join=127.0.0.1:1", "join"]);
    assert!(
        stderr.starts_with("Error: 1 error occurred:") && stderr.contains("refused"),
        "{stderr}"
    );
}

/// Serf usually drops events under this load, but not if the benchmark itself is short of CPU time.
/// Either way, deliveries and losses must add up to the number of expected deliveries.
#[test]
#[ignore = "needs serf"]
fn overload_accounts_for_every_event_and_loses_none_on_serfling() {
    let agent = Agent::start(AgentKind::GoSerf, &[]);
    let arguments = [
        "-clients=16",
        "-depth=16",
        "-subscribers=50",
        "-commands=20000",
        "-duration=10m",
        "fan-out",
    ];
    let report = run_for_json_report(&rpc_address(&agent), &arguments);
    let delivered_count = read_counter(&report, "delivered");
    let lost_count = read_counter(&report, "lost");
    assert_eq!(read_counter(&report, "answered"), 20_000);
    assert_eq!(delivered_count + lost_count, 20_000 * 50, "{report}");
    // Under the same load, serfling must deliver every event.
    let agent = Agent::start(AgentKind::Serfling, &["-log-level=err"]);
    let report = run_for_json_report(&rpc_address(&agent), &arguments);
    assert_eq!(read_counter(&report, "delivered"), 20_000 * 50);
    assert_eq!(read_counter(&report, "lost"), 0);
}

/// Starts a proxy through which a client with one command in flight completes at most 200 per
/// second, on any CPU.
fn start_slow_proxy(agent: &Agent) -> Proxy {
    let options = ProxyOptions {
        delay: Duration::from_millis(5),
        ..ProxyOptions::default()
    };
    Proxy::start(agent, options)
}

#[test]
fn response_time_is_measured_from_scheduled_send_time() {
    let agent = Agent::start(AgentKind::Serfling, &[]);
    let proxy = start_slow_proxy(&agent);
    // A single client with one command in flight cannot keep up with this rate, so commands are
    // sent late. Response time must include that delay, whereas service time starts at the actual
    // send. Leaving the delay out would be coordinated omission.
    let arguments = ["-clients=1", "-rate=1000", "-commands=20", "members"];
    let report = run_for_json_report(&proxy.address, &arguments);
    let max_latency = |measure: &str| {
        report[measure]["max"]
            .as_f64()
            .expect("latency is a number")
    };
    assert!(max_latency("response") > max_latency("service"), "{report}");
    assert!(report["response"]["p50"].as_f64() > report["service"]["p50"].as_f64());
}

#[test]
fn bench_supports_unix_sockets_and_auth_tokens() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let unix_address = format!("unix:{}/rpc", dir.path().display());
    let config = r#"{"rpc_auth": "secret"}"#;
    let agent = Agent::start_with_config(AgentKind::Serfling, &[], Some(config));
    let arguments_with_token = ["-commands=50", "-rpc-auth=secret", "stats"];
    assert_eq!(
        read_counter(
            &run_for_json_report(&rpc_address(&agent), &arguments_with_token),
            "answered"
        ),
        50
    );
    let invalid_token_error =
        run_expecting_failure(&rpc_address(&agent), &["-rpc-auth=other", "stats"]);
    assert_eq!(
        invalid_token_error,
        "Error: Invalid authentication token\n\
         Hint: set SERF_RPC_AUTH or -rpc-auth to the agent's rpc_auth; if the agent has none, leave both out\n"
    );
    let missing_token_error = run_expecting_failure(&rpc_address(&agent), &["stats"]);
    assert_eq!(
        missing_token_error,
        "Error: Authentication required\n\
         Hint: set SERF_RPC_AUTH or -rpc-auth to the agent's rpc_auth; sudo drops that variable\n"
    );

    // The rest of the test runs against an in-process server on a Unix socket.
    let config = serfling::Config::new("n1").bind(([127, 0, 0, 1], 0).into());
    let config = config.rpc_addr(unix_address.parse().expect("an address"));
    let _node = serfling::Node::start(config).expect("failed to start the node");
    for workload in ["members", "connect"] {
        let report = run_for_json_report(
            &unix_address,
            &["-clients=300", "-commands=1000", "-timeout=1m", workload],
        );
        assert_eq!(read_counter(&report, "answered"), 1000);
    }
}

#[test]
fn failed_run_reports_reason() {
    let closed_address = format!("127.0.0.1:{}", reserve_port());
    let stderr = run_expecting_failure(&closed_address, &["members"]);
    assert!(
        stderr.starts_with(&format!(
            "Error: cannot connect to the agent at {closed_address}: "
        )) && stderr.contains("\nHint: no agent listens there"),
        "{stderr}"
    );
    for (arguments, expected_prefix) in [
        (
            &["nonsense"][..],
            "unknown workload `nonsense`, expected one of `members`, ",
        ),
        (&["members", "stats"], "argument 3 is unexpected"),
        (&["members:x"], "invalid weight \"x\": write NAME:NUMBER"),
        (&["members,idle"], "connect and idle cannot be mixed"),
        (
            &["-clients=-1"],
            "invalid value '-1' for '-clients=N': the number must not be negative",
        ),
        (&["-clients=0"], "-clients must be at least 1"),
        (&["-clients=x"], "invalid value 'x' for '-clients=N'"),
        (&["-repeat=0"], "-repeat must be at least 1"),
        (&["-depth=70000"], "-depth must be between 1 and 65536"),
        (
            &["-plot=chart.svg"],
            "the following required arguments were not provided: -sweep",
        ),
        (
            &["-sweep=1ms", "-repeat=2"],
            "the argument '-sweep=DURATION' cannot be used with '-repeat=N'",
        ),
        (
            &["-listen=127.0.0.1:1", "stats"],
            "-listen needs the workload",
        ),
        (&["-threshold=lost"], "invalid value 'lost' for '-threshold"),
        (&["-idle-streams=1"], "-idle-streams must not exceed -idle"),
        (&["-duration=5"], "invalid value '5' for '-duration"),
        (&["-format=xml"], "invalid value 'xml' for '-format"),
        (
            &["-histogram=/nonexistent/file"],
            "Error writing /nonexistent/file: ",
        ),
    ] {
        let stderr = run_expecting_failure(&closed_address, arguments);
        let last_line = stderr.lines().last().unwrap_or_default();
        assert!(
            last_line.starts_with(expected_prefix),
            "{arguments:?}: {stderr}"
        );
    }
    let agent = Agent::start(AgentKind::Serfling, &[]);
    let stderr = run_expecting_failure(&rpc_address(&agent), &["-payload=2000", "event"]);
    assert!(
        stderr.starts_with("Error: user event exceeds") && stderr.contains("\nHint: send less"),
        "{stderr}"
    );
    let stderr = run_expecting_failure(&rpc_address(&agent), &["-name=(", "members-filtered"]);
    assert!(
        stderr.starts_with("Error: Failed to compile regex"),
        "{stderr}"
    );
}

/// Starts a server that sends `response` to every client. Returns its address.
fn start_fake_server(response: &'static [u8]) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("failed to bind a port");
    let address = listener.local_addr().expect("an address").to_string();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            // The benchmark may already have disconnected.
            let _ = stream.write_all(response);
            let _ = stream.shutdown(std::net::Shutdown::Write);
            let _ = std::io::copy(&mut stream, &mut std::io::sink());
        }
    });
    address
}

#[test]
fn invalid_response_fails_run() {
    for (response, expected_prefix) in [
        (
            &b"HTTP/1.1 400 Bad Request\r\n\r\n"[..],
            "Error: invalid RPC response: ",
        ),
        // A handshake response with the error `no`.
        (b"\x82\xa5Error\xa2no\xa3Seq\x00", "Error: no"),
        (b"", "Error: client closed: "),
        // The handshake response, followed by an unsolicited response.
        (
            b"\x82\xa5Error\xa0\xa3Seq\x00\x82\xa5Error\xa0\xa3Seq\xce\x00\x01\x00\x07",
            "Error: invalid RPC response: a response with Seq 65543",
        ),
    ] {
        let stderr =
            run_expecting_failure(&start_fake_server(response), &["-clients=1", "members"]);
        assert!(stderr.starts_with(expected_prefix), "{stderr}");
        // Every error comes with a hint, except the unrecognized agent error `no`.
        assert!(
            stderr.contains("\nHint: ") || stderr.ends_with(": no\n"),
            "{stderr}"
        );
    }
}

fn parse_micros(number: &str, unit: &str) -> f64 {
    let micros_per_unit = match unit {
        "µs" => 1.0,
        "ms" => 1e3,
        "s" => 1e6,
        _ => panic!("{unit} is not a unit"),
    };
    number.parse::<f64>().unwrap() * micros_per_unit
}

#[test]
fn comparison_states_the_ratio_of_the_medians_that_it_shows() {
    let agents = [(); 2].map(|()| Agent::start(AgentKind::Serfling, &[]));
    let compare_flag = format!("-compare={}", rpc_address(&agents[1]));
    let output = run_bench(
        &rpc_address(&agents[0]),
        &[&compare_flag, "-repeat=2", "-commands=50", "members"],
    );
    let report = String::from_utf8(output.stdout).expect("output is UTF-8");
    let rows = Vec::from_iter(report.lines().filter(|line| line.starts_with("Latency ")));
    assert!(!rows.is_empty(), "{report}");
    for row in rows {
        if row.contains("not significant") {
            continue;
        }
        let cells = Vec::from_iter(row.split_whitespace());
        let first = parse_micros(cells[2], cells[3]);
        let second = parse_micros(cells[4], cells[5]);
        // The words "the same" stand for a factor of 1.
        let factor = cells[6].parse().unwrap_or(1.0_f64);
        let expected = first.max(second) / first.min(second);
        assert!((factor / expected - 1.0).abs() < 0.02, "{row}");
    }
}

#[test]
fn text_report_has_expected_lines() {
    let agent = Agent::start(AgentKind::Serfling, &[]);
    let output = run_bench(
        &rpc_address(&agent),
        &["-commands=100", "-rate=2000", "members"],
    );
    let report = String::from_utf8(output.stdout).expect("output is UTF-8");
    let summary = format!("serfling {} handled ", env!("CARGO_PKG_VERSION"));
    assert!(report.starts_with(&summary), "{report}");
    for expected in [
        " members commands per second with a median latency of ",
        "16 clients with 1 in flight, open loop at 2000/s",
        "/s\nCompleted    100\n",
        "s\nErrors       0\n",
    ] {
        assert!(report.contains(expected), "{expected:?} in:\n{report}");
    }
    let labels = report
        .lines()
        .filter_map(|row| Some(row.split_once("  ")?.0));
    assert_eq!(
        Vec::from_iter(labels).join(", "),
        "Throughput, Completed, Latency p50, Latency p90, Latency p99, Latency max, Service p99, Errors, Members"
    );
}

#[test]
fn warning_of_repeated_runs_is_printed_once() {
    let agent = Agent::start(AgentKind::Serfling, &[]);
    let proxy = start_slow_proxy(&agent);
    let arguments = ["-repeat=3", "-clients=1", "-commands=20", "-rate=1000"];
    let stderr = String::from_utf8(run_bench(&proxy.address, &arguments).stderr).unwrap();
    assert_eq!(
        stderr.matches("rate was not reached").count(),
        1,
        "{stderr}"
    );
    assert!(
        stderr.contains("in 3 of 3 runs, the requested rate"),
        "{stderr}"
    );
}

/// Runs a benchmark that must succeed and returns its standard output.
fn run_for_text_report(address: &str, arguments: &[&str]) -> String {
    let output = run_bench(address, arguments);
    assert!(output.status.success(), "{arguments:?}: {output:?}");
    String::from_utf8(output.stdout).expect("output is UTF-8")
}

#[test]
#[ignore = "needs serf"]
fn runs_can_be_repeated_compared_and_split_into_intervals() {
    let serfling_agent = Agent::start(AgentKind::Serfling, &[]);
    let serf_agent = Agent::start(AgentKind::GoSerf, &[]);
    let address = rpc_address(&serfling_agent);
    let compare_flag = format!("-compare={}", rpc_address(&serf_agent));
    let report = run_for_text_report(
        &address,
        &["-commands=50", "-repeat=3", "-warmup=20ms", "stats"],
    );
    assert!(report.contains(".\n\n3 runs at "), "{report}");
    assert!(
        report.lines().any(|row| row
            .split_whitespace()
            .eq(["stats", "median", "lowest", "highest"])),
        "{report}"
    );
    let report = run_for_text_report(&address, &["-commands=50", &compare_flag, "get-coordinate"]);
    assert!(report.contains("medians of 6 rounds"), "{report}");
    let find_row = |name: &str| {
        let mut rows = report
            .lines()
            .map(|row| Vec::from_iter(row.split_whitespace()));
        rows.find(|row| row.first() == Some(&name))
            .expect("the row exists")
            .join(" ")
    };
    let headings = format!(
        "get-coordinate serfling {} Serf (Go 1.",
        env!("CARGO_PKG_VERSION")
    );
    assert!(
        find_row("get-coordinate").starts_with(&headings),
        "{report}"
    );
    assert!(
        find_row("serfling").contains("; compared with Serf (Go "),
        "{report}"
    );
    // The number of commands is a setting, so it has no ratio.
    assert_eq!(find_row("Completed"), "Completed 50 50");
    let latency_row = find_row("Latency");
    assert!(
        latency_row.contains(" times ") || latency_row.contains("the same"),
        "{report}"
    );

    let dir = tempfile::tempdir().expect("a temporary directory");
    let histogram_path = dir.path().join("times.hgrm");
    let histogram_flag = format!("-histogram={}", histogram_path.display());
    let load_flags = ["-duration=1s", "-interval=100ms", "-rate=500", "-poisson"];
    let csv = run_for_text_report(
        &address,
        &[&load_flags[..], &["-format=csv", &histogram_flag]].concat(),
    );
    let rows: Vec<&str> = csv.lines().collect();
    assert!(
        rows[0].starts_with("agent,workload,run,") && rows.len() >= 3,
        "{rows:?}"
    );
    assert!(
        rows.iter()
            .all(|row| row.split(',').count() == rows[0].split(',').count()),
        "{rows:?}"
    );
    let histogram = std::fs::read_to_string(histogram_path).expect("failed to read the histogram");
    assert!(histogram.trim_start().starts_with("Value ") && histogram.lines().count() > 10);
    let report = run_for_text_report(&address, &load_flags);
    // The first interval lasts longer if the machine is busy.
    let (interval_end, _) = report
        .trim_start()
        .split_once(" s  ")
        .expect("the benchmark prints an interval");
    assert!(matches!(interval_end.parse(), Ok(0.1..=1.0)), "{report}");
}

#[test]
fn comparison_histogram_covers_main_agent() {
    let main_agent = Agent::start(AgentKind::Serfling, &[]);
    let compared_agent = Agent::start(AgentKind::Serfling, &[]);
    let dir = tempfile::tempdir().expect("a temporary directory");
    let histogram_path = dir.path().join("times.hgrm");
    let compare_flag = format!("-compare={}", rpc_address(&compared_agent));
    let histogram_flag = format!("-histogram={}", histogram_path.display());
    let flags = [
        &compare_flag,
        &histogram_flag,
        "-repeat=1",
        "-duration=200ms",
        "stats",
    ];
    let run_reports = run_for_json_report(&rpc_address(&main_agent), &flags);
    // The runs are limited by time, so their command counts differ and the total identifies the
    // run.
    let histogram = std::fs::read_to_string(histogram_path).expect("failed to read the histogram");
    let last_row = histogram
        .lines()
        .next_back()
        .expect("the histogram has rows");
    let total_count = last_row
        .split_whitespace()
        .nth(2)
        .and_then(|count| count.parse().ok());
    assert_eq!(total_count, Some(read_counter(&run_reports[0], "answered")));
}

/// Starts a one-minute benchmark, and returns once it has printed an interval with responses.
fn start_long_run(agent: &Agent, arguments: &[&str]) -> std::process::Child {
    let mut command = new_command(AgentKind::Serfling.binary());
    command.args(["bench", "-duration=60s", "-interval=50ms"]);
    command.arg(format!("-rpc-addr={}", rpc_address(agent)));
    let command = command
        .args(arguments)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut child = command.spawn().expect("failed to start the benchmark");
    let stdout = child.stdout.as_mut().expect("stdout is piped");
    for line in BufReader::new(stdout).lines() {
        let line = line.expect("failed to read an interval");
        if !line.contains(" 0/s") {
            return child;
        }
    }
    panic!("the benchmark has ended: {:?}", child.wait_with_output());
}

#[test]
fn interrupted_run_prints_report_and_deletes_tag() {
    let agent = Agent::start(AgentKind::Serfling, &[]);
    let fetch_tags = || agent.connect().members().wait().unwrap()[0].tags().clone();
    let bench = start_long_run(&agent, &["tags"]);
    wait_for("the tag is set", || !fetch_tags().is_empty());
    // Signal twice, as `timeout(1)` does by signaling both the command and its process group.
    for _ in 0..2 {
        signal(bench.id(), Signal::TERM);
    }
    let output = bench
        .wait_with_output()
        .expect("failed to wait for the benchmark");
    let report = String::from_utf8_lossy(&output.stdout);
    assert!(report.contains("\nThroughput "), "{output:?}");
    // On a slow machine, responses can take longer than an interrupted run waits.
    let is_drained = !report.contains("\nUnanswered ");
    assert_eq!(output.status.success(), is_drained, "{output:?}");
    assert!(fetch_tags().is_empty());
}

#[test]
fn threshold_fails_on_partial_or_missing_measurement() {
    let agent = Agent::start(AgentKind::Serfling, &[]);
    let bench = start_long_run(&agent, &["-rate=100", "-threshold=p95<1h", "stats"]);
    signal(bench.id(), Signal::TERM);
    assert_eq!(bench.wait_with_output().unwrap().status.code(), Some(1));

    for (arguments, expected_code) in [
        ("-threshold=lost==0 fan-out", 0),
        ("-threshold=lost==0 -query-timeout=1m query", 0),
        ("-threshold=lost==0 event", 99),
        ("-threshold=lost==0 -query-timeout=1m query,event", 99),
        ("-threshold=lost==0 -subscribers=0 fan-out", 99),
        ("-threshold=duplicates==0 stats", 99),
        ("-threshold=service.p99<1h -rate=1000 event", 0),
        (
            "-threshold=service.p99<1h -rate=1000 -subscribers=1 fan-out",
            99,
        ),
        ("-threshold=service.p99<1h event", 99),
        ("-threshold=log_lines==0 stats", 99),
        ("-threshold=lost==0 members:1000000,query", 99),
        (
            "-threshold=lost==0 -subscribers=1 members:1000000,fan-out",
            99,
        ),
        (
            "-threshold=p99<1h -subscribers=0 -commands=20 members,fan-out",
            99,
        ),
        ("-threshold=errors==0 -commands=0 stats", 99),
        ("-threshold=errors==0 -repeat=0 stats", 1),
    ] {
        let arguments = format!("-commands=4 -clients=1 {arguments}");
        let output = run_bench(&rpc_address(&agent), &Vec::from_iter(arguments.split(' ')));
        assert_eq!(
            output.status.code(),
            Some(expected_code),
            "{arguments}: {output:?}"
        );
    }
}

#[test]
#[ignore = "slow"]
fn sweep_of_two_clusters_names_their_limit_and_plots_both() {
    let dir = tempfile::tempdir().unwrap();
    let config_path = dir.path().join("config.json");
    let plot_path = dir.path().join("plot.svg");
    std::fs::write(&config_path, r#"{"broadcast_rate": 4096}"#).unwrap();
    let config_flag = format!("-config-file={}", config_path.display());
    let senders = [(); 2].map(|()| Agent::start(AgentKind::Serfling, &[&config_flag]));
    let listeners = senders
        .each_ref()
        .map(|sender| Agent::join(AgentKind::Serfling, sender, "n2"));
    // At 400 bytes each, only ten events fit into a second, so the first step fails and ends the
    // search.
    let output = run_bench(
        &rpc_address(&senders[0]),
        &[
            "-sweep=100ms",
            "-rate=19",
            "-payload=400",
            "-duration=1s",
            "-timeout=1m",
            &format!("-listen={}", rpc_address(&listeners[0])),
            &format!("-compare={}", rpc_address(&senders[1])),
            &format!("-compare-listen={}", rpc_address(&listeners[1])),
            &format!("-plot={}", plot_path.display()),
        ],
    );
    let report = String::from_utf8_lossy(&output.stdout);
    let limit = "At 19/s: the agent reached broadcast_rate (";
    assert_eq!(report.matches(limit).count(), 2, "{output:?}");
    assert!(output.stderr.is_empty(), "{output:?}");
    let svg = std::fs::read_to_string(plot_path).unwrap();
    assert_eq!(svg.matches("<polyline").count(), 4, "{svg}");
    // Both clusters run the same version, so their labels need the addresses.
    for sender in &senders {
        let label = format!(
            "serfling {} at {}",
            env!("CARGO_PKG_VERSION"),
            rpc_address(sender)
        );
        assert!(svg.contains(&label), "{svg}");
        assert!(report.lines().next().unwrap().contains(&label), "{report}");
    }
}

#[test]
fn report_is_printed_if_agent_dies_midway() {
    let mut agent = Agent::start(AgentKind::Serfling, &[]);
    let bench = start_long_run(&agent, &["members"]);
    agent.child.kill().expect("failed to kill the agent");
    agent.wait_for_exit();
    let output = bench
        .wait_with_output()
        .expect("failed to wait for the benchmark");
    assert_eq!(output.status.code(), Some(1));
    let report = String::from_utf8_lossy(&output.stdout);
    assert!(
        report.contains("\nThroughput ") && report.contains("closed loop"),
        "{report}"
    );
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(stderr.contains("Error: the run ended early: "), "{stderr}");
}

#[test]
fn agent_client_limit_is_reported() {
    let agent = Agent::start(AgentKind::Serfling, &["-rpc-max-clients=3"]);
    let stderr = run_expecting_failure(&rpc_address(&agent), &["-clients=8"]);
    assert!(
        stderr.contains("the limit of 3 is reached") && stderr.contains("rpc_max_clients"),
        "{stderr}"
    );
}

#[test]
#[ignore = "slow"]
fn report_and_info_name_the_member_that_holds_the_sender_back() {
    // The small history lowers the rate limit so far that any machine reaches it, and still opens a
    // window.
    let config = r#"{"event_history_bytes": 800000, "user_event_size_limit": 9000}"#;
    let sender = Agent::start_with_config(AgentKind::Serfling, &[], Some(config));
    let _bystander = Agent::join(AgentKind::Serfling, &sender, "n2");
    let culprit = Agent::join_with(AgentKind::Serfling, &sender, "n3", &["-profile=wan"]);
    // At first, the recent joins are the cause.
    wait_for("bench names the member", || {
        let output = run_bench(
            &rpc_address(&sender),
            &["-payload=8000", "-duration=1s", "event"],
        );
        let warnings = String::from_utf8_lossy(&output.stderr);
        warnings.contains("by member n3: see window_closed_by")
            && !warnings.contains("broadcast_rate")
    });
    let stats = culprit.connect().stats().wait().unwrap();
    assert!(
        stats["flow_control"]["window_closed_by"].contains("wan"),
        "{stats:?}"
    );
}

#[test]
fn thread_without_connections_does_not_count_as_saturated() {
    let agent = Agent::start(AgentKind::Serfling, &[]);
    let arguments = ["-clients=1", "-threads=2", "-rate=10", "-duration=200ms"];
    // On a busy machine, the other thread can be preempted for most of a run.
    wait_for("a run has a low utilization", || {
        let report = run_for_json_report(&rpc_address(&agent), &arguments);
        report["generator_utilization"].as_f64().unwrap() < 0.9
    });
}

#[test]
fn sweep_without_latencies_sustains_no_rate() {
    let agent = Agent::start(AgentKind::Serfling, &[]);
    for load in [&["idle"][..], &["-subscribers=0", "fan-out"]] {
        let arguments = [
            &["-sweep=1s", "-rate=19", "-duration=50ms", "-timeout=1m"],
            load,
        ]
        .concat();
        let output = run_bench(&rpc_address(&agent), &arguments);
        assert_eq!(output.status.code(), Some(99), "{output:?}");
        let report = String::from_utf8_lossy(&output.stdout);
        assert!(report.contains("no latency was measured"), "{report}");
    }
}

#[test]
fn idle_workload_fails_if_its_connections_close() {
    // The setup reads only the start of this, so the rest arrives together with the end of the
    // stream.
    let mut response = b"\x82\xa5Error\xa0\xa3Seq\x00".to_vec();
    response.extend(b"\x82\xa5Error\xa0\xa3Seq\x07\x80".repeat(100));
    let address = start_fake_server(response.leak());
    // On a busy machine, a run can end before the server has closed the connection.
    wait_for("a run fails", || {
        let output = run_bench(&address, &["-clients=1", "-duration=100ms", "idle"]);
        let stderr = String::from_utf8_lossy(&output.stderr);
        output.status.code() == Some(1) && stderr.contains("closed 1 idle connection")
    });
}

#[test]
fn interrupted_run_reports_how_long_it_has_waited() {
    let agent = Agent::start(AgentKind::Serfling, &[]);
    let bench = start_long_run(&agent, &["members"]);
    agent.signal(Signal::STOP);
    signal(bench.id(), Signal::TERM);
    let output = bench.wait_with_output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(stderr.contains("had no response 1s after"), "{stderr}");
    assert!(!stderr.contains("raise -timeout"), "{stderr}");
}

#[test]
fn zero_timeout_does_not_shorten_the_load() {
    let agent = Agent::start(AgentKind::Serfling, &[]);
    let arguments = ["-timeout=0", "-duration=500ms", "idle"];
    let report = run_for_json_report(&rpc_address(&agent), &arguments);
    assert_eq!(report["until_seconds"], 0.5, "{report}");
}

#[test]
fn denied_join_does_not_count_as_an_expected_failure() {
    let config = r#"{"rpc_auth": "secret", "rpc_read_auth": "reader"}"#;
    let agent = Agent::start_with_config(AgentKind::Serfling, &[], Some(config));
    let arguments = ["-rpc-auth=reader", "-commands=3", "join"];
    let stderr = run_expecting_failure(&rpc_address(&agent), &arguments);
    assert!(stderr.starts_with("Error: Permission denied"), "{stderr}");
}

#[test]
fn csv_quotes_an_address_with_a_comma() {
    let dir = tempfile::tempdir().unwrap();
    let address = format!("unix:{}/a,\"b\".sock", dir.path().display());
    let flag = format!("-rpc-addr={address}");
    let _agent = Agent::spawn_on_ports(AgentKind::Serfling, &[&flag], (0, reserve_port()));
    let run = || run_bench(&address, &["-commands=5", "-format=csv"]);
    wait_for("the agent responds", || run().status.success());
    let csv = String::from_utf8(run().stdout).unwrap();
    let expected = format!(
        "\n\"unix:{}/a,\"\"b\"\".sock\",\"members\",1,",
        dir.path().display()
    );
    assert!(csv.contains(&expected), "{csv}");
}

#[test]
fn requests_can_call_a_name_of_the_user() {
    let dir = tempfile::tempdir().unwrap();
    let log = dir.path().join("calls");
    let handler = format!("-event-handler=request:lookup=echo >>{}", log.display());
    let agent = Agent::start(AgentKind::Serfling, &[&handler]);
    let address = rpc_address(&agent);
    let listen_flag = format!("-listen={address}");
    let flags = ["-commands=5", "-query-timeout=1m", &listen_flag];
    let report = run_for_json_report(
        &address,
        &[&flags[..], &["-request-name=lookup", "request"]].concat(),
    );
    assert_eq!(read_counter(&report, "answered"), 5);
    assert_eq!(std::fs::read(log).unwrap().len(), 5);

    let output = run_bench(
        &address,
        &[&flags[..], &["-request-name=typo", "request"]].concat(),
    );
    assert_eq!(output.status.code(), Some(1), "{output:?}");
}
