//! The agent's operational interfaces: logs, metrics and service manager notifications.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{TcpStream, UdpSocket};
use std::os::unix::net::UnixDatagram;
use std::process::{Command, Stdio};

use crate::common::agent::{Agent, Kind, Surroundings, free_port};
use crate::common::{needs, wait_for};

#[test]
fn the_log_can_be_json() {
    let agent = Agent::start(Kind::Serfling, &["-log-json", "-log-level=debug"]);
    let mut client = agent.connect();
    client.user_event("odd \"name\"", b"", false).unwrap();
    wait_for("the event is logged", || agent.log().contains("odd"));
    let mut lines = 0;
    for line in agent.log().lines() {
        let object: serde_json::Value = serde_json::from_str(line).unwrap();
        for key in ["time", "level", "message"] {
            assert!(object[key].is_string(), "{line}");
        }
        lines += 1;
    }
    assert!(lines > 10);
    let log = agent.log();
    for said in ["Serf agent running!", "Node name: 'n1'"] {
        assert!(log.contains(&format!("\"message\":\"{said}\"")), "{log}");
    }
}

/// Sends a request to the metrics port and reads the whole response.
fn fetch(port: u16, request: &str) -> String {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
    stream
        .set_read_timeout(Some(crate::common::PATIENCE))
        .unwrap();
    stream.write_all(request.as_bytes()).unwrap();
    let mut answer = String::new();
    let _ = stream.read_to_string(&mut answer);
    answer
}

/// Checks that each metric has help text, and runs promtool to check the format, names, types and units.
fn check_conventions(page: &str) {
    for line in page.lines() {
        if let Some(name) = line
            .strip_prefix("# TYPE ")
            .and_then(|rest| rest.split(' ').next())
        {
            assert!(
                page.contains(&format!("# HELP {name} ")),
                "{name} has no description"
            );
        }
    }
    let mut tool = Command::new(needs::program("promtool"))
        .args(["check", "metrics"])
        .stdin(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut input = tool.stdin.take().unwrap();
    input.write_all(page.as_bytes()).unwrap();
    drop(input);
    let said = tool.wait_with_output().unwrap();
    assert!(
        said.status.success(),
        "{}",
        String::from_utf8_lossy(&said.stderr)
    );
}

#[test]
#[ignore = "needs promtool"]
fn alert_rules_fire_on_lost_events() {
    let tests = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/dist/prometheus/serfling.rules.test.yml"
    );
    let output = needs::command(&["promtool", "test", "rules", tests])
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
}

#[test]
#[ignore = "needs promtool"]
fn metrics_follow_prometheus_conventions() {
    let port = free_port();
    let metrics = format!("-metrics-addr=127.0.0.1:{port}");
    let agent = Agent::start(Kind::Serfling, &[&metrics, "-event-handler=user=exit 1"]);
    let mut client = agent.connect();
    client.user_event("x", b"", false).unwrap();
    // Idle connections must not block other clients.
    let silent: Vec<_> = (0..40)
        .map(|_| TcpStream::connect(("127.0.0.1", port)).unwrap())
        .collect();
    let mut page = String::new();
    wait_for("the handler has failed", || {
        page = fetch(
            port,
            "GET /metrics HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: close\r\n\r\n",
        );
        page.contains("serfling_handlers_failed_total 1")
    });
    drop(silent);
    let (head, body) = page.split_once("\r\n\r\n").unwrap();
    assert!(head.starts_with("HTTP/1.1 200 OK"));
    let value = |sample: &str| -> f64 {
        let value = |line: &str| line.strip_prefix(sample)?.strip_prefix(' ')?.parse().ok();
        let value = body.lines().find_map(value);
        value.unwrap_or_else(|| panic!("{sample}: {body}"))
    };
    assert_eq!(value(r#"serfling_members{status="alive"}"#), 1.0);
    assert_eq!(value(r#"serfling_members{status="failed"}"#), 0.0);
    assert_eq!(value("serfling_serf_event_lamport_time"), 2.0);
    assert_eq!(value("serfling_serf_encrypted"), 0.0);
    // The count includes HTTP connections that have not sent a request yet.
    assert!(value("serfling_rpc_clients") >= 1.0);
    assert!(value("serfling_rpc_requests_total") >= 1.0);
    assert!(value("process_resident_memory_bytes") > 1e6);
    assert!(value("process_cpu_seconds_total") > 0.0);
    assert!(value("process_start_time_seconds") > 1.7e9);
    assert!(value("process_max_fds") >= 64.0);
    assert_eq!(value("serfling_process_log_lines_lost_total"), 0.0);
    let version = env!("CARGO_PKG_VERSION");
    let build = format!("serfling_build_info{{version=\"{version}\"}}");
    assert_eq!(value(&build), 1.0);
    for name in ["outage", "snapshot_missing", "suspects", "tombstones"] {
        assert_eq!(value(&format!("serfling_gossip_{name}")), 0.0);
    }
    for name in ["packets_in", "probe_acks", "queue_drops"] {
        value(&format!("serfling_gossip_{name}_total"));
    }
    for name in [
        "dropped_events",
        "dropped_lines",
        "dropped_responses",
        "events",
    ] {
        value(&format!("serfling_rpc_{name}_total"));
    }
    assert_eq!(value(r#"serfling_member_up{member="n1"}"#), 1.0);
    for name in ["handlers_duration", "loop_turn", "gossip_probe_round_trip"] {
        let kind = format!("# TYPE serfling_{name}_seconds histogram\n");
        assert!(body.contains(&kind), "{name}");
    }
    check_conventions(body);
    assert!(fetch(port, "GET / HTTP/1.0\r\n\r\n").starts_with("HTTP/1.1 404"));
    assert!(fetch(port, &"x".repeat(20_000)).starts_with("HTTP/1.1 431"));
}

#[test]
fn service_manager_is_notified_of_ready_and_stopping() {
    let folder = tempfile::tempdir().unwrap();
    let socket = folder.path().join("notify");
    let manager = UnixDatagram::bind(&socket).unwrap();
    manager
        .set_read_timeout(Some(crate::common::PATIENCE))
        .unwrap();
    let surroundings = Surroundings {
        shell: &format!("export NOTIFY_SOCKET={}", socket.display()),
        ..Surroundings::default()
    };
    let (logs, ports) = (tempfile::tempdir().unwrap(), (free_port(), free_port()));
    let mut agent = Agent::start_in_environment(logs, Kind::Serfling, &[], surroundings, ports);
    let mut buffer = [0; 100];
    let mut hear = || {
        let length = manager.recv(&mut buffer).unwrap();
        String::from_utf8_lossy(&buffer[..length]).into_owned()
    };
    assert_eq!(hear(), "READY=1");
    agent.signal(rustix::process::Signal::INT);
    assert_eq!(hear(), "STOPPING=1");
    assert_eq!(agent.wait_exit().code(), Some(0));
}

#[test]
#[ignore = "needs serf"]
fn statsd_metric_names_match_serf() {
    let mut names = Vec::new();
    for kind in Kind::BOTH {
        let collector = UdpSocket::bind("127.0.0.1:0").unwrap();
        collector
            .set_read_timeout(Some(crate::common::PATIENCE))
            .unwrap();
        let addr = collector.local_addr().unwrap();
        let config = format!(r#"{{"statsd_addr": "{addr}"}}"#);
        let agent = Agent::start_with(kind, &[], Some(&config));
        let mut client = agent.connect();
        client.user_event("deploy", b"", false).unwrap();
        let expected = [
            "serf-agent.serf.member.join",
            "serf-agent.serf.events",
            "serf-agent.serf.events.deploy",
            "serf-agent.agent.ipc.accept",
            "serf-agent.agent.ipc.command",
        ];
        let mut seen = BTreeSet::new();
        let mut buffer = [0; 4096];
        while !expected.iter().all(|name| seen.contains(*name)) {
            let length = collector.recv(&mut buffer).unwrap();
            let text = String::from_utf8_lossy(&buffer[..length]).into_owned();
            for line in text.lines().filter(|line| line.ends_with("|c")) {
                let (name, value) = line.split_once(':').unwrap();
                assert!(value.trim_end_matches("|c").parse::<f64>().unwrap() > 0.0);
                seen.insert(name.to_owned());
            }
        }
        names.push(seen);
    }
    println!("the reference's: {:?}, ours: {:?}", names[0], names[1]);
}

#[test]
fn joining_only_the_local_node_is_reported() {
    const ONLY_SELF: &str = "The join reached only this node itself";
    for flag in ["-join", "-retry-join"] {
        let (rpc, gossip) = (free_port(), free_port());
        let address = format!("127.0.0.1:{gossip}");
        let agent = Agent::start_at(
            Kind::Serfling,
            &[&format!("{flag}={address}")],
            (rpc, gossip),
        );
        wait_for("the note", || agent.log().contains(ONLY_SELF));
        assert!(
            agent
                .log()
                .contains("Join completed. Synced with 1 initial agents")
        );
        let join = || crate::common::cli::run(Kind::Serfling, rpc, &["join", &address]);
        let output = join();
        let warning = String::from_utf8_lossy(&output.stderr);
        assert!(
            output.status.success() && warning.contains("reached only itself"),
            "{output:?}"
        );

        let other = Agent::start(Kind::Serfling, &["-node=n2", &format!("{flag}={address}")]);
        wait_for("the join", || other.log().contains("Join completed"));
        // The agent handles this request after it has logged everything about the join.
        other.connect().user_event("marker", b"", false).unwrap();
        wait_for("the marker", || other.log().contains("marker"));
        assert!(!other.log().contains(ONLY_SELF), "{}", other.log());
        wait_for("no more warning", || join().stderr.is_empty());
    }
}
