//! Checks that the load generator does not report its own round trips as the limit of an agent.

use std::time::Duration;

use super::proxy::{Proxy, ProxyOptions};
use super::{read_counter, run_bench, run_for_json_report};
use crate::common::agent::{Agent, AgentKind};

#[test]
fn connections_are_set_up_concurrently() {
    let agent = Agent::start(AgentKind::Serfling, &[]);
    // No handshake is answered until all 20 connections are open.
    let options = ProxyOptions {
        group_size: 20,
        ..ProxyOptions::default()
    };
    let proxy = Proxy::start(&agent, options);
    let arguments = [
        "-clients=10",
        "-idle=8",
        "-idle-streams=4",
        "-monitors=2",
        "-threads=2",
        "-commands=30",
        "members",
    ];
    let report = run_for_json_report(&proxy.address, &arguments);
    assert_eq!(read_counter(&report, "answered"), 30, "{report}");
}

#[test]
#[cfg(target_os = "linux")]
#[ignore = "slow"]
fn pending_connect_does_not_hold_up_other_clients() {
    use std::net::{TcpListener, TcpStream};

    use crate::common::mock_server::send_response;
    use crate::common::raw::u64_field;

    // Linux ignores attempts to connect to a port whose accept queue is full.
    let full_listener = TcpListener::bind("127.0.0.1:0").unwrap();
    rustix::net::listen(&full_listener, 0).unwrap();
    let full_address = full_listener.local_addr().unwrap();
    let server = std::thread::spawn(move || {
        // The queue fills up during the initial check, which any response satisfies.
        let (mut checked, _) = full_listener.accept().unwrap();
        let queued = TcpStream::connect(full_address).unwrap();
        let header = rmpv::decode::read_value(&mut checked).unwrap();
        rmpv::decode::read_value(&mut checked).unwrap();
        send_response(&mut checked, u64_field(&header, "Seq"), "no", None);
        (full_listener, queued, checked)
    });

    let agent = Agent::start(AgentKind::Serfling, &[]);
    let send_flag = format!("-send={full_address}");
    let arguments = [
        &send_flag,
        "-clients=2",
        "-commands=50",
        "-duration=1m",
        "-timeout=3s",
        "-format=json",
        "connect",
    ];
    let output = run_bench(&super::rpc_address(&agent), &arguments);
    let report = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"));
    server.join().unwrap();
    assert_eq!(read_counter(&report, "answered"), 49, "{report}");
    assert_eq!(read_counter(&report, "unanswered"), 1, "{report}");
}

#[test]
#[ignore = "slow"]
fn sweep_that_is_limited_by_commands_in_flight_names_depth() {
    let agent = Agent::start(AgentKind::Serfling, &[]);
    let options = ProxyOptions {
        delay: Duration::from_millis(200),
        ..ProxyOptions::default()
    };
    let proxy = Proxy::start(&agent, options);
    // One command in flight allows five per second, so the first step fails and ends the search.
    let arguments = [
        "-sweep=1m",
        "-rate=19",
        "-duration=500ms",
        "-clients=1",
        "-depth=1",
    ];
    let output = run_bench(&proxy.address, &arguments);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(stderr.contains("-depth"), "{output:?}");
}
