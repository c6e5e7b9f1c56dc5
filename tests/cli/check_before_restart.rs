//! Tests of `agent -check` beside the running agent, whose own ports must not count as conflicts.

use std::net::{Ipv6Addr, SocketAddr, TcpListener, UdpSocket};
use std::os::unix::net::UnixListener;

use socket2::{Domain, Socket, Type};

use crate::common::agent::AgentKind::Serfling;
use crate::common::agent::{Agent, reserve_port};
use crate::common::cli::run;

/// Whether the check accepts the name and addresses of `agent` with a new configuration file and
/// further flags.
fn is_accepted(agent: &Agent, config: &str, flags: &[&str]) -> bool {
    let config_path = agent.dir().join("new.json");
    std::fs::write(&config_path, config).unwrap();
    let arguments = [
        "agent",
        "-check",
        "-node=n1",
        &format!("-bind=127.0.0.1:{}", agent.gossip_port),
        &format!("-rpc-addr=127.0.0.1:{}", agent.rpc_port),
        &format!("-config-file={}", config_path.display()),
    ];
    let output = run(Serfling, 1, &[&arguments, flags].concat());
    let is_in_use = String::from_utf8_lossy(&output.stderr).contains("already in use");
    assert!(output.status.success() || is_in_use, "{output:?}");
    output.status.success()
}

#[test]
fn check_accepts_added_changed_or_removed_auth_token() {
    let old_token = r#"{"rpc_auth": "old"}"#;
    let new_token = r#"{"rpc_auth": "new"}"#;
    for (running, new) in [("{}", new_token), (old_token, new_token), (old_token, "{}")] {
        let agent = Agent::start_with_config(Serfling, &[], Some(running));
        assert!(is_accepted(&agent, new, &[]), "{running} to {new}");
        // A second agent cannot have the same RPC port.
        let bind_flag = format!("-bind=127.0.0.1:{}", reserve_port());
        assert!(!is_accepted(&agent, new, &["-node=n2", &bind_flag]));
    }
}

#[test]
fn check_tells_the_agents_addresses_from_those_of_other_processes() {
    let dir = tempfile::tempdir().unwrap();
    let own_port = reserve_port();
    let own_flags = [
        &*format!("-metrics-addr=127.0.0.1:{own_port}"),
        &*format!("-dns-addr=0.0.0.0:{}", reserve_port()),
        &*format!("-http-addr=unix:{}/own", dir.path().display()),
    ];
    let agent = Agent::start(Serfling, &own_flags);
    // Neither another IP address nor another protocol conflicts with the agent's port.
    let neighbor = TcpListener::bind(("127.0.0.2", own_port)).unwrap();
    let _udp_neighbor = UdpSocket::bind(("127.0.0.1", own_port)).unwrap();
    let udp_socket = UdpSocket::bind(("127.0.0.1", reserve_port())).unwrap();
    let _unix_listener = UnixListener::bind(dir.path().join("other")).unwrap();
    let tcp_addr = neighbor.local_addr().unwrap();
    let udp_addr = udp_socket.local_addr().unwrap();
    for config in ["{}", r#"{"rpc_auth": "new"}"#] {
        assert!(is_accepted(&agent, config, &own_flags), "{config}");
        for flag in [
            format!("-metrics-addr={tcp_addr}"),
            format!("-bind={tcp_addr}"),
            format!("-bind={udp_addr}"),
            format!("-dns-addr={udp_addr}"),
            format!("-http-addr=unix:{}/other", dir.path().display()),
        ] {
            assert!(!is_accepted(&agent, config, &[&flag]), "{config} {flag}");
        }
    }
}

#[test]
fn check_ignores_another_socket_that_was_bound_with_the_same_path() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("http");
    let _namesake = UnixListener::bind(&path).unwrap();
    std::fs::remove_file(&path).unwrap();
    let flag = format!("-http-addr=unix:{}", path.display());
    let agent = Agent::start(Serfling, &[&flag]);
    assert!(is_accepted(&agent, "{}", &[&flag]));
}

#[test]
fn check_rejects_a_wildcard_only_if_it_covers_the_address() {
    let agent = Agent::start(Serfling, &[]);
    let port = reserve_port();
    let _occupant = TcpListener::bind(("0.0.0.0", port)).unwrap();
    let flag = format!("-metrics-addr=127.0.0.1:{port}");
    // gVisor lets the two addresses share a port.
    let can_share = TcpListener::bind(("127.0.0.1", port)).is_ok();
    assert_eq!(is_accepted(&agent, "{}", &[&flag]), can_share);

    // The kernel may lack IPv6.
    let Ok(neighbor) = Socket::new(Domain::IPV6, Type::STREAM, None) else {
        return;
    };
    neighbor.set_only_v6(true).unwrap();
    let wildcard = SocketAddr::from((Ipv6Addr::UNSPECIFIED, agent.gossip_port));
    neighbor.bind(&wildcard.into()).unwrap();
    neighbor.listen(1).unwrap();
    assert!(is_accepted(&agent, "{}", &[]));
}

#[test]
fn check_rejects_two_services_on_an_address_of_the_agent() {
    let agent = Agent::start(Serfling, &[]);
    for flag in [
        format!("-metrics-addr=127.0.0.1:{}", agent.rpc_port),
        format!("-http-addr=127.0.0.1:{}", agent.gossip_port),
        format!("-dns-addr=0.0.0.0:{}", agent.rpc_port),
    ] {
        assert!(!is_accepted(&agent, "{}", &[&flag]), "{flag}");
    }
    let flag = format!("-metrics-addr=127.0.0.2:{}", agent.rpc_port);
    assert!(is_accepted(&agent, "{}", &[&flag]));
}
