//! A virtual network for tests with real agents. Each host is a network namespace, connected to a
//! Linux bridge by a veth pair.
//!
//! Tests observe agents through their logs rather than over RPC, so that only network traffic wakes
//! an agent.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use rustix::process::Signal;

use crate::common::agent::AgentKind;
use crate::common::namespace::{Namespace, NamespacedAgent};

/// The timeout for waits whose duration is not under test.
pub(crate) const TEST_TIMEOUT: Duration = Duration::from_secs(60);
/// A wrapper script that mounts the test network's hosts file over `/etc/hosts`.
const MOUNT_HOSTS_SCRIPT: &str = r#"mount --bind "$1" /etc/hosts && shift && exec "$@""#;

/// A virtual switch with two bridges. Moving a host to the second bridge partitions it from the
/// rest.
pub(crate) struct Network {
    switch: Namespace,
    /// The number of switch ports, which are named `port1`, `port2` and so on.
    port_count: Cell<usize>,
    /// Holds the hosts file, configuration files and snapshots, which all hosts share.
    dir: tempfile::TempDir,
}

impl Network {
    pub(crate) fn new() -> Self {
        let switch = Namespace::new();
        for bridge in ["main", "split"] {
            switch.ip(&format!("link add {bridge} type bridge"));
            switch.ip(&format!("link set {bridge} up"));
        }
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("hosts"), "127.0.0.1 localhost\n").unwrap();
        Self {
            switch,
            port_count: Cell::new(0),
            dir,
        }
    }

    /// Creates hosts with the addresses 10.0.0.1, 10.0.0.2 and so on.
    pub(crate) fn hosts<const COUNT: usize>(&self) -> [Host; COUNT] {
        std::array::from_fn(|index| self.host(&format!("10.0.0.{}", index + 1)))
    }

    /// Creates a host with the given address.
    pub(crate) fn host(&self, ip: &str) -> Host {
        let namespace = Namespace::sibling_of(&self.switch);
        let host = Host {
            switch_port: self.add_interface(&namespace, "eth0"),
            namespace,
            boot_offset_secs: Cell::default(),
            dir: self.dir.path().to_owned(),
        };
        host.namespace.ip(&format!("address add {ip}/24 dev eth0"));
        host
    }

    /// Connects a new interface in `namespace` to the switch. Returns the name of the switch port.
    pub(crate) fn add_interface(&self, namespace: &Namespace, interface: &str) -> String {
        self.port_count.set(self.port_count.get() + 1);
        let port = format!("port{}", self.port_count.get());
        let pid = namespace.holder_pid();
        self.switch.ip(&format!(
            "link add {port} type veth peer name {interface} netns {pid}"
        ));
        self.switch.ip(&format!("link set {port} master main up"));
        namespace.ip(&format!("link set {interface} up"));
        port
    }

    /// Moves `hosts` to the second bridge, where they can reach only each other.
    pub(crate) fn partition(&self, hosts: &[&Host]) {
        for host in hosts {
            self.switch
                .ip(&format!("link set {} master split", host.switch_port));
        }
    }

    /// Removes the partition by moving every port back to the main bridge.
    pub(crate) fn heal(&self) {
        for index in 1..=self.port_count.get() {
            self.switch.ip(&format!("link set port{index} master main"));
        }
    }

    /// Points a hostname at `ip` in the shared hosts file, replacing any previous record.
    pub(crate) fn set_dns_record(&self, hostname: &str, ip: &str) {
        let contents = format!("127.0.0.1 localhost\n{ip} {hostname}\n");
        fs::write(self.dir.path().join("hosts"), contents).unwrap();
    }

    /// Writes `json` to a configuration file, and returns the flag that loads it.
    pub(crate) fn config_flag(&self, json: &str) -> String {
        let (_, path) = tempfile::Builder::new()
            .suffix(".json")
            .tempfile_in(&self.dir)
            .and_then(|file| Ok(file.keep()?))
            .unwrap();
        fs::write(&path, json).unwrap();
        format!("-config-file={}", path.display())
    }

    /// Waits until each node's snapshot lists all of its alive members, then kills the nodes with
    /// SIGKILL.
    pub(crate) fn kill_after_snapshot(&self, nodes: &[Node<'_>]) {
        let snapshot_member_count = |node: &Node<'_>| {
            let snapshot = fs::read_to_string(self.snapshot_path(&node.name)).unwrap();
            let is_alive_line = |line: &&str| line.starts_with("alive: ");
            snapshot.lines().filter(is_alive_line).count()
        };
        wait_until("the snapshots are written", TEST_TIMEOUT, &[], || {
            nodes
                .iter()
                .all(|node| snapshot_member_count(node) >= node.alive_members().len())
        });
        for node in nodes {
            node.agent.signal(Signal::KILL);
        }
        wait_until("all agents have exited", TEST_TIMEOUT, &[], || {
            !nodes.iter().any(Node::is_running)
        });
    }

    /// The path of the named node's snapshot, which is the same on every host.
    pub(crate) fn snapshot_path(&self, name: &str) -> String {
        self.dir.path().join(name).display().to_string()
    }
}

/// A simulated computer: a network namespace that is connected to the switch.
pub(crate) struct Host {
    pub(crate) namespace: Namespace,
    switch_port: String,
    /// The network's directory, which holds the shared hosts file.
    dir: PathBuf,
    /// The offset of the boot time clock in the agents' time namespace, in seconds.
    boot_offset_secs: Cell<i64>,
}

impl Host {
    /// Starts an agent with space-separated flags and waits until it is serving.
    pub(crate) fn start(&self, kind: AgentKind, name: &str, flags: &str) -> Node<'_> {
        let mut node = self.spawn(kind, name, flags);
        assert!(
            node.agent.wait_until_serving(),
            "{name}: {}",
            node.agent.log()
        );
        node
    }

    /// Simulates a reboot by resetting the uptime that subsequently started agents see.
    pub(crate) fn simulate_reboot(&self) {
        let uptime = fs::read_to_string("/proc/uptime").unwrap();
        let (uptime_secs, _) = uptime.split_once('.').unwrap();
        // Shift the clock so that the uptime is now one second.
        self.boot_offset_secs
            .set(1 - uptime_secs.parse::<i64>().unwrap());
    }

    /// Like [`Self::start`], but does not wait until the agent is serving.
    pub(crate) fn spawn(&self, kind: AgentKind, name: &str, flags: &str) -> Node<'_> {
        let hosts_path = self.dir.join("hosts").display().to_string();
        let boottime_flag = format!("--boottime={}", self.boot_offset_secs.get());
        let time_args: &[&str] = if self.boot_offset_secs.get() == 0 {
            &[]
        } else {
            &["--time", &boottime_flag]
        };
        let mount_hosts_args = ["sh", "-c", MOUNT_HOSTS_SCRIPT, "sh", &hosts_path];
        let wrapper = [&["unshare", "--mount"], time_args, &mount_hosts_args].concat();
        let name_flag = format!("-node={name}");
        let flags: Vec<&str> = [&*name_flag]
            .into_iter()
            .chain(flags.split_whitespace())
            .collect();
        let agent = NamespacedAgent::spawn_wrapped(&self.namespace, &wrapper, kind, &flags);
        Node {
            name: name.to_owned(),
            kind,
            host: self,
            agent,
        }
    }
}

/// An agent that runs on a `Host`. The process is killed on drop.
pub(crate) struct Node<'a> {
    pub(crate) name: String,
    kind: AgentKind,
    host: &'a Host,
    pub(crate) agent: NamespacedAgent,
}

impl Node<'_> {
    /// The members that this node considers alive, according to its log.
    pub(crate) fn alive_members(&self) -> BTreeSet<String> {
        let mut alive_names = BTreeSet::new();
        for line in self.agent.log().lines() {
            let Some((_, event)) = line.split_once(" EventMember") else {
                continue;
            };
            let (event_type, details) = event.split_once(": ").unwrap();
            let name = details.split(' ').next().unwrap();
            match event_type {
                "Join" => {
                    alive_names.insert(name.to_owned());
                }
                "Update" => {}
                _ => {
                    alive_names.remove(name);
                }
            }
        }
        alive_names
    }

    /// Runs a CLI command against this node and returns its output.
    pub(crate) fn run_cli(&self, command: &str) -> String {
        let argv: Vec<&str> = [AgentKind::Serfling.binary()]
            .into_iter()
            .chain(command.split(' '))
            .collect();
        self.host.namespace.run(&argv)
    }

    /// Waits until the agent's log contains `needle`.
    pub(crate) fn wait_for_log(&self, needle: &str) {
        wait_until(needle, TEST_TIMEOUT, &[self], || {
            self.agent.log().contains(needle)
        });
    }

    /// Whether the agent's process is still running. An exited agent remains a zombie until the
    /// `Node` is dropped.
    pub(crate) fn is_running(&self) -> bool {
        let stat = fs::read_to_string(format!("/proc/{}/stat", self.agent.pid())).unwrap();
        !stat.contains(") Z ")
    }

    /// Makes the agent leave gracefully and waits for it to exit.
    pub(crate) fn leave(self) {
        self.stop(Signal::INT);
    }

    /// Sends a signal to the agent and waits for it to exit.
    pub(crate) fn stop(self, signal: Signal) {
        self.agent.signal(signal);
        wait_until("the agent has exited", TEST_TIMEOUT, &[&self], || {
            !self.is_running()
        });
    }
}

/// Waits until a condition holds. On timeout, panics with the nodes' logs.
pub(crate) fn wait_until(
    description: &str,
    timeout: Duration,
    nodes: &[&Node<'_>],
    mut condition: impl FnMut() -> bool,
) {
    let started_at = Instant::now();
    while !condition() {
        if started_at.elapsed() > timeout {
            let mut logs = String::new();
            for node in nodes {
                let name = &node.name;
                let log = node.agent.log();
                write!(logs, "\n== {name} sees {:?}\n{log}", node.alive_members()).unwrap();
            }
            panic!("timed out after {timeout:?} waiting until: {description}{logs}");
        }
        std::thread::sleep(Duration::from_millis(50));
    }
}

fn node_names(nodes: &[&Node<'_>]) -> BTreeSet<String> {
    nodes.iter().map(|node| node.name.clone()).collect()
}

/// Waits until exactly these nodes form a cluster, according to their logs and then their member
/// lists.
///
/// `timeout` applies only to serfling agents. A Serf agent that misses a broadcast has to wait for
/// a push/pull.
pub(crate) fn wait_for_cluster(timeout: Duration, nodes: &[&Node<'_>]) {
    let expected = node_names(nodes);
    let description = format!("{expected:?} form a cluster");
    wait_until(&description, timeout, nodes, || {
        let mut serfling_nodes = nodes.iter().filter(|node| node.kind == AgentKind::Serfling);
        serfling_nodes.all(|node| node.alive_members() == expected)
    });
    wait_until(&description, 2 * TEST_TIMEOUT, nodes, || {
        nodes.iter().all(|node| node.alive_members() == expected)
    });
    wait_until(
        "the member lists agree with the logs",
        TEST_TIMEOUT,
        nodes,
        || {
            let alive_count =
                |node: &&Node<'_>| node.run_cli("members -status=alive").lines().count();
            nodes.iter().all(|node| alive_count(node) == expected.len())
        },
    );
}

/// Sleeps for `duration`, then asserts that no node of either group lists a node of the other group
/// as alive.
pub(crate) fn assert_separate(
    duration: Duration,
    first_group: &[&Node<'_>],
    second_group: &[&Node<'_>],
) {
    std::thread::sleep(duration);
    for (group, other_group) in [(first_group, second_group), (second_group, first_group)] {
        let foreign_names = node_names(other_group);
        for node in group {
            let name = &node.name;
            let alive = node.alive_members();
            let log = node.agent.log();
            assert!(
                alive.is_disjoint(&foreign_names),
                "{name} sees {alive:?}\n{log}"
            );
        }
    }
}
