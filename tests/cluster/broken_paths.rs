//! Partially broken network paths: a firewall that allows only TCP, and tunnels that drop IP
//! fragments or large packets.

use std::process::Output;

use crate::common::agent::AgentKind;
use crate::common::namespace::{Namespace, NamespacedAgent};
use crate::common::wait_for;

use AgentKind::{GoSerf, Serfling};

const ENCRYPT_FLAG: &str = "-encrypt=AQEBAQEBAQEBAQEBAQEBAQ==";

/// Agents in one network namespace, each with its own address. Hosts are numbered from 1.
struct TestNetwork {
    namespace: Namespace,
    agents: Vec<NamespacedAgent>,
    /// The address prefix to which the host number is appended.
    addr_prefix: &'static str,
}

impl TestNetwork {
    fn new(addr_prefix: &'static str) -> Self {
        let namespace = Namespace::new();
        Self {
            namespace,
            agents: Vec::new(),
            addr_prefix,
        }
    }

    /// Starts an agent on the next host and waits until it is serving. Every agent after the first
    /// joins host 1.
    fn start_agent(&mut self, kind: AgentKind, flags: &[&str]) {
        let host_number = self.agents.len() + 1;
        let addr_prefix = self.addr_prefix;
        let name_flag = format!("-node=n{host_number}");
        let seed_ip = format!("{addr_prefix}1");
        let host_ip = format!("{addr_prefix}{host_number}");
        if host_ip.contains(':') {
            let ip_command = format!("address add {host_ip}/128 dev lo nodad");
            self.namespace.ip(&ip_command);
        }
        let bracket_ipv6 = |host_ip: &str| match host_ip.contains(':') {
            true => format!("[{host_ip}]"),
            false => host_ip.to_owned(),
        };
        let bind_flag = format!("-bind={}:7946", bracket_ipv6(&host_ip));
        let join_flag = format!("-join={}:7946", bracket_ipv6(&seed_ip));
        let rpc_flag = format!("-rpc-addr=127.0.0.{host_number}:7373");
        let mut args = vec![
            &*name_flag,
            &bind_flag,
            &rpc_flag,
            "-profile=lan",
            "-log-level=debug",
        ];
        if host_number > 1 {
            args.push(&join_flag);
        }
        args.extend(flags);
        let mut agent = NamespacedAgent::spawn(&self.namespace, kind, &args);
        assert!(agent.wait_until_serving(), "{}", agent.log());
        self.agents.push(agent);
    }

    /// Runs a serfling CLI command against the agent on the given host.
    fn run_cli(&self, host_number: usize, command_line: &[&str]) -> Output {
        let rpc_flag = format!("-rpc-addr=127.0.0.{host_number}:7373");
        let (command, command_args) = command_line.split_first().unwrap();
        let mut args = vec![Serfling.binary(), command, &rpc_flag];
        args.extend(command_args);
        self.namespace.command(&args).output().unwrap()
    }

    fn wait_for_convergence(&self) {
        let agent_count = self.agents.len();
        wait_for("every agent lists all members", || {
            (1..=agent_count).all(|host_number| {
                let stdout = self
                    .run_cli(host_number, &["members", "-status=alive"])
                    .stdout;
                String::from_utf8_lossy(&stdout).lines().count() == agent_count
            })
        });
    }

    /// Adds an nftables rule that counts and drops matching packets. Priority -450 runs the rule
    /// before the kernel reassembles fragments.
    fn drop_packets(&self, filter: &str) {
        let create_chain = "add table inet cut; add chain inet cut in { type filter hook prerouting priority -450; }";
        let script = format!("{create_chain}; add rule inet cut in {filter} counter drop");
        self.namespace.run(&["nft", &script]);
    }
}

fn stdout_text(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned()
}

#[test]
#[ignore = "needs namespaces, serf"]
fn tcp_only_node_sends_and_receives_events_and_queries() {
    // Suspicions travel over UDP, so n4 cannot refute one promptly. Long suspicion timeouts keep it
    // a member if it misses a probe on a busy machine. Serf offers only a profile for that.
    let dir = tempfile::tempdir().unwrap();
    let config_file = dir.path().join("config.json");
    std::fs::write(&config_file, r#"{"suspicion_mult": 1000}"#).unwrap();
    let config_flag = format!("-config-file={}", config_file.display());
    for encrypt_flag in [None, Some(ENCRYPT_FLAG)] {
        let mut net = TestNetwork::new("127.0.0.");
        for kind in [Serfling, Serfling, GoSerf, Serfling] {
            let mut flags = match kind {
                Serfling => vec![config_flag.as_str()],
                GoSerf => vec!["-profile=wan"],
            };
            flags.extend(encrypt_flag);
            net.start_agent(kind, &flags);
        }
        net.wait_for_convergence();
        // Block UDP from and to n4.
        for direction in ["saddr", "daddr"] {
            net.drop_packets(&format!("ip {direction} 127.0.0.4 meta l4proto udp"));
        }
        // Each node detects the broken path with its next probe of that peer.
        let mut report = String::new();
        wait_for("the broken paths are reported", || {
            let output = net.run_cli(1, &["reachability"]);
            report = stdout_text(&output);
            let peer_reports = ["n1: no UDP to or from n4", "n2: no UDP to or from n4"];
            let has_peer_reports = peer_reports.iter().all(|line| report.contains(line));
            let broken_paths = ["n1", "n2", "n3"].map(|name| format!("UDP to or from {name}"));
            let reports_all_paths =
                has_peer_reports && broken_paths.iter().all(|path| report.contains(path));
            let reached_all = report.contains("Successfully contacted all");
            !output.status.success() && reports_all_paths && reached_all
        });
        // Serf sends its ack to n4 over UDP only, so the query asks other nodes to relay it. Serf
        // draws them at random, and may find none, so its ack gets a second chance.
        let net = &net;
        let count_acks = |host_number| {
            let query_args = &["query", "-timeout=8s", "-relay-factor=3", "deploy"];
            let output = stdout_text(&net.run_cli(host_number, query_args));
            for name in ["n1", "n2", "n4"] {
                assert!(output.contains(&format!("Ack from '{name}'")), "{output}");
            }
            output.matches("Ack from 'n").count()
        };
        std::thread::scope(|scope| {
            for host_number in [1, 4] {
                scope.spawn(move || {
                    let mut ack_count = count_acks(host_number);
                    if ack_count < 4 {
                        ack_count = count_acks(host_number);
                    }
                    assert_eq!(ack_count, 4, "the acks that n{host_number} received");
                });
            }
        });
        for host_number in [1, 3, 4] {
            // A push/pull would also deliver the event, but would not produce this log line.
            let name = format!("event-of-n{host_number}");
            net.run_cli(host_number, &["event", &name]);
            for agent in &net.agents {
                agent.wait_for_log(&format!("messageUserEventType: {name}"));
            }
        }
    }
}

/// Three members that probe every five seconds, and whose path from `n2` to `n3` has just lost one
/// probe. It still drops all packets.
fn lose_one_probe(dir: &tempfile::TempDir) -> TestNetwork {
    let config_file = dir.path().join("config.json");
    std::fs::write(&config_file, r#"{"probe_interval": "5s"}"#).unwrap();
    let config_flag = format!("-config-file={}", config_file.display());
    let mut net = TestNetwork::new("127.0.0.");
    for _ in 0..3 {
        net.start_agent(Serfling, &[&config_flag]);
    }
    net.wait_for_convergence();
    net.drop_packets("ip saddr 127.0.0.2 ip daddr 127.0.0.3 meta l4proto udp");
    net.agents[1].wait_for_log("Failed ping: n3");
    wait_for("a relay has acked the probe", || {
        stdout_text(&net.run_cli(2, &["why", "n3"]))
            .contains("n2 probed the node: response to an indirect")
    });
    net
}

#[test]
#[ignore = "needs namespaces"]
fn reachability_tolerates_one_lost_probe() {
    let dir = tempfile::tempdir().unwrap();
    let net = lose_one_probe(&dir);
    net.namespace.run(&["nft", "flush ruleset"]);
    let report = stdout_text(&net.run_cli(1, &["reachability"]));
    assert!(report.contains("Successfully contacted"), "{report}");
    assert!(!report.contains("no UDP"), "{report}");
}

#[test]
#[ignore = "needs namespaces"]
fn reachability_finds_a_blocked_path_after_its_first_probe() {
    let dir = tempfile::tempdir().unwrap();
    let output = lose_one_probe(&dir).run_cli(1, &["reachability"]);
    assert!(stdout_text(&output).contains("n2: no UDP to"), "{output:?}");
    assert_eq!(output.status.code(), Some(1));
}

#[test]
#[ignore = "needs namespaces"]
fn packets_are_not_fragmented_in_tunnel() {
    let config = r#"{"query_response_size_limit": 9000, "user_event_size_limit": 9000,
        "enable_compression": false}"#;
    let dir = tempfile::tempdir().unwrap();
    let config_file = dir.path().join("config.json");
    std::fs::write(&config_file, config).unwrap();
    let config_flag = format!("-config-file={}", config_file.display());
    let mut net = TestNetwork::new("fd00::");
    // Use WireGuard's default MTU, and drop all IPv6 fragments.
    net.namespace.ip("link set lo mtu 1420");
    net.drop_packets("exthdr frag exists");
    let handler_flag = "-event-handler=query:long=head -c 5000 /dev/zero | tr '\\0' x";
    for _ in 0..4 {
        net.start_agent(Serfling, &[&config_flag, handler_flag, ENCRYPT_FLAG]);
    }
    net.wait_for_convergence();
    // Pipelined events are batched, which fills packets to their maximum size.
    let flood_args = [
        "bench",
        "-duration=60s",
        "-commands=500",
        "-depth=64",
        "event",
    ];
    let flood_output = net.run_cli(1, &flood_args);
    assert!(flood_output.status.success(), "{flood_output:?}");
    // Query responses and events that exceed the MTU must still arrive.
    let large_payload = "x".repeat(5000);
    let query_output = stdout_text(&net.run_cli(2, &["query", "-timeout=10s", "long"]));
    assert_eq!(
        query_output.matches(&large_payload).count(),
        4,
        "{query_output}"
    );
    net.run_cli(1, &["event", "long", &large_payload]);
    for agent in &net.agents[1..] {
        agent.wait_for_log("messageUserEventType: long");
    }
    // The drop rule must never have matched, which means that no packet was fragmented.
    let rules = net.namespace.run(&["nft", "list ruleset"]);
    assert!(rules.contains("counter packets 0 "), "{rules}");
}

#[test]
#[ignore = "needs namespaces"]
fn streams_cross_tunnel_that_silently_drops_large_packets() {
    let config = r#"{"user_event_size_limit": 9000, "enable_compression": false}"#;
    let dir = tempfile::tempdir().unwrap();
    let config_file = dir.path().join("config.json");
    std::fs::write(&config_file, config).unwrap();
    let config_flag = format!("-config-file={}", config_file.display());
    let large_payload = "x".repeat(5000);
    // Each limit is the size of an IP packet with the largest UDP payload.
    for (addr_prefix, packet_bytes_max) in [("127.0.0.", 1260), ("fd00::", 1280)] {
        let mut net = TestNetwork::new(addr_prefix);
        // Without segmentation offload, the firewall sees each segment as a tunnel would.
        net.namespace.ip("link set lo mtu 1500 gso_max_segs 1");
        for port in ["sport", "dport"] {
            net.drop_packets(&format!("th {port} 7946 meta length > {packet_bytes_max}"));
        }
        net.start_agent(Serfling, &[&config_flag]);
        // The first event travels from the accepting end of a connection, and the second one to it.
        net.run_cli(1, &["event", "-coalesce=false", "past", &large_payload]);
        net.start_agent(Serfling, &[&config_flag, "-replay"]);
        net.agents[1].wait_for_log("Received event: user-event: past");
        net.run_cli(1, &["event", "-coalesce=false", "live", &large_payload]);
        net.agents[1].wait_for_log("Received event: user-event: live");

        let rules = net.namespace.run(&["nft", "list ruleset"]);
        assert_eq!(rules.matches("counter packets 0 ").count(), 2, "{rules}");
    }
}
