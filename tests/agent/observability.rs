//! Tests of the interfaces through which operators observe an agent: JSON logs, Prometheus and
//! statsd metrics, and `sd_notify` messages to the service manager.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{TcpStream, UdpSocket};
use std::os::unix::net::UnixDatagram;
use std::process::Stdio;
use std::time::UNIX_EPOCH;

use crate::common::agent::{Agent, AgentKind, LaunchOptions, reserve_port};
use crate::common::process::new_command;
use crate::common::{TEST_TIMEOUT, prerequisites, wait_for};

#[test]
fn log_json_writes_one_object_per_line() {
    let agent = Agent::start(AgentKind::Serfling, &["-log-json", "-log-level=debug"]);
    let client = agent.connect();
    client.broadcast("odd \"name\"", b"").wait().unwrap();
    wait_for("the event is logged", || agent.log().contains("odd"));
    let mut line_count = 0;
    for line in agent.log().lines() {
        let object: serde_json::Value = serde_json::from_str(line).unwrap();
        for field in ["time", "level", "message"] {
            assert!(object[field].is_string(), "{line}");
        }
        line_count += 1;
    }
    assert!(line_count > 10);
    let log = agent.log();
    for message in ["Serf agent running!", "Node name: 'n1'"] {
        assert!(log.contains(&format!("\"message\":\"{message}\"")), "{log}");
    }
}

/// Sends a raw HTTP request to `port` and reads the response until the agent closes the connection.
fn send_http_request(port: u16, request: &str) -> String {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
    stream.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
    stream.write_all(request.as_bytes()).unwrap();
    let mut response = String::new();
    let _ = stream.read_to_string(&mut response);
    response
}

/// Checks that each metric has help text, and runs promtool to check the format, names, types and
/// units.
fn assert_prometheus_conventions(exposition: &str) {
    for line in exposition.lines() {
        if let Some(name) = line
            .strip_prefix("# TYPE ")
            .and_then(|declaration| declaration.split(' ').next())
        {
            assert!(
                exposition.contains(&format!("# HELP {name} ")),
                "{name} has no description"
            );
        }
    }
    let mut promtool = new_command(prerequisites::find_binary("promtool"))
        .args(["check", "metrics"])
        .stdin(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut promtool_stdin = promtool.stdin.take().unwrap();
    promtool_stdin.write_all(exposition.as_bytes()).unwrap();
    drop(promtool_stdin);
    let output = promtool.wait_with_output().unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
}

#[test]
#[ignore = "needs promtool"]
fn alert_rules_pass_their_unit_tests() {
    let rule_tests_path = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/dist/prometheus/serfling.rules.test.yml"
    );
    let output = prerequisites::command(&["promtool", "test", "rules", rule_tests_path])
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
}

/// A rate needs two samples, and Prometheus scrapes once a minute by default.
#[test]
fn dashboard_rates_span_several_default_scrapes() {
    let dashboard = include_str!("../../dist/grafana/serfling.json");
    let short_range = regex::Regex::new(r"\[([0-9]+s|[1-3]m)\]").unwrap();
    assert_eq!(short_range.find(dashboard), None);
}

#[test]
#[ignore = "needs promtool"]
fn metrics_endpoint_reports_values_and_follows_prometheus_conventions() {
    let unix_secs = || UNIX_EPOCH.elapsed().unwrap().as_secs_f64();
    let started_at_secs = unix_secs();
    let port = reserve_port();
    let metrics_flag = format!("-metrics-addr=127.0.0.1:{port}");
    let agent = Agent::start(
        AgentKind::Serfling,
        &[&metrics_flag, "-event-handler=user=exit 1"],
    );
    let client = agent.connect();
    client.broadcast("x", b"").wait().unwrap();
    // Idle connections must not block other clients.
    let idle_connections: Vec<_> = (0..40)
        .map(|_| TcpStream::connect(("127.0.0.1", port)).unwrap())
        .collect();
    let mut response = String::new();
    // The CPU time is truncated to milliseconds, and every request adds some.
    wait_for("the handler has failed, and CPU time is reported", || {
        response = send_http_request(
            port,
            "GET /metrics HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: close\r\n\r\n",
        );
        response.contains("serfling_handlers_failed_total 1")
            && !response.contains("\nprocess_cpu_seconds_total 0.000\n")
    });
    drop(idle_connections);
    let (header_section, body) = response.split_once("\r\n\r\n").unwrap();
    assert!(header_section.starts_with("HTTP/1.1 200 OK"));
    let sample_value = |sample: &str| -> f64 {
        let parse_line = |line: &str| line.strip_prefix(sample)?.strip_prefix(' ')?.parse().ok();
        let value = body.lines().find_map(parse_line);
        value.unwrap_or_else(|| panic!("{sample}: {body}"))
    };
    assert_eq!(sample_value(r#"serfling_members{status="alive"}"#), 1.0);
    assert_eq!(sample_value(r#"serfling_members{status="failed"}"#), 0.0);
    assert_eq!(sample_value("serfling_serf_event_lamport_time"), 2.0);
    assert_eq!(sample_value("serfling_serf_encrypted"), 0.0);
    assert_eq!(sample_value(r#"serfling_problems{kind="tcp-only"}"#), 0.0);
    // The count includes HTTP connections that have not sent a request yet.
    assert!(sample_value("serfling_rpc_clients") >= 1.0);
    assert!(sample_value("serfling_rpc_requests_total") >= 1.0);
    assert!(sample_value("process_resident_memory_bytes") > 1e6);
    // These two expose a build that misreads the system's clocks. The margins cover rounding.
    let cpu_secs = sample_value("process_cpu_seconds_total");
    let cpu_secs_max = agent.cpu_ticks() as f64 / 100.0 + 1.0;
    assert!(cpu_secs > 0.0 && cpu_secs < cpu_secs_max, "{cpu_secs}");
    let start_secs = sample_value("process_start_time_seconds");
    let lifetime = started_at_secs - 2.0..unix_secs() + 2.0;
    assert!(lifetime.contains(&start_secs), "{start_secs}");
    assert!(sample_value("process_max_fds") >= 64.0);
    assert_eq!(sample_value("serfling_process_log_lines_lost_total"), 0.0);
    let version = env!("CARGO_PKG_VERSION");
    let build_info = format!("serfling_build_info{{version=\"{version}\"}}");
    assert_eq!(sample_value(&build_info), 1.0);
    for name in ["outage", "suspects", "tombstones"] {
        assert_eq!(sample_value(&format!("serfling_gossip_{name}")), 0.0);
    }
    // These counters can have any value. `sample_value` panics if a sample is missing.
    for name in ["packets_in", "probe_acks", "queue_drops"] {
        sample_value(&format!("serfling_gossip_{name}_total"));
    }
    for name in [
        "dropped_events",
        "dropped_lines",
        "dropped_responses",
        "events",
    ] {
        sample_value(&format!("serfling_rpc_{name}_total"));
    }
    assert_eq!(sample_value(r#"serfling_member_up{member="n1"}"#), 1.0);
    for name in ["handlers_duration", "loop_turn", "gossip_probe_round_trip"] {
        let type_line = format!("# TYPE serfling_{name}_seconds histogram\n");
        assert!(body.contains(&type_line), "{name}");
    }
    assert_prometheus_conventions(body);
    assert!(send_http_request(port, "GET / HTTP/1.0\r\n\r\n").starts_with("HTTP/1.1 404"));
    // 431 is "Request Header Fields Too Large".
    assert!(send_http_request(port, &"x".repeat(20_000)).starts_with("HTTP/1.1 431"));
}

#[test]
fn service_manager_is_notified_of_ready_and_stopping() {
    let dir = tempfile::tempdir().unwrap();
    let socket_path = dir.path().join("notify");
    let notify_socket = UnixDatagram::bind(&socket_path).unwrap();
    notify_socket.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
    let launch_options = LaunchOptions {
        shell_prelude: &format!("export NOTIFY_SOCKET={}", socket_path.display()),
        ..LaunchOptions::default()
    };
    let mut agent = Agent::start_with_launch_options(AgentKind::Serfling, &[], launch_options);
    let mut buffer = [0; 100];
    let mut receive_notification = || {
        let len = notify_socket.recv(&mut buffer).unwrap();
        String::from_utf8_lossy(&buffer[..len]).into_owned()
    };
    assert_eq!(receive_notification(), "READY=1");
    agent.signal(rustix::process::Signal::INT);
    assert_eq!(receive_notification(), "STOPPING=1");
    assert_eq!(agent.wait_for_exit().code(), Some(0));
}

#[test]
#[ignore = "needs serf"]
fn statsd_metric_names_match_serf() {
    for kind in AgentKind::BOTH {
        let collector = UdpSocket::bind("127.0.0.1:0").unwrap();
        collector.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
        let addr = collector.local_addr().unwrap();
        let config = format!(r#"{{"statsd_addr": "{addr}"}}"#);
        let agent = Agent::start_with_config(kind, &[], Some(&config));
        let client = agent.connect();
        client.broadcast("deploy", b"").wait().unwrap();
        let expected_names = [
            "serf-agent.serf.member.join",
            "serf-agent.serf.events",
            "serf-agent.serf.events.deploy",
            "serf-agent.agent.ipc.accept",
            "serf-agent.agent.ipc.command",
        ];
        let mut received_names = BTreeSet::new();
        let mut buffer = [0; 4096];
        while !expected_names
            .iter()
            .all(|name| received_names.contains(*name))
        {
            let len = collector.recv(&mut buffer).unwrap();
            let datagram = String::from_utf8_lossy(&buffer[..len]).into_owned();
            // A statsd counter has the format `NAME:COUNT|c`.
            for line in datagram.lines().filter(|line| line.ends_with("|c")) {
                let (name, count_and_type) = line.split_once(':').unwrap();
                assert!(
                    count_and_type
                        .trim_end_matches("|c")
                        .parse::<f64>()
                        .unwrap()
                        > 0.0
                );
                received_names.insert(name.to_owned());
            }
        }
        println!("{kind:?}: {received_names:?}");
    }
}

const SELF_JOIN_NOTICE: &str = "The join reached only this node itself";

#[test]
fn join_to_a_namesake_is_not_reported_as_a_self_join() {
    let original = Agent::start(AgentKind::Serfling, &[]);
    let join_flag = format!("-retry-join=127.0.0.1:{}", original.gossip_port);
    let ports = (reserve_port(), reserve_port());
    let namesake = Agent::spawn_on_ports(AgentKind::Serfling, &[&join_flag], ports);
    // Either node can lose the conflict, and then exits.
    wait_for("the conflict is resolved", || {
        (original.log() + &namesake.log()).contains("shutdown complete")
    });
    let log = namesake.log();
    assert!(!log.contains(SELF_JOIN_NOTICE), "{log}");
}

#[test]
fn self_join_is_reported_only_without_peers() {
    for flag in ["-join", "-retry-join"] {
        let rpc_port = reserve_port();
        let gossip_port = reserve_port();
        let address = format!("127.0.0.1:{gossip_port}");
        let agent = Agent::start_on_ports(
            AgentKind::Serfling,
            &[&format!("{flag}={address}")],
            (rpc_port, gossip_port),
        );
        wait_for("the self-join notice", || {
            agent.log().contains(SELF_JOIN_NOTICE)
        });
        assert!(
            agent
                .log()
                .contains("Join completed. Synced with 1 initial agents")
        );
        let run_join =
            || crate::common::cli::run(AgentKind::Serfling, rpc_port, &["join", &address]);
        let output = run_join();
        let warning = String::from_utf8_lossy(&output.stderr);
        assert!(
            output.status.success() && warning.contains("reached only itself"),
            "{output:?}"
        );

        let peer = Agent::start(
            AgentKind::Serfling,
            &["-node=n2", &format!("{flag}={address}")],
        );
        wait_for("the join", || peer.log().contains("Join completed"));
        // Use an event as a barrier: once it is logged, any notice about the join would have been
        // logged too.
        peer.connect().broadcast("marker", b"").wait().unwrap();
        wait_for("the marker event is logged", || {
            peer.log().contains("marker")
        });
        assert!(!peer.log().contains(SELF_JOIN_NOTICE), "{}", peer.log());
        wait_for("the join no longer warns", || run_join().stderr.is_empty());
    }
}
