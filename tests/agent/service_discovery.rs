//! Tests service discovery over DNS and HTTP with real clients: `dig`, `host`, dnspython, HAProxy
//! and Prometheus.

use std::io::Write;
use std::net::TcpStream;

use rustix::process::Signal;

use crate::common::agent::{Agent, AgentKind, reserve_port};
use crate::common::namespace::{Namespace, NamespacedAgent};
use crate::common::process::new_command;
use crate::common::{ChildGuard, cli, prerequisites, wait_for};

/// Runs a tool from Debian's bind9-dnsutils and returns its output.
fn run_dns_tool(tool: &str, args: &str) -> String {
    let mut command = new_command(prerequisites::find_binary(tool));
    let output = command.args(args.split(' ')).output().unwrap();
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Runs `dig +short` against the given port and returns the records, sorted.
fn dig(port: u16, args: &str) -> Vec<String> {
    let output = run_dns_tool("dig", &format!("-p {port} +short {args}"));
    let mut lines: Vec<String> = output.lines().map(str::to_owned).collect();
    lines.sort();
    lines
}

#[test]
#[ignore = "needs serf"]
fn dns_resolves_members_until_failure() {
    let port = reserve_port();
    let dns_flag = format!("-dns-addr=127.0.0.1:{port}");
    let shared_flags = ["-tag=role=web", "-tag=port=80", "-profile=local"];
    let agent = Agent::start(
        AgentKind::Serfling,
        &[&shared_flags[..], &[&*dns_flag]].concat(),
    );
    let mut peer = Agent::join_with(AgentKind::GoSerf, &agent, "web2", &shared_flags);
    wait_for("the peer joins", || {
        agent.log().contains("EventMemberJoin: web2")
    });
    // The fields of an SRV record are priority, weight, port and target. The port comes from the
    // `port` tag.
    let expected_records = ["1 1 80 n1.node.serf.", "1 1 80 web2.node.serf."];
    for transport in ["+notcp", "+tcp", "+noedns"] {
        let records = dig(
            port,
            &format!("@127.0.0.1 {transport} web.role.tag.serf SRV"),
        );
        assert_eq!(records, expected_records, "{transport}");
    }
    assert_eq!(dig(port, "@127.0.0.1 WEB2.node.serf"), ["127.0.0.1"]);
    let python_script = format!(
        "import dns.resolver as d; r = d.Resolver(configure=False); r.nameservers, r.port = ['127.0.0.1'], {port}; \
         print(*sorted(str(a.target) for a in r.resolve('web.role.tag.serf', 'SRV')))"
    );
    // `python-clients` is a Python interpreter that has the third-party client libraries, including
    // dnspython.
    let python_output = new_command(prerequisites::find_binary("python-clients"))
        .args(["-c", &python_script])
        .output()
        .unwrap();
    assert_eq!(
        String::from_utf8_lossy(&python_output.stdout),
        "n1.node.serf. web2.node.serf.\n"
    );
    let host_output = run_dns_tool("host", &format!("-p {port} web2.node.serf 127.0.0.1"));
    assert!(
        host_output.contains("web2.node.serf has address 127.0.0.1"),
        "{host_output}"
    );

    // The record must be gone at the first lookup after the agent detects the failure.
    peer.child.kill().unwrap();
    wait_for("the peer is declared failed", || {
        agent.log().contains("EventMemberFailed: web2")
    });
    let response = run_dns_tool("dig", &format!("-p {port} @127.0.0.1 web2.node.serf"));
    assert!(response.contains("status: NXDOMAIN"), "{response}");
    assert_eq!(
        dig(port, "@127.0.0.1 web.role.tag.serf SRV"),
        expected_records[..1]
    );
}

#[test]
#[ignore = "needs dig, namespaces"]
fn dns_wildcard_bind_is_dual_stack_and_warns() {
    // A new namespace has an IPv6 loopback address even if the host has disabled its own.
    let namespace = Namespace::new();
    let flags = "-node=n1 -bind=127.0.0.1 -dns-addr=0.0.0.0:8600 -dns-domain=home.arpa";
    let flags = Vec::from_iter(flags.split(' '));
    let mut agent = NamespacedAgent::spawn(&namespace, AgentKind::Serfling, &flags);
    assert!(agent.wait_until_serving(), "{}", agent.log());
    agent.wait_for_log("anyone who can connect can read");
    for server in ["@127.0.0.1", "@::1"] {
        for transport in ["+notcp", "+tcp"] {
            let command = format!("dig -p 8600 +short {server} {transport} n1.node.home.arpa");
            let records = namespace.run(&Vec::from_iter(command.split(' ')));
            assert_eq!(records.trim(), "127.0.0.1", "{command}");
        }
    }
}

fn dns_status(port: u16, name: &str) -> String {
    let response = run_dns_tool("dig", &format!("-p {port} @127.0.0.1 {name}"));
    let (_, status) = response.split_once("status: ").unwrap();
    status.split(',').next().unwrap().to_owned()
}

#[test]
#[ignore = "needs dig"]
fn agent_denies_no_member_until_it_has_found_its_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let snapshot_path = dir.path().join("snapshot");
    // Nothing listens on port 9. The seed keeps the agent from giving up on its former peer.
    std::fs::write(
        &snapshot_path,
        "alive: n1 127.0.0.1:1\nalive: web1 127.0.0.2:9\n",
    )
    .unwrap();
    let [port, http_port, gossip_port] = [(); 3].map(|()| reserve_port());
    let flags = [
        &*format!("-dns-addr=127.0.0.1:{port}"),
        &format!("-http-addr=127.0.0.1:{http_port}"),
        &format!("-snapshot={}", snapshot_path.display()),
        &format!("-retry-join=127.0.0.1:{gossip_port}"),
        "-retry-join=127.0.0.2:9",
        "-tag=role=web",
    ];
    let ports = (reserve_port(), gossip_port);
    let agent = Agent::start_on_ports(AgentKind::Serfling, &flags, ports);
    let get = |path: &str| {
        let mut stream = TcpStream::connect(("127.0.0.1", http_port)).unwrap();
        write!(stream, "GET {path} HTTP/1.0\r\n\r\n").unwrap();
        std::io::read_to_string(stream).unwrap()
    };
    wait_for("the agent has joined itself", || {
        agent.log().contains("Join completed")
    });
    for name in [
        "web1.node.serf",
        "web.role.tag.serf",
        "all.serf",
        "-x 127.0.0.2",
    ] {
        assert_eq!(dns_status(port, name), "SERVFAIL", "{name}");
    }
    for name in ["self.serf", "n1.node.serf", "-x 127.0.0.1", "serf SOA"] {
        assert_eq!(dns_status(port, name), "NOERROR", "{name}");
    }
    let targets = get("/v1/sd/prometheus?port=9946");
    assert!(
        targets.contains(" 200 ") && targets.contains("127.0.0.2:9946"),
        "{targets}"
    );
    // The alert for a node that is cut off needs this series.
    assert!(get("/metrics").contains("serfling_problems{kind=\"not-joined\"} 1"));

    let peer = Agent::join(AgentKind::Serfling, &agent, "n2");
    wait_for("the agent answers", || {
        dns_status(port, "none.node.serf") == "NXDOMAIN"
    });
    drop((agent, peer));

    // Without memories, the same seed is the first node of its cluster.
    std::fs::remove_file(&snapshot_path).unwrap();
    let _agent = Agent::start_on_ports(AgentKind::Serfling, &flags, ports);
    wait_for("the first node answers", || {
        dns_status(port, "web.role.tag.serf") == "NOERROR"
    });
}

#[test]
#[ignore = "needs dig"]
fn restarted_agent_answers_once_no_member_is_left_to_wait_for() {
    for (departure, is_seed) in [("leave", true), ("prune", true), ("kill", false)] {
        let dir = tempfile::tempdir().unwrap();
        let snapshot_path = dir.path().join("snapshot");
        let dns_port = reserve_port();
        let ports = (reserve_port(), reserve_port());
        let mut peer = Agent::start(AgentKind::Serfling, &["-node=n2", "-profile=local"]);
        let own_seed_flag = format!("-retry-join=127.0.0.1:{}", ports.1);
        let flags = [
            &*format!("-dns-addr=127.0.0.1:{dns_port}"),
            &format!("-snapshot={}", snapshot_path.display()),
            &format!("-retry-join=127.0.0.1:{}", peer.gossip_port),
            if is_seed { &own_seed_flag } else { "-rejoin" },
            "-rejoin",
            "-profile=local",
            "-tag=role=web",
        ];
        let mut agent = Agent::start_on_ports(AgentKind::Serfling, &flags, ports);
        wait_for("the agents meet", || peer.log().contains("Join: n1"));
        if departure == "kill" {
            peer.child.kill().unwrap();
        } else {
            peer.signal(Signal::INT);
            wait_for("the peer leaves", || agent.log().contains("Leave: n2"));
        }
        peer.wait_for_exit();
        if departure == "prune" {
            let arguments = ["force-leave", "-prune", "n2"];
            assert!(
                cli::run(AgentKind::Serfling, ports.0, &arguments)
                    .status
                    .success()
            );
        }
        agent.signal(Signal::TERM);
        agent.wait_for_exit();

        let _agent = Agent::start_on_ports(AgentKind::Serfling, &flags, ports);
        wait_for(departure, || {
            dig(dns_port, "@127.0.0.1 web.role.tag.serf") == ["127.0.0.1"]
        });
    }
}

#[test]
#[ignore = "needs dig"]
fn new_node_that_is_no_seed_waits_for_its_cluster() {
    let port = reserve_port();
    let dns_flag = format!("-dns-addr=127.0.0.1:{port}");
    let flags = [&*dns_flag, "-retry-join=127.0.0.1:9", "-tag=role=web"];
    let agent = Agent::start(AgentKind::Serfling, &flags);
    wait_for("the join fails", || agent.log().contains("Join failed"));
    assert_eq!(dns_status(port, "web.role.tag.serf"), "SERVFAIL");
}

/// A Python script that prints the page at a URL.
const HTTP_GET_SCRIPT: &str =
    "import sys, urllib.request as u; print(u.urlopen(sys.argv[1], timeout=5).read().decode())";

/// Runs HAProxy and Prometheus with the configurations from `docs/dns.md` and `docs/http.md`.
#[test]
#[ignore = "needs namespaces"]
fn haproxy_and_prometheus_find_members() {
    let namespace = Namespace::new();
    namespace.add_interface("lan");
    let dir = tempfile::tempdir().unwrap();
    let start_member = |host_number: u8, extra_flags: &str| {
        namespace.ip(&format!("address add 10.7.0.{host_number}/24 dev lan"));
        let flags = format!(
            "-node=web{host_number} -bind=10.7.0.{host_number} -metrics-addr=10.7.0.{host_number} -tag=role=web -tag=port=9946 \
             -profile=local {extra_flags}"
        );
        let flags: Vec<&str> = flags.split_whitespace().collect();
        let mut agent = NamespacedAgent::spawn(&namespace, AgentKind::Serfling, &flags);
        assert!(agent.wait_until_serving(), "{}", agent.log());
        agent
    };
    // The documented configuration has a placeholder for the read-only token.
    let config_path = dir.path().join("tokens.json");
    std::fs::write(
        &config_path,
        r#"{"rpc_auth": "secret", "rpc_read_auth": "TOKEN"}"#,
    )
    .unwrap();
    let seed_flags = format!(
        "-dns-addr=127.0.0.1 -http-addr=127.0.0.1 -config-file={}",
        config_path.display()
    );
    let seed = start_member(1, &seed_flags);
    let _joiner = start_member(
        2,
        "-retry-join=10.7.0.1 -retry-interval=1s -rpc-addr=127.0.0.1:7474",
    );
    seed.wait_for_log("EventMemberJoin: web2");

    // Starts a service whose configuration is the first code block of `language` in a documentation
    // page. The block is saved to a file named after the language.
    let start_documented_service = |docs_page: &str, language: &str, command_line: &[&str]| {
        let (_, config_block) = docs_page.split_once(&format!("```{language}\n")).unwrap();
        std::fs::write(
            dir.path().join(language),
            config_block.split("```").next().unwrap(),
        )
        .unwrap();
        let log = std::fs::File::create(dir.path().join("log")).unwrap();
        let mut command = namespace.command(command_line);
        command.current_dir(dir.path());
        command.stdout(log.try_clone().unwrap()).stderr(log);
        ChildGuard(command.spawn().unwrap())
    };
    let http_get = |url: &str| {
        let output = namespace
            .command(&["python3", "-c", HTTP_GET_SCRIPT, url])
            .output()
            .unwrap();
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    let haproxy_command = ["haproxy", "-db", "-f", "haproxy"];
    let _haproxy = start_documented_service(
        include_str!("../../docs/dns.md"),
        "haproxy",
        &haproxy_command,
    );
    wait_for("HAProxy forwards a request", || {
        http_get("http://127.0.0.1:8080/metrics").contains("serfling_members")
    });
    let prometheus_command = [
        "prometheus",
        "--config.file=yaml",
        // Debian's build defaults to a directory in /var/lib.
        "--storage.tsdb.path=data",
        "--web.listen-address=127.0.0.1:9090",
    ];
    let _prometheus = start_documented_service(
        include_str!("../../docs/http.md"),
        "yaml",
        &prometheus_command,
    );
    wait_for("Prometheus discovers both members", || {
        let targets = http_get("http://127.0.0.1:9090/api/v1/targets");
        let has_target =
            |host_number| targets.contains(&format!("http://10.7.0.{host_number}:9946/metrics"));
        has_target(1) && has_target(2) && targets.contains(r#""instance":"web2""#)
    });
}
