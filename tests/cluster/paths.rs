//! Partially broken network paths: a firewall that allows only TCP, and a tunnel that drops IP fragments.

use std::process::Output;

use crate::common::agent::Kind;
use crate::common::namespace::{AgentInside, Namespace};
use crate::common::wait_for;

use Kind::{Reference, Serfling};

const KEY: &str = "-encrypt=AQEBAQEBAQEBAQEBAQEBAQ==";

/// Agents in one network namespace, each with its own address. Hosts are numbered from 1.
struct Hosts {
    namespace: Namespace,
    agents: Vec<AgentInside>,
    /// The address prefix to which the host number is appended.
    network: &'static str,
}

impl Hosts {
    fn new(network: &'static str) -> Self {
        let namespace = Namespace::new();
        Self {
            namespace,
            agents: Vec::new(),
            network,
        }
    }

    fn start(&mut self, kind: Kind, flags: &[&str]) {
        let number = self.agents.len() + 1;
        let (network, name) = (self.network, format!("-node=n{number}"));
        let first = format!("{network}1");
        let host = format!("{network}{number}");
        if host.contains(':') {
            let address = format!("address add {host}/128 dev lo nodad");
            self.namespace.ip(&address);
        }
        let bracketed = |host: &str| match host.contains(':') {
            true => format!("[{host}]"),
            false => host.to_owned(),
        };
        let bind = format!("-bind={}:7946", bracketed(&host));
        let join = format!("-join={}:7946", bracketed(&first));
        let rpc = format!("-rpc-addr=127.0.0.{number}:7373");
        let mut all = vec![&*name, &bind, &rpc, "-profile=lan", "-log-level=debug"];
        if number > 1 {
            all.push(&join);
        }
        all.extend(flags);
        let mut agent = AgentInside::start(&self.namespace, kind, &all);
        assert!(agent.serves(), "{}", agent.log());
        self.agents.push(agent);
    }

    /// Runs a serfling command against this host's agent.
    fn ask(&self, number: usize, words: &[&str]) -> Output {
        let address = format!("-rpc-addr=127.0.0.{number}:7373");
        let (command, rest) = words.split_first().unwrap();
        let mut all = vec![Serfling.program(), command, &address];
        all.extend(rest);
        self.namespace.command(&all).output().unwrap()
    }

    fn wait_members(&self) {
        let count = self.agents.len();
        wait_for("all know all", || {
            (1..=count).all(|number| {
                let alive = self.ask(number, &["members", "-status=alive"]).stdout;
                String::from_utf8_lossy(&alive).lines().count() == count
            })
        });
    }

    /// Adds a rule that drops packets, and counts them.
    fn drop(&self, rule: &str) {
        let table = "add table inet cut; add chain inet cut in { type filter hook prerouting priority -450; }";
        let rule = format!("{table}; add rule inet cut in {rule} counter drop");
        self.namespace.run(&["nft", &rule]);
    }
}

fn text(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned()
}

#[test]
#[ignore = "needs namespaces, serf"]
fn tcp_only_node_sends_and_receives_events_and_queries() {
    for key in [None, Some(KEY)] {
        let mut hosts = Hosts::new("127.0.0.");
        for kind in [Serfling, Serfling, Reference, Serfling] {
            hosts.start(kind, key.as_slice());
        }
        hosts.wait_members();
        for side in ["saddr", "daddr"] {
            hosts.drop(&format!("ip {side} 127.0.0.4 meta l4proto udp"));
        }
        // Each node detects the broken path with its next probe of that peer.
        let mut report = String::new();
        wait_for("the broken paths are reported", || {
            let output = hosts.ask(1, &["reachability"]);
            report = text(&output);
            let lines = ["n1: no UDP to or from n4", "n2: no UDP to or from n4"];
            let known = lines.iter().all(|line| report.contains(line));
            let all = ["n1", "n2", "n3"].map(|name| format!("UDP to or from {name}"));
            let paths = known && all.iter().all(|path| report.contains(path));
            let is_reached = report.contains("Successfully contacted all");
            !output.status.success() && paths && is_reached
        });
        // Serf sends its response to n4 over UDP only, but other nodes relay it.
        let (hosts, query) = (
            &hosts,
            &["query", "-timeout=8s", "-relay-factor=3", "deploy"],
        );
        std::thread::scope(|scope| {
            let ask = |number| scope.spawn(move || text(&hosts.ask(number, query)));
            for answers in [1, 4].map(ask).map(|asked| asked.join().unwrap()) {
                assert_eq!(answers.matches("Ack from 'n").count(), 4, "{answers}");
            }
        });
        for number in [1, 3, 4] {
            // A push/pull would also deliver the event, but would not produce this log line.
            let name = format!("event-of-n{number}");
            hosts.ask(number, &["event", &name]);
            for agent in &hosts.agents {
                agent.wait_log(&format!("messageUserEventType: {name}"));
            }
        }
    }
}

#[test]
#[ignore = "needs namespaces"]
fn packets_are_not_fragmented_in_tunnel() {
    let config = r#"{"query_response_size_limit": 9000, "user_event_size_limit": 9000,
        "enable_compression": false}"#;
    let folder = tempfile::tempdir().unwrap();
    let config_file = folder.path().join("config.json");
    std::fs::write(&config_file, config).unwrap();
    let config = format!("-config-file={}", config_file.display());
    let mut hosts = Hosts::new("fd00::");
    // WireGuard's MTU.
    hosts.namespace.ip("link set lo mtu 1420");
    hosts.drop("exthdr frag exists");
    let handler = "-event-handler=query:long=head -c 5000 /dev/zero | tr '\\0' x";
    for _ in 0..4 {
        hosts.start(Serfling, &[&config, handler, KEY]);
    }
    hosts.wait_members();
    // Pipelined events share packets, and fill them.
    let flood = [
        "bench",
        "-duration=60s",
        "-requests=500",
        "-depth=64",
        "event",
    ];
    let flooded = hosts.ask(1, &flood);
    assert!(flooded.status.success(), "{flooded:?}");
    let long = "x".repeat(5000);
    let answers = text(&hosts.ask(2, &["query", "-timeout=10s", "long"]));
    assert_eq!(answers.matches(&long).count(), 4, "{answers}");
    hosts.ask(3, &["event", "long", &long]);
    for agent in &hosts.agents {
        agent.wait_log("messageUserEventType: long");
    }
    let rules = hosts.namespace.run(&["nft", "list ruleset"]);
    assert!(rules.contains("counter packets 0 "), "{rules}");
}
